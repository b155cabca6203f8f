//! Preemption failures that users of other schedulers have reported. Each test is named after the
//! correct outcome.

use std::sync::Arc;

use mete_allocator::reclaim::{
    Agent, Claimant, Ending, NoPlan, Planner, Problem, Role, Rules, over_limit, reference,
};
use mete_model::quota::{Band, Cause, Charge, Kind};
use mete_model::topology::Core;
use mete_model::{Align, Bytes, Level, MilliCpu, Resources, Shape, Topology};

use crate::reclaim::world::{
    Sequence, bind, claim, claim_gpus, cluster, device, gang, gpus, plan_fairly, plan_for, run,
    start, urgent, victim_count, with_targets,
};
use crate::support::cpu;

#[test]
fn zero_weight_roles_do_not_preempt() {
    let mut cluster = with_targets(cluster(&[0, 0], &[8]), &[4, 4]);
    run(&mut cluster, 0, 0, 8, 1);

    let answer = plan_fairly(&cluster, &claim(1, 8, 1), Rules::Starved);

    assert_eq!(victim_count(&answer), 0, "{answer:?}");
}

#[test]
fn small_guarantee_preempts_large_borrower() {
    let mut cluster = cluster(&[1, 0], &[10_000_000]);
    run(&mut cluster, 1, 0, 9_999_999, 1);
    run(&mut cluster, 1, 0, 1, 1);

    let plan = plan_for(&cluster, &claim(0, 1, 1)).expect("a plan");

    assert_eq!(plan.victims, [1]);
}

#[test]
fn zero_weight_role_keeps_guarantee() {
    let mut cluster = cluster(&[1, 0], &[1]);
    run(&mut cluster, 0, 0, 1, 1);

    let answer = plan_fairly(&cluster, &claim(1, 1, 1), Rules::Starved);

    assert_eq!(victim_count(&answer), 0, "{answer:?}");
}

#[test]
fn fairness_does_not_undo_band_preemption() {
    let mut cluster = with_targets(cluster(&[0, 0], &[4]), &[2, 2]);
    run(&mut cluster, 1, 0, 1, 4);
    let plan = plan_for(&cluster, &urgent(claim(0, 1, 4))).expect("a plan");
    assert_eq!((plan.rule, plan.victims.len()), (Some(Cause::R0), 4));

    let mut after = with_targets(crate::reclaim::world::cluster(&[0, 0], &[4]), &[2, 2]);
    run(&mut after, 0, 0, 1, 4);
    after
        .units
        .iter_mut()
        .for_each(|unit| unit.band = Band::Production);
    let answer = plan_fairly(&after, &claim(1, 1, 2), Rules::Starved);

    assert_eq!(victim_count(&answer), 0, "{answer:?}");
}

#[test]
fn large_tasks_are_shared_evenly() {
    let mut cluster = with_targets(cluster(&[0, 0], &[7; 4]), &[14, 14]);
    (0..4).for_each(|agent| run(&mut cluster, 0, agent, 7, 1));
    let wanted = claim(1, 7, 5);

    assert_eq!(
        victim_count(&plan_fairly(&cluster, &wanted, Rules::Fair)),
        2
    );
    assert_eq!(victim_count(&plan_for(&cluster, &wanted)), 0);
}

#[test]
fn two_owners_converge_in_one_round() {
    let mut cluster = cluster(&[10, 10, 10], &[30]);
    run(&mut cluster, 0, 0, 1, 30);
    let mut planner = Sequence::new(cluster);

    let mut moved = 0;
    for role in [1, 2, 1, 2] {
        if let Ok(plan) = planner.plan(&claim(role, 1, 10), Rules::Starved) {
            moved += plan.victims.len();
        }
    }

    assert_eq!(moved, 20);
}

#[test]
fn offers_count_only_for_claimant() {
    let mut cluster = cluster(&[2, 2, 0], &[2, 2]);
    run(&mut cluster, 0, 0, 2, 1);
    run(&mut cluster, 2, 1, 2, 1);
    cluster.roles[0].offered = Charge::of(&cpu(2));
    cluster.roles[0].strict_owner = true;
    let on_first = Claimant {
        agents: Some(vec![0]),
        ..claim(1, 2, 1)
    };

    assert_eq!(victim_count(&plan_for(&cluster, &on_first)), 0);
    assert_eq!(victim_count(&plan_for(&cluster, &claim(1, 2, 1))), 1);
    cluster.roles[1].offered = Charge::of(&cpu(2));
    assert_eq!(victim_count(&plan_for(&cluster, &claim(1, 2, 1))), 0);
}

