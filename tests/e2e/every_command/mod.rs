//! Validates every command's output against the published schema, and fails if a command is not
//! covered.

#![expect(
    clippy::indexing_slicing,
    reason = "a missing field must fail the test"
)]

mod invocations;
mod standalone;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use crate::support::command::Answer;
use crate::support::framework::Raw;
use crate::support::schema::Schema;
use crate::support::{Site, holds, until};
use invocations::{Invocation, Prints, fixture, invocations};
use mete_sdk::Claim;
use serde_json::{Value, json};

/// Commands without structured output to check here, and why.
const EXEMPT: &[(&str, &str)] = &[
    (
        "dev",
        "runs until it is stopped; its readiness line is validated below",
    ),
    ("demo", "prints a tour; tested in first_steps"),
    ("ui", "runs until it is stopped"),
    ("master start", "runs until it is stopped"),
    ("agent start", "runs until it is stopped"),
    ("agent clear gpu", "needs a GPU; tested in gpu_discovery"),
    ("batch start", "runs until it is stopped"),
    ("service start", "runs until it is stopped"),
    ("login start", "runs until it is stopped"),
    ("kube start", "runs until it is stopped"),
    ("kube pause", "runs until it is stopped"),
    ("kube check", "needs an API server; tested in kubernetes"),
    ("bench overload", "needs root; tested in failover"),
    (
        "bench kubernetes",
        "needs the programs of Kubernetes, and minutes",
    ),
    (
        "task port forward",
        "runs until it is stopped; task_access validates its output",
    ),
    (
        "task attach",
        "prints what the task writes, and nothing of ours",
    ),
    ("batch remote", "runs under a launcher; tested in mpi"),
    ("ssh", "prints what ssh prints; tested in test_logins.py"),
    ("agent adopt", "runs under PAM; tested in test_logins.py"),
    ("batch executor", "runs in a session; tested in jobs"),
    ("slurm link", "creates links"),
    ("slurm sacct", "prints Slurm's format"),
    ("slurm sacctmgr", "prints Slurm's format"),
    ("slurm salloc", "prints Slurm's format"),
    ("slurm sattach", "only names mete's way"),
    ("slurm sbatch", "prints Slurm's format"),
    ("slurm sbcast", "only names mete's way"),
    ("slurm scancel", "prints Slurm's format"),
    ("slurm scontrol", "prints Slurm's format"),
    ("slurm scrontab", "only names mete's way"),
    ("slurm sdiag", "prints Slurm's format"),
    ("slurm seff", "prints Slurm's format"),
    ("slurm sinfo", "prints Slurm's format"),
    ("slurm sprio", "prints Slurm's format"),
    ("slurm squeue", "prints Slurm's format"),
    ("slurm sreport", "prints Slurm's format"),
    ("slurm srun", "prints Slurm's format"),
    ("slurm sshare", "prints Slurm's format"),
    ("slurm sstat", "prints Slurm's format"),
    ("completion", "prints a script of a shell"),
    ("man", "writes manual pages"),
    ("config default", "prints a configuration file"),
];

/// Starts a framework that holds its offers, so that there is one to show.
fn hoard(site: &Site) -> tokio::runtime::Runtime {
    let runtime = tokio::runtime::Runtime::new().expect("a runtime");
    let mut hoarder = runtime.block_on(Raw::open(site, "hoarder", "dev"));
    runtime.block_on(async {
        let claim = Claim::cpu_milli(100).memory_mib(16).count(4);
        let wanted = hoarder.session.want("all", claim).await;
        wanted.expect("declared");
        hoarder.offer("all").await;
    });
    runtime.spawn(async move {
        loop {
            hoarder.listen(Duration::from_secs(1)).await;
            hoarder.offers.clear();
        }
    });
    runtime
}

/// Shows an open offer, retrying because offers expire.
fn show_offer(site: &Site, schema: &Schema) {
    until("an open offer to be shown", || {
        let offers = site.json(&["offer", "list", "--framework", "hoarder"]);
        let id = offers.texts("id").first().copied().map(str::to_owned);
        let id = id.ok_or_else(|| offers.0.to_string())?;
        let answer = site.mete(&["offer", "show", &id, "-o", "json"]);
        holds(answer.code == 0, || answer.to_string())?;
        check(schema, &answer, Prints::Kind("Offer"));
        let text = site.mete(&["offer", "show", &id]);
        holds(text.stdout.contains("hoarder"), || text.to_string())
    });
}

