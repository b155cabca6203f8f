//! Tests of the preemption costs that the queue states.

use mete_sdk::PreemptionCost;

use super::*;

fn no_requeue(mut spec: wire::JobSpec) -> wire::JobSpec {
    spec.ends.get_or_insert_default().no_requeue = true;
    spec
}

#[test]
fn follows_the_priority() {
    let (mut queue, name) = queue_with("0-1", 0);
    let run = start(&mut queue, &name).expect("a run");
    let (mut known, cost) = (BTreeMap::new(), PreemptionCost::default().suspendable(true));
    assert_eq!(
        queue.changed_costs(&mut known),
        [(run.clone(), cost.clone())]
    );
    assert!(queue.changed_costs(&mut known).is_empty());
    let change = crate::queue::Alteration::Change(wire::Changes {
        priority: Some(5),
        ..wire::Changes::default()
    });
    queue.alter(&name, &change, false, NOW).expect("a change");
    assert_eq!(queue.changed_costs(&mut known), [(run, cost.priority(5))]);
}

#[test]
fn final_elastic_gang_is_a_group() {
    let gang = wire::JobSpec {
        gang: true,
        gang_min: 2,
        ..spec("0-3", 0)
    };
    for (spec, is_final) in [(gang.clone(), false), (no_requeue(gang), true)] {
        let (queue, name) = queue_for(spec);
        let task = crate::launch::task_spec::task_spec(queue.find(&name).expect("the job"));
        let cost = task.preemption_cost.expect("a cost");
        assert_eq!(
            (cost.protected, cost.group),
            (is_final, is_final.then_some(name))
        );
    }
}

#[test]
fn executor_costs_its_current_task() {
    let (mut queue, session) = queue_for(wire::JobSpec {
        shape: cpu_shape(1000),
        session: Some(wire::Session {
            min: 2,
            max: 2,
            ..wire::Session::default()
        }),
        ..spec("0-1", 0)
    });
    let executors = [0, 1].map(|_| start(&mut queue, &session).expect("a run"));
    let input = crate::job::input::Input::read(b"1\n").expect("a line");
    let tasks = no_requeue(wire::JobSpec {
        name: "tasks".to_owned(),
        in_session: session,
        ..wire::JobSpec::default()
    });
    queue
        .submit_with(tasks, input, String::new(), NOW)
        .expect("a job");
    for executor in &executors {
        queue.update(&began(executor), NOW);
        queue.attach(executor, None, 0, NOW).expect("an executor");
    }
    let orders = queue.dispatch(|_| false, NOW);
    let costs = queue.changed_costs(&mut BTreeMap::new());
    assert_eq!((orders.len(), costs.len()), (1, 2));
    for (run, cost) in costs {
        let is_busy = run == orders[0].0;
        assert_eq!((cost.protected, cost.keeps_work), (is_busy, !is_busy));
    }
}

#[test]
fn no_reclaim_reaches_the_claim() {
    let (queue, name) = queue_for(wire::JobSpec {
        no_reclaim: true,
        ..spec("", 0)
    });
    let claim = crate::launch::demand::wire_claim(queue.find(&name).expect("the job"), 1);
    assert!(claim.terms.is_some_and(|terms| terms.no_reclaim));
}

#[test]
fn saves_and_losses_are_stored() {
    let ((mut queue, name), mut stored) = (queue_with("0-1", 0), BTreeMap::new());
    let saved = |queue: &mut Queue, at| {
        let what = crate::queue::Alteration::Saved;
        queue
            .alter(&format!("{name}/0"), &what, false, Timestamp(at))
            .map_err(|it| it.code)
    };
    assert_eq!(saved(&mut queue, 1), Err(Code::NotReady));
    let runs = [(); 2].map(|()| start(&mut queue, &name).expect("a run"));
    saved(&mut queue, 9_000).expect("it runs");
    let costs = queue.changed_costs(&mut BTreeMap::new());
    assert_eq!(
        Vec::from_iter(costs.iter().map(|it| it.1.saved_at)),
        [Some(Timestamp(9_000)), None]
    );
    let job = |queue: &Queue| {
        let job = queue.find(&name).expect("the job");
        (
            job.attempts.saved_at_ms.len(),
            job.attempts.losses,
            job.attempts.lost_ms,
        )
    };
    assert_eq!(job(&reloaded(&mut stored, &mut queue)), (1, 0, 0));

    for run in &runs {
        let mut update = ended(run, TaskPhase::Running, None, None);
        update.at = Timestamp(2_000);
        queue.update(&update, update.at);
        let mut update = ended(run, TaskPhase::Killed, Some(Code::Evicted), None);
        update.at = Timestamp(10_000);
        queue.update(&update, update.at);
    }
    assert_eq!(
        job(&reloaded(&mut stored, &mut queue)),
        (0, 2, 1_000 + 8_000)
    );
}
