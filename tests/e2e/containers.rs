//! Container jobs, submitted from the command line and from job files, on a cluster where one node
//! has a container runtime.

use std::time::Duration;

use crate::support::command::Answer;
use crate::support::{Site, holds, until, wait_for_file, within};
use mete_test_support::containers::{Containerd, IMAGE, Release};
use mete_test_support::has_kernel;
use serde_json::Value;

const GROUP: &str = r#"
name = "group"
[run]
image   = "mete.test/busybox:1"
pull    = "never"
command = ["sh", "-c", "cat /shared/step; cat; exit 4"]
mounts  = ["SHARED:/shared"]
[run.env]
FROM = "the file"
[task]
cpus = 0.1
[[run.init]]
image   = "mete.test/busybox:1"
command = ["sh", "-c", "echo from a step > /shared/step"]
mounts  = ["SHARED:/shared"]
[[run.beside]]
name    = "helper"
image   = "mete.test/busybox:1"
command = ["sh", "-c", "echo helping; sleep 1000"]
"#;

/// Waits for a matching task and returns its name.
fn task(site: &Site, matches: impl Fn(&Value) -> bool) -> String {
    until("the task to be there", || {
        let tasks = site.json(&["task", "list"]);
        let found = tasks.items().iter().find(|task| matches(task));
        let name = found.and_then(|task| task["name"].as_str().map(str::to_owned));
        name.ok_or_else(|| tasks.0.to_string())
    })
}

/// Asserts that a job printed "here" after the progress of its image pull.
fn assert_pulled(answer: &Answer) {
    assert_eq!((answer.code, &*answer.stdout), (0, "here\n"), "{answer}");
    let stderr = &answer.stderr;
    assert!(stderr.contains("pull the image localhost:"), "{answer}");
    assert!(stderr.contains(" % of "), "{answer}");
}

#[test]
fn job_runs_on_node_with_runtime() {
    let mut site = Site::new();
    let Some(containerd) = Containerd::start(Release::Packaged, &site.path("containerd")) else {
        return;
    };
    site.start_master();
    let socket = containerd.socket().display().to_string();
    site.start_agent("with", &["--share", "1,1GiB", "--containers", &socket]);
    site.start_agent("without", &["--share", "500m,1GiB", "--containers", "off"]);
    site.start_batch();
    until("one node to have the label", || {
        let nodes = site.json(&["node", "list"]);
        let has = |name: &str| -> Result<bool, String> {
            let node = nodes.find("name", &site.node(name))?;
            Ok(node["labels"]["container-runtime"] == "containerd")
        };
        holds(has("with")? && !has("without")?, || nodes.0.to_string())
    });

    let small = ["run", "--cpus", "0.1", "--image", IMAGE];
    let output = site.mete(&[&small[..], &["--", "sh", "-c", "id; pwd; exit 6"]].concat());
    assert_eq!(output.code, 6, "{output}");
    assert!(output.stdout.starts_with("uid=0"), "{output}");
    assert!(
        output.stdout.ends_with("\n/\n"),
        "the image's directory: {output}"
    );
    let serve = "busybox httpd -p 127.0.0.1:$METE_PORT && echo $METE_PORTS";
    let port = site
        .mete(&[&small[..], &["--ports=1", "--", "sh", "-c", serve]].concat())
        .done();
    assert!(port.parse::<u16>().is_ok(), "{port}");
    // Neither image is cached, so both commands report a pull.
    let image = containerd.serve_image("first");
    let args = [
        "run", "--cpus", "0.1", "--image", &image, "--", "echo", "here",
    ];
    assert_pulled(&site.mete(&args));
    let image = containerd.serve_image("second");
    let args = [
        "submit", "--cpus", "0.1", "--image", &image, "--", "echo", "here",
    ];
    let first = format!("{}#1", site.mete(&args).done());
    let fetching = task(&site, |task| task["name"] == first.as_str());
    assert_pulled(&site.mete(&["task", "logs", "-f", &fetching]));
    container_group(&site);
}

#[test]
fn job_prefers_node_with_its_image() {
    let mut site = Site::new();
    site.start_master();
    let mut nodes = Vec::new();
    for name in ["n1", "n2"] {
        let directory = site.path(&format!("containerd-{name}"));
        let Some(containerd) = Containerd::start(Release::Packaged, &directory) else {
            return;
        };
        // Each job names its image in short, and can run only where that is.
        let tag = format!("docker.io/library/{name}:latest");
        containerd.ctr(&["images", "tag", IMAGE, &tag]);
        until("the tag", || {
            holds(containerd.has_images(&[&tag]), String::new)
        });
        let socket = containerd.socket().display().to_string();
        site.start_agent(name, &["--share", "500m,1GiB", "--containers", &socket]);
        nodes.push((name, containerd));
    }
    site.start_batch();
    let run_both = |site: &Site| {
        until("two nodes with a runtime", || {
            let nodes = site.json(&["node", "list"]);
            let has_runtime = |it: &Value| it["labels"]["container-runtime"] == "containerd";
            let is_ready = |it: &&Value| it["state"] == "ready" && has_runtime(it);
            let ready = nodes.items().iter().filter(is_ready).count();
            holds(ready == 2, || nodes.0.to_string())
        });
        // Without the preference, both would go to the same node. A report may still be on its way.
        until("each job to find its image", || {
            nodes.iter().try_for_each(|(name, _)| {
                let run = site.cli(&format!(
                    "run --cpus=0.1 --pull=never --image={name} -- true"
                ));
                holds(run.code == 0, || run.to_string())
            })
        });
    };
    run_both(&site);
    // A new leader learns the images again.
    site.kill("master");
    site.start_initialized_master();
    run_both(&site);
}

