//! Property tests of promises P1 to P9 in the crate documentation.

#![expect(clippy::unwrap_used, reason = "a test fails by panicking")]

mod generate;
mod oracle;

use std::collections::BTreeMap;

use mete_allocator::reference::{accept_all, agent_id, book, framework_id, naive};
use mete_allocator::{
    Change, ClaimView, CountedView, Dirty, Limits, Placement, RoleView, Round, View, Waiting,
    allocate, explain,
};
use mete_model::quota::{Charge, Kind};
use mete_model::{Bytes, ClaimId, Code, FrameworkId, MilliCpu, Resources, Shape};
use proptest::prelude::*;

use crate::properties::generate::{
    GIB, Model, change, changes, claim_id, framework, licences, role, view_of,
};
use crate::properties::oracle::{check_cap, check_placements, check_reasons};
use crate::support::{cases, claim_view, cpu_shape, everything, full_round, idle_agent};

fn sorted(mut placements: Vec<Placement>) -> Vec<Placement> {
    let key = |placement: &Placement| {
        let framework = (placement.framework, placement.role.clone());
        (framework, placement.claim.clone(), placement.agent)
    };
    placements.sort_by_key(key);
    placements
}

/// Runs rounds until nothing more is placed; `None` if that takes too many.
fn settle(view: &mut View) -> Option<()> {
    for _ in 0..50 {
        let round = full_round(view);
        if round.placements.is_empty() {
            return Some(());
        }
        book(view, &round);
    }
    None
}

/// The dirty set of a change.
fn dirtied(change: &Change) -> Dirty {
    let mut dirty = Dirty::default();
    match change {
        Change::Agent(agent, _) => dirty.agents.push(*agent),
        Change::Claim(framework, claim, _) => dirty.claims.push((*framework, claim.clone())),
        Change::Framework(framework, _) | Change::Refusal(framework, _, _, _) => {
            dirty.frameworks.push(*framework);
        }
        Change::Counted(_)
        | Change::Settings(_)
        | Change::Lent(..)
        | Change::Role(..)
        | Change::Site(..)
        | Change::Tenancy(..)
        | Change::Members(..)
        | Change::Clock(_)
        | Change::Promised(_)
        | Change::Reservation(..) => dirty.all = true,
    }
    dirty
}

/// Frees capacity or licences, adds a claim, or resets an offer cap. Returns the dirty set.
fn improve(view: &mut View, bytes: &[u8; 8]) -> Dirty {
    let mut dirty = Dirty::default();
    match bytes[0] % 4 {
        3 => {
            let mut counted = view.counted().clone();
            counted.free = counted.total.clone();
            view.patch(Change::Counted(counted));
            dirty.claims = view.claims_with_counted();
        }
        0 => {
            for at in 0..=u32::from(bytes[2] % 2) {
                let id = agent_id(u32::from(bytes[1] % 6) + at);
                if let Some(mut agent) = view.agent(id).cloned() {
                    agent.free = agent.total.clone();
                    agent.schedulable = true;
                    agent.active = true;
                    view.patch(Change::Agent(id, Some(agent)));
                    dirty.agents.push(id);
                }
            }
        }
        1 => {
            let framework = framework_id(u32::from(bytes[1] % 4));
            let mut claim = bytes.to_owned();
            claim[0] = 7;
            claim[7] = 8 * 3;
            claim[1] = bytes[1] % 4 * 6;
            if let Change::Claim(_, id, Some(view_of_claim)) = change(&claim) {
                view.patch(Change::Claim(framework, id.clone(), Some(view_of_claim)));
                dirty.claims.push((framework, id));
            }
        }
        _ => {
            let id = framework_id(u32::from(bytes[1] % 4));
            if let Some(mut framework) = view.framework(id).cloned() {
                framework.offered = Charge::default();
                framework.connected = true;
                view.patch(Change::Framework(id, Some(framework)));
                dirty.frameworks.push(id);
            }
        }
    }
    dirty
}

