//! The cluster's time, with which the leader stamps commands.
//!
//! A leader takes it from the masters' wall clocks when its term begins, and then advances it with
//! its monotonic clock. Every jump is a `MoveClock` command, so that the state can exclude it from
//! timers and charges. The leader moves the time forward by itself. Only an operator moves it back,
//! because that loses the dates of usage records if the wall clocks are the ones at fault.

use mete_model::{Span, Timestamp};
use mete_state::{Command, RECOVERY_LEVEL, State};

use super::Master;
use crate::event::Monotonic;
use crate::leader::Now;
use crate::machine::AppliedCommand;
use crate::request::Refusal;

/// Clocks that differ by no more than this agree.
const TOLERANCE: Span = Span::seconds(5);

/// The wall clocks must be ahead for this long before the cluster's time follows them.
const STEP_DELAY: Span = Span::seconds(3);

/// A leader whose own clock is further off hands over, because it dates certificates and tokens.
const MAX_LEADER_SKEW: Span = Span::minutes(60);

const CHECK_INTERVAL: Span = Span(500);

/// An idle leader logs the time this often, so that its successor can tell when an outage began.
const RECORD_INTERVAL: Span = Span::seconds(30);

/// It does so more often while a timer expires within [`NEAR`].
const NEAR_RECORD_INTERVAL: Span = Span::seconds(5);
const NEAR: Span = Span::minutes(2);

#[derive(Debug, Default)]
pub(super) struct Clock {
    now: Now,
    wall: Timestamp,
    next_check: Monotonic,
    /// The term began after an outage that is not logged yet.
    after_outage: bool,
    behind_since: Option<Monotonic>,
    /// Since when this leader's clock is far off, while the others confirm the cluster's time.
    outvoted_since: Option<Monotonic>,
    skips_records: bool,
}

impl Clock {
    pub(super) fn advance(
        &mut self,
        wall: Timestamp,
        monotonic: Monotonic,
        floor: Timestamp,
        is_leader: bool,
    ) {
        let elapsed = Span(monotonic.since(self.now.monotonic));
        let at = if is_leader {
            self.now.at.after(elapsed)
        } else {
            wall
        };
        self.wall = wall;
        self.now = Now {
            at: at.max(floor),
            monotonic,
        };
    }

    pub(super) fn now(&self) -> Now {
        self.now
    }

    pub(super) fn wall(&self) -> Timestamp {
        self.wall
    }
}

impl Master {
    /// Stops logging the time while idle, for a simulation in which the master never fails.
    pub fn disable_time_records(&mut self) {
        self.clock.skips_records = true;
    }

    /// The wall clocks of this master and the responsive voters.
    fn wall_clocks(&self) -> impl Iterator<Item = (u64, Timestamp)> {
        let own_id = self.replica.identity().node;
        let voters = self.replica.members().voters.iter().copied();
        voters
            .filter(move |node| *node != own_id)
            .filter_map(|node| Some((node, self.health_of(node).wall?)))
            .chain([(own_id, self.clock.wall)])
    }

    /// The median of the wall clocks; of two, the earlier. Reports lag, so this master's own clock
    /// is used if it agrees.
    fn agreed_time(&self) -> Timestamp {
        let mut walls: Vec<Timestamp> = self.wall_clocks().map(|(_, wall)| wall).collect();
        walls.sort_unstable();
        let median = walls.get(walls.len().saturating_sub(1) / 2).copied();
        let own = self.clock.wall;
        median.filter(|it| is_skew(offset(*it, own))).unwrap_or(own)
    }

    /// How many milliseconds the cluster's time must move to agree with the masters' hosts.
    pub(crate) fn clock_correction(&self) -> i64 {
        let by = offset(self.agreed_time(), self.now().at);
        if is_skew(by) { by } else { 0 }
    }

    /// How many milliseconds each master's host is ahead of the cluster's time.
    pub(crate) fn clock_offsets(&self) -> impl Iterator<Item = (u64, i64)> {
        self.wall_clocks()
            .map(|(node, wall)| (node, offset(wall, self.now().at)))
    }

    /// Sets the time at which a term begins.
    pub(super) fn start_clock(&mut self) -> Now {
        let agreed = self.agreed_time();
        let state = self.state.read();
        let last = state.clock();
        let after_outage = state.level() >= RECOVERY_LEVEL
            && agreed.since(last).0 > record_interval(&state).0.saturating_mul(2);
        let clock = &mut self.clock;
        clock.now.at = if after_outage { last } else { agreed.max(last) };
        (clock.after_outage, clock.behind_since) = (after_outage, None);
        clock.outvoted_since = None;
        clock.next_check = clock.now.monotonic;
        clock.now
    }

