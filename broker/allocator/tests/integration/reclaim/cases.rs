//! Preemption failures that users of other schedulers have reported. Each test is named after the
//! correct outcome, and its comment gives the case number.

use std::sync::Arc;

use mete_allocator::reclaim::{
    Agent, Claimant, Ending, NoPlan, Planner, Problem, Role, Rules, over_limit, reference,
};
use mete_model::quota::{Band, Cause, Charge, Kind};
use mete_model::topology::Core;
use mete_model::{Align, Bytes, Level, MilliCpu, Resources, Shape, Topology};

use crate::reclaim::world::{
    ask, ask_fairly, bind, claim, claim_gpus, cluster, device, gang, gpus, run, start, taken,
    urgent, with_targets,
};
use crate::support::cpu;

/// Case 15.
#[test]
fn roles_without_weight_do_not_take_from_each_other() {
    let mut cluster = with_targets(cluster(&[0, 0], &[8]), &[4, 4]);
    run(&mut cluster, 0, 0, 8, 1);

    let answer = ask_fairly(&cluster, &claim(1, 8, 1), Rules::Starved);

    assert_eq!(taken(&answer), 0, "{answer:?}");
}

/// Case 17.
#[test]
fn one_unit_is_owed_however_large_the_borrower_is() {
    let mut cluster = cluster(&[1, 0], &[10_000_000]);
    run(&mut cluster, 1, 0, 9_999_999, 1);
    run(&mut cluster, 1, 0, 1, 1);

    let plan = ask(&cluster, &claim(0, 1, 1)).expect("a plan");

    assert_eq!(plan.victims, [1]);
}

/// Case 19.
#[test]
fn a_role_without_weight_keeps_what_it_is_guaranteed() {
    let mut cluster = cluster(&[1, 0], &[1]);
    run(&mut cluster, 0, 0, 1, 1);

    let answer = ask_fairly(&cluster, &claim(1, 1, 1), Rules::Starved);

    assert_eq!(taken(&answer), 0, "{answer:?}");
}

/// Case 39.
#[test]
fn fairness_does_not_take_back_what_a_higher_band_took() {
    let mut cluster = with_targets(cluster(&[0, 0], &[4]), &[2, 2]);
    run(&mut cluster, 1, 0, 1, 4);
    let plan = ask(&cluster, &urgent(claim(0, 1, 4))).expect("a plan");
    assert_eq!((plan.rule, plan.victims.len()), (Some(Cause::R0), 4));

    let mut after = with_targets(crate::reclaim::world::cluster(&[0, 0], &[4]), &[2, 2]);
    run(&mut after, 0, 0, 1, 4);
    after
        .units
        .iter_mut()
        .for_each(|unit| unit.band = Band::Production);
    let answer = ask_fairly(&after, &claim(1, 1, 2), Rules::Starved);

    assert_eq!(taken(&answer), 0, "{answer:?}");
}

/// Case 41.
#[test]
fn large_tasks_end_up_evenly_shared() {
    let mut cluster = with_targets(cluster(&[0, 0], &[7; 4]), &[14, 14]);
    (0..4).for_each(|agent| run(&mut cluster, 0, agent, 7, 1));
    let wanted = claim(1, 7, 5);

    assert_eq!(taken(&ask_fairly(&cluster, &wanted, Rules::Fair)), 2);
    assert_eq!(taken(&ask(&cluster, &wanted)), 0);
}

/// Case 43.
#[test]
fn two_owners_are_served_in_one_round_and_then_all_is_still() {
    let mut cluster = cluster(&[10, 10, 10], &[30]);
    run(&mut cluster, 0, 0, 1, 30);
    let mut planner = Planner::new(cluster).expect("a cluster");

    let mut moved = 0;
    for role in [1, 2, 1, 2] {
        if let Ok(plan) = planner.plan(&claim(role, 1, 10), Rules::Starved) {
            moved += plan.victims.len();
            planner.book(role, &plan);
        }
    }

    assert_eq!(moved, 20);
}

