//! Metrics, health endpoints, logs and `status --check` report what is wrong.

mod prometheus;

use std::io::{Read, Write};
use std::net::TcpStream;
use std::os::unix::net::UnixDatagram;

use mete_test_support::wait::DEADLINE;
use rustix::process::Signal;
use serde_json::Value;

use crate::support::{Site, free_port, holds, until};

/// The status code and body of a GET request.
fn get(address: &str, path: &str) -> Result<(u16, String), String> {
    let mut answer = String::new();
    TcpStream::connect(address)
        .and_then(|mut stream| {
            stream.write_all(format!("GET {path} HTTP/1.0\r\n\r\n").as_bytes())?;
            stream.read_to_string(&mut answer)
        })
        .map_err(|error| error.to_string())?;
    let (head, body) = answer.split_once("\r\n\r\n").ok_or("no header")?;
    Ok((head[9..12].parse().expect("a status"), body.to_owned()))
}

pub(super) fn wait_for_answer(address: &str, path: &str, status: u16, text: &str) {
    until(&format!("{path} to answer {status} with {text}"), || {
        let answer = get(address, path)?;
        // A metric's help may read like a sample, as in `# HELP mete_batch_active 1 if`.
        let lines = answer.1.split_inclusive('\n');
        let body: String = lines.filter(|it| !it.starts_with("# HELP")).collect();
        holds(answer.0 == status && body.contains(text), || {
            format!("{answer:?}")
        })
    });
}

/// Makes a daemon serve metrics and log JSON at the default level. Returns the address.
fn monitor(site: &mut Site, daemon: &str) -> String {
    let address = format!("127.0.0.1:{}", free_port());
    let env = [
        "env",
        "-u",
        "METE_LOG",
        "METE_LOG_FORMAT=json",
        &format!("METE_METRICS={address}"),
    ];
    site.set_prefix(daemon, env.map(Into::into).into());
    address
}

/// Waits for an event in a log whose lines must all be JSON, and returns its fields.
fn wait_for_event(site: &mut Site, daemons: &[&str], kind: &str, object: &str) -> Value {
    until(&format!("{kind} of {object} to be logged"), || {
        let logs: Vec<String> = daemons.iter().map(|it| site.daemon(it).log()).collect();
        let lines = logs
            .iter()
            .flat_map(|it| it.split_inclusive('\n'))
            .filter(|it| it.ends_with('\n'));
        lines
            .map(|line| serde_json::from_str::<Value>(line).expect(line)["fields"].take())
            .find(|it| it["kind"] == kind && it["object"].to_string().contains(object))
            .ok_or_else(|| logs.concat())
    })
}

fn wait_for_check(site: &Site, code: i32, text: &str) {
    until(&format!("the check to exit with {code}: {text}"), || {
        let answer = site.cli("status --check");
        holds(answer.code == code && answer.stdout.contains(text), || {
            answer.to_string()
        })
    });
}

/// The metrics in the reference's table, with their labels.
fn documented_metrics() -> Vec<(String, Vec<&'static str>)> {
    let page = include_str!("../../../docs/reference/metrics.md");
    let (_, table) = page.split_once("| Source | Metrics |").expect("a table");
    let rows = table.lines().skip(2).take_while(|it| it.starts_with('|'));
    let cells = rows.filter_map(|row| row.split('|').nth(2));
    let spans = cells.flat_map(|cell| cell.split('`').skip(1).step_by(2));
    let metric = |span: &'static str| {
        let mut words = span.trim_end_matches('}').split(['{', ',']);
        let name = words.next().unwrap_or_default().replace('R', "cpu_cores");
        (format!("mete_{name}"), words.collect())
    };
    spans
        .filter(|it| *it != "metrics_holders")
        .map(metric)
        .collect()
}

#[test]
fn check_fails_while_a_gpu_limit_has_no_effect() {
    let mut site = Site::with_master();
    site.start_agent("n1", &["--device=kubelet-gpu/a100=g0"]);
    site.until_done(&["status", "--check"]);

    site.cli("quota set lab --limit gpu=1").done();

    let status = site.cli("status --check");
    assert_eq!(status.code, 9, "{status}");
    assert!(
        status.to_string().contains("GPU limit of role lab"),
        "{status}"
    );
}

#[test]
fn documented_metrics_are_served() {
    // These need huge pages, a GPU's driver, several masters or a secure cluster.
    let absent = [
        "hugepages",
        "gpu_busy",
        "gpu_idle",
        "gpu_memory",
        "clock_offset",
        "replication_lag",
        "certificate",
    ];
    let mut site = Site::new();
    let addresses = ["master", "n1", "batch"].map(|it| monitor(&mut site, it));
    site.start_master();
    site.start_agent("n1", &[super::SHARE, &["--device", "gpu=g0"]].concat());
    site.start_batch();
    site.cli("quota set batch --guarantee cpu=0.1 --limit cpu=100")
        .done();
    site.cli("policy set role batch budget=100h").done();
    // A histogram appears with its first observation, so make a claim wait.
    site.cli("run --array=0-1 --cpus=0.1 --gpus=1 --time=1m -- sleep 0.2")
        .done();
    site.cli("submit --array=0-1 --cpus=0.1 --gpus=1 --time=1h -- sleep 600")
        .done();
    let mut documented = documented_metrics();
    documented.retain(|(name, _)| !absent.iter().any(|it| name.contains(it)));
    assert!(documented.len() > 40);
    until("every metric to have a sample", || {
        let mut served = String::new();
        for address in &addresses {
            served += &get(address, "/metrics")?.1;
        }
        let is_served = |(name, labels): &&(String, Vec<&str>)| {
            served.lines().any(|line| {
                let series = line.split(['{', ' ']).next().unwrap_or_default();
                series.trim_end_matches("_count") == name
                    && labels.iter().all(|it| line.contains(&format!("{it}=")))
            })
        };
        let missing = Vec::from_iter(documented.iter().filter(|it| !is_served(it)));
        holds(missing.is_empty(), || format!("{missing:?}"))
    });
}

