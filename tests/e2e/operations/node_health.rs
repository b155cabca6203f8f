//! Nodes free their own disks, and take no work while they are unhealthy.

use std::io::{Read, Write};
use std::os::unix::fs::PermissionsExt;
use std::time::Duration;

use mete_test_support::SmallDisk;
use mete_test_support::containers::{IMAGE, Release};
use rustix::process::Signal;

use super::{SHARE, finish_job, start_job};
use crate::support::command::{self, Answer};
use crate::support::reap::alive_since;
use crate::support::{Site, free_port, holds, until, within};

pub(super) fn agent_check(site: &Site, flags: &[&str]) -> Answer {
    let (state, run, node) = (site.arg("n1"), site.arg("run"), site.node("n1"));
    let check = [
        "agent",
        "check",
        "--state-dir",
        &state,
        "--run-dir",
        &run,
        "--name",
        &node,
        "--listen=127.0.0.1:0",
    ];
    site.mete(&[&check, flags].concat())
}

#[track_caller]
pub(super) fn assert_fails(check: &Answer, row: &str, text: &str) {
    let found = check
        .stdout
        .lines()
        .any(|it| [" fail ", row, text].iter().all(|part| it.contains(part)));
    assert!(found && check.code == 1, "{check}");
}

pub(super) fn wait_for_problem(site: &Site, text: &str) {
    until(text, || {
        let shown = site.json(&["node", "show", &site.node("n1")]);
        let node = shown.one();
        holds(
            node["state"] == "unhealthy" && node["problems"].to_string().contains(text),
            || node.to_string(),
        )
    });
}

pub(super) fn wait_for_page(address: &str, path: &str, texts: &[&str]) {
    let get = || -> std::io::Result<String> {
        let (mut stream, mut page) = (std::net::TcpStream::connect(address)?, String::new());
        write!(stream, "GET {path} HTTP/1.0\r\n\r\n")?;
        stream.read_to_string(&mut page).map(|_| page)
    };
    until(&format!("{texts:?} in {path}"), || {
        let page = get().map_err(|error| error.to_string())?;
        holds(texts.iter().all(|text| page.contains(text)), || page)
    });
}

#[test]
fn logs_are_collected_under_disk_pressure() {
    let mut site = Site::with_master();
    let Some(disk) = SmallDisk::ext4(&site.path("n1"), 600_000_000) else {
        return;
    };
    assert!(disk.path().join("lost+found").is_dir());
    site.start_agent("n1", &["--share", "1,1GiB", "--containers=off"]);
    site.start_batch();
    let script = "yes $(printf %08999d 0) | head -c 45000000";
    let jobs: Vec<_> = (0..100)
        .map(|_| site.sh("submit --cpus=0.25 --no-requeue", script).done())
        .collect();
    for job in &jobs {
        within(Duration::from_secs(180), "the job to complete", || {
            let row = site.find_job(job)?;
            holds(row["state"] == "COMPLETED", || row.to_string())
        });
    }

    site.mete(&["logs", &jobs[0]])
        .refused(1, "LOG_INCOMPLETE")
        .stderr_has("collected it to free disk space");
    assert_eq!(site.mete(&["logs", &jobs[99]]).stdout.len(), 45_000_000);
    site.wait_for_node("n1", "ready");
}

#[test]
fn inode_exhaustion_triggers_collection() {
    let mut site = Site::with_master();
    let Some(disk) = SmallDisk::mount(&site.path("n1"), 100 << 10) else {
        return;
    };
    let limited = std::process::Command::new("mount")
        .arg("-oremount,nr_inodes=2000")
        .arg(disk.path())
        .status();
    assert!(limited.expect("mount runs").success());
    site.start_agent("n1", &["--containers=off"]);
    site.start_batch();
    let script = format!(
        "cd {}/tasks/*/ && mkdir many && cd many && ! seq 3000 | xargs touch 2>&-",
        site.arg("n1")
    );
    let job = site.sh("submit --cpus=0.1", &script).done();
    site.wait_for_job(&job, "state", "COMPLETED");
    site.wait_for_log("n1", "tasks_collected");
    site.cli("run --cpus=0.1 -- true").done();
}

