//! Daemon settings from files and the environment, `mete agent check`, and local reads from one
//! master.

#![expect(
    clippy::indexing_slicing,
    reason = "a missing field must fail the test"
)]

use crate::support::trio::Trio;
use crate::support::{Site, command, free_port, holds, until};

#[test]
fn environment_overrides_files() {
    let mut site = Site::new();
    let (state, agent) = (site.arg("kept"), site.arg("agent"));
    let listen = format!("127.0.0.1:{}", free_port());
    let write = |name: &str, text: String| {
        std::fs::write(site.path(name), text).expect("written");
        site.arg(name)
    };
    let text =
        format!("state_dir = {state:?}\nlisten = {listen:?}\n[liveness]\nsilence = \"1s\"\n");
    let wrong = write(
        "wrong.toml",
        text.clone() + "becaon = \"200ms\"\n[raft]\ntick = \"1s\"\n",
    );
    let master = write("master.toml", text + "beacon = \"200ms\"\n");
    let text = format!(
        "state_dir = {agent:?}\nrun_dir = {:?}\nlisten = \"127.0.0.1:0\"\n\
         [node]\nname = \"{}\"\nshare = \"500m,1GiB\"\nlabels = {{ rack = \"r3\" }}\n",
        site.arg("run"),
        site.node("n1"),
    );
    let agent = write("agent.toml", text);

    let refused = site.mete(&["master", "start", "--config", &wrong]);
    refused.refused(2, "USAGE").stderr_has("2 errors");
    refused.stderr_has("line 5: unknown key 'becaon'; did you mean 'beacon'?");
    refused.stderr_has("line 7: raft.tick: must be between 5ms and 200ms");
    let checked = site.mete(&["config", "validate", &wrong, "--daemon", "master"]);
    checked.refused(2, "USAGE");
    for answer in [&refused, &checked] {
        let count = answer.stderr.matches("unknown key 'becaon'").count();
        assert_eq!(count, 1, "each mistake is said once: {answer}");
    }

    site.mete(&["master", "init", "--state-dir", &state]).done();
    site.spawn("master", &["master", "start", "--config", &master]);
    site.set_address(&listen);
    site.wait_for_master();
    site.spawn("n1", &["agent", "start", "--config", &agent]);
    site.wait_for_agent("n1");
    let node = site.json(&["node", "show", &site.node("n1")]);
    assert_eq!(node.one()["labels"]["rack"], "r3");
    // The agent must adopt the master's heartbeat interval; with its default it would time out.
    let changes = site.mete(&["events", "--since", "10m"]).done();
    assert!(!changes.contains("unreachable"), "{changes}");
    site.kill("n1");
    site.wait_for_node("n1", "unreachable");

    let show = [
        "config", "show", "master", "--config", &master, "-o", "json",
    ];
    let answer = command::run(&site, &show, &[("METE_LIVENESS__SILENCE", "2s")]).done();
    let answer: serde_json::Value = serde_json::from_str(&answer).expect("JSON");
    let items = answer["items"].as_array().expect("settings");
    let find = |name: &str| items.iter().find(|item| item["name"] == name).expect(name);
    assert_eq!(find("liveness.silence")["value"], "2s");
    let origin = &find("liveness.silence")["origin"];
    assert_eq!(origin, "environment, METE_LIVENESS__SILENCE");
    let origin = find("liveness.beacon")["origin"].to_string();
    assert!(origin.contains("master.toml, line 5"), "{origin}");

    let typo = [("METE_LIVENESS__SILENSE", "2s")];
    let refused = command::run(&site, &["master", "start", "--config", &master], &typo);
    refused
        .refused(2, "USAGE")
        .stderr_has("did you mean 'METE_LIVENESS__SILENCE'?");
}

#[test]
fn client_config_selects_cluster() {
    let site = Site::new();
    let text = r#"current = "prod"
contexts.prod = { masters = ["m1:7443", "m2:7443"], protected = true }
contexts.test = { masters = ["t1:7443"] }"#;
    std::fs::write(site.path("client.toml"), text).expect("written");
    let file = site.arg("client.toml");
    site.mete(&["config", "validate", &file]).done();
    for (variable, masters) in [
        (("METE_CONFIG", file.as_str()), "m1:7443,m2:7443"),
        (("METE_CONTEXT", "test"), "t1:7443"),
        (("METE_MASTER", "a:7443,b:7443"), "a:7443,b:7443"),
    ] {
        let variables = [("METE_CONFIG", file.as_str()), variable];
        let answer = command::run(&site, &["config", "show", "-ojson"], &variables);
        let shown = command::Envelope::read(&answer);
        let row = shown.find("name", "masters").expect("a row");
        assert_eq!(row["value"], masters, "with {variable:?}");
    }
}

#[test]
fn agent_check_reports_masters_and_clock() {
    let mut site = Site::new();
    site.start_master();
    let gone = format!("127.0.0.1:{}", free_port());
    let (both, state) = (format!("{},{gone}", site.address()), site.arg("n1"));
    let check = |masters: &str| {
        let flags = ["agent", "check", "--state-dir", &state, "--master", masters];
        let list = site.mete(&[&flags[..], &["--listen", "127.0.0.1:0", "-o", "json"]].concat());
        let list: serde_json::Value = serde_json::from_str(&list.stdout).expect("JSON");
        list["items"].as_array().expect("rows").clone()
    };
    let result = |rows: &[serde_json::Value], name: &str| {
        let row = rows.iter().find(|row| row["name"] == name).expect(name);
        row["result"].as_str().expect("a word").to_owned()
    };
    let rows = check(&both);
    assert_eq!(result(&rows, &format!("master {}", site.address())), "OK");
    assert_eq!(result(&rows, &format!("master {gone}")), "WARN");
    assert_eq!(result(&rows, "clock"), "OK");
    let rows = check(&gone);
    assert_eq!(result(&rows, &format!("master {gone}")), "FAIL");
}

#[test]
fn local_reads_work_without_leader() {
    let mut trio = Trio::init(false);
    trio.start_master(1);
    let local = ["quota", "tree", "--local"];
    until("the master to answer by itself", || {
        let answer = trio.site.mete(&local);
        holds(answer.code == 0, || answer.to_string())
    });
    trio.site.mete(&local).stderr_has("it knows no leader");
    let refused = trio.site.mete(&["node", "list", "--timeout", "4s"]);
    refused.refused(4, "NO_LEADER").stderr_has("--local");
    let missing = trio.site.mete(&["quota", "show", "none", "--local"]);
    missing.refused(3, "NOT_FOUND");
    trio.site.mete(&["status", "--local"]).done();
}
