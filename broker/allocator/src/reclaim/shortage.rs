//! Determines which resource kinds an agent lacks for a claim.

use mete_model::Shape;
use mete_model::quota::{Charge, Kind};

use super::judge::Judge;

/// By kind of the shape: it is short.
pub(super) type Short = Vec<bool>;

/// Kinds that an agent is short of for so many tasks, with what is free there now or soon.
pub(super) fn short_at(judge: &Judge<'_>, agent: usize, tasks: u32) -> Short {
    let free = judge.planner.free(agent, judge.claim);
    let shape = &judge.claim.shape;
    if judge.count(agent, &free, tasks) >= tasks {
        return vec![false; judge.shape.len()];
    }
    let have = Charge::of(&judge.suitable(agent, &free));
    let is_short = |kind: usize| {
        let want = judge.shape[kind].saturating_mul(u64::from(tasks));
        judge.is_on_agents(kind) && want > have.get(&judge.kinds[kind])
    };
    let mut short: Short = (0..judge.shape.len()).map(is_short).collect();
    // There may be enough of a class in sum and too little on each device.
    let devices = Shape {
        devices: shape.devices.clone(),
        ..Shape::default()
    };
    let is_device = |kind: &Kind| matches!(kind, Kind::Device(_));
    let mut devices_short = judge.kinds.iter().zip(&short);
    if !shape.devices.is_empty()
        && !devices_short.any(|(kind, short)| *short && is_device(kind))
        && judge.carve(agent, (&devices, &free), tasks).1 < tasks
    {
        for (short, kind) in short.iter_mut().zip(&judge.kinds) {
            *short |= is_device(kind);
        }
    }
    // There may be enough of everything in sum, and not in one place: who leaves makes room there.
    if !short.contains(&true) {
        for (short, kind) in short.iter_mut().zip(0..) {
            *short = judge.is_on_agents(kind);
        }
    }
    short
}
