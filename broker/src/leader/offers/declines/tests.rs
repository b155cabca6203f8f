//! Tests decline filters: when they expire, what clears them, and that none overwrites another.

use mete_model::{MilliCpu, Span};
use proptest::prelude::*;

use super::*;

fn key(framework: u128, role: &str, agent: u128) -> Key {
    (
        FrameworkId(uuid::Uuid::from_u128(framework)),
        RolePath::new(role).expect("a role"),
        AgentId(uuid::Uuid::from_u128(agent)),
    )
}

fn cpu(milli: u64) -> Resources {
    Resources {
        cpu: MilliCpu(milli),
        ..Resources::default()
    }
}

/// A decline with these declined and free amounts, of offers made at that time.
fn declined(resources: u64, free: u64, offered_at: u64) -> DeclinedResources {
    DeclinedResources {
        resources: cpu(resources),
        free: cpu(free),
        offered_at: Monotonic(offered_at),
        position: Some(ANY),
    }
}

/// An unnumbered call, to which ordering does not apply.
const ANY: CallPosition = CallPosition {
    incarnation: 0,
    call: 0,
};

const SHORT: Refuse = Refuse::For(Span::seconds(5));
const LONG: Refuse = Refuse::For(Span::minutes(60));

fn noted(keys: &[Key]) -> Declines {
    let mut declines = Declines::default();
    for key in keys {
        let refuse = Refuse::UntilDemandChanges;
        declines.note(key.clone(), declined(0, 0, 0), refuse, "", Monotonic(0));
    }
    declines.take_touched();
    declines
}

fn reasons(declines: &Declines, key: &Key) -> Vec<String> {
    let active = declines.get(key).iter();
    active.map(|decline| decline.reason.clone()).collect()
}

#[test]
fn revive_lifts_only_its_role() {
    let (a, b, other) = (key(1, "a", 1), key(1, "b", 1), key(2, "a", 1));
    let mut declines = noted(&[a.clone(), b.clone(), other.clone()]);

    declines.revived(a.0, &a.1, ANY);

    assert!(declines.get(&a).is_empty());
    assert!(!declines.get(&b).is_empty() && !declines.get(&other).is_empty());
    assert_eq!(declines.take_touched(), BTreeSet::from([a]));
}

#[test]
fn framework_lookup_covers_all_role_names() {
    let keys = ["-", "-a", ".", "0", "A/b", "_", "z"].map(|role| key(2, role, 0));
    let others = [key(1, "z", 9), key(3, "-", 0)];
    let mut declines = noted(&keys);
    let mut all = noted(&[keys.as_slice(), others.as_slice()].concat());
    let found = all.of_framework(keys[0].0).map(|(key, _)| key);
    assert_eq!(found.collect::<BTreeSet<_>>(), keys.iter().collect());

    all.forget_framework(keys[0].0);
    let left = all.iter().map(|(key, _)| key.clone());
    assert_eq!(left.collect::<Vec<_>>(), others);
    declines.demand_changed(keys[0].0, &keys[1].1, &BTreeSet::new(), ANY);
    assert_eq!(declines.take_touched(), BTreeSet::from([keys[1].clone()]));
}

#[test]
fn timed_decline_survives_demand_change() {
    let a = key(1, "a", 1);
    let mut declines = noted(&[key(1, "a", 2)]);
    declines.note(a.clone(), declined(0, 0, 0), SHORT, "busy", Monotonic(100));

    declines.demand_changed(a.0, &a.1, &BTreeSet::new(), ANY);
    declines.lapse(Monotonic(5099));
    assert_eq!(reasons(&declines, &a), ["busy"]);
    assert!(declines.get(&key(1, "a", 2)).is_empty());
    declines.lapse(Monotonic(5100));
    assert!(declines.get(&a).is_empty());
    assert_eq!(declines.iter().count(), 0);
}

