//! Decides which framework is offered which resources, and tracks each offer until it ends.
//!
//! `Offers` keeps the allocator's view up to date, runs allocation rounds, and validates accepts,
//! declines and direct grants. It reads the connections of agents and frameworks and sends offers
//! to frameworks, but proposes no commands itself. None of it is replicated.

pub mod accept;
mod backfill;
pub(crate) mod balance;
pub mod book;
mod calendar;
pub(crate) mod caps;
mod claim_changes;
pub mod declines;
mod declining;
mod deferred;
pub(crate) mod earmarks;
pub mod free;
pub mod grants;
pub(crate) mod idle;
pub mod jobs;
pub(crate) mod launches;
mod moves;
pub(crate) mod overcommit;
mod pacing;
mod penalties;
mod ports;
pub mod reasons;
mod rescind;
mod reserves;
pub(crate) mod round;
pub(crate) mod slots;
pub(crate) mod starts;
mod suspended;
pub mod targets;
mod throttle;
mod usage;
pub(crate) mod users;
pub mod view;

use mete_allocator::View;
use mete_allocator::view::ImageId;
use mete_model::{AgentId, FrameworkId};
use mete_state::{Change, State};

use crate::config::Timing;
use crate::event::Monotonic;
use crate::leader::agents::Agents;
use crate::leader::clock::Now;
use crate::leader::frameworks::Frameworks;
use book::OfferBook;
use declines::Declines;
use earmarks::Earmarks;
use grants::Grants;
use jobs::JobOrder;
use pacing::Pacing;
use penalties::Penalties;
use reasons::Reasons;
use starts::Starts;
use targets::PublishedTargets;
use usage::UsageReading;
use view::{Stale, ViewCache, ViewSources};

/// What [`Offers`] reads from the rest of the leader.
#[derive(Clone, Copy)]
pub(crate) struct Context<'a> {
    state: &'a State,
    agents: &'a Agents,
    frameworks: &'a Frameworks,
    now: Now,
}

impl<'a> Context<'a> {
    pub(crate) fn new(
        agents: &'a Agents,
        frameworks: &'a Frameworks,
        state: &'a State,
        now: Now,
    ) -> Self {
        Self {
            state,
            agents,
            frameworks,
            now,
        }
    }
}

/// The offers of one term, and the inputs and results of its allocation rounds.
#[derive(Debug)]
pub(crate) struct Offers {
    timing: Timing,
    book: OfferBook,
    claim_changes: Vec<claim_changes::ClaimChange>,
    declines: Declines,
    deferred: deferred::Deferred,
    earmarks: Earmarks,
    grants: Grants,
    jobs: JobOrder,
    pacing: Pacing,
    throttle: throttle::Throttle,
    penalties: Penalties,
    pub(super) released_ports: ports::ReleasedPorts,
    cache: ViewCache,
    stale: Stale,
    published: PublishedTargets,
    reasons: Reasons,
    starts: Starts,
    usage: UsageReading,
    last_full_round: Option<Monotonic>,
    /// A round has left out the marks and tickets, so the next full one is due even if nothing waits.
    pub(crate) is_plan_due: bool,
    /// The replicated state may be corrupt, so no new offers are made.
    stopped: bool,
    /// It only forecasts start times, and nobody reads its waiting reasons.
    is_forecast: bool,
}

impl Offers {
    /// Builds the view, with no agent or framework connected.
    pub(crate) fn begin(term: u64, timing: Timing, state: &State, now: Now) -> Self {
        let book = OfferBook::new(term, timing.offer_lifetime);
        let (declines, jobs) = (Declines::default(), JobOrder::default());
        let mut cache = ViewCache::build(ViewSources {
            state,
            book: &book,
            declines: &declines,
            jobs: &jobs,
            agent_is_unhealthy: &|_| false,
            agent_is_connected: &|_| false,
            framework_is_connected: &|_| false,
            penalty_of: &|_| 0,
            offered_of_ticket: &|_, _| None,
        });
        for holdback in state.holdbacks() {
            cache.view_mut().restore_holdback(holdback, now.at);
        }
        Self {
            timing,
            book,
            declines,
            claim_changes: Vec::new(),
            deferred: deferred::Deferred::new(),
            earmarks: Earmarks::default(),
            grants: Grants::default(),
            jobs,
            pacing: Pacing::default(),
            throttle: throttle::Throttle::default(),
            penalties: Penalties::default(),
            released_ports: ports::ReleasedPorts::default(),
            cache,
            stale: Stale::default(),
            published: PublishedTargets::begin(),
            reasons: Reasons::default(),
            starts: Starts::default(),
            usage: UsageReading::default(),
            last_full_round: None,
            is_plan_due: false,
            stopped: false,
            is_forecast: false,
        }
    }

    /// Shifts or drops what was dated before a jump of the clock, and schedules a full round.
    pub(crate) fn clock_moved(&mut self, by: i64) {
        self.cache.view_mut().move_clock(by);
        self.cache.mark_all_dirty();
        self.reasons = Reasons::default();
        self.starts = Starts::default();
        self.usage = UsageReading::default();
        self.jobs.reset();
        self.last_full_round = None;
    }

    pub(crate) fn book(&self) -> &OfferBook {
        &self.book
    }

    pub(crate) fn declines(&self) -> &Declines {
        &self.declines
    }

    pub(crate) fn jobs(&self) -> &JobOrder {
        &self.jobs
    }

    pub(crate) fn earmarks(&self) -> &Earmarks {
        &self.earmarks
    }

    pub(crate) fn view(&self) -> &View {
        self.cache.view()
    }

    pub(crate) fn overcommitted(&self) -> impl Iterator<Item = AgentId> {
        self.cache.overcommitted()
    }

    pub(crate) fn published(&self) -> &PublishedTargets {
        &self.published
    }

    pub(crate) fn reasons(&self) -> &Reasons {
        &self.reasons
    }

    pub(crate) fn starts(&self) -> &Starts {
        &self.starts
    }

    pub(crate) fn is_stopped(&self) -> bool {
        self.stopped
    }

    pub(crate) fn set_stopped(&mut self, stopped: bool) {
        self.stopped = stopped;
    }

    /// Marks an object that a command has changed, for the next update of the view.
    pub(crate) fn note_change(&mut self, change: &Change) {
        self.stale.changed(change);
    }

    /// Marks an agent that has connected.
    pub(crate) fn note_agent(&mut self, agent: AgentId) {
        self.stale.agent(agent);
    }

    /// Takes the images that an agent reports.
    pub(crate) fn set_images(&mut self, agent: AgentId, images: Vec<ImageId>) {
        self.cache.view_mut().set_images(agent, images);
    }

    /// Marks a framework that has connected or disconnected.
    pub(crate) fn note_framework(&mut self, framework: FrameworkId) {
        self.stale.framework(framework);
    }

    /// Penalises these frameworks for an unused earmark each, and forgets removed frameworks.
    pub(crate) fn penalise(&mut self, frameworks: Vec<FrameworkId>, state: &State) {
        self.penalties
            .keep(|framework| state.framework(framework).is_some());
        for framework in frameworks {
            self.penalties.lapsed(framework);
            self.stale.framework(framework);
        }
    }

    /// Sizes of the collections, for leak tests.
    #[cfg(test)]
    pub(crate) fn sizes(&self) -> Vec<usize> {
        let others = [
            self.declines.iter().count(),
            self.reasons.waiting(),
            self.grants.frameworks(),
        ];
        [&self.book.sizes()[..], &others].concat()
    }
}
