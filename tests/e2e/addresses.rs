//! Daemons on several machines, each a network namespace, publish addresses that the others reach.

use std::process::Command;

use crate::chaos::has_namespaces;
use crate::chaos::machines::{Machines, Plan};
use crate::support::{CLIENT, Site, command, holds, until};

/// A site on machines of these names, at 10.77.0.1 and up. None has a default route. Bind both in
/// this order, so that the site is dropped first.
pub(crate) fn site_on(names: &[&str]) -> (Machines, Site) {
    let mut site = Site::new();
    let plan = |name: &&str| Plan {
        name: (*name).to_owned(),
        host: (*name).to_owned(),
        disk: None,
    };
    let machines = Machines::start(&names.iter().map(plan).collect::<Vec<_>>()).expect("permitted");
    for name in names {
        site.set_prefix(name, machines.prefix(name));
    }
    (machines, site)
}

fn sh(machines: &Machines, name: &str, script: &str) {
    let prefix = machines.prefix(name);
    let script = format!("PATH=$PATH:/usr/sbin:/sbin; set -e; {script}");
    let mut command = Command::new(&prefix[0]);
    let status = command
        .args(&prefix[1..])
        .args(["sh", "-c", &script])
        .status();
    assert!(status.expect("nsenter").success(), "{script}");
}

/// Gives a machine a default route into a network that no other machine has.
fn add_other_network(machines: &Machines, name: &str) {
    let script = "ip link add other type veth peer name end; ip link set end up; \
                  ip addr add 10.88.0.2/24 dev other; ip link set other up; \
                  ip route add default via 10.88.0.1";
    sh(machines, name, script);
}

pub(crate) fn start_master(site: &mut Site, name: &str, init: &[&str]) -> String {
    let state = site.arg(name);
    let init = [&["master", "init", "--state-dir", &state], init].concat();
    let initialized = site.json_on(name, &init);
    let start = ["master", "start", "--state-dir", &state, "--insecure"];
    site.spawn(name, &[&start[..], &["--listen", "0.0.0.0:7443"]].concat());
    initialized.one()["cluster_id"]
        .as_str()
        .expect("an id")
        .to_owned()
}

fn start_agent(site: &mut Site, flags: &[&str]) {
    let (state, run, node) = (site.arg("n1"), site.arg("run"), site.node("n1"));
    let start = ["agent", "start", "--state-dir", &state, "--run-dir", &run];
    site.spawn("n1", &[&start[..], &["--name", &node], flags].concat());
    site.wait_for_agent("n1");
}

pub(crate) fn start_batch(site: &mut Site, flags: &[&str]) {
    site.until_done(&["quota", "set", "batch"]);
    site.spawn(
        "batch",
        &[&["batch", "start", "--insecure"], flags].concat(),
    );
    site.wait_for_batch();
}

fn wait_for_voters(site: &Site, expected: &[&str]) {
    until("all masters to vote", || {
        let answer = site.mete(&["admin", "member", "list", "--timeout", "3s"]);
        let is_voter = |address: &&str| {
            let mut lines = answer.stdout.lines();
            lines.any(|line| line.contains(address) && line.contains(" yes "))
        };
        holds(expected.iter().all(is_voter), || answer.to_string())
    });
}

#[test]
fn wildcard_listeners_advertise_cluster_network() {
    if !has_namespaces() {
        return;
    }
    let (machines, mut site) = site_on(&["m1", "m2", "m3", "n1", "batch", CLIENT]);
    for name in ["m1", "m2", "m3", "n1", "batch"] {
        add_other_network(&machines, name);
    }
    let all = ["10.77.0.1:7443", "10.77.0.2:7443", "10.77.0.3:7443"];
    let founders = all[..2].join(",");
    site.set_address(&all.join(","));
    let id = start_master(&mut site, "m1", &["--masters", &founders, "--node", "1"]);
    let second = ["--masters", &founders, "--node", "2", "--cluster", &id];
    start_master(&mut site, "m2", &second);
    site.until_done(&["quota", "set", "batch"]);
    start_master(&mut site, "m3", &["--join", all[0], "--advertise", all[2]]);
    wait_for_voters(&site, &all);

    start_agent(&mut site, &["--listen", "0.0.0.0:7444", "--insecure"]);
    start_batch(&mut site, &["--listen", "0.0.0.0:0"]);
    assert_eq!(site.cli("run -- echo hello").done(), "hello");

    // The master that joined was never started with its address.
    site.until_done(&["admin", "raft", "transfer", "--to", "m3"]);
    until("m3 to lead", || {
        let status = site.json(&["status"]);
        holds(status.one()["leader_address"] == all[2], || {
            status.one().to_string()
        })
    });
    site.kill("m2");
    site.restart("m2");
    site.kill("m3");
    assert_eq!(site.cli("run -- echo again").done(), "again");
    wait_for_voters(&site, &all);
}

#[test]
fn loopback_warns_and_advertise_crosses_nat() {
    if !has_namespaces() {
        return;
    }
    let (machines, mut site) = site_on(&["m1", "n1", "batch", CLIENT]);
    site.set_address("10.77.0.1:7443");
    start_master(&mut site, "m1", &[]);
    wait_for_voters(&site, &["10.77.0.1:7443"]);

    let warning = "only this machine can connect to 127.0.0.1:7444";
    let check = ["agent", "check", "--state-dir", &site.arg("n1")];
    let checked = command::run_on(&site, "n1", &check).done();
    assert!(checked.contains(warning), "{checked}");
    start_agent(&mut site, &[]);
    site.wait_for_log("n1", warning);
    site.kill("n1");

    // Only the forwarded port is open.
    for name in ["n1", "batch"] {
        let rules = "nft 'add table ip nat; \
            add chain ip nat in { type nat hook prerouting priority -100; }; \
            add rule ip nat in tcp dport 7444 drop; \
            add rule ip nat in tcp dport 17444 redirect to :7444'";
        sh(&machines, name, rules);
    }
    let listen = ["--listen", "0.0.0.0:7444", "--advertise"];
    start_agent(
        &mut site,
        &[&listen[..], &["10.77.0.2:17444", "--insecure"]].concat(),
    );
    start_batch(&mut site, &[&listen[..], &["10.77.0.3:17444"]].concat());
    assert_eq!(site.cli("run -- echo hello").done(), "hello");
}

#[test]
fn dev_cluster_serves_remote_clients() {
    if !has_namespaces() {
        return;
    }
    let (_machines, mut site) = site_on(&["dev", CLIENT]);
    let dev = [
        "dev",
        "--headless",
        "--listen",
        "0.0.0.0:7443",
        "--insecure",
    ];
    site.spawn("dev", &dev);
    site.set_address("10.77.0.1:7443");
    site.until_done(&["batch", "list"]);
    assert_eq!(site.cli("run -- echo hello").done(), "hello");
}
