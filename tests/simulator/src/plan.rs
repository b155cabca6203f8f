//! The parameters that a seed selects: the cluster's size and the mix of faults.
//!
//! This is swarm testing: each seed omits some kinds of fault, which produces combinations that a
//! fixed mix would make rare.

use mete_model::Span;

use crate::agenda::{SECOND, Time};
use crate::random::Dice;

/// A kind of fault.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Wrong {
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

const ALL: [(Wrong, u64); 26] = [
    (Wrong::MasterDies, 10),
    (Wrong::MasterDiesAtWrite, 14),
    (Wrong::MasterStandsStill, 8),
    (Wrong::MasterCutOff, 7),
    (Wrong::OneWayCut, 6),
    (Wrong::Split, 5),
    (Wrong::BadWeather, 8),
    (Wrong::SlowDisk, 5),
    (Wrong::DiskFull, 3),
    (Wrong::ClockJumps, 4),
    (Wrong::NewRelease, 3),
    (Wrong::DiskLost, 5),
    (Wrong::SeatsChange, 8),
    (Wrong::TransferLeadership, 5),
    (Wrong::AgentDies, 6),
    (Wrong::AgentDiesAtRecord, 6),
    (Wrong::AgentStandsStill, 3),
    (Wrong::AgentCutOff, 5),
    (Wrong::MachineReboots, 2),
    (Wrong::MachineWiped, 1),
    (Wrong::MachineChanges, 6),
    (Wrong::ClientReplaced, 4),
    (Wrong::ClientStandsStill, 3),
    (Wrong::ClientCutOff, 5),
    (Wrong::OperatorKills, 2),
    (Wrong::AgentClockJumps, 4),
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
    wrong: Vec<(Wrong, u64)>,
}

impl Plan {
    pub(crate) fn new(dice: &mut Dice) -> Self {
        let masters = if dice.chance(700) { 3 } else { 5 };
        let agents = 2 + dice.index(3);
        let frameworks = 1 + dice.index(2);
        let troubled = dice.between(8, 25) * SECOND;
        let old_release = dice.pick(&[0, 0, 500]).unwrap_or(0);
        let transfers_break = dice.pick(&[0, 200, 600]).unwrap_or(0);
        let pace = dice.between(400, 3_000) * 1_000;
        let stand_step = dice.pick(&[5, 5, 1]).unwrap_or(5);
        let mut apart = dice.fork("failover timeout");
        let short = apart
            .pick(&[None, None, Some(2), Some(4), Some(9)])
            .flatten();
        let dark = short.filter(|_| apart.chance(700)).map(|_| {
            let from = apart.between(3, 10) * SECOND;
            (from, apart.between(1_000, 15_000) * 1_000)
        });
        let mut apart = dice.fork("quota");
        let owns = apart.chance(600).then(|| {
            let milli = apart.between(2, 8) * 1_000;
            (milli, Span(apart.between(100, 1_500)))
        });
        let mut wrong: Vec<(Wrong, u64)> = ALL.to_vec();
        wrong.retain(|_| dice.chance(650));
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
    pub(crate) fn choose(&self, dice: &mut Dice) -> Option<Wrong> {
        let sum = self.wrong.iter().map(|(_, weight)| weight).sum();
        let mut draw = dice.below(sum);
        for (wrong, weight) in &self.wrong {
            if draw < *weight {
                return Some(*wrong);
            }
            draw -= weight;
        }
        None
    }
}