proptest! {
    // Each case checks a dozen views.
    #![proptest_config(cases(60))]

    #[test]
    fn p1_p9_hold_between_rounds(
        before in changes(),
        after in proptest::collection::vec(any::<[u8; 8]>(), 1..12),
    ) {
        // Patch one view continuously, as the leader does, and book rounds in between.
        let mut model = Model::of(&before);
        let mut view = view_of(&before);
        for bytes in &after {
            let dirty = dirtied(&change(bytes));
            model.apply(change(bytes));
            view.patch(change(bytes));
            let built = model.view();
            prop_assert_eq!(view.audit(), built.audit());
            let round = allocate(&view, &dirty, Limits::NONE);
            prop_assert_eq!(&round, &allocate(&built, &dirty, Limits::NONE));
            check_placements(&view, &round);
            book(&mut view, &round);
            model.copy_from(&view);
        }
        prop_assert_eq!(full_round(&view), full_round(&model.view()));
    }
}

proptest! {
    #![proptest_config(cases(400))]

    #[test]
    fn p1_patched_view_equals_rebuilt(changes in changes()) {
        let model = Model::of(&changes);
        prop_assert_eq!(view_of(&changes).audit(), model.view().audit());
    }

    #[test]
    fn p2_to_p6_round_is_sound(changes in changes()) {
        let view = view_of(&changes);
        let round = full_round(&view);
        prop_assert!(!round.unfinished);
        check_placements(&view, &round);
        check_cap(&view, &round);
        check_reasons(&view, &round);
    }

    #[test]
    fn p8_incremental_round_equals_full(
        changes in changes(),
        better in any::<[u8; 8]>(),
    ) {
        let mut view = view_of(&changes);
        prop_assume!(settle(&mut view).is_some());
        let dirty = improve(&mut view, &better);
        let part = allocate(&view, &dirty, Limits::NONE);
        let whole = full_round(&view);
        prop_assert_eq!(sorted(part.placements.clone()), sorted(whole.placements));
        check_placements(&view, &part);
        for entry in &part.waiting {
            prop_assert_ne!(entry.reason, Code::NotDecided, "{:?}", entry);
        }
        for (framework, id) in &dirty.claims {
            let mine = |entry: &&Waiting| (entry.framework, &entry.claim) == (*framework, id);
            let of_part: Vec<_> = part.waiting.iter().filter(mine).collect();
            let of_whole: Vec<_> = whole.waiting.iter().filter(mine).collect();
            prop_assert_eq!(of_part.len(), of_whole.len());
        }
    }

    #[test]
    fn p9_round_is_deterministic(changes in changes()) {
        let model = Model::of(&changes);
        prop_assert_eq!(full_round(&view_of(&changes)), full_round(&model.view()));
    }

    #[test]
    fn fewer_reasons_change_no_placement(changes in changes()) {
        let view = view_of(&changes);
        let limits = Limits { explains_first_only: true, ..Limits::NONE };
        let (brief, whole) = (allocate(&view, &everything(), limits), full_round(&view));
        prop_assert_eq!(brief.placements, whole.placements);
        prop_assert!(brief.waiting.iter().all(|it| whole.waiting.contains(it)));
        prop_assert_eq!(brief.waiting.is_empty(), whole.waiting.is_empty());
    }

    #[test]
    fn work_limit_leaves_round_unfinished(
        changes in changes(),
        max_placements in 1_usize..4,
    ) {
        let mut view = view_of(&changes);
        let limits = Limits { placements: max_placements, ..Limits::NONE };
        for _ in 0..200 {
            let round = allocate(&view, &everything(), limits);
            check_placements(&view, &round);
            prop_assert!(round.placements.len() <= max_placements);
            let open = round.waiting.iter().any(|entry| entry.reason == Code::NotDecided);
            prop_assert!(round.unfinished || !open);
            if round.placements.is_empty() && !round.unfinished {
                return Ok(());
            }
            book(&mut view, &round);
        }
        prop_assert!(false, "two hundred rounds and no end");
    }

    #[test]
    fn explanation_agrees_with_round(changes in changes()) {
        let mut view = view_of(&changes);
        prop_assume!(settle(&mut view).is_some());
        let round = full_round(&view);
        for entry in &round.waiting {
            let why = explain(&view, entry.framework, &entry.claim).unwrap();
            let count: usize = why.groups.iter().map(|group| group.count).sum();
            prop_assert_eq!(count, view.agents().count());
            if entry.reason != Code::Offered {
                prop_assert_eq!(why.reason, entry.reason, "{:?}", why);
            }
        }
    }
}