#[test]
fn timed_decline_exempts_new_shapes() {
    let a = key(1, "a", 1);
    let mut declines = Declines::default();
    declines.note(a.clone(), declined(9, 9, 0), LONG, "slow", Monotonic(100));
    let shape = |milli| {
        BTreeSet::from([Shape {
            cpu: MilliCpu(milli),
            ..Shape::default()
        }])
    };
    declines.take_touched();
    declines.demand_changed(a.0, &a.1, &shape(1), ANY);
    assert_eq!(declines.get(&a)[0].except.len(), 1);
    assert_eq!(declines.take_touched(), BTreeSet::from([a.clone()]));
    for milli in 1..=MAX_EXEMPT_SHAPES as u64 {
        declines.demand_changed(a.0, &a.1, &shape(milli), ANY);
    }
    assert_eq!(declines.get(&a)[0].except.len(), MAX_EXEMPT_SHAPES);
    declines.demand_changed(a.0, &a.1, &shape(100), ANY);
    assert!(declines.get(&a).is_empty());
    assert_eq!(declines.by_end, BTreeSet::new());
}

#[test]
fn new_demand_does_not_lift_expiry() {
    let a = key(1, "a", 1);
    let mut declines = Declines::default();
    let lapsed = DeclinedResources {
        position: None,
        ..declined(1, 1, 0)
    };
    declines.note(a.clone(), lapsed, SHORT, "", Monotonic(0));
    let shapes = BTreeSet::from([Shape::default()]);
    declines.demand_changed(a.0, &a.1, &shapes, ANY);
    assert_eq!(declines.get(&a)[0].except, []);
    declines.revived(a.0, &a.1, ANY);
    assert!(declines.get(&a).is_empty());
}

#[test]
fn earlier_call_does_not_lift_decline() {
    let a = key(1, "a", 1);
    let at = |incarnation, call| CallPosition { incarnation, call };
    let mut declines = Declines::default();
    let declined = DeclinedResources {
        position: Some(at(2, 5)),
        ..declined(1, 1, 0)
    };
    let refuse = Refuse::UntilDemandChanges;
    declines.note(a.clone(), declined, refuse, "", Monotonic(0));
    declines.demand_changed(a.0, &a.1, &BTreeSet::new(), at(2, 4));
    declines.revived(a.0, &a.1, at(1, 9));
    assert_eq!(declines.get(&a).len(), 1);
    declines.revived_all(a.0, at(2, 6));
    assert!(declines.get(&a).is_empty());
}

#[test]
fn short_decline_preserves_long_one() {
    let a = key(1, "a", 1);
    let mut declines = Declines::default();
    declines.note(a.clone(), declined(2, 2, 0), LONG, "long", Monotonic(100));
    let forever = Refuse::UntilDemandChanges;
    declines.note(
        a.clone(),
        declined(1, 3, 150),
        forever,
        "asks",
        Monotonic(200),
    );
    declines.note(
        a.clone(),
        declined(4, 6, 250),
        SHORT,
        "short",
        Monotonic(300),
    );
    assert_eq!(reasons(&declines, &a), ["long", "asks", "short"]);
    declines.take_touched();

    declines.lapse(Monotonic(5_300));
    assert_eq!(reasons(&declines, &a), ["long", "asks"]);
    assert_eq!(declines.take_touched(), BTreeSet::from([a.clone()]));
    declines.demand_changed(a.0, &a.1, &BTreeSet::new(), ANY);
    assert_eq!(reasons(&declines, &a), ["long"]);
    declines.lapse(Monotonic(100 + Span::minutes(60).0));
    assert!(declines.get(&a).is_empty());
}

