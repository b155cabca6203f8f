//! The benchmark's command, and the baseline of starting it with a bare fork and exec.

use std::process::{Command, Stdio};
use std::time::Instant;

use mete_cli::error::{CliError, Outcome};
use mete_model::Code;

use super::local::ms;

/// A command that prints one word and exits. It uses busybox if available, so that a container
/// needs only that file.
pub(super) fn command() -> Vec<String> {
    let path = std::env::var_os("PATH").unwrap_or_default();
    let mut candidates = std::env::split_paths(&path).map(|folder| folder.join("busybox"));
    let found = candidates.find(|program| program.is_file());
    let words = match found.as_deref().and_then(std::path::Path::to_str) {
        Some(busybox) => vec![busybox, "echo", "here"],
        None => vec!["echo", "here"],
    };
    words.into_iter().map(str::to_owned).collect()
}

/// Milliseconds to spawn `count` processes in sequence, without waiting for them to exit.
///
/// # Errors
/// It cannot be started.
pub(super) async fn start(command: &[String], count: u32) -> Outcome<f64> {
    let command = command.to_vec();
    blocking(move || {
        let (program, arguments) = command.split_first().ok_or(std::io::ErrorKind::NotFound)?;
        let mut bare = Command::new(program);
        bare.args(arguments)
            .stdin(Stdio::null())
            .stdout(Stdio::null());
        let begun = Instant::now();
        let children: Result<Vec<_>, _> = (0..count).map(|_| bare.spawn()).collect();
        let took = ms(begun.elapsed());
        for mut child in children? {
            child.wait()?;
        }
        Ok(took)
    })
    .await
}

/// Runs `work` on a blocking thread.
///
/// # Errors
/// `work` failed or panicked.
pub(super) async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> std::io::Result<T> + Send + 'static,
) -> Outcome<T> {
    let done = tokio::task::spawn_blocking(work).await;
    let done = done.map_err(|error| CliError::new(Code::Internal, error.to_string()))?;
    done.map_err(|error| {
        CliError::new(Code::ExecFailed, format!("cannot start a process: {error}"))
    })
}
