//! `mete bench compare`: runs the same benchmarks with this binary and another, in alternating pairs.

use std::path::{Path, PathBuf};

use clap::Args;
use mete_cli::error::{CliError, Outcome};
use mete_model::Code;
use serde_json::{Value, json};
use tokio::process::Command;

use super::{ScratchDir, note, pairs, percentile, rate, usage};

/// The main benchmarks, with arguments that every release knows, and the figures to compare.
const SUITE: [(&str, &[&str]); 7] = [
    (
        "launches --agents 5000 --tasks 50000 --masters 3",
        &["launches_per_s", "offer_to_running_p50_ms", "rss_mib"],
    ),
    ("commit --rounds 1 --seconds 2", &["ops_per_s", "p99_ms"]),
    ("allocator --quota", &["full_ms", "incremental_ms"]),
    ("reclaim", &["plan_ms"]),
    ("failover --rounds 5", &["p50_ms"]),
    ("recover", &["all_confirmed_s"]),
    ("batch --tasks 1000", &["tasks_per_s", "agent_mib"]),
];

/// The only programs on the benchmarks' `PATH`, so that they spend no time on peers such as Slurm.
const PROGRAMS: [&str; 5] = ["seq", "sh", "sleep", "true", "xargs"];

/// Builds whose figures differ by less than this factor are level.
const TOLERANCE: f64 = 1.15;

/// `bench compare`.
#[derive(Clone, Debug, Args)]
pub struct Compare {
    /// The other build's mete binary
    #[arg(value_name = "BINARY")]
    pub other: PathBuf,
    /// Number of alternating pairs of runs
    #[arg(long, value_name = "N", default_value_t = 9, value_parser = clap::value_parser!(u32).range(1..=1_000))]
    pub pairs: u32,
    /// Run only this benchmark, with these arguments
    #[arg(last = true, value_name = "BENCHMARK")]
    pub benchmark: Vec<String>,
}

fn name_of(command: &str) -> &str {
    command.split_once(' ').map_or(command, |it| it.0)
}

/// Returns one row for each figure, and the first failure of a run. The other benchmarks still run.
///
/// # Errors
/// The benchmark is not one of the suite, or the other binary is missing.
pub async fn run(flags: &Compare) -> Outcome<(Vec<Value>, Outcome)> {
    let chosen = flags.benchmark.first();
    let mut suite = SUITE.to_vec();
    suite.retain(|it| chosen.is_none_or(|name| name == name_of(it.0)));
    if suite.is_empty() {
        return Err(usage(format!(
            "the benchmark must be one of: {}",
            SUITE.map(|it| name_of(it.0)).join(", ")
        )));
    }
    let this = crate::mete();
    let other = flags
        .other
        .canonicalize()
        .map_err(|error| CliError::io(&format!("cannot find {}", flags.other.display()), &error))?;
    let (path, mut rows, mut outcome) = (restricted_path()?, Vec::new(), Ok(()));
    for (command, figures) in suite {
        let arguments: Vec<&str> = match chosen {
            Some(_) => flags.benchmark.iter().map(String::as_str).collect(),
            None => command.split(' ').collect(),
        };
        note(&format!("comparing mete bench {}", arguments.join(" ")));
        let measure = async |is_other| {
            measure(if is_other { &other } else { &this }, &arguments, &path.0).await
        };
        let runs = match pairs::alternate(flags.pairs, measure).await {
            Ok(runs) => runs,
            Err(error) => {
                outcome = outcome.and(Err(error));
                Vec::new()
            }
        };
        rows.extend(figures.iter().map(|it| row(name_of(command), it, &runs)));
    }
    Ok((rows, outcome))
}

fn restricted_path() -> Outcome<ScratchDir> {
    let (directory, path) = (
        ScratchDir::make()?,
        std::env::var_os("PATH").unwrap_or_default(),
    );
    let find = |name| {
        let mut places = std::env::split_paths(&path).map(|it| it.join(name));
        Some((name, places.find(|it| it.is_file())?))
    };
    let own = ("mete-bench", crate::own_program());
    for (name, program) in PROGRAMS.into_iter().filter_map(find).chain([own]) {
        std::os::unix::fs::symlink(program, directory.0.join(name))
            .map_err(|error| CliError::io("cannot link a program", &error))?;
    }
    Ok(directory)
}

/// The figures of one run.
async fn measure(binary: &Path, arguments: &[&str], path: &Path) -> Outcome<Value> {
    let mut command = Command::new(binary);
    command
        .arg("bench")
        .args(arguments)
        .args(["-o", "json"])
        .env("PATH", path);
    // If this is interrupted, the run goes on to its end: killing it would leave its daemons running.
    let output = command.output().await;
    let output = output
        .map_err(|error| CliError::io(&format!("cannot run {}", binary.display()), &error))?;
    let report: Value = serde_json::from_slice(&output.stdout).unwrap_or_default();
    report.pointer("/items/0").cloned().ok_or_else(|| {
        let stderr = String::from_utf8_lossy(&output.stderr);
        let last = stderr.lines().last().unwrap_or_default();
        let error: Value = serde_json::from_str(last).unwrap_or_default();
        let message = format!(
            "`{} bench {}` printed no figures ({})",
            binary.display(),
            arguments.join(" "),
            output.status
        );
        CliError::new(Code::Invalid, message)
            .detail(error["error"]["message"].as_str().unwrap_or(last))
    })
}

fn row(benchmark: &str, figure: &str, runs: &[[Value; 2]]) -> Value {
    let side = |side: usize| -> Vec<f64> {
        runs.iter()
            .filter_map(|it| it[side][figure].as_f64())
            .collect()
    };
    let (mut this, mut other) = (side(0), side(1));
    let mut ratios: Vec<f64> = this
        .iter()
        .zip(&other)
        .map(|(a, b)| a / b)
        .filter(|it| it.is_finite())
        .collect();
    let ratio = percentile(&mut ratios, 50);
    let cost = if figure.ends_with("_per_s") {
        ratio.recip()
    } else {
        ratio
    };
    let verdict = match cost {
        _ if ratios.is_empty() => "unknown",
        _ if cost > TOLERANCE => "worse",
        _ if cost < TOLERANCE.recip() => "better",
        _ => "level",
    };
    let at = |values: &mut [f64], percent| {
        (!values.is_empty()).then(|| rate(percentile(values, percent), 1.0))
    };
    json!({
        "name": format!("{benchmark}/{figure}"),
        "benchmark": benchmark,
        "figure": figure,
        "this": at(&mut this, 50),
        "other": at(&mut other, 50),
        "ratio": at(&mut ratios, 50),
        "min": at(&mut ratios, 0),
        "max": at(&mut ratios, 100),
        "verdict": verdict,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn verdict_follows_unit() {
        let run = |value: u32| json!({"ops_per_s": value, "p99_ms": value, "rss_mib": 100 + value});
        let runs = [[2, 1], [8, 4], [3, 9]].map(|it| it.map(run));
        let verdicts = ["ops_per_s", "p99_ms", "rss_mib", "absent"]
            .map(|it| row("commit", it, &runs)["verdict"].clone());
        assert_eq!(verdicts, ["better", "worse", "level", "unknown"]);
        assert_eq!(row("commit", "p99_ms", &runs)["ratio"], 2.0);
    }
}
