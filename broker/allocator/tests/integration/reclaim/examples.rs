//! Worked examples of preemption.

use mete_allocator::reclaim::{Agent, Cluster, NoPlan, Pace, Role, Rules};
use mete_model::quota::{Band, Cause, Charge, Kind};

use crate::reclaim::world::{
    Sequence, bind, claim, claim_gpus, cluster, device, gang, gpus, plan_fairly, plan_for, run,
    start, urgent, victim_count, with_targets,
};
use crate::support::cpu;

#[test]
fn takes_exactly_the_missing_guarantee() {
    let mut cluster = cluster(&[100, 100], &[200]);
    run(&mut cluster, 0, 0, 1, 150);

    let plan = plan_for(&cluster, &claim(1, 1, 80)).expect("a plan");

    assert_eq!((plan.rule, plan.tasks), (Some(Cause::R1), 80));
    assert_eq!(plan.victims.len(), 30);
}

#[test]
fn growing_owner_takes_the_rest() {
    let mut cluster = cluster(&[100, 100], &[200]);
    run(&mut cluster, 0, 0, 1, 120);
    run(&mut cluster, 1, 0, 1, 80);

    let plan = plan_for(&cluster, &claim(1, 1, 20)).expect("a plan");

    assert_eq!((plan.rule, plan.victims.len()), (Some(Cause::R1), 20));
}

#[test]
fn takes_nothing_beyond_guarantee() {
    let mut cluster = cluster(&[100, 100], &[200]);
    run(&mut cluster, 0, 0, 1, 100);
    run(&mut cluster, 1, 0, 1, 100);

    let refused = plan_fairly(&cluster, &claim(1, 1, 50), Rules::Starved);

    assert!(matches!(refused, Err(NoPlan::NotEntitled)), "{refused:?}");
}

#[test]
fn only_fairness_preempts_without_guarantees() {
    for (targets, moved) in [([50, 50], 50), ([75, 25], 25)] {
        let mut cluster = with_targets(cluster(&[0, 0], &[100]), &targets);
        run(&mut cluster, 0, 0, 1, 100);
        let wanted = claim(1, 1, 150);

        // Fair share needs neither a guarantee nor a limit.
        let fair = plan_fairly(&cluster, &wanted, Rules::Fair).expect("a plan");

        assert_eq!((fair.rule, fair.victims.len()), (Some(Cause::R2), moved));
        assert!(matches!(
            plan_for(&cluster, &wanted),
            Err(NoPlan::NotEntitled)
        ));
    }
}

#[test]
fn enforces_overcommitted_guarantees() {
    for (effective, moved) in [([50, 50], 50), ([80, 20], 20)] {
        let mut cluster = cluster(&effective, &[100]);
        run(&mut cluster, 0, 0, 1, 100);

        let plan = plan_for(&cluster, &claim(1, 1, 150)).expect("a plan");

        assert_eq!((plan.rule, plan.victims.len()), (Some(Cause::R1), moved));
    }
}

#[test]
fn small_owner_borrows_idle_capacity() {
    let mut cluster = cluster(&[480, 47_520], &[48_000]);
    run(&mut cluster, 0, 0, 480, 1);

    let plan = plan_for(&cluster, &claim(0, 9_520, 1)).expect("a place");

    assert_eq!((plan.rule, plan.tasks), (None, 1));
}

#[test]
fn indivisible_loss_is_bounded_by_gain() {
    let mut cluster = cluster(&[60, 40], &[100]);
    run(&mut cluster, 0, 0, 50, 2);

    let plan = plan_for(&cluster, &claim(1, 40, 1)).expect("a plan");
    assert_eq!((plan.rule, plan.victims.len()), (Some(Cause::R1L), 1));

    let refused = plan_for(&cluster, &claim(1, 9, 1)).expect_err("a loss of 10 for 9");
    let NoPlan::Indivisible(lump) = refused else {
        panic!("{refused:?}")
    };
    assert_eq!((lump.loss, lump.gain), (10, 9));

    cluster.roles[0].strict_owner = true;
    let refused = plan_for(&cluster, &claim(1, 40, 1)).expect_err("a strict owner loses nothing");
    assert!(matches!(refused, NoPlan::Indivisible(lump) if lump.strict_owner == Some(0)));
}

#[test]
fn losses_of_owners_add_up() {
    for (owned, loss) in [(6, 12), (7, 14)] {
        let mut cluster = cluster(&[owned, owned, 12], &[10, 10, 6]);
        run(&mut cluster, 0, 0, 10, 1);
        run(&mut cluster, 1, 1, 10, 1);
        cluster.agents[2].away = true;

        let answer = plan_for(&cluster, &gang(2, 6, 2));

        if loss <= 12 {
            assert_eq!(victim_count(&answer), 2, "{answer:?}");
        } else {
            let Err(NoPlan::Indivisible(lump)) = answer else {
                panic!("{answer:?}")
            };
            assert_eq!((lump.loss, lump.gain), (loss, 12));
        }
    }
}

