//! Wraps a framework to inject handler failures and to check the updates that it receives.

use std::collections::BTreeMap;
use std::fmt::Debug;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use mete_model::RunId;
use mete_sdk::{
    AgentChanged, Connected, Error, Framework, LaunchVerdict, Offers, Reclaim, Replaceable,
    Rescinded, Result, RunInfo, Session, TaskPhase, TaskUpdate,
};

/// How many times each handler is made to fail.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Failures {
    /// `update` returns an error.
    pub update_errors: u32,
    /// `update` panics.
    pub update_panics: u32,
    /// `offers` returns an error before the framework sees the offers.
    pub offers_errors: u32,
    /// `offers` panics after the framework has recorded its launches.
    pub offers_panics: u32,
    /// `connected` returns an error.
    pub connected_errors: u32,
}

/// The failure to inject into a handler.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Injected {
    Nothing,
    Error,
    Panic,
}

impl Injected {
    fn raise(self) -> Result<()> {
        match self {
            Self::Nothing => Ok(()),
            Self::Error => Err(Error::handler("injected failure")),
            Self::Panic => panic!("injected panic"),
        }
    }
}

/// A status update that is given to the `update` handler.
#[derive(Debug)]
pub(super) struct Delivery {
    pub(super) run: RunId,
    pub(super) sequence: u64,
    pub(super) is_terminal: bool,
}

#[derive(Debug, Default)]
struct Observed {
    /// The highest handled sequence number and whether it was terminal. It is tracked per process,
    /// because a new process may receive the same updates again.
    by_run: BTreeMap<(u32, RunId), (u64, bool)>,
    processes: u32,
    /// Runs whose end was handled by any process.
    ended: BTreeMap<RunId, u32>,
    /// The fields of each run as the framework last saw them, by name.
    fields: BTreeMap<(RunId, String), String>,
    connected: u32,
    offers: u32,
    updates: u32,
    violations: Vec<String>,
    failures: Failures,
}

/// A record of what a framework received, across all its processes. Clones share the same log.
#[derive(Clone, Debug)]
pub struct Log {
    observed: Arc<Mutex<Observed>>,
}

impl Log {
    pub(super) fn new(failures: Failures) -> Self {
        let observed = Observed {
            failures,
            ..Observed::default()
        };
        Self {
            observed: Arc::new(Mutex::new(observed)),
        }
    }

    fn observed(&self) -> MutexGuard<'_, Observed> {
        self.observed.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The number of `connected` calls that reached the framework.
    #[must_use]
    pub fn connected(&self) -> u32 {
        self.observed().connected
    }

    /// The number of `offers` calls.
    #[must_use]
    pub fn offers(&self) -> u32 {
        self.observed().offers
    }

    /// The number of status updates delivered to the framework.
    #[must_use]
    pub fn updates(&self) -> u32 {
        self.observed().updates
    }

    /// The number of runs whose terminal update was delivered.
    #[must_use]
    pub fn ended(&self) -> usize {
        self.observed().ended.len()
    }

    /// The observed violations of the SDK's delivery guarantees.
    #[must_use]
    pub fn wrong(&self) -> Vec<String> {
        self.observed().violations.clone()
    }

    pub(super) fn add_violation(&self, text: String) {
        self.observed().violations.push(text);
    }

    /// Whether any process reports its handler calls.
    pub(super) fn is_watching(&self) -> bool {
        self.observed().processes > 0
    }

    pub(super) fn new_process(&self) -> u32 {
        let mut observed = self.observed();
        observed.processes += 1;
        observed.processes
    }

    fn fails(&self, which: impl FnOnce(&mut Failures) -> &mut u32) -> bool {
        let mut observed = self.observed();
        let left = which(&mut observed.failures);
        let fails = *left > 0;
        *left = left.saturating_sub(1);
        fails
    }

    pub(super) fn before_connected(&self) -> Injected {
        if self.fails(|left| &mut left.connected_errors) {
            return Injected::Error;
        }
        self.observed().connected += 1;
        Injected::Nothing
    }

    /// Notes a field of a run. A snapshot must repeat the value that the framework had before.
    pub(super) fn field(&self, in_snapshot: bool, run: &RunId, name: &str, value: &str) {
        let mut observed = self.observed();
        let before = observed
            .fields
            .insert((run.clone(), name.to_owned()), value.to_owned());
        if let Some(before) = before.filter(|before| in_snapshot && before != value) {
            let text = format!("{run}: a reconnection changed {name} from {before} to {value}");
            observed.violations.push(text);
        }
    }

