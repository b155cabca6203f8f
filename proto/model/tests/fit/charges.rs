//! Compares the arithmetic of charges with that of plain maps.

use std::collections::BTreeMap;

use mete_model::quota::{Charge, Kind};
use proptest::prelude::*;

fn amounts() -> impl Strategy<Value = BTreeMap<Kind, u64>> {
    let names = &["cpu", "mem", "disk", "gpu", "gpu/a100", "xcpu", "count/a"];
    let kind = prop::sample::select(names).prop_map(|it| it.parse().expect("a kind"));
    prop::collection::btree_map(kind, 0_u64..4, 0..7)
}

fn listed(charge: &Charge) -> Vec<(Kind, u64)> {
    Vec::from_iter(charge.iter().map(|(kind, amount)| (kind.clone(), amount)))
}

proptest! {
    #[test]
    fn charges_add_and_subtract_like_maps(mut sum in amounts(), more in amounts(), less in amounts()) {
        let mut charge = Charge::from_iter(sum.clone());
        charge.add(&Charge::from_iter(more.clone()));
        charge.subtract(&Charge::from_iter(less.clone()));

        for (kind, amount) in more {
            *sum.entry(kind).or_default() += amount;
        }
        for (kind, amount) in &mut sum {
            *amount = amount.saturating_sub(less.get(kind).copied().unwrap_or(0));
            prop_assert_eq!(charge.get(kind), *amount);
        }
        sum.retain(|_, amount| *amount > 0);
        prop_assert_eq!(charge.is_zero(), sum.is_empty());
        prop_assert_eq!(listed(&charge), Vec::from_iter(sum.clone()));
        prop_assert_eq!(charge, Charge::from_iter(sum));
    }
}
