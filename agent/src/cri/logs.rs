//! Keeps container logs, which the runtime writes, within their task's limit.

use super::run::Run;
use crate::runtime::logs::trim;

pub(super) async fn trim_logs(run: &Run) {
    let spec = run.state.spec();
    let limit = spec.log_file_bytes.saturating_mul(spec.log_files.into());
    if limit == 0 {
        return;
    }
    for created in &run.state.progress().begun {
        let directory = run.state.log_directory(&created.name);
        if let Some(Err(error)) = run.blocking(move || trim(&directory, limit)).await {
            tracing::debug!(run = %run.cx.name, %error, "cannot trim a container log");
        }
    }
}
