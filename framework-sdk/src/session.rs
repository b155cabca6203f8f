//! Layer 1: a session with the master. The handle is cheap to clone and usable from any task.
//!
//! [`Session::open`] returns the handle and its [`Events`]. A background task keeps the event
//! stream open. The handle numbers calls and retries them until they are answered. Each method
//! documents its guarantees; all calls fail immediately once the session is closed.

use std::sync::Arc;
use std::time::Duration;

use mete_model::quota::TicketId;
use mete_model::{AgentId, ClaimId, Code, OfferId, RunId, TaskId};
use mete_proto::convert::{write_offer_id, write_run};
use mete_proto::framework::v1::{self as fw, answer_reclaim_request::Answer};
use tokio::sync::{mpsc, watch};

use crate::accept::{Accept, Accepting, LaunchVerdict, Refuse};
use crate::calls::invoke;
use crate::claims::Claim;
use crate::config::{SessionConfig, parse_roles};
use crate::core::{Connection, Core};
use crate::demand::declare;
use crate::driver::Driver;
use crate::error::{Error, Reason, Result};
use crate::event::Snapshot;
use crate::event_stream::Events;
use crate::node::{LogOptions, Logs, NodeClient};
use crate::outbox::Change;
use crate::store::Store;
use crate::task::{ClaimInfo, RunInfo};
use crate::wire;

/// The master's limit on a claim's count, which includes launched tasks.
const MAX_CLAIM_COUNT: u32 = 100_000;

const MAX_KILLS: usize = 4_096;

/// The master's limit on offers per decline.
const MAX_DECLINES: usize = 1_000;

const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(2);

/// A session with the master. Dropping every handle does not close it: it runs until a fatal error,
/// [`Session::disconnect`], [`Session::sever`] or [`Session::teardown`].
#[derive(Clone, Debug)]
pub struct Session {
    pub(crate) core: Arc<Core>,
}

impl Session {
    /// Opens a session and returns immediately. The first [`crate::Event::Connected`] reports that
    /// it is connected. Must be called within a tokio runtime.
    ///
    /// # Errors
    /// [`Error::Invalid`] if there is no master or no role, or if a name is invalid.
    pub fn open(config: SessionConfig) -> Result<(Self, Events)> {
        Self::start(config, false)
    }

    /// Like [`Session::open`], with [`crate::Event::Waiting`] and [`crate::Event::Ownership`] events.
    ///
    /// # Errors
    /// As [`Session::open`].
    pub fn open_with_waiting(config: SessionConfig) -> Result<(Self, Events)> {
        Self::start(config, true)
    }

    fn start(config: SessionConfig, report_waiting: bool) -> Result<(Self, Events)> {
        if config.masters.is_empty() {
            return Err(Error::field("masters", "at least one address is needed"));
        }
        config.check()?;
        let roles = parse_roles(&config.roles)?;
        let (signal, signals) = mpsc::channel(1);
        let core = Core::new(config, roles, signal);
        mete_client::spawn(Driver::new(Arc::clone(&core), report_waiting).run());
        let events = Events::new(Arc::clone(&core), signals);
        Ok((Self { core }, events))
    }

    /// Returns a receiver that tracks the connection state.
    #[must_use]
    pub fn connection(&self) -> watch::Receiver<Connection> {
        self.core.connection.subscribe()
    }

    /// Waits until the session is connected.
    ///
    /// # Errors
    /// The error that closed the session.
    pub async fn ready(&self) -> Result<()> {
        self.core.link_after(0).await.map(drop)
    }

    /// The framework's id, or `None` before the first connection.
    #[must_use]
    pub fn framework_id(&self) -> Option<String> {
        self.identity().map(|identity| identity.framework_id)
    }

    /// This process's incarnation number, starting at 1, or `None` before the first connection.
    #[must_use]
    pub fn incarnation(&self) -> Option<u64> {
        self.identity().map(|identity| identity.incarnation)
    }

    fn identity(&self) -> Option<crate::core::Identity> {
        self.core.identity.lock().clone()
    }

    /// The framework's name.
    #[must_use]
    pub fn name(&self) -> &str {
        &self.core.config.name
    }

