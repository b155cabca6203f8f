//! Converts between the stream's protobuf messages and the core's types.

use mete_model::{AgentId, Code, GrantId, RolePath, Span, TaskSpec};
use mete_proto::agent::v1 as wire;
use mete_proto::agent::v1::{agent_message, master_message};
use mete_proto::convert::{
    At, Faults, read_resources, read_run_ref, read_size, read_spec, whole, write_inventory,
    write_phase, write_run_ref, write_status,
};
use std::collections::BTreeMap;
use std::sync::Arc;

use super::{Hello, Identity, ToLink};
use crate::core::{Event, HeldRun, KillTask, ReclaimNotice, ResizeTask, RunKey, StartTask};

/// Held runs per message. With the longest names they fill less than half of the size limit.
pub(super) const RUNS_PER_MESSAGE: usize = 5_000;

/// The messages that open a stream: pages of held runs, then the hello with the last page.
pub(super) fn opening(
    identity: &Identity,
    hello: &Hello,
    problems: Vec<String>,
) -> Vec<wire::AgentMessage> {
    let mut pages: Vec<Vec<wire::HeldRun>> = hello
        .held
        .chunks(RUNS_PER_MESSAGE)
        .map(|page| page.iter().map(write_held).collect())
        .collect();
    let last = wire::Hello {
        node_key: identity.node_key.to_string(),
        node_name: identity.node_name.clone(),
        inventory: Some(write_inventory(&hello.inventory)),
        problems,
        recalls_ends: true,
        runs: pages.pop().unwrap_or_default(),
    };
    let pages = pages.into_iter().map(|runs| wire::HeldRuns { runs });
    pages
        .map(agent_message::Message::HeldRuns)
        .chain([agent_message::Message::Hello(last)])
        .map(|message| wire::AgentMessage {
            message: Some(message),
        })
        .collect()
}

pub(super) fn health(
    problems: Vec<String>,
    deactivation: Option<String>,
    devices: wire::DeviceReport,
) -> wire::AgentMessage {
    let message = Some(agent_message::Message::Health(wire::Health {
        problems,
        deactivation,
        devices: Some(devices),
    }));
    wire::AgentMessage { message }
}

pub(super) fn images(names: Vec<String>) -> wire::AgentMessage {
    let message = Some(agent_message::Message::Images(wire::Images { names }));
    wire::AgentMessage { message }
}

pub(super) fn goodbye() -> wire::AgentMessage {
    let message = Some(agent_message::Message::Goodbye(wire::Goodbye {}));
    wire::AgentMessage { message }
}

fn write_held(held: &HeldRun) -> wire::HeldRun {
    wire::HeldRun {
        run: Some(write_run_ref(held.key.framework, &held.key.run)),
        phase: write_phase(held.phase).into(),
        last_sequence: held.last_sequence,
    }
}

pub(super) fn outgoing(message: ToLink) -> wire::AgentMessage {
    let message = match message {
        ToLink::Statuses(list) => agent_message::Message::Statuses(wire::Statuses {
            statuses: list
                .iter()
                .map(|(framework, status)| write_status(*framework, status, String::new()))
                .collect(),
        }),
        ToLink::Inventory(inventory) => {
            agent_message::Message::Inventory(write_inventory(&inventory))
        }
        ToLink::Beacon(progress) => agent_message::Message::Beacon(wire::Beacon {
            progress,
            load: None,
        }),
    };
    wire::AgentMessage {
        message: Some(message),
    }
}

