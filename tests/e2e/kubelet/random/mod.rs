//! Random pods of mapped and unmapped namespaces and random jobs share two nodes of two CPUs each, for
//! two minutes, or twenty with `METE_LONG=1`, and then until something has been evicted.

mod judge;

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use mete_test_support::containers::PAUSE;
use mete_test_support::{Rng, is_long};
use serde_json::{Value, json};

use super::bed::{Bed, Options, TIMEOUT, container, pod};
use crate::support::{holds, within};

/// A kind of work, which never asks for more than `max` milli-CPUs at a time.
struct Source {
    /// A role, or for pods also a namespace.
    name: &'static str,
    is_pod: bool,
    max: u64,
}

const fn source(name: &'static str, is_pod: bool, max: u64) -> Source {
    Source { name, is_pod, max }
}

/// The first two stay within their guarantees, the next two have none, and the last is not mapped.
const SOURCES: [Source; 5] = [
    source("web", true, 1200),
    source("batch", false, 1200),
    source("lab", true, 2000),
    source("guest", false, 2000),
    source("default", true, 900),
];

const STEP: Duration = Duration::from_secs(1);

/// The milli-CPUs of the unfinished work, by source. Each unit's name ends in its own.
fn unfinished(bed: &Bed) -> BTreeMap<String, u64> {
    let pods = bed.kubectl(
        "get pods -A --field-selector=status.phase!=Failed,status.phase!=Succeeded,metadata.namespace!=mete-system \
         -o jsonpath={.items[*].metadata.name}",
    );
    let jobs = bed.site.json(&["batch", "list"]);
    let jobs = jobs.items().iter().filter(|it| it["ended"].is_null());
    let mut sums = BTreeMap::new();
    for name in (pods.split_whitespace()).chain(jobs.filter_map(|it| it["name"].as_str())) {
        let parts: Vec<&str> = name.split('-').collect();
        *sums.entry(parts[0].to_owned()).or_default() += parts[2].parse::<u64>().expect("CPU");
    }
    sums
}

fn submit(bed: &Bed, source: &Source, number: usize, milli: u64, seconds: u64) {
    let name = format!("{}-{number}-{milli}", source.name);
    if source.is_pod {
        let script = format!("trap 'exit 143' TERM; sleep {seconds} & wait; exit 0");
        let cpu = json!({ "requests": { "cpu": format!("{milli}m") } });
        let mut pod = pod(&name, &[container("main", &script, cpu)]);
        pod["metadata"]["namespace"] = source.name.into();
        pod["spec"]["restartPolicy"] = "Never".into();
        bed.apply(pod);
    } else {
        let size = format!("--role {} --cpus 0.{milli} --memory 16MiB", source.name);
        bed.site
            .cli(&format!("submit --name {name} {size} -- sleep {seconds}"))
            .done();
    }
}

/// Adds the rows of a list to those seen before, since the masters forget old ones.
fn record(bed: &Bed, list: &[&str], rows: &mut BTreeMap<String, Value>) {
    for row in bed.site.json(list).items() {
        rows.insert(format!("{}{}", row["name"], row["attempt"]), row.clone());
    }
}

fn check(options: Options<'_>) {
    let Some(bed) = Bed::start(Options {
        kube_flags: &[
            "--namespace=web=web",
            "--namespace=lab=lab",
            "--placeholder-image",
            PAUSE,
        ],
        ..options
    }) else {
        return;
    };
    for (role, cpus) in [
        ("web", "1.2"),
        ("batch", "1.2"),
        ("lab", "0"),
        ("guest", "0"),
        ("kubernetes", "0"),
    ] {
        let line =
            format!("quota set {role} --guarantee cpu={cpus} --reclaim guarantee --grace 5s");
        bed.site.cli(&line).done();
    }
    // The judge takes a task to hold its CPUs from its launch to its end.
    bed.site.cli("policy set cluster suspend=false").done();
    let end = Instant::now() + Duration::from_secs(if is_long() { 1200 } else { 120 });
    let (mut rng, mut tasks, mut tickets) = (Rng::from_env(), BTreeMap::new(), BTreeMap::new());
    for number in 0.. {
        let now = Instant::now();
        // A slow machine submits less in the same time, and may not have filled the nodes yet.
        if now >= end && (judge::has_eviction(&tickets) || now >= end + TIMEOUT * 2) {
            break;
        }
        let next = now + STEP;
        let (source, milli) = (&SOURCES[rng.index(SOURCES.len())], rng.between(1, 7) * 100);
        if unfinished(&bed).get(source.name).unwrap_or(&0) + milli <= source.max {
            submit(&bed, source, number, milli, rng.between(5, 40));
        }
        if number % 30 == 0 {
            record(&bed, &["task", "list"], &mut tasks);
            record(&bed, &["ticket", "list", "--all"], &mut tickets);
        }
        // This paces the load; nothing is waited for.
        std::thread::sleep(next.saturating_duration_since(Instant::now()));
    }
    within(TIMEOUT * 2, "all work to end", || {
        let left = unfinished(&bed);
        holds(left.is_empty(), || format!("{left:?}"))
    });
    record(&bed, &["task", "list"], &mut tasks);
    record(&bed, &["ticket", "list", "--all"], &mut tickets);
    let mut faults = judge::faults(&tasks, &tickets);
    let rejected = bed.kubectl("get pods -A --no-headers");
    let rejected = rejected.lines().filter(|it| it.contains("OutOf"));
    faults.extend(rejected.map(|it| format!("a kubelet rejected {it}")));
    assert!(faults.is_empty(), "{}", faults.join("\n"));
}

#[test]
fn on_newest_kubernetes() {
    check(Options::newest());
}

#[test]
fn on_oldest_kubernetes() {
    check(Options::oldest());
}
