//! Monitors this master's disk and replicated state, and reports the result to its peers.
//!
//! An unhealthy leader transfers leadership to a healthier voter. If the state violates an
//! invariant or diverges without a majority, the leader stops making offers.

use std::collections::BTreeMap;
use std::time::Duration;

use mete_model::{Code, Span};

use super::Master;
use super::flushes::{FlushTimes, Flushes};
use crate::divergence::{CheckResults, DigestComparison};
use crate::event::PeerHealth;
use crate::format;
use crate::leader::Now;
use crate::state_checks::StateChecks;

/// A leader with a slow disk leads for at least this many milliseconds, so that two slow masters do
/// not pass leadership back and forth.
const MIN_TERM: u64 = 60_000;

/// Health information that the replica does not track.
#[derive(Debug)]
pub(super) struct Health {
    flushes: Flushes,
    checks: StateChecks,
    /// For each responsive peer, the latest comparison of state digests.
    compared: BTreeMap<u64, DigestComparison>,
    stops_offers: bool,
}

impl Health {
    pub(super) fn new(checks: StateChecks, heartbeat: Span) -> Self {
        Self {
            flushes: Flushes::new(heartbeat),
            checks,
            compared: BTreeMap::new(),
            stops_offers: false,
        }
    }

    /// Whether a leader must stop offers because the state may be corrupt.
    pub(super) fn stops_offers(&self) -> bool {
        self.stops_offers
    }

    /// Records the slowest flush of an iteration.
    pub(super) fn flushed(&mut self, elapsed: Duration, now: Now) {
        self.flushes.note(elapsed, now.monotonic);
    }
}

impl Master {
    /// Stops the periodic checks of the state, which would dominate a simulation of months.
    pub fn disable_state_checks(&mut self) {
        self.health.checks.disable();
    }

    /// Recent flush latencies of this master's disk.
    #[must_use]
    pub fn flush_times(&self) -> FlushTimes {
        self.health.flushes.times()
    }

    /// Reports this master's health to its peers. A leader transfers leadership if its state is
    /// outvoted or alone violates an invariant, its disk is full or slow, or its clock is wrong.
    pub(super) fn check_health(&mut self, now: Now) {
        let flushes = self.health.flushes.evaluate(now.monotonic);
        let health = PeerHealth {
            space_low: self.replica.space_low(),
            takes_no_entries: self.replica.takes_no_entries(),
            upkeep_fails: !self.replica.maintenance_failures().is_empty(),
            disk_slow: flushes.slow,
            overloaded: self.load.is_overloaded,
            flush_us: flushes.median,
            state_broken: self.health.checks.violations().is_some(),
            checked: self.health.checks.newest(),
            wall: Some(self.clock.wall()),
        };
        let before = self.peers.publish_health(health);
        if health.flags() != before.flags() {
            log_health(self.replica.identity().node, health, flushes);
        }
        self.compare_states();
        self.update_offer_stop();
        let Some(leader) = &self.leader else { return };
        let (transferee, why) = if self.with_check_results(|results| results.outvoted().is_some()) {
            let transferee = self.read_membership(|view| view.consistent_transferee());
            (
                transferee,
                "this master's state differs from the majority's",
            )
        } else if health.state_broken {
            let transferee = self.read_membership(|view| view.refuting_transferee());
            (transferee, "this master's state violates an invariant")
        } else if health.space_low {
            // The other master can log what this one must refuse.
            let transferee = self.read_membership(|view| view.transferee_with_space());
            (transferee, "this master's disk is nearly full")
        } else if let Some(transferee) = self.clock_transferee() {
            (Some(transferee), "this master's clock is wrong")
        } else if health.disk_slow && now.monotonic.since(leader.started().monotonic) >= MIN_TERM {
            let transferee = self.read_membership(|view| view.faster_transferee(health.flush_us));
            (transferee, "this master's disk is slow")
        } else {
            return;
        };
        if let Some(transferee) = transferee {
            self.peers.transfer.attempt(transferee, why, now.monotonic);
        }
    }