/// The role owns one task, and a run that ends anyway frees enough for it.
#[test]
fn ending_runs_spare_victims() {
    let mut cluster = cluster(&[3, 0], &[3, 4]);
    run(&mut cluster, 1, 0, 3, 1);
    run(&mut cluster, 1, 1, 1, 4);
    cluster.units[0].leaving = true;
    cluster.agents[0].ending.push(Ending {
        is_victim: false,
        within: 5,
        resources: cpu(3),
    });
    let wanted = Claimant {
        grace: 10,
        ..claim(0, 3, 2)
    };

    let plan = plan_for(&cluster, &wanted).expect("a place");

    assert_eq!((plan.victims, plan.tasks, plan.ready), (vec![], 1, 5));
}

#[test]
fn elastic_gang_loses_one_member() {
    let mut cluster = cluster(&[0, 1], &[11]);
    run(&mut cluster, 0, 0, 1, 11);
    bind(&mut cluster, 11, 1);

    assert_eq!(victim_count(&plan_for(&cluster, &claim(1, 1, 1))), 1);
}

#[test]
fn band_preempts_only_for_gang_minimum() {
    let mut cluster = cluster(&[0, 0], &[4]);
    run(&mut cluster, 0, 0, 1, 4);

    assert_eq!(
        victim_count(&plan_for(&cluster, &urgent(claim(1, 1, 1)))),
        1
    );

    let elastic = Claimant {
        band: Band::Spill,
        ..claim(1, 1, 3)
    };
    assert_eq!(victim_count(&plan_for(&cluster, &elastic)), 0);
}

#[test]
fn band_respects_guarantees() {
    let mut cluster = cluster(&[0, 2], &[12]);
    run(&mut cluster, 0, 0, 7, 1);
    run(&mut cluster, 1, 0, 1, 1);
    run(&mut cluster, 1, 0, 3, 1);
    cluster.units[0].band = Band::Production;

    // Preempting the small one too would free 5, but its owner would reclaim it.
    assert_eq!(
        victim_count(&plan_for(&cluster, &urgent(claim(0, 5, 1)))),
        0
    );
    // Its owner would be left with 1 of 2, and the urgent one owns nothing.
    assert_eq!(
        victim_count(&plan_for(&cluster, &urgent(claim(0, 4, 1)))),
        0
    );
    cluster.roles[1].guarantee = Charge::of(&cpu(1));
    assert_eq!(
        victim_count(&plan_for(&cluster, &urgent(claim(0, 4, 1)))),
        1
    );
}

#[test]
fn full_role_preempts_own_lower_bands() {
    let mut cluster = cluster(&[4, 4], &[8]);
    run(&mut cluster, 0, 0, 1, 4);
    run(&mut cluster, 1, 0, 1, 4);

    let plan = plan_for(&cluster, &urgent(claim(0, 2, 1))).expect("a plan");

    assert_eq!((plan.rule, plan.victims.len()), (Some(Cause::R0), 2));
    assert!(plan.victims.iter().all(|unit| *unit < 4), "{plan:?}");
}

#[test]
fn idle_capacity_avoids_preemption() {
    let mut cluster = cluster(&[0, 2], &[2, 2]);
    run(&mut cluster, 0, 0, 1, 2);

    let plan = plan_for(&cluster, &claim(1, 2, 1)).expect("a place");

    assert_eq!((plan.rule, plan.places[0].agent), (None, 1));
}

#[test]
fn guarantee_precedes_fair_share() {
    for (capacity, guarantees, targets, moved) in
        [(4, [0, 2], [1, 3], [2, 1]), (8, [2, 2], [4, 4], [2, 2])]
    {
        let mut cluster = with_targets(cluster(&guarantees, &[capacity]), &targets);
        run(
            &mut cluster,
            0,
            0,
            1,
            usize::try_from(capacity).expect("small"),
        );
        let mut planner = Sequence::new(cluster);
        let wanted = |count| claim(1, 1, count);
        let max_tasks = u32::try_from(capacity).expect("small");

        let owed = planner
            .plan(&wanted(max_tasks), Rules::Fair)
            .expect("a plan");
        let fair = planner.plan(&wanted(max_tasks - owed.tasks), Rules::Fair);
        let fair = fair.expect("a plan");
        let more = planner.plan(&wanted(1), Rules::Fair);

        assert_eq!((owed.rule, owed.victims.len()), (Some(Cause::R1), moved[0]));
        assert_eq!((fair.rule, fair.victims.len()), (Some(Cause::R2), moved[1]));
        assert_eq!(victim_count(&more), 0);
    }
}

