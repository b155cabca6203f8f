//! The links from one `srun` to the helpers on other nodes. They outlast restarts of the agents, so
//! a watchdog ends the helpers if `srun` dies.

use std::time::Duration;

use futures_util::{StreamExt, stream};
use mete_cli::command::Client;
use mete_cli::error::Outcome;
use mete_cli::jobs::step_patience;
use mete_cli::logs::Source;
use mete_cli::sessions;
use mete_model::Code;
use mete_model::task::StepState;

use super::job_nodes::{JobNodes, start_helper};
use super::usage;
use super::watchdog::Watchdog;
use crate::step::{Link, RESUME, START};

/// The variable that makes `srun` end another's helpers: `JOB NAME [NODE]`.
pub(super) const ABANDON: &str = "METE_ABANDON_STEP";

pub(super) const MAX_CONCURRENT_CONNECTS: usize = 32;

/// How often a connection may break before its helper has answered.
const MAX_ATTEMPTS: u32 = 5;

const RECORD_TIMEOUT: Duration = Duration::from_secs(10);

pub(super) struct StepLinks {
    client: Client,
    /// Names the helpers on their nodes.
    name: String,
    pub watchdog: Watchdog,
}

impl StepLinks {
    /// `node` is the position of the only node that will be used, if that is known.
    pub(super) fn new(client: &Client, job: &str, node: Option<u32>) -> Outcome<Self> {
        let name = uuid::Uuid::new_v4().simple().to_string();
        let node = node.map(|it| it.to_string()).unwrap_or_default();
        let variable = (ABANDON, format!("{job} {name} {node}"));
        let mut watchdog = Watchdog::start(client, &["srun"], Some(variable))
            .map_err(|error| usage(format!("cannot start the step's watchdog: {error}")))?;
        watchdog.waits = false;
        Ok(Self {
            client: client.clone(),
            name,
            watchdog,
        })
    }

    pub(super) async fn connect(&self, source: &Source) -> Outcome<Link> {
        connect(&self.client, source, START, &self.name).await
    }
}

async fn connect(client: &Client, source: &Source, mode: &str, name: &str) -> Outcome<Link> {
    let mut attempt = 1;
    loop {
        let streams =
            start_helper(client, source, &[mode, name], Some(step_patience(client))).await?;
        let (client, source, name) = (client.clone(), source.clone(), name.to_owned());
        let reconnect = move || {
            let (client, source, name) = (client.clone(), source.clone(), name.clone());
            async move {
                start_helper(&client, &source, &[RESUME, &name], None)
                    .await
                    .ok()
            }
        };
        match Link::resumable(streams, reconnect).await {
            Err(_) if attempt < MAX_ATTEMPTS => attempt += 1,
            linked => return linked.map_err(usage),
        }
    }
}

/// Ends the helpers of an `srun` that has died. `value` is that of [`ABANDON`].
pub(super) async fn abandon(client: &Client, value: &str) -> Outcome<u8> {
    let mut words = value.split(' ');
    let (job, name) = (
        words.next().unwrap_or_default(),
        words.next().unwrap_or_default(),
    );
    let only: Option<usize> = words.next().and_then(|it| it.parse().ok());
    let nodes = JobNodes::of_any_job(client, job).await?;
    let runs = nodes
        .runs
        .iter()
        .enumerate()
        .filter(|(at, _)| only.is_none_or(|it| it == *at));
    let end = |(_, source)| async move {
        if let Ok(streams) =
            start_helper(client, source, &[RESUME, name], Some(step_patience(client))).await
        {
            Link::abandon(streams).await;
        }
    };
    stream::iter(runs)
        .for_each_concurrent(MAX_CONCURRENT_CONNECTS, end)
        .await;
    Ok(0)
}

/// Whether a helper is gone although its job did nothing wrong and its run goes on. If the run has
/// ended, the framework decides by its status.
pub(super) async fn is_lost_to_node(source: &Source, step: u32) -> bool {
    let agent = sessions::agent(source);
    let steps = tokio::time::timeout(
        RECORD_TIMEOUT,
        agent.steps(&source.framework_id, &source.run),
    );
    match steps.await {
        Ok(Ok(steps)) => {
            let record = steps.records.iter().find(|it| it.id == step);
            record.is_none_or(|it| it.state == StepState::Lost)
        }
        Ok(Err(error)) => error.code() != Some(Code::AlreadyTerminal),
        Err(_late) => true,
    }
}