/// Converts a master's message to events. Undecodable parts are logged and skipped; the leader
/// resends them, and a newer agent may understand them.
pub fn incoming(message: master_message::Message) -> Vec<Event> {
    match message {
        master_message::Message::Welcome(mut welcome) => {
            let reclaims = read_reclaims(std::mem::take(&mut welcome.reclaims));
            let recall = std::mem::take(&mut welcome.recall).into_iter();
            let mut events = one(read_welcome(welcome), "cannot decode the master's welcome");
            events.extend(reclaims);
            events.extend(
                recall.flat_map(|run| one(read_recall(run), "cannot decode a recalled run")),
            );
            events
        }
        master_message::Message::ReclaimNotices(list) => read_reclaims(list.notices),
        master_message::Message::StartTasks(start) => read_starts(start),
        master_message::Message::KillTasks(kill) => kill
            .tasks
            .into_iter()
            .flat_map(|task| {
                one(
                    read_kill(task),
                    "cannot decode a kill request from the master",
                )
            })
            .collect(),
        master_message::Message::ForgetStatuses(forget) => forget
            .items
            .into_iter()
            .flat_map(|item| {
                let sequence = item.sequence;
                let key = read_key(item.run, "run");
                let event = key.map(|key| Event::Forget { key, sequence });
                one(
                    event,
                    "cannot decode a status acknowledgement from the master",
                )
            })
            .collect(),
        master_message::Message::DiscardRuns(discard) => discard
            .runs
            .into_iter()
            .flat_map(|run| {
                let event = read_key(Some(run), "runs").map(Event::Discard);
                one(event, "cannot decode a discard request from the master")
            })
            .collect(),
        master_message::Message::OpenGates(open) => open
            .runs
            .into_iter()
            .flat_map(|run| {
                let event = read_key(Some(run), "runs").map(Event::Open);
                one(event, "cannot decode a gang start request from the master")
            })
            .collect(),
        master_message::Message::ResumeTask(wire::ResumeTask { run, number }) => one(
            read_key(run, "run").map(|key| Event::Resume { key, number }),
            "cannot decode a resume request from the master",
        ),
        master_message::Message::ResizeTask(resize) => one(
            read_resize(resize),
            "cannot decode a resize request from the master",
        ),
        master_message::Message::Redirect(_)
        | master_message::Message::Beacon(_)
        | master_message::Message::Deactivated(_) => Vec::new(),
    }
}

fn one(event: Result<Event, Faults>, what: &'static str) -> Vec<Event> {
    match event {
        Ok(event) => vec![event],
        Err(faults) => {
            tracing::warn!(%faults, "{what}");
            Vec::new()
        }
    }
}

pub(crate) fn read_key(
    run: Option<mete_proto::types::v1::RunRef>,
    field: &str,
) -> Result<RunKey, Faults> {
    whole(|faults| {
        let (framework, run) = read_run_ref(run, At::root(field), faults)?;
        Some(RunKey { framework, run })
    })
}

fn read_welcome(welcome: wire::Welcome) -> Result<Event, Faults> {
    let agent = whole(|faults| {
        let read: Result<AgentId, _> = welcome.agent_id.parse();
        read.map_err(|error| faults.add(At::root("agent_id"), error))
            .ok()
    })?;
    let discard = welcome
        .discard
        .into_iter()
        .map(|run| read_key(Some(run), "discard"))
        .collect::<Result<Vec<_>, _>>()?;
    Ok(Event::Welcome { agent, discard })
}

fn read_reclaims(notices: Vec<wire::ReclaimNotice>) -> Vec<Event> {
    let notices = notices.into_iter().map(|notice| {
        Ok(ReclaimNotice {
            key: read_key(notice.run, "run")?,
            within: Span(notice.within_ms),
            cause: notice.cause,
        })
    });
    let notices: Result<Vec<_>, Faults> = notices.collect();
    one(
        notices.map(Event::Reclaims),
        "cannot decode the master's reclaim notices",
    )
}

fn read_recall(run: wire::HeldRun) -> Result<Event, Faults> {
    Ok(Event::Recall {
        key: read_key(run.run, "recall")?,
        sequence: run.last_sequence,
        status: None,
    })
}

fn read_kill(kill: wire::KillTask) -> Result<Event, Faults> {
    let key = read_key(kill.run, "run")?;
    // An unknown reason from a newer master must not make the kill fail.
    let reason: Code = kill.reason.parse().unwrap_or(Code::KilledByFramework);
    // Masters that predate `DiscardRuns` discard a run this way.
    if reason == Code::NotFound {
        return Ok(Event::Discard(key));
    }
    let (grace, number) = (kill.grace_ms.map(Span), kill.suspension);
    let kill = KillTask { key, grace, reason };
    Ok(if number == 0 {
        Event::Kill(kill)
    } else {
        Event::Suspend { kill, number }
    })
}

fn read_resize(resize: wire::ResizeTask) -> Result<Event, Faults> {
    Ok(Event::Resize(Box::new(ResizeTask {
        key: read_key(resize.run, "run")?,
        number: resize.number,
        size: whole(|faults| read_size(resize.size, At::root("size"), faults))?,
    })))
}