#[test]
fn two_owners_preempt_one_borrower() {
    let mut cluster = cluster(&[4, 4, 4], &[12]);
    run(&mut cluster, 0, 0, 6, 2);
    let mut planner = Sequence::new(cluster);

    let first = planner
        .plan(&claim(1, 4, 1), Rules::Guarantee)
        .expect("a plan");
    let second = planner
        .plan(&claim(2, 4, 1), Rules::Guarantee)
        .expect("a plan");

    assert_eq!((first.rule, first.victims.len()), (Some(Cause::R1), 1));
    assert_eq!((second.rule, second.victims.len()), (Some(Cause::R1L), 1));
    assert_ne!(first.victims, second.victims);
    let used = |role: usize| {
        let role = &planner.0.planner().cluster().roles[role];
        role.used.get(&Kind::Cpu) + role.promised.get(&Kind::Cpu)
    };
    // The first role's 12 units still run; both victims are under notice.
    assert_eq!((used(0), used(1), used(2)), (12, 4, 4));
}

#[test]
fn fairness_must_help_the_worst_off() {
    let four_gangs = |targets: [u64; 2]| {
        let mut cluster = with_targets(cluster(&[0, 0], &[8]), &targets);
        for _ in 0..4 {
            run(&mut cluster, 0, 0, 1, 2);
            bind(&mut cluster, 2, 2);
        }
        cluster
    };
    for (size, targets) in [(4, [4, 4]), (3, [5, 3])] {
        let cluster = four_gangs(targets);
        let plan = plan_fairly(&cluster, &gang(1, 1, size), Rules::Fair).expect("a plan");
        assert_eq!((plan.rule, plan.victims.len()), (Some(Cause::R2), 4));
        let refused = plan_for(&cluster, &gang(1, 1, size));
        assert!(matches!(refused, Err(NoPlan::NotEntitled)), "{refused:?}");
    }

    let cluster = four_gangs([4, 4]);
    let wanted = gang(1, 1, 5);
    let refused = plan_fairly(&cluster, &wanted, Rules::Fair);
    assert!(matches!(refused, Err(NoPlan::NotEntitled)), "{refused:?}");
    let plan = plan_fairly(&cluster, &wanted, Rules::Starved).expect("a plan");
    assert_eq!((plan.rule, plan.victims.len()), (Some(Cause::R2L), 6));
}

#[test]
fn cluster_sized_gangs_do_not_preempt() {
    let mut cluster = cluster(&[5, 5], &[10]);
    run(&mut cluster, 0, 0, 1, 10);
    bind(&mut cluster, 10, 10);

    let refused = plan_fairly(&cluster, &gang(1, 1, 10), Rules::Starved);

    assert!(matches!(refused, Err(NoPlan::NotEntitled)), "{refused:?}");
}

#[test]
fn fairness_respects_rate_limit() {
    let mut cluster = with_targets(cluster(&[0, 0], &[100]), &[50, 50]);
    run(&mut cluster, 0, 0, 1, 56);
    run(&mut cluster, 1, 0, 1, 44);
    cluster.pace = Some(Pace {
        left: Charge::of(&cpu(2)),
        is_rested: true,
    });
    let mut planner = Sequence::new(cluster);

    let first = planner.plan(&claim(1, 1, 6), Rules::Fair).expect("a plan");
    let second = planner.plan(&claim(1, 1, 4), Rules::Fair);

    assert_eq!((first.rule, first.victims.len()), (Some(Cause::R2), 2));
    assert_eq!(second, Err(NoPlan::Later));
}

#[test]
fn gang_may_exceed_rate_after_pause() {
    let mut cluster = with_targets(cluster(&[0, 0], &[8]), &[4, 4]);
    run(&mut cluster, 0, 0, 1, 8);
    let pace = |is_rested| {
        let left = Charge::default();
        Some(Pace { left, is_rested })
    };
    cluster.pace = pace(false);
    let refused = plan_fairly(&cluster, &gang(1, 1, 4), Rules::Fair);
    assert_eq!(refused, Err(NoPlan::Later));

    cluster.pace = pace(true);

    assert_eq!(
        victim_count(&plan_fairly(&cluster, &gang(1, 1, 4), Rules::Fair)),
        4
    );
    // Independent tasks are served one at a time.
    assert_eq!(
        victim_count(&plan_fairly(&cluster, &claim(1, 1, 4), Rules::Fair)),
        1
    );
    // Guarantees are not rate-limited.
    cluster.roles[1].guarantee = Charge::of(&cpu(3));
    assert_eq!(victim_count(&plan_for(&cluster, &claim(1, 1, 4))), 3);
}

