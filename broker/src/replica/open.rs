//! Opens a replica: bootstraps or loads the store, restores the snapshot and replays the log.

use raft::RawNode;
use thiserror::Error;

use crate::replica::backoff::Backoff;
use crate::replica::config::Config;
use crate::replica::log_bridge;
use crate::replica::machine::{Machine, RestoreError};
use crate::replica::pending::{Proposals, Reads};
use crate::replica::snapshot::{self, Snapshots};
use crate::replica::tail::Tail;
use crate::replica::turn::{Progress, RaftStatus, Replayed, Role};
use crate::replica::{Replica, wire};
use crate::store::{Applied, EntryKind, Fault, Loaded, LogStore, TooNew};

/// Why a replica did not start.
#[derive(Debug, Error)]
pub enum OpenError {
    /// The store was used up by an earlier start.
    #[error("cannot start a replica on a store that was already used; open the store again")]
    StoreTaken,
    /// This node is not among the founders.
    #[error(
        "cannot bootstrap a cluster as node {node}: the founders are {founders:?}; add this node \
         to them"
    )]
    NotAFounder {
        /// This node.
        node: u64,
        /// The founders in the configuration.
        founders: Vec<u64>,
    },
    /// The snapshot cannot be used.
    #[error(
        "cannot restore the state from {file}; this master's disk cannot be trusted, so keep the \
         directory as it is. With several masters, rejoin from an empty directory: mete master \
         init --state-dir DIR --join ANOTHER --advertise OWN --replaces mN. With a single master, \
         run mete admin snapshot restore with a backup, or start on a copy of the directory that \
         was taken while the master was stopped"
    )]
    Restore {
        /// The file.
        file: String,
        /// The cause.
        #[source]
        source: RestoreError,
    },
    /// A saved membership cannot be read.
    #[error(
        "cannot read the saved Raft membership: {0}; start on a saved copy of the state directory"
    )]
    Membership(String),
    /// The settings contradict each other.
    #[error("cannot start Raft: {0}; check the timers and limits in the configuration")]
    Settings(String),
    /// The log needs a newer release.
    #[error(transparent)]
    TooNew(#[from] TooNew),
    /// The disk failed at once.
    #[error("cannot start the replica")]
    Fault(#[source] Fault),
}

impl From<Fault> for OpenError {
    /// Reports `TooNew` the same way for replayed and for newly committed entries.
    fn from(fault: Fault) -> Self {
        match fault {
            Fault::TooNew(found) => Self::TooNew(found),
            Fault::Io { .. } | Fault::Log { .. } | Fault::Snapshot { .. } => Self::Fault(fault),
        }
    }
}

impl<M: Machine> Replica<M> {
    /// Starts a replica on an open store.
    ///
    /// An empty store is bootstrapped first. `machine` must be empty; it is rebuilt from the
    /// snapshot and all entries known to be committed. A single-node replica is the leader on
    /// return.
    ///
    /// # Errors
    /// [`OpenError`]; the process should end with it.
    pub fn open(
        config: Config,
        mut store: Box<dyn LogStore>,
        mut machine: M,
    ) -> Result<Self, OpenError> {
        let loaded = store.take_loaded().ok_or(OpenError::StoreTaken)?;
        let loaded = bootstrap_if_new(&config, store.as_mut(), &machine, loaded)?;
        if let Some(manifest) = &loaded.manifest {
            let restored = snapshot::restore(store.as_ref(), manifest, &mut machine);
            restored.map_err(|source| match source {
                RestoreError::TooNew(found) => OpenError::TooNew(found),
                RestoreError::Read(_) | RestoreError::Content(_) | RestoreError::Digest { .. } => {
                    OpenError::Restore {
                        file: manifest.file.clone(),
                        source,
                    }
                }
            })?;
        }
        let start = starting_point(&loaded);
        let conf = wire::decode_conf(&start.membership).map_err(OpenError::Membership)?;
        let replayed = replay(&loaded, start.index, &mut machine)?;
        let (identity, manifest, hard) = (loaded.identity, loaded.manifest, loaded.hard);
        let members = wire::members(&conf);
        let live = manifest.as_ref().map(|manifest| manifest.at.clone());
        let behind = start
            .index
            .saturating_sub(live.as_ref().map_or(0, |live| live.index));
        let tail = Tail::new(live, loaded.entries, wire::hard_from_stored(&hard), conf);
        let raft = config.raft(identity.node, start.index);
        let node = RawNode::new(&raft, tail, &log_bridge::logger())
            .map_err(|error| OpenError::Settings(error.to_string()))?;
        let mut replica = Self {
            node,
            store,
            machine,
            config,
            identity,
            hard,
            applied: (start.index, start.term),
            members,
            manifest,
            proposals: Proposals::default(),
            change: None,
            reads: Reads::default(),
            snapshots: Snapshots::since_live(behind),
            status: RaftStatus {
                role: Role::Follower,
                leader: None,
                term: 0,
                ready: false,
            },
            ticks: 0,
            commit_broadcast: 0,
            last_at_tick: 0,
            snapshot_backoff: Backoff::default(),
            compaction_backoff: Backoff::default(),
            takes_no_entries: false,
            busy: Default::default(),
            replayed,
        };
        replica.catch_up()?;
        Ok(replica)
    }

    /// Applies the committed entries; a single-node replica also elects itself. No caller waits for
    /// the outcomes: each was answered before the restart, or will retry.
    fn catch_up(&mut self) -> Result<(), OpenError> {
        if self.members.is_alone(self.identity.node) {
            let campaigned = self.node.campaign();
            campaigned.map_err(|error| OpenError::Settings(error.to_string()))?;
        }
        loop {
            let mut progress = Progress::default();
            // No peer is connected yet. Raft's timers resend the dropped messages.
            let more = self.drain(&mut progress, &mut None, &mut |_| {})?;
            for applied in progress.applied {
                if let Some(outcome) = applied.outcome {
                    self.replayed.push(applied.index, outcome);
                }
            }
            if !more {
                break;
            }
        }
        self.status = self.current_status();
        Ok(())
    }
}

fn bootstrap_if_new<M: Machine>(
    config: &Config,
    store: &mut dyn LogStore,
    machine: &M,
    mut loaded: Loaded,
) -> Result<Loaded, OpenError> {
    let is_new = loaded.manifest.is_none() && loaded.entries.is_empty();
    if !is_new || config.founders.is_empty() {
        return Ok(loaded);
    }
    let (node, founders) = (loaded.identity.node, config.founders.clone());
    if !founders.contains(&node) {
        return Err(OpenError::NotAFounder { node, founders });
    }
    let membership = wire::encode_conf(&wire::founding_conf(&founders));
    let at = Applied {
        index: 1,
        term: 1,
        membership,
    };
    let (manifest, hard) = snapshot::found(store, machine, &at)?;
    loaded.hard = hard;
    loaded.applied = Some(manifest.at.clone());
    loaded.manifest = Some(manifest);
    Ok(loaded)
}

/// Begins the log of a new store with `machine` as it is at `index`, and with `node` as the only
/// member: all that came before is in the machine.
pub fn bootstrap_from<M: Machine>(
    store: &mut dyn LogStore,
    machine: &M,
    node: u64,
    (index, term): (u64, u64),
) -> Result<(), Fault> {
    let at = Applied {
        index,
        term,
        membership: wire::encode_conf(&wire::founding_conf(&[node])),
    };
    snapshot::found(store, machine, &at)?;
    store.close()
}

/// The highest node id in a stored membership.
///
/// # Errors
/// The bytes are not a valid membership.
pub fn highest_member(membership: &[u8]) -> Result<u64, String> {
    let conf = wire::decode_conf(membership)?;
    let lists = [
        conf.get_voters(),
        conf.get_learners(),
        conf.get_voters_outgoing(),
        conf.get_learners_next(),
    ];
    Ok(lists.concat().into_iter().max().unwrap_or(0))
}

/// The applied index that the protocol starts from, with the membership of that very index: the
/// saved one, or the snapshot's if that is newer.
fn starting_point(loaded: &Loaded) -> Applied {
    let snapshot = loaded.manifest.as_ref().map(|manifest| manifest.at.clone());
    let newest = [loaded.applied.clone(), snapshot].into_iter().flatten();
    newest
        .max_by_key(|applied| applied.index)
        .unwrap_or_default()
}

/// Brings the machine from the snapshot to `until`. Membership entries are left alone: their effect
/// is in the saved membership already.
fn replay<M: Machine>(
    loaded: &Loaded,
    until: u64,
    machine: &mut M,
) -> Result<Replayed<M::Outcome>, TooNew> {
    let from = loaded
        .manifest
        .as_ref()
        .map_or(0, |manifest| manifest.at.index);
    let missing = loaded
        .entries
        .iter()
        .filter(|entry| entry.index > from && entry.index <= until);
    let mut replayed = Replayed::begin(from);
    for entry in missing {
        if entry.kind == EntryKind::Command && !entry.data.is_empty() {
            let outcome = machine.apply(entry.index, entry.term, &entry.data)?;
            replayed.push(entry.index, outcome);
        }
    }
    Ok(replayed)
}