fn read_starts(start: wire::StartTasks) -> Vec<Event> {
    let specs: Vec<Result<Arc<TaskSpec>, Faults>> = start
        .specs
        .into_iter()
        .map(|spec| whole(|faults| read_spec(spec, At::root("spec"), faults)).map(Arc::new))
        .collect();
    start
        .tasks
        .into_iter()
        .flat_map(|task| {
            let spec = usize::try_from(task.spec).ok().and_then(|at| specs.get(at));
            let spec = match spec {
                Some(Ok(spec)) => Arc::clone(spec),
                Some(Err(faults)) => {
                    tracing::warn!(%faults, "cannot decode a task spec from the master");
                    return Vec::new();
                }
                None => {
                    tracing::warn!(
                        position = task.spec,
                        "the master sent a task without a spec"
                    );
                    return Vec::new();
                }
            };
            let read = read_start(task, spec).map(|start| Event::Start(Box::new(start)));
            one(read, "cannot decode a start request from the master")
        })
        .collect()
}

fn read_start(task: wire::StartTask, spec: Arc<TaskSpec>) -> Result<StartTask, Faults> {
    let key = read_key(task.run, "run")?;
    let resources = whole(|faults| read_resources(task.resources, At::root("resources"), faults))?;
    Ok(StartTask {
        key,
        grant: GrantId(task.grant_id),
        resources,
        spec,
        environment: sorted(task.environment),
        labels: sorted(task.labels),
        role: RolePath::new(&task.role).ok(),
        framework_name: task.framework_name,
        held: task.held,
        pause: crate::core::Pause::default(),
    })
}

fn sorted(map: impl IntoIterator<Item = (String, String)>) -> BTreeMap<String, String> {
    map.into_iter().collect()
}

#[cfg(test)]
mod tests {
    use mete_model::{FrameworkId, Inventory, NodeKey, RunId, TaskId, TaskPhase};
    use prost::Message as _;
    use uuid::Uuid;

    use super::*;

    fn opened_with(count: usize) -> Vec<wire::AgentMessage> {
        let identity = Identity {
            node_key: NodeKey(Uuid::nil()),
            node_name: "n1".to_owned(),
            registered: false,
        };
        let long = "x".repeat(240);
        let held = |number: usize| HeldRun {
            key: RunKey {
                framework: FrameworkId(Uuid::nil()),
                run: RunId::new(TaskId::new(&format!("{long}-{number}")).expect("an id"), 1),
            },
            phase: TaskPhase::Running,
            last_sequence: u64::MAX,
        };
        let hello = Hello {
            inventory: Inventory::default(),
            held: (0..count).map(held).collect(),
        };
        opening(&identity, &hello, Vec::new())
    }

    #[test]
    fn held_runs_are_paged() {
        for (count, messages) in [(0, 1), (1, 1), (5_000, 1), (5_001, 2), (12_345, 3)] {
            let opened = opened_with(count);
            assert_eq!(opened.len(), messages, "{count} runs");
            let mut runs = Vec::new();
            for (at, message) in opened.into_iter().enumerate() {
                // At most half of the size limit, even with the longest names.
                assert!(message.encoded_len() < 2 << 20);
                match message.message {
                    Some(agent_message::Message::HeldRuns(page)) => runs.extend(page.runs),
                    Some(agent_message::Message::Hello(hello)) => {
                        assert_eq!(at + 1, messages, "the hello ends the opening");
                        runs.extend(hello.runs);
                    }
                    other => panic!("{other:?} does not belong to an opening"),
                }
            }
            let names: std::collections::BTreeSet<String> = runs
                .iter()
                .filter_map(|held| Some(held.run.clone()?.run?.task))
                .collect();
            assert_eq!((runs.len(), names.len()), (count, count));
        }
    }

    #[test]
    fn reads_both_discard_forms() {
        let run = write_run_ref(
            FrameworkId(Uuid::nil()),
            &RunId::new(TaskId::new("t").expect("an id"), 1),
        );
        let now = master_message::Message::DiscardRuns(wire::DiscardRuns {
            runs: vec![run.clone()],
        });
        let before = master_message::Message::KillTasks(wire::KillTasks {
            tasks: vec![wire::KillTask {
                run: Some(run),
                grace_ms: None,
                reason: "NOT_FOUND".to_owned(),
                suspension: 0,
            }],
        });
        for message in [now, before] {
            let events = incoming(message);
            assert!(
                matches!(events.as_slice(), [Event::Discard(_)]),
                "{events:?}"
            );
        }
    }
}
