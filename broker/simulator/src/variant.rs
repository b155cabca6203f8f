//! Deliberately broken clusters for mutation testing of the checkers: each variant must be caught.
//!
//! Most are injected at a boundary that the simulator controls anyway: the store, a link or a
//! process's startup. Two need hooks in the state machine, which release builds omit. None is
//! available from the command line.

use std::fmt;

/// A deliberate defect.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Variant {
    /// Votes and append responses leave before what they promise is written.
    SendBeforePersist,
    /// Flushes say yes and make nothing durable until much later.
    AcknowledgeBeforeDurable,
    /// A snapshot takes the place of the old one before it is durable.
    SnapshotBeforeDurable,
    /// Neither the term nor the vote is kept over a restart.
    HardStateForgotten,
    /// A master with an empty disk starts again under its old node id.
    NodeIdReused,
    /// Nobody tells the leader that the sending of a snapshot has failed.
    SnapshotReportForgotten,
    /// Ticks that were missed in a pause are made up for all at once.
    TickBurst,
    /// The membership is saved with another index than the one it holds at.
    MembershipApart,
    /// What is owed to an agent or a framework is not sent again on a new stream.
    OwedForgotten,
    /// A launch is not compared with the ledger again.
    GrantUnchecked,
    /// A snapshot says that it holds less than it does, so commands after it apply twice.
    DoubleApply,
    /// Whoever believes to lead answers reads at once.
    StaleReads,
    /// Calls of an older process are let through under the newer one's incarnation.
    FenceSkipped,
    /// Store writes are sent again without the number that makes them one call.
    CallsWithoutNumber,
    /// An agent forgets a status as soon as it is sent.
    StatusForgotten,
    /// An agent that restarts prepares runs again that are alive.
    StartedTwice,
    /// An agent acts before its record of it is durable.
    ActsBeforeRecord,
    /// The log is cut beyond what the snapshot holds.
    TrimmedTooFar,
    /// Statuses reach a framework out of their order.
    StreamReordered,
    /// A master applies commands as its own release would, not as the level of all says.
    LevelIgnored,
    /// A reader whose master has gone watches the next one from its present, not from where it was.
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

    /// Whether this build can be broken in this way: a release has no defect inside the state.
    #[must_use]
    pub fn is_possible(self) -> bool {
        cfg!(debug_assertions) || !matches!(self, Self::GrantUnchecked | Self::LevelIgnored)
    }
}

/// Sets the level of the master that is about to run, if the variant makes masters ignore the
/// cluster's level.
pub(crate) fn go_by_release(variant: Option<Variant>, level: u32) {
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
