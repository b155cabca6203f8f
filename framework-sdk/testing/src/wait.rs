//! Polls a condition until a deadline, so that tests need no fixed sleeps.

use std::time::Duration;

use tokio::time::Instant;

/// The polling interval. On a paused clock it costs no real time.
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Waits until `condition` holds.
///
/// # Panics
/// If `timeout` elapses first. The message includes `what`.
pub async fn until(what: &str, timeout: Duration, condition: impl FnMut() -> bool) {
    if let Err(late) = try_until(what, timeout, condition).await {
        panic!("{late}");
    }
}

/// Like [`until`], but returns an error on timeout.
///
/// # Errors
/// A message with `what` and the timeout.
pub async fn try_until(
    what: &str,
    timeout: Duration,
    mut condition: impl FnMut() -> bool,
) -> Result<(), String> {
    let began = Instant::now();
    while !condition() {
        if began.elapsed() >= timeout {
            return Err(format!("timed out after {timeout:?} waiting for: {what}"));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    Ok(())
}
