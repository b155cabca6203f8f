//! Opens the master directory, backup, agent directory and credentials that a release wrote.

use std::collections::BTreeMap;

use mete_test_support::reserve::Lock;
use serde_json::Value;

use super::cluster::{
    archives, is_secure, reopen, site_archives, spawn, start_batch, start_master, start_new_agent,
    unpack, use_credentials,
};
use super::{arg, read_json};
use crate::support::reap::entries;
use crate::support::{CLIENT, Site, command, holds, until};

/// Path suffixes of values that are not stored: generated prose, the allocator's decisions, and
/// means over time.
pub(super) const DERIVED: &[&str] = &[
    ".waits",
    ".changes",
    "usage.until",
    ".numbers.target",
    ".recent_usage.cpu",
    ".recent_usage.mem",
    ".claim_list.reason",
    ".claim_list.reason_detail",
];

/// Path suffixes of values that differ between two submissions of the same job file.
const PER_SUBMISSION: &[&str] = &[
    ".job",
    ".name",
    ".submitted",
    ".in_session",
    ".waits",
    ".HOME",
    ".PATH",
    ".SLURM_SUBMIT_DIR",
    ".METE_UMASK",
];

/// A role's settings once `guarantee` is the built-in `reclaim`: only a chosen `fair` stays.
fn upgraded(quota: &Value) -> Value {
    let mut quota = quota.clone();
    let explicit = quota.pointer("/sharing/explicit").and_then(Value::as_array);
    if quota["reclaim"] == "fair" && !explicit.is_some_and(|it| it.contains(&"reclaim".into())) {
        quota["reclaim"] = "guarantee".into();
    }
    // These lists name only the settings whose origin their value does not imply.
    for list in ["/sharing/explicit", "/sharing/inherited"] {
        if let Some(Value::Array(names)) = quota.pointer_mut(list) {
            names.retain(|it| it != "reclaim");
        }
    }
    quota
}

/// Lists the values of `old` that `new` lacks or has changed. `new` may have more keys.
fn differences(path: &str, old: &Value, new: Option<&Value>, ignored: &[&str]) -> Vec<String> {
    let is_ignored = ignored.iter().any(|suffix| path.ends_with(suffix));
    let quota = (path == "quota.quota").then(|| upgraded(old));
    let old = quota.as_ref().unwrap_or(old);
    match (old, new) {
        // This setting had no effect.
        (_, None) if path.ends_with("insist") => Vec::new(),
        // This label has become a field of the spec, which the masters do not show.
        (_, None) if path.ends_with("labels.mete/trust") => Vec::new(),
        (_, None) => vec![format!("{path} is missing")],
        (_, Some(new)) if is_ignored || old == new => Vec::new(),
        // The releases lost a running element's start time when the batch framework restarted.
        (Value::Null, Some(Value::String(_))) if path.ends_with("elements_list.started") => {
            Vec::new()
        }
        // They also lost the nodes and the reason of an ended job that was still in the queue.
        (Value::Array(old), Some(Value::Array(_))) if old.is_empty() && path == "batch.nodes" => {
            Vec::new()
        }
        (Value::Null, Some(Value::String(_))) if path == "batch.reason" => Vec::new(),
        // A script was shown with its text and options, and is now shown by its name.
        (Value::Array(old), Some(Value::Array(new))) if old.starts_with(&["mete:exec".into()]) => {
            let mut parts = old.splitn(2, |it| it == "--");
            let (options, arguments) = (parts.next().unwrap_or_default(), parts.next());
            let named = options
                .windows(2)
                .filter(|it| it[0] == "--mete" || it[0] == "--script");
            let words = Vec::from_iter(
                named
                    .map(|it| &it[1])
                    .chain(arguments.unwrap_or_default())
                    .cloned(),
            );
            Vec::from_iter(
                (!new.ends_with(&words)).then(|| format!("{path} was {old:?} and is {new:?}")),
            )
        }
        (Value::Object(old), Some(Value::Object(new))) => old
            .iter()
            .flat_map(|(key, old)| {
                differences(&format!("{path}.{key}"), old, new.get(key), ignored)
            })
            .collect(),
        (Value::Array(old), Some(Value::Array(new))) if old.len() == new.len() => old
            .iter()
            .zip(new)
            .flat_map(|(old, new)| differences(path, old, Some(new), ignored))
            .collect(),
        (_, Some(new)) => vec![format!("{path} was {old} and is {new}")],
    }
}

