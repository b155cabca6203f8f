//! Job steps on cgroup v2, where a job's script and each step have sibling cgroups.

use super::Cluster;
use crate::support::{holds, until};

/// `tail` keeps a line in memory until it ends.
const SCRIPT: &str = r#"
hog='head -c 300m /dev/zero | tail >/dev/null'
basename "$(cut -d: -f3 /proc/self/cgroup)"
srun sh -c 'basename "$(cut -d: -f3 /proc/self/cgroup)"'
srun --mem=50 sh -c "$hog" 2>/dev/null; echo "own limit $?"
srun sh -c "$hog" 2>/dev/null; echo "job's limit $?"
srun echo still running
"#;

#[test]
#[ignore = "needs the virtual machine"]
fn memory_kill_ends_only_its_step() {
    let Cluster { site, .. } = Cluster::start(Cluster::site(), &[], None);
    let output = site.path("steps.out");
    let path = output.display().to_string();
    let flags = ["--parsable", "--mem=200", "-o", &path, "--wrap", SCRIPT];
    site.mete(&[&["slurm", "sbatch"][..], &flags].concat())
        .done();
    // A deadline for each line, because emulation is slow.
    let printed = || std::fs::read_to_string(&output).unwrap_or_default();
    for count in 1..=5 {
        until(&format!("{count} lines of output"), || {
            holds(printed().lines().count() >= count, printed)
        });
    }
    assert_eq!(site.cli("batch wait 1").code, 1);
    assert_eq!(
        printed(),
        "main\nstep-1\nown limit 1\njob's limit 1\nstill running\n"
    );
    let states = site
        .cli("slurm sacct -nP -o State -j 1.0,1.1,1.2,1.3")
        .done();
    assert_eq!(
        Vec::from_iter(states.lines().rev().take(4)),
        ["COMPLETED", "OUT_OF_MEMORY", "OUT_OF_MEMORY", "COMPLETED"]
    );
}