    /// The number of tasks that have not ended, including launches in flight.
    #[must_use]
    pub fn live_tasks(&self) -> usize {
        self.core.view().live()
    }

    /// The number of tasks that the claims still need, excluding launches in flight.
    #[must_use]
    pub fn wanted(&self) -> u64 {
        self.core.view().wanted()
    }

    /// Returns this process's current view of its runs and claims.
    #[must_use]
    pub fn snapshot(&self) -> Snapshot {
        self.core.view().snapshot()
    }

    /// Visits the runs of a [`snapshot`](Self::snapshot) in arbitrary order without copying them.
    /// The session is locked meanwhile, so calling it from `visit` deadlocks.
    pub fn for_each_run(&self, visit: impl FnMut(&RunInfo)) {
        self.core.view().live_runs().for_each(visit);
    }

    /// Looks up a run that has not ended.
    #[must_use]
    pub fn run(&self, run: &RunId) -> Option<RunInfo> {
        self.core.view().run(run).cloned()
    }

    /// When the cluster was last restored from a backup, which also rolled back the store.
    #[must_use]
    pub fn restored(&self) -> Option<mete_model::Timestamp> {
        let at = self.core.view().restored_ms;
        (at > 0).then_some(mete_model::Timestamp(at))
    }

    /// Whether a restore holds this framework, as of the last heartbeat. It gets no offers until an
    /// operator revives it, and should give its running tasks no new work.
    #[must_use]
    pub fn is_held(&self) -> bool {
        self.core.view().held
    }

    /// The cluster's time, as the leader's heartbeats report it. It dates the starts in snapshots,
    /// and may differ from this host's clock.
    #[must_use]
    pub fn cluster_time(&self) -> Option<mete_model::Timestamp> {
        self.core.view().clock.time_at(tokio::time::Instant::now())
    }

    /// When a run's command started, also if an earlier process of the framework launched it.
    #[must_use]
    pub fn started(&self, run: &RunId) -> Option<mete_model::Timestamp> {
        self.core.view().started(run)
    }

    /// Whether and for how long a run has been suspended; `None` if it never was. Only a run whose
    /// [`PreemptionCost`](crate::PreemptionCost) is `suspendable` can be.
    #[must_use]
    pub fn suspension(&self, run: &RunId) -> Option<mete_model::task::Suspension> {
        self.core.view().suspension(run)
    }

    /// Whether a live run is owned or borrowed. It needs [`Session::open_with_waiting`], and is `None` for
    /// about a second after the launch, or while no role has a guarantee or nodes.
    #[must_use]
    pub fn ownership(&self, run: &RunId) -> Option<mete_model::quota::Ownership> {
        self.core.view().ownership(run).cloned()
    }

    /// Looks up a run that is live, or whose acknowledged end has not reached the master yet.
    #[must_use]
    pub fn unacknowledged_run(&self, run: &RunId) -> Option<RunInfo> {
        self.core.view().unacknowledged_run(run).cloned()
    }

    /// Returns a declared claim as the master has it.
    #[must_use]
    pub fn claim(&self, id: &str) -> Option<ClaimInfo> {
        let id = ClaimId::new(id).ok()?;
        self.core.view().claim(&id).cloned()
    }

    /// Declares or updates a claim. Repeating it has no effect, even after a restart, because every
    /// launch counts against the claim permanently. Raise the count to ask for more tasks.
    /// If it asks for something else, its open offers are rescinded and new ones follow.
    ///
    /// # Errors
    /// [`Error::Invalid`], [`Error::Denied`], or the error that closed the session.
    pub async fn want(&self, id: &str, claim: Claim) -> Result<()> {
        self.want_all([(id, claim)]).await
    }

    /// Declares several claims atomically.
    ///
    /// # Errors
    /// As [`Session::want`]. On error, no claim is declared.
    pub async fn want_all<'a>(
        &self,
        claims: impl IntoIterator<Item = (&'a str, Claim)>,
    ) -> Result<()> {
        let upsert = {
            let roles = self.core.roles.lock();
            let built: Result<Vec<_>> = claims
                .into_iter()
                .map(|(id, claim)| claim.build(id, &roles))
                .collect();
            built?
        };
        self.change_demand(upsert, Vec::new()).await
    }

