//! Runs Open MPI and MPICH on a job's nodes. Their daemons start through `mete batch remote`, so
//! every rank runs in its own element's cgroups.

use std::path::Path;
use std::process::Command;

use crate::support::trio::Trio;
use crate::support::{DEADLINE, Site, holds, within};

const RING: &str = "framework-sdk/batch/examples/mpi/ring.c";

/// Compiles an MPI program. Reports a skip if the compiler is missing.
fn compile(site: &Site, compiler: &str, file: &str) -> Option<String> {
    let (program, source) = (site.arg("work/ring"), Path::new(env!("CARGO_MANIFEST_DIR")));
    let result = Command::new(compiler)
        .args(["-o", &program])
        .arg(source.join(file))
        .status();
    match result {
        Ok(status) => assert!(status.success(), "{compiler} does not take the example"),
        Err(error) => {
            mete_test_support::skip(format!(
                "MPI: {compiler}: {error}; cargo xtask setup brings it"
            ));
            return None;
        }
    }
    Some(program)
}

/// Four ranks on two nodes pass a number around a ring and sum it.
fn ring(compiler: &str, launcher: &str, keeps_variables: bool) {
    let mut site = Site::new();
    let Some(program) = compile(&site, compiler, RING) else {
        return;
    };
    site.start_master();
    for name in ["n1", "n2"] {
        site.start_agent(name, &["--share", "500m,1GiB"]);
    }
    site.start_batch();
    let shape = [
        "run",
        "--gang",
        "4",
        "--launcher",
        "--cpus",
        "200m",
        "--memory",
        "400MiB",
    ];
    // Open MPI refuses to run as root without these.
    let root = [
        "OMPI_ALLOW_RUN_AS_ROOT=1",
        "OMPI_ALLOW_RUN_AS_ROOT_CONFIRM=1",
    ];
    let root = ["--env", root[0], "--env", root[1]];
    // Each rank prints the task that it runs in; the variable comes from its element.
    let script = format!("echo rank of $METE_TASK; exec {program}");
    let command = ["--", launcher, "sh", "-c", &script];
    let answer = site.mete(&[&shape[..], &root, &command].concat());
    let output = answer.done();
    assert!(output.contains("ring of 4, sum 6"), "{answer}");
    for rank in (0..4).filter(|_| keeps_variables) {
        let line = format!("/{rank}\n");
        assert!(
            answer.stdout.contains(&line),
            "rank {rank} ran elsewhere: {answer}"
        );
    }
}

#[test]
fn open_mpi_ring() {
    ring("mpicc.openmpi", "mpirun.openmpi", true);
}

#[test]
fn mpich_ring() {
    // MPICH gives all ranks the first rank's variables.
    ring("mpicc.mpich", "mpirun.mpich", false);
}

/// Waits until the ranks have made exactly these steps together.
fn wait_for_steps(site: &Site, ranks: usize, steps: &[u32]) {
    let sum = ranks * (ranks - 1) / 2;
    let line = |step| format!("step {step}: ring of {ranks}, sum {sum}");
    within(DEADLINE * 3, "the ranks to make a step", || {
        let text = std::fs::read_to_string(site.path("work/steps")).unwrap_or_default();
        holds(text.lines().eq(steps.iter().map(line)), || text.clone())
    });
}

/// Attempt and node of each rank.
fn placements(site: &Site, job: &str) -> Vec<(u64, String)> {
    let shown = site.json(&["batch", "show", job]);
    let ranks = shown.one()["elements_list"].as_array().expect("elements");
    let placement = |rank: &serde_json::Value| {
        Some((rank["attempt"].as_u64()?, rank["node"].as_str()?.to_owned()))
    };
    ranks.iter().filter_map(placement).collect()
}

/// With METE_LONG=1 there are 64 ranks.
#[test]
fn gang_survives_leader_and_agent_loss() {
    let is_long = mete_test_support::is_long();
    let ranks = if is_long { 64 } else { 8 };
    let mut trio = Trio::start(false);
    let site = &mut trio.site;
    let Some(program) = compile(site, "mpicc.openmpi", "tests/e2e/mpi_steps.c") else {
        return;
    };
    let touch = |site: &Site, name: &str| std::fs::write(site.path(name), "").expect("a file");
    // A quarter of the ranks fit on a node; the launcher needs memory for a remote shell to each.
    let (names, memory) = (["n1", "n2", "n3", "n4"], 240);
    let share = format!("320m,{}MiB", memory * ranks / 4);
    for name in names.iter().skip(1) {
        site.start_agent(name, &["--share", &share]);
    }
    site.start_batch();
    let submit = format!(
        "submit --gang {ranks} --launcher --cpus {}m --memory {memory}MiB -- \
         mpirun.openmpi --allow-run-as-root --mca mpi_yield_when_idle 1 {program}",
        1280 / ranks
    );
    let job = site.cli(&submit).done();
    site.wait_for_reason(&job, "INFEASIBLE");
    assert!(site.json(&["task", "list"]).items().is_empty());
    site.start_agent("n1", &["--share", &share]);
    touch(site, "work/step.0");
    wait_for_steps(site, ranks, &[0]);
    let first = placements(site, &job);

    let leader = trio.wait_for_leader();
    trio.kill(leader);
    trio.wait_for_leader_but(leader);
    let site = &mut trio.site;
    site.start_agent("spare", &["--share", &share]);
    touch(site, "work/step.1");
    wait_for_steps(site, ranks, &[0, 1]);
    assert_eq!(placements(site, &job), first);

    // Kill an agent other than the launcher's. Its ranks keep running, unreachable.
    let (_, node) = first.last().expect("ranks");
    let dead = names.iter().find(|name| site.node(name) == *node);
    site.kill(dead.expect("one of ours"));
    site.until_done(&["node", "rm", node, "--yes"]);
    wait_for_steps(site, ranks, &[0, 1, 0, 1]);
    let second = placements(site, &job);
    assert_eq!(second.len(), ranks);
    assert!(
        second
            .iter()
            .all(|(attempt, host)| *attempt == 2 && host != node),
        "{second:?}"
    );
    touch(site, "work/end");
    site.mete(&["batch", "wait", &job]).done();
}
