//! The choice among GPU models, and the room that nodes keep for free GPUs.

use mete_allocator::gpu_room::Room;
use mete_allocator::reference::{accept_all, agent_id, book, framework_id};
use mete_allocator::{Change, ClaimView, Direct, DirectRequest, View, Withheld};
use mete_model::quota::{Band, Charge};
use mete_model::{ClaimTerms, DeviceShare, DeviceWant, Resources, RolePath};

use crate::support::{claim_view, cpu, cpu_shape, framework_in, full_round, idle_agent};

fn role() -> RolePath {
    RolePath::new("a").expect("a role")
}

/// Nodes with 16 CPUs and these models of GPUs.
fn cluster(nodes: &[&str]) -> View {
    let mut view = View::new();
    for (number, models) in (0..).zip(nodes) {
        let mut total = cpu(16_000);
        total
            .devices
            .extend(models.split(' ').enumerate().map(|(index, model)| {
                DeviceShare {
                    id: format!("{}-{index}", model.to_uppercase())
                        .parse()
                        .expect("an id"),
                    class: format!("gpu/{model}").parse().expect("a class"),
                    milli: 1000,
                }
            }));
        total.devices.sort();
        view.patch(Change::Agent(agent_id(number), Some(idle_agent(total))));
    }
    view.patch(Change::Framework(
        framework_id(1),
        Some(framework_in(&role())),
    ));
    view
}

fn claim(tasks: u32, cpus: u64, class: Option<&str>) -> ClaimView {
    let mut shape = cpu_shape(cpus * 1000);
    shape.devices.extend(class.map(|it| DeviceWant {
        class: it.parse().expect("a class"),
        count: 1,
        milli: 1000,
    }));
    claim_view(role(), shape, tasks)
}

/// Runs rounds until the claim gets no more. Returns what it got.
fn grant(view: &mut View, claim: ClaimView) -> Vec<Resources> {
    view.record_demand(&claim);
    view.patch(Change::Claim(
        framework_id(1),
        "c".parse().expect("an id"),
        Some(claim),
    ));
    let mut all = Vec::new();
    loop {
        let round = full_round(view);
        if round.placements.is_empty() {
            return all;
        }
        book(view, &round);
        accept_all(view);
        all.extend(round.placements.into_iter().map(|it| it.resources));
    }
}

fn models(view: &mut View, claim: ClaimView) -> String {
    let devices = grant(view, claim).into_iter().flat_map(|it| it.devices);
    Vec::from_iter(devices.map(|it| it.class.as_str().replace("gpu/", ""))).join(" ")
}

fn cpus(view: &mut View, claim: ClaimView) -> u64 {
    grant(view, claim).iter().map(|it| it.cpu.0 / 1000).sum()
}

fn keeping(cpus: u64) -> View {
    let mut view = cluster(&["t4 t4"]);
    let mut settings = view.placement().clone();
    settings.keep_per_gpu.cpu = cpus * 1000;
    view.patch(Change::Settings(settings));
    view
}

#[test]
fn named_models_go_last() {
    for nodes in [
        &["t4 t4", "v100 v100 v100"][..],
        &["t4 t4 v100", "v100 v100"],
    ] {
        let view = &mut cluster(nodes);
        assert_eq!(models(view, claim(1, 1, Some("gpu/t4"))), "t4");
        assert_eq!(models(view, claim(9, 1, Some("gpu"))), "v100 v100 v100 t4");
    }
}

/// Best fit alone would fill the small node first.
#[test]
fn rare_models_go_last() {
    let many = ["v100"; 8].join(" ");
    let view = &mut cluster(&["t4 t4", "p100", &many]);
    assert_eq!(models(view, claim(1, 1, Some("gpu/t4"))), "t4");
    assert_eq!(models(view, claim(1, 1, Some("gpu"))), "v100");
    assert_eq!(models(view, claim(1, 1, Some("gpu/p100"))), "p100");
}

#[test]
fn mig_goes_only_to_claims_that_name_it() {
    let view = &mut cluster(&["mig", "mig mig mig t4", "t4 t4"]);
    assert_eq!(models(view, claim(4, 1, Some("gpu"))), "t4 t4 t4");
    assert_eq!(models(view, claim(1, 1, Some("gpu/mig"))), "mig");
    let named = |test: &str| {
        let mut terms = ClaimTerms::default();
        terms.constraints.add(test).expect("a constraint");
        ClaimView {
            terms: terms.into(),
            ..claim(1, 1, Some("gpu"))
        }
    };
    assert_eq!(models(view, named("dev/gpu:model!=v100")), "");
    assert_eq!(models(view, named("dev/gpu:model=mig|v100")), "mig");
}

#[test]
fn free_gpus_keep_cpus() {
    let view = &mut keeping(3);
    assert_eq!(cpus(view, claim(99, 1, None)), 10);
    assert_eq!(cpus(view, claim(1, 4, Some("gpu"))), 0);
    assert_eq!(cpus(view, claim(2, 2, Some("gpu"))), 4);
    assert_eq!(cpus(view, claim(99, 1, None)), 2);
}

#[test]
fn small_nodes_divide_cpus() {
    assert_eq!(cpus(&mut keeping(20), claim(2, 8, Some("gpu"))), 16);
    assert_eq!(cpus(&mut keeping(20), claim(2, 9, Some("gpu"))), 0);
}

#[test]
fn spill_borrows_kept_cpus() {
    let terms = ClaimTerms {
        band: Band::Spill,
        ..ClaimTerms::default()
    };
    let spill = |tasks| ClaimView {
        terms: terms.clone().into(),
        ..claim(tasks, 1, None)
    };
    assert_eq!(cpus(&mut keeping(3), spill(99)), 16);
    let view = &mut keeping(3);
    assert_eq!(cpus(view, spill(4)), 4);
    view.patch(Change::Lent(
        agent_id(0),
        Room {
            cpu: 4000,
            memory: 0,
        },
    ));
    assert_eq!(cpus(view, claim(99, 1, None)), 10);
}

#[test]
fn direct_grants_leave_room() {
    let view = keeping(3);
    for (milli, refusal) in [(10_000, None), (10_001, Some(Withheld::ForGpus))] {
        let mut left = view.agent(agent_id(0)).expect("an agent").free.clone();
        left.saturating_subtract(&cpu(milli));
        let request = DirectRequest {
            framework: framework_id(1),
            role: &role(),
            claim: None,
            charge: &Charge::of(&cpu(milli)),
            agent: agent_id(0),
            left: &left,
        };
        assert_eq!(Direct::of(&view).take(&view, request).err(), refusal);
    }
}
