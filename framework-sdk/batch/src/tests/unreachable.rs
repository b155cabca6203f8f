//! Tests of elements on unreachable nodes.

use mete_sdk::model::Span;

use super::*;
use crate::queue::{Alteration, LostNodes};

const LATER: Timestamp = Timestamp(NOW.0 + 60_000);

#[test]
fn marked_until_node_returns() {
    let (mut queue, name) = queue_with("0-1", 0);
    let runs = [(); 2].map(|()| start(&mut queue, &name).expect("it is ready"));
    let failed = ended(&runs[0], TaskPhase::Failed, Some(Code::ExitCode), None);
    queue.update(&failed, NOW);
    let reason = |queue: &Queue| queue.find(&name).expect("the job").row().reason;
    let requeue = |queue: &mut Queue| {
        let kills = queue.alter(&name, &Alteration::Requeue, false, NOW);
        kills.map_err(|refused| refused.code)
    };

    runs.iter().for_each(|run| queue.set_unreachable(run, true));
    assert_eq!(reason(&queue), "NODE_UNREACHABLE");
    assert_eq!(requeue(&mut queue), Err(Code::NodeUnreachable));

    runs.iter()
        .for_each(|run| queue.set_unreachable(run, false));
    assert_eq!(reason(&queue), "EXIT_CODE");
    assert_eq!(requeue(&mut queue), Ok(runs[1..].to_vec()));
}

#[test]
fn policy_applies_without_stop_report() {
    for (fail, has_returned) in [(false, false), (false, true), (true, false), (true, true)] {
        let (mut queue, name) = queue_with("", 0);
        let timeout = Some(Span::seconds(60));
        queue.set_lost_nodes(LostNodes { timeout, fail });
        let run = start(&mut queue, &name).expect("it is ready");
        queue.set_unreachable(&run, true);
        if has_returned {
            let stopped = ended(&run, TaskPhase::Killed, Some(Code::OutOfContact), None);
            queue.update(&stopped, NOW);
        } else {
            queue.mark_lost(&[run], NOW, NOW);
        }
        queue.tick(LATER);

        let again = start(&mut queue, &name).map(|run| run.attempt);
        let row = queue.find(&name).expect("the job").row();
        if fail {
            assert_eq!((again, row.state()), (None, wire::JobState::NodeFail));
        } else {
            assert_eq!((again, row.reason.as_str()), (Some(2), ""));
        }
    }
}

#[test]
fn late_result_reaches_job_and_dependant() {
    for fail in [false, true] {
        let (mut queue, name) = queue_with("", 0);
        let timeout = Some(Span::seconds(60));
        queue.set_lost_nodes(LostNodes { timeout, fail });
        let conditions = Some(wire::Conditions {
            dependency: "afterok:1".to_owned(),
            keep_unmet: true,
            ..wire::Conditions::default()
        });
        let dependant = add_job(
            &mut queue,
            wire::JobSpec {
                conditions,
                ..spec("", 0)
            },
        );
        let run = start(&mut queue, &name).expect("it is ready");
        queue.mark_lost(std::slice::from_ref(&run), NOW, LATER);
        queue.tick(LATER);
        assert_eq!(start(&mut queue, &dependant), None);

        queue.update(&finished(&run), LATER);
        queue.tick(LATER);
        let job = queue.find(&name).expect("the job");
        assert_eq!(
            (job.state(), job.attempts.past.len()),
            (wire::JobState::Completed, 0)
        );
        assert!(start(&mut queue, &dependant).is_some());
    }
}

#[test]
fn late_result_spares_next_attempt() {
    let (mut queue, name) = queue_with("", 0);
    let timeout = Some(Span::seconds(60));
    queue.set_lost_nodes(LostNodes {
        timeout,
        fail: false,
    });
    let run = start(&mut queue, &name).expect("it is ready");
    queue.mark_lost(std::slice::from_ref(&run), NOW, NOW);
    queue.tick(LATER);
    let next = start(&mut queue, &name).expect("it is requeued");
    queue.update(&finished(&run), LATER);
    assert!(queue.table().is_running(&next));
}
