//! Idle GPUs: the list, the metrics, usage reports, the warning and preemption.

use super::*;

/// An owner of GPUs 0 and 1, with a job on each. Only the first is busy.
fn holders(policy: &str) -> Option<(Site, GpuNode, [String; 2])> {
    let (mut site, node) = cluster()?;
    site.kill("batch");
    site.spawn("batch", &["batch", "start", "--all-roles"]);
    site.wait_for_batch();
    node.set("0.util", 90);
    site.start_agent("n1", &["--gpus=0,1"]);
    site.cli(&format!("quota set / {policy}")).done();
    site.cli("quota set batch --guarantee gpu=2").done();
    let jobs = ["0", "1"].map(|index| hold(&site, index));
    site.wait_for_reason(&jobs[1], "GPU_IDLE");
    Some((site, node, jobs))
}

fn waiter(site: &Site) -> String {
    site.cli("submit --role=dev --cpus=0.1 --gpus=1 --array=0-1 -- sleep 1000")
        .done()
}

fn shows(site: &Site, line: &str, text: &str) {
    until(text, || {
        let output = site.cli(line).stdout;
        holds(output.contains(text), || output.clone())
    });
}

#[test]
fn idle_gpus_are_reported() {
    let Some((mut site, _node, [busy, idle])) = holders("--idle-gpu-warn=2s") else {
        return;
    };
    shows(
        &site,
        &format!("batch show {idle}"),
        "idle for more than 2s",
    );
    site.restart("batch");
    shows(&site, &format!("batch show {idle}"), "its GPUs are idle");
    let (state, listen) = (site.arg("master"), site.address().to_owned());
    let metrics = format!("127.0.0.1:{}", crate::support::free_port());
    site.kill("master");
    site.spawn(
        "master",
        &[
            "master",
            "start",
            "--state-dir",
            &state,
            "--listen",
            &listen,
            "--metrics",
            &metrics,
        ],
    );
    shows(&site, "node gpus --idle=2s", "(warned)");
    let all = site.json(&["node", "gpus"]);
    assert_eq!(all.texts("holder"), [&busy, &idle]);
    assert_eq!(all.texts("state"), ["busy", "idle"]);
    assert_eq!(
        site.json(&["node", "gpus", "--idle=1s"]).one()["name"],
        uuid(1)
    );

    let url = format!("http://{metrics}/metrics");
    let page = std::process::Command::new("curl")
        .args(["-s", "--noproxy", "*", &url])
        .output();
    let page = String::from_utf8(page.expect("a page").stdout).expect("UTF-8");
    for parts in [
        ["mete_gpu_busy_ratio", &uuid(0), " 0.9"],
        ["mete_gpu_granted_ratio", &uuid(1), "role=\"batch\""],
    ] {
        assert!(
            page.lines()
                .any(|line| parts.iter().all(|it| line.contains(it))),
            "{page}"
        );
    }
    assert!(!page.contains(&idle) && !page.contains("user="), "{page}");
    until("ten idle seconds", || {
        let report = site.json(&["usage", "report", "--by=user"]);
        let [idle, all] =
            ["idle_gpu_hours", "gpu_hours"].map(|it| report.one()[it].as_f64().expect("a number"));
        assert!(idle <= all / 2.0, "{idle} of {all}");
        holds(idle * 3600.0 > 10.0, || idle.to_string())
    });
}

#[test]
fn idle_holder_is_preempted() {
    let Some((site, _node, [busy, idle])) = holders("--idle-gpu-preempt=2s --grace=1s") else {
        return;
    };
    site.cli("quota set batch --grace=1h").done();
    site.wait_for_job(&waiter(&site), "running", 1);
    shows(&site, "ticket show t-1", "idle GPUs");
    site.wait_for_job(&idle, "running", 0);
    assert_eq!(site.job(&busy)["running"], 1);
}

#[test]
fn work_cancels_preemption() {
    let Some((mut site, node, [_, idle])) = holders("--idle-gpu-preempt=2s --grace=1h") else {
        return;
    };
    waiter(&site);
    shows(&site, "ticket show t-1", &idle);
    site.kill("n1");
    node.set("1.util", 40);
    restart(&mut site);
    shows(&site, "ticket show t-1", "no longer count as idle");
    site.until_done(&["node", "gpus", "--check"]);
    assert_eq!(site.job(&idle)["running"], 1);
}
