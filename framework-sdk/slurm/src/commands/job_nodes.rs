//! Finds the runs of a Slurm job, and starts step helpers in them.

use std::time::Duration;

use mete_cli::command::Client;
use mete_cli::error::{CliError, Outcome};
use mete_cli::logs::{Source, refresh_source};
use mete_cli::{jobs, sessions};
use mete_jobs::step_helper;
use mete_model::Code;
use mete_proto::batch::v1::{Element, JobState};
use mete_proto::types::v1::RunRef;
use tokio::time::{Instant, sleep};

use crate::step::{Link, Streams};

const RETRY_INTERVAL: Duration = Duration::from_millis(200);

pub(super) struct JobNodes<'a> {
    pub id: String,
    pub runs: Vec<Source>,
    client: &'a Client,
}

impl<'a> JobNodes<'a> {
    /// Fails with `ALREADY_TERMINAL` if the job has ended.
    pub(super) async fn find(client: &'a Client, id: &str) -> Outcome<Self> {
        Self::read(client, id, true).await
    }

    /// Like [`Self::find`], but also for a job without Slurm's commands.
    pub(super) async fn of_any_job(client: &'a Client, id: &str) -> Outcome<Self> {
        Self::read(client, id, false).await
    }

    async fn read(client: &'a Client, id: &str, needs_slurm: bool) -> Outcome<Self> {
        let failed = |code, why: &str| {
            CliError::new(
                code,
                format!("Unable to confirm allocation for job {id}: {why}"),
            )
        };
        let (row, spec, elements) = match Box::pin(jobs::get_for_step(client, id)).await {
            Err(error) if error.is(Code::NotFound) => {
                return Err(failed(Code::NotFound, "Invalid job id specified"));
            }
            found => found?,
        };
        if row.redacted {
            return Err(failed(Code::Usage, "Access/permission denied"));
        }
        if (needs_slurm && !spec.slurm_names)
            || spec.containers.is_some()
            || !row.in_session.is_empty()
        {
            return Err(failed(
                Code::Unsupported,
                "it cannot run steps; use mete batch exec",
            ));
        }
        if elements.len() > 1 && !spec.gang {
            return Err(failed(Code::Ambiguous, "it is an array; name one element"));
        }
        match elements.first().map(Element::state) {
            Some(JobState::Running) => {}
            Some(JobState::Pending) => {
                return Err(failed(Code::NotReady, "Job is pending execution"));
            }
            _ => {
                return Err(failed(
                    Code::AlreadyTerminal,
                    "Job/step already completing or completed",
                ));
            }
        }
        let mut runs = Vec::new();
        for element in elements {
            if element.nodes.is_empty() {
                runs.push(Source::new(
                    &element.node,
                    element.run.as_ref(),
                    &element.node_address,
                )?);
            }
            for node in element.nodes {
                let run = RunRef {
                    run: node.run,
                    ..element.run.clone().unwrap_or_default()
                };
                runs.push(Source::new(&node.node, Some(&run), &node.node_address)?);
            }
        }
        Ok(Self {
            id: id.to_owned(),
            runs,
            client,
        })
    }

    /// The run at this position.
    pub(super) fn run(&self, node: usize) -> Outcome<&Source> {
        let missing = || {
            CliError::new(
                Code::NotFound,
                format!("job {} has no node {node}", self.id),
            )
        };
        self.runs.get(node).ok_or_else(missing)
    }

    /// Starts a helper that ends with its connection, on the node at this position.
    pub(super) async fn connect(&self, node: usize) -> Outcome<Link> {
        let streams = start_helper(
            self.client,
            self.run(node)?,
            &[],
            Some(jobs::step_patience(self.client)),
        );
        streams.await.map(Link::from)
    }
}

/// Executes the helper in a run. Without a timeout, it retries as long as the run is alive.
pub(super) async fn start_helper(
    client: &Client,
    source: &Source,
    arguments: &[&str],
    timeout: Option<Duration>,
) -> Outcome<Streams> {
    let (mut source, deadline) = (source.clone(), timeout.map(|it| Instant::now() + it));
    loop {
        let agent = sessions::agent(&source);
        let started = step_helper::start(&agent, &source.framework_id, &source.run, arguments);
        let error = match Box::pin(started).await {
            Ok(streams) => return Ok(streams),
            Err(error) => sessions::refused(&source, &error),
        };
        let is_transient = error.is_transient() || error.is(Code::NotReady);
        // The agent may have restarted on another port, or the run may be over.
        if !is_transient
            || deadline.is_some_and(|it| Instant::now() >= it)
            || Box::pin(refresh_source(&client.cluster, &mut source))
                .await
                .is_some()
        {
            return Err(error);
        }
        sleep(RETRY_INTERVAL).await;
    }
}
