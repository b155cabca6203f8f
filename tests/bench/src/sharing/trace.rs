//! Replays a real cluster's job trace, and compares the result with the baseline schedulers.
//!
//! By default the cluster is as large as the widest job. Each user is a role whose guarantee is
//! proportional to its total work and that may borrow the rest. A preempted job restarts from the
//! beginning.

use std::path::Path;

use mete_cli::error::Outcome;
use mete_cli::output::figures::{Figures, decimal};
use serde_json::{Value, json};

use super::baseline::{Policy, Summary, schedule, summary};
use super::swf;

/// Runs the benchmark.
///
/// # Errors
/// The trace is invalid, or the master did not settle.
pub(super) fn run(path: &Path, processors: Option<u64>) -> Outcome<Figures> {
    let mut trace = swf::read(path)?;
    let processors = processors.unwrap_or_else(|| trace.widest());
    let too_wide = trace.limit_to(processors)?;
    let guarantees = trace.guarantees(processors);
    let baselines = Policy::ALL.map(|(name, policy)| {
        let ran = schedule(&trace.jobs, &guarantees, policy);
        (name, summary(&trace.jobs, &guarantees, &ran))
    });
    let (ran, preemptions) = trace.replay(&guarantees)?;
    let mete = summary(&trace.jobs, &guarantees, &ran);

    let mut figures = Figures::default();
    figures.put("processors", processors);
    figures.put("roles", trace.roles.len());
    figures.put("jobs", trace.jobs.len());
    figures.put("jobs_left_out", trace.skipped + too_wide);
    figures.put("jobs_cut", trace.truncated);
    figures.put("evicted_jobs", preemptions);
    figures.put("mete", metrics(&mete, None));
    for (name, other) in baselines {
        figures.put(name, metrics(&other, Some(&mete)));
    }
    Ok(figures)
}

/// A schedule's metrics in minutes. A baseline also gets its waits relative to mete's.
fn metrics(summary: &Summary, mete: Option<&Summary>) -> Value {
    let minutes = |ms: f64| decimal(ms / 60_000.0);
    let (mean, p99) = summary.guaranteed_wait;
    let mut metrics = json!({
        "useful": decimal(summary.utilisation),
        "wait_min": minutes(summary.wait),
        "owned_wait_min": minutes(mean),
        "owned_wait_p99_min": minutes(p99),
        "never_ran": summary.never_ran,
    });
    if let Some(mete) = mete {
        metrics["wait_over_mete"] = decimal(summary.wait / mete.wait.max(1.0));
        metrics["owned_wait_over_mete"] = decimal(mean / mete.guaranteed_wait.0.max(1.0));
    }
    metrics
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn owner_preempts_borrowing_job() {
        let job = |number: u32, at: u32, width: u32, runs: u32, user: u32| {
            format!(
                "{number} {at} 0 {runs} {width} -1 -1 {width} {runs} -1 1 {user} 1 -1 -1 1 -1 -1\n"
            )
        };
        let hour = 3600;
        let text = [
            job(1, 0, 4, 10 * hour, 1),
            job(2, 0, 4, 10 * hour, 1),
            job(3, 2 * hour, 4, 10 * hour, 2),
            job(4, 2 * hour, 8, 5 * hour, 2),
        ];
        let folder = tempfile::tempdir().expect("a folder");
        let path = folder.path().join("jobs.swf");
        std::fs::write(&path, text.concat()).expect("written");

        let figures = run(&path, None).expect("figures");

        let again = run(&path, None).expect("figures");
        assert_eq!(figures.clone().into_map(), again.into_map());
        let of = |name: &str, figure: &str| figures.get(name).map(|all| all[figure].clone());
        assert_eq!(figures.get("evicted_jobs"), Some(&json!(1)));
        for name in ["mete", "fifo", "first_fit", "fair_share"] {
            assert_eq!(of(name, "never_ran"), Some(json!(0)), "{name}");
        }
        // mete waits for the grace period and one timer check; the baselines wait eight hours.
        let longest = of("mete", "owned_wait_p99_min").and_then(|minutes| minutes.as_f64());
        assert!(longest.is_some_and(|minutes| (10.0..11.0).contains(&minutes)));
        assert_eq!(of("first_fit", "owned_wait_p99_min"), Some(json!(480.0)));

        let larger = run(&path, Some(20)).expect("figures");
        assert_eq!(larger.get("evicted_jobs"), Some(&json!(0)));
        let smaller = run(&path, Some(4)).expect("figures");
        assert_eq!(smaller.get("jobs_left_out"), Some(&json!(1)));
    }
}
