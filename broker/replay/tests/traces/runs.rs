//! Repeated runs with jitter.

use mete_cli::output::view::to_json;
use mete_replay::comparison::ReplayRunsView;
use mete_replay::report::ReplayView;
use mete_replay::trace::Trace;
use mete_replay::{Pace, engine};
use serde_json::json;

use crate::{cluster, trace};

fn report(trace: &Trace) -> ReplayView {
    let cluster = cluster("nodes.n = { cpus = 8, gpus = 8 }");
    let schedule = engine::replay(&trace.jobs, &cluster, Pace::Skip);
    ReplayView::new("jobs", trace, &schedule.expect("a schedule"))
}

#[test]
fn jitter_moves_whole_arrays_by_under_a_minute() {
    let trace = trace("submit,runtime,array\n0,1,3\n10,2,\n20,3,2");
    let orders = (1..=20).map(|seed| {
        let jittered = trace.jittered(seed);
        assert_eq!(jittered, trace.jittered(seed));
        assert!(jittered.jobs.is_sorted_by_key(|job| job.submitted));
        assert_eq!(jittered.jobs[0].submitted.0, 0);
        let arrays = jittered.jobs.chunk_by(|a, b| a.runtime == b.runtime);
        let order = arrays.map(|array| {
            let own = trace
                .jobs
                .iter()
                .filter(|it| it.runtime == array[0].runtime);
            assert_eq!(array.len(), own.clone().count());
            for (new, old) in array.iter().zip(own) {
                assert_eq!(
                    (new.element, new.submitted),
                    (old.element, array[0].submitted)
                );
                assert!(new.submitted.0.abs_diff(old.submitted.0) < 60_000);
            }
            array[0].runtime
        });
        order.collect::<Vec<_>>()
    });
    assert!(orders.collect::<std::collections::BTreeSet<_>>().len() > 1);
}

#[test]
fn figures_are_medians_with_ranges() {
    // The second job waits for the first, so the mean is half of that run time.
    let runs = |hours: &[u64]| -> Vec<ReplayView> {
        let jobs = |hours| format!("submit,runtime,gpus\n0,{hours}h,8\n0,1h,8");
        hours.iter().map(|it| report(&trace(&jobs(it)))).collect()
    };
    let row = |view: &ReplayRunsView| {
        let mut rows = view.figures.iter();
        to_json(
            rows.find(|it| it.table == "mean wait" && it.name == "total")
                .expect("a row"),
        )
    };
    let hours = |median: f64, min: f64, max: f64| json!({ "median": median * 3.6e6, "min": min * 3.6e6, "max": max * 3.6e6 });

    let alone = ReplayRunsView::new("jobs", runs(&[20, 2, 4]), Vec::new());
    assert_eq!(row(&alone)["baseline"], hours(2.0, 1.0, 10.0));
    assert_eq!(row(&alone)["alternative"], json!(null));
    assert!(alone.text().expect("a text").contains("2h (1h to 10h)"));

    let compared = ReplayRunsView::new("jobs", runs(&[4, 4]), runs(&[2, 10]));
    assert_eq!(row(&compared)["alternative"], hours(3.0, 1.0, 5.0));
    let text = compared.text().expect("a text");
    let words: Vec<_> = text.split_whitespace().collect();
    assert!(
        words.join(" ").contains("total 2h 3h (1h to 5h) +50%"),
        "{text}"
    );
}
