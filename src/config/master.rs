//! The master's settings.

use std::path::PathBuf;

use mete_broker::config::{Config, Storage, permitted};
use mete_client::security::Credentials;
use mete_state::limits;

use super::kinds::{COUNT, COUNT_USIZE, DIRECTORY, SIZE, SIZE_USIZE, TIME};
use super::{Daemon, common};

type Setting = super::Setting<Master>;

/// A master's port unless it is given another.
pub const DEFAULT_PORT: u16 = 7443;

/// The settings of `master start`.
#[derive(Clone, Debug)]
pub struct Master {
    /// Where it serves metrics and health checks.
    pub metrics: Option<String>,
    /// Where its log and snapshots live.
    pub state_directory: PathBuf,
    /// Where it listens.
    pub listen: String,
    /// The address that clients should dial, if it differs from `listen`.
    pub advertise: Option<String>,
    /// All other settings. [`Master::config`] adds the storage, which holds the master's identity.
    pub broker: Config,
}

impl Default for Master {
    fn default() -> Self {
        let mut broker = Config::single(Storage::Memory);
        broker.founders = Vec::new();
        Self {
            metrics: None,
            state_directory: "/var/lib/mete/master".into(),
            listen: format!("127.0.0.1:{DEFAULT_PORT}"),
            advertise: None,
            broker,
        }
    }
}

impl Master {
    /// Builds the broker's configuration.
    #[must_use]
    pub fn config(&self) -> Config {
        Config {
            storage: Storage::Directory {
                path: self.state_directory.clone(),
                found: false,
            },
            advertise: self.advertise.clone().unwrap_or_default(),
            ..self.broker.clone()
        }
    }
}

impl Daemon for Master {
    const NAME: &'static str = "master";

    fn settings() -> Vec<Setting> {
        [process(), offers(), liveness(), calls(), elections(), log()].concat()
    }

    fn state_directory(&mut self) -> Option<&mut PathBuf> {
        Some(&mut self.state_directory)
    }

    fn fixed() -> Vec<(&'static str, String)> {
        let same = |what: String| {
            format!("{what} on every master, because replicas must apply the log identically")
        };
        vec![
            ("history.age", same(limits::HISTORY_AGE.to_string())),
            (
                "history.of_a_framework",
                same(limits::HISTORY_OF_A_FRAMEWORK.to_string()),
            ),
            ("history.in_all", same(limits::HISTORY_IN_ALL.to_string())),
            ("history.gone_age", same(limits::TOMBSTONE_AGE.to_string())),
            ("history.gone_in_all", same(limits::TOMBSTONES.to_string())),
        ]
    }

    fn listens(&self) -> Option<(&str, bool)> {
        Some((&self.listen, self.broker.insecure))
    }

    fn credentials(&self, _: &[String]) -> Option<Credentials> {
        Credentials::of_daemon(&self.state_directory)
    }

    fn faults(&self) -> Vec<(&'static str, String)> {
        let Err(refusal) = self.broker.check() else {
            return Vec::new();
        };
        let keys = Self::settings();
        let key_of = |field: &str| {
            let named = |key: &&str| key.rsplit('.').next() == Some(field);
            keys.iter().map(|setting| setting.key).find(named)
        };
        let faults = refusal.fields().iter();
        let faults =
            faults.map(|fault| (key_of(&fault.field).unwrap_or("raft"), fault.fault.clone()));
        faults.collect()
    }
}

fn process() -> Vec<Setting> {
    vec![
        Setting::one(
            "state_dir",
            "Directory for the Raft log and snapshots. Without root, the default is \
             ~/.local/state/mete/master/HOST",
            DIRECTORY,
            |master| &mut master.state_directory,
        )
        .flag("state-dir", "DIR"),
        common::listen("Listen address; port 0 picks a free port", |master| {
            &mut master.listen
        }),
        common::advertise("m1.example:7443", |master| &mut master.advertise),
        common::insecure(|master| &mut master.broker.insecure),
        common::metrics("0.0.0.0:7453", |master| &mut master.metrics),
        Setting::switch(
            "metrics_holders",
            "Name the job and the user that hold a GPU in the metrics, which anyone can read",
            |master| &mut master.broker.holder_labels,
        ),
    ]
}

fn offers() -> Vec<Setting> {
    vec![
        Setting::within(
            "offers.lifetime",
            "How long an offer is valid",
            TIME,
            permitted::OFFER_LIFETIME,
            |master| &mut master.broker.timing.offer_lifetime,
        ),
        Setting::within(
            "offers.full_round",
            "Interval between full allocation rounds while claims are waiting",
            TIME,
            permitted::FULL_ROUND,
            |master| &mut master.broker.timing.full_round,
        ),
    ]
}

