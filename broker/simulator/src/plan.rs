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
    pub(crate) troubled: Time,
    /// Of a thousand masters so many begin with an older release.
    pub(crate) old_release: u64,
    /// Of a thousand transfers of snapshots so many break.
    pub(crate) transfers_break: u64,
    /// The maximum time between two faults.
    pub(crate) pace: Time,
    /// Ticks between the moments at which two masters stand for election.
    pub(crate) stand_step: usize,
    /// Without a stream for so long a framework ends.
    pub(crate) failover_timeout: Span,
    /// The first framework's guarantee in milli-CPU, and the preemption grace period.
    pub(crate) owns: Option<(u64, Span)>,
    /// When all masters are gone at once, and for how long; frameworks lose their streams first.
    pub(crate) dark: Option<(Time, Time)>,
    wrong: Vec<(FaultKind, u64)>,
}

impl Plan {
    pub(crate) fn new(rng: &mut Rng) -> Self {
        let masters = if rng.chance(700) { 3 } else { 5 };
        let agents = 2 + rng.index(3);
        let frameworks = 1 + rng.index(2);
        let troubled = rng.between(8, 25) * SECOND;
        let old_release = rng.pick(&[0, 0, 500]).unwrap_or(0);
        let transfers_break = rng.pick(&[0, 200, 600]).unwrap_or(0);
        let pace = rng.between(400, 3_000) * 1_000;
        let stand_step = rng.pick(&[5, 5, 1]).unwrap_or(5);
        let mut apart = rng.fork("failover timeout");
        let short = apart
            .pick(&[None, None, Some(2), Some(4), Some(9)])
            .flatten();
        let dark = short.filter(|_| apart.chance(700)).map(|_| {
            let from = apart.between(3, 10) * SECOND;
            (from, apart.between(1_000, 15_000) * 1_000)
        });
        let mut apart = rng.fork("quota");
        let owns = apart.chance(600).then(|| {
            let milli = apart.between(2, 8) * 1_000;
            (milli, Span(apart.between(100, 1_500)))
        });
        let mut wrong: Vec<(FaultKind, u64)> = ALL.to_vec();
        wrong.retain(|_| rng.chance(650));
        Self {
            masters,
            agents,
            frameworks,
            troubled,
            old_release,
            transfers_break,
            pace,
            stand_step,
            failover_timeout: short.map_or(Span::days(7), Span::seconds),
            owns,
            dark,
            wrong,
        }
    }

    /// Picks the next fault; `None` if this plan has none.
    pub(crate) fn choose(&self, rng: &mut Rng) -> Option<FaultKind> {
        let sum = self.wrong.iter().map(|(_, weight)| weight).sum();
        let mut draw = rng.below(sum);
        for (wrong, weight) in &self.wrong {
            if draw < *weight {
                return Some(*wrong);
            }
            draw -= weight;
        }
        None
    }
}
