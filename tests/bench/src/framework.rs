//! The framework that benchmarks drive: it launches tasks on the offers it gets and records their
//! latencies.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use mete_cli::error::{CliError, Outcome};
use mete_client::Dialer;
use mete_client::security::wire::MemberKind;
use mete_model::{Code, RunId, TaskId, TaskPhase};
use mete_sdk::{
    Claim, Event, Events, Launch, Offer, Offers, Refuse, Session, SessionConfig, TaskSpec,
};

use crate::masters::Masters;
use crate::security;

/// Timeout for any wait.
const TIMEOUT: Duration = Duration::from_secs(120);

/// The maximum number of status updates handled in one batch.
const MAX_UPDATES: usize = 8192;

#[derive(Debug)]
pub(super) struct BenchFramework {
    session: Session,
    events: Events,
    /// When the accept of each run that has not started was sent.
    sent: HashMap<RunId, Instant>,
    /// Launches that were refused and sent again.
    pub(super) refused: u64,
    next: u64,
}

/// The latency breakdown of one start, in milliseconds.
#[derive(Clone, Copy, Debug)]
pub(super) struct Start {
    /// From sending the accept to receiving the `Running` status.
    pub(super) total: f64,
    /// From the accept until the agent reported the process as running, which includes the commit
    /// and the agent's checkpoint. Measured by the wall clock, in whole milliseconds.
    pub(super) started: f64,
    /// From then until the committed status reached the framework.
    pub(super) reported: f64,
}

impl BenchFramework {
    /// Connects a framework named `name` in role `dev`.
    ///
    /// # Errors
    /// The session cannot be opened.
    pub(super) async fn connect(masters: &Masters, name: &str) -> Outcome<Self> {
        let config = session_config(masters, name).await?;
        let (session, events) = Session::open(config)?;
        let framework = Self {
            session,
            events,
            sent: HashMap::new(),
            refused: 0,
            next: 0,
        };
        tokio::time::timeout(TIMEOUT, framework.session.ready())
            .await
            .map_err(|_late| timed_out("a session"))??;
        Ok(framework)
    }

    /// Declares a claim.
    ///
    /// # Errors
    /// The master rejected the request.
    pub(super) async fn want(&self, claim: &str, wanted: Claim) -> Outcome {
        self.session
            .want(claim, wanted)
            .await
            .map_err(CliError::from)
    }

    /// Withdraws a claim.
    ///
    /// # Errors
    /// The master rejected the request.
    pub(super) async fn withdraw(&self, claim: &str) -> Outcome {
        self.session.withdraw([claim]).await.map_err(CliError::from)
    }

    async fn next_event(&mut self, what: &str) -> Outcome<Event> {
        let next = tokio::time::timeout(TIMEOUT, self.events.next()).await;
        match next.map_err(|_late| timed_out(what))? {
            Some(Event::Closed(error)) => Err(error.into()),
            Some(event) => Ok(event),
            None => Err(CliError::new(Code::Internal, "the session has ended")),
        }
    }

    /// Waits for the first offer for a claim and keeps it.
    ///
    /// # Errors
    /// `TIMED_OUT`.
    pub(super) async fn first_offer(&mut self, claim: &str) -> Outcome<Vec<Offer>> {
        loop {
            if let Event::Offers(offers) = self.next_event("an offer").await?
                && offers
                    .iter()
                    .any(|offer| offer.claim.as_ref().is_some_and(|id| id.as_str() == claim))
            {
                return Ok(offers);
            }
        }
    }

    /// Launches on every slot for a claim, and declines the rest.
    ///
    /// # Errors
    /// The session has ended.
    pub(super) async fn launch(
        &mut self,
        offers: Vec<Offer>,
        claim: &str,
        spec: &TaskSpec,
    ) -> Outcome {
        let shared = std::sync::Arc::new(spec.run.clone());
        let mut offers = Offers::new(&self.session, offers);
        let now = Instant::now();
        while let Some(slot) = offers.take(claim) {
            self.next = self.next.saturating_add(1);
            let task = TaskId::new(&format!("{}-{}", spec.name, self.next))
                .map_err(|error| CliError::new(Code::Internal, error.to_string()))?;
            let run = RunId::new(task, 1);
            self.sent.insert(run.clone(), now);
            offers.launch_as(slot, Launch::new(run, std::sync::Arc::clone(&shared)));
        }
        offers.decline("not wanted", Refuse::UntilDemandChanges);
        // Results arrive as statuses. A rejected launch leaves the demand unchanged and is offered
        // again; the lost time counts towards the latency of the run that replaces it.
        let submitted = offers.submit().await?;
        self.refused = self
            .refused
            .saturating_add(u64::try_from(submitted.unsent.len()).unwrap_or(0));
        Ok(())
    }

