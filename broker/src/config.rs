//! The settings of a master process and their validation.

use std::collections::BTreeMap;
use std::path::PathBuf;

use mete_model::Span;

use crate::replica;
use crate::request::Refusal;

/// The valid range of each setting, used by [`Config::check`] and by the help texts.
pub mod permitted {
    use std::ops::RangeInclusive;

    use mete_model::Span;

    /// [`super::Timing::offer_lifetime`].
    pub const OFFER_LIFETIME: RangeInclusive<Span> = Span::seconds(1)..=Span::seconds(30);
    /// [`super::Timing::heartbeat`]. A framework closes its stream after 10 s without one.
    pub const HEARTBEAT: RangeInclusive<Span> = Span(100)..=Span::seconds(9);
    /// [`super::Timing::beacon`]. An agent closes its stream after 10 s without one.
    pub const LEADER_HEARTBEAT: RangeInclusive<Span> = Span(100)..=Span::seconds(9);
    /// [`super::Timing::silence`].
    pub const SILENCE: RangeInclusive<Span> = Span(500)..=Span::minutes(60);
    /// [`super::Timing::admissions_per_second`].
    pub const ADMISSIONS: RangeInclusive<u64> = 1..=1_000_000;
    /// [`super::FlapPolicy::losses`].
    pub const FLAPS: RangeInclusive<u64> = 0..=100;
    /// [`super::FlapPolicy::within`] and [`super::FlapPolicy::pause`].
    pub const FLAP_TIME: RangeInclusive<Span> = Span::seconds(1)..=Span::days(1);
    /// [`super::Timing::hold`].
    pub const HOLD: RangeInclusive<Span> = Span::ZERO..=Span::seconds(30);
    /// [`super::Timing::full_round`].
    pub const FULL_ROUND: RangeInclusive<Span> = Span(100)..=Span::minutes(1);
    /// [`super::Timing::due_turn`] and [`super::Timing::slow_turn`].
    pub const TURN: RangeInclusive<Span> = Span(20)..=Span::seconds(10);
    /// [`super::Timing::tick`].
    pub const TICK: RangeInclusive<Span> = Span(5)..=Span(200);
    /// [`super::Config::queue`].
    pub const QUEUE: RangeInclusive<usize> = 1..=1 << 20;
    /// [`super::Changes::held`].
    pub const CHANGES_HELD: RangeInclusive<Span> = Span::seconds(1)..=Span::days(7);
    /// [`super::Changes::most`].
    pub const CHANGES: RangeInclusive<usize> = 10_000..=10_000_000;
}

/// The settings of a master.
#[derive(Clone, Debug)]
pub struct Config {
    /// Where its log and snapshots live.
    pub storage: Storage,
    /// This master's number among the founders; 1 for a single master.
    pub node: u64,
    /// The initial members of the cluster, including this one. Used only to bootstrap a new store;
    /// empty otherwise.
    pub founders: Vec<u64>,
    /// Each founder's address; empty for a single master, which records its own.
    pub masters: BTreeMap<u64, String>,
    /// The highest level of commands that this master may agree to.
    pub level: u32,
    /// The address advertised to clients, `host:port`; empty = that of the first listener.
    pub advertise: String,
    /// The addresses of a wildcard listener, best first. If there are any, the master chooses
    /// between them and its recorded address instead of using `advertise`.
    pub interfaces: Vec<std::net::SocketAddr>,
    /// Permits listeners that are not loopback in an open cluster.
    pub insecure: bool,
    /// Whether metrics name the users and jobs that hold GPUs.
    pub holder_labels: bool,
    /// For a secure master: the state directory with its CA.
    pub security: Option<PathBuf>,
    /// Times and rates.
    pub timing: Timing,
    /// Events that may wait for the loop; beyond it calls are refused with `BUSY`.
    pub queue: usize,
    /// Retention of the change feed.
    pub changes: Changes,
    /// Settings of the replica.
    pub replica: replica::Config,
}

/// Retention of the change feed behind watches and events.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Changes {
    /// Maximum age of an entry.
    pub held: Span,
    /// Maximum number of entries.
    pub most: usize,
}

impl Default for Changes {
    fn default() -> Self {
        Self {
            held: Span::minutes(10),
            most: 1_000_000,
        }
    }
}

/// Where a master stores its log and snapshots.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Storage {
    /// In this directory, which is made when it is missing and `found` is set.
    Directory {
        /// The path.
        path: PathBuf,
        /// Bootstrap a new cluster if the directory holds none.
        found: bool,
    },
    /// In memory: gone with the process. For tests and benches.
    Memory,
}

/// Times and rates.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Timing {
    /// Lifetime of an offer: 1 to 30 s.
    pub offer_lifetime: Span,
    /// Heartbeat interval of a framework's stream.
    pub heartbeat: Span,
    /// Heartbeat interval of an agent's stream, in both directions.
    pub beacon: Span,
    /// Heartbeat timeout, after which an agent is unreachable. Also the time that agents and
    /// frameworks have to reconnect to a new leader.
    pub silence: Span,
    /// Streams of agents admitted per second.
    pub admissions_per_second: u64,
    /// When a flapping agent is temporarily deactivated.
    pub flaps: FlapPolicy,
    /// A node is reported after failing to start this many tasks that other nodes run; 0 = never.
    pub failed_starts: u64,
    /// How long a call or a stream is held while there is no leader.
    pub hold: Span,
    /// Interval of full allocation rounds while claims wait.
    pub full_round: Span,
    /// Interval of the scan for expired deadlines.
    pub due_turn: Span,
    /// Interval of the scan for missing agents and frameworks.
    pub slow_turn: Span,
    /// One tick of the replica.
    pub tick: Span,
}

