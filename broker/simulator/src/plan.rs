//! The parameters that a seed selects: the cluster's size and the mix of faults.
//!
//! This is swarm testing: each seed omits some kinds of fault, which produces combinations that a
//! fixed mix would make rare.

use mete_model::Span;

use crate::event_queue::{SECOND, Time};
use crate::random::Rng;

/// A kind of fault.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum FaultKind {
    MasterDies,
    MasterDiesAtWrite,
    MasterStandsStill,
    MasterCutOff,
    OneWayCut,
    Split,
    BadWeather,
    SlowDisk,
    DiskFull,
    ClockJumps,
    NewRelease,
    DiskLost,
    SeatsChange,
    TransferLeadership,
    AgentDies,
    AgentDiesAtRecord,
    AgentStandsStill,
    AgentClockJumps,
    AgentCutOff,
    MachineReboots,
    MachineWiped,
    MachineChanges,
    ClientReplaced,
    ClientStandsStill,
    ClientCutOff,
    OperatorKills,
}

const ALL: [(FaultKind, u64); 26] = [
    (FaultKind::MasterDies, 10),
    (FaultKind::MasterDiesAtWrite, 14),
    (FaultKind::MasterStandsStill, 8),
    (FaultKind::MasterCutOff, 7),
    (FaultKind::OneWayCut, 6),
    (FaultKind::Split, 5),
    (FaultKind::BadWeather, 8),
    (FaultKind::SlowDisk, 5),
    (FaultKind::DiskFull, 3),
    (FaultKind::ClockJumps, 4),
    (FaultKind::NewRelease, 3),
    (FaultKind::DiskLost, 5),
    (FaultKind::SeatsChange, 8),
    (FaultKind::TransferLeadership, 5),
    (FaultKind::AgentDies, 6),
    (FaultKind::AgentDiesAtRecord, 6),
    (FaultKind::AgentStandsStill, 3),
    (FaultKind::AgentCutOff, 5),
    (FaultKind::MachineReboots, 2),
    (FaultKind::MachineWiped, 1),
    (FaultKind::MachineChanges, 6),
    (FaultKind::ClientReplaced, 4),
    (FaultKind::ClientStandsStill, 3),
    (FaultKind::ClientCutOff, 5),
    (FaultKind::OperatorKills, 2),
    (FaultKind::AgentClockJumps, 4),
];

/// The plan of one world.
#[derive(Debug)]
pub(crate) struct Plan {
    pub(crate) masters: u64,
    pub(crate) agents: usize,
    pub(crate) frameworks: usize,
    /// How long faults are injected.
    pub(crate) fault_duration: Time,
    /// Masters per thousand that start with the previous release.
    pub(crate) old_release: u64,
    /// Snapshot transfers per thousand that fail.
    pub(crate) transfer_failures: u64,
    /// The maximum time between two faults.
    pub(crate) max_fault_interval: Time,
    /// The difference between two masters' election timeouts, in ticks.
    pub(crate) election_step: usize,
    pub(crate) failover_timeout: Span,
    /// The first framework's guarantee in milli-CPU, and the preemption grace period.
    pub(crate) guarantee: Option<(u64, Span)>,
    /// The start and duration of an outage of all masters. Frameworks are disconnected first.
    pub(crate) outage: Option<(Time, Time)>,
    fault_weights: Vec<(FaultKind, u64)>,
}

impl Plan {
    pub(crate) fn new(rng: &mut Rng) -> Self {
        let masters = if rng.chance(700) { 3 } else { 5 };
        let agents = 2 + rng.index(3);
        let frameworks = 1 + rng.index(2);
        let fault_duration = rng.between(8, 25) * SECOND;
        let old_release = rng.pick(&[0, 0, 500]).unwrap_or(0);
        let transfer_failures = rng.pick(&[0, 200, 600]).unwrap_or(0);
        let max_fault_interval = rng.between(400, 3_000) * 1_000;
        let election_step = rng.pick(&[5, 5, 1]).unwrap_or(5);
        let mut forked = rng.fork("failover timeout");
        let short = forked
            .pick(&[None, None, Some(2), Some(4), Some(9)])
            .flatten();
        let outage = short.filter(|_| forked.chance(700)).map(|_| {
            let from = forked.between(3, 10) * SECOND;
            (from, forked.between(1_000, 15_000) * 1_000)
        });
        let mut forked = rng.fork("quota");
        let guarantee = forked.chance(600).then(|| {
            let milli = forked.between(2, 8) * 1_000;
            (milli, Span(forked.between(100, 1_500)))
        });
        let mut fault_weights: Vec<(FaultKind, u64)> = ALL.to_vec();
        fault_weights.retain(|_| rng.chance(650));
        Self {
            masters,
            agents,
            frameworks,
            fault_duration,
            old_release,
            transfer_failures,
            max_fault_interval,
            election_step,
            failover_timeout: short.map_or(Span::days(7), Span::seconds),
            guarantee,
            outage,
            fault_weights,
        }
    }

    /// Picks the next fault; `None` if this plan has none.
    pub(crate) fn choose(&self, rng: &mut Rng) -> Option<FaultKind> {
        let sum = self.fault_weights.iter().map(|(_, weight)| weight).sum();
        let mut draw = rng.below(sum);
        for (kind, weight) in &self.fault_weights {
            if draw < *weight {
                return Some(*kind);
            }
            draw -= weight;
        }
        None
    }
}