#[test]
fn unmanaged_kind_does_not_block() {
    let mut cluster = cluster(&[0, 2], &[2]);
    let with_memory = |cpu: u64, memory: u64| Resources {
        cpu: MilliCpu(cpu),
        memory: Bytes(memory),
        ..Resources::default()
    };
    cluster.agents[0].free = with_memory(2, 2);
    start(&mut cluster, 0, 0, with_memory(1, 1));
    start(&mut cluster, 0, 0, with_memory(1, 1));
    let mut wanted = claim(1, 1, 2);
    wanted.shape.memory = Bytes(1);
    assert_eq!(victim_count(&plan_for(&cluster, &wanted)), 2);

    wanted.shape.cpu = MilliCpu(0);
    let refused = plan_for(&cluster, &wanted);
    assert!(matches!(refused, Err(NoPlan::NotEntitled)), "{refused:?}");
}

/// A role that exceeds its guarantee in one kind yields that kind, whatever it holds of others. The
/// claimant is checked only in the kinds that are short.
#[test]
fn only_short_kinds_count() {
    let numbers = |gpus: u64, cpu: u64| -> Charge {
        [(device("gpu"), gpus * 1000), (Kind::Cpu, cpu)]
            .into_iter()
            .collect()
    };
    let role = |guarantee: Charge| Role {
        target: guarantee.clone(),
        guarantee,
        ..Role::default()
    };
    let mut cluster = cluster(&[], &[]);
    cluster.roles = vec![role(numbers(2, 8)), role(numbers(2, 2))];
    let mut free = gpus("a", 0, 4);
    free.cpu = MilliCpu(10);
    cluster.agents = vec![Agent {
        free,
        ..Agent::default()
    }];
    for number in 0..4 {
        start(&mut cluster, 0, 0, gpus("a", number, 1));
    }
    run(&mut cluster, 0, 0, 2, 1);
    // The claimant is over its guarantee in CPU, of which there is enough.
    run(&mut cluster, 1, 0, 3, 1);
    let mut wanted = claim_gpus(1, "gpu", 1);
    wanted.shape.cpu = MilliCpu(1);

    let plan = plan_for(&cluster, &wanted).expect("a plan");

    assert_eq!((plan.rule, plan.victims.len()), (Some(Cause::R1), 1));
}

#[test]
fn preempts_for_numa_alignment() {
    let core = |cpu: u32| Core {
        threads: [cpu].into_iter().collect(),
        node: Some(cpu / 4),
        ..Core::default()
    };
    let named = |cpus: std::ops::Range<u32>| Resources {
        cores: cpus.clone().collect(),
        ..cpu(u64::from(cpus.end - cpus.start) * 1000)
    };
    let mut cluster = cluster(&[0, 3000], &[]);
    cluster.agents = vec![Agent {
        free: named(0..8),
        topology: Some(Arc::new(Topology {
            cores: (0..8).map(core).collect(),
            ..Topology::default()
        })),
        ..Agent::default()
    }];
    for used_cpu in [0, 1, 6, 7] {
        start(&mut cluster, 0, 0, named(used_cpu..used_cpu + 1));
    }
    let mut wanted = claim(1, 0, 1);
    wanted.shape.cores = 3;
    let (level, required) = (Level::Numa, true);
    wanted.shape.layout.align = Some(Align { level, required });

    let plan = plan_for(&cluster, &wanted).expect("a plan");

    assert_eq!(plan.victims.len(), 1, "{plan:?}");
}

#[test]
fn claim_above_limit_preempts_nothing() {
    let mut cluster = cluster(&[3, 0], &[3]);
    cluster.roles[0].limit.insert(Kind::Cpu, 3);
    run(&mut cluster, 1, 0, 1, 2);

    let refused = plan_for(&cluster, &claim(0, 4, 1));
    assert!(matches!(refused, Err(NoPlan::Limit)), "{refused:?}");
    assert_eq!(victim_count(&plan_for(&cluster, &claim(0, 3, 1))), 2);
}

#[test]
fn owner_reclaims_in_full_cluster() {
    let mut cluster = cluster(&[4, 4], &[8]);
    run(&mut cluster, 0, 0, 1, 8);

    assert_eq!(victim_count(&plan_for(&cluster, &claim(1, 1, 4))), 4);
}