#[test]
fn returned_offer_is_not_new_capacity() {
    let a = key(1, "a", 1);
    let mut declines = Declines::default();
    declines.note(a.clone(), declined(2, 2, 50), LONG, "first", Monotonic(100));
    // This offer was outstanding during the first decline.
    declines.note(
        a.clone(),
        declined(4, 6, 100),
        SHORT,
        "second",
        Monotonic(120),
    );
    assert_eq!(
        declines.get(&a).first().map(|first| &first.free),
        Some(&cpu(6))
    );
    // These resources were freed later, so more is free than at the first decline.
    declines.note(
        a.clone(),
        declined(8, 14, 110),
        SHORT,
        "third",
        Monotonic(130),
    );
    assert_eq!(
        declines.get(&a).first().map(|first| &first.free),
        Some(&cpu(6))
    );
}

#[test]
fn declines_are_bounded_and_deduplicated() {
    let a = key(1, "a", 1);
    let mut declines = Declines::default();
    for number in 0..100 {
        declines.note(
            a.clone(),
            declined(2, 2, number),
            SHORT,
            "again",
            Monotonic(number),
        );
    }
    assert_eq!(declines.get(&a).len(), 1, "each covers the one before");
    declines.note(a.clone(), declined(1, 1, 100), LONG, "long", Monotonic(100));
    for number in 1..=50 {
        // Each smaller than the one before, so none covers it.
        let declined = declined(100 - number, 100 - number, 200 + number);
        declines.note(a.clone(), declined, SHORT, "small", Monotonic(200 + number));
    }
    assert_eq!(declines.get(&a).len(), MAX_PER_KEY);
    assert!(
        reasons(&declines, &a).contains(&"long".to_owned()),
        "the longest stays"
    );
    declines.lapse(Monotonic(100_000));
    assert_eq!(reasons(&declines, &a), ["long"]);
}

#[test]
fn overlong_decline_lasts_until_demand_changes() {
    assert_eq!(
        Refuse::from_milliseconds(u64::MAX),
        Refuse::UntilDemandChanges
    );
    assert_eq!(Refuse::from_milliseconds(0), Refuse::UntilDemandChanges);
    assert_eq!(
        Refuse::from_milliseconds(3_600_000),
        Refuse::For(Span(3_600_000))
    );
}

/// The end times of the active declines.
fn active_ends(declines: &Declines) -> BTreeSet<(Monotonic, Key)> {
    let ends = declines
        .iter()
        .filter_map(|(key, decline)| Some((decline.until?, key.clone())));
    ends.collect()
}

/// An action, its key and its argument.
type Step = (u8, u128, u64);

fn take(declines: &mut Declines, (action, key_index, number): Step, now: Monotonic) {
    let key = key(
        key_index % 2 + 1,
        if key_index % 3 == 0 { "a" } else { "b" },
        key_index % 4,
    );
    match action {
        0..=5 => {
            let refuse = match number % 3 {
                0 => Refuse::UntilDemandChanges,
                // Use few distinct values, so that declines of one key share an end time.
                _ => Refuse::For(Span(1 + number % 5 * 10)),
            };
            let declined = declined(1 + number % 12, 1 + number % 7, now.0);
            declines.note(key, declined, refuse, "", now);
        }
        6 => declines.demand_changed(key.0, &key.1, &BTreeSet::new(), ANY),
        7 => declines.revived(key.0, &key.1, ANY),
        8 => declines.forget_agent(key.2),
        9 => declines.forget_framework(key.0),
        _ => declines.lapse(now),
    }
}

proptest! {
    /// A stale entry would stay for up to a week, and a framework that keeps declining and reviving
    /// would leak one each time.
    #[test]
    fn expiry_index_matches_active_declines(
        steps in proptest::collection::vec((0..12_u8, 0..12_u128, 0..60_u64), 1..200),
    ) {
        let mut declines = Declines::default();
        let mut now = Monotonic(0);
        for step in steps {
            now = Monotonic(now.0 + step.2 % 4);
            take(&mut declines, step, now);
            prop_assert_eq!(&declines.by_end, &active_ends(&declines), "after {:?}", step);
            prop_assert!(declines.by_key.values().all(|active| !active.is_empty()));
        }
    }
}