#[test]
fn full_disk_names_its_task() {
    let mut site = Site::with_master();
    let Some(_disk) = SmallDisk::mount(&site.path("n1"), 100 << 10) else {
        return;
    };
    site.start_agent("n1", &["--containers=off"]);
    site.start_batch();
    start_job(&site, &[]);
    let fill = "cat /dev/zero >$(dirname $METE_GRANT_FILE)/filler; sleep 900";
    let submit = ["submit", "--cpus=0.1", "--name=hog", "--", "sh", "-c", fill];
    let job = command::run(&site, &submit, &[("USER", "ada")]).done();
    wait_for_problem(&site, "of user ada holds");
    for line in ["status".to_owned(), format!("why node {}", site.node("n1"))] {
        let shown = site.cli(&line).stdout;
        assert!(shown.contains(&format!("task {job}")), "{shown}");
    }
}

#[test]
fn bad_disk_makes_node_unhealthy() {
    let mut site = Site::with_master();
    let Some(disk) = SmallDisk::mount(&site.path("n1"), 100 << 10) else {
        return;
    };
    let (off, metrics) = ("--containers=off", format!("127.0.0.1:{}", free_port()));
    site.start_agent("n1", &[off, "--metrics", &metrics]);
    agent_check(&site, &[off]).done();
    site.signal("n1", Signal::STOP);
    let frozen = agent_check(&site, &[off]);
    site.signal("n1", Signal::CONT);
    assert_fails(&frozen, "node API", "does not answer");
    assert_fails(
        &agent_check(&site, &["--containers", &site.arg("none.sock")]),
        "containers",
        "none.sock",
    );

    disk.take_all_but(1 << 20, "filler");
    wait_for_problem(&site, "is full");
    assert_fails(&agent_check(&site, &[off]), "disk space", "is full");
    wait_for_page(
        &metrics,
        "/metrics",
        &[
            "mete_agent_disk_pressure 1",
            "mete_agent_disk_size_bytes 104857600",
        ],
    );
    disk.give_back("filler");
    site.wait_for_node("n1", "ready");

    let remount = |options: &str| {
        let mount = std::process::Command::new("mount")
            .args(["-o", options])
            .arg(disk.path())
            .status();
        assert!(mount.expect("mount runs").success());
    };
    remount("remount,nr_inodes=100");
    let files = disk.path().join("files");
    std::fs::create_dir(&files).expect("a directory");
    until("the inodes to run out", || {
        (0..100).for_each(|number| drop(std::fs::write(files.join(number.to_string()), "")));
        let list = site.cli("node list").done();
        holds(list.contains("cannot write to"), || list)
    });
    remount("remount,nr_inodes=1000");
    site.wait_for_node("n1", "ready");
}

#[test]
fn failed_health_check_stops_only_offers() {
    let mut site = Site::with_master();
    let (program, metrics) = (site.arg("check"), format!("127.0.0.1:{}", free_port()));
    let script = "#!/bin/sh\n\
        [ -e hang ] && { sleep 1000 & echo $! >> hung; wait; }\n\
        [ -e sick ] && { echo '\x1b[31mCRITICAL\x1b[0m'; seq 100000; echo GPU fell off $METE_NODE_NAME >&2; exit 3; }\nexit 0\n";
    std::fs::write(&program, script).expect("a script");
    let flags = [
        "--health-check",
        &program,
        "--health-interval=200ms",
        "--health-timeout=5s",
        "--containers=off",
    ];
    assert_fails(&agent_check(&site, &flags), "health check", "cannot run");
    std::fs::set_permissions(&program, PermissionsExt::from_mode(0o755)).expect("executable");
    for (broken, cause) in [
        ("#!/bin/sh\r\n", "CRLF"),
        ("true\n", "no valid #! line"),
        ("#!/no/sh\n", "interpreter /no/sh"),
    ] {
        std::fs::write(&program, broken).expect("a script");
        assert_fails(&agent_check(&site, &flags), "health check", cause);
    }
    std::fs::write(&program, script).expect("a script");
    site.start_agent(
        "n1",
        &[&flags, SHARE, &["--metrics", &metrics, "--device=gpu=g0"]].concat(),
    );
    site.start_batch();
    let running = start_job(&site, &[]);
    wait_for_page(&metrics, "/readyz", &["200 OK"]);

    std::fs::write(site.path("work/sick"), "").expect("a file");
    let node = site.node("n1");
    let problem = format!("(exit status: 3): CRITICAL ... GPU fell off {node}");
    wait_for_problem(&site, &problem);
    let waiting = site.cli("submit --cpus=0.1 -- true").done();
    site.wait_for_reason(&waiting, &problem);
    for command in [
        "node list --state unhealthy".to_owned(),
        format!("node show {node}"),
        format!("why node {node}"),
    ] {
        let text = site.cli(&command).done();
        assert!(text.contains(&problem), "{text}");
    }
    site.wait_for_log("master", &problem);
    site.wait_for_log("n1", &problem);
    assert_fails(&agent_check(&site, &flags), "health check", &problem);
    assert_fails(
        &agent_check(&site, &["--containers=off"]),
        "registration",
        &problem,
    );
    wait_for_page(&metrics, "/readyz", &["503", &problem]);
    wait_for_page(
        &metrics,
        "/metrics",
        &[
            "mete_agent_healthy 0",
            "mete_agent_registered 1",
            "mete_agent_oom_kills_total 0",
            r#"mete_agent_tasks{phase="running"} 1"#,
            r#"mete_agent_devices{class="gpu",health="healthy"} 1"#,
        ],
    );

    for daemon in ["n1", "master"] {
        site.restart(daemon);
        site.wait_for_master();
        wait_for_problem(&site, &problem);
    }
    std::fs::write(site.path("work/hang"), "").expect("a file");
    wait_for_problem(&site, "timed out after 5s");
    until("the hung check to be killed", || {
        let pids = std::fs::read_to_string(site.path("work/hung")).unwrap_or_default();
        let first = pids.lines().next().and_then(|pid| pid.parse().ok());
        holds(first.is_some_and(|pid| alive_since(pid).is_none()), || pids)
    });
    site.wait_for_batch();
    assert_eq!(site.job(&waiting)["state"], "PENDING");

    for file in ["work/sick", "work/hang"] {
        std::fs::remove_file(site.path(file)).expect("a file");
    }
    site.wait_for_job(&waiting, "state", "COMPLETED");
    finish_job(&site, &running, 1);
    for line in [
        "node_unhealthy",
        "lost the leader",
        "reconnected to a leader",
        "starting task",
        "task is running",
        "task exited",
    ] {
        site.wait_for_log("n1", line);
    }
}