    /// Lets a leader log an outage, a step of the wall clocks, or just the time.
    pub(super) fn keep_time(&mut self) {
        let now = self.now();
        if self.leader.is_none() || now.monotonic < self.clock.next_check {
            return;
        }
        let by = self.clock_correction();
        let (state, clock) = (self.state.read(), &mut self.clock);
        clock.next_check = now.monotonic.after(CHECK_INTERVAL.0);
        clock.behind_since = (by > 0).then(|| clock.behind_since.unwrap_or(now.monotonic));
        let is_outvoted = by == 0 && offset(clock.wall, now.at).unsigned_abs() > MAX_LEADER_SKEW.0;
        clock.outvoted_since = is_outvoted.then(|| clock.outvoted_since.unwrap_or(now.monotonic));
        clock.after_outage &= by > 0;
        let Some(leader) = self
            .leader
            .as_mut()
            .filter(|_| state.level() >= RECOVERY_LEVEL)
        else {
            return;
        };
        let outage = clock.after_outage;
        let has_lasted = |since| now.monotonic.since(since) >= STEP_DELAY.0;
        if outage || clock.behind_since.is_some_and(has_lasted) {
            let actor = String::new();
            leader.log_time(Command::MoveClock { by, outage, actor }, now);
        } else if !clock.skips_records
            && now.at.since(state.clock()) >= record_interval(&state)
            && (state.next_due().is_some() || state.all_runs().next().is_some())
        {
            leader.log_time(Command::Tick, now);
        }
    }

    /// A voter with the right time, if this leader's clock has been outvoted for a while.
    pub(super) fn clock_transferee(&self) -> Option<u64> {
        let now = self.now();
        if now.monotonic.since(self.clock.outvoted_since?) < STEP_DELAY.0 {
            return None;
        }
        let is_right = |node: u64| {
            let wall = self.health_of(node).wall;
            wall.is_some_and(|it| !is_skew(offset(it, now.at)))
        };
        self.read_membership(|view| view.healthy_transferee(is_right))
    }

    /// Refuses an operator's correction if another one has overtaken it.
    pub(super) fn check_clock_move(&self, by: i64) -> Result<(), Refusal> {
        let is_moving = self.leader.as_ref().is_some_and(|it| it.is_moving_clock());
        if is_moving || is_skew(by.saturating_sub(self.clock_correction())) {
            let detail = "the cluster's time is being set already; try again";
            return Err(Refusal::busy(detail, Span::seconds(1)));
        }
        Ok(())
    }

    /// Moves this leader's clock once its `MoveClock` has applied.
    pub(super) fn follow_clock(&mut self, done: &AppliedCommand) {
        let (Command::MoveClock { by, outage, actor }, Ok(_), Some(leader)) =
            (&done.command, &done.result, &mut self.leader)
        else {
            return;
        };
        let clock = &mut self.clock;
        clock.now.at = Timestamp(clock.now.at.0.saturating_add_signed(*by));
        (clock.after_outage, clock.behind_since) = (false, None);
        leader.clock_moved(*by);
        if *outage {
            let length = Span(by.unsigned_abs()).rough();
            tracing::info!(
                length,
                "timers do not count the time since the last leader's last write"
            );
        } else {
            tracing::warn!(by_ms = *by, %actor, "stepped the cluster's time");
        }
    }

    /// The leader's warnings about clocks that disagree.
    pub(crate) fn clock_warnings(&self) -> Vec<String> {
        if self.leader.is_none() {
            return Vec::new();
        }
        let skewed = self.clock_offsets().filter(|(_, by)| is_skew(*by));
        let advice = if self.clock_correction() == 0 {
            "correct that clock"
        } else {
            "correct that clock, or if it is right: mete admin clock sync"
        };
        let warning = |(node, by): (u64, i64)| {
            let side = if by > 0 { "ahead of" } else { "behind" };
            let span = Span(by.unsigned_abs()).rough();
            format!("the clock of master {node} is {span} {side} the cluster's time; {advice}")
        };
        skewed.map(warning).collect()
    }
}

fn record_interval(state: &State) -> Span {
    let soon = state.clock()..state.clock().after(NEAR);
    if state.next_due().is_some_and(|due| soon.contains(&due)) {
        NEAR_RECORD_INTERVAL
    } else {
        RECORD_INTERVAL
    }
}

/// How many milliseconds `at` is after `reference`.
fn offset(at: Timestamp, reference: Timestamp) -> i64 {
    at.0.wrapping_sub(reference.0).cast_signed()
}

fn is_skew(offset: i64) -> bool {
    offset.unsigned_abs() > TOLERANCE.0
}