#[test]
fn check_finds_unreachable_daemons() {
    let mut site = Site::with_agents(&["n1"], super::SHARE);
    site.spawn("jobs", &["batch", "start", "--name", "jobs"]);
    site.wait_for_log("jobs", "listens on");
    wait_for_check(&site, 0, "1 ready");
    site.kill("jobs");
    wait_for_check(&site, 9, "framework jobs is disconnected");
    site.restart("jobs");
    wait_for_check(&site, 0, "1 ready");

    let closed = format!("127.0.0.1:{}", free_port());
    site.start_agent("n2", &[super::SHARE, &["--advertise", &closed]].concat());
    wait_for_check(
        &site,
        9,
        &format!("cannot connect to node {} at {closed}", site.node("n2")),
    );
}

#[test]
fn master_notifies_systemd_and_ignores_sighup() {
    let mut site = Site::new();
    std::fs::create_dir_all(site.path("master/lost+found")).expect("a directory");
    let systemd = UnixDatagram::bind(site.path("notify")).expect("a socket");
    systemd.set_read_timeout(Some(DEADLINE)).expect("a timeout");
    site.set_prefix(
        "master",
        vec![
            "env".into(),
            format!("NOTIFY_SOCKET={}", site.arg("notify")),
        ],
    );
    site.start_master();
    until("the notification", || {
        let mut buffer = [0; 256];
        let length = systemd.recv(&mut buffer).expect("a notification");
        let message = String::from_utf8_lossy(&buffer[..length]).into_owned();
        holds(message == "READY=1\nSTATUS=ready", || message)
    });

    site.signal("master", Signal::HUP);
    site.wait_for_log("master", "ignored SIGHUP");
    site.cli("quota set after").done();
    site.daemon("master").stop();
    assert!(site.path("master/lost+found").is_dir() && site.path("master/CURRENT").exists());
}

#[test]
fn one_span_covers_task_lifecycle() {
    let mut site = Site::cluster();
    site.cli("run --cpus=0.1 -- true").done();
    site.wait_for_log("master", "task_ended");
    let [master, agent] = ["master", "n1"].map(|daemon| {
        let log = site.daemon(daemon).log();
        let lines = log
            .lines()
            .filter_map(|line| serde_json::from_str::<Value>(line).ok());
        lines
            .filter(|it| it["span"]["name"] == "task")
            .collect::<Vec<_>>()
    });
    let mut kinds: Vec<&Value> = master.iter().map(|it| &it["fields"]["kind"]).collect();
    kinds.dedup();
    assert_eq!(kinds, ["offer_accepted", "task_launched", "task_ended"]);
    assert!(!agent.is_empty());
    for line in master.iter().chain(&agent) {
        assert_eq!(line["span"], master[0]["span"]);
    }
}

#[test]
fn events_are_logged_and_counted() {
    let mut site = Site::new();
    let address = monitor(&mut site, "master");
    site.start_master();
    site.start_agent("n1", super::SHARE);
    site.start_batch();
    site.cli("quota set service --guarantee cpu=0.5 --grace 1s")
        .done();
    let job = site.cli("submit --cpus=0.5 -- sleep 600").done();
    wait_for_answer(
        &address,
        "/metrics",
        200,
        "mete_quota_lent_cpu_cores{role=\"service\"} 0.5\n",
    );

    site.spawn("web", &["service", "start", "--", "sleep", "600"]);
    let (event, node) = (
        wait_for_event(&mut site, &["master"], "ticket_opened", ""),
        site.node("n1"),
    );
    let victims = event["victims"].to_string();
    assert!(
        event["role"] == "service" && victims.contains(&job) && victims.contains(&node),
        "{event}"
    );
    for line in [
        "mete_reclaims_total{cause=\"guarantee\"} 1",
        "mete_tasks{framework=\"service\",phase=\"running\"} 1",
        "mete_quota_guarantee_unmet{role=\"service\"} 0",
        "mete_quota_late_returns_total{role=\"service\"} 0",
        "mete_claim_wait_duration_seconds_count",
    ] {
        wait_for_answer(&address, "/metrics", 200, line);
    }
    site.kill("n1");
    wait_for_event(&mut site, &["master"], "node_unreachable", &node);
    wait_for_answer(
        &address,
        "/metrics",
        200,
        "mete_nodes{state=\"unreachable\"} 1",
    );

    let second = site.cli(&format!("batch start --name other --metrics {address}"));
    second.stderr_has("ADDRESS_IN_USE").stderr_has("--metrics");
}