/// The release's output items, by the command that printed them.
fn answers(site: &Site, file: &str) -> BTreeMap<String, Value> {
    read_json(&site.path("work").join(file))
}

pub(super) fn assert_answers(site: &Site, file: &str, ignored: &[&str]) {
    for (query, old) in answers(site, file) {
        let args: Vec<&str> = query.split(' ').collect();
        until(&format!("`mete {query}` to match {file}"), || {
            let found = differences(args[0], &old, site.json(&args).0.get("items"), ignored);
            holds(found.is_empty(), || found.join("\n"))
        });
    }
}

#[test]
fn master_directory_opens_whole() {
    for archive in archives() {
        let mut site = unpack(&archive);
        start_master(&mut site, "master");
        assert_answers(&site, "master.json", DERIVED);
        start_batch(&mut site);
        assert_answers(&site, "batch.json", DERIVED);
    }
}

#[test]
fn backup_restores_whole() {
    for archive in archives() {
        let mut site = unpack(&archive);
        let restore = "admin snapshot restore backup --state-dir restored --force --hold=false";
        site.cli(restore).done();
        start_master(&mut site, "restored");
        // A restore fences the old framework processes and restarts their failover timeouts.
        let reset = [
            "framework.incarnation",
            "framework.state",
            "framework.state_since",
        ];
        assert_answers(&site, "master.json", &[DERIVED, &reset].concat());
        start_batch(&mut site);
        assert_answers(&site, "batch.json", DERIVED);
    }
}

#[test]
fn held_jobs_run_after_release() {
    for archive in archives() {
        let mut site = reopen(&archive);
        start_new_agent(&mut site, &["--share=2,1GiB", "--config=agent.toml"]);
        site.mete(&["batch", "release", "held-4"]).done();
        site.mete(&["batch", "wait", "held-4", "dependent-5"])
            .done();
        assert_eq!(site.mete(&["logs", "held-4"]).done(), "hello from held-4");
        // Earlier releases lack some kinds of job.
        let answers = answers(&site, "batch.json");
        let has_job = |name| answers.keys().any(|it| it.contains(name));
        if has_job("shared-second") {
            // Its script and most of its environment are stored once for two jobs.
            site.cli("batch release shared-second").done();
            site.cli("batch wait shared-second").done();
            assert_eq!(site.cli("logs shared-second").done(), "second 2000");
        }
        if has_job("sbatch-held") {
            site.cli("batch release sbatch-held").done();
            let ended = site.cli("batch wait sbatch-held");
            assert_eq!(ended.code, 5, "{ended}");
        }
    }
}

#[test]
fn agent_keeps_identity_and_statuses() {
    // The agent's cgroups are named after its ID, which is the same in every run of this test.
    let _lock = Lock::acquire("compatibility-agent");
    for archive in archives() {
        let mut site = reopen(&archive);
        let (state, run) = (site.arg("work/n1"), site.arg("run"));
        let flags = ["--name", "n1", "--listen", "127.0.0.1:0"];
        let directories = ["--state-dir", &state, "--run-dir", &run];
        spawn(&mut site, "agent", &[flags, directories].concat());
        let node = until("the node to be ready", || {
            site.daemon("agent").alive()?;
            let node = site.json(&["node", "show", "n1"]).one().clone();
            holds(node["state"] == "ready", || node.to_string()).map(|()| node)
        });
        let old = &answers(&site, "master.json")["node list"][0];
        assert_eq!(node["agent_id"], old["agent_id"]);

        // Only the agent's checkpoint has this exit code.
        let ended = site.mete(&["batch", "wait", "offline"]);
        assert_eq!(ended.code, 7, "{ended}");
        let log = site.mete(&["task", "logs", "offline"]).done();
        assert_eq!(log, "stored output");
        until("the task that was running to be reported", || {
            let tasks = site.json(&["task", "list", "--framework", "web"]);
            holds(tasks.one()["reason"] == "NODE_REBOOTED", || {
                tasks.0.to_string()
            })
        });
    }
}

