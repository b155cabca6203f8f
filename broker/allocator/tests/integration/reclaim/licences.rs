//! Tests preemption for cluster-wide counted resources, such as licences.

use std::borrow::Cow;

use mete_model::Counts;
use mete_model::quota::{Charge, CountedName, Kind};

use crate::reclaim::world::{claim, cluster, plan_for, run, start};
use crate::support::cpu;

#[test]
fn finds_licence_holder_among_many_tasks() {
    let name = CountedName::new("matlab").expect("a name");
    let some = |count| [(name.clone(), count)].into_iter().collect::<Counts>();
    let charge = |count| {
        [(Kind::Counted(name.clone()), count)]
            .into_iter()
            .collect::<Charge>()
    };
    let mut cluster = cluster(&[0, 0, 0], &[5000]);
    cluster.counted = [(Kind::Counted(name.clone()), 2)].into();
    let owner = &mut cluster.roles[1];
    owner.guarantee.add(&charge(1));
    owner.target.add(&charge(1));
    // The role holds twice its share. The tasks without licences belong to a role that is entitled
    // to none.
    cluster.roles[0].target.add(&charge(1));
    run(&mut cluster, 2, 0, 1, 3000);
    for _ in 0..2 {
        let index = start(&mut cluster, 0, 0, cpu(1));
        let mut held = cpu(1);
        held.counted = some(1);
        cluster.units[index].resources = Cow::Owned(held);
        cluster.roles[0].used.add(&charge(1));
    }

    let mut wanted = claim(1, 1, 1);
    wanted.shape.counted = some(1);
    let plan = plan_for(&cluster, &wanted).expect("a plan");

    assert_eq!(plan.victims.len(), 1);
    assert!(plan.victims[0] >= 3000, "{plan:?}");
}