#[test]
fn only_crashes_count_as_flapping() {
    let mut site = Site::new();
    let settings = [
        "env",
        "METE_LIVENESS__FLAP_LOSSES=3",
        "METE_LIVENESS__FLAP_PAUSE=1h",
    ];
    site.set_prefix("master", settings.map(str::to_owned).into());
    site.start_master();
    site.start_agent("n1", &["--containers=off"]);
    for _ in 0..5 {
        site.daemon("n1").stop();
        site.restart("n1");
        site.wait_for_agent("n1");
    }
    site.start_batch();
    site.cli("run --cpus=0.1 -- true").done();

    for _ in 0..3 {
        site.wait_for_agent("n1");
        site.restart("n1");
    }
    site.wait_for_node("n1", "deactivated");
    let job = site.cli("submit --cpus=0.1 -- true").done();
    site.wait_for_reason(&job, "lost 3 times");
    let why = site.mete(&["why", "job", &job]).done();
    assert!(!why.contains("start an agent"), "{why}");
}

#[test]
fn only_unused_pulled_images_are_collected() {
    let mut site = Site::new();
    let Some(disk) = SmallDisk::ext4(&site.path("containerd"), 400_000_000) else {
        return;
    };
    let Some(containerd) = site.start_with_containers(Release::Packaged) else {
        return;
    };
    let [used, tagged, local, unused] =
        ["used", "tagged", "local", "unused"].map(|it| containerd.serve_image(it));
    let run = |site: &Site, image: &str| {
        site.cli(&format!("run --cpus=0.1 --image {image} -- true"))
            .done()
    };
    let job = site
        .cli(&format!("submit --cpus=0.1 --image {used} -- sleep 1000"))
        .done();
    for image in [IMAGE, &tagged, &local, &unused] {
        run(&site, image);
    }
    let never = format!("[run]\nimage = {local:?}\npull = 'never'\ncommand = ['true']\n");
    std::fs::write(site.path("work/never.toml"), never).expect("a file");
    site.cli("run --cpus=0.1 -f never.toml").done();
    containerd.ctr(&["images", "tag", &tagged, "mete.test/kept:1"]);
    site.wait_for_job(&job, "state", "RUNNING");
    site.restart("n1");
    site.wait_for_agent("n1");
    assert!(containerd.has_images(&[&unused]));

    disk.take_all_but(10 << 20, "filler");
    wait_for_problem(&site, "is full");
    assert!(!containerd.has_images(&[&unused]));
    assert!(containerd.has_images(&[IMAGE, &used, &tagged, &local]));
    assert_eq!(site.job(&job)["state"], "RUNNING");

    site.mete(&["batch", "cancel", &job]).done();
    until("the cancelled job's image to be collected", || {
        holds(!containerd.has_images(&[&used]), String::new)
    });
    disk.give_back("filler");
    run(&site, &unused);
}
