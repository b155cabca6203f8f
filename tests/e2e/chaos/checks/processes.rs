//! Checks that the task processes on the machines match the runs that the API reports, in both
//! directions.

use std::collections::{BTreeMap, BTreeSet};

/// A run as the interface names it and as its processes do: framework, task, attempt.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Named {
    /// Name of the framework.
    pub(crate) framework: String,
    /// Name of the task.
    pub(crate) task: String,
    /// Its attempt.
    pub(crate) attempt: u32,
}

/// What was seen of one node.
#[derive(Clone, Debug, Default)]
pub(crate) struct Seen {
    /// Runs that are not over, as the masters say it.
    pub(crate) live: BTreeSet<Named>,
    /// Of those, the ones that run.
    pub(crate) running: BTreeSet<Named>,
    /// Runs that the agent's own ledger calls running.
    pub(crate) ledger: BTreeSet<Named>,
    /// Processes there are, with the run that their environment names.
    pub(crate) processes: BTreeMap<u32, Named>,
}

/// Judges one node at a quiet moment.
pub(crate) fn check(node: &str, seen: &Seen) -> Result<(), String> {
    let there: BTreeSet<&Named> = seen.processes.values().collect();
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
        if !there.contains(run) {
            return Err(format!("{run:?} runs on {node}, and has no process there"));
        }
        if !seen.ledger.contains(run) {
            return Err(format!(
                "{run:?} runs, and the agent of {node} does not say so"
            ));
        }
    }
    if let Some(run) = seen.ledger.iter().find(|run| !there.contains(run)) {
        return Err(format!(
            "the agent of {node} says that {run:?} runs: it has no process"
        ));
    }
    Ok(())
}

fn run(task: &str) -> Named {
    Named {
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
        // The command and what it has started.
        processes: [(7, run("a")), (8, run("a"))].into(),
    }
}

#[test]
fn processes_that_are_known_are_right() {
    assert_eq!(check("n1", &quiet()), Ok(()));
}

#[test]
fn a_process_that_nobody_knows_and_a_run_without_one_are_seen() {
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
        let said = check("n1", &seen).expect_err(why);
        assert!(said.contains(why), "{said}");
    }
}
