//! Describes how stale a follower's answer may be. Masters and the command line share the wording.

use mete_model::Span;

use crate::admin::v1::Freshness;

impl Freshness {
    /// Describes an answer at `revision`. Returns `None` for a leader, whose answers are current.
    #[must_use]
    pub fn sentence(&self, revision: u64) -> Option<String> {
        if self.leads {
            return None;
        }
        let (committed, last_contact) = (
            self.committed.max(revision),
            leader_heard(self.leader_heard_ms),
        );
        Some(format!(
            "this answer is from a follower and may be stale: it has applied revision {revision} \
             of {committed}, and {last_contact}"
        ))
    }
}

/// Describes a follower's last contact with the leader.
#[must_use]
pub fn leader_heard(milliseconds: Option<u64>) -> String {
    milliseconds.map_or_else(
        || "it knows no leader".to_owned(),
        |age| format!("it last heard from the leader {} ago", Span(age)),
    )
}
