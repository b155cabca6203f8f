//! What carries over from one start of a dev cluster to the next, and what its user is told of that.

use std::path::Path;

use mete_cli::client::Cluster;
use mete_cli::error::{CliError, Outcome};
use mete_cli::output::display::count;
use mete_cli::output::note;
use mete_model::Code;
use mete_proto::admin::v1::Kind;
use mete_proto::admin::v1::object::Object as Row;
use mete_proto::batch::v1::{JobState, ListRequest};

use super::super::dev_security::node_name;
use super::super::teardown::live_tasks;

/// Checks the nodes that an earlier start had beyond the first `nodes`. They stay registered, so that
/// a later start can have them again.
///
/// # Errors
/// `USAGE` if one of them has tasks, which nothing could stop or see end.
pub(super) async fn check_absent_nodes(cluster: &Cluster, home: &Path, nodes: u32) -> Outcome {
    let directories = (nodes + 1..).map(|number| home.join(format!("n{number}")));
    let directories = directories.take_while(|it| it.exists());
    let absent = Vec::from_iter(directories.map(|it| node_name(&it, false)));
    if absent.is_empty() {
        return Ok(());
    }
    let earlier = format!("--nodes {}", nodes as usize + absent.len());
    if let Some(node) = busy_node(cluster, &absent).await? {
        let message = format!("--nodes {nodes} leaves out node {node}, whose tasks may still run");
        let error = CliError::new(Code::Usage, message);
        return Err(error.next(earlier, "let them end, or cancel their jobs"));
    }
    note(&format!(
        "an earlier start had {earlier}; unreachable until another has: {}",
        absent.join(", ")
    ));
    Ok(())
}

async fn busy_node(cluster: &Cluster, nodes: &[String]) -> Outcome<Option<String>> {
    let (_, tasks) = cluster.list(Kind::Task, live_tasks()).await?;
    Ok(tasks.into_iter().find_map(|it| match it.object {
        Some(Row::Task(task)) if nodes.contains(&task.node) => Some(task.node),
        _ => None,
    }))
}

/// The jobs that have not ended.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Unfinished {
    running: usize,
    waiting: usize,
}

impl Unfinished {
    pub(super) async fn count(cluster: &Cluster) -> Outcome<Self> {
        let mut request = ListRequest {
            states: vec![JobState::Pending.into(), JobState::Running.into()],
            ..ListRequest::default()
        };
        let (mut batch, mut jobs) = (cluster.batch().await?, Self::default());
        loop {
            let page = batch.list(request.clone()).await?.into_inner();
            let running = page.jobs.iter().filter(|it| it.running > 0).count();
            jobs.running += running;
            jobs.waiting += page.jobs.len() - running;
            if page.next_page_token.is_empty() {
                return Ok(jobs);
            }
            request.page_token = page.next_page_token;
        }
    }
}

/// What a stop does to the jobs, if their number is known, given the directory that is kept.
pub(super) fn farewell(jobs: Option<Unfinished>, kept_in: Option<&Path>) -> String {
    let [running, waiting] = match jobs {
        Some(it) => [
            count(it.running, "running job"),
            count(it.waiting, "waiting job"),
        ],
        None => ["running jobs", "waiting jobs"].map(str::to_owned),
    };
    match kept_in {
        Some(directory) => format!(
            "stopping: {running} left running, {waiting} kept in the queue\n\
             the state is in {}; run the same command to resume, or to cancel jobs",
            directory.display()
        ),
        None => format!(
            "stopping: {running} killed, {waiting} dropped; this temporary cluster's logs are deleted"
        ),
    }
}
