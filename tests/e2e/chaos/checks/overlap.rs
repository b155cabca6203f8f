//! Checks that a task with `stop_if_silent` never runs at the same time as its replacement.

use std::collections::BTreeMap;

use super::processes::RunKey;

/// A process's run and its replica index.
#[derive(Clone, Debug)]
pub(crate) struct Instance {
    /// The same for a run and its replacement.
    pub(crate) index: String,
    pub(crate) run: RunKey,
}

/// Checks one snapshot of such tasks' processes.
pub(crate) fn check(processes: &BTreeMap<u32, Instance>) -> Result<(), String> {
    let mut by_index: BTreeMap<&str, (u32, &RunKey)> = BTreeMap::new();
    for (pid, instance) in processes {
        let run = &instance.run;
        let (first, other) = *by_index.entry(&instance.index).or_insert((*pid, run));
        if other != run {
            let index = &instance.index;
            return Err(format!(
                "place {index} is taken twice: {other:?} is process {first}, {run:?} is {pid}"
            ));
        }
    }
    Ok(())
}

#[test]
fn detects_overlapping_runs() {
    let instance = |index: &str, task: &str, attempt| Instance {
        index: index.to_owned(),
        run: RunKey {
            framework: "f".to_owned(),
            task: task.to_owned(),
            attempt,
        },
    };
    let once = [
        (1, instance("0", "a", 1)),
        (2, instance("0", "a", 1)),
        (3, instance("1", "b", 1)),
    ];
    assert_eq!(check(&once.into()), Ok(()));
    for other in [instance("0", "b", 1), instance("0", "a", 2)] {
        let twice = [(1, instance("0", "a", 1)), (2, other)];
        assert!(check(&twice.into()).is_err());
    }
}
