//! Reads and assesses the masters' Raft status.

use std::time::Duration;

use mete_model::Bytes;
use mete_proto::admin::v1::{
    GetRaftRequest, GetRaftResponse, GetStatusRequest, GetStatusResponse, Master,
};

use crate::client::{Cluster, admin};
use crate::command::Client;
use crate::error::Outcome;

/// Timeout for asking the leader after a follower has answered.
const LEADER_TIMEOUT: Duration = Duration::from_secs(2);

/// Timeout per master in [`local_statuses`].
const MASTER_TIMEOUT: Duration = Duration::from_secs(3);

/// A master counts as unresponsive after this many milliseconds without contact.
pub const CONTACT_TIMEOUT_MS: u64 = 3_000;

/// The Raft status from the leader or, failing that, from the master that answers.
///
/// # Errors
/// No master answers.
pub async fn raft(client: &Client) -> Outcome<GetRaftResponse> {
    raft_of(&client.cluster).await
}

pub(crate) async fn raft_of(cluster: &Cluster) -> Outcome<GetRaftResponse> {
    let call = |channel| async move { admin(channel).get_raft(GetRaftRequest {}).await };
    let answer = cluster.read(call).await?;
    if answer.leader == answer.answered_by {
        return Ok(answer);
    }
    let mut masters = answer.masters.iter();
    let leader = masters.find(|master| master.id == answer.leader);
    let Some(leader) = leader.filter(|leader| !leader.address.is_empty()) else {
        return Ok(answer);
    };
    let cluster = Cluster::new(vec![leader.address.clone()], LEADER_TIMEOUT);
    Ok(cluster.read(call).await.unwrap_or(answer))
}

/// Asks every master for its local status, concurrently.
pub async fn local_statuses(raft: &GetRaftResponse) -> Vec<(Master, Outcome<GetStatusResponse>)> {
    let mut requests = Vec::new();
    for master in &raft.masters {
        let master = master.clone();
        requests.push(mete_client::spawn(async move {
            let cluster = Cluster::new(vec![master.address.clone()], MASTER_TIMEOUT);
            let request = GetStatusRequest { local: true };
            let call = |channel| async move { admin(channel).get_status(request).await };
            (master, cluster.read(call).await)
        }));
    }
    let mut statuses = Vec::new();
    for handle in requests {
        // A panic has already been reported by the hook.
        statuses.extend(handle.await.ok());
    }
    statuses
}

/// A master's display name, such as `m2`.
#[must_use]
pub fn name(id: u64) -> String {
    format!("m{id}")
}

/// How many more voters can fail without losing quorum. One with a full disk counts as failed.
#[must_use]
pub fn can_lose(raft: &GetRaftResponse) -> u32 {
    // An unresponsive master is already excluded from `answering`.
    let is_responsive = |master: &&Master| {
        master
            .last_contact_ms
            .is_some_and(|ago| ago < CONTACT_TIMEOUT_MS)
    };
    let full = raft.masters.iter().filter(is_responsive);
    let full = full.filter(|master| master.voter && master.takes_no_entries);
    let full = u32::try_from(full.count()).unwrap_or(u32::MAX);
    let answering = raft.answering.saturating_sub(full);
    answering.saturating_sub(raft.needed)
}

/// Summarizes the quorum and the log in two lines.
pub fn footer(raft: &GetRaftResponse) -> String {
    let (voters, needed) = (raft.voters, raft.needed);
    let quorum = if raft.leader == raft.answered_by && raft.leader != 0 {
        let (answering, spare) = (raft.answering, can_lose(raft));
        format!("{answering} of {voters} voters answer, {needed} are needed, can lose {spare}")
    } else {
        format!(
            "{voters} voters, {needed} are needed; {} is not the leader, so it cannot tell which \
             voters answer",
            name(raft.answered_by)
        )
    };
    format!(
        "{quorum}\nlog {}..{}   snapshot at {}   store {}   {} flushes   level {}",
        raft.first_index,
        raft.last_index,
        raft.snapshot_index,
        Bytes(raft.store_bytes),
        raft.flushes,
        raft.level,
    )
}

/// Warnings about the membership and the masters' disks.
pub fn warnings(raft: &GetRaftResponse) -> Vec<String> {
    let mut warnings = Vec::new();
    if raft.changing {
        warnings.push("a membership change is in progress".to_owned());
    }
    if raft.voters == 2 {
        warnings.push("a cluster with two voters cannot survive a failure: add a third".to_owned());
    }
    let full = raft.masters.iter().filter(|master| master.takes_no_entries);
    warnings.extend(full.map(|master| {
        let name = name(master.id);
        format!("the disk of {name} is full: it accepts no log entries until space is freed")
    }));
    let slow = raft.masters.iter().filter(|master| master.disk_slow);
    warnings.extend(slow.map(|master| {
        let name = name(master.id);
        let median = master.flush_us.unwrap_or(0).div_ceil(1_000);
        format!("the disk of {name} is slow: half of its recent flushes took {median} ms or more")
    }));
    warnings
}
