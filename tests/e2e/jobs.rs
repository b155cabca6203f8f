//! Batch features familiar from Slurm (scripts, dependencies, signals, output files and backfill),
//! and sessions with reused executors.

use crate::support::{Rng, Site, holds, until, wait_for_file};

/// A typical Slurm script.
const SCRIPT: &str = "#!/bin/bash
#SBATCH --job-name=sweep
#SBATCH --array=2-4:2%1
#SBATCH --output=%x-%A_%a.out
#SBATCH --mem=32M
#SBATCH --mail-type=END
echo \"$1 $SLURM_ARRAY_TASK_ID of $SLURM_ARRAY_TASK_COUNT in $SLURM_JOB_NAME\"
";

fn submit(site: &Site, flags: &[&str], script: &str) -> String {
    let usual = ["submit", "--cpus", "0.1", "--memory", "16MiB"];
    let rest = ["--", "sh", "-c", script];
    site.mete(&[&usual[..], flags, &rest[..]].concat()).done()
}

/// Reads a file in the jobs' working directory.
fn read_output(site: &Site, name: &str) -> String {
    let text = std::fs::read_to_string(site.path(&format!("work/{name}")));
    text.unwrap_or_else(|error| format!("{name}: {error}"))
}

#[test]
fn dependencies_signals_and_slurm_scripts() {
    let site = Site::dev(&[]);
    let held = submit(&site, &["--name", "held", "--hold"], "true");
    let warned = "trap 'echo warned; exit 0' USR1; echo begun; while :; do sleep 0.1; done";
    let flags = ["--time", "1h", "--signal", "USR1@59m58s", "--out", "%x.out"];
    let warned = submit(&site, &[&["--name", "warned"], &flags[..]].concat(), warned);
    let signalled = "trap 'exit 5' USR2; touch told; while :; do sleep 0.1; done";
    let signalled = submit(&site, &["--name", "told"], signalled);

    // The script's directives, arguments and environment.
    std::fs::write(site.path("work/sweep.sh"), SCRIPT).expect("a script");
    let path = site.arg("work/sweep.sh");
    let sweep = site.mete(&["submit", &path, "--", "point"]);
    sweep.stderr_has("no mail is sent");
    let sweep = sweep.done();
    let dependent = submit(&site, &["--name", "behind", "--after", &sweep], "exit 3");
    let never = submit(
        &site,
        &["--name", "never", "-d", &format!("afterok:{dependent}")],
        "",
    );
    assert_eq!(site.mete(&["batch", "wait", &dependent]).code, 3);
    for index in [2, 4] {
        let text = read_output(&site, &format!("{sweep}_{index}.out"));
        assert_eq!(text, format!("point {index} of 2 in sweep\n"));
    }
    site.wait_for_job(&never, "state", "CANCELLED");

    wait_for_file(&site.path("work/told"));
    site.mete(&["batch", "signal", "USR2", &signalled]).done();
    assert_eq!(site.mete(&["batch", "wait", &signalled]).code, 5);
    assert_eq!(site.mete(&["batch", "wait", &warned]).code, 0);
    assert_eq!(read_output(&site, "warned.out"), "begun\nwarned\n");

    let why = site.mete(&["why", "job", &held]);
    assert!(why.stdout.contains("HELD"), "{why}");
    site.mete(&["batch", "release", &held]).done();
    assert_eq!(site.mete(&["batch", "wait", &held]).code, 0);
}

#[test]
fn checkpoints_reach_masters_and_losses_reach_user() {
    let site = Site::dev(&["--nodes", "1"]);
    let script = r#""$METE_PROGRAM" batch saved && touch "saved$METE_ATTEMPT"; exec sleep 1000"#;
    let job = submit(&site, &["--checkpoint", "1h", "--out", "out"], script);
    for attempt in 1..=2 {
        wait_for_file(&site.path(&format!("work/saved{attempt}")));
        until("the masters to know of the save", || {
            let task = site.json(&["task", "show", &job]);
            let cost = &task.one()["preemption_cost"];
            let is_known =
                cost["checkpoint_interval_ms"] == 3_600_000 && !cost["saved_at"].is_null();
            holds(is_known, || cost.to_string())
        });
        assert!(!read_output(&site, "out").contains("preemptions"));
        site.cli("node drain n1 --deadline 1s").done();
        site.wait_for_job(&job, "state", "PENDING");
        site.cli("node drain n1 --cancel").done();
    }
    wait_for_file(&site.path("work/saved3"));
    for text in [
        read_output(&site, "out"),
        site.mete(&["why", "job", &job]).done(),
    ] {
        assert!(
            text.contains("2 preemptions have cost this job") && text.contains("--checkpoint"),
            "{text}"
        );
    }
    site.mete(&["batch", "saved"]).stderr_has("name a job");
}