#[test]
fn waits_for_runs_ending_within_grace() {
    let mut cluster = cluster(&[0, 2], &[2, 2]);
    run(&mut cluster, 0, 0, 1, 2);
    run(&mut cluster, 0, 1, 1, 2);
    cluster.units[2].leaving = true;
    cluster.units[3].leaving = true;
    cluster.agents[1].ending = vec![Ending {
        is_victim: false,
        within: 900,
        resources: cpu(2),
    }];
    let with_grace = |grace| Claimant {
        grace,
        ..claim(1, 2, 1)
    };

    let plan = plan_for(&cluster, &with_grace(1000)).expect("a place");
    assert_eq!(
        (plan.rule, plan.places[0].agent, plan.ready),
        (None, 1, 900)
    );

    let plan = plan_for(&cluster, &with_grace(800)).expect("a plan");
    assert_eq!((plan.victims, plan.ready), (vec![0, 1], 0));
}

#[test]
fn bands_work_without_quota() {
    let mut cluster = cluster(&[0, 0], &[2]);
    run(&mut cluster, 0, 0, 1, 2);

    assert_eq!(
        victim_count(&plan_for(&cluster, &urgent(claim(1, 1, 1)))),
        1
    );
    assert_eq!(victim_count(&plan_for(&cluster, &claim(1, 1, 1))), 0);
}

#[test]
fn unstartable_gang_preempts_nothing() {
    let mut cluster = with_targets(cluster(&[0, 0, 0], &[60]), &[20, 20, 20]);
    run(&mut cluster, 0, 0, 1, 60);

    let refused = plan_fairly(&cluster, &gang(1, 1, 60), Rules::Starved);
    let moved = plan_fairly(&cluster, &claim(2, 1, 60), Rules::Fair);

    assert_eq!(victim_count(&refused), 0, "{refused:?}");
    assert_eq!(victim_count(&moved), 20);
}

#[test]
fn gang_that_fits_preempts_nothing() {
    let mut cluster = cluster(&[0, 0], &[10]);
    run(&mut cluster, 0, 0, 1, 8);

    let plan = plan_for(&cluster, &urgent(gang(1, 1, 2))).expect("a place");

    assert_eq!((plan.rule, plan.tasks), (None, 2));
}

#[test]
fn gang_is_preempted_on_all_agents() {
    let mut cluster = cluster(&[0, 1], &[1, 1]);
    run(&mut cluster, 0, 0, 1, 1);
    run(&mut cluster, 0, 1, 1, 1);
    bind(&mut cluster, 2, 2);
    let on_the_second = Claimant {
        agents: Some(vec![1]),
        ..claim(1, 1, 1)
    };

    let plan = plan_for(&cluster, &on_the_second).expect("a plan");

    assert_eq!((plan.victims.len(), plan.places[0].agent), (2, 1));
}

#[test]
fn limit_excludes_victims() {
    // The role's units run on one agent, and the free capacity is on the other.
    for sizes in [vec![20], vec![10, 2]] {
        let mut cluster = cluster(&[0], &sizes);
        run(&mut cluster, 0, 0, 1, 10);
        cluster.roles[0].limit.insert(Kind::Cpu, 10);

        let plan = plan_for(&cluster, &urgent(claim(0, 2, 1))).expect("a plan");

        assert_eq!((plan.rule, plan.victims.len()), (Some(Cause::R0), 2));
        let refused = plan_for(&cluster, &claim(0, 2, 1));
        assert!(matches!(refused, Err(NoPlan::Limit)), "{refused:?}");
    }
}

#[test]
fn full_parent_preempts_sibling() {
    let mut cluster = cluster(&[8, 4, 4], &[100]);
    cluster.roles[0].limit.insert(Kind::Cpu, 8);
    cluster.roles[1].parent = Some(0);
    cluster.roles[2].parent = Some(0);
    run(&mut cluster, 1, 0, 1, 8);

    let plan = plan_for(&cluster, &claim(2, 1, 4)).expect("a plan");

    assert_eq!((plan.rule, plan.victims.len()), (Some(Cause::R1), 4));
}

#[test]
fn parent_guarantee_protects_children() {
    let mut cluster = cluster(&[8, 2, 0, 8], &[16]);
    cluster.roles[1].parent = Some(0);
    cluster.roles[2].parent = Some(0);
    run(&mut cluster, 2, 0, 1, 8);
    run(&mut cluster, 3, 0, 1, 7);
    run(&mut cluster, 1, 0, 1, 1);
    cluster.roles[0].guarantee = Charge::of(&cpu(9));

    let refused = plan_for(&cluster, &claim(3, 1, 1));
    assert!(
        matches!(refused, Err(NoPlan::NoShape { .. })),
        "{refused:?}"
    );

    // Inside the department the team that owns takes from the one that borrows.
    assert_eq!(victim_count(&plan_for(&cluster, &claim(1, 1, 1))), 1);
}

