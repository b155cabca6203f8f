//! Runs the shipped `rolling-upgrade` script. Each daemon stands for a host.

use std::collections::BTreeMap;
use std::time::Duration;

use super::SHARE;
use super::maintenance::{assert_each_once, read, spawn, start_service, touch, wait_for_lines};
use crate::support::command::run_on;
use crate::support::framework::runtime;
use crate::support::trio::{MASTERS, Trio};
use crate::support::{METE, Site, free_port, holds, until, wait_for_file, within};

const SCRIPT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/src/package/rolling-upgrade");

/// The operator's command hands each step to the test, which owns the daemons.
const COMMAND: &str = "touch $1.asked; until [ -e $1.done ]; do sleep 0.05; done";

const ELEMENTS: usize = 200;

fn start_script(site: &mut Site, args: &[&str]) {
    // The site passes the built binary as the first argument.
    let prefix = [
        "sh",
        "-c",
        r#"PATH=${1%/*}:$PATH; shift; exec "$0" "$@""#,
        SCRIPT,
    ];
    site.set_prefix("script", prefix.map(Into::into).into());
    site.spawn("script", args);
}

/// Three masters of the earlier release, which these daemons will run too.
fn earlier_cluster(earlier: &str, daemons: &[&str]) -> Trio {
    let mut site = Site::new();
    for name in daemons.iter().chain(&["client"]) {
        site.set_prefix(
            name,
            ["sh", "-c", r#"shift; exec "$0" "$@""#, earlier]
                .map(Into::into)
                .into(),
        );
    }
    start_masters(site)
}

fn start_masters(site: Site) -> Trio {
    let addresses = BTreeMap::from(MASTERS.map(|it| (it, format!("127.0.0.1:{}", free_port()))));
    let mut trio = Trio::init_at(site, None, addresses.clone(), addresses, runtime());
    for master in MASTERS {
        trio.start_master(master);
    }
    trio.wait_for_leader();
    for role in ["batch", "service"] {
        trio.site.until_done(&["quota", "set", role]);
    }
    trio
}

/// Waits until `upgrade check` passes and reports these releases.
fn wait_for_releases(site: &Site, releases: &str) {
    until(releases, || {
        let answer = site.cli("admin upgrade check --check -o json");
        holds(answer.code == 0 && answer.stdout.contains(releases), || {
            answer.to_string()
        })
    });
}

fn only_open_ticket(site: &Site) -> serde_json::Value {
    until("one open ticket", || {
        let tickets = site.json_on("client", &["ticket", "list"]);
        let [ticket] = tickets.items() else {
            return Err(tickets.0.to_string());
        };
        Ok(ticket.clone())
    })
}

fn running_victims(ticket: &serde_json::Value) -> usize {
    let list = |of: &serde_json::Value| of.as_array().expect("a list").clone();
    let places = list(&ticket["places"]);
    let victims = places.iter().flat_map(|it| list(&it["victims"]));
    victims.filter(|it| it["end"] == "running").count()
}

/// The procedure for releases before the previous one, which also works for that.
#[test]
fn masters_upgrade_together() {
    let Ok(earlier) = std::env::var("METE_EARLIER") else {
        return mete_test_support::skip("METE_EARLIER names no earlier release");
    };
    let mut trio = earlier_cluster(&earlier, &["m1", "m2", "m3", "n1", "batch"]);
    let site = &mut trio.site;
    site.start_agent("n1", SHARE);
    spawn(site, "batch", "batch start", &[]);
    site.wait_for_batch();
    let script = "#!/bin/sh\necho $METE_INDEX >> long; until [ -e end ]; do sleep 0.1; done\n";
    std::fs::write(site.path("work/job.sh"), script).expect("a script");
    let submit = "submit --cpus 0.1 --no-requeue --array 0-3%2 job.sh";
    let job = run_on(site, "client", &Vec::from_iter(submit.split(' '))).done();
    wait_for_lines(site, "long", 2);

    let upgrade = |site: &mut Site, hosts: &[&str]| {
        for host in hosts {
            site.daemon(host).stop();
        }
        for host in hosts {
            site.set_prefix(host, Vec::new());
            site.restart(host);
        }
    };
    let version = site.json_on("client", &["version"]);
    site.daemon("batch").stop();
    upgrade(site, &["m1"]);
    if version.texts("version")[0] < "0.2.1" {
        site.wait_for_log("m2", "upgrade them together");
    }
    upgrade(site, &["m2", "m3"]);
    for host in ["n1", "batch"] {
        site.set_prefix(host, Vec::new());
        site.restart(host);
    }
    site.wait_for_batch();
    touch(site, "end");
    site.mete(&["batch", "wait", &job]).done();
    assert_each_once(site, "long", 4);
}

/// Fills the node with a job, and has an owner suspend it until the file `end` exists.
fn suspend_job_on_n4(site: &Site) -> String {
    for line in [
        "quota set guest",
        "quota set urgent --guarantee cpu=0.5 --grace 1s",
        "policy set role guest suspend=true",
    ] {
        run_on(site, "client", &Vec::from_iter(line.split(' '))).done();
    }
    let [guest, _] = ["guest", "urgent"].map(|role| {
        let node = site.node("n4");
        let line = format!("submit --role {role} --cpus 0.5 --constraint node={node} -- sh -c");
        let script = format!("echo 0 >> {role}; until [ -e end ]; do sleep 0.5; done");
        let args = Vec::from_iter(line.split(' ').chain([script.as_str()]));
        let job = run_on(site, "client", &args).done();
        wait_for_lines(site, role, 1);
        job
    });
    site.wait_for_reason(&guest, "SUSPENDED");
    guest
}

#[test]
fn upgrade_under_load_preserves_tasks() {
    let Ok(earlier) = std::env::var("METE_EARLIER") else {
        return mete_test_support::skip("METE_EARLIER names no earlier release");
    };
    let hosts = ["m1", "m2", "m3", "n1", "n2", "n3", "n4", "batch", "web"];
    let mut trio = earlier_cluster(&earlier, &hosts);
    let site = &mut trio.site;
    for name in ["n1", "n2", "n3", "n4"] {
        site.start_agent(name, SHARE);
    }
    site.until_done(&["quota", "set", "/", "--count", "matlab=1"]);
    let owner = "quota set owner --guarantee count/matlab=1,cpu=0.1 --grace 1h";
    site.until_done(&Vec::from_iter(owner.split(' ')));
    spawn(site, "batch", "batch start --all-roles", &[]);
    site.wait_for_batch();
    let suspended = suspend_job_on_n4(site);
    start_service(site, "");
    let submit = |name: &str, flags: &str, script: &str| {
        let line = format!("submit --cpus 0.1 --no-requeue {flags} -- sh -c");
        let script = format!("echo $METE_INDEX >> {name}; {script}");
        let args: Vec<&str> = line.split(' ').chain([script.as_str()]).collect();
        run_on(site, "client", &args).done()
    };
    let (short, last) = ("[ -e end ] || sleep 1", ELEMENTS - 1);
    let long = "until [ -e end ]; do sleep 0.5; done";
    let jobs = [
        submit("long", "--array 0-7", long),
        submit("plain", &format!("--array 0-{last}%2"), short),
        submit("reuse", &format!("--array 0-{last} --reuse 2"), short),
        submit("borrower", "--array 0-0 --licence matlab", long),
    ];
    wait_for_lines(site, "borrower", 1);
    submit("owner", "--array 0-0 --licence matlab --role owner", "true");
    let mut ticket = only_open_ticket(site);
    spawn(
        site,
        "client",
        "batch wait",
        &jobs.each_ref().map(String::as_str),
    );
    wait_for_lines(site, "long", 8);

    let version = site.json_on("client", &["version"]);
    let (old, new) = (version.texts("version")[0], env!("CARGO_PKG_VERSION"));
    assert_ne!(old, new, "raise the version after a release");
    spawn(
        site,
        "wait",
        "admin upgrade wait --timeout=20m --release",
        &[new],
    );

    start_script(site, &[&["--release", new, COMMAND], &hosts[..]].concat());
    for host in hosts {
        wait_for_file(&site.path(&format!("work/{host}.asked")));
        let expected = match host {
            "m1" => Some(format!("masters {old}; agents {old} (4);")),
            "m2" => Some(format!("masters {old}, {new}; agents {old} (4);")),
            "n4" => Some(format!("masters {new}; agents {old} (1), {new} (3);")),
            _ => None,
        };
        if let Some(releases) = expected {
            wait_for_releases(site, &releases);
            site.wait_for_log("wait", &format!("not on {new}: {host}"));
        }
        for load in ["plain", "reuse"] {
            wait_for_lines(
                site,
                load,
                ELEMENTS.min(read(site, load).lines().count() + 1),
            );
        }
        // Some earlier releases replace a ticket when one of their masters takes over.
        let masters = site.json(&["admin", "raft", "status"]);
        let leads = |it: &serde_json::Value| it["role"] == "leader" && it["name"] == host;
        if masters.items().iter().any(leads) {
            ticket = only_open_ticket(site);
        }
        site.daemon(host).stop();
        site.set_prefix(host, Vec::new());
        site.restart(host);
        touch(site, &format!("{host}.done"));
    }
    assert!(site.daemon("script").exits(0).contains("upgrade complete"));
    site.daemon("wait").exits(0);
    for host in hosts {
        let program = std::fs::read(format!("/proc/{}/cmdline", site.daemon(host).pid()));
        assert!(program.expect(host).starts_with(METE.as_bytes()), "{host}");
    }

    until("the feature level to rise", || {
        let level = trio.raft(1).map(|it| it.level);
        holds(level == Some(mete_state::LEVEL), || format!("{level:?}"))
    });
    let site = &mut trio.site;
    until("the new scheduler to mark the borrower", || {
        let answer = site.mete(&["batch", "show", &jobs[3]]);
        holds(answer.stdout.contains("borrowed"), || answer.to_string())
    });
    let last = only_open_ticket(site);
    assert_eq!(last["deadline"], ticket["deadline"], "{ticket} {last}");
    assert_eq!(running_victims(&last), 1, "{last}");
    // An earlier leader that plans before the borrower's node has reconnected takes a second victim.
    // At the first feature level, only a new ticket can spare that one.
    if running_victims(&ticket) == 1 {
        assert_eq!(last["name"], ticket["name"], "{ticket} {last}");
    }

    site.wait_for_reason(&suspended, "SUSPENDED");

    touch(site, "end");
    site.wait_for_job(&suspended, "state", "COMPLETED");
    within(Duration::from_secs(300), "the jobs to end", || {
        site.daemon("client").status().ok_or_else(String::new)
    });
    site.daemon("client").exits(0);
    for (name, count) in [
        ("long", 8),
        ("borrower", 1),
        ("guest", 1),
        ("urgent", 1),
        ("plain", ELEMENTS),
        ("reuse", ELEMENTS),
    ] {
        assert_each_once(site, name, count);
    }
    assert_eq!(read(site, "replicas"), "+++");
    wait_for_lines(site, "owner", 1);
}

#[test]
fn script_stops_at_failed_step() {
    let mut trio = Trio::start(false);
    let site = &mut trio.site;
    site.start_agent("n1", SHARE);
    site.start_batch();
    for args in [
        &["true"][..],
        &["--timeout"],
        &["true", "m1", "--ignore=n1"],
    ] {
        start_script(site, args);
        assert!(site.daemon("script").exits(2).contains("Usage"));
    }
    start_script(site, &["(test $1 = a || exit 42) | cat", "a", "b", "c"]);
    assert!(site.daemon("script").exits(42).contains("hosts left: b c"));

    // The node's state stays `ready` for longer than this timeout.
    start_script(site, &["--timeout=12s", COMMAND, "n1", "next"]);
    wait_for_file(&site.path("work/n1.asked"));
    site.kill("n1");
    site.kill("batch");
    touch(site, "n1.done");
    let (log, node) = (site.daemon("script").exits(7), site.node("n1"));
    for text in [
        &format!("not connected: {node}"),
        "not connected: batch",
        "hosts left: n1 next",
    ] {
        assert!(log.contains(text), "{log}");
    }
    assert!(!site.path("work/next.asked").exists());

    let wait = format!("admin upgrade wait --ignore {node},batch");
    site.cli(&wait).done();
    spawn(site, "wait", &wait, &["--release=v99.0.0", "--ignore=typo"]);
    site.wait_for_log("wait", "no node or framework is named typo");
    site.wait_for_log("wait", "not on 99.0.0: m1, m2, m3");
    site.kill("m2");
    site.wait_for_log("wait", "1 of 3 do not answer");
}

#[test]
fn unhealthy_hosts_block_upgrade() {
    let site = Site::new();
    let Some(disk) = mete_test_support::SmallDisk::mount(&site.path("m3"), 600 << 10) else {
        return;
    };
    let mut trio = start_masters(site);
    let site = &mut trio.site;
    site.start_agent("n1", SHARE);
    site.daemon("n1")
        .args
        .push("--health-check=/bin/false".to_owned());
    site.restart("n1");
    spawn(site, "wait", "admin upgrade wait", &[]);
    site.wait_for_log("wait", "not healthy: n1");
    site.until_done(&["admin", "upgrade", "check", "--check"]);

    disk.take_all_but(1 << 20, "other-data");
    until("the full disk to be found", || {
        let answer = site.cli("admin upgrade check --check");
        holds(
            answer.code == 9 && answer.stdout.contains("nearly full: m3"),
            || answer.to_string(),
        )
    });
    // Unmount it before the site is deleted.
    drop(disk);
}
