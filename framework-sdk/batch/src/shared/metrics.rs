//! The Prometheus metrics and the readiness check of an active batch framework.

use std::collections::BTreeMap;
use std::sync::Arc;

use mete_common::metrics::{self, Registration, Samples};
use mete_proto::batch::v1::{GetQueueStatusResponse, JobState};

use crate::job::element::State;
use crate::job::wire_state;
use crate::shared::Shared;

pub(crate) fn register(shared: &Arc<Shared>) -> [Registration; 2] {
    let (scraped, checked) = (Arc::clone(shared), Arc::clone(shared));
    [
        metrics::source(move |samples| collect(&scraped, samples)),
        metrics::readiness(move || readiness(&checked).map_err(str::to_owned)),
    ]
}

pub(crate) fn report_active(samples: &mut Samples, is_active: bool) {
    let help = "1 if this process schedules jobs; 0 if it stands by or has no master";
    samples.gauge("batch_active", help, &[], f64::from(is_active));
}

fn readiness(shared: &Shared) -> Result<(), &'static str> {
    if !shared.is_connected() {
        return Err("not connected to a master");
    }
    let is_loaded = shared.phase.borrow().is_loaded();
    is_loaded.then_some(()).ok_or("loading the job queue")
}

#[allow(clippy::cast_precision_loss, reason = "Prometheus samples are floats")]
fn collect(shared: &Shared, samples: &mut Samples) {
    let is_active = readiness(shared).is_ok();
    report_active(samples, is_active);
    // Another process may have taken over, and sums must count each job once.
    if !is_active {
        return;
    }
    collect_status(&shared.status(false), samples);
    let mut jobs: BTreeMap<(String, JobState), f64> = BTreeMap::new();
    let mut ended = shared.read(|queue| {
        let mut counts: BTreeMap<(&str, JobState), f64> = BTreeMap::new();
        for job in queue.jobs() {
            *counts.entry((&job.spec.role, job.state())).or_default() += 1.0;
        }
        jobs.extend(
            counts
                .into_iter()
                .map(|((role, state), count)| ((role.to_owned(), state), count)),
        );
        queue.ended.clone()
    });
    // Every series starts at zero, or `rate` would miss its first increment.
    for role in &shared.roles.fixed {
        for state in State::ALL {
            jobs.entry((role.clone(), wire_state(state))).or_default();
            if state.is_final() {
                ended.entry((role.clone(), state)).or_default();
            }
        }
    }
    for ((role, state), count) in jobs {
        let help = "Jobs in the queue, including ended ones that are still kept";
        samples.gauge(
            "batch_jobs",
            help,
            &[("role", &role), ("state", &label(state))],
            count,
        );
    }
    for ((role, state), count) in ended {
        let outcome = label(wire_state(state));
        let labels = [("role", role.as_str()), ("outcome", &outcome)];
        samples.counter(
            "batch_elements_ended",
            "Job elements that have ended",
            &labels,
            count as f64,
        );
    }
}

#[allow(clippy::cast_precision_loss, reason = "Prometheus samples are floats")]
fn collect_status(status: &GetQueueStatusResponse, samples: &mut Samples) {
    let help = "The fraction in use of the queue's tightest limit; at 1, new jobs are refused";
    let ratios = [
        (status.jobs, status.max_jobs),
        (status.job_bytes, status.max_job_bytes),
        (status.store_bytes, status.max_store_bytes),
    ];
    let ratios = ratios.map(|(used, max)| used as f64 / max.max(1) as f64);
    samples.gauge(
        "batch_queue_usage_ratio",
        help,
        &[],
        ratios.into_iter().fold(0.0, f64::max),
    );
    let help = "Jobs that could start, but are beyond the queue's depth";
    samples.gauge("batch_backlog_jobs", help, &[], status.backlog as f64);
    let help = "Ended jobs that are not in the history database yet";
    samples.gauge("batch_unarchived_jobs", help, &[], status.unarchived as f64);
    let help = "1 if the last write to the history database failed";
    samples.gauge(
        "batch_history_failing",
        help,
        &[],
        f64::from(!status.history_error.is_empty()),
    );
}

fn label(state: JobState) -> String {
    state
        .as_str_name()
        .trim_start_matches("JOB_STATE_")
        .to_lowercase()
}