fn liveness() -> Vec<Setting> {
    vec![
        Setting::within(
            "liveness.heartbeat",
            "Interval between heartbeats to a framework",
            TIME,
            permitted::HEARTBEAT,
            |master| &mut master.broker.timing.heartbeat,
        ),
        Setting::within(
            "liveness.beacon",
            "Interval between heartbeats to an agent",
            TIME,
            permitted::LEADER_HEARTBEAT,
            |master| &mut master.broker.timing.beacon,
        ),
        Setting::within(
            "liveness.silence",
            "Heartbeat timeout after which an agent is unreachable; also the time that agents and \
             frameworks have to reconnect to a new leader",
            TIME,
            permitted::SILENCE,
            |master| &mut master.broker.timing.silence,
        ),
        Setting::within(
            "liveness.admissions_per_second",
            "Agent connections admitted per second; the others are told when to retry",
            COUNT,
            permitted::ADMISSIONS,
            |master| &mut master.broker.timing.admissions_per_second,
        )
        .flag("admissions-per-second", "N"),
        Setting::within(
            "liveness.flap_losses",
            "Number of connection losses after which a flapping agent temporarily gets no new \
             work; 0 disables this",
            COUNT,
            permitted::FLAPS,
            |master| &mut master.broker.timing.flaps.losses,
        ),
        Setting::within(
            "liveness.flap_window",
            "Time window in which those losses are counted",
            TIME,
            permitted::FLAP_TIME,
            |master| &mut master.broker.timing.flaps.within,
        ),
        Setting::within(
            "liveness.flap_pause",
            "How long a flapping or failing node gets no new work the first time; doubles on each \
             repeat, up to an hour",
            TIME,
            permitted::FLAP_TIME,
            |master| &mut master.broker.timing.flaps.pause,
        ),
        Setting::within(
            "liveness.failed_starts",
            "Number of tasks that a node fails to start, and other nodes run, before it is \
             reported and may be deactivated; 0 disables this",
            COUNT,
            0..=10_000,
            |master| &mut master.broker.timing.failed_starts,
        ),
    ]
}

fn calls() -> Vec<Setting> {
    vec![
        Setting::within(
            "calls.hold",
            "How long a call or stream waits while there is no leader",
            TIME,
            permitted::HOLD,
            |master| &mut master.broker.timing.hold,
        ),
        Setting::within(
            "calls.queue",
            "Maximum number of calls and events queued for the master's event loop; further calls \
             get BUSY",
            COUNT_USIZE,
            permitted::QUEUE,
            |master| &mut master.broker.queue,
        ),
        Setting::within(
            "changes.held",
            "How long changes are kept for watches and reconnecting clients; the newest are \
             always kept",
            TIME,
            permitted::CHANGES_HELD,
            |master| &mut master.broker.changes.held,
        ),
        Setting::within(
            "changes.most",
            "Maximum number of changes that are kept",
            COUNT_USIZE,
            permitted::CHANGES,
            |master| &mut master.broker.changes.most,
        ),
        Setting::within(
            "pace.due_turn",
            "Interval between checks for expired deadlines",
            TIME,
            permitted::TURN,
            |master| &mut master.broker.timing.due_turn,
        ),
        Setting::within(
            "pace.slow_turn",
            "Interval between checks for missing agents and frameworks",
            TIME,
            permitted::TURN,
            |master| &mut master.broker.timing.slow_turn,
        ),
    ]
}

/// Timers of the replica, in ticks.
fn elections() -> Vec<Setting> {
    vec![
        Setting::within(
            "raft.tick",
            "Length of a Raft tick; this and all tick counts below must be the same on all masters",
            TIME,
            permitted::TICK,
            |master| &mut master.broker.timing.tick,
        ),
        Setting::within(
            "raft.heartbeat_ticks",
            "Ticks between the leader's heartbeats; at most half of election_ticks",
            COUNT_USIZE,
            1..=1000,
            |master| &mut master.broker.replica.timers.heartbeat_ticks,
        ),
        Setting::within(
            "raft.election_ticks",
            "Ticks without contact from the leader before a master accepts vote requests",
            COUNT_USIZE,
            2..=10_000,
            |master| &mut master.broker.replica.timers.election_ticks,
        ),
        Setting::within(
            "raft.first_stand_ticks",
            "Ticks before the first follower starts an election; at least election_ticks + 2",
            COUNT_USIZE,
            4..=20_000,
            |master| &mut master.broker.replica.timers.first_campaign_ticks,
        ),
        Setting::within(
            "raft.stand_step_ticks",
            "Extra ticks that each further follower waits, so that no two start an election at \
             once",
            COUNT_USIZE,
            3..=1000,
            |master| &mut master.broker.replica.timers.campaign_step_ticks,
        ),
    ]
}

/// Log size and compaction.
fn log() -> Vec<Setting> {
    vec![
        Setting::within(
            "raft.uncommitted",
            "Maximum size of uncommitted log entries; further calls get BUSY",
            SIZE,
            8 << 20..=1 << 30,
            |master| &mut master.broker.replica.uncommitted_bytes,
        ),
        Setting::within(
            "raft.snapshot_entries",
            "Take a snapshot after this many entries have been applied since the last one",
            COUNT,
            1000..=10_000_000,
            |master| &mut master.broker.replica.snapshot_entries,
        ),
        Setting::within(
            "raft.snapshot_log",
            "Take a snapshot after this many bytes of entries have been applied since the last one",
            SIZE,
            1 << 20..=4 << 30,
            |master| &mut master.broker.replica.snapshot_bytes,
        ),
        Setting::within(
            "raft.tail_entries",
            "Number of entries before a snapshot that are kept for lagging masters",
            COUNT,
            0..=1_000_000,
            |master| &mut master.broker.replica.tail_entries,
        ),
        Setting::within(
            "raft.tail",
            "Maximum size of the entries that are kept for lagging masters",
            SIZE_USIZE,
            1 << 20..=1 << 30,
            |master| &mut master.broker.replica.tail_bytes,
        ),
    ]
}