#[test]
fn what_is_on_offer_counts_for_who_asks_and_not_for_who_gives() {
    let mut cluster = cluster(&[2, 2, 0], &[2, 2]);
    run(&mut cluster, 0, 0, 2, 1);
    run(&mut cluster, 2, 1, 2, 1);
    cluster.roles[0].offered = Charge::of(&cpu(2));
    cluster.roles[0].strict_owner = true;
    let on_first = Claimant {
        agents: Some(vec![0]),
        ..claim(1, 2, 1)
    };

    assert_eq!(taken(&ask(&cluster, &on_first)), 0);
    assert_eq!(taken(&ask(&cluster, &claim(1, 2, 1))), 1);
    cluster.roles[1].offered = Charge::of(&cpu(2));
    assert_eq!(taken(&ask(&cluster, &claim(1, 2, 1))), 0);
}

/// Its role owns one task, and something that ends anyway makes room for it.
#[test]
fn nobody_leaves_in_vain_beside_what_ends_anyway() {
    let mut cluster = cluster(&[3, 0], &[3, 4]);
    run(&mut cluster, 1, 0, 3, 1);
    run(&mut cluster, 1, 1, 1, 4);
    cluster.units[0].leaving = true;
    cluster.agents[0].ending.push(Ending {
        within: 5,
        resources: cpu(3),
    });
    let wanted = Claimant {
        grace: 10,
        ..claim(0, 3, 2)
    };

    let plan = ask(&cluster, &wanted).expect("a place");

    assert_eq!((plan.victims, plan.tasks, plan.ready), (vec![], 1, 5));
}

/// Case 45.
#[test]
fn a_gang_gives_one_member_where_one_is_needed() {
    let mut cluster = cluster(&[0, 1], &[11]);
    run(&mut cluster, 0, 0, 1, 11);
    bind(&mut cluster, 11, 1);

    assert_eq!(taken(&ask(&cluster, &claim(1, 1, 1))), 1);
}

/// Case 47.
#[test]
fn a_band_takes_for_the_minimum_of_a_gang_only() {
    let mut cluster = cluster(&[0, 0], &[4]);
    run(&mut cluster, 0, 0, 1, 4);

    assert_eq!(taken(&ask(&cluster, &urgent(claim(1, 1, 1)))), 1);

    let elastic = Claimant {
        band: Band::Spill,
        ..claim(1, 1, 3)
    };
    assert_eq!(taken(&ask(&cluster, &elastic)), 0);
}

#[test]
fn a_band_takes_nothing_that_its_owner_could_claim_back() {
    let mut cluster = cluster(&[0, 2], &[12]);
    run(&mut cluster, 0, 0, 7, 1);
    run(&mut cluster, 1, 0, 1, 1);
    run(&mut cluster, 1, 0, 3, 1);
    cluster.units[0].band = Band::Production;

    // With the small one as well there would be room for 5; its owner would take it back.
    assert_eq!(taken(&ask(&cluster, &urgent(claim(0, 5, 1)))), 0);
    // Its owner would be left with 1 of 2, and the urgent one owns nothing.
    assert_eq!(taken(&ask(&cluster, &urgent(claim(0, 4, 1)))), 0);
    cluster.roles[1].guarantee = Charge::of(&cpu(1));
    assert_eq!(taken(&ask(&cluster, &urgent(claim(0, 4, 1)))), 1);
}

/// Case 49.
#[test]
fn a_full_role_gives_up_its_own_lower_bands_for_its_urgent_claim() {
    let mut cluster = cluster(&[4, 4], &[8]);
    run(&mut cluster, 0, 0, 1, 4);
    run(&mut cluster, 1, 0, 1, 4);

    let plan = ask(&cluster, &urgent(claim(0, 2, 1))).expect("a plan");

    assert_eq!((plan.rule, plan.victims.len()), (Some(Cause::R0), 2));
    assert!(plan.victims.iter().all(|unit| *unit < 4), "{plan:?}");
}

