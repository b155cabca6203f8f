//! Shared constants, and small helpers for pacing, hashing and API calls.

use std::time::Duration;

use k8s_openapi::jiff::Timestamp;
use kube::api::{DeleteParams, Preconditions};

/// The field manager for server-side apply.
pub(crate) const MANAGER: &str = "mete";

/// Prefix of mete's labels, annotations and taints.
pub(crate) const PREFIX: &str = "mete/";

/// Names the agent behind a node; a node without it is not ours.
pub(crate) const AGENT: &str = "mete/agent";

/// Backoff after a failed accept, usually for lack of file descriptors.
pub(crate) const ACCEPT_BACKOFF: Duration = Duration::from_millis(100);

/// Pauses after a pass over all pods or nodes that lasted `elapsed`: at least `min`, and in a large
/// cluster long enough that such passes use 2% of a core.
pub(crate) async fn throttle(elapsed: Duration, min: Duration) {
    const MAX_PAUSE: Duration = Duration::from_secs(2);
    tokio::time::sleep(elapsed.saturating_mul(50).min(MAX_PAUSE).max(min)).await;
}

/// FNV-1a: the same in every release.
pub(crate) fn hash(text: &str) -> u64 {
    text.bytes().fold(0xcbf2_9ce4_8422_2325, |hash, byte| {
        (hash ^ u64::from(byte)).wrapping_mul(0x0100_0000_01b3)
    })
}

/// Delete options with a UID precondition.
pub(crate) fn delete_params(uid: Option<String>) -> DeleteParams {
    DeleteParams {
        preconditions: Some(Preconditions {
            uid,
            resource_version: None,
        }),
        ..DeleteParams::default()
    }
}

/// Ignores 404 and 409: the object is gone or has changed, and its watch will report that.
pub(crate) fn ignore_stale<T>(written: kube::Result<T>) -> kube::Result<()> {
    match written {
        Err(kube::Error::Api(response)) if matches!(response.code, 404 | 409) => Ok(()),
        written => written.map(drop),
    }
}

/// Formats a time in whole seconds, like the API server.
pub(crate) fn format_time(at: Timestamp) -> String {
    Timestamp::from_second(at.as_second()).map_or_else(|_| at.to_string(), |at| at.to_string())
}
