//! Converts the shared counters of partitionable devices.

use std::collections::BTreeMap;

use mete_model::quota::CountedName;
use mete_model::{Counters, Counts, DeviceId};

use super::device::{MOST_DEVICES, read_shares, too_many, write_share};
use super::faults::{At, Faults};
use super::quantity::read_amount;
use crate::types::v1 as wire;

/// Reads counters; an absent message is none.
pub(super) fn read_counters(
    counters: Option<wire::Counters>,
    at: At<'_>,
    faults: &mut Faults,
) -> Option<Counters> {
    let Some(counters) = counters else {
        return Some(Counters::NONE);
    };
    let left = read_amounts(&counters.left, at.field("left"), faults);
    let draws = read_draws(&counters.draws, at.field("draws"), faults);
    let aside = read_shares(&counters.aside, at.field("aside"), faults);
    let (left, draws, aside) = (left?, draws?, aside?);
    if counters.is_choice {
        return Some(Counters::choice(left, draws, aside));
    }
    if !left.is_empty() || !aside.is_empty() {
        faults.add(
            at,
            "the fields 'left' and 'aside' may be set only if 'is_choice' is true",
        );
        return None;
    }
    Some(Counters::taken(draws))
}

fn read_draws(
    draws: &[wire::DeviceDraw],
    at: At<'_>,
    faults: &mut Faults,
) -> Option<BTreeMap<DeviceId, Counts>> {
    if too_many(draws.len(), at, faults) {
        return None;
    }
    let mut read = BTreeMap::new();
    for (index, draw) in draws.iter().enumerate() {
        let item_at = at.index(index);
        let id = DeviceId::new(&draw.id).map_err(|bad| faults.add(item_at.field("id"), bad));
        let amounts = read_amounts(&draw.amounts, item_at.field("amounts"), faults);
        if let (Ok(id), Some(amounts)) = (id, amounts)
            && read.insert(id, amounts).is_some()
        {
            faults.add(item_at.field("id"), "each device must be listed once");
        }
    }
    (read.len() == draws.len()).then_some(read)
}

fn read_amounts(
    amounts: &BTreeMap<String, u64>,
    at: At<'_>,
    faults: &mut Faults,
) -> Option<Counts> {
    if amounts.len() > MOST_DEVICES {
        let count = amounts.len();
        faults.add(
            at,
            format_args!("has {count} entries; the maximum is {MOST_DEVICES}"),
        );
        return None;
    }
    let read = amounts.iter().filter_map(|(name, amount)| {
        let item_at = at.key(name);
        let name = CountedName::new(name).map_err(|bad| faults.add(item_at, bad));
        let amount = read_amount(*amount, item_at, faults);
        Some((name.ok()?, amount?))
    });
    let read: Vec<(CountedName, u64)> = read.collect();
    (read.len() == amounts.len()).then(|| read.into_iter().collect())
}

pub(super) fn write_counters(counters: &Counters) -> Option<wire::Counters> {
    let amounts = |counts: &Counts| {
        let amounts = counts.iter();
        amounts
            .map(|(name, amount)| (name.as_str().to_owned(), amount))
            .collect()
    };
    let draw = |(id, draw): (&DeviceId, &Counts)| wire::DeviceDraw {
        id: id.as_str().to_owned(),
        amounts: amounts(draw),
    };
    (!counters.is_empty()).then(|| wire::Counters {
        left: counters.left().map(amounts).unwrap_or_default(),
        draws: counters.draws().map(draw).collect(),
        aside: counters.aside().iter().map(write_share).collect(),
        is_choice: counters.left().is_some(),
    })
}
