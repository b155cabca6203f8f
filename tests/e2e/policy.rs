//! The site policy on real daemons: its file and history, and its effect on jobs. The tests with
//! several users are in `security::policy`.

use mete_model::policy::{Key, ScopeKind};
use serde_json::json;

use crate::support::command::Answer;
use crate::support::{Site, holds, until};

const MANUAL: &str = include_str!("../../docs/policy.md");
const KEYS: &str = include_str!("../../docs/reference/policy-keys.md");

const FILE: &str = r#"[cluster]
default_partition = "short"

[partitions.long]
nodes = "f[00002-00003]"
default_time = "1d"
default_cpus = 2
default_memory_per_cpu = "1GiB"
cap_per_user = { jobs = 2 }

[partitions.short]
nodes = "f00001"
max_time = "1h"
"#;

/// Runs `policy COMMAND -f FILE` on a file with this text.
fn with_file(site: &Site, command: &str, text: &str) -> Answer {
    std::fs::write(site.path("work/policy.toml"), text).expect("a file");
    site.cli(&format!("policy {command} -f policy.toml"))
}

/// The export without its revision.
fn exported(site: &Site) -> String {
    let file = site.until_done(&["policy", "export"]).stdout;
    file.split_once("\n\n").expect("a revision").1.to_owned()
}

/// Three simulated nodes under [`FILE`].
fn cluster() -> Site {
    let site = Site::dev(&["--nodes", "0", "--fake", "3"]);
    with_file(&site, "apply", FILE).done();
    until("the batch framework to follow", || {
        let answer = site.cli("submit --dry-run --time 2h -- true");
        holds(answer.stderr.contains("max_time"), || answer.to_string())
    });
    site
}

#[test]
fn plan_apply_and_history() {
    let site = Site::with_master();
    let file = format!("{FILE}[quota.roles.ml]\nweight = 3\n");
    let planned = with_file(&site, "plan --check", &file);
    planned.refused(10, "CHECK_FAILED");
    planned.stderr_has("not registered: f[00002-00003]");
    assert!(
        planned.stdout.contains("+   max_time = \"1h\""),
        "{planned}"
    );
    with_file(&site, "apply --dry-run", &file).done();

    // A fault in either part leaves both as they are.
    let impossible = format!("{file}guarantee = {{ cpu = 2 }}\nlimit = {{ cpu = 1 }}\n");
    with_file(&site, "apply", &impossible).refused(2, "INVALID");
    let typo = with_file(&site, "apply", &file.replace("max_time", "max_tme"));
    typo.refused(2, "USAGE").stderr_has("line 13");
    site.cli("quota show ml").refused(3, "NOT_FOUND");
    assert!(site.json(&["policy", "history"]).items().is_empty());

    with_file(&site, "apply", &file).done();
    assert_eq!(exported(&site), FILE);
    let role = site.json(&["quota", "show", "ml"]);
    assert_eq!(role.one()["weight_milli"], 3000);
    assert_eq!(with_file(&site, "plan --check", &file).done(), "no changes");

    with_file(&site, "apply", &FILE.replace("\"1h\"", "\"02:00:00\"")).done();
    let history = site.json(&["policy", "history", "--limit", "1"]);
    assert_eq!(history.one()["table"], "partitions.short");
    let change = &history.one()["changes"][0];
    assert_eq!([&change["old"], &change["new"]], ["\"1h\"", "\"2h\""]);

    with_file(&site, "apply", "").stderr_has("needs confirmation");
    assert!(exported(&site).contains("[cluster]"));
    with_file(&site, "apply --yes", "").done();
    assert!(!exported(&site).contains('['));
}

#[test]
fn file_asks_before_it_undoes_single_changes() {
    let site = Site::with_master();
    let file = |members: &str, more: &str| format!("[roles.lab]\nmembers = [{members}]\n{more}");
    let first = file("'u1', 'u2'", "");
    for change in [
        "remove user u2 --role lab",
        "add user u3 --role lab",
        "set role lab budget=1h",
        "add qos long",
    ] {
        site.cli("quota set lab").done();
        with_file(&site, "apply --yes", &first).done();
        site.cli(&format!("policy {change}")).done();
        let changed = exported(&site);
        let refused = with_file(&site, "apply", &first);
        refused.refused(2, "USAGE").stderr_has("undoes a change by");
        assert_eq!(exported(&site), changed, "{change}");
    }

    // A file may keep such a change, and may replace whatever a file has set.
    with_file(&site, "apply --yes", &first).done();
    site.cli("policy remove user u2 --role lab").done();
    with_file(&site, "apply", &file("'u1', 'u4'", "max_time = '1h'")).done();
    with_file(&site, "apply", &first).done();
}

