//! The configuration of a simulated master, with small log limits so that snapshots are frequent.

use mete_broker::config::{Config, Storage};
use mete_broker::replica::{self, Encoding, Timers};

use crate::world::masters::{MasterProcess, address};
use crate::world::timing;

/// The configuration for master `node`. `later` and `step` set its election timeout.
pub(crate) fn settings(node: u64, process: &MasterProcess, (later, step): (u64, usize)) -> Config {
    let timers = Timers {
        // The Raft library's own randomness is not seeded, so leave it only one choice.
        first_campaign_ticks: 27 + usize::try_from(later).unwrap_or(0),
        campaign_step_ticks: step,
        campaign_draws: 1,
        ..Timers::shipped()
    };
    let known = process.founders.iter();
    Config {
        node,
        founders: process.founders.clone(),
        masters: known.map(|node| (*node, address(*node))).collect(),
        level: process.level,
        timing: timing(),
        replica: replica::Config {
            timers,
            snapshot_entries: 60,
            tail_entries: 20,
            trim_entries: 8,
            encoding: Encoding::Inline,
            ..replica::Config::shipped(process.founders.clone())
        },
        ..Config::single(Storage::Memory)
    }
}