/// Case 51.
#[test]
fn idle_room_elsewhere_costs_nobody_anything() {
    let mut cluster = cluster(&[0, 2], &[2, 2]);
    run(&mut cluster, 0, 0, 1, 2);

    let plan = ask(&cluster, &claim(1, 2, 1)).expect("a place");

    assert_eq!((plan.rule, plan.places[0].agent), (None, 1));
}

/// Cases 59 and 73.
#[test]
fn the_guarantee_comes_back_first_and_then_the_fair_part() {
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
        let mut planner = Planner::new(cluster).expect("a cluster");
        let wanted = |count| claim(1, 1, count);
        let most = u32::try_from(capacity).expect("small");

        let owed = planner.plan(&wanted(most), Rules::Fair).expect("a plan");
        planner.book(1, &owed);
        let fair = planner.plan(&wanted(most - owed.tasks), Rules::Fair);
        let fair = fair.expect("a plan");
        planner.book(1, &fair);
        let more = planner.plan(&wanted(1), Rules::Fair);

        assert_eq!((owed.rule, owed.victims.len()), (Some(Cause::R1), moved[0]));
        assert_eq!((fair.rule, fair.victims.len()), (Some(Cause::R2), moved[1]));
        assert_eq!(taken(&more), 0);
    }
}

/// Case 61.
#[test]
fn a_kind_that_nobody_manages_stops_nothing() {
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
    assert_eq!(taken(&ask(&cluster, &wanted)), 2);

    wanted.shape.cpu = MilliCpu(0);
    let refused = ask(&cluster, &wanted);
    assert!(
        matches!(refused, Err(NoPlan::Unmanaged(Kind::Memory))),
        "{refused:?}"
    );
}

/// Cases 63 and 65: who is over in one kind gives that one, whatever it has of others; and who asks
/// is judged in what is short.
#[test]
fn only_what_is_short_is_judged() {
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
    cluster.managed.insert(device("gpu"));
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

    let plan = ask(&cluster, &wanted).expect("a plan");

    assert_eq!((plan.rule, plan.victims.len()), (Some(Cause::R1), 1));
}

#[test]
fn who_leaves_makes_room_in_one_place_though_enough_is_free_in_sum() {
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
    for taken in [0, 1, 6, 7] {
        start(&mut cluster, 0, 0, named(taken..taken + 1));
    }
    let mut wanted = claim(1, 0, 1);
    wanted.shape.cores = 3;
    let (level, required) = (Level::Numa, true);
    wanted.shape.layout.align = Some(Align { level, required });

    let plan = ask(&cluster, &wanted).expect("a plan");

    assert_eq!(plan.victims.len(), 1, "{plan:?}");
}

/// Case 67.
#[test]
fn a_claim_beyond_the_limit_takes_nothing_and_the_next_does() {
    let mut cluster = cluster(&[3, 0], &[3]);
    cluster.roles[0].limit.insert(Kind::Cpu, 3);
    run(&mut cluster, 1, 0, 1, 2);

    let refused = ask(&cluster, &claim(0, 4, 1));
    assert!(matches!(refused, Err(NoPlan::Limit(_))), "{refused:?}");
    assert_eq!(taken(&ask(&cluster, &claim(0, 3, 1))), 2);
}

/// Case 69.
#[test]
fn nothing_needs_to_be_idle_before_an_owner_takes_back() {
    let mut cluster = cluster(&[4, 4], &[8]);
    run(&mut cluster, 0, 0, 1, 8);

    assert_eq!(taken(&ask(&cluster, &claim(1, 1, 4))), 4);
}

