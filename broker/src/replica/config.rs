//! The replica's settings: election timers, size limits and snapshot thresholds.

/// Number of distinct election ranks. Further voters share the last one.
const RANKS: usize = 16;

/// Raft timers, in ticks of 20 ms by default.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Timers {
    /// Ticks without contact with the leader before a replica grants votes or pre-votes.
    pub election_ticks: usize,
    /// Ticks between the leader's heartbeats.
    pub heartbeat_ticks: usize,
    /// Election timeout of the first rank.
    pub first_campaign_ticks: usize,
    /// Added to the timeout for each further rank, so that two voters never campaign at once.
    pub campaign_step_ticks: usize,
    /// Number of timeouts that the raft crate randomly picks from within a rank. The simulator sets
    /// 1 to stay deterministic.
    pub campaign_draws: usize,
}

impl Timers {
    /// Tick 20 ms: heartbeat 100 ms, elections at 540, 640, 740 ms by rank.
    #[must_use]
    pub const fn shipped() -> Self {
        Self {
            election_ticks: 25,
            heartbeat_ticks: 5,
            first_campaign_ticks: 27,
            campaign_step_ticks: 5,
            campaign_draws: 2,
        }
    }

    /// Tick 10 ms, for quiet machines: heartbeat 40 ms, elections at 220, 270, 320 ms by rank.
    #[must_use]
    pub const fn fast() -> Self {
        Self {
            election_ticks: 20,
            heartbeat_ticks: 4,
            first_campaign_ticks: 22,
            campaign_step_ticks: 5,
            campaign_draws: 2,
        }
    }

    /// Checks that heartbeats come well within the election timeout, and that no replica campaigns
    /// while the others still refuse votes.
    ///
    /// # Errors
    /// The name of a timer, and what it must be.
    pub fn check(&self) -> Result<(), (&'static str, String)> {
        let heartbeats = self.heartbeat_ticks.saturating_mul(2);
        if self.heartbeat_ticks == 0 || heartbeats > self.election_ticks {
            let max = self.election_ticks / 2;
            let fault = format!("must be 1 to half of election_ticks ({max})");
            return Err(("heartbeat_ticks", fault));
        }
        let min = self.election_ticks.saturating_add(2);
        if self.first_campaign_ticks < min {
            let fault = format!("must be at least election_ticks + 2 ({min})");
            return Err(("first_stand_ticks", fault));
        }
        Ok(())
    }

    /// The half-open range of election timeouts for a rank, in ticks.
    #[must_use]
    pub const fn election_range(&self, rank: usize) -> (usize, usize) {
        let from = self.first_campaign_ticks + rank * self.campaign_step_ticks;
        (from, from + self.campaign_draws)
    }

    /// Maps the raft crate's random timeout, drawn over all ranks, into this rank's range.
    pub(super) const fn election_timeout(&self, rank: usize, drawn: usize) -> usize {
        let rank = if rank < RANKS { rank } else { RANKS - 1 };
        let (from, to) = self.election_range(rank);
        if from <= drawn && drawn < to {
            drawn
        } else {
            from + drawn % self.campaign_draws
        }
    }
}

/// Where a snapshot is encoded.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Encoding {
    /// On a thread of its own, so that the loop never waits for it.
    Thread,
    /// Synchronously, which keeps the simulator deterministic.
    Inline,
}

/// The replica's settings.
#[derive(Debug, Clone)]
pub struct Config {
    /// Timers.
    pub timers: Timers,
    /// The initial members of a new cluster, including this node and identical on all of them. Used
    /// only if the store is empty. Empty for a node that joins an existing cluster.
    pub founders: Vec<u64>,
    /// The maximum size of a command, in bytes.
    pub command_bytes: usize,
    /// The maximum uncommitted bytes. Further proposals are refused as busy.
    pub uncommitted_bytes: u64,
    /// A snapshot is taken when this many entries were applied since the last one…
    pub snapshot_entries: u64,
    /// …or this many bytes.
    pub snapshot_bytes: u64,
    /// Entries kept below a snapshot for slow followers…
    pub tail_entries: u64,
    /// …as long as they have no more bytes than this.
    pub tail_bytes: usize,
    /// A trim waits until it is worth at least this many entries.
    pub trim_entries: u64,
    /// Where snapshots are encoded.
    pub encoding: Encoding,
}

impl Config {
    /// The shipped settings.
    #[must_use]
    pub fn shipped(founders: Vec<u64>) -> Self {
        Self {
            timers: Timers::shipped(),
            founders,
            command_bytes: (4 << 20) + (64 << 10),
            uncommitted_bytes: 64 << 20,
            snapshot_entries: 100_000,
            snapshot_bytes: 64 << 20,
            tail_entries: 20_000,
            tail_bytes: 32 << 20,
            trim_entries: 10_000,
            encoding: Encoding::Thread,
        }
    }

    /// The raft crate's settings for node `id`. The timeout range covers all ranks, because a
    /// node's rank changes with the membership.
    pub(super) fn raft(&self, id: u64, applied: u64) -> raft::Config {
        let (min_election_tick, _) = self.timers.election_range(0);
        let (_, max_election_tick) = self.timers.election_range(RANKS - 1);
        raft::Config {
            id,
            election_tick: self.timers.election_ticks,
            heartbeat_tick: self.timers.heartbeat_ticks,
            min_election_tick,
            max_election_tick,
            applied,
            // The crate's default is one entry per message.
            max_size_per_msg: 1 << 20,
            max_inflight_msgs: 256,
            check_quorum: true,
            pre_vote: true,
            read_only_option: raft::ReadOnlyOption::Safe,
            max_uncommitted_size: self.uncommitted_bytes.max(1 << 20),
            max_committed_size_per_ready: 4 << 20,
            // Followers learn the commit index with the next entries or tick. A separate broadcast
            // would cost as much as the entries.
            skip_bcast_commit: true,
            ..raft::Config::default()
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rank_timeouts_are_disjoint_and_exceed_lease() {
        for timers in [Timers::shipped(), Timers::fast()] {
            for rank in 0..5 {
                let (from, to) = timers.election_range(rank);
                assert!(from >= timers.election_ticks + 2);
                assert!(to < timers.election_range(rank + 1).0);
            }
        }
    }

    #[test]
    fn unworkable_timers_are_refused() {
        assert_eq!(Timers::shipped().check(), Ok(()));
        assert_eq!(Timers::fast().check(), Ok(()));
        let mut slow = Timers::shipped();
        slow.heartbeat_ticks = 13;
        let mut early = Timers::shipped();
        early.election_ticks = 26;
        for (timers, name) in [(slow, "heartbeat_ticks"), (early, "first_stand_ticks")] {
            assert_eq!(timers.check().expect_err(name).0, name);
        }
    }

    #[test]
    fn random_timeout_maps_into_rank() {
        for timers in [Timers::shipped(), Timers::fast()] {
            let config = Config {
                timers,
                ..Config::shipped(vec![1])
            };
            let raft = config.raft(1, 0);
            assert!(raft.validate().is_ok());
            for rank in 0..RANKS + 2 {
                let (from, to) = timers.election_range(rank.min(RANKS - 1));
                for drawn in raft.min_election_tick..raft.max_election_tick {
                    let after = timers.election_timeout(rank, drawn);
                    assert!((from..to).contains(&after), "rank {rank}, drawn {drawn}");
                    assert_eq!(timers.election_timeout(rank, after), after);
                }
            }
        }
    }
}
