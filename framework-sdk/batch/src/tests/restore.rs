//! What the queue takes from the nodes after a restore.

use super::*;
use crate::allocation::run_at;

fn on(node: &str) -> Attempt {
    Attempt {
        node: node.to_owned(),
        ..Attempt::default()
    }
}

#[test]
fn companions_are_recalled() {
    let (mut queue, name) = queue_with("", 0);
    let run = start(&mut queue_with("", 0).0, &name).expect("a run");
    let other = run_at(&run, 1).expect("a companion");
    let killed = ended(&other, TaskPhase::Killed, None, None);
    queue.recall(vec![(on("b"), killed), (on("a"), finished(&run))], NOW);
    assert_eq!(state(&queue, &name), wire::JobState::Completed);
    assert_eq!(queue.find(&name).expect("the job").nodes(), ["a", "b"]);
}