/// Case 71.
#[test]
fn what_ends_by_itself_in_time_is_waited_for() {
    let mut cluster = cluster(&[0, 2], &[2, 2]);
    run(&mut cluster, 0, 0, 1, 2);
    run(&mut cluster, 0, 1, 1, 2);
    cluster.units[2].leaving = true;
    cluster.units[3].leaving = true;
    cluster.agents[1].ending = vec![Ending {
        within: 900,
        resources: cpu(2),
    }];
    let patient = |grace| Claimant {
        grace,
        ..claim(1, 2, 1)
    };

    let plan = ask(&cluster, &patient(1000)).expect("a place");
    assert_eq!(
        (plan.rule, plan.places[0].agent, plan.ready),
        (None, 1, 900)
    );

    let plan = ask(&cluster, &patient(800)).expect("a plan");
    assert_eq!((plan.victims, plan.ready), (vec![0, 1], 0));
}

/// Case 75.
#[test]
fn bands_need_no_other_setting() {
    let mut cluster = cluster(&[0, 0], &[2]);
    cluster.managed.clear();
    run(&mut cluster, 0, 0, 1, 2);

    assert_eq!(taken(&ask(&cluster, &urgent(claim(1, 1, 1)))), 1);
    assert_eq!(taken(&ask(&cluster, &claim(1, 1, 1))), 0);
}

/// Case 91.
#[test]
fn a_gang_that_could_not_start_takes_nothing() {
    let mut cluster = with_targets(cluster(&[0, 0, 0], &[60]), &[20, 20, 20]);
    run(&mut cluster, 0, 0, 1, 60);

    let refused = ask_fairly(&cluster, &gang(1, 1, 60), Rules::Starved);
    let moved = ask_fairly(&cluster, &claim(2, 1, 60), Rules::Fair);

    assert_eq!(taken(&refused), 0, "{refused:?}");
    assert_eq!(taken(&moved), 20);
}

/// Case 109.
#[test]
fn a_gang_that_can_start_small_takes_nothing() {
    let mut cluster = cluster(&[0, 0], &[10]);
    run(&mut cluster, 0, 0, 1, 8);

    let plan = ask(&cluster, &urgent(gang(1, 1, 2))).expect("a place");

    assert_eq!((plan.rule, plan.tasks), (None, 2));
}

/// Case 133.
#[test]
fn a_gang_on_two_agents_is_released_on_both() {
    let mut cluster = cluster(&[0, 1], &[1, 1]);
    run(&mut cluster, 0, 0, 1, 1);
    run(&mut cluster, 0, 1, 1, 1);
    bind(&mut cluster, 2, 2);
    let on_the_second = Claimant {
        agents: Some(vec![1]),
        ..claim(1, 1, 1)
    };

    let plan = ask(&cluster, &on_the_second).expect("a plan");

    assert_eq!((plan.victims.len(), plan.places[0].agent), (2, 1));
}

/// Case 137.
#[test]
fn a_limit_does_not_count_the_victims() {
    // The role's units stand on one agent, the room is on the other.
    for sizes in [vec![20], vec![10, 2]] {
        let mut cluster = cluster(&[0], &sizes);
        run(&mut cluster, 0, 0, 1, 10);
        cluster.roles[0].limit.insert(Kind::Cpu, 10);

        let plan = ask(&cluster, &urgent(claim(0, 2, 1))).expect("a plan");

        assert_eq!((plan.rule, plan.victims.len()), (Some(Cause::R0), 2));
        let refused = ask(&cluster, &claim(0, 2, 1));
        assert!(matches!(refused, Err(NoPlan::Limit(_))), "{refused:?}");
    }
}

#[test]
fn a_team_takes_from_its_neighbour_when_their_department_is_full() {
    let mut cluster = cluster(&[8, 4, 4], &[100]);
    cluster.roles[0].limit.insert(Kind::Cpu, 8);
    cluster.roles[1].parent = Some(0);
    cluster.roles[2].parent = Some(0);
    run(&mut cluster, 1, 0, 1, 8);

    let plan = ask(&cluster, &claim(2, 1, 4)).expect("a plan");

    assert_eq!((plan.rule, plan.victims.len()), (Some(Cause::R1), 4));
}

