//! The stored form of launches. Specs, claims and resources are deduplicated, so a launch of 10,000
//! similar tasks stays far below the message limit.

use std::sync::Arc;

use mete_model::{Resources, RunId, TaskId};
use mete_proto::convert::{
    At, Faults, read_resources, read_role, read_spec, write_resources, write_run, write_spec,
};
use mete_proto::internal::v1 as stored;
use mete_state::command::{Launch, LaunchTask, LaunchTogether};

use super::read::{
    Positions, agent, at_position, caller, claims, each, maybe_run, put_caller, put_uuid,
};

/// Stores launches on several agents as one, so that shared specs and resources appear once.
pub(super) fn put_together(together: &LaunchTogether) -> stored::StoredLaunch {
    let tasks = together.parts().flat_map(|part| &part.tasks);
    let parts = together.parts().map(|part| stored::StoredLaunchPart {
        agent: put_uuid(part.agent.0),
        topology_epoch: part.topology_epoch,
        tasks: u32::try_from(part.tasks.len()).unwrap_or(u32::MAX),
    });
    stored::StoredLaunch {
        parts: parts.collect(),
        ..put_tasks(&together.first, tasks)
    }
}

pub(super) fn read_together(
    mut launch: stored::StoredLaunch,
    faults: &mut Faults,
) -> Option<LaunchTogether> {
    let parts = std::mem::take(&mut launch.parts);
    let combined = read_launch(launch, faults)?;
    let mut tasks = combined.tasks.into_iter();
    let list = At::root("parts");
    let mut launches = Vec::with_capacity(parts.len());
    for (index, part) in parts.into_iter().enumerate() {
        let at = list.index(index);
        let count = usize::try_from(part.tasks).unwrap_or(usize::MAX);
        launches.push(Launch {
            caller: combined.caller,
            role: combined.role.clone(),
            agent: agent(&part.agent, at.field("agent"), faults)?,
            topology_epoch: part.topology_epoch,
            tasks: tasks.by_ref().take(count).collect(),
            each_alone: combined.each_alone,
        });
    }
    if launches.is_empty() || tasks.next().is_some() {
        faults.add(list, "do not cover all tasks");
        return None;
    }
    let others = launches.split_off(1);
    let first = launches.pop()?;
    Some(LaunchTogether { first, others })
}

pub(super) fn put_launch(launch: &Launch) -> stored::StoredLaunch {
    put_tasks(launch, launch.tasks.iter())
}

fn put_tasks<'a>(
    launch: &'a Launch,
    tasks: impl Iterator<Item = &'a LaunchTask>,
) -> stored::StoredLaunch {
    let mut message = stored::StoredLaunch {
        caller: put_caller(&launch.caller),
        role: launch.role.as_str().to_owned(),
        agent: put_uuid(launch.agent.0),
        topology_epoch: launch.topology_epoch,
        each_alone: launch.each_alone,
        tasks: Vec::with_capacity(launch.tasks.len()),
        ..stored::StoredLaunch::default()
    };
    // Specs are large and shared, so compare them by address first and by content only if new.
    let mut addresses = Positions::default();
    let mut positions: Vec<u32> = Vec::new();
    let mut specs = Positions::default();
    let mut claims = Positions::default();
    let mut resources: Positions<&Resources> = Positions::default();
    for task in tasks {
        let (address, unseen) = addresses.of(Arc::as_ptr(&task.spec));
        if unseen {
            let (position, new) = specs.of(&*task.spec);
            if new {
                message.specs.push(write_spec(&task.spec));
            }
            positions.push(position);
        }
        let spec = usize::try_from(address)
            .ok()
            .and_then(|address| positions.get(address))
            .copied()
            .unwrap_or(0);
        let claim = task.claim.as_ref().map_or(0, |claim| {
            let (position, new) = claims.of(claim);
            if new {
                message.claims.push(claim.as_str().to_owned());
            }
            position.saturating_add(1)
        });
        let (resource_position, new) = resources.of(&task.resources);
        if new {
            message.resources.push(write_resources(&task.resources));
        }
        message.tasks.push(stored::StoredLaunchTask {
            task: task.run.task.as_str().to_owned(),
            attempt: task.run.attempt,
            claim,
            resources: resource_position,
            spec,
            environment: task.environment.clone(),
            labels: task.labels.clone(),
            replaces: task.replaces.as_ref().map(write_run),
        });
    }
    message
}

pub(super) fn read_launch(launch: stored::StoredLaunch, faults: &mut Faults) -> Option<Launch> {
    let specs = each(
        launch.specs,
        At::root("specs"),
        faults,
        |spec, at, faults| read_spec(spec, at, faults).map(Arc::new),
    )?;
    let claims = claims(launch.claims, At::root("claims"), faults)?;
    let list = At::root("resources");
    let resources = each(launch.resources, list, faults, |held, at, faults| {
        read_resources(Some(held), at, faults)
    })?;
    let tasks = each(
        launch.tasks,
        At::root("tasks"),
        faults,
        |task, at, faults| {
            let claim = match task.claim.checked_sub(1) {
                None => None,
                Some(position) => {
                    Some(at_position(&claims, position, at.field("claim"), faults)?.clone())
                }
            };
            let task_id = TaskId::new(&task.task)
                .map_err(|error| faults.add(at.field("task"), error))
                .ok()?;
            let spec = at_position(&specs, task.spec, at.field("spec"), faults)?;
            let (spec, labels) = super::migrate::launch(spec, task.labels);
            Some(LaunchTask {
                run: RunId::new(task_id, task.attempt),
                claim,
                resources: at_position(&resources, task.resources, at.field("resources"), faults)?
                    .clone(),
                spec,
                environment: task.environment,
                labels,
                replaces: maybe_run(task.replaces, at.field("replaces"), faults)?,
            })
        },
    )?;
    Some(Launch {
        caller: caller(launch.caller, faults)?,
        role: read_role(&launch.role, At::root("role"), faults)?,
        agent: agent(&launch.agent, At::root("agent"), faults)?,
        topology_epoch: launch.topology_epoch,
        tasks,
        each_alone: launch.each_alone,
    })
}
