//! Changes the time limit of running containers.

use std::io;
use std::sync::Arc;

use mete_model::Code;

use super::runtime::Shared;
use crate::runtime::RunName;
use crate::runtime::session::SessionError;

/// Writes the limit into the run's record, which the run and the watchdog go by.
pub(super) async fn set(
    shared: Arc<Shared>,
    run: RunName,
    limit_ms: u64,
) -> Result<(), SessionError> {
    let mailbox = shared.mailboxes.get(&run);
    let mailbox = mailbox.ok_or_else(|| SessionError::stopping(false))?;
    let _guard = shared.spec_locks.take(run.as_str()).await;
    let (record, inside) = (shared.record(&run), Arc::clone(&shared));
    let written = shared.blocking(move || {
        let failed = |error: io::Error| {
            SessionError::new(
                Code::Internal,
                format!("cannot record the time limit: {error}"),
            )
        };
        let progress = record.progress().map_err(failed)?;
        if progress.stop_ms != 0 {
            return Err(SessionError::stopping(progress.time_limit));
        }
        let mut spec = record.spec().map_err(failed)?;
        spec.time_limit_ms = limit_ms;
        inside.start_watchdog().map_err(failed)?;
        record.write_spec(&spec).map_err(failed)
    });
    let stopping = || SessionError::new(Code::Busy, "the agent is stopping; try again later");
    written.await.ok_or_else(stopping)??;
    mailbox.supply();
    Ok(())
}
