//! Wraps a framework to inject handler failures and to check the updates that it receives.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use mete_model::RunId;
use mete_sdk::{
    AgentChanged, Connected, Error, Framework, LaunchVerdict, Offers, Reclaim, Replaceable,
    Rescinded, Result, Session, TaskUpdate,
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

#[derive(Debug, Default)]
struct Observed {
    /// Highest sequence handled, and whether it was an end, by process: another one knows nothing
    /// of what the first one was told.
    by_run: BTreeMap<(u32, RunId), (u64, bool)>,
    processes: u32,
    /// Runs whose end was handled by any process.
    ended: BTreeMap<RunId, u32>,
    connected: u32,
    offers: u32,
    updates: u32,
    wrong: Vec<String>,
    failures: Failures,
}

/// A record of what a framework received, across all its processes. Clones share the same log.
#[derive(Clone, Debug)]
pub struct Log {
    told: Arc<Mutex<Observed>>,
}

impl Log {
    pub(super) fn new(failures: Failures) -> Self {
        let told = Observed {
            failures,
            ..Observed::default()
        };
        Self {
            told: Arc::new(Mutex::new(told)),
        }
    }

    fn told(&self) -> MutexGuard<'_, Observed> {
        self.told.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The number of `connected` calls that reached the framework.
    #[must_use]
    pub fn connected(&self) -> u32 {
        self.told().connected
    }

    /// The number of `offers` calls.
    #[must_use]
    pub fn offers(&self) -> u32 {
        self.told().offers
    }

    /// The number of status updates delivered to the framework.
    #[must_use]
    pub fn updates(&self) -> u32 {
        self.told().updates
    }

    /// The number of runs whose terminal update was delivered.
    #[must_use]
    pub fn ended(&self) -> usize {
        self.told().ended.len()
    }

    /// The observed violations of the SDK's delivery guarantees.
    #[must_use]
    pub fn wrong(&self) -> Vec<String> {
        self.told().wrong.clone()
    }

    fn new_process(&self) -> u32 {
        let mut told = self.told();
        told.processes += 1;
        told.processes
    }

    fn fails(&self, which: impl FnOnce(&mut Failures) -> &mut u32) -> bool {
        let mut told = self.told();
        let left = which(&mut told.failures);
        let fails = *left > 0;
        *left = left.saturating_sub(1);
        fails
    }

    /// Checks a status that is about to be handled against those that were handled before.
    fn delivered(&self, process: u32, update: &TaskUpdate) {
        let mut told = self.told();
        told.updates += 1;
        let run = update.run();
        let terminal = update.is_terminal();
        if let Some((before, over)) = told.by_run.get(&(process, run.clone())).copied() {
            if over {
                let text = format!("{run}: {} arrived after its terminal update", update.phase);
                told.wrong.push(text);
            } else if update.sequence <= before && update.sequence > 0 {
                let text = format!("{run}: sequence {} came after {before}", update.sequence);
                told.wrong.push(text);
            }
        }
        if terminal {
            *told.ended.entry(run).or_default() += 1;
        }
    }

    /// Notes that the handler succeeded. Until then the SDK may deliver the status again.
    fn handled(&self, process: u32, update: &TaskUpdate) {
        let handled = (update.sequence, update.is_terminal());
        self.told().by_run.insert((process, update.run()), handled);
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
        if self.log.fails(|left| &mut left.connected_errors) {
            return Err(Error::handler("injected failure"));
        }
        self.log.told().connected += 1;
        self.inner.connected(session, connected).await
    }

    async fn offers(&mut self, session: &Session, offers: &mut Offers) -> Result<()> {
        self.log.told().offers += 1;
        if self.log.fails(|left| &mut left.offers_errors) {
            return Err(Error::handler("injected failure"));
        }
        self.inner.offers(session, offers).await?;
        assert!(
            !self.log.fails(|left| &mut left.offers_panics),
            "injected panic"
        );
        Ok(())
    }

    async fn update(&mut self, session: &Session, update: TaskUpdate) -> Result<()> {
        if self.log.fails(|left| &mut left.update_errors) {
            return Err(Error::handler("injected failure"));
        }
        assert!(
            !self.log.fails(|left| &mut left.update_panics),
            "injected panic"
        );
        // Before the framework may end itself over it.
        self.log.delivered(self.process, &update);
        self.inner.update(session, update.clone()).await?;
        self.log.handled(self.process, &update);
        Ok(())
    }

    async fn refused(&mut self, session: &Session, launches: Vec<LaunchVerdict>) -> Result<()> {
        self.inner.refused(session, launches).await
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
        self.inner.tick(session).await
    }
}