    /// Raises the count of an existing claim by `more`.
    ///
    /// # Errors
    /// [`Error::Refused`] with `NOT_FOUND` for an unknown claim; otherwise as [`Session::want`].
    pub async fn want_more(&self, id: &str, more: u32) -> Result<()> {
        self.ready().await?;
        let Some(mut info) = self.claim(id) else {
            let reason = Reason::new(Code::NotFound, format!("no claim '{id}'"));
            return Err(Error::Refused(reason));
        };
        info.claim.count = info.claim.count.saturating_add(more);
        self.change_demand(vec![info.claim], Vec::new()).await
    }

    /// Declares a claim for `remaining` tasks beyond those already launched or in flight. The count
    /// set on `claim` is ignored.
    ///
    /// If nothing is wanted and nothing was launched, the claim is withdrawn. If the count would
    /// exceed the maximum of 100,000, the claim is withdrawn and declared again for what remains.
    ///
    /// # Errors
    /// As [`Session::want`].
    pub async fn want_remaining(&self, id: &str, claim: Claim, remaining: u32) -> Result<()> {
        self.ready().await?;
        let launched = self.core.view().launched_for(&ClaimId::new(id)?);
        let count = launched.saturating_add(remaining);
        if (1..=MAX_CLAIM_COUNT).contains(&count) {
            return self.want(id, claim.count(count)).await;
        }
        if self.claim(id).is_some() {
            self.withdraw([id]).await?;
        }
        if remaining == 0 {
            return Ok(());
        }
        self.want(id, claim.count(remaining.min(MAX_CLAIM_COUNT)))
            .await
    }