/// An executor that doubles numbers. It always fails on 13. On the first attempt, it exits on 5 and
/// times out on 8.
const DOUBLES: &str = r#"echo loaded >&2; echo '{"ready":true}'
while read -r line; do
  number=${line##*:}; number=${number%\}}
  case "$line" in
    *'"attempt":1,"input":5}') exit 3;;
    *'"attempt":1,"input":8}') sleep 60;;
    *'"input":13}') echo '{"ok":false,"error":"unlucky"}'; continue;;
  esac
  echo "{\"ok\":true,\"output\":$((number * 2))}"
done"#;

#[test]
fn session_loses_no_task() {
    let site = Site::dev(&[]);
    let session = [
        ["batch", "session", "start", "double"],
        ["--max", "2", "--task-timeout", "2s"],
        ["--cpus", "0.1", "--memory", "16MiB"],
        ["--", "sh", "-c", DOUBLES],
    ];
    let session = site.mete(&session.concat()).done();
    let tasks: String = (0..40).map(|number| format!("{number}\n")).collect();
    std::fs::write(site.path("work/tasks.jsonl"), tasks).expect("a file of tasks");
    let path = site.arg("work/tasks.jsonl");
    let submitted = site.mete(&["submit", "--session", &session, "--retries", "1", &path]);
    let job = submitted.done();
    assert_eq!(site.mete(&["batch", "wait", &job]).code, 1, "one failed");

    let answers = site.mete(&["logs", &job]);
    let mut outputs: Vec<u64> = answers
        .stdout
        .lines()
        .map(|line| serde_json::from_str::<serde_json::Value>(line).expect("JSON"))
        .map(|answer| answer["output"].as_u64().expect("a number"))
        .collect();
    outputs.sort_unstable();
    let expected: Vec<u64> = (0..40).filter(|it| *it != 13).map(|it| it * 2).collect();
    assert_eq!(outputs, expected, "{answers}");
    let failed = site.mete(&["batch", "show", &format!("{job}/13")]);
    assert!(failed.stdout.contains("unlucky"), "{failed}");

    let sessions = site.json(&["batch", "session", "list", "-A"]);
    let row = sessions.find("job", &session).expect("it is open");
    assert!(
        row["elements"].as_u64() <= Some(2),
        "the programs stayed: {row}"
    );
    site.mete(&["batch", "session", "stop", "--drain", &session])
        .done();
    site.wait_for_job(&session, "state", "COMPLETED");
    let late = site.mete(&["submit", "--session", &session, &path]);
    late.refused(1, "ALREADY_TERMINAL");
}

#[test]
fn executor_uses_little_memory() {
    let site = Site::dev(&[]);
    let path = site.arg("work/executor");
    // Heaps and stacks only. Mapped files hold relocated data, whose size depends on the build profile.
    let sum = "/^[0-9a-f]+-/ { inode = $5 } /^Rss:/ && !inode { kib += $2 } END { print kib }";
    let reports =
        format!("awk '{sum}' /proc/$PPID/smaps >{path}.new; mv {path}.new {path}; exec sleep 1000");
    let session = [
        ["batch", "session", "start", "small"],
        ["--min=1", "--max=1", "--cpus=0.1", "--memory=64MiB"],
        ["--", "sh", "-c", &reports],
    ];
    site.mete(&session.concat()).done();
    wait_for_file(&site.path("work/executor"));
    let kib: u64 = read_output(&site, "executor")
        .trim()
        .parse()
        .expect("a size");
    assert!(kib < 4 * 1024, "{kib} KiB");
}

#[test]
fn drain_skips_loading_executors() {
    let site = Site::dev(&[]);
    let loads = format!("echo >{}; exec sleep 1000", site.arg("work/loads"));
    let session = [
        ["batch", "session", "start", "slow"],
        ["--min=1", "--max=1", "--cpus=0.1", "--memory=16MiB"],
        ["--", "sh", "-c", &loads],
    ];
    let session = site.mete(&session.concat()).done();
    wait_for_file(&site.path("work/loads"));
    site.mete(&["batch", "session", "stop", "--drain", &session])
        .done();
    site.wait_for_job(&session, "state", "COMPLETED");
}