/// All commands without subcommands, from the names of the man pages.
fn terminal_commands(site: &Site) -> BTreeSet<String> {
    let folder = site.arg("man");
    site.mete(&["man", &folder]).done();
    let pages: BTreeSet<String> = std::fs::read_dir(&folder)
        .expect("a directory")
        .flatten()
        .map(|entry| entry.file_name().to_string_lossy().into_owned())
        .map(|name| {
            name.trim_end_matches(".1")
                .trim_start_matches("mete")
                .to_owned()
        })
        .collect();
    let is_terminal = |page: &&String| {
        !pages
            .iter()
            .any(|other| other.starts_with(&format!("{page}-")))
    };
    let terminal_commands = pages.iter().filter(is_terminal);
    terminal_commands
        .map(|page| page.trim_start_matches('-').replace('-', " "))
        .collect()
}

fn check(schema: &Schema, answer: &Answer, prints: Prints) {
    match prints {
        Prints::Kind(kind) => {
            let value: Value = serde_json::from_str(&answer.stdout)
                .unwrap_or_else(|error| panic!("no JSON ({error}): {answer}"));
            let faults = schema.faults(kind, &value);
            assert!(faults.is_empty(), "{faults:#?}\nin {answer}");
        }
        Prints::Lines(object) => {
            assert!(!answer.stdout.is_empty(), "{answer}");
            for line in answer.stdout.lines() {
                let value: Value = serde_json::from_str(line).expect("JSON on each line");
                let faults = schema.faults(object, &value);
                assert!(faults.is_empty(), "{faults:#?}\nin {answer}");
            }
        }
    }
}

/// Runs a command with `-o json`, and checks its exit code and output.
fn run_and_check(site: &Site, schema: &Schema, invocation: &Invocation<'_>) -> Answer {
    let (command, arguments, code, prints) = invocation;
    let words: Vec<&str> = command.split(' ').collect();
    let answer = site.mete(&[&words[..], &["-o", "json"], arguments].concat());
    assert_eq!(answer.code, *code, "{answer}");
    // `show_offer` checks an open offer.
    if *command != "offer show" {
        check(schema, &answer, *prints);
    }
    answer
}

/// Checks that the table, JSON Lines, YAML and name formats work and agree.
fn other_formats(site: &Site, schema: &Schema, command: &[&str], kind: &str) {
    let run = |more: &[&str]| site.mete(&[command, more].concat());
    let items = site.json(command);
    let names: Vec<&str> = items.texts("name");
    assert_eq!(
        names.len(),
        items.items().len(),
        "every item has a name: {command:?}"
    );
    for format in ["table", "wide", "yaml"] {
        let answer = run(&["-o", format]);
        assert!(!answer.done().is_empty(), "{answer}");
    }
    for line in run(&["-o", "jsonl"]).done().lines() {
        let value: Value = serde_json::from_str(line).expect("JSON on each line");
        let faults = schema.faults(&schema.item_of(kind), &value);
        assert!(faults.is_empty(), "{faults:#?} in {command:?} -o jsonl");
    }
    let quiet = run(&["-q"]).done();
    let quiet: Vec<&str> = quiet.lines().collect();
    assert_eq!(quiet, names, "{command:?} -q");
    let picked = site.json(&[command, &["--fields", "name"]].concat());
    for item in picked.items() {
        let fields = item.as_object().map_or(0, serde_json::Map::len);
        assert_eq!(fields, 1, "{command:?} --fields name: {item}");
    }
    let none = site.json(&[command, &["--filter", "name=nobody"]].concat());
    assert!(none.items().is_empty(), "{command:?} --filter: {}", none.0);
    let one = format!("name={}", names.first().copied().unwrap_or_default());
    let one = site.json(&[command, &["--filter", &one]].concat());
    assert!(!one.items().is_empty(), "{command:?} --filter: {}", one.0);
    run(&["--fields", "nonsense"])
        .refused(2, "USAGE")
        .stderr_has("fields are");
}

/// Read-only commands whose output is stable between calls.
const STABLE: &[&str] = &[
    "status",
    "top",
    "node list",
    "node show",
    "framework list",
    "framework show",
    "task list",
    "task show",
    "quota tree",
    "quota show",
    "policy show",
    "policy history",
    "admin raft status",
    "agent show",
    "batch list",
    "batch history",
    "batch show",
    "ps",
    "why",
    "access whoami",
    "access list",
    "access members",
    "token list",
    "context list",
    "config show",
    "help",
    "version",
];

