//! Masters of older releases drop details when they decode a command.

use std::sync::Arc;

use mete_model::TaskPhase;
use mete_model::details::ExecFailure;
use mete_state::command::Launch;
use mete_state::{Command, DETAILS_LEVEL};

use crate::support::{
    Cluster, admit, agent_id, framework_id, machine, new_framework, report, resources, role,
    run_id, set_role, status, task, unnumbered,
};

fn digest(level: u32, umask: Option<u32>, failure: Option<ExecFailure>) -> u64 {
    let mut task = task(run_id("t#1"), None, resources(1000, 0, "", vec![]));
    Arc::make_mut(&mut task.spec).details.umask = umask;
    let mut status = status(run_id("t#1"), 1, TaskPhase::Failed, None);
    status.details.exec_failure = failure;
    let mut cluster = Cluster::default();
    for command in [
        Command::RaiseLevel { level },
        set_role("a"),
        Command::AdmitAgent(admit(1, machine("b"))),
        Command::Subscribe(new_framework(1, &["a"])),
        Command::Launch(Launch {
            caller: unnumbered(framework_id(1), 1),
            role: role("a"),
            agent: agent_id(1),
            topology_epoch: 1,
            tasks: vec![task],
            each_alone: false,
        }),
        report(agent_id(1), framework_id(1), status),
    ] {
        cluster.step(command).expect("a valid command");
    }
    cluster.restore();
    cluster.state.digest()
}

#[test]
fn kept_only_from_their_level() {
    for (umask, failure) in [(Some(0o77), None), (None, Some(ExecFailure::Setup))] {
        let is_kept = |level| digest(level, umask, failure) != digest(level, None, None);
        assert!(!is_kept(DETAILS_LEVEL - 1) && is_kept(DETAILS_LEVEL));
    }
}
