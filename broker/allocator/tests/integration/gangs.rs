//! Property P10, checked against an exhaustive search: a gang is placed whole, within its
//! constraints, and whenever it fits.

use std::collections::BTreeMap;

use mete_allocator::{Change, ClaimView, RoleView, Round, Site, View, reference};
use mete_model::{
    AgentId, ClaimId, ClaimTerms, Constraints, FrameworkId, RolePath, Sets, Span, Switches, Terms,
    Timestamp,
};
use proptest::prelude::*;

use crate::support::{
    cases, claim_view, cpu, cpu_shape, framework_in, full_round, idle_agent, owning,
};

/// Free CPUs and the rack of each agent.
type Agents = Vec<(u64, u8)>;

fn framework() -> FrameworkId {
    reference::framework_id(1)
}

fn claim_id(number: usize) -> ClaimId {
    ClaimId::new(&format!("c{number}")).expect("an id")
}

fn view(agents: &Agents) -> View {
    let mut view = View::new();
    let role = RolePath::new("a").expect("a role");
    for (number, (cpus, rack)) in (0..).zip(agents) {
        let id = reference::agent_id(number);
        let agent = idle_agent(cpu(cpus * 1000));
        view.patch(Change::Agent(id, Some(agent)));
        let labels = [("node", format!("n{number}")), ("rack", format!("r{rack}"))];
        let site = Site {
            labels: labels.map(|(name, value)| (name.to_owned(), value)).into(),
            ..Site::default()
        };
        view.patch(Change::Site(id, Some(site)));
    }
    let framework_view = framework_in(&role);
    view.patch(Change::Framework(framework(), Some(framework_view)));
    view
}

/// Tasks of one CPU each.
fn gang(min: u32, max: u32, constraints: Constraints) -> ClaimView {
    ClaimView {
        terms: Terms::from(ClaimTerms {
            min,
            constraints,
            ..ClaimTerms::default()
        }),
        ..claim_view(RolePath::new("a").expect("a role"), cpu_shape(1000), max)
    }
}

fn together(label: &str) -> Constraints {
    Constraints {
        together: vec![label.parse().expect("a label")],
        ..Constraints::default()
    }
}

/// Tasks of a claim by agent.
fn placed(round: &Round, claim: &ClaimId) -> BTreeMap<AgentId, u32> {
    let ours = round.placements.iter();
    let ours = ours.filter(|placement| placement.claim.as_ref() == Some(claim));
    ours.map(|placement| (placement.agent, placement.slots))
        .collect()
}

fn agents() -> impl Strategy<Value = Agents> {
    prop::collection::vec((0..6_u64, 0..4_u8), 1..12)
}

#[test]
fn removal_drops_sites_and_members() {
    let agents = vec![(2, 0), (3, 1)];
    let (before, mut patched) = (view(&agents), view(&agents));
    let id = reference::agent_id(1);
    let members = [(id, 2)].into();
    patched.patch(Change::Members(framework(), claim_id(0), members));
    assert_ne!(patched.audit(), before.audit());
    patched.patch(Change::Members(framework(), claim_id(0), BTreeMap::new()));
    assert_eq!(patched.audit(), before.audit());
    let (agent, site) = (patched.agent(id).cloned(), patched.site(id).cloned());
    patched.patch(Change::Agent(id, None));
    assert!(patched.site(id).is_none());
    patched.patch(Change::Agent(id, agent));
    patched.patch(Change::Site(id, site));
    assert_eq!(patched.audit(), before.audit());
}

proptest! {
    #![proptest_config(cases(256))]

    #[test]
    fn gang_starts_iff_a_rack_fits(agents in agents(), min in 2..12_u32) {
        let mut view = view(&agents);
        let claim = gang(min, min, together("rack"));
        view.patch(Change::Claim(framework(), claim_id(0), Some(claim)));

        let round = full_round(&view);

        let mut racks: BTreeMap<u8, u64> = BTreeMap::new();
        for (cpus, rack) in &agents {
            *racks.entry(*rack).or_default() += cpus;
        }
        let fits = racks.values().any(|cpus| *cpus >= u64::from(min));
        let placed = placed(&round, &claim_id(0));
        let tasks: u32 = placed.values().sum();
        prop_assert_eq!(tasks, if fits { min } else { 0 }, "{:?}", round);
        let racks = placed.keys().map(|agent| &view.site(*agent).expect("a site").labels["rack"]);
        prop_assert!(racks.collect::<std::collections::BTreeSet<_>>().len() <= 1);
        prop_assert_eq!(round.waiting.len(), usize::from(!fits));
    }

    #[test]
    fn bundle_has_all_that_fit(
        agents in agents(),
        (min, more) in (2..6_u32, 0..30_u32),
        (in_one_rack, one_per_node) in any::<(bool, bool)>(),
        guarantee in prop::option::of(0..12_u64),
    ) {
        let mut view = view(&agents);
        let role = guarantee.map(|cpus| RoleView { quota: owning(cpus * 1000) });
        view.patch(Change::Role(RolePath::new("a").expect("a role"), role));
        let mut constraints = if in_one_rack { together("rack") } else { Constraints::default() };
        constraints.spread = one_per_node.then(|| "node:1".parse().expect("a spread"));
        let claim = gang(min, min + more, constraints);
        view.patch(Change::Claim(framework(), claim_id(0), Some(claim)));

        let round = full_round(&view);

        let mut domains: BTreeMap<Option<u8>, u64> = BTreeMap::new();
        for (cpus, rack) in agents {
            let tasks = if one_per_node { cpus.min(1) } else { cpus };
            *domains.entry(in_one_rack.then_some(rack)).or_default() += tasks;
        }
        let fit = domains.into_values().max().filter(|fit| *fit >= u64::from(min));
        let tasks: u32 = placed(&round, &claim_id(0)).values().sum();
        prop_assert_eq!(u64::from(tasks), fit.unwrap_or(0).min(u64::from(min + more)));
        prop_assert_eq!(round.bundles.len(), usize::from(tasks > 0));
    }

    #[test]
    fn competing_gangs_start_whole(
        agents in agents(),
        wanted in prop::collection::vec((1..8_u32, 0..5_u32, 0..3_u8), 1..8),
    ) {
        let mut view = view(&agents);
        for (number, (min, more, kind)) in wanted.iter().enumerate() {
            let constraints = match kind {
                0 => Constraints::default(),
                1 => together("rack?"),
                _ => Constraints {
                    spread: Some("node:1".parse().expect("a spread")),
                    ..Constraints::default()
                },
            };
            let claim = gang(*min, min + more, constraints);
            view.patch(Change::Claim(framework(), claim_id(number), Some(claim)));
        }

        let round = full_round(&view);

        let mut used: BTreeMap<AgentId, u64> = BTreeMap::new();
        for (number, (min, more, kind)) in wanted.iter().enumerate() {
            let placed = placed(&round, &claim_id(number));
            let tasks: u32 = placed.values().sum();
            let whole = (*min..=min + more).contains(&tasks);
            prop_assert!(tasks == 0 || whole, "{} of {}", tasks, min);
            prop_assert!(*kind != 2 || placed.values().all(|tasks| *tasks == 1));
            for (agent, tasks) in placed {
                *used.entry(agent).or_default() += u64::from(tasks) * 1000;
            }
        }
        for (agent, cpu) in used {
            prop_assert!(cpu <= view.agent(agent).expect("an agent").free.cpu.0);
        }
    }
}

