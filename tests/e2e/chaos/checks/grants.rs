//! Checks that no core or other resource of a node is granted twice.

use std::collections::{BTreeMap, BTreeSet};

use crate::support::cpus;

/// A node's resources.
#[derive(Clone, Debug, Default)]
pub(crate) struct Capacity {
    /// Thousandths of a CPU.
    pub(crate) cpu_milli: u64,
    /// Bytes.
    pub(crate) memory: u64,
    /// Logical CPUs by number.
    pub(crate) cores: BTreeSet<u32>,
}

/// A live task's resources.
#[derive(Clone, Debug, Default)]
pub(crate) struct Grant {
    /// Framework, task and attempt.
    pub(crate) run: String,
    pub(crate) agent: String,
    /// Thousandths of a CPU.
    pub(crate) cpu_milli: u64,
    /// Bytes.
    pub(crate) memory: u64,
    /// Exclusive logical CPUs.
    pub(crate) cores: BTreeSet<u32>,
}

/// Checks one snapshot of tasks and nodes.
pub(crate) fn check(nodes: &BTreeMap<String, Capacity>, tasks: &[Grant]) -> Result<(), String> {
    let mut sums: BTreeMap<&str, (u64, u64)> = BTreeMap::new();
    let mut owners: BTreeMap<(&str, u32), &str> = BTreeMap::new();
    for task in tasks {
        let node = nodes.get(&task.agent);
        let node = node.ok_or_else(|| format!("{task:?} is on a node that is not listed"))?;
        let (cpu, memory) = sums.entry(&task.agent).or_default();
        *cpu += task.cpu_milli;
        *memory += task.memory;
        if *cpu > node.cpu_milli || *memory > node.memory {
            let agent = &task.agent;
            return Err(format!(
                "{agent} has {node:?}, and its tasks hold {cpu} milli-CPU and {memory} bytes"
            ));
        }
        for core in &task.cores {
            if !node.cores.contains(core) {
                return Err(format!("{task:?} holds core {core}, which {node:?} lacks"));
            }
            if let Some(other) = owners.insert((&task.agent, *core), &task.run) {
                let (agent, run) = (&task.agent, &task.run);
                return Err(format!(
                    "core {core} of {agent} is held by {other} and by {run}"
                ));
            }
        }
    }
    Ok(())
}

fn node() -> BTreeMap<String, Capacity> {
    let capacity = Capacity {
        cpu_milli: 2_000,
        memory: 100,
        cores: [0, 1].into(),
    };
    [("a".to_owned(), capacity)].into()
}

fn task(run: &str, cpu_milli: u64, memory: u64, cores: &str) -> Grant {
    Grant {
        run: run.to_owned(),
        agent: "a".to_owned(),
        cpu_milli,
        memory,
        cores: cpus(cores),
    }
}

#[test]
fn accepts_disjoint_grants() {
    let tasks = [task("x", 1_000, 50, "0"), task("y", 1_000, 50, "1")];
    assert_eq!(check(&node(), &tasks), Ok(()));
}

#[test]
fn detects_double_grants() {
    let cases = [
        (
            [task("x", 1_000, 0, "0"), task("y", 1_000, 0, "0")],
            "held by x and by y",
        ),
        (
            [task("x", 1_500, 0, ""), task("y", 501, 0, "")],
            "2001 milli-CPU",
        ),
        ([task("x", 0, 50, ""), task("y", 0, 51, "")], "101 bytes"),
        ([task("x", 0, 0, "0"), task("y", 0, 0, "2")], "core 2"),
    ];
    for (tasks, why) in cases {
        let error = check(&node(), &tasks).expect_err(why);
        assert!(error.contains(why), "{error}");
    }
    let stray = Grant::default();
    assert!(
        check(&node(), &[stray]).is_err(),
        "a node that is not there"
    );
}