#[test]
fn survives_restart_and_restore() {
    let mut site = Site::with_master();
    with_file(&site, "apply", FILE).done();
    let history = site.json(&["policy", "history"]);
    let check = |site: &Site| {
        assert_eq!(exported(site), FILE);
        assert_eq!(site.json(&["policy", "history"]).items(), history.items());
    };
    site.restart("master");
    site.wait_for_master();
    check(&site);

    site.cli("admin snapshot save backup").done();
    site.kill("master");
    std::fs::remove_dir_all(site.path("master")).expect("its directory");
    let restore = format!(
        "admin snapshot restore backup --state-dir {}",
        site.arg("master")
    );
    site.cli(&restore).done();
    site.start_initialized_master();
    check(&site);
}

#[test]
fn partition_gives_nodes_and_defaults() {
    let site = cluster();
    let short = site.cli("submit -- sleep 1000").done();
    let long = site.cli("submit --partition long -- sleep 1000").done();
    site.wait_for_job(&short, "nodes", json!(["f00001"]));
    assert_eq!(site.job(&short)["time_limit_ms"], 3_600_000);
    site.wait_for_job(&long, "state", "RUNNING");
    assert_eq!(site.job(&long)["time_limit_ms"], 86_400_000);
    let task = site.json(&["task", "show", &long]);
    let task = task.one();
    assert_ne!(task["node"].as_str().expect("a node"), "f00001");
    assert_eq!(task["resources"]["cpu_milli"], 2000);
    assert_eq!(task["resources"]["memory_bytes"], 2_u64 << 30);

    let refused = site.cli("submit --time 2h -- true");
    refused.stderr_has("error[POLICY]").stderr_has("at most 1h");
    let shown = site.json(&["policy", "show", "partition", "long"]);
    assert_eq!(shown.one()["default_time_ms"], 86_400_000);
    let planned = with_file(&site, "plan", &FILE.replace(".long", ".other"));
    planned.stderr_has(&format!("jobs still name it: {long}"));
}

#[test]
fn cap_makes_job_wait() {
    const CAP: &str = "partitions.long.cap_per_user";
    let site = cluster();
    let submit = || site.cli("submit --partition long -- sleep 1000").done();
    let running = [submit(), submit()];
    for job in &running {
        site.wait_for_job(job, "state", "RUNNING");
    }
    let preview = site.cli("submit --dry-run --partition long -- sleep 1000");
    assert!(preview.stdout.contains(CAP), "{preview}");
    let capped = submit();
    site.wait_for_reason(&capped, CAP);
    let queue = site.json(&["policy", "queue"]);
    assert_eq!(queue.one()["name"], *capped);
    assert_eq!(queue.one()["cap"]["used"], 2);
    let shares = site.json(&["policy", "shares"]);
    assert_eq!(shares.one()["caps"][0], queue.one()["cap"]);

    site.cli(&format!("batch cancel {}", running[0])).done();
    site.wait_for_job(&capped, "state", "RUNNING");
}

#[test]
fn manual_example_is_valid() {
    let (_, example) = MANUAL.split_once("```toml\n").expect("an example");
    let (example, _) = example.split_once("```").expect("its end");
    mete_client::policy::parse(example).expect("a valid file");
}

#[test]
fn manual_lists_every_key() {
    let name = |kind: &ScopeKind| match kind {
        ScopeKind::Cluster => "cluster",
        ScopeKind::Partition => "partition",
        ScopeKind::Qos => "QOS",
        ScopeKind::Role => "role",
        ScopeKind::User => "user",
        ScopeKind::RoleUser => "member",
    };
    let rows = Key::ALL.iter().map(|key| {
        let tables: Vec<&str> = key.tables().iter().map(name).collect();
        let tables = if tables.is_empty() {
            "all".to_owned()
        } else {
            tables.join(", ")
        };
        format!("| `{}` | {tables} |", key.name())
    });
    let missing: Vec<String> = rows.filter(|row| !KEYS.contains(row)).collect();
    assert!(missing.is_empty(), "policy-keys.md lacks {missing:#?}");
}

#[test]
fn job_numbers_continue_after_an_import() {
    let mut site = Site::with_master();
    site.start_batch();
    std::fs::write(site.path("work/slurm.conf"), "FirstJobId=500000").expect("a file");
    std::fs::write(site.path("work/config"), "NEXT_JOB_ID = 512345").expect("a file");
    let imported = site.cli("policy import --slurm-conf slurm.conf --job-ids config");
    let submit = |site: &Site| site.cli("submit --name j --hold -- true").done();

    with_file(&site, "apply --yes", &imported.done()).done();
    assert_eq!(submit(&site), "j-2000000");

    with_file(&site, "apply --yes", "cluster = { first_job_id = 7 }").done();
    site.kill("batch");
    site.restart("batch");
    site.until_done(&["batch", "list"]);
    assert_eq!(submit(&site), "j-2000001", "numbers never go back");
}