#[test]
fn job_survives_registry_and_cni_failures() {
    const DEADLINE: Duration = Duration::from_secs(180);
    let mut site = Site::new();
    let Some(containerd) = site.start_with_containers(Release::Packaged) else {
        return;
    };
    let image = containerd.serve_image("busy");
    containerd.throttle("busy", true);
    containerd.break_network(true);
    let job = format!("[run]\nimage = {image:?}\nnetwork = 'own'\ncommand = ['echo', 'it ran']\n");
    std::fs::write(site.path("job.toml"), job).expect("a file");
    site.spawn("run", &["run", "--cpus=0.1", "-f", &site.arg("job.toml")]);

    // Seven pulls take over half a minute.
    let mut await_retries = |stage: &str, count: usize, error: &str| {
        within(DEADLINE, stage, || {
            let shown = site.daemon("run").alive().expect("the job waits");
            let log = site.daemon("n1").log();
            let retries = log.matches(&format!("{stage} (retrying")).count();
            holds(retries >= count && shown.contains(error), || shown + &log)
        });
    };
    await_retries(&format!("pull the image {image}"), 7, "429 Too Many");
    containerd.throttle("busy", false);
    await_retries("create the sandbox", 5, "failed to setup network");
    containerd.break_network(false);
    let ended = within(DEADLINE, "the job to end", || {
        let run = site.daemon("run");
        run.status().ok_or_else(|| run.log())
    });
    let output = site.daemon("run").log();
    assert!(ended.success() && output.contains("it ran"), "{output}");
}

#[test]
fn shm_size_limits_shared_memory() {
    let mut site = Site::new();
    let Some(_containerd) = site.start_with_containers(Release::Packaged) else {
        return;
    };
    let job = format!(
        "[run]\nimage = {IMAGE:?}\nshm_size = '80MiB'\n[[run.init]]\nimage = {IMAGE:?}\n\
         command = ['sh', '-c', ': > /dev/shm/init']"
    );
    std::fs::write(site.path("work/job.toml"), job).expect("a file");
    let fill =
        "rm /dev/shm/init || exit; cat /dev/zero > /dev/shm/f; busybox stat -c %s /dev/shm/f";
    for (flag, mib) in [("", 80_u64), (" --shm-size 96MiB", 96)] {
        let size = site.sh(&format!("run --memory 256MiB -f job.toml{flag}"), fill);
        assert_eq!(size.done(), (mib << 20).to_string());
    }
    for (flags, why) in [
        ("1GiB", "needs an image"),
        ("0 -f job.toml", "greater than zero"),
        (
            "1GiB -f job.toml --mount /tmp:/dev/shm",
            "cannot be combined",
        ),
    ] {
        let answer = site.sh(&format!("submit --shm-size {flags}"), "true");
        assert!(answer.code != 0 && answer.stderr.contains(why), "{answer}");
    }
}

#[test]
fn peak_memory_counts_spikes_not_cache() {
    let mut site = Site::new();
    let Some(_containerd) = site.start_with_containers(Release::Packaged) else {
        return;
    };
    let work = site.arg("work");
    if rustix::fs::statfs(&work).is_ok_and(|it| it.f_type == 0x0102_1994) {
        return mete_test_support::skip("peak memory: temporary files are on a tmpfs");
    }
    let container = format!(" --image {IMAGE} --mount {work}");
    // Only the parent learns the peak of a process that has exited, so this one outlives a sample.
    let lasting_spike = "x=$(dd if=/dev/zero bs=30M count=1 | tr '\\0' x); x=; sleep 4";
    for (flags, spike, expected) in [
        ("", "true", 0..10),
        ("", "dd if=/dev/zero of=/dev/null bs=80M count=1", 70..100),
        (container.as_str(), "true", 0..30),
        (container.as_str(), lasting_spike, 30..150),
    ] {
        let script = format!("{spike}; dd if=/dev/zero of={work}/f bs=1M count=200; rm {work}/f");
        let job = site.sh(&format!("submit --memory 512MiB{flags}"), &script);
        let job = job.done();
        site.cli(&format!("batch wait {job}")).done();
        let stats = site.json(&["batch", "stats", &job]);
        let mib = stats.one()["rows"][1]["peak"].as_u64().expect("a peak") >> 20;
        assert!(expected.contains(&mib), "{spike}{flags}: {mib} MiB");
    }
}

