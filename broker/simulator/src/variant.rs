//! Deliberately broken clusters for mutation testing of the checkers: each variant must be caught.
//!
//! Most are injected at a boundary that the simulator controls anyway: the store, a link or a
//! process's startup. Two need hooks in the state machine, which release builds omit. None is
//! available from the command line.

use std::fmt;

/// A deliberate defect.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Variant {
    /// Votes and append responses are sent before they are persisted.
    SendBeforePersist,
    /// Flushes report success long before the data is durable.
    AcknowledgeBeforeDurable,
    /// A snapshot replaces the old one before it is durable.
    SnapshotBeforeDurable,
    /// The term and vote are lost at a restart.
    HardStateForgotten,
    /// A master with an empty disk starts again under its old node id.
    NodeIdReused,
    /// A failed snapshot transfer is not reported to the leader.
    SnapshotReportForgotten,
    /// Ticks missed during a pause are delivered all at once.
    TickBurst,
    /// The membership is saved with the wrong index.
    MembershipApart,
    /// Pending effects are not resent on a new stream.
    OwedForgotten,
    /// A launch is not compared with the ledger again.
    GrantUnchecked,
    /// A snapshot's index is too low, so some commands apply twice.
    DoubleApply,
    /// A leader answers reads without confirming its leadership.
    StaleReads,
    /// Calls of an older process are let through under the newer one's incarnation.
    FenceSkipped,
    /// Store writes are retried without a call number.
    CallsWithoutNumber,
    /// An agent forgets a status as soon as it is sent.
    StatusForgotten,
    /// An agent that restarts prepares runs again that are alive.
    StartedTwice,
    /// An agent acts before its record of it is durable.
    ActsBeforeRecord,
    /// The log is trimmed beyond the snapshot.
    TrimmedTooFar,
    /// Statuses reach a framework out of their order.
    StreamReordered,
    /// A master applies commands at its own release's level, not the cluster's.
    LevelIgnored,
    /// A watcher resumes at the new master's current revision, not at its own.
    WatchFromNow,
}

impl Variant {
    /// All of them.
    pub const ALL: [Self; 21] = [
        Self::SendBeforePersist,
        Self::AcknowledgeBeforeDurable,
        Self::SnapshotBeforeDurable,
        Self::HardStateForgotten,
        Self::NodeIdReused,
        Self::SnapshotReportForgotten,
        Self::TickBurst,
        Self::MembershipApart,
        Self::OwedForgotten,
        Self::GrantUnchecked,
        Self::DoubleApply,
        Self::StaleReads,
        Self::FenceSkipped,
        Self::CallsWithoutNumber,
        Self::StatusForgotten,
        Self::StartedTwice,
        Self::ActsBeforeRecord,
        Self::TrimmedTooFar,
        Self::StreamReordered,
        Self::LevelIgnored,
        Self::WatchFromNow,
    ];

    /// Whether this build supports the variant. Release builds omit the state machine's hooks.
    #[must_use]
    pub fn is_possible(self) -> bool {
        cfg!(debug_assertions) || !matches!(self, Self::GrantUnchecked | Self::LevelIgnored)
    }
}

/// Sets the level of the master that is about to run, if the variant makes masters ignore the
/// cluster's level.
pub(crate) fn use_release_level(variant: Option<Variant>, level: u32) {
    #[cfg(debug_assertions)]
    if variant == Some(Variant::LevelIgnored) {
        mete_state::broken::try_levels(mete_state::broken::Trial::ByRelease(level));
    }
    #[cfg(not(debug_assertions))]
    let _no_trial = (variant, level);
}

impl fmt::Display for Variant {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{self:?}")
    }
}
