//! An interactive job, which lasts as long as the `srun` or `salloc` that submitted it.

use std::time::Duration;

use mete_cli::command::Client;
use mete_cli::error::Outcome;
use mete_cli::jobs::state_name;
use mete_cli::jobs::watch::JobWatch;
use mete_cli::output::note;
use mete_jobs::submit::export::Environment;
use mete_jobs::submit::job::name_after;
use mete_model::Code;
use mete_proto::batch::v1::JobState;
use tokio::time::{sleep, timeout};

use super::job_nodes::JobNodes;
use super::watchdog::Watchdog;
use super::{refusal, sbatch, usage};
use crate::options::Options;
use crate::spec;
use crate::step::{HOLD, Link, Settings};

const UNABLE: &str = "Unable to allocate resources";

/// A job that starts within this time is not reported as queued.
const QUEUED_AFTER: Duration = Duration::from_secs(2);
const RECONNECT_INTERVAL: Duration = Duration::from_millis(300);
const RELEASE_TIMEOUT: Duration = Duration::from_secs(30);

/// The job is cancelled if this is dropped or the process dies.
pub(super) struct Allocation<'a> {
    pub nodes: JobNodes<'a>,
    client: &'a Client,
    caller: &'a str,
    link: Link,
    watchdog: Watchdog,
}

impl<'a> Allocation<'a> {
    /// Submits the job for `caller`, which is `srun` or `salloc`, and waits until it runs.
    pub(super) async fn new(
        client: &'a Client,
        caller: &'a str,
        components: &[Options],
        environment: &Environment,
        command: &[String],
    ) -> Outcome<Self> {
        let mut spec = spec::heterogeneous(components, environment).map_err(usage)?;
        let options = &components[0];
        let immediate = Settings::immediate(options).map_err(usage)?;
        if spec.name.is_empty() {
            let program = command.first().filter(|_| caller == "srun");
            name_after(&mut spec, program.map_or("interactive", String::as_str));
        }
        spec.command = if options.has("no-shell") {
            ["/bin/sleep", "2147483647"].map(str::to_owned).into()
        } else {
            [&HOLD.map(str::to_owned)[..], command].concat()
        };
        // Steps bring their own variables.
        spec.environment
            .retain(|name, _| name.starts_with("SLURM_"));
        spec.ends.get_or_insert_default().no_requeue = true;
        let answer = match Box::pin(sbatch::submit(client, spec)).await {
            Ok(answer) => answer,
            Err(error) => {
                let is_refused = caller == "salloc" && error.is(Code::Policy);
                let prefix = if is_refused {
                    "Job submit/allocate failed"
                } else {
                    UNABLE
                };
                return Err(refusal::failed(client, caller, prefix, error).await);
            }
        };
        if !options.has("quiet") {
            sbatch::print_notes(caller, &answer);
        }
        let job = answer.job;
        let id = job.rsplit('-').next().unwrap_or_default();
        let watchdog = Watchdog::start(client, &["scancel", id], None)
            .map_err(|error| usage(format!("cannot start the watchdog of job {id}: {error}")))?;
        let info = |text: &str| {
            if !options.has("quiet") {
                note(&format!("{caller}: job {id} {text}"));
            }
        };
        let mut start = Box::pin(wait_for_start(client, &job));
        match timeout(immediate.unwrap_or_default().max(QUEUED_AFTER), &mut start).await {
            Ok(started) => started?,
            Err(_) if immediate.is_some() => {
                return Err(usage(format!("{UNABLE}: Requested nodes are busy")));
            }
            Err(_) => {
                info("queued and waiting for resources");
                start.await?;
                info("has been allocated resources");
            }
        }
        let nodes = JobNodes::find(client, id).await?;
        let link = nodes.connect(0).await?;
        Ok(Self {
            nodes,
            client,
            caller,
            link,
            watchdog,
        })
    }

    pub(super) async fn variables(&mut self) -> Outcome<Environment> {
        self.link.job_variables().await.map_err(usage)
    }

    /// Keeps the job alive, also across restarts of its agent. Returns if the job ends anyway.
    pub(super) async fn hold(&mut self) {
        loop {
            self.link.hold().await;
            sleep(RECONNECT_INTERVAL).await;
            if self
                .reconnect()
                .await
                .is_err_and(|error| error.is(Code::AlreadyTerminal))
            {
                return;
            }
        }
    }

    async fn reconnect(&mut self) -> Outcome {
        self.link = JobNodes::find(self.client, &self.nodes.id)
            .await?
            .connect(0)
            .await?;
        Ok(())
    }

    /// Ends the job with an exit code, and waits for that.
    pub(super) async fn release(mut self, code: u8) {
        let (job, caller) = (self.nodes.id.clone(), self.caller);
        let mut watch = JobWatch::new(self.client, &job, false);
        let ended = async {
            let mut state = JobState::Completed;
            while let Some(change) = watch.next().await? {
                state = change.row.map_or(state, |row| row.state());
            }
            if !matches!(state, JobState::Completed | JobState::Failed) {
                note(&format!(
                    "{caller}: job {job} ended as {}",
                    state_name(state)
                ));
            }
            Outcome::Ok(())
        };
        let release = async {
            loop {
                self.link.release(code).await;
                sleep(RECONNECT_INTERVAL).await;
                drop(self.reconnect().await);
            }
        };
        let has_ended = tokio::select! {
            Ok(()) = ended => true,
            _ = timeout(RELEASE_TIMEOUT, release) => false,
        };
        if has_ended {
            self.keep();
        }
    }

    /// Leaves the job as it is.
    pub(super) fn keep(mut self) {
        self.watchdog.dismiss();
    }
}

async fn wait_for_start(client: &Client, job: &str) -> Outcome {
    let mut watch = JobWatch::new(client, job, true).submitted(true);
    let mut reason = String::new();
    while let Some(change) = watch.next().await? {
        for element in change.elements {
            if element.state() == JobState::Running && element.started_ms != 0 {
                return Ok(());
            }
            reason = format!("{} {}", state_name(element.state()), element.message);
        }
    }
    let id = job.rsplit('-').next().unwrap_or_default();
    Err(usage(format!(
        "Job allocation {id} has been revoked: {}",
        reason.trim_end()
    )))
}
