//! A node that cannot start tasks costs no job, and a job that cannot start costs no node.
//! A fault of all nodes costs neither.

use serde_json::Value;

use super::SHARE;
use crate::support::{Site, command, holds, until};

/// Three nodes, of which `n1` lacks the directory `home/ada`.
fn site_with_bad_node() -> Option<Site> {
    let mut site = Site::with_master();
    if !site.may_mount() {
        mete_test_support::skip("mount namespaces need root");
        return None;
    }
    std::fs::create_dir_all(site.path("home/ada")).expect("a directory");
    let hide = "mount -t tmpfs none \"$0\" && exec \"$@\"";
    let prefix = ["unshare", "--mount", "sh", "-c", hide, &site.arg("home")];
    site.set_prefix("n1", prefix.map(str::to_owned).into());
    // The allocator prefers the smallest node.
    site.start_agent("n1", &["--share", "400m,400MiB"]);
    site.start_agent("n2", SHARE);
    site.start_agent("n3", SHARE);
    site.start_batch();
    Some(site)
}

fn bad_node(site: &Site) -> Value {
    site.json(&["node", "show", &site.node("n1")]).one().clone()
}

fn submit(site: &Site, flags: &str, script: &str) -> String {
    let flags = flags.replace('~', &site.arg("home/ada"));
    site.sh(&format!("submit --cpus=0.1 --memory=32MiB {flags}"), script)
        .done()
}

fn lines(site: &Site, file: &str) -> Vec<String> {
    let text = std::fs::read_to_string(site.path(file)).unwrap_or_default();
    text.lines().map(str::to_owned).collect()
}

#[test]
fn array_survives_and_reports() {
    let Some(site) = site_with_bad_node() else {
        return;
    };
    submit(&site, "--wait --chdir=~ --array=1-60", "echo >> ran");
    assert_eq!(lines(&site, "home/ada/ran").len(), 60);
    until("the report", || {
        let node = bad_node(&site);
        holds(node["problems"].to_string().contains("home/ada"), || {
            node.to_string()
        })
    });
    assert_eq!(bad_node(&site)["state"], "ready", "only one user");
    assert_ne!(site.cli("status --check").code, 0);

    site.mete(&["node", "reactivate", &site.node("n1")]).done();
    assert_eq!(bad_node(&site)["problems"].to_string(), "[]");
}

#[test]
fn every_kind_moves() {
    let Some(site) = site_with_bad_node() else {
        return;
    };
    let script = format!("test -d {}", site.arg("home/ada"));
    for flags in [
        "--chdir=~ --no-requeue",
        "--chdir=~ --gang=2",
        "--chdir=~ --array=1-20 --reuse=6",
        "--out=~/%a --array=1-20 --reuse=2",
        "--array=1-20 --retries=1",
    ] {
        submit(&site, &format!("--wait {flags}"), &script);
    }
}

#[test]
fn bad_jobs_spare_nodes() {
    let Some(site) = site_with_bad_node() else {
        return;
    };
    assert_eq!(
        site.cli("run --cpus=0.1 --memory=32MiB -- /no/program")
            .code,
        127
    );
    let pinned = format!("--chdir=~ --constraint=node={}", site.node("n1"));
    for flags in ["--chdir=/no/directory", &pinned] {
        let job = submit(&site, &format!("--array=1-20 {flags}"), "true");
        site.wait_for_job(&job, "state", "FAILED");
    }
    submit(&site, "--wait --array=1-20", "true");
    for node in site.json(&["node", "list"]).items() {
        assert!(
            node["state"] == "ready" && node["problems"][0].is_null(),
            "{node}"
        );
    }
}

