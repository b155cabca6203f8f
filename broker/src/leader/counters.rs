//! The leader's counters for `mete status` and metrics.

/// Counters since the term began.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Counters {
    /// Tasks whose launch was committed.
    pub launches: u64,
    /// Tasks whose launch was refused, before or at the commit.
    pub launches_refused: u64,
    /// Refused launches that lost a race for their resources.
    pub conflicts: u64,
    /// Tasks that were granted without an offer.
    pub direct_grants: u64,
    /// Statuses committed.
    pub statuses: u64,
    /// Acknowledgements committed.
    pub acknowledged: u64,
    /// Calls of frameworks and operators.
    pub calls: u64,
    /// Calls that were refused as a whole.
    pub calls_refused: u64,
    /// Rounds of the allocator.
    pub rounds: u64,
    /// Rounds that considered every claim and agent.
    pub full_rounds: u64,
    /// Agents examined in all rounds.
    pub agents_examined: u64,
    /// Commands whose check panicked. They were refused and never logged.
    pub quarantined: u64,
    /// Messages dropped because an outbox was full.
    pub outbox_overflows: u64,
}
