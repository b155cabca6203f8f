//! The HyperQueue baseline: the server and one worker from its Python package, without a
//! journal, output files or isolation.

use std::path::Path;

use mete_cli::error::{CliError, Outcome};
use mete_model::Code;
use tokio::process::Command;

use crate::float;

/// Tasks per second; `None` unless the `python3` on `PATH` has the package.
pub(super) async fn rate(home: &Path, tasks: u32) -> Outcome<Option<f64>> {
    let mut probe = Command::new("python3");
    probe.args(["-c", "import hyperqueue"]).current_dir(home);
    if !probe.output().await.is_ok_and(|it| it.status.success()) {
        return Ok(None);
    }
    // mete runs up to 50 of the benchmark's tasks per processor. HyperQueue's best rate counts.
    let processors = std::thread::available_parallelism().map_or(1, usize::from);
    let mut best = 0.0_f64;
    for per_processor in [1, 4, 50] {
        best = best.max(rate_with(home, tasks, processors * per_processor).await?);
    }
    Ok(Some(best))
}

async fn rate_with(home: &Path, tasks: u32, slots: usize) -> Outcome<f64> {
    // The server listens on every interface, so it gets a network that has only loopback.
    let output = Command::new("unshare")
        .args((!rustix::process::geteuid().is_root()).then_some("--map-root-user"))
        .args([
            "--net",
            "--uts",
            "python3",
            "-c",
            include_str!("hyperqueue_peer.py"),
        ])
        .args([tasks.to_string(), slots.to_string()])
        .current_dir(home)
        .kill_on_drop(true)
        .output()
        .await
        .map_err(|error| CliError::io("cannot start unshare", &error))?;
    let stdout = String::from_utf8_lossy(&output.stdout);
    let Some(seconds) = stdout.lines().last().and_then(|it| it.parse::<f64>().ok()) else {
        let stderr = String::from_utf8_lossy(&output.stderr);
        return Err(CliError::new(
            Code::Internal,
            format!("HyperQueue: {}", stderr.trim()),
        ));
    };
    Ok(float(tasks.into()) / seconds)
}