#[test]
fn gang_gets_its_minimum() {
    let mut cluster = cluster(&[5, 5], &[11]);
    run(&mut cluster, 0, 0, 2, 5);

    let plan = plan_for(&cluster, &gang(1, 2, 2)).expect("a plan");

    assert_eq!((plan.rule, plan.tasks), (Some(Cause::R1), 2));
    assert_eq!(plan.victims.len(), 2);
}

#[test]
fn gangs_shrink_to_minimum_or_end() {
    for single in [false, true] {
        let mut cluster = cluster(&[0, 3], &[9]);
        run(&mut cluster, 0, 0, 1, 6);
        bind(&mut cluster, 6, 4);
        run(&mut cluster, 0, 0, 1, 2);
        bind(&mut cluster, 2, 2);
        if single {
            run(&mut cluster, 0, 0, 1, 1);
        } else {
            cluster.agents[0].free = cpu(0);
        }

        let victims = plan_for(&cluster, &claim(1, 3, 1)).expect("a plan").victims;

        assert_eq!(victims.len(), 3);
        let small_gang = victims.contains(&6) && victims.contains(&7);
        assert_eq!(small_gang, !single, "{victims:?}");
        assert_eq!(victims.contains(&8), single, "{victims:?}");
    }
}

#[test]
fn fragmentation_prevents_plan() {
    let mut cluster = cluster(&[0, 0], &[8; 4]);
    for agent in 0..4 {
        run(&mut cluster, 0, agent, 1, 8);
    }
    for (index, unit) in cluster.units.iter_mut().enumerate() {
        if index % 8 < 6 {
            unit.band = Band::Production;
        }
    }

    let refused = plan_for(&cluster, &urgent(claim(1, 8, 1)));
    let NoPlan::NoShape { closest, .. } = refused.expect_err("two of eight") else {
        panic!("another reason")
    };
    let (_, want, have) = closest.expect("an agent comes closest").amounts();
    assert_eq!((want, have), (8, 2));

    let plan = plan_for(&cluster, &urgent(claim(1, 1, 1))).expect("a plan");
    assert_eq!((plan.rule, plan.victims.len()), (Some(Cause::R0), 1));
}

/// 10 devices of each model; the first role owns any 10, the second 5 of each.
fn two_models() -> Cluster<'static> {
    let amounts = |any: u64, each: u64| -> Charge {
        let kinds = ["gpu", "gpu/a100", "gpu/v100"].map(device);
        kinds.into_iter().zip([any, each, each]).collect()
    };
    let role = |guarantee: Charge| Role {
        target: guarantee.clone(),
        guarantee,
        ..Role::default()
    };
    let agent = |model| Agent {
        free: gpus(model, 0, 10),
        ..Agent::default()
    };
    Cluster {
        roles: vec![role(amounts(10_000, 0)), role(amounts(10_000, 5_000))],
        agents: vec![agent("a100"), agent("v100")],
        ..Cluster::default()
    }
}

#[test]
fn generic_gpu_request_spares_both_models() {
    let mut cluster = two_models();
    for number in 0..5 {
        start(&mut cluster, 0, 0, gpus("a100", number, 1));
        start(&mut cluster, 0, 1, gpus("v100", number, 1));
    }

    let plan = plan_for(&cluster, &claim_gpus(1, "gpu/v100", 5)).expect("a place");

    assert_eq!((plan.rule, plan.tasks), (None, 5));
}

#[test]
fn generic_guarantee_does_not_protect_model() {
    let mut cluster = two_models();
    for number in 0..10 {
        start(&mut cluster, 0, 1, gpus("v100", number, 1));
    }

    let plan = plan_for(&cluster, &claim_gpus(1, "gpu/v100", 5)).expect("a plan");

    assert_eq!((plan.rule, plan.victims.len()), (Some(Cause::R1), 5));
    assert_eq!(plan.places[0].agent, 1);
}

#[test]
fn plans_hundred_tasks_at_once() {
    let mut cluster = cluster(&[100, 0], &[300]);
    run(&mut cluster, 1, 0, 1, 300);

    let plan = plan_for(&cluster, &claim(0, 1, 100)).expect("a plan");

    assert_eq!((plan.rule, plan.victims.len()), (Some(Cause::R1), 100));
    assert_eq!(victim_count(&plan_for(&cluster, &claim(1, 1, 300))), 0);
}
