//! Compares a system with its baseline in alternating pairs of runs, so that a machine whose speed
//! drifts affects both alike.

use mete_cli::error::Outcome;
use mete_cli::output::figures::{Figures, decimal};

use super::{percentile, rate};

/// Each pair's results, with the baseline's second. `measure` takes whether to run the baseline.
pub(super) async fn alternate<T>(
    count: u32,
    mut measure: impl AsyncFnMut(bool) -> Outcome<T>,
) -> Outcome<Vec<[T; 2]>> {
    let mut results = Vec::new();
    for pair in 0..count {
        let is_baseline_first = pair % 2 == 0;
        let first = measure(is_baseline_first).await?;
        let mut runs = [first, measure(!is_baseline_first).await?];
        runs.rotate_left(is_baseline_first.into());
        results.push(runs);
    }
    Ok(results)
}

/// Adds the median of each cost on both sides, and the median and range of their paired ratio.
///
/// `measure` takes whether to run the baseline, and returns the costs in the order of `names`.
pub(super) async fn compare<const N: usize>(
    figures: &mut Figures,
    count: u32,
    (names, unit): ([&str; N], &str),
    measure: impl AsyncFnMut(bool) -> Outcome<[f64; N]>,
) -> Outcome {
    let pairs = alternate(count, measure).await?;
    for (index, name) in names.into_iter().enumerate() {
        let costs = pairs.iter().map(|runs| runs.map(|costs| costs[index]));
        let (mut own, mut baseline): (Vec<f64>, Vec<f64>) = costs.clone().map(Into::into).unzip();
        // CPU time is counted in ticks, so a short run may have none.
        let mut ratios: Vec<f64> = costs.map(|it| it[0] / it[1].max(0.01)).collect();
        figures.put(&format!("{name}_{unit}"), decimal(percentile(&mut own, 50)));
        let baseline = decimal(percentile(&mut baseline, 50));
        figures.put(&format!("{name}_baseline_{unit}"), baseline);
        for (suffix, percent) in [("", 50), ("_min", 0), ("_max", 100)] {
            let ratio = rate(percentile(&mut ratios, percent), 1.0);
            figures.put(&format!("{name}_ratio{suffix}"), ratio);
        }
    }
    Ok(())
}