    /// Compares this master's state digests with its peers' at the same log index.
    fn compare_states(&mut self) {
        let (own_id, members) = (self.replica.identity().node, self.replica.members());
        let others = members.voters.iter().chain(&members.learners);
        let now = self.now().monotonic;
        let is_reachable = |node: &u64| *node != own_id && self.peers.is_reachable(*node, now);
        let others: Vec<u64> = others.copied().filter(is_reachable).collect();
        self.health.compared.retain(|node, _| others.contains(node));
        for node in others {
            let Some(remote) = self.health_of(node).checked else {
                continue;
            };
            let index = remote.index;
            let Some(local) = self.health.checks.digest_at(index) else {
                continue;
            };
            if !format::is_comparable(remote.digest) {
                continue;
            }
            let same = local == remote.digest;
            let compared = DigestComparison {
                index,
                digest: remote.digest,
                same,
            };
            let before = self.health.compared.insert(node, compared);
            if !same && before != Some(compared) {
                let (local, remote) = (format!("{local:016x}"), format!("{:016x}", remote.digest));
                tracing::error!(
                    own = own_id,
                    node,
                    index,
                    ours = local,
                    theirs = remote,
                    "state digests of two masters differ"
                );
            }
        }
    }

    /// Evaluates the digest comparisons and invariant reports of all masters.
    fn with_check_results<T>(&self, evaluate: impl FnOnce(&CheckResults<'_>) -> T) -> T {
        let (own_id, members) = (self.replica.identity().node, self.replica.members());
        let others = members.voters.iter().chain(&members.learners);
        let others = others.copied().filter(|node| *node != own_id);
        let others_broken = others.filter_map(|node| {
            let health = self.health_of(node);
            let index = health.checked.map_or(0, |checked| checked.index);
            health.state_broken.then_some((node, index))
        });
        evaluate(&CheckResults {
            voters: &members.voters,
            broken: self.health.checks.violations().is_some(),
            others_broken: &others_broken.collect(),
            compared: &self.health.compared,
        })
    }

    /// As [`CheckResults::may_have_diverged`].
    pub(super) fn may_have_diverged(&self, node: u64) -> bool {
        self.with_check_results(|results| results.may_have_diverged(node))
    }

    /// As [`CheckResults::refutes_violation`].
    pub(super) fn refutes_violation(&self, node: u64) -> bool {
        let last = self.health.checks.newest();
        last.is_some_and(|last| {
            self.with_check_results(|results| results.refutes_violation(node, last.index))
        })
    }

    /// Stops new offers while the replicated state may be corrupt.
    fn update_offer_stop(&mut self) {
        let (undecided, broken) =
            self.with_check_results(|results| (results.is_undecided(), results.is_broken()));
        let stops = undecided || broken;
        if std::mem::replace(&mut self.health.stops_offers, stops) == stops {
            return;
        }
        if let Some(leader) = &mut self.leader {
            leader.stop_offers(stops);
            if stops {
                tracing::error!(
                    broken,
                    undecided,
                    "the replicated state may be corrupt; stopped making offers"
                );
            } else {
                tracing::info!("the replicated state is trusted again; resumed making offers");
            }
        }
    }

    /// Warnings about invariant violations and divergence between masters.
    #[must_use]
    pub fn state_warnings(&self) -> Vec<String> {
        let own_id = self.replica.identity().node;
        let violations = self.health.checks.violations();
        let violations = violations.map(|violations| {
            format!("the state of master {own_id} violates an invariant, {violations}")
        });
        let voters = self.replica.members().voters.iter();
        let others = voters.filter(|node| **node != own_id && self.health_of(**node).state_broken);
        let others = others.map(|node| {
            format!(
                "master {node} reports that its state violates an invariant; its log has the \
                 details"
            )
        });
        let diverged = self.health.compared.iter();
        let diverged = diverged.filter(|(_, compared)| !compared.same);
        let diverged = diverged.map(|(node, DigestComparison { index, .. })| {
            format!("masters {own_id} and {node} hold different states at revision {index}")
        });
        let code = Code::StateBroken;
        let offers = if self.health.stops_offers {
            "the leader makes no new offers, and running tasks continue"
        } else {
            "this master's state is sound, so offers continue"
        };
        let warnings = violations.into_iter().chain(others).chain(diverged);
        warnings
            .map(|warning| format!("{code}: {warning}; {offers}: mete help {code}"))
            .collect()
    }
}

fn log_health(node: u64, health: PeerHealth, flushes: FlushTimes) {
    let object = format!("master {node}");
    if health.is_healthy() {
        tracing::info!(target: "mete::event", kind = "master_healthy", object, "this master is healthy again");
        return;
    }
    let PeerHealth {
        space_low,
        takes_no_entries,
        upkeep_fails,
        disk_slow,
        flush_us,
        state_broken,
        checked: _,
        wall: _,
        overloaded: _,
    } = health;
    tracing::warn!(
        target: "mete::event",
        kind = "master_unhealthy",
        object,
        space_low,
        takes_no_entries,
        upkeep_fails,
        disk_slow,
        flush_us,
        state_broken,
        longest_flush_us = flushes.longest,
        "this master is unhealthy"
    );
}