#[test]
fn output_matches_schema() {
    let fixture = fixture();
    let schema = Schema::of(&fixture.site);
    let hoarder = hoard(&fixture.site);
    show_offer(&fixture.site, &schema);
    hoarder.shutdown_background();
    let exempt: BTreeSet<&str> = EXEMPT.iter().map(|(command, _)| *command).collect();
    let invocations = invocations(&fixture);
    let all = [invocations.clone(), standalone::invocations()].concat();
    let known: BTreeSet<String> = all
        .iter()
        .map(|(command, ..)| *command)
        .chain(exempt.iter().copied())
        // The benchmarks belong to another program, and have no man pages.
        .map(|it| {
            if it.starts_with("bench ") {
                "bench"
            } else {
                it
            }
        })
        .map(|command| command.replace('-', " "))
        .collect();
    assert_eq!(
        terminal_commands(&fixture.site),
        known,
        "a command without a check, or a check without one"
    );
    for invocation @ (command, arguments, _, prints) in &invocations {
        let words: Vec<&str> = command.split(' ').collect();
        let site = match words[0] {
            "access" | "join" | "token" => &fixture.secure,
            _ => &fixture.site,
        };
        if let Prints::Kind(kind) = *prints
            && STABLE.contains(command)
        {
            other_formats(site, &schema, &[&words[..], arguments].concat(), kind);
        }
        let answer = run_and_check(site, &schema, invocation);
        if *command == "bench replay" {
            let replay: Value = serde_json::from_str(&answer.stdout).expect("JSON");
            let placed = &replay["items"][0]["placed"];
            assert_eq!(*placed, 2, "both pods fit: {answer}");
        }
    }
    let printed_kind = |(.., prints): &Invocation<'_>| match *prints {
        Prints::Kind(kind) => Some(kind.to_owned()),
        Prints::Lines(_) => None,
    };
    let seen: BTreeSet<String> = all.iter().filter_map(printed_kind).collect();
    // These kinds appear only nested, during port forwarding, as root, or with a Kubernetes cluster.
    let inner = [
        "BenchOverload",
        "ClaimList",
        "ElementList",
        "LedgerRunList",
        "ForwardedPortList",
        "KubeCheck",
    ];
    let inner = inner.map(str::to_owned);
    let unseen: Vec<String> = schema
        .kinds()
        .difference(&seen)
        .filter(|kind| !inner.contains(kind))
        .cloned()
        .collect();
    assert!(
        unseen.is_empty(),
        "kinds that no command prints: {unseen:?}"
    );
}

#[test]
fn readiness_errors_and_progress_match_schema() {
    let mut site = Site::dev(&[]);
    let schema = Schema::of(&site);
    let log = site.daemon("dev").log();
    let line = log.lines().find(|line| line.contains("DevReady"));
    let ready: Value = serde_json::from_str(line.expect("a line")).expect("JSON");
    assert_eq!(schema.faults("DevReady", &ready), Vec::<String>::new());
    for args in [&["node", "show", "nope"][..], &["node", "lsit"]] {
        let answer = site.mete(&[args, &["-o", "json"]].concat());
        let error: Value = serde_json::from_str(&answer.stderr).expect("an error in JSON alone");
        assert_eq!(
            schema.faults("Error", &error),
            Vec::<String>::new(),
            "{answer}"
        );
    }
    let flags = [
        "submit",
        "--wait",
        "--progress",
        "json",
        "--cpus",
        "0.1",
        "--",
        "sleep",
        "1",
    ];
    let answer = site.mete(&flags);
    assert_eq!(answer.code, 0, "{answer}");
    let lines = answer.stderr.lines().filter(|line| line.starts_with('{'));
    let lines: Vec<Value> = lines
        .map(|line| serde_json::from_str(line).expect("JSON"))
        .collect();
    assert!(!lines.is_empty(), "nothing was said while it ran: {answer}");
    for line in lines {
        assert_eq!(
            schema.faults("Progress", &line),
            Vec::<String>::new(),
            "{answer}"
        );
    }
    let silent = site.cli("run --progress none --export-all=false --cpus 0.1 -- true");
    assert_eq!(silent.stderr, "", "{silent}");
}