/// Runs an init container and a sidecar, and attaches to the main container's stdin.
fn container_group(site: &Site) {
    let shared = site.arg("work");
    std::fs::write(site.path("group.toml"), GROUP.replace("SHARED", &shared)).expect("a file");
    let file = site.arg("group.toml");
    let job = site.mete(&["submit", "-i", "-f", &file]).done();
    let task = task(site, |task| task["phase"] == "RUNNING");
    let exec = ["task", "exec", &task, "--container", "helper", "--", "true"];
    // The task runs with its first container; the others begin a moment later.
    site.until_done(&exec);
    until("the helper to be heard", || {
        let logs = site.mete(&["task", "logs", &task, "--container", "helper"]);
        holds(logs.stdout == "helping\n", || logs.to_string())
    });
    site.mete(&["task", "exec", &task, "--", "grep", "step", "/shared/step"])
        .done();
    let attached = site.mete_with_input(&["task", "attach", &task, "-i"], b"typed\n");
    if has_kernel(6, 15) {
        assert_eq!(attached.status.code(), Some(4), "{attached:?}");
    }
    let ended = site.mete(&["batch", "wait", &job, "--timeout", "60s"]);
    assert_eq!(ended.code, 4, "{ended}");
    let logs = site.mete(&["logs", &job]);
    assert_eq!(logs.stdout, "from a step\ntyped\n", "{logs}");
}

#[test]
fn container_survives_agent_exit_during_start() {
    for release in Release::ALL {
        let mut site = Site::new();
        let Some(containerd) = site.start_with_containers(release) else {
            return;
        };
        let [slow, begun] = ["work/slow", "work/begun"].map(|it| site.path(it));
        containerd.delay_starts(&slow);
        for is_killed in [true, false] {
            std::fs::write(&slow, "").expect("a file");
            let job = submit_blocking(&site);
            wait_for_file(&begun);
            task(&site, |task| task["phase"] == "STARTING");
            if is_killed {
                site.kill("n1");
            } else {
                site.daemon("n1").stop();
            }
            site.restart("n1");
            wait_for_registration(&mut site);
            std::fs::remove_file(&slow).expect("there");
            assert_ran_once(&site, &job, &format!("{release:?}, killed: {is_killed}"));
        }
    }
}

#[test]
fn interrupted_sandbox_is_not_duplicated() {
    for release in Release::ALL {
        let mut site = Site::new();
        let Some(containerd) = site.start_with_containers(release) else {
            return;
        };
        let [next, held] = ["work/next", "work/held"].map(|it| site.path(it));
        containerd.delay_sandboxes(&next, &held);
        let submit = |site: &Site| {
            std::fs::write(&next, "").expect("a file");
            let job = submit_blocking(site);
            until("its sandbox to be under way", || {
                holds(held.exists(), || containerd.log())
            });
            job
        };
        let sandboxes = || containerd.log().matches("returns sandbox id").count();
        let complete = |all: usize| {
            std::fs::remove_file(&held).expect("there");
            until("the sandbox to be completed", || {
                holds(sandboxes() >= all, || containerd.log())
            });
        };

        let job = submit(&site);
        site.kill("n1");
        complete(1);
        site.restart("n1");
        assert_ran_once(&site, &job, &format!("{release:?}, completed"));

        let job = submit(&site);
        site.kill("n1");
        site.restart("n1");
        wait_for_registration(&mut site);
        complete(2);
        assert_ran_once(&site, &job, &format!("{release:?}, waited for"));
        assert_eq!(sandboxes(), 2, "{release:?}: a sandbox for each");
        assert_eq!(containerd.containers(), [""; 0], "{release:?}");
    }
}

fn wait_for_registration(site: &mut Site) {
    until("the next agent to be there", || {
        let log = site.daemon("n1").log();
        holds(log.contains("is registered"), || log.clone())
    });
}

/// Submits a job that writes `work/begun` and waits for [`assert_ran_once`].
fn submit_blocking(site: &Site) -> String {
    let mount = format!("{}:/own", site.arg("work"));
    let script = "echo once >> /own/begun; until [ -e /own/go ]; do sleep 0.05; done; exit 7";
    let flags = ["submit", "--cpus", "0.1", "--image", IMAGE];
    site.mete(&[&flags[..], &["--mount", &mount, "--", "sh", "-c", script]].concat())
        .done()
}

fn assert_ran_once(site: &Site, job: &str, case: &str) {
    let [begun, go] = ["work/begun", "work/go"].map(|it| site.path(it));
    task(site, |task| task["phase"] == "RUNNING");
    std::fs::write(&go, "").expect("a file");
    let ended = site.mete(&["batch", "wait", job, "--timeout", "60s"]);
    assert_eq!(ended.code, 7, "{case}: {ended}");
    let starts = std::fs::read_to_string(&begun).expect("there");
    assert_eq!(starts, "once\n", "{case}");
    for file in [begun, go] {
        std::fs::remove_file(file).expect("there");
    }
}
