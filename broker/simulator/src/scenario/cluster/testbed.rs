//! A scenario cluster for long runs with the caller's own frameworks. Nothing in it fails, so it
//! needs no heartbeats.

use std::sync::Arc;

use mete_broker::config::Timing;
use mete_broker::event::{Event, Monotonic, StreamId};
use mete_broker::master::Master;
use mete_model::policy::Policy;
use mete_model::{Span, Timestamp};
use mete_state::Command;

use super::{Cluster, Pace, WARM_UP, actor};
use crate::event_queue::MILLISECOND;
use crate::scenario::{Refused, ScenarioAction, Stuck};

/// Longer than any run.
const NEVER: Span = Span::days(1_000_000);

/// One real master and its agents.
#[derive(Debug)]
pub struct Testbed {
    cluster: Cluster,
}

impl Testbed {
    /// A cluster without nodes.
    ///
    /// # Errors
    /// Here and below, [`Stuck`] indicates a bug in mete.
    pub fn new(pace: Pace, start: Timestamp) -> Result<Self, Stuck> {
        let mut cluster = Cluster::open(
            Timing {
                heartbeat: NEVER,
                beacon: NEVER,
                silence: NEVER,
                admissions_per_second: 1_000_000,
                ..Timing::default()
            },
            start,
        )?;
        cluster.master.disable_state_checks();
        cluster.advance(WARM_UP, &mut |_| ())?;
        cluster.pace = pace;
        Ok(Self { cluster })
    }

    /// The wall clock.
    #[must_use]
    pub fn now(&self) -> Timestamp {
        self.cluster.wall()
    }

    /// The master.
    #[must_use]
    pub fn master(&self) -> &Master {
        &self.cluster.master
    }

    /// Adds nodes or changes roles, and returns what the master refused.
    pub fn perform(&mut self, actions: &[ScenarioAction]) -> Result<Vec<Refused>, Stuck> {
        self.cluster.perform(actions)?;
        Ok(self.cluster.take_refused())
    }

    /// Sets the site policy, and returns what the master refused.
    pub fn set_policy(&mut self, policy: Arc<Policy>) -> Result<Vec<Refused>, Stuck> {
        self.cluster.operate(Command::SetPolicy {
            policy,
            expected_revision: None,
            is_whole: false,
            actor: actor(),
        });
        self.cluster.settle()?;
        Ok(self.cluster.take_refused())
    }

    /// An unused id for a framework's stream.
    pub fn new_stream(&mut self) -> StreamId {
        self.cluster.streams += 1;
        StreamId(self.cluster.streams)
    }

    /// Delivers a framework's event, and lets the cluster settle.
    pub fn send(&mut self, event: Event) -> Result<(), Stuck> {
        self.cluster.inbox.push(event);
        self.cluster.settle()
    }

    /// Advances by at least one tick: to `until`, or to an earlier time at which frameworks may
    /// have got events. A tick is the interval of the master's deadline check.
    pub fn advance(&mut self, until: Timestamp) -> Result<(), Stuck> {
        let cluster = &mut self.cluster;
        let (now, tick) = (cluster.clock().0, cluster.master.timing().due_turn.0);
        let on_tick = |time: u64| time.max(now + 1).next_multiple_of(tick);
        let until = on_tick(now + until.since(cluster.wall()).0);
        let until = cluster
            .queue
            .next()
            .map_or(until, |end| until.min(end / MILLISECOND));
        let timer = match cluster.pace {
            Pace::Skip => cluster.master.skip_idle(Monotonic(until)),
            Pace::Tick => Some(Monotonic(now)),
        };
        cluster
            .queue
            .wait_until(timer.map_or(until, |it| on_tick(it.0)) * MILLISECOND);
        // Timers go before the other events of an instant.
        if timer.is_some() {
            let rounds = |master: &Master| master.leader().map(|it| it.counters().full_rounds);
            let before = rounds(&cluster.master);
            cluster.step(true)?;
            // A full round leaves its earmarks to the next iteration.
            if rounds(&cluster.master) != before {
                cluster.step(false)?;
            }
        }
        if !cluster.is_settled() {
            cluster.settle()?;
        }
        Ok(())
    }
}
