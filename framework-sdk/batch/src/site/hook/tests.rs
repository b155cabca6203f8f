//! Runs real programs as the hook.

use std::os::unix::fs::PermissionsExt as _;
use std::time::Instant;

use mete_proto::batch::v1::{OperatorDecisions, SlurmRequest};
use mete_proto::types::v1::Shape;
use serde_json::json;
use tempfile::TempDir;

use super::*;

const SUBMIT: Event = Event::Submit { dry_run: false };

struct Site {
    hook: Arc<Hook>,
    folder: TempDir,
}

impl Site {
    /// The script runs in the site's folder.
    fn with_timeout(script: &str, timeout: Duration) -> Self {
        let folder = tempfile::tempdir().expect("a folder");
        let program = folder.path().join("hook");
        let text = format!("#!/bin/sh\ncd \"${{0%/*}}\"\n{script}\n");
        // A file that this process had open for writing could be busy while other tests fork.
        let written = std::process::Command::new("sh")
            .args(["-c", r#"printf %s "$1" >"$0" && chmod +x "$0""#])
            .args([program.as_os_str(), text.as_ref()])
            .status();
        assert!(written.expect("a shell").success());
        let program = Some(program);
        let hook = Arc::new(Hook::new(HookSettings { program, timeout }));
        Self { hook, folder }
    }

    fn new(script: &str) -> Self {
        Self::with_timeout(script, Duration::from_secs(30))
    }

    fn answering(answer: &Value) -> Self {
        Self::new(&format!("echo '{answer}'"))
    }

    async fn review(&self, event: Event, mut spec: JobSpec) -> Result<JobSpec, Refused> {
        let before = spec.clone();
        let result = self.hook.review(event, &["g1".to_owned()], &mut spec).await;
        assert!(result.is_ok() || spec == before, "a refused job changed");
        result.map(|_| spec)
    }

    fn read(&self, name: &str) -> String {
        std::fs::read_to_string(self.folder.path().join(name)).unwrap_or_default()
    }

    /// Waits until the process whose id is in the file `pid` has ended.
    async fn wait_for_end(&self) {
        let pid: u32 = self.read("pid").trim().parse().expect("a process id");
        let stat = || std::fs::read_to_string(format!("/proc/{pid}/stat"));
        until(|| !stat().is_ok_and(|it| !it.contains(") Z "))).await;
    }
}

async fn until(condition: impl Fn() -> bool) {
    let (start, mut poll) = (
        Instant::now(),
        tokio::time::interval(Duration::from_millis(5)),
    );
    while !condition() {
        assert!(start.elapsed() < Duration::from_secs(20), "timed out");
        poll.tick().await;
    }
}

fn own_job() -> JobSpec {
    JobSpec {
        name: "a".to_owned(),
        user: "u1".to_owned(),
        command: vec!["true".to_owned()],
        environment: [("A", "1"), ("B", "1")]
            .map(|(name, value)| (name.to_owned(), value.to_owned()))
            .into(),
        default_cpus: true,
        shape: Some(Shape {
            cpu_milli: 500,
            ..Shape::default()
        }),
        ..JobSpec::default()
    }
}

fn slurm_job() -> JobSpec {
    JobSpec {
        shape: None,
        default_cpus: false,
        slurm: Some(SlurmRequest {
            min_nodes: 2,
            tasks_per_node: 3,
            gpus_per_task: 1,
            memory_per_cpu_bytes: 1 << 30,
            partition: "gpu".to_owned(),
            ..SlurmRequest::default()
        }),
        ..own_job()
    }
}

async fn input_of(spec: JobSpec) -> Value {
    let site = Site::new("cat >input");
    assert_eq!(site.review(SUBMIT, spec.clone()).await, Ok(spec));
    serde_json::from_str(&site.read("input")).expect("JSON")
}

fn keys(object: &Value) -> Vec<&String> {
    object.as_object().expect("an object").keys().collect()
}

#[tokio::test]
async fn both_kinds_have_one_form() {
    let array = JobSpec {
        array: "0-9%2".to_owned(),
        ..own_job()
    };
    let (own, slurm) = (input_of(array).await, input_of(slurm_job()).await);
    assert_eq!(keys(&own["job"]), keys(&slurm["job"]));
    let seen = json!([
        own["user"],
        own["groups"],
        own["elements"],
        own["job"]["cpus_per_task"]
    ]);
    assert_eq!(seen, json!(["u1", ["g1"], 10, null]));
    let total = json!({"nodes": 2, "tasks": 6, "cpus": 6, "memory_bytes": 6_u64 << 30, "gpus": 6});
    assert_eq!(slurm["total"], total);
    assert_eq!(slurm["job"]["partition"], "gpu");
}

#[tokio::test]
async fn manual_lists_every_key() {
    let manual = concat!(
        env!("CARGO_MANIFEST_DIR"),
        "/../../docs/operate/submit-hook.md"
    );
    let manual = std::fs::read_to_string(manual).expect("the manual");
    let input = input_of(own_job()).await;
    for key in [keys(&input), keys(&input["job"])].concat() {
        assert!(manual.contains(&format!("`{key}`")), "{key}");
    }
}

#[tokio::test]
async fn repeated_keys_change_nothing() {
    for spec in [own_job(), slurm_job()] {
        let site = Site::answering(&json!({"job": input::job(&spec)}));
        assert_eq!(site.review(SUBMIT, spec.clone()).await, Ok(spec));
    }
}

#[tokio::test]
async fn every_key_reads_back() {
    let common = json!({
        "name": "b c", "role": "ml", "partition": "a,b", "qos": "long", "command": ["x", "y"],
        "script": "#!/bin/sh", "working_directory": "/w", "array": "1-3", "throttle": 2,
        "retries": 1, "time_limit_seconds": 60, "time_min_seconds": 1.5, "priority": -1,
        "band": "spill", "held": true, "dependency": "singleton", "constraints": ["zone=a"],
        "tolerations": ["t"], "cpus_per_task": 2, "memory_per_node_bytes": 1 << 30,
        "gpu_type": "t4", "gpus_per_node": 4, "requeue": false,
    });
    let slurm = json!({
        "role": "ml", "account": "x", "comment": "c", "max_nodes": 4, "nodes": 3, "tasks": 8,
        "tasks_per_node": 4, "tasks_per_gpu": 2, "gpus_per_task": null, "gpus": 4,
        "cpus_per_gpu": 2, "min_cpus_per_node": 2, "memory_per_gpu_bytes": 1 << 30,
        "exclusive": true, "required_nodes": ["n1"],
    });
    for (spec, changes) in [
        (own_job(), &common),
        (slurm_job(), &common),
        (slurm_job(), &slurm),
    ] {
        let site = Site::answering(&json!({"job": changes}));
        let job = input::job(&site.review(SUBMIT, spec).await.expect("accepted"));
        for key in keys(changes) {
            assert_eq!(job[key], changes[key], "{key}");
        }
        assert_eq!(job["memory_per_cpu_bytes"], Value::Null);
    }
}

#[tokio::test]
async fn merges_environment_and_passes_notes() {
    let job = json!({"environment": {"A": null, "C": "3"}});
    let site = Site::answering(&json!({"job": job, "message": "moved"}));
    let mut spec = own_job();
    let notes = site.hook.review(SUBMIT, &[], &mut spec).await;
    assert_eq!(notes, Ok(vec!["moved".to_owned()]));
    assert_eq!(json!(spec.environment), json!({"B": "1", "C": "3"}));
}

#[tokio::test]
async fn refusal_is_one_printable_line() {
    let site = Site::new(r#"printf %s '{"refuse": "no\n\u001bway"}'"#);
    let refused = site.review(SUBMIT, own_job()).await.expect_err("refused");
    assert_eq!(refused.code, Code::Policy);
    assert!(refused.detail.ends_with("job: no  way"), "{refused:?}");
}

#[tokio::test]
async fn change_cannot_undo_hook() {
    let site = Site::answering(&json!({"job": {"time_limit_seconds": 60, "name": "b"}}));
    let job = |time_limit_ms, by_operator| JobSpec {
        time_limit_ms,
        decisions: Some(OperatorDecisions {
            time_limit: by_operator,
            ..OperatorDecisions::default()
        }),
        ..own_job()
    };
    for spec in [job(30_000, false), job(90_000, true)] {
        assert_eq!(site.review(Event::Change, spec.clone()).await, Ok(spec));
    }
    for spec in [job(90_000, false), job(0, false)] {
        let refused = site.review(Event::Change, spec).await.expect_err("refused");
        assert!(
            refused.detail.ends_with("sets time_limit_seconds to 60"),
            "{refused:?}"
        );
    }
}

#[tokio::test]
async fn only_hook_makes_decisions() {
    let decided = |held, priority| {
        Some(OperatorDecisions {
            held,
            priority,
            ..OperatorDecisions::default()
        })
    };
    let answer = |job: Value| format!("echo '{}'", json!({"job": job}));
    let hold = answer(json!({"held": true}));
    let repeat = format!(r#"if grep -q '"held":true'; then {hold}; fi"#);
    for (script, held, expected) in [
        (&"true".to_owned(), true, None),
        (&hold, false, decided(true, false)),
        (&hold, true, decided(true, false)),
        (&repeat, true, None),
        (&answer(json!({"priority": -5})), true, decided(false, true)),
        (&answer(json!({"priority": 5})), false, None),
    ] {
        let mut spec = own_job();
        spec.conditions.get_or_insert_default().held = held;
        spec.decisions = decided(true, true);
        let spec = Site::new(script).review(SUBMIT, spec).await;
        assert_eq!(spec.expect("accepted").decisions, expected, "{script}");
    }
    let mut forged = own_job();
    forged.decisions = decided(true, true);
    let none = Hook::new(HookSettings::default());
    assert_eq!(none.review(SUBMIT, &[], &mut forged).await, Ok(Vec::new()));
    assert_eq!(forged.decisions, None);
}

#[tokio::test]
async fn srun_shows_users_command() {
    let srun = JobSpec {
        command: ["mete-step", "__step", "hold", "hostname"]
            .map(str::to_owned)
            .into(),
        ..slurm_job()
    };
    let input = input_of(srun.clone()).await;
    assert_eq!(input["job"]["command"], json!(["hostname"]));
    assert_eq!(input["interactive"], true);
    let site = Site::answering(&json!({"job": input["job"]}));
    assert_eq!(site.review(SUBMIT, srun.clone()).await, Ok(srun.clone()));
    let site = Site::answering(&json!({"job": {"command": ["date"]}}));
    let refused = site.review(SUBMIT, srun).await.expect_err("no effect");
    assert!(refused.detail.contains("job.command"), "{refused:?}");
}

#[tokio::test]
async fn failures_are_named() {
    for (script, fault) in [
        ("exit 3", "exited with code 3"),
        ("kill -9 $$", "signal 9"),
        ("echo secret", "expected a JSON object"),
        ("echo '{} {}'", "trailing characters"),
        ("yes", "more than 4 MiB"),
        (r#"echo '{"user": "root"}'"#, "unknown field `user`"),
        (
            r#"echo '{"job": {"user": "root"}}'"#,
            "unknown key job.user",
        ),
        (r#"echo '{"job": {"held": 1}}'"#, "cannot set job.held"),
        (r#"echo '{"job": {"cpus_per_task": -1}}'"#, "out of range"),
        (r#"echo '{"job": {"comment": "c"}}'"#, "only Slurm jobs"),
        (r#"echo '{"job": {"command": []}}'"#, "made the job invalid"),
    ] {
        let site = Site::new(&format!("echo secret >&2; {script}"));
        let refused = site.review(SUBMIT, own_job()).await.expect_err(script);
        assert_eq!(refused.code, Code::HookFailed, "{script}");
        let detail = refused.detail;
        assert!(
            detail.contains(fault) && !detail.contains("secret"),
            "{detail}"
        );
    }
}

#[tokio::test]
async fn unusable_program_is_reported() {
    let site = Site::new("true");
    let (settings, program) = (&site.hook.settings, site.folder.path().join("hook"));
    assert_eq!(settings.fault(), None);
    std::fs::set_permissions(&program, std::fs::Permissions::from_mode(0o644)).expect("set");
    assert!(settings.fault().is_some());
    std::fs::remove_file(program).expect("removed");
    let refused = site.review(SUBMIT, own_job()).await.expect_err("missing");
    assert!(refused.detail.contains("cannot be started"), "{refused:?}");
}

#[tokio::test]
async fn timeout_kills_process_group() {
    for (end, fault) in [("wait", "within 1s"), ("exit", "keeps its output open")] {
        let script = format!("sleep 600 & echo $! >pid; {end}");
        let site = Site::with_timeout(&script, Duration::from_secs(1));
        let refused = site.review(SUBMIT, own_job()).await.expect_err(end);
        assert!(refused.detail.ends_with(fault), "{refused:?}");
        site.wait_for_end().await;
    }
}

#[tokio::test]
async fn full_pipes_do_not_block() {
    let site = Site::new("head -c 1000000 /dev/zero >&2; printf %200000s '{}'");
    let spec = JobSpec {
        script: "#".repeat(200_000).into(),
        ..own_job()
    };
    assert_eq!(site.review(SUBMIT, spec.clone()).await, Ok(spec));
}

#[tokio::test]
async fn bounds_processes_and_kills_abandoned() {
    let site = Site::new("echo $$ >pid; echo >>started; exec sleep 600");
    let mut calls = tokio::task::JoinSet::new();
    for _ in 0..MAX_PROCESSES {
        let hook = Arc::clone(&site.hook);
        calls.spawn(async move { hook.review(SUBMIT, &[], &mut own_job()).await });
    }
    until(|| site.read("started").len() == MAX_PROCESSES).await;
    tokio::time::pause();
    let refused = site.review(SUBMIT, own_job()).await.expect_err("busy");
    tokio::time::resume();
    assert_eq!(refused.code, Code::Busy);
    calls.shutdown().await;
    site.wait_for_end().await;
    assert_eq!(site.hook.processes.available_permits(), MAX_PROCESSES);
}
