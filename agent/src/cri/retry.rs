//! Retries image pulls and sandbox creation with exponential backoff.

use std::time::Duration;

use tokio::time::sleep;

use super::client::CriError;
use super::progress::ProgressFile;
use super::run::{Halt, RETRY_INTERVAL, Run};
use crate::runtime::Stage;

const MAX_BACKOFF: Duration = Duration::from_secs(30);

/// Whether an error may pass by itself. CRI has no codes for this, so the text decides.
pub(super) fn is_temporary(failed: &CriError) -> bool {
    const SIGNS: [&str; 19] = [
        // The registry's HTTP status.
        "408 request timeout",
        "429 too many requests",
        "toomanyrequests",
        "500 internal server error",
        "502 bad gateway",
        "503 service unavailable",
        "504 gateway time",
        // The connection to it.
        "connection refused",
        "connection reset",
        "connection timed out",
        "i/o timeout",
        "handshake timeout",
        "timeout awaiting",
        "no route to host",
        "network is unreachable",
        "unexpected eof",
        // DNS. "no such host" is more likely a misspelled name.
        "server misbehaving",
        "temporary failure in name resolution",
        // A CNI plugin.
        "failed to setup network",
    ];
    let text = failed.to_string().to_lowercase();
    // On a node without CNI a job does better to fail and move on.
    SIGNS.iter().any(|sign| text.contains(sign)) && !text.contains("cni plugin not initialized")
}

/// Waits after the `failures`th error in a row. The error shows in the task's progress, and in
/// its end if the launch times out.
pub(super) async fn back_off(
    run: &mut Run,
    progress: &mut ProgressFile,
    failed: &CriError,
    failures: u32,
) -> Result<(), Halt> {
    let pause = RETRY_INTERVAL.saturating_mul(2_u32.saturating_pow(failures));
    let pause = pause.min(MAX_BACKOFF);
    let description = progress.retry(&failed.to_string());
    run.set_stage(Stage::new(run.stage().kind, description));
    tracing::warn!(run = %run.cx.name, stage = run.stage().as_str(), ?pause, "backing off");
    run.interruptible(sleep(pause)).await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_outages_are_temporary() {
        for (text, expected) in [
            (
                "pulling from host r: [manifests 1]: 429 Too Many Requests",
                true,
            ),
            ("unexpected status from HEAD: 503 Service Unavailable", true),
            ("dial tcp 10.0.0.1:443: connect: connection refused", true),
            ("failed to setup network for sandbox: try again later", true),
            ("failed to setup network: cni plugin not initialized", false),
            ("r.test/timeout@sha256:429503: not found", false),
            ("pull access denied: 401 Unauthorized", false),
            ("dial tcp: lookup dockr.io: no such host", false),
        ] {
            let failed = CriError::Refused(text.to_owned());
            assert_eq!(is_temporary(&failed), expected, "{text}");
        }
    }
}