    /// Notes the runs that are known to be launched.
    fn runs(&self, in_snapshot: bool, session: &Session) {
        for info in session.snapshot().runs {
            // The node's condition and what follows from it may change at any time.
            let RunInfo {
                run,
                phase,
                role,
                claim,
                agent,
                node,
                node_address,
                resources,
                labels,
                replaces,
                agent_condition: _,
                replaceable: _,
            } = info;
            if phase == TaskPhase::Staging {
                continue;
            }
            let note = |name: &str, value: &dyn Debug| {
                self.field(in_snapshot, &run, name, &format!("{value:?}"))
            };
            note("role", &role);
            note("claim", &claim);
            note("agent", &agent);
            note("node", &node);
            note("node_address", &node_address);
            note("resources", &resources);
            note("labels", &labels);
            note("replaces", &replaces);
            if phase == TaskPhase::Running {
                // The masters replace the time if the node's clock is wrong, as a simulated one is.
                note("started", &session.started(&run).is_some());
            }
        }
    }

    pub(super) fn before_offers(&self) -> Injected {
        self.observed().offers += 1;
        if self.fails(|left| &mut left.offers_errors) {
            return Injected::Error;
        }
        Injected::Nothing
    }

    pub(super) fn after_offers(&self) -> Injected {
        if self.fails(|left| &mut left.offers_panics) {
            return Injected::Panic;
        }
        Injected::Nothing
    }

    /// Checks an update against those that were handled before. A terminal one is counted here,
    /// since its handler may end the framework.
    pub(super) fn before_update(&self, process: u32, update: &Delivery) -> Injected {
        if self.fails(|left| &mut left.update_errors) {
            return Injected::Error;
        }
        if self.fails(|left| &mut left.update_panics) {
            return Injected::Panic;
        }
        let mut observed = self.observed();
        observed.updates += 1;
        let (run, sequence) = (&update.run, update.sequence);
        if let Some((before, has_ended)) = observed.by_run.get(&(process, run.clone())).copied() {
            if has_ended {
                let text = format!("{run}: sequence {sequence} arrived after its terminal update");
                observed.violations.push(text);
            } else if sequence <= before && sequence > 0 {
                observed
                    .violations
                    .push(format!("{run}: sequence {sequence} came after {before}"));
            }
        }
        if update.is_terminal {
            *observed.ended.entry(run.clone()).or_default() += 1;
        }
        Injected::Nothing
    }

    /// Notes that the handler succeeded. Until then the SDK may deliver the status again.
    pub(super) fn after_update(&self, process: u32, update: Delivery) {
        let handled = (update.sequence, update.is_terminal);
        self.observed()
            .by_run
            .insert((process, update.run), handled);
    }
}

/// A wrapper that records and checks the events delivered to a framework.
#[derive(Debug)]
pub struct Witness<F> {
    inner: F,
    log: Log,
    process: u32,
}

impl<F> Witness<F> {
    pub(super) fn new(inner: F, log: Log) -> Self {
        let process = log.new_process();
        Self {
            inner,
            log,
            process,
        }
    }
}

impl<F: Framework> Framework for Witness<F> {
    async fn connected(&mut self, session: &Session, connected: Connected) -> Result<()> {
        self.log.runs(true, session);
        self.log.before_connected().raise()?;
        self.inner.connected(session, connected).await
    }

    async fn offers(&mut self, session: &Session, offers: &mut Offers) -> Result<()> {
        self.log.before_offers().raise()?;
        self.inner.offers(session, offers).await?;
        self.log.after_offers().raise()
    }

    async fn update(&mut self, session: &Session, update: TaskUpdate) -> Result<()> {
        let delivery = Delivery {
            run: update.run(),
            sequence: update.sequence,
            is_terminal: update.is_terminal(),
        };
        self.log.before_update(self.process, &delivery).raise()?;
        self.inner.update(session, update).await?;
        self.log.after_update(self.process, delivery);
        self.log.runs(false, session);
        Ok(())
    }

    async fn refused(&mut self, session: &Session, launches: Vec<LaunchVerdict>) -> Result<()> {
        self.inner.refused(session, launches).await
    }

    async fn waiting(&mut self, session: &Session, waiting: mete_sdk::Waiting) -> Result<()> {
        self.inner.waiting(session, waiting).await
    }

    async fn rescinded(&mut self, session: &Session, rescinded: Rescinded) -> Result<()> {
        self.inner.rescinded(session, rescinded).await
    }

    async fn replaceable(&mut self, session: &Session, runs: Replaceable) -> Result<()> {
        self.inner.replaceable(session, runs).await
    }

    async fn reclaim(&mut self, session: &Session, notice: Reclaim) -> Result<()> {
        self.inner.reclaim(session, notice).await
    }

    async fn agent_changed(&mut self, session: &Session, change: AgentChanged) -> Result<()> {
        self.inner.agent_changed(session, change).await
    }

    async fn disconnected(&mut self, session: &Session, why: String) -> Result<()> {
        self.inner.disconnected(session, why).await
    }

    async fn tick(&mut self, session: &Session) -> Result<()> {
        self.inner.tick(session).await?;
        self.log.runs(false, session);
        Ok(())
    }
}