    /// Launches until `count` tasks run and are acknowledged. Returns each run's milliseconds from
    /// its accept to its `Running` status.
    ///
    /// # Errors
    /// `TIMED_OUT`, or the session has ended.
    pub(super) async fn run_all(
        &mut self,
        claim: &str,
        count: usize,
        spec: &TaskSpec,
    ) -> Outcome<Vec<f64>> {
        let mut latencies = Vec::with_capacity(count);
        while latencies.len() < count {
            match self.next_event("tasks to run").await? {
                Event::Offers(offers) => self.launch(offers, claim, spec).await?,
                Event::Update(update) => {
                    let mut updates = vec![update];
                    updates.extend(self.events.ready_updates(MAX_UPDATES));
                    let now = Instant::now();
                    for update in &updates {
                        if update.phase >= TaskPhase::Running
                            && let Some(sent) = self.sent.remove(&update.run())
                        {
                            latencies.push(now.duration_since(sent).as_secs_f64() * 1000.0);
                        }
                    }
                    let items = updates.iter().map(|update| (update.run(), update.sequence));
                    self.session.acknowledge_all(items);
                }
                Event::Connected(_)
                | Event::Rescinded(_)
                | Event::AgentChanged(_)
                | Event::Replaceable(_)
                | Event::Reclaim(_)
                | Event::Disconnected(_)
                | Event::Closed(_)
                | Event::Waiting(_)
                | _ => {}
            }
        }
        self.session.acknowledged(TIMEOUT).await;
        Ok(latencies)
    }

    /// Launches one task on the first offer for a claim, and returns its latency breakdown.
    ///
    /// # Errors
    /// `TIMED_OUT`, or the session has ended.
    pub(super) async fn start_one(&mut self, claim: &str, spec: &TaskSpec) -> Outcome<Start> {
        let offers = self.first_offer(claim).await?;
        let (began, began_at) = (Instant::now(), wall_ms());
        self.launch(offers, claim, spec).await?;
        loop {
            let event = self.next_event("a process to run").await?;
            if let Event::Offers(offers) = event {
                // A claim whose launch was refused is offered again.
                self.launch(offers, claim, spec).await?;
                continue;
            }
            let Event::Update(update) = event else {
                continue;
            };
            self.session
                .acknowledge_all([(update.run(), update.sequence)]);
            if update.phase >= TaskPhase::Running && self.sent.remove(&update.run()).is_some() {
                let (total, now) = (began.elapsed(), wall_ms());
                let running_at = update.at.0.clamp(began_at, now.max(began_at));
                return Ok(Start {
                    total: milliseconds(total),
                    started: milliseconds(Duration::from_millis(
                        running_at.saturating_sub(began_at),
                    )),
                    reported: milliseconds(Duration::from_millis(now.saturating_sub(running_at))),
                });
            }
        }
    }

    /// Tasks that run, as far as the framework knows.
    pub(super) fn running(&self) -> usize {
        let runs = self.session.snapshot().runs;
        let running = runs.iter().filter(|run| run.phase == TaskPhase::Running);
        running.count()
    }

    /// Ends the framework and all its tasks.
    ///
    /// # Errors
    /// The session has ended.
    pub(super) async fn teardown(self) -> Outcome {
        self.session.teardown().await.map_err(CliError::from)
    }
}

/// Configures a framework in role `dev`, and enrols it if the cluster is secure.
pub(super) async fn session_config(masters: &Masters, name: &str) -> Outcome<SessionConfig> {
    let home = masters.home.join(name);
    let credentials =
        security::enrol(&masters.client(), MemberKind::Framework, name, &home).await?;
    let mut config = SessionConfig::new(masters.addresses.clone(), name, "dev");
    config.dial = Dialer::new(credentials).shared();
    Ok(config)
}

fn milliseconds(span: Duration) -> f64 {
    span.as_secs_f64() * 1000.0
}

fn wall_ms() -> u64 {
    mete_agent::fake::wall_clock().0
}

fn timed_out(what: &str) -> CliError {
    let message = format!("timed out after {}s waiting for {what}", TIMEOUT.as_secs());
    CliError::new(Code::TimedOut, message)
}

/// Milliseconds from declaring this claim to its first offer. The claim is then withdrawn.
///
/// # Errors
/// `TIMED_OUT`, or the session has ended.
pub(crate) async fn offer_time(framework: &mut BenchFramework, claim: &str) -> Outcome<f64> {
    let one = Claim::cpu_milli(100).memory_mib(64).count(1);
    time_to_offer(framework, claim, one).await
}

pub(crate) async fn time_to_offer(
    framework: &mut BenchFramework,
    claim: &str,
    wanted: Claim,
) -> Outcome<f64> {
    let began = Instant::now();
    framework.want(claim, wanted).await?;
    let offers = framework.first_offer(claim).await?;
    let took = began.elapsed().as_secs_f64() * 1000.0;
    drop(offers);
    framework.withdraw(claim).await?;
    Ok(took)
}
