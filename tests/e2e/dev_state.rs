//! What a plain `mete dev` keeps from one start to the next.

use rustix::process::Signal;

use crate::support::{Site, free_port};

/// Starts `mete dev` with these flags, and waits for its banner.
fn start(site: &mut Site, name: &str, flags: &[&str]) {
    let address = format!("127.0.0.1:{}", free_port());
    site.set_address(&address);
    site.spawn(name, &[&["dev", "--listen", &address], flags].concat());
    site.wait_for_log(name, "for more machines");
}

/// Presses Ctrl-C, and returns all that the cluster has printed.
fn interrupt(site: &mut Site, name: &str) -> String {
    site.signal(name, Signal::INT);
    site.daemon(name).exits(0)
}

fn submit(site: &Site, flags: &str, script: &str) -> String {
    site.sh(&format!("submit --cpus 0.1 {flags}"), script)
        .done()
}

#[test]
fn plain_dev_keeps_jobs_logs_and_numbers() {
    let mut site = Site::new();
    start(&mut site, "first", &[]);
    let result = submit(&site, "--name result", "echo 42");
    site.mete(&["wait", &result]).done();
    let long = submit(&site, "--name long", "echo $$ > pid; exec sleep 1000");
    let later = submit(&site, "--name later --hold", "true");
    let process = site.process("pid");

    let log = interrupt(&mut site, "first");
    let farewell = "1 running job left running, 1 waiting job kept";
    assert!(log.contains(farewell), "{log}");
    assert!(site.path(".local/state/mete/dev-open").is_dir());
    start(&mut site, "second", &["--nodes", "2"]);

    assert_eq!(site.mete(&["logs", &result]).done(), "42");
    assert_eq!(submit(&site, "--name next", "true"), "next-4");
    site.wait_for_job(&long, "running", 1);
    assert_eq!(site.process("pid"), process);
    site.wait_for_job(&later, "pending", 1);
}

#[test]
fn plain_dev_shares_its_state_with_no_other() {
    let mut site = Site::new();
    start(&mut site, "kept", &[]);
    submit(&site, "--name kept --hold", "true");

    let second = site.cli("dev --listen 127.0.0.1:0");
    second.stderr_has("is in use by mete dev (process");
    second.stderr_has("--temporary");

    for flag in ["--temporary", "--fake=1"] {
        start(&mut site, flag, &[flag]);
        assert_eq!(submit(&site, "--name own --hold", "true"), "own-1");
        let log = interrupt(&mut site, flag);
        assert!(log.contains("1 waiting job dropped"), "{log}");
    }
}

#[test]
fn plain_dev_leaves_out_only_idle_nodes() {
    let mut site = Site::new();
    let on_second = "--name far --constraint node=n2";
    start(&mut site, "two", &["--nodes", "2"]);
    let job = submit(&site, on_second, "echo $$ > pid; exec sleep 1000");
    site.process("pid");
    interrupt(&mut site, "two");

    let refused = site.cli("dev --listen 127.0.0.1:0");
    refused
        .stderr_has("leaves out node n2")
        .stderr_has("--nodes 2");

    start(&mut site, "again", &["--nodes", "2"]);
    site.mete(&["cancel", &job]).done();
    site.wait_for_job(&job, "cancelled", 1);
    interrupt(&mut site, "again");
    start(&mut site, "one", &[]);
    assert!(interrupt(&mut site, "one").contains("an earlier start had --nodes 2"));

    start(&mut site, "back", &["--nodes", "2"]);
    let job = submit(&site, on_second, "true");
    site.mete(&["wait", &job]).done();
}