/// One agent of 64 cpu and 64 GiB, and frameworks of three roles that want all of it.
fn contest(claims: &[(u8, u8, u8, u8)], weights: [u8; 3], frameworks: u8) -> View {
    let mut view = View::new();
    let total = Resources {
        cpu: MilliCpu(64_000),
        memory: Bytes(64 * GIB),
        ..Resources::default()
    };
    let agent = idle_agent(total);
    view.patch(Change::Agent(agent_id(0), Some(agent)));
    view.patch(Change::Counted(CountedView {
        total: licences(60),
        free: licences(20),
    }));
    for (at, weight) in (0..).zip(weights) {
        let weight_milli = [0, 1000, 2000, 4000][usize::from(weight % 4)];
        view.patch(Change::Role(
            role(at),
            Some(RoleView::with_weight(weight_milli)),
        ));
    }
    for at in 0..frameworks {
        let mut view_of_framework = framework(&[0; 8]);
        view_of_framework.plain_offers = false;
        view.patch(Change::Framework(
            framework_id(u32::from(at)),
            Some(view_of_framework),
        ));
    }
    for (at, (owner, cpu, memory, count)) in (0_u32..).zip(claims) {
        let claim = ClaimView {
            role: role(owner / frameworks),
            shape: Shape {
                cpu: MilliCpu(u64::from(cpu % 4 + 1) * 1000),
                memory: Bytes(u64::from(memory % 4) * GIB),
                counted: licences(memory / 8 % 3),
                ..Shape::default()
            },
            remaining: u32::from(*count),
            priority: i32::from(memory / 4 % 2),
            rank: Default::default(),
            submitted: u64::from(at),
            lasts: None,
            terms: mete_model::Terms::default(),
        };
        let id = ClaimId::new(&format!("c{at}")).unwrap();
        view.patch(Change::Claim(
            framework_id(u32::from(owner % frameworks)),
            id,
            Some(claim),
        ));
    }
    view
}

proptest! {
    #![proptest_config(cases(200))]

    #[test]
    fn p7_single_agent_matches_reference(
        claims in proptest::collection::vec((0_u8..18, any::<u8>(), any::<u8>(), 1_u8..40), 1..12),
        weights in any::<[u8; 3]>(),
    ) {
        let view = contest(&claims, weights, 6);
        let tasks = |round: &Round| {
            let mut tasks: BTreeMap<(FrameworkId, Option<ClaimId>), u32> = BTreeMap::new();
            for placement in &round.placements {
                let key = (placement.framework, placement.claim.clone());
                *tasks.entry(key).or_default() += placement.slots;
            }
            tasks
        };
        let round = full_round(&view);
        prop_assert_eq!(tasks(&round), tasks(&naive(&view, Limits::NONE)));
    }

    #[test]
    fn p7_shares_follow_weights(
        sizes in proptest::collection::vec(1_u64..900, 3),
        weights in any::<[u8; 3]>(),
    ) {
        let mut view = contest(&[], weights.map(|weight| weight % 3 + 1), 18);
        for at in 0..18_u8 {
            let claim = claim_view(role(at), cpu_shape(sizes[usize::from(at % 3)]), 100_000);
            view.patch(Change::Claim(framework_id(u32::from(at)), claim_id(0), Some(claim)));
        }
        let before = full_round(&view);
        book(&mut view, &before);
        accept_all(&mut view);
        let held = |at: u8| u128::from(view.held(&role(at)).get(&Kind::Cpu));
        let weight = |at: u8| u128::from(view.weight_milli(&role(at)));
        for (one, other) in [(0, 1), (0, 2), (1, 0), (1, 2), (2, 0), (2, 1)] {
            // held / weight <= (held + task) / weight + capacity / grid; what is less than the
            // other's task was left over at the end, and no loss to it.
            let task = u128::from(sizes[usize::from(other)]);
            let left = held(one).saturating_sub(task) * 4096 * weight(other);
            let right = (held(other) + task) * 4096 * weight(one)
                + 64 * weight(one) * weight(other);
            prop_assert!(left <= right, "role {one} has {}, {other} {}", held(one), held(other));
        }
    }
}