#[test]
fn guaranteed_units_are_not_preempted() {
    let mut cluster = cluster(&[50, 50], &[100]);
    run(&mut cluster, 0, 0, 1, 100);
    for (index, unit) in cluster.units.iter_mut().enumerate() {
        // The older half is owned.
        unit.age = if index % 2 == 0 { 1000 } else { 10 };
    }

    let plan = plan_for(&cluster, &claim(1, 1, 50)).expect("a plan");

    assert_eq!(plan.victims.len(), 50);
    assert!(plan.victims.iter().all(|unit| unit % 2 == 1), "{plan:?}");
}

#[test]
fn no_reclaim_protects_owned_units() {
    let mut cluster = cluster(&[1, 1], &[2]);
    run(&mut cluster, 0, 0, 1, 2);
    cluster.units[0].no_reclaim = true;
    let plan = plan_for(&cluster, &claim(1, 1, 1)).expect("a plan");
    assert_eq!(plan.victims, [1]);

    // Beyond the guarantee the mark does not hold.
    cluster.units[1].no_reclaim = true;
    assert_eq!(victim_count(&plan_for(&cluster, &claim(1, 1, 1))), 1);
}

#[test]
fn lowered_limit_preempts_minimum() {
    let mut cluster = cluster(&[0], &[10]);
    run(&mut cluster, 0, 0, 1, 10);
    cluster.gangs = vec![4];
    for unit in &mut cluster.units[..4] {
        unit.gang = Some(0);
    }
    cluster.roles[0].limit.insert(Kind::Cpu, 10);
    assert!(over_limit(&cluster, 0).is_empty());
    cluster.roles[0].limit.insert(Kind::Cpu, 9);
    assert_eq!(over_limit(&cluster, 0), [4], "a single spares the gang");

    // The last single task is chosen first, and spared once the gang must go too.
    cluster.units[4..9]
        .iter_mut()
        .for_each(|unit| unit.band = Band::System);
    cluster.roles[0].limit.insert(Kind::Cpu, 6);
    assert_eq!(over_limit(&cluster, 0), [0, 1, 2, 3]);
}

#[test]
fn gang_plan_is_no_worse_than_reference() {
    let (cluster, claim) = reference::scenario(300, 32, 7);

    let plan = plan_for(&cluster, &claim).expect("a plan");
    let plain = reference::naive(Problem {
        cluster: &cluster,
        claim: &claim,
    });

    assert_eq!(plan.tasks, 32);
    assert!(plan.victims.len() <= plain.expect("a plain plan").len());
}

#[test]
fn moves_units_to_defragment() {
    let small = claim(0, 3, 1).shape;
    let half_full = |is_movable: bool| {
        let mut cluster = with_targets(cluster(&[0], &[8, 8]), &[14]);
        run(&mut cluster, 0, 0, 3, 1);
        run(&mut cluster, 0, 1, 3, 1);
        for unit in &mut cluster.units {
            unit.moves = is_movable.then_some(&small);
        }
        cluster
    };
    let planner = |is_movable| Planner::new(half_full(is_movable)).expect("a cluster");

    let plan = planner(true).move_for(&claim(0, 8, 1)).expect("a plan");

    assert_eq!((plan.rule, plan.victims.len()), (Some(Cause::Move), 1));
    assert_eq!(planner(false).move_for(&claim(0, 8, 1)), None);
    // No move if the task already fits, too little is free in total, or more would move than is
    // gained.
    assert_eq!(planner(true).move_for(&claim(0, 5, 1)), None);
    assert_eq!(planner(true).move_for(&claim(0, 11, 1)), None);
    let mut full = half_full(true);
    full.agents[1].free = cpu(2);
    let full = Planner::new(full).expect("a cluster");
    assert_eq!(
        full.move_for(&claim(0, 7, 1)),
        None,
        "it has no place elsewhere"
    );
}

#[test]
fn rejects_invalid_input() {
    let mut cluster = cluster(&[1], &[1]);
    let nothing = Claimant {
        shape: Shape::default(),
        ..claim(0, 1, 1)
    };
    for wrong in [claim(7, 1, 1), claim(0, 1, 0), nothing, gang(0, 1, 5000)] {
        let refused = plan_for(&cluster, &wrong);
        assert!(matches!(refused, Err(NoPlan::Invalid(_))), "{refused:?}");
    }
    run(&mut cluster, 0, 0, 1, 1);
    cluster.units[0].agent = 9;
    let refused = plan_for(&cluster, &claim(0, 1, 1));
    assert!(matches!(refused, Err(NoPlan::Invalid(_))), "{refused:?}");
}