impl Default for Timing {
    fn default() -> Self {
        Self {
            offer_lifetime: Span::seconds(10),
            heartbeat: Span::seconds(3),
            beacon: Span::seconds(3),
            silence: Span::seconds(15),
            admissions_per_second: 20_000,
            flaps: FlapPolicy::default(),
            failed_starts: 3,
            hold: Span::seconds(2),
            full_round: Span::seconds(1),
            due_turn: Span(500),
            slow_turn: Span(250),
            tick: Span(20),
        }
    }
}

/// When an agent counts as flapping, and how long it is deactivated.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FlapPolicy {
    /// The number of losses that deactivates it; 0 = never.
    pub losses: u64,
    /// The window in which losses are counted.
    pub within: Span,
    /// The first deactivation's length. Each further one is twice as long.
    pub pause: Span,
}

impl Default for FlapPolicy {
    fn default() -> Self {
        Self {
            losses: 3,
            within: Span::minutes(10),
            pause: Span::minutes(1),
        }
    }
}

impl Config {
    /// A single master that keeps its state in `storage`.
    #[must_use]
    pub fn single(storage: Storage) -> Self {
        Self {
            storage,
            node: 1,
            founders: vec![1],
            masters: BTreeMap::new(),
            level: mete_state::LEVEL,
            advertise: String::new(),
            interfaces: Vec::new(),
            insecure: false,
            holder_labels: false,
            security: None,
            timing: Timing::default(),
            queue: 16_384,
            changes: Changes::default(),
            replica: replica::Config::shipped(vec![1]),
        }
    }

    /// The Raft heartbeat interval.
    #[must_use]
    pub fn peer_heartbeat(&self) -> Span {
        self.ticks(self.replica.timers.heartbeat_ticks)
    }

    /// The Raft election timeout.
    #[must_use]
    pub fn peer_election(&self) -> Span {
        self.ticks(self.replica.timers.election_ticks)
    }

    fn ticks(&self, ticks: usize) -> Span {
        let ticks = u64::try_from(ticks).unwrap_or(u64::MAX);
        Span(self.timing.tick.0.saturating_mul(ticks))
    }

    /// Checks every setting.
    ///
    /// # Errors
    /// An `INVALID` that names the setting and what is permitted.
    pub fn check(&self) -> Result<(), Refusal> {
        let timing = &self.timing;
        let within = [
            (
                "offer_lifetime",
                timing.offer_lifetime,
                permitted::OFFER_LIFETIME,
            ),
            ("heartbeat", timing.heartbeat, permitted::HEARTBEAT),
            ("beacon", timing.beacon, permitted::LEADER_HEARTBEAT),
            ("silence", timing.silence, permitted::SILENCE),
            ("flap_window", timing.flaps.within, permitted::FLAP_TIME),
            ("flap_pause", timing.flaps.pause, permitted::FLAP_TIME),
            ("hold", timing.hold, permitted::HOLD),
            ("full_round", timing.full_round, permitted::FULL_ROUND),
            ("due_turn", timing.due_turn, permitted::TURN),
            ("slow_turn", timing.slow_turn, permitted::TURN),
            ("tick", timing.tick, permitted::TICK),
        ];
        for (name, value, range) in within {
            if !range.contains(&value) {
                let (min, max) = range.into_inner();
                let fault = format!("{value} is not within {min} to {max}");
                return Err(Refusal::field(name, fault));
            }
        }
        if timing.silence.0 < timing.beacon.0.saturating_mul(2) {
            let fault = format!(
                "{} must be at least twice beacon ({}), so that one late heartbeat is tolerated",
                timing.silence, timing.beacon
            );
            return Err(Refusal::field("silence", fault));
        }
        if !permitted::ADMISSIONS.contains(&timing.admissions_per_second) {
            return Err(Refusal::field(
                "admissions_per_second",
                "is not within 1 to 1000000",
            ));
        }
        if !permitted::FLAPS.contains(&timing.flaps.losses) {
            return Err(Refusal::field("flap_losses", "is not within 0 to 100"));
        }
        if !permitted::QUEUE.contains(&self.queue) {
            return Err(Refusal::field("queue", "is not within 1 to 1048576"));
        }
        if let Err((name, fault)) = self.replica.timers.check() {
            return Err(Refusal::field(name, fault));
        }
        // Without founders, the node id comes from the store.
        if !self.founders.is_empty() && (self.node == 0 || !self.founders.contains(&self.node)) {
            let fault = format!(
                "{} is not among the founders {:?}",
                self.node, self.founders
            );
            return Err(Refusal::field("node", fault));
        }
        let unnamed = |founder: &&u64| !self.masters.contains_key(founder);
        if self.founders.len() > 1
            && let Some(founder) = self.founders.iter().find(unnamed)
        {
            let fault = format!("founding master {founder} has no address");
            return Err(Refusal::field("masters", fault));
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn check_names_invalid_settings() {
        let valid = Config::single(Storage::Memory);
        assert_eq!(valid.check(), Ok(()));

        let mut bad = valid.clone();
        bad.timing.offer_lifetime = Span::seconds(31);
        let refusal = bad.check().expect_err("too long");
        assert!(refusal.to_string().contains("offer_lifetime"), "{refusal}");
        assert!(refusal.to_string().contains("1s to 30s"), "{refusal}");

        let mut bad = valid.clone();
        bad.timing.beacon = Span::seconds(15);
        assert!(bad.check().is_err());
        let mut bad = valid;
        bad.node = 2;
        assert!(bad.check().is_err());
    }
}