#[test]
fn backfill_does_not_delay_wide_job() {
    let site = Site::with_agents(&["n1"], &["--share", "500m,512MiB"]);
    let runs = submit(&site, &["--gang", "3", "--time", "50m"], "exec sleep 1000");
    site.wait_for_job(&runs, "state", "RUNNING");
    let wide = submit(
        &site,
        &["--gang", "5", "--time", "1h"],
        "echo wide >> order",
    );
    let wait_for_reasons = |job: &str, texts: [&str; 2]| {
        until("a job to be told why it waits", || {
            let why = site.mete(&["why", "job", job]);
            holds(texts.iter().all(|text| why.stdout.contains(text)), || {
                why.to_string()
            })
        });
    };
    wait_for_reasons(&wide, ["expected start in 49m", "position 1 of 1"]);
    let long = submit(&site, &["--time", "2h"], "echo long >> order");
    let short = submit(&site, &["--time", "10m"], "echo short >> order");
    site.mete(&["batch", "wait", &short]).done();
    wait_for_reasons(&long, [&wide, "position 2 of 2"]);
    assert_eq!(site.json(&["batch", "history"]).texts("job"), [&short]);

    site.mete(&["batch", "cancel", &runs, "--yes"]).done();
    site.mete(&["batch", "wait", &long]).done();
    assert!(read_output(&site, "order").starts_with("short\nwide\n"));
}

// With METE_LONG=1, the framework is killed 200 times during 10,000 elements.
#[test]
fn elements_run_once_across_crashes() {
    let is_long = mete_test_support::is_long();
    let (kills, elements) = if is_long { (200, 10_000) } else { (10, 500) };
    let (mut site, mut rng) = (Site::cluster(), Rng::from_env());
    let array = format!("0-{}", elements - 1);
    let flags = ["--array", &array, "--throttle", "12"];
    let job = submit(&site, &flags, "echo $METE_INDEX >> ran");
    let path = site.path("work/ran");
    let ran = || -> Vec<u64> {
        let text = std::fs::read_to_string(&path).unwrap_or_default();
        text.lines().filter_map(|line| line.parse().ok()).collect()
    };
    // Some are so close together that the framework is killed during startup.
    let mut kill_points: Vec<u64> = (0..kills).map(|_| rng.below(elements - 150)).collect();
    kill_points.sort_unstable();
    for kill_point in kill_points {
        until("the array to get on", || {
            site.daemon("batch").alive()?;
            let so_far = ran().len() as u64;
            holds(so_far >= kill_point, || {
                format!("{so_far} of {kill_point} have run")
            })
        });
        site.kill("batch");
        assert!((ran().len() as u64) < elements, "killed too late to tell");
        site.restart("batch");
    }
    site.wait_for_batch();
    site.mete(&["batch", "wait", &job]).done();
    let mut ran = ran();
    ran.sort_unstable();
    assert_eq!(ran, (0..elements).collect::<Vec<_>>());
    assert_eq!(site.json(&["batch", "list"]).one()["completed"], elements);
    assert_eq!(
        site.json(&["batch", "stats", &job]).one()["attempts"],
        elements
    );
}

#[test]
fn cpu_and_pid_limits_apply() {
    if !rustix::process::geteuid().is_root() {
        return mete_test_support::skip("limits of CPU and processes: they need root");
    }
    let site = Site::cluster();
    let run = |limit, script| site.mete(&["run", limit, "--", "bash", "-c", script]);
    let burns = "TIMEFORMAT=%P; { time timeout 2 sh -c 'while :; do :; done'; } 2>&1; true";
    let percent: f64 = run("--cpu-limit=0.05", burns)
        .done()
        .parse()
        .expect("a number");
    assert!(percent < 10.0, "{percent} % of a CPU");
    let forks = "exec sh -c 'for i in 1 2 3 4 5 6; do sleep 5 & done'";
    run("--pids-limit=7", forks).done();
    let refused = run("--pids-limit=6", forks);
    assert!(refused.to_string().contains("fork"), "{refused}");
}