#[test]
fn missing_shared_directory_keeps_jobs() {
    let mut site = Site::with_agents(&["n1"], &["--share", "1200m,1GiB"]);
    site.start_agent("n2", SHARE);
    let (home, away) = (site.path("home"), site.path("away"));
    std::fs::create_dir_all(home.join("ada")).expect("a directory");
    let sbatch = format!(
        "slurm sbatch --parsable --mem=32 -D {}",
        site.arg("home/ada")
    );
    let sbatch = |flag| site.cli(&format!("{sbatch} {flag} --wrap true")).done();
    site.wait_for_job(&submit(&site, "--chdir=~", "true"), "state", "COMPLETED");
    let kinds = [
        "--no-requeue",
        "--array=1-20",
        "--array=1-20 --reuse=2",
        "--gang=2",
    ];
    let mut jobs =
        Vec::from(kinds.map(|it| submit(&site, &format!("--hold --chdir=~ {it}"), "true")));
    let start = "batch session start pool --cpus=0.1 --max=2 --chdir";
    let answer = r#"echo '{"ready":true}'; while read -r _; do echo '{"ok":true}'; done"#;
    let session = site
        .sh(&format!("{start}={}", site.arg("home/ada")), answer)
        .done();
    std::fs::write(site.path("work/tasks"), "1\n2\n3\n").expect("a file");
    jobs.push(
        site.cli(&format!("submit --hold --session {session} tasks"))
            .done(),
    );
    let script = sbatch("-H");
    let release = |job: &String| drop(site.mete(&["batch", "release", job]).done());

    std::fs::rename(&home, &away).expect("a rename");
    jobs.iter().for_each(release);
    until("status to name the cause", || {
        let status = site.cli("status --check");
        let is_named = ["cannot start on", "home/ada"].map(|it| status.stderr.contains(it));
        holds(status.code == 9 && is_named == [true; 2], || {
            status.to_string()
        })
    });
    release(&script);
    for job in jobs.iter().chain([&script]) {
        site.wait_for_reason(job, "STARTS_FAILING");
    }
    site.wait_for_reason(&jobs[1], "No such file");
    site.cli("run --cpus=0.1 -- true").done();
    let typo = ["run", "--cpus=0.1", "--", "/no/program"];
    assert_eq!(command::run(&site, &typo, &[("USER", "bob")]).code, 127);

    std::fs::rename(&away, &home).expect("a rename");
    for job in jobs.iter().chain([&script]) {
        site.mete(&["wait", job, "--timeout=2m"]).done();
    }
    site.cli("status --check").done();
}

#[test]
fn two_users_deactivate() {
    let Some(mut site) = site_with_bad_node() else {
        return;
    };
    let program = site.arg("home/ada/sh");
    std::os::unix::fs::symlink("/bin/sh", &program).expect("a link");
    let script = format!("echo >> {}; exec sleep 600", site.arg("served"));
    let service = "service start --name=web --count=1 --cpus=0.1 --memory=32MiB --";
    let service: Vec<&str> = service
        .split(' ')
        .chain([program.as_str(), "-c", &script])
        .collect();
    site.spawn("web", &service);
    until("the service to move", || {
        holds(lines(&site, "served").len() == 1, String::new)
    });

    submit(&site, "--chdir=~ --array=1-500", "sleep 1");
    site.wait_for_node("n1", "deactivated");
    let reasons = site.cli("slurm sinfo -R").done();
    assert!(reasons.contains("failed to start"), "{reasons}");

    site.restart("master");
    site.wait_for_master();
    assert!(bad_node(&site)["problems"][0].is_string());
    site.mete(&["node", "reactivate", &site.node("n1")]).done();
    site.wait_for_node("n1", "ready");
}

#[test]
fn released_port_comes_last() {
    let mut site = Site::with_master();
    site.start_agent("n1", SHARE);
    site.start_batch();
    submit(
        &site,
        "--wait --array=1-4%1 --ports=1",
        "echo $METE_PORT >> ports",
    );
    let ports = std::collections::BTreeSet::from_iter(lines(&site, "work/ports"));
    assert_eq!(ports.len(), 4, "{ports:?}");
}

#[test]
fn first_job_waits_for_unmounted_file_system() {
    let mut site = Site::with_master();
    if !site.may_mount() {
        return mete_test_support::skip("mount namespaces need root");
    }
    let mount = "mount -t tmpfs none /media && mkdir /media/ada && exec \"$@\"";
    let prefix = ["unshare", "--mount", "sh", "-c", mount, "sh"];
    site.set_prefix("n1", prefix.map(str::to_owned).into());
    site.start_agent("n1", SHARE);
    site.start_batch();
    site.cli("run --chdir /media/ada true").done();
    assert_eq!(site.cli("run --chdir /media/typo true").code, 125);
    site.cli("run rmdir /media/ada").done();

    let job = site.cli("submit --chdir /media/bob true").done();
    site.wait_for_reason(&job, "STARTS_FAILING");
    site.cli("status --check").refused(9, "CHECK_FAILED");
    site.cli("run mkdir /media/bob").done();

    site.wait_for_job(&job, "state", "COMPLETED");
    site.cli("status --check").done();
}