#[test]
fn validator_rejects_invalid_output() {
    let site = Site::new();
    let schema = Schema::of(&site);
    let good = json!({ "name": "mete", "version": "1", "protocols": ["p"] });
    assert_eq!(schema.faults("version", &good), Vec::<String>::new());
    for (bad, why) in [
        (json!({ "name": "mete" }), "version.version is missing"),
        (json!({ "name": 7, "version": "1" }), "version.name is 7"),
        (
            json!({ "name": "m", "version": "1", "x": 1 }),
            "version.x is not described",
        ),
        (json!([]), "version is []"),
    ] {
        let faults = schema.faults("version", &bad);
        assert!(
            faults.iter().any(|fault| fault.contains(why)),
            "{why}: {faults:?}"
        );
    }
}

#[test]
fn check_flag_sets_exit_code() {
    let mut site = Site::cluster();
    let plain = site.json(&["node", "list"]);
    let checked = site.mete(&["node", "list", "--check", "-o", "json"]);
    assert_eq!(checked.code, 0, "{checked}");
    assert_eq!(
        crate::support::command::Envelope::read(&checked).texts("name"),
        plain.texts("name")
    );
    let flags = ["submit", "--name", "huge", "--cpus", "5000", "--", "true"];
    let job = site.mete(&flags).done();
    until("the job to be known to wait", || {
        let answer = site.mete(&["why", "job", &job]);
        holds(answer.code == 0, || answer.to_string())
    });
    for args in [
        &["why", "job", &job][..],
        &["batch", "show", &job],
        &["batch", "list"],
    ] {
        assert_eq!(site.mete(args).code, 0, "a query that worked is no failure");
        let answer = site.mete(&[args, &["--check"]].concat());
        answer.refused(9, "CHECK_FAILED");
        assert!(
            !answer.stdout.is_empty(),
            "what was found is shown: {answer}"
        );
    }
    site.kill("n1");
    until("the node to be amiss", || {
        let answer = site.mete(&["node", "list", "--check"]);
        holds(answer.code == 9, || answer.to_string())
    });
    let node = site.node("n1");
    let answer = site.mete(&["node", "list", "--check"]);
    answer
        .refused(9, "CHECK_FAILED")
        .stderr_has(&node)
        .stderr_has("unreachable");
    assert!(answer.stdout.contains(&node), "{answer}");
    site.mete(&["status", "--check"]).refused(9, "CHECK_FAILED");
    assert_eq!(site.mete(&["status"]).code, 0);
    for args in [&["quota", "set", "x", "--check"][..], &["dev", "--dry-run"]] {
        site.mete(args)
            .refused(2, "USAGE")
            .stderr_has("does nothing here");
    }
}

#[test]
fn watch_prints_state_then_changes() {
    let mut site = Site::dev(&["--nodes", "0", "--fake", "1"]);
    let commands: [(&str, &[&str]); 3] = [
        ("stream", &["quota", "tree", "--watch", "-o", "json"]),
        ("again", &["quota", "tree", "--watch=0.2", "-o", "json"]),
        ("status", &["status", "--watch=0.2", "-q"]),
    ];
    for (name, args) in commands {
        site.spawn(name, args);
    }
    let wait_for = |site: &mut Site, name: &str, text: &str| {
        until(&format!("{name} to say {text}"), || {
            let log = site.daemon(name).alive()?;
            holds(log.contains(text), || log)
        });
    };
    for name in ["stream", "again"] {
        wait_for(&mut site, name, "\"path\":\"batch\"");
    }
    let id = site.json(&["status"]).one()["cluster_id"].clone();
    let id = id.as_str().expect("an id").to_owned();
    until("the status to be said twice", || {
        let log = site.daemon("status").alive()?;
        holds(log.matches(&id).count() >= 2, || log)
    });
    site.mete(&["quota", "set", "late"]).done();
    for name in ["stream", "again"] {
        wait_for(&mut site, name, "\"path\":\"late\"");
        let lines: BTreeMap<usize, Value> = site
            .daemon(name)
            .log()
            .lines()
            .filter_map(|line| serde_json::from_str(line).ok())
            .enumerate()
            .collect();
        assert!(lines.len() >= 4, "each item is a line of JSON: {lines:?}");
    }
}
