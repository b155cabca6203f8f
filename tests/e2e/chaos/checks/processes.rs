//! Checks that the task processes on the machines match the runs that the API reports, in both
//! directions.

use std::collections::{BTreeMap, BTreeSet};

/// Identifies a run both in the API and in a process's environment.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct RunKey {
    /// Name of the framework.
    pub(crate) framework: String,
    /// Name of the task.
    pub(crate) task: String,
    pub(crate) attempt: u32,
}

/// The observations of one node.
#[derive(Clone, Debug, Default)]
pub(crate) struct Seen {
    /// The non-terminal runs, according to the masters.
    pub(crate) live: BTreeSet<RunKey>,
    /// The subset of `live` that is running.
    pub(crate) running: BTreeSet<RunKey>,
    /// The running tasks in the agent's ledger.
    pub(crate) ledger: BTreeSet<RunKey>,
    /// Each process's run, from its environment.
    pub(crate) processes: BTreeMap<u32, RunKey>,
}

/// Checks one node while it is idle.
pub(crate) fn check(node: &str, seen: &Seen) -> Result<(), String> {
    let present: BTreeSet<&RunKey> = seen.processes.values().collect();
    if let Some((pid, run)) = seen
        .processes
        .iter()
        .find(|(_, run)| !seen.live.contains(run))
    {
        return Err(format!(
            "{node} has process {pid} of {run:?}, which nobody knows"
        ));
    }
    for run in &seen.running {
        if !present.contains(run) {
            return Err(format!("{run:?} runs on {node}, and has no process there"));
        }
        if !seen.ledger.contains(run) {
            return Err(format!(
                "{run:?} runs, and the agent of {node} does not say so"
            ));
        }
    }
    if let Some(run) = seen.ledger.iter().find(|run| !present.contains(run)) {
        return Err(format!(
            "the agent of {node} says that {run:?} runs: it has no process"
        ));
    }
    Ok(())
}

fn run(task: &str) -> RunKey {
    RunKey {
        framework: "f".to_owned(),
        task: task.to_owned(),
        attempt: 1,
    }
}

fn quiet() -> Seen {
    Seen {
        live: [run("a"), run("b")].into(),
        running: [run("a")].into(),
        ledger: [run("a")].into(),
        // The command and its child.
        processes: [(7, run("a")), (8, run("a"))].into(),
    }
}

#[test]
fn accepts_known_processes() {
    assert_eq!(check("n1", &quiet()), Ok(()));
}

#[test]
fn detects_orphans_and_missing_processes() {
    type Break = fn(&mut Seen);
    let breaks: [(Break, &str); 4] = [
        (
            |seen| drop(seen.processes.insert(9, run("c"))),
            "nobody knows",
        ),
        (|seen| seen.processes.clear(), "no process there"),
        (|seen| seen.ledger.clear(), "does not say so"),
        (|seen| seen.ledger.extend([run("b")]), "it has no process"),
    ];
    for (broken, why) in breaks {
        let mut seen = quiet();
        broken(&mut seen);
        let error = check("n1", &seen).expect_err(why);
        assert!(error.contains(why), "{error}");
    }
}
