//! Tests fitting with partitionable devices.

use std::collections::BTreeMap;

use mete_model::device::WHOLE;
use mete_model::fit::carve;
use mete_model::quota::{Charge, CountedName, Kind};
use mete_model::{
    ClassPath, Counters, Counts, DeviceId, DeviceShare, DeviceWant, Resources, Shape, fit,
};
use proptest::prelude::*;

fn counts(name: &str, amount: u64) -> Counts {
    let name = CountedName::new(name).expect("a name");
    [(name, amount)].into_iter().collect()
}

fn id(text: &str) -> DeviceId {
    DeviceId::new(text).expect("an id")
}

fn share(name: &str, class: &str, milli: u32) -> DeviceShare {
    DeviceShare {
        id: id(name),
        class: ClassPath::new(class).expect("a class"),
        milli,
    }
}

/// GPUs of seven slices: whole, as two of three slices, and as seven of one.
fn gpus(count: u32) -> Resources {
    let (mut devices, mut draws, mut left) = (Vec::new(), BTreeMap::new(), Counts::NONE);
    for gpu in 0..count {
        let slices = format!("gpu{gpu}");
        left.add(&counts(&slices, 7));
        let mut list = |name: String, class: &str, draw: u64| {
            draws.insert(id(&name), counts(&slices, draw));
            devices.push(share(&name, class, WHOLE));
        };
        list(format!("g{gpu}"), "gpu/a100", 7);
        (0..2).for_each(|part| list(format!("g{gpu}-3-{part}"), "gpu/part/3", 3));
        (0..7).for_each(|part| list(format!("g{gpu}-1-{part}"), "gpu/part/1", 1));
    }
    devices.sort();
    Resources {
        devices,
        counters: Counters::of_total(left, draws),
        ..Resources::default()
    }
}

fn wants(wants: &[(&str, u32, u32)]) -> Shape {
    let want = |(class, count, milli): &(&str, u32, u32)| DeviceWant {
        class: ClassPath::new(class).expect("a class"),
        count: *count,
        milli: *milli,
    };
    Shape {
        devices: wants.iter().map(want).collect(),
        ..Shape::default()
    }
}

fn names(of: &Resources) -> Vec<&str> {
    of.devices.iter().map(|share| share.id.as_str()).collect()
}

#[test]
fn partitions_prefer_a_split_device() {
    let mut free = gpus(2);
    let small = fit(&wants(&[("gpu/part/1", 1, WHOLE)]), &free).expect("idle");
    free.subtract(&small).expect("it was free");
    let large = fit(&wants(&[("gpu/part/3", 2, WHOLE)]), &free).expect("6 slices left");
    assert_eq!(names(&large), ["g0-3-0", "g0-3-1"]);
    free.subtract(&large).expect("it was free");
    assert!(
        free.devices
            .iter()
            .all(|share| share.id.as_str().starts_with("g1"))
    );
    let whole = fit(&wants(&[("gpu/a100", 1, WHOLE)]), &free).expect("the other one");
    assert_eq!(names(&whole), ["g1"]);

    let two = wants(&[("gpu/a100", 2, WHOLE)]);
    let miss = fit(&two, &free).expect_err("one is split");
    assert_eq!(miss.to_string(), "want 2 gpu/a100, have 1");
    let all = Resources {
        devices: vec![share("g0", "gpu/a100", WHOLE)],
        ..Resources::default()
    };
    let short = free.shortage(&all).expect("it is split");
    assert_eq!(short.to_string(), "the devices draw 7 of gpu0, 0 left");
    free.add(&large);
    free.add(&small);
    assert_eq!(free, gpus(2));
}

#[test]
fn request_order_does_not_matter() {
    let free = gpus(2);
    for order in [[0, 1, 2], [2, 1, 0], [1, 2, 0]] {
        let all = [("gpu/part/1", 4), ("gpu/part/3", 1), ("gpu/a100", 1)];
        let wanted = order.map(|at| (all[at].0, all[at].1, WHOLE));
        let task = fit(&wants(&wanted), &free).expect("a whole one, and one in parts");
        assert_eq!(task.devices.len(), 6, "{:?}", names(&task));
        assert!(free.contains(&task));
    }
}

#[test]
fn shared_device_draws_once() {
    let mut free = gpus(1);
    let half = wants(&[("gpu/a100", 1, 500)]);
    let one = fit(&half, &free).expect("idle");
    free.subtract(&one).expect("it was free");
    assert_eq!(names(&free), ["g0"]);
    let other = fit(&half, &free).expect("the other half");
    free.subtract(&other).expect("it was free");
    assert!(free.devices.is_empty());
    free.add(&one);
    assert_eq!(names(&free), ["g0"], "somebody has the other half");
    free.add(&other);
    assert_eq!(free, gpus(1));
}

#[test]
fn charge_counts_compatible_devices() {
    let mut free = gpus(2);
    let counted = |free: &Resources| {
        let charge = Charge::of(free);
        ["gpu", "gpu/a100", "gpu/part/3", "gpu/part/1"].map(|class| {
            let class = ClassPath::new(class).expect("a class");
            charge.get(&Kind::Device(class)) / 1000
        })
    };
    assert_eq!(counted(&free), [14, 2, 4, 14]);
    let (taken, tasks) = carve(&wants(&[("gpu/part/1", 1, WHOLE)]), &free, 3);
    assert_eq!((tasks, counted(&taken)), (3, [3, 0, 0, 3]));
    free.subtract(&taken).expect("it was free");
    assert_eq!(counted(&free), [11, 1, 3, 11]);
}

proptest! {
    /// For any order of grants and releases, no counter is overdrawn, no device is held together
    /// with its partitions, and the free set matches the total minus the grants.
    #[test]
    fn counters_are_never_overdrawn(
        steps in prop::collection::vec((0_usize..6, 1_u32..4, any::<prop::sample::Index>()), 1..40),
    ) {
        let total = gpus(2);
        let (mut free, mut held) = (total.clone(), Vec::<Resources>::new());
        for (action, count, victim) in steps {
            let classes = ["gpu/a100", "gpu/part/3", "gpu/part/1", "gpu"];
            if let Some(class) = classes.get(action) {
                let shape = wants(&[(class, count, WHOLE)]);
                let (task, tasks) = carve(&shape, &free, 1);
                if tasks > 0 {
                    free.subtract(&task).expect("it was free");
                    held.push(task);
                }
            } else if action == 4 {
                let shared = wants(&[("gpu/a100", 1, count * 250)]);
                if let Ok(task) = fit(&shared, &free) {
                    free.subtract(&task).expect("it was free");
                    held.push(task);
                }
            } else if !held.is_empty() {
                free.add(&held.swap_remove(victim.index(held.len())));
            }
            let mut drawn: BTreeMap<&str, u64> = BTreeMap::new();
            let devices = held.iter().flat_map(|task| &task.devices);
            let mut devices: Vec<&str> = devices.map(|share| share.id.as_str()).collect();
            devices.sort_unstable();
            devices.dedup();
            for device in devices {
                let draw = match device.split('-').nth(1) {
                    None => 7,
                    Some(slices) => slices.parse().expect("a number"),
                };
                *drawn.entry(&device[..2]).or_default() += draw;
            }
            prop_assert!(drawn.values().all(|drawn| *drawn <= 7), "{drawn:?}: {held:?}");

            let mut sum = Resources::default();
            held.iter().for_each(|task| sum.add(task));
            let mut left = total.clone();
            left.saturating_subtract(&sum);
            prop_assert_eq!(&left, &free, "at once, and one by one");
        }
    }
}