    /// Withdraws claims. Their offers are rescinded; their tasks keep running.
    ///
    /// # Errors
    /// As [`Session::want`].
    pub async fn withdraw<'a>(&self, ids: impl IntoIterator<Item = &'a str>) -> Result<()> {
        let remove: Result<Vec<_>, _> = ids.into_iter().map(ClaimId::new).collect();
        self.change_demand(Vec::new(), remove?).await
    }

    /// Declares and withdraws claims in one commit. Queued changes are sent as one batch. Dropping
    /// the future cancels a change that has not been sent yet.
    ///
    /// # Errors
    /// As [`Session::want`].
    pub async fn change_demand(
        &self,
        upsert: Vec<mete_model::Claim>,
        remove: Vec<ClaimId>,
    ) -> Result<()> {
        declare(&self.core, Change { upsert, remove }).await
    }

    /// Launches tasks on offers of one agent and waits for the verdicts.
    ///
    /// # Errors
    /// If no launch was evaluated: invalid fields, denied permission or a closed session.
    pub async fn accept(&self, accept: Accept) -> Result<Vec<LaunchVerdict>> {
        self.begin_accept(accept).await?.await
    }

    /// Queues an accept in call order without waiting for its verdicts. Many can be in flight.
    ///
    /// # Errors
    /// As [`Session::accept`].
    pub async fn begin_accept(&self, accept: Accept) -> Result<Accepting> {
        let request = crate::accept::to_wire(&accept);
        crate::accept::begin(&self.core, request, &accept.launches, &accept.place).await
    }

    /// Declines offers. `refuse` sets how long their resources are withheld from this framework, by
    /// default until its demand changes. `mete why` shows the reason.
    ///
    /// # Errors
    /// As [`Session::accept`]. Declining an expired offer is not an error.
    pub async fn decline(&self, offers: &[OfferId], reason: &str, refuse: Refuse) -> Result<()> {
        for offers in offers.chunks(MAX_DECLINES) {
            invoke(&self.core, decline_request(offers, reason, refuse)).await?;
        }
        Ok(())
    }

    /// Queues a decline in call order without waiting for its answer.
    pub(crate) async fn begin_decline(
        &self,
        offers: &[OfferId],
        reason: &str,
        refuse: Refuse,
    ) -> Result<()> {
        for offers in offers.chunks(MAX_DECLINES) {
            let request = decline_request(offers, reason, refuse);
            drop(crate::calls::submit(&self.core, request).await?);
        }
        Ok(())
    }

    /// Stops offers for these roles (all roles if empty) until [`Session::revive`].
    ///
    /// # Errors
    /// As [`Session::accept`].
    pub async fn suppress(&self, roles: &[&str]) -> Result<()> {
        let request = fw::SuppressRequest {
            header: None,
            roles: roles.iter().map(|role| (*role).to_owned()).collect(),
        };
        invoke(&self.core, request).await?;
        let all: Vec<String> = self
            .core
            .roles
            .lock()
            .iter()
            .map(ToString::to_string)
            .collect();
        let mut view = self.core.view();
        for role in all {
            let named = roles.is_empty() || roles.contains(&role.as_str());
            if named && !view.suppressed.contains(&role) {
                view.suppressed.push(role);
            }
        }
        Ok(())
    }

    /// Resumes offers for these roles (all roles if empty) and clears their decline filters.
    ///
    /// # Errors
    /// As [`Session::accept`].
    pub async fn revive(&self, roles: &[&str]) -> Result<()> {
        let request = fw::ReviveRequest {
            header: None,
            roles: roles.iter().map(|role| (*role).to_owned()).collect(),
        };
        if invoke(&self.core, request).await?.suppressed_by_operator {
            tracing::warn!(
                ?roles,
                "offers stay suppressed until an operator revives them"
            );
        }
        let mut view = self.core.view();
        view.suppressed
            .retain(|role| !roles.is_empty() && !roles.contains(&role.as_str()));
        Ok(())
    }

    /// Kills runs and returns one verdict per run, in order. The master keeps the request until the
    /// runs have ended. `grace` is the time from SIGTERM to SIGKILL and defaults to the spec's.
    ///
    /// # Errors
    /// As [`Session::accept`].
    pub async fn kill(
        &self,
        runs: &[RunId],
        grace: Option<Duration>,
        reason: &str,
    ) -> Result<Vec<Result<(), Reason>>> {
        let mut verdicts = Vec::with_capacity(runs.len());
        for part in runs.chunks(MAX_KILLS) {
            let request = fw::KillRequest {
                header: None,
                runs: part.iter().map(write_run).collect(),
                grace_ms: grace.map(|grace| crate::util::span(grace).0),
                reason: reason.to_owned(),
            };
            let answer = invoke(&self.core, request).await?;
            let read = answer
                .runs
                .into_iter()
                .map(Some)
                .chain(std::iter::repeat(None));
            verdicts.extend(read.map(wire::verdict_from).take(part.len()));
        }
        Ok(verdicts)
    }

    /// Chooses a ticket's victims from this framework's runs, replacing the suggested victims on
    /// the same nodes. An empty list accepts the suggestion, which also applies if the framework
    /// does not answer. Returns the resulting victims.
    ///
    /// # Errors
    /// `INVALID` if the runs would free too little, `NOT_FOUND` if the ticket needs no more
    /// victims; otherwise as [`Session::accept`].
    pub async fn answer_reclaim(&self, ticket: TicketId, runs: &[RunId]) -> Result<Vec<RunId>> {
        let runs = runs.iter().map(write_run).collect();
        self.send_reclaim_answer(ticket, Answer::Accept(fw::ReclaimRuns { runs }))
            .await
    }

    /// Proposes to preempt on other agents instead of the suggested runs. The master agrees where
    /// runs of the same roles free as much there. Returns the resulting victims.
    ///
    /// # Errors
    /// As [`Session::answer_reclaim`].
    pub async fn counter_reclaim(
        &self,
        ticket: TicketId,
        agents: &[AgentId],
    ) -> Result<Vec<RunId>> {
        let agent_ids = agents.iter().map(ToString::to_string).collect();
        self.send_reclaim_answer(ticket, Answer::Counter(fw::ReclaimAgents { agent_ids }))
            .await
    }

    /// Objects to a preemption with a reason that `mete ticket show` displays. The deadline and the
    /// suggested victims do not change. Returns those victims.
    ///
    /// # Errors
    /// As [`Session::answer_reclaim`].
    pub async fn decline_reclaim(&self, ticket: TicketId, reason: &str) -> Result<Vec<RunId>> {
        self.send_reclaim_answer(ticket, Answer::Decline(reason.to_owned()))
            .await
    }

    /// Returns the declared claims, without the cost of a full [`Session::snapshot`].
    #[must_use]
    pub fn claims(&self) -> Vec<ClaimInfo> {
        self.core.view().claims()
    }

    async fn send_reclaim_answer(&self, ticket: TicketId, answer: Answer) -> Result<Vec<RunId>> {
        let request = fw::AnswerReclaimRequest {
            header: None,
            ticket: ticket.to_string(),
            answer: Some(answer),
        };
        let answer = invoke(&self.core, request).await?;
        let runs = answer.runs.into_iter();
        runs.map(|run| wire::run_from(Some(run))).collect()
    }

    /// Calls [`Session::kill`] for every live run that has all of these labels, including launches
    /// in flight. Returns one verdict per run.
    ///
    /// # Errors
    /// [`Error::Invalid`] if `labels` is empty; otherwise as [`Session::kill`].
    pub async fn kill_labelled(
        &self,
        labels: &[(&str, &str)],
        grace: Option<Duration>,
        reason: &str,
    ) -> Result<Vec<(RunId, Result<(), Reason>)>> {
        if labels.is_empty() {
            return Err(Error::field("labels", "at least one is needed"));
        }
        let wanted = |info: &RunInfo| {
            let mut labels = labels.iter();
            labels.all(|(name, value)| info.labels.get(*name).is_some_and(|is| is == value))
        };
        let runs = self.snapshot().runs.into_iter().filter(wanted);
        let runs: Vec<RunId> = runs.map(|info| info.run).collect();
        let verdicts = self.kill(&runs, grace, reason).await?;
        Ok(runs.into_iter().zip(verdicts).collect())
    }

    /// Acknowledges a status update and all earlier ones of its run. Acknowledgements are batched
    /// and sent in the background. The runner acknowledges for you when a handler returns `Ok`.
    pub fn acknowledge(&self, run: &RunId, sequence: u64) {
        self.acknowledge_all([(run.clone(), sequence)]);
    }

    /// Acknowledges several status updates.
    pub fn acknowledge_all(&self, items: impl IntoIterator<Item = (RunId, u64)>) {
        let mut to_send = Vec::new();
        {
            let mut view = self.core.view();
            for (run, sequence) in items {
                if sequence == 0 {
                    // The SDK generated this update, so the master expects no acknowledgement.
                    view.forget(&run);
                } else {
                    view.handled(&run, sequence);
                    to_send.push((run, sequence));
                }
            }
        }
        crate::acknowledge::acknowledge(&self.core, to_send);
    }

    /// Streams a run's logs from its agent. A run is forgotten once its end is acknowledged; to
    /// read its logs later, keep its node address and use [`crate::node::NodeClient`].
    ///
    /// # Errors
    /// [`Error::Refused`] with `NOT_FOUND` if the run or its node is unknown.
    pub async fn logs(&self, run: &RunId, options: LogOptions) -> Result<Logs> {
        let known = self.core.view().node_address(run);
        let address = match known.filter(|address| !address.is_empty()) {
            Some(address) => address,
            None => self.node_address(run).await?,
        };
        let framework_id = self.framework_id().ok_or(Error::Closed)?;
        let node = self.node(&address);
        Ok(node.logs(&framework_id, run, options))
    }

    /// Returns a client for the node API at `host:port`, the `node_address` of an offer or run.
    #[must_use]
    pub fn node(&self, address: &str) -> NodeClient {
        NodeClient::new(Arc::clone(self.core.dial()), address)
    }

    /// Asks the master for the node API of a run's agent. The address in [`Session::run`] is out of
    /// date if the agent has restarted on another port.
    ///
    /// # Errors
    /// [`Error::Refused`] with `NOT_FOUND` if the run or its node is unknown.
    pub async fn node_address(&self, run: &RunId) -> Result<String> {
        let request = fw::ReconcileRequest {
            header: None,
            runs: vec![write_run(run)],
            ..fw::ReconcileRequest::default()
        };
        let answer = invoke(&self.core, request).await?;
        let found = answer.runs.into_iter().map(|status| status.node_address);
        let mut found = found.filter(|address| !address.is_empty());
        found.next().ok_or_else(|| {
            let miss = answer.misses.into_iter().next();
            let why = miss.and_then(|miss| wire::verdict_from(miss.verdict).err());
            let detail = format!("the node that runs {run} is not known");
            Error::Refused(why.unwrap_or_else(|| Reason::new(Code::NotFound, detail)))
        })
    }

    /// Waits until all acknowledgements so far are committed, or until `timeout` has elapsed.
    pub async fn acknowledged(&self, timeout: Duration) {
        crate::acknowledge::flush(&self.core, timeout).await;
    }

    /// Returns the framework's key-value store.
    #[must_use]
    pub fn store(&self) -> Store {
        Store::new(Arc::clone(&self.core))
    }

    /// Replaces the framework's roles. A removed role's offers are rescinded; its tasks continue.
    ///
    /// # Errors
    /// As [`Session::accept`].
    pub async fn update_roles(&self, roles: &[&str]) -> Result<()> {
        let named: Vec<String> = roles.iter().map(|role| (*role).to_owned()).collect();
        let checked = parse_roles(&named)?;
        let config = &self.core.config;
        let suppressed = self.core.view().suppressed.clone();
        let request = fw::UpdateFrameworkRequest {
            header: None,
            suppressed_roles: suppressed
                .into_iter()
                .filter(|role| named.contains(role))
                .collect(),
            roles: named,
            failover_timeout_ms: config
                .failover_timeout
                .map(|span| crate::util::span(span).0),
            plain_offers: config.plain_offers,
            labels: config.labels.clone(),
            service_address: config.service_address.clone(),
        };
        invoke(&self.core, request).await?;
        *self.core.roles.lock() = checked;
        Ok(())
    }

    /// Makes a run id that no process of this framework has used or will use.
    ///
    /// # Errors
    /// [`Error::Invalid`] if `name` is not a valid prefix of a task id.
    pub(crate) fn new_run(&self, name: &str) -> Result<RunId> {
        let incarnation = self.incarnation().unwrap_or(0);
        let number = self.core.next_run_number();
        let task = TaskId::new(&format!("{name}-{incarnation}-{number}"))?;
        Ok(RunId::new(task, 1))
    }

    /// Makes the runner call `tick` soon. Use it when another async task has changed shared state.
    pub fn wake(&self) {
        self.core.wake.notify_one();
    }

    /// Removes the framework: kills its runs, deletes its store and frees its name.
    ///
    /// # Errors
    /// As [`Session::accept`]. Succeeds if the framework is already torn down.
    pub async fn teardown(&self) -> Result<()> {
        self.core.request_teardown();
        match invoke(&self.core, fw::TeardownRequest { header: None }).await {
            Ok(_) | Err(Error::TornDown) => {
                self.core.close(Error::TornDown);
                Ok(())
            }
            Err(error) => Err(error),
        }
    }

    /// Flushes acknowledgements and closes the session, leaving tasks running. The framework
    /// resumes if a process with the same name opens a session within the failover timeout.
    pub async fn disconnect(&self) {
        crate::acknowledge::flush(&self.core, SHUTDOWN_TIMEOUT).await;
        self.core.close(Error::Closed);
    }

    /// Closes the session immediately, as a crash would. Nothing more is sent.
    pub fn sever(&self) {
        self.core.close(Error::Closed);
    }

    /// The error that closed the session, or `None` while it is open.
    #[must_use]
    pub fn closed(&self) -> Option<Error> {
        self.core.closed()
    }
}

fn decline_request(offers: &[OfferId], reason: &str, refuse: Refuse) -> fw::DeclineRequest {
    fw::DeclineRequest {
        header: None,
        offers: offers.iter().copied().map(write_offer_id).collect(),
        reason: reason.to_owned(),
        refuse: Some(refuse.to_wire()),
    }
}
