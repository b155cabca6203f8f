//! Fetches the CPUs and devices of running jobs, which only the masters know.

use std::collections::{BTreeMap, BTreeSet};

use mete_cli::command::Client;
use mete_cli::error::Outcome;
use mete_proto::admin::v1::{Filter, Kind, object::Object};

use crate::commands::query;
use crate::status::job::Row;
use crate::status::placement::Placement;

pub(super) async fn add(client: &Client, rows: &mut [Row]) -> Outcome {
    let running = rows.iter().filter(|it| it.is_running());
    let names: BTreeSet<&String> = running.flat_map(|it| &it.allocation.nodes).collect();
    let filter = Filter {
        states: ["staging", "starting", "running", "finishing"]
            .map(str::to_owned)
            .into(),
        node: match Vec::from_iter(names)[..] {
            [] => return Ok(()),
            [only] => only.clone(),
            _ => String::new(),
        },
        ..Filter::default()
    };
    let (_, tasks) = Box::pin(client.cluster.list(Kind::Task, filter)).await?;
    let nodes = query::nodes(client, None, false).await?;
    let nodes: BTreeMap<_, _> = nodes.iter().map(|it| (&it.name, it)).collect();
    let mut by_run = BTreeMap::new();
    for task in &tasks {
        if let Some(Object::Task(task)) = &task.object
            && let Some(run) = &task.run
        {
            by_run.insert((&task.framework_id, &run.task, run.attempt), task);
        }
    }
    for row in rows.iter_mut().filter(|it| it.is_running()) {
        let Some(first) = &row.element.run else {
            continue;
        };
        // mete's own jobs list no nodes.
        let own = first.run.iter().filter(|_| row.element.nodes.is_empty());
        let runs = row.allocated_nodes().flat_map(|it| &it.run).chain(own);
        let placements = runs.filter_map(|run| {
            let task = by_run.get(&(&first.framework_id, &run.task, run.attempt))?;
            Some(Placement::new(
                nodes.get(&task.node)?,
                task.resources.as_ref()?,
            ))
        });
        row.placements = placements.collect();
    }
    Ok(())
}
