//! Compares expected start times with what the master and the queue then do.

use std::collections::BTreeMap;
use std::hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher};

use mete_broker::leader::dry_run::{QueuedJob, StartForecast};

use super::*;
use crate::Pace;
use crate::engine::{set_up, spec};
use crate::trace::{Options, Trace};

/// The default number of waiting jobs with claims.
const DEPTH: usize = 1_000;

/// The expected starts by job.
fn forecast(framework: &Framework) -> BTreeMap<String, Span> {
    let (request, master) = (
        framework.queue.forecast_request(framework.now()),
        framework.session.testbed.master(),
    );
    let queued = whole(|faults| {
        request
            .queued
            .into_iter()
            .map(|it| QueuedJob::read(it, At::ROOT, faults))
            .collect()
    });
    let (input, id) = master.read_state(|it| {
        (
            master.leader().expect("a leader").forecast_input(it),
            it.frameworks().next().expect("one").id,
        )
    });
    let starts = StartForecast::begin(input, id, (queued.expect("valid"), request.depth))
        .expect("a forecast");
    starts
        .flatten()
        .map(|it| (it.job, Timestamp(it.start_ms).since(framework.start)))
        .collect()
}

/// Queues a job a second, of three roles and six users, with 1 to 16 GPUs for 10 minutes to 4 hours.
fn check((count, depth): (u64, usize), nodes: u32, settings: &str) {
    let mut text = "submit,runtime,time_limit,user,role,gpus\n".to_owned();
    for index in 0..count {
        let draw = |what: u8, max: u64| {
            BuildHasherDefault::<DefaultHasher>::new().hash_one((index, what)) % max
        };
        let (minutes, user, gpus) = (
            10 + draw(0, 230),
            draw(1, 6),
            1 << draw(2, 5).min(draw(3, 5)),
        );
        text += &format!(
            "{index},{minutes}m,{minutes}m,u{user},r{},{gpus}\n",
            user % 3
        );
    }
    let file = tempfile::NamedTempFile::new().expect("a file");
    std::fs::write(
        &file,
        format!("nodes.n = {{ count = {nodes}, cpus = 32, gpus = 8 }}\n{settings}"),
    )
    .expect("written");
    let cluster = Cluster::read(file.path()).expect("a cluster");
    let jobs = Trace::parse(file.path(), &text, &Options::default())
        .expect("a trace")
        .jobs;
    let mut framework = Framework::new(
        set_up(&jobs, &cluster, Pace::Skip).expect("it starts").0,
        &cluster,
    );
    framework.queue.set_depth(depth);
    let run = |framework: &mut Framework, until| {
        while framework.settle().is_ok() && framework.has_jobs() && framework.elapsed() < until {
            framework.advance(until).expect("it runs");
        }
    };
    for job in &jobs {
        run(&mut framework, job.submitted);
        framework.submit(spec(job, &cluster.divide(&job.size)), job);
    }
    let asked = Span::seconds(count + 60);
    run(&mut framework, asked);
    // Wakes the master, which has skipped ahead.
    drop(
        framework
            .session
            .call(FrameworkAction::Acknowledge { items: Vec::new() }),
    );
    let expected = forecast(&framework);
    run(&mut framework, Span::days(30));
    let starts = (1..)
        .zip(framework.finish(false))
        .map(|(number, it)| (it.attempts[0].started, format!("job-{number}")));
    let mut starts: Vec<_> = starts
        .filter(|it| it.0 > asked)
        .map(|(at, job)| (at, expected.get(&job), job))
        .collect();
    starts.sort();
    starts.truncate(1000);
    let wrong: Vec<_> = starts
        .iter()
        .filter(|(at, expected, _)| expected.is_none_or(|it| it.0.abs_diff(at.0) > 60_000))
        .collect();
    eprintln!(
        "{} of {} estimates are off by more than a minute",
        wrong.len(),
        starts.len()
    );
    assert!(
        starts.len() as u64 > count / 2 && wrong.len() * 20 <= starts.len(),
        "{:?}",
        &wrong[..wrong.len().min(8)]
    );
}

const OWNERS: &str = "root.usage_half_life = '7d'\nroles.r0.guarantee.gpu = 8\nroles.r1 = { guarantee.gpu = 8, weight = 2 }\n\
    calendar.m = { maintenance = true, nodes = 'n-1', start = 'now+6h', duration = '2h' }";

#[test]
fn estimates_hold() {
    check((60, DEPTH), 3, "");
}

#[test]
fn estimates_hold_with_backlog() {
    check((90, 24), 3, "");
}

#[test]
fn estimates_hold_with_owners() {
    check((100, DEPTH), 4, OWNERS);
}

#[test]
fn estimates_hold_beyond_depth() {
    check((1100, DEPTH), 16, "");
}

#[test]
fn estimates_hold_beyond_depth_with_owners() {
    check((1100, DEPTH), 16, OWNERS);
}
