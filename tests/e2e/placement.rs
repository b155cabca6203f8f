//! Jobs under the cluster's settings for topology and for the room that GPUs need.

use std::collections::BTreeSet;

use crate::support::{Site, holds, until};

fn cluster(nodes: &str) -> Site {
    let flags = format!("--nodes=0 {nodes}");
    let site = Site::dev(&Vec::from_iter(flags.split(' ')));
    site.until_done(&["quota", "set", "/", "--grace=0", "--topology=rack"]);
    site
}

/// Three racks of three nodes.
fn racks() -> Site {
    cluster("--fake=9 --fake-size=cpu=2,mem=8GiB --fake-rack-size=3")
}

fn submit(site: &Site, flags: &str) -> String {
    site.cli(&format!("submit {flags} -- sleep 1000")).done()
}

fn start(site: &Site, flags: &str, running: u32) -> String {
    let job = submit(site, flags);
    site.wait_for_job(&job, "running", running);
    job
}

/// Waits for so many running tasks whose names begin alike, and counts their racks.
fn span(site: &Site, name: &str, tasks: usize) -> usize {
    let nodes = site.json(&["node", "list"]);
    until("the tasks to run", || {
        let list = site.json(&["task", "list", "--state=running"]);
        let own = list
            .items()
            .iter()
            .filter(|it| it["task"].as_str().is_some_and(|it| it.starts_with(name)));
        let racks = own.map(|it| {
            nodes
                .find("name", it["node"].as_str().expect("a name"))
                .expect("a node")["labels"]["rack"]
                .to_string()
        });
        let racks = Vec::from_iter(racks);
        holds(racks.len() == tasks, || format!("{:?}", list.items()))?;
        Ok(BTreeSet::from_iter(racks).len())
    })
}

#[test]
fn gangs_take_fewest_racks() {
    let site = racks();
    start(&site, "--cpus=2 --constraint=rack=r1", 1);
    for (flags, tasks, racks) in [
        ("--cpus=1 --spread=node:1", 3, 1),
        ("--cpus=2", 4, 2),
        ("--cpus=2 --together=rack?", 6, 2),
    ] {
        let job = submit(&site, &format!("--name=gang --gang={tasks} {flags}"));
        assert_eq!(span(&site, &job, tasks), racks, "{flags}");
        site.mete(&["batch", "cancel", &job]).done();
        span(&site, &job, 0);
    }
}

#[test]
fn slurm_jobs_take_one_rack() {
    let site = racks();
    start(&site, "--cpus=2 --constraint=rack=r1", 1);
    for (name, size) in [("unequal", "-n5"), ("equal", "-N3")] {
        site.mete(&["slurm", "sbatch", "-J", name, size, "--wrap", "sleep 1000"])
            .done();
        assert_eq!(span(&site, name, 3), 1, "{size}");
    }
}

#[test]
fn switches_bound_the_wait() {
    let site = racks();
    let others = start(&site, "--gang=3 --cpus=2 --spread=rack:1", 3);
    let impatient = submit(&site, "--gang=3 --cpus=2 --switches=1@2s");
    assert_eq!(span(&site, &impatient, 3), 2);
    site.mete(&["batch", "cancel", &impatient]).done();
    let patient = submit(&site, "--gang=3 --cpus=2 --switches=1@1h");
    site.wait_for_reason(&patient, "would span 2 switches");
    site.mete(&["batch", "cancel", &others]).done();
    assert_eq!(span(&site, &patient, 3), 1);
}

#[test]
fn preempting_gang_takes_one_rack() {
    let site = racks();
    start(&site, "--array=1-9 --cpus=2 --band=spill", 9);
    // Equal victims, but for the moments at which they started.
    let job = submit(&site, "--name=gang --gang=3 --cpus=2 --switches=1@1h");
    assert_eq!(span(&site, &job, 3), 1);
}

#[test]
fn switches_preempt_despite_room() {
    let site = racks();
    for rack in 1..=3 {
        start(
            &site,
            &format!("--cpus=2 --band=spill --constraint=rack=r{rack}"),
            1,
        );
    }
    let job = submit(&site, "--name=gang --gang=3 --cpus=2 --switches=1@1h");
    assert_eq!(span(&site, &job, 3), 1);
}

fn gpu_node() -> Site {
    cluster("--fake=1 --fake-size=cpu=8,mem=64GiB,gpu/t4=2")
}

#[test]
fn why_names_stranded_gpus() {
    let site = gpu_node();
    start(&site, "--array=1-8 --cpus=1", 8);
    site.wait_for_reason(
        &submit(&site, "--gpus=1 --cpus=2"),
        "enough GPUs are free on 1 node",
    );
}

#[test]
fn kept_cpus_are_lent() {
    let site = gpu_node();
    site.cli("quota set / --keep-per-gpu cpu=2").done();
    let plain = start(&site, "--array=1-20 --cpus=1 --time=4h", 4);
    site.wait_for_reason(&plain, "kept for free GPUs");
    let head = submit(&site, "--cpus=3 --time=4h --priority=5");
    site.wait_for_reason(&head, "kept for free GPUs");
    start(&site, "--gpus=1 --cpus=2", 1);
    let spill = start(&site, "--array=1-20 --cpus=1 --band=spill", 2);
    start(&site, "--gpus=1 --cpus=2", 1);
    site.wait_for_job(&spill, "suspended", 2);
    assert_eq!(site.job(&plain)["running"], 4);
}

#[test]
fn large_requests_leave_room() {
    let site = gpu_node();
    site.cli("quota set / --keep-per-gpu cpu=2,mem=8GiB").done();
    let advice = site
        .cli("submit --dry-run --gpus=1 --cpus=7 -- true")
        .stdout;
    assert!(
        advice.contains("kept for free GPUs") && advice.contains("at most 6 cpu"),
        "{advice}"
    );
    site.mete(&[
        "slurm",
        "sbatch",
        "-Jall",
        "--mem=0",
        "-G1",
        "--wrap",
        "sleep 1000",
    ])
    .done();
    span(&site, "all", 1);
    start(&site, "--gpus=1 --memory=8GiB", 1);
}

#[test]
fn owners_leave_kept_cpus() {
    let site = gpu_node();
    site.cli("quota set / --keep-per-gpu cpu=2").done();
    site.cli("quota set owner --guarantee cpu=4").done();
    let plain = start(&site, "--array=1-4 --cpus=1", 4);
    let spill = start(&site, "--array=1-4 --cpus=1 --band=spill", 4);
    start(&site, "--role=owner --cpus=1", 1);
    site.wait_for_job(&plain, "suspended", 1);
    let spill = site.job(&spill);
    assert!(spill["running"] == 4 && spill["suspended"] == 0, "{spill}");
}

#[test]
fn bad_settings_are_reported() {
    let site = Site::with_master();
    for (flags, error) in [
        ("/ --topology=rack,rack", "given twice"),
        ("/ --topology=rack=a", "not a label"),
        ("/ --topology=rakc", "no node has the label"),
        ("/ --keep-per-gpu=mem=32", "needs a unit"),
        ("/ --keep-per-gpu=disk=1GiB", "only cpu and mem"),
        ("/ --idle-gpu-warn=31d", "at most"),
        ("batch --idle-gpu-preempt=1h", "only to the root"),
    ] {
        site.cli(&format!("quota set {flags}")).stderr_has(error);
    }
}
