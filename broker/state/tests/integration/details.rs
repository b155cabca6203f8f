//! An old log is replayed without the fields that its masters dropped.

use std::sync::Arc;

use mete_model::{StatusDetails, TaskPhase, TaskSpec};
use mete_state::command::Launch;
use mete_state::{Command, IO_LEVEL};

use crate::support::{
    Cluster, admit, agent_id, framework_id, machine, new_framework, report, resources, role,
    run_id, set_role, status, task, unnumbered,
};

type Edit = fn(&mut TaskSpec, &mut StatusDetails);

fn digest(level: u32, edit: Edit) -> u64 {
    let mut task = task(run_id("t#1"), None, resources(1000, 0, "", vec![]));
    let mut status = status(run_id("t#1"), 1, TaskPhase::Failed, None);
    edit(Arc::make_mut(&mut task.spec), &mut status.details);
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
    let edits: [(u32, Edit); 2] = [
        (IO_LEVEL, |task, _| task.io.weight = 50),
        (IO_LEVEL, |_, status| status.stalls = Some(Box::default())),
    ];
    for (first, edit) in edits {
        let is_kept = |level| digest(level, edit) != digest(level, |_, _| ());
        assert!(!is_kept(first - 1) && is_kept(first));
    }
}
