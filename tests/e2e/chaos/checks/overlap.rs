//! Checks that a task with `stop_if_silent` never runs at the same time as its replacement.

use std::collections::BTreeMap;

use super::processes::Named;

/// The run of a process, and the place among the tasks of its framework that it has.
#[derive(Clone, Debug)]
pub(crate) struct Placed {
    /// The same for a run and for the one that takes its place.
    pub(crate) place: String,
    /// The run.
    pub(crate) run: Named,
}

/// Judges the processes of such tasks that there were at one moment.
pub(crate) fn check(processes: &BTreeMap<u32, Placed>) -> Result<(), String> {
    let mut places: BTreeMap<&str, (u32, &Named)> = BTreeMap::new();
    for (pid, placed) in processes {
        let run = &placed.run;
        let (first, other) = *places.entry(&placed.place).or_insert((*pid, run));
        if other != run {
            let place = &placed.place;
            return Err(format!(
                "place {place} is taken twice: {other:?} is process {first}, {run:?} is {pid}"
            ));
        }
    }
    Ok(())
}

#[test]
fn two_runs_in_one_place_at_a_time_are_seen() {
    let placed = |place: &str, task: &str, attempt| Placed {
        place: place.to_owned(),
        run: Named {
            framework: "f".to_owned(),
            task: task.to_owned(),
            attempt,
        },
    };
    let once = [
        (1, placed("0", "a", 1)),
        (2, placed("0", "a", 1)),
        (3, placed("1", "b", 1)),
    ];
    assert_eq!(check(&once.into()), Ok(()));
    for other in [placed("0", "b", 1), placed("0", "a", 2)] {
        let twice = [(1, placed("0", "a", 1)), (2, other)];
        assert!(check(&twice.into()).is_err());
    }
}