#[test]
fn a_department_inside_its_guarantee_is_not_robbed_through_a_team() {
    let mut cluster = cluster(&[8, 2, 0, 8], &[16]);
    cluster.roles[1].parent = Some(0);
    cluster.roles[2].parent = Some(0);
    run(&mut cluster, 2, 0, 1, 8);
    run(&mut cluster, 3, 0, 1, 7);
    run(&mut cluster, 1, 0, 1, 1);
    cluster.roles[0].guarantee = Charge::of(&cpu(9));

    let refused = ask(&cluster, &claim(3, 1, 1));
    assert!(
        matches!(refused, Err(NoPlan::NoShape { .. })),
        "{refused:?}"
    );

    // Inside the department the team that owns takes from the one that borrows.
    assert_eq!(taken(&ask(&cluster, &claim(1, 1, 1))), 1);
}

/// Case 21 of the broker's own list.
#[test]
fn nothing_inside_a_guarantee_is_touched() {
    let mut cluster = cluster(&[50, 50], &[100]);
    run(&mut cluster, 0, 0, 1, 100);
    for (place, unit) in cluster.units.iter_mut().enumerate() {
        // The older half is owned.
        unit.age = if place % 2 == 0 { 1000 } else { 10 };
    }

    let plan = ask(&cluster, &claim(1, 1, 50)).expect("a plan");

    assert_eq!(plan.victims.len(), 50);
    assert!(plan.victims.iter().all(|unit| unit % 2 == 1), "{plan:?}");
}

#[test]
fn owned_units_that_are_marked_stay() {
    let mut cluster = cluster(&[1, 1], &[2]);
    run(&mut cluster, 0, 0, 1, 2);
    cluster.units[0].no_reclaim = true;
    let plan = ask(&cluster, &claim(1, 1, 1)).expect("a plan");
    assert_eq!(plan.victims, [1]);

    // Beyond the guarantee the mark does not hold.
    cluster.units[1].no_reclaim = true;
    assert_eq!(taken(&ask(&cluster, &claim(1, 1, 1))), 1);
}

#[test]
fn a_lowered_limit_takes_no_more_than_it_must() {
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

    // The last single goes first, and comes back when the gang had to go as well.
    cluster.units[4..9]
        .iter_mut()
        .for_each(|unit| unit.band = Band::System);
    cluster.roles[0].limit.insert(Kind::Cpu, 6);
    assert_eq!(over_limit(&cluster, 0), [0, 1, 2, 3]);
}

#[test]
fn a_gang_in_a_large_cluster_takes_no_more_than_the_plain_planner() {
    let (cluster, claim) = reference::scenario(300, 32, 7);

    let plan = ask(&cluster, &claim).expect("a plan");
    let plain = reference::naive(Problem {
        cluster: &cluster,
        claim: &claim,
    });

    assert_eq!(plan.tasks, 32);
    assert!(plan.victims.len() <= plain.expect("a plain plan").len());
}

#[test]
fn units_that_may_begin_elsewhere_make_room_where_what_is_idle_would_do_in_sum() {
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
    // There is room already, there is too little in sum, or more would move than is gained.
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
fn names_that_are_not_there_are_refused() {
    let mut cluster = cluster(&[1], &[1]);
    let nothing = Claimant {
        shape: Shape::default(),
        ..claim(0, 1, 1)
    };
    for wrong in [claim(7, 1, 1), claim(0, 1, 0), nothing, gang(0, 1, 5000)] {
        let refused = ask(&cluster, &wrong);
        assert!(matches!(refused, Err(NoPlan::Invalid(_))), "{refused:?}");
    }
    run(&mut cluster, 0, 0, 1, 1);
    cluster.units[0].agent = 9;
    let refused = ask(&cluster, &claim(0, 1, 1));
    assert!(matches!(refused, Err(NoPlan::Invalid(_))), "{refused:?}");
}
