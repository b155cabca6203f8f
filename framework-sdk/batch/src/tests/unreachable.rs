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
            queue.mark_lost(&[run], NOW);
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
fn overdue_job_is_final() {
    let (mut queue, name) = queue_with("", 0);
    let run = start(&mut queue, &name).expect("it is ready");
    queue.update(
        &ended(&run, TaskPhase::Lost, Some(Code::TimeLimit), None),
        NOW,
    );
    assert_eq!(state(&queue, &name), wire::JobState::NodeFail);
}