#[test]
fn job_files_produce_the_same_jobs() {
    for archive in archives() {
        let site = reopen(&archive);
        let answers = answers(&site, "batch.json");
        let mut files = entries(&archive.with_file_name("jobs"));
        // The releases translated `#SBATCH` lines; see the changelog.
        files.retain(|it| !it.ends_with("slurm.sh"));
        assert!(!files.is_empty());
        for file in files {
            let as_recorded = [("METE_EXPORT_ALL", "false")];
            let job = command::run(&site, &["submit", arg(&file)], &as_recorded).done();
            let name = |id: &str| id.trim_end_matches(char::is_numeric).to_owned();
            let query = name(&format!("batch show {job}"));
            let old = answers.iter().find(|(old, _)| name(old) == query);
            let (_, old) = old.expect("the release submitted this file");
            let new = site.json(&["batch", "show", &job]);
            let found = differences(&job, old, new.0.get("items"), PER_SUBMISSION);
            assert!(found.is_empty(), "{found:#?}");
        }
    }
}

#[test]
fn policy_and_calendar_still_apply() {
    for archive in site_archives() {
        let site = reopen(&archive);
        for (noun, file) in [("policy", "policy.toml"), ("quota", "roles.toml")] {
            let file = archive.with_file_name(file);
            site.mete(&[noun, "plan", "--check", "-f", arg(&file)])
                .done();
        }
        let too_long = site.cli("submit --dry-run --partition=short --time=2h -- true");
        too_long.stderr_has("error[POLICY]");
        for (job, code) in [("capped", "CAPPED"), ("reserved", "BOOKING")] {
            until(&format!("{job} to wait with {code}"), || {
                let why = site.mete(&["why", "job", job]);
                holds(why.stdout.contains(code), || why.to_string())
            });
        }
    }
}

#[test]
fn members_keep_their_rights() {
    for archive in archives().iter().filter(|it| it.ends_with("secure.tar.gz")) {
        let mut site = reopen(archive);
        assert!(is_secure(&site));
        for (member, expected) in answers(&site, "rights.json") {
            use_credentials(&mut site, CLIENT, &member);
            for (line, is_allowed) in expected.as_object().expect("results by command") {
                let answer = site.cli(line);
                assert_eq!(*is_allowed, answer.code == 0, "{member}: {answer}");
                // The remaining commands need even higher ranks.
                if answer.code != 0 {
                    break;
                }
            }
        }
    }
}

#[test]
fn secure_cluster_keeps_the_environment_of_its_jobs() {
    for archive in archives().iter().filter(|it| it.ends_with("secure.tar.gz")) {
        let site = reopen(archive);
        let passed_few = ["v2", "v3"]
            .iter()
            .any(|it| archive.with_file_name("").ends_with(it));
        until("the last feature level", || {
            let status = site.cli("admin raft status").stdout;
            holds(
                status.contains(&format!("level {}", mete_state::LEVEL)),
                || status,
            )
        });
        let export = || site.cli("quota export").done();
        assert_eq!(
            export().contains("export_all = false"),
            passed_few,
            "{}",
            export()
        );
        site.cli("quota set / --export-all true").done();
        assert!(export().contains("export_all = true"), "{}", export());
    }
}