#[test]
fn reused_grant_keeps_elements_separate() {
    let mut site = Site::cluster();
    let script = "echo $METE_INDEX >> ran; echo $PPID
case $METE_INDEX in 3) exit 7;; 5) sleep 1000;; 7) [ $METE_ATTEMPT = 2 ] || exit 75;; esac";
    let flags = "submit --array=1-399:2 --reuse=3 --cpus=0.1 --time=5s --out=%a.out --retries=1 \
                 --retry-on=75";
    let job = site.sh(flags, script).done();
    wait_for_file(&site.path("work/21.out"));
    site.kill("batch");
    site.restart("batch");
    site.wait_for_batch();
    assert_ne!(site.mete(&["batch", "wait", &job, "--timeout=90s"]).code, 0);
    let shown = site.json(&["batch", "show", &job]);
    let elements = &shown.one()["elements_list"];
    let ends = [0, 1, 2, 3].map(|at| elements[at]["state"].clone());
    assert_eq!(ends, ["COMPLETED", "FAILED", "TIMEOUT", "COMPLETED"]);
    assert_eq!(elements[1]["exit_code"], 7);
    let read = |name: &str| std::fs::read_to_string(site.path("work").join(name)).expect(name);
    assert_eq!(read("ran").lines().count(), 201, "one was tried twice");
    let parents: std::collections::BTreeSet<String> = (1..400)
        .step_by(2)
        .map(|index| read(&format!("{index}.out")))
        .collect();
    assert!(parents.len() <= 4, "{parents:?}");
    until("the grants to be given back", || {
        let tasks = site.json(&["task", "list", "--state", "running"]);
        holds(tasks.items().is_empty(), || format!("{:?}", tasks.items()))
    });
    assert_ne!(site.mete(&["batch", "requeue", &job]).code, 0);
}

#[test]
fn reused_grant_is_cleaned_between_elements() {
    let site = Site::cluster();
    let script = "flock -n lock true || exit 9; test $METE_MASTER = nowhere || exit 8
exec 3>lock; flock 3; setsid sleep 1000 &";
    let flags = "submit --array=0-9 --reuse=1 --cpus=0.1 --env=METE_MASTER=nowhere";
    let job = site.sh(flags, script).done();
    site.mete(&["batch", "wait", &job, "--timeout=50s"]).done();
    let shown = site.json(&["batch", "show", &job]);
    let executors = shown.one()["in_session"].as_str().expect("a job");
    site.mete(&["batch", "wait", executors, "--timeout=50s"])
        .done();
}

#[test]
fn array_explains_executor_failures() {
    let site = Site::cluster();
    let submit = |flag| {
        site.mete(&["submit", "--array=0-3", "--reuse=1", flag, "--", "true"])
            .done()
    };
    for (flag, field, code) in [
        ("--chdir=/nope", "reason", "EXEC_FAILED"),
        ("--cpus=500", "waits", "INFEASIBLE"),
    ] {
        let job = submit(flag);
        until(code, || {
            let output = site.json(&["batch", "show", &job]).one()[field].to_string();
            holds(output.contains(code), || output.clone())
        });
    }
}

#[test]
fn submit_wait_times_out() {
    let mut site = Site::with_master();
    site.start_batch();
    let output = site.mete(&["submit", "--hold", "--wait", "--timeout=3s", "--", "true"]);
    assert_eq!(output.code, 7, "{output}");
}

#[test]
fn array_survives_simultaneous_executor_crashes() {
    let site = Site::with_agents(&["n1"], &["--share", "1,1GiB"]);
    let script = "mkdir died$METE_INDEX || exit 0
        until [ $(ls -d died* | wc -l) = 6 ]; do sleep 0.05; done; kill -9 $PPID";
    let array = submit(&site, &["--array=0-5", "--reuse=6"], script);
    site.mete(&["batch", "wait", &array]).done();
}