/// The fewest racks that hold the tasks, by trying every subset.
fn fewest_racks(agents: &Agents, tasks: u32, per_node: u64) -> Option<usize> {
    let holds = |subset: &u32| {
        let inside = agents.iter().filter(|(_, rack)| subset >> rack & 1 == 1);
        inside.map(|(cpus, _)| per_node.min(*cpus)).sum::<u64>() >= tasks.into()
    };
    (0..64)
        .filter(holds)
        .map(|it| it.count_ones() as usize)
        .min()
}

fn labels_used(view: &View, label: &str) -> std::collections::BTreeSet<String> {
    let placements = full_round(view).placements.into_iter();
    placements
        .map(|it| view.label(it.agent, label).expect("a label").to_owned())
        .collect()
}

proptest! {
    #![proptest_config(cases(2_000))]

    #[test]
    fn racks_match_brute_force(
        agents in prop::collection::vec((0..6_u64, 0..6_u8), 1..18),
        tasks in 2..20_u32,
        per_node in prop::option::of(1..3_u64),
        prefers_rack: bool,
        switches in 0..4_u32,
    ) {
        let mut view = view(&agents);
        let mut constraints = if prefers_rack { together("rack?") } else { Constraints::default() };
        constraints.spread = per_node.map(|it| format!("node:{it}").parse().expect("a spread"));
        let mut claim = gang(tasks, tasks, constraints);
        claim.terms = claim.terms.with_switches(Switches::new(switches, Span(10)));
        view.patch(Change::Claim(framework(), claim_id(0), Some(claim)));
        let fewest = fewest_racks(&agents, tasks, per_node.unwrap_or(u64::MAX));

        let accepted = fewest.filter(|it| switches == 0 || *it <= switches as usize);
        prop_assert_eq!(labels_used(&view, "rack").len(), accepted.unwrap_or(0));
        view.patch(Change::Clock(Timestamp(10)));
        prop_assert_eq!(labels_used(&view, "rack").len(), fewest.unwrap_or(0));
    }
}

#[test]
fn widest_level_counts_first() {
    // Racks 0 to 2 are below one spine, and racks 3 to 5 below another.
    let mut view = view(&vec![
        (2, 0),
        (2, 1),
        (2, 2),
        (4, 3),
        (3, 4),
        (2, 5),
        (5, 6),
    ]);
    for number in 0..7 {
        let id = reference::agent_id(number);
        let mut site = view.site(id).expect("a site").clone();
        site.labels
            .insert("spine".to_owned(), (number / 3).to_string());
        view.patch(Change::Site(id, Some(site)));
    }
    view.patch(Change::Claim(
        framework(),
        claim_id(0),
        Some(gang(6, 6, Constraints::default())),
    ));
    assert_eq!(Vec::from_iter(labels_used(&view, "rack")), ["r0", "r6"]);

    let mut settings = view.placement().clone();
    settings.levels = vec!["rack".to_owned(), "spine".to_owned()];
    view.patch(Change::Settings(settings));
    assert_eq!(Vec::from_iter(labels_used(&view, "rack")), ["r3", "r5"]);
}

#[test]
fn sets_share_a_rack() {
    let mut view = view(&vec![(1, 0), (2, 1), (2, 1), (2, 2), (2, 2), (2, 2)]);
    for (number, tasks) in [(0, 1), (1, 4)] {
        let mut claim = gang(tasks, tasks, Constraints::default());
        let sets = Some(Sets {
            claims: [0, 1].map(claim_id).into(),
            needed: 2,
        });
        claim.terms = ClaimTerms {
            sets,
            ..ClaimTerms::clone(&claim.terms)
        }
        .into();
        view.patch(Change::Claim(framework(), claim_id(number), Some(claim)));
    }
    assert_eq!(Vec::from_iter(labels_used(&view, "rack")), ["r2"]);
}