#[test]
fn time_min_shortens_only_backfilled_element() {
    let site = Site::with_agents(&["n1"], &["--share", "500m,512MiB"]);
    let runs = submit(&site, &["--gang", "3", "--time", "40m"], "exec sleep 1000");
    site.wait_for_job(&runs, "state", "RUNNING");
    let wide = submit(&site, &["--gang", "5", "--time", "1h"], "true");
    let long = submit(&site, &["--time", "1h", "--time-min", "45m"], "true");
    let flags = ["--array", "0-1%1", "--time", "1h", "--time-min", "10m"];
    let script = "echo $METE_TIME_LIMIT > limit$METE_INDEX; until [ -e go ]; do sleep 0.05; done";
    let array = submit(&site, &flags, script);
    site.wait_for_job(&array, "state", "RUNNING");
    assert_eq!(site.job(&long)["state"], "PENDING");
    site.mete(&["batch", "cancel", &wide, "--yes"]).done();
    site.mete(&["batch", "wait", &long]).done();
    std::fs::write(site.path("work/go"), "").expect("a file");
    site.mete(&["batch", "wait", &array]).done();
    let [first, next] = ["limit0", "limit1"].map(|it| {
        read_output(&site, it)
            .trim()
            .parse::<u32>()
            .expect("seconds")
    });
    assert!((2_100..=2_400).contains(&first), "{first}");
    assert_eq!(next, 3_600);
    site.mete(&["submit", "--time-min", "1m", "--", "true"])
        .stderr_has("--time-min needs a --time");
}

#[test]
fn preemption_stops_executors_between_tasks() {
    let site = cluster_with_guarantee("10m");
    let program = r#"echo '{"ready":true}'; touch here$METE_INDEX
        while read -r task; do sleep 0.2; echo '{"ok":true}'; done; echo bye >> left"#;
    let session = [
        ["batch", "session", "start", "stays"],
        ["--max", "2", "--min", "2"],
        ["--cpus", "0.1", "--memory", "16MiB"],
        ["--", "sh", "-c", program],
    ];
    let session = site.mete(&session.concat()).done();
    std::fs::write(site.path("work/tasks"), "1\n".repeat(2_000)).expect("a file");
    let tasks = site.mete(&["submit", "--session", &session, &site.arg("work/tasks")]);
    site.wait_for_job(&tasks.done(), "state", "RUNNING");
    // These are the youngest, but their priority spares them.
    let important = submit(
        &site,
        &["--array", "0-1", "--priority", "5"],
        "touch dear$METE_INDEX; exec sleep 1000",
    );
    until("the node to be full", || {
        let all = ["here0", "here1", "dear0", "dear1"]
            .map(|it| site.path(&format!("work/{it}")).exists());
        holds(all == [true; 4], || format!("{all:?}"))
    });
    let owner = submit(
        &site,
        &["--role", "service", "--gang", "2"],
        "echo $METE_JOB_ID $METE_GENERATION > gang",
    );
    site.mete(&["batch", "wait", &owner, "--timeout", "45s"])
        .done();
    assert_eq!(read_output(&site, "gang"), format!("{owner} 1\n"));
    assert_eq!(read_output(&site, "left"), "bye\nbye\n");
    site.wait_for_job(&important, "state", "RUNNING");
}

/// A node of 0.4 CPUs. `service` is guaranteed half, and reclaims it after `grace`.
fn cluster_with_guarantee(grace: &str) -> Site {
    let mut site = Site::with_master();
    site.start_agent("n1", &["--share", "400m,512MiB"]);
    let quota = format!("quota set service --guarantee=cpu=0.2 --grace {grace}");
    site.cli(&quota).done();
    site.spawn(
        "batch",
        &[
            "batch",
            "start",
            "--listen=127.0.0.1:0",
            "--role=batch",
            "--role=service",
        ],
    );
    site.wait_for_batch();
    site
}

#[test]
fn launcher_checkpoints_across_framework_crash() {
    let mut site = cluster_with_guarantee("10m");
    let script = "[ -e saved ] && { touch resumed; exit; }
        trap 'touch warned; until [ -e go ]; do sleep 0.05; done; touch saved; exit 0' USR1
        touch begun; while :; do sleep 0.05; done";
    let job = submit(
        &site,
        &["--gang=4", "--launcher", "--signal=USR1@10m"],
        script,
    );
    let wait_for = |site: &Site, name: &str| wait_for_file(&site.path("work").join(name));
    wait_for(&site, "begun");
    submit(&site, &["--role=service"], "true");
    wait_for(&site, "warned");
    site.kill("batch");
    std::fs::write(site.path("work/go"), "").expect("a file");
    wait_for(&site, "saved");
    site.restart("batch");
    site.wait_for_batch();
    wait_for(&site, "resumed");
    site.mete(&["batch", "wait", &job]).done();
}
