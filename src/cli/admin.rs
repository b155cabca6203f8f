//! `mete admin`: Raft status, leadership transfer and membership changes.

use std::path::PathBuf;
use std::time::Duration;

use clap::ValueHint::FilePath;
use clap::{Args, Subcommand};
use mete_model::{Bytes, Code, Span};
use mete_proto::admin::v1::{
    AddMasterRequest, GetRaftRequest, GetRaftResponse, GetStatusRequest, GetStatusResponse, Master,
    PromoteMasterRequest, RemoveMasterRequest, TransferLeadershipRequest,
};
use serde_json::json;

use super::support::client::Client;
use super::support::confirm::confirm;
use super::{bundle, snapshot, upgrade};
use crate::client::{Cluster, admin};
use crate::error::{CliError, Outcome};
use crate::globals::Globals;
use crate::output::{Listing, Row, display, note, print_one};
use crate::values;

/// Timeout for asking the leader after a follower has answered.
const LEADER_TIMEOUT: Duration = Duration::from_secs(2);

/// `admin …`.
#[derive(Clone, Debug, Subcommand)]
pub enum Command {
    /// Inspect Raft or transfer leadership
    #[command(subcommand)]
    Raft(Raft),
    /// List, add, promote and remove masters
    #[command(subcommand)]
    Member(Member),
    /// Back up and restore the cluster state
    #[command(subcommand)]
    Snapshot(snapshot::Command),
    /// Prepare a rolling upgrade of the masters
    #[command(subcommand)]
    Upgrade(Upgrade),
    /// Collect diagnostics
    #[command(subcommand)]
    Debug(Debug),
}

/// `admin upgrade …`.
#[derive(Clone, Debug, Subcommand)]
pub enum Upgrade {
    /// Check that it is safe to stop one master; with --check, exit with code 9 if not
    Check,
}

/// `admin debug …`.
#[derive(Clone, Debug, Subcommand)]
pub enum Debug {
    /// Write a diagnostic bundle; it omits the commands and environments of tasks
    Bundle {
        /// Output file, or - for stdout
        #[arg(value_name = "FILE", value_hint = FilePath)]
        file: PathBuf,
        /// Overwrite an existing file
        #[arg(long)]
        force: bool,
    },
}

/// `admin raft …`.
#[derive(Clone, Debug, Subcommand)]
pub enum Raft {
    /// Show each master's Raft role, term and replication lag
    Status,
    /// Transfer leadership to another voter
    Transfer {
        /// The new leader, such as m2; defaults to any up-to-date voter
        #[arg(long, value_name = "MASTER", value_parser = values::master)]
        to: Option<u64>,
    },
}

/// `admin member …`.
#[derive(Clone, Debug, Subcommand)]
pub enum Member {
    /// List the masters
    List,
    /// Add a master; it becomes a voter when it has caught up
    Add(MemberAdd),
    /// Promote a learner to voter when it has caught up
    Promote {
        /// The learner, such as m4
        #[arg(value_name = "MASTER", value_parser = values::master)]
        master: u64,
    },
    /// Remove a master permanently; refused if the rest would lose quorum
    Rm {
        /// The master, such as m2
        #[arg(value_name = "MASTER", value_parser = values::master)]
        master: u64,
    },
}

/// `admin member add`.
#[derive(Clone, Debug, Args)]
pub struct MemberAdd {
    /// Address that the new master will listen on
    #[arg(value_name = "HOST:PORT", value_parser = values::host_port)]
    pub address: String,
    /// Add it as a non-voting learner
    #[arg(long)]
    pub learner: bool,
    /// Remove this master in the same step that makes the new one a voter
    #[arg(long, value_name = "MASTER", value_parser = values::master)]
    pub replaces: Option<u64>,
}

/// Runs the subcommand.
///
/// # Errors
/// A call fails or is refused.
pub async fn run(globals: &Globals, command: Command) -> Outcome {
    let client = || Client::new(globals);
    match command {
        Command::Raft(Raft::Status) | Command::Member(Member::List) => {
            let client = client()?;
            listing(&raft(&client).await?).print(&client.style)
        }
        Command::Raft(Raft::Transfer { to }) => transfer(&client()?, to).await,
        Command::Member(Member::Add(add)) => add_member(&client()?, add).await,
        Command::Member(Member::Promote { master }) => promote(&client()?, master).await,
        Command::Member(Member::Rm { master }) => remove(&client()?, master).await,
        // Boxed: a whole state passes through it. Not all of it needs a cluster.
        Command::Snapshot(command) => Box::pin(snapshot::run(globals, command)).await,
        Command::Upgrade(Upgrade::Check) => upgrade::check(&client()?).await,
        Command::Debug(Debug::Bundle { file, force }) => {
            Box::pin(bundle::write(&client()?, &file, force)).await
        }
    }
}

/// The Raft status from the leader or, failing that, from the master that answers.
///
/// # Errors
/// No master answers.
pub async fn raft(client: &Client) -> Outcome<GetRaftResponse> {
    let call = |channel| async move { admin(channel).get_raft(GetRaftRequest {}).await };
    let said = client.cluster.read(call).await?;
    if said.leader == said.answered_by {
        return Ok(said);
    }
    let mut masters = said.masters.iter();
    let leader = masters.find(|master| master.id == said.leader);
    let Some(leader) = leader.filter(|leader| !leader.address.is_empty()) else {
        return Ok(said);
    };
    let cluster = Cluster::new(vec![leader.address.clone()], LEADER_TIMEOUT);
    Ok(cluster.read(call).await.unwrap_or(said))
}

async fn transfer(client: &Client, to: Option<u64>) -> Outcome {
    let request = TransferLeadershipRequest {
        to: to.unwrap_or(0),
        dry_run: client.globals.dry_run,
    };
    let call = |channel| async move { admin(channel).transfer_leadership(request).await };
    let answer = client.cluster.call(call).await?;
    let word = if client.globals.dry_run {
        "would be transferred"
    } else {
        "is being transferred"
    };
    let text = format!("leadership {word} to {}", name(answer.to));
    let item = json!({
        "name": name(answer.to),
        "id": answer.to,
        "dry_run": client.globals.dry_run,
    });
    print_one(&client.style, "LeadershipTransferred", None, item, &text)
}

async fn add_member(client: &Client, add: MemberAdd) -> Outcome {
    let request = AddMasterRequest {
        address: add.address.clone(),
        learner: add.learner,
        replaces: add.replaces.unwrap_or(0),
        dry_run: client.globals.dry_run,
    };
    let call = |channel| {
        let request = request.clone();
        async move { admin(channel).add_master(request).await }
    };
    let answer = client.cluster.call(call).await?;
    let (id, address, cluster) = (answer.id, &add.address, &answer.cluster_id);
    let item = json!({
        "name": if id == 0 { String::new() } else { name(id) },
        "id": id,
        "address": address,
        "cluster_id": cluster,
        "dry_run": client.globals.dry_run,
    });
    let text = if client.globals.dry_run {
        format!("{address} would be added")
    } else {
        format!("added {} at {address}", name(id))
    };
    print_one(
        &client.style,
        "MasterAdded",
        Some(answer.revision),
        item,
        &text,
    )?;
    if !client.globals.dry_run {
        note(&format!(
            "next, on its machine: mete master init --state-dir DIR --cluster {cluster} --node \
             {id}"
        ));
        note(&format!(
            "                      mete master start --state-dir DIR --listen {address}"
        ));
        if !add.learner {
            note("it becomes a voter when it has caught up; see mete admin raft status");
        }
    }
    Ok(())
}

async fn promote(client: &Client, master: u64) -> Outcome {
    let request = PromoteMasterRequest {
        id: master,
        dry_run: client.globals.dry_run,
    };
    let call = |channel| async move { admin(channel).promote_master(request).await };
    let answer = client.cluster.call(call).await?;
    let text = format!("{} becomes a voter when it has caught up", name(master));
    let item = json!({
        "name": name(master),
        "id": master,
        "dry_run": client.globals.dry_run,
    });
    print_one(
        &client.style,
        "MasterPromoted",
        Some(answer.revision),
        item,
        &text,
    )
}

async fn remove(client: &Client, master: u64) -> Outcome {
    let raft = raft(client).await?;
    let known = raft.masters.iter().find(|known| known.id == master);
    let Some(known) = known else {
        let detail = format!("master {} is not a member of this cluster", name(master));
        return Err(CliError::new(Code::NotFound, detail)
            .next("mete admin member list".to_owned(), "list the masters"));
    };
    let request = |dry_run| RemoveMasterRequest {
        id: master,
        dry_run,
    };
    let ask = |request| {
        let call = move |channel| async move { admin(channel).remove_master(request).await };
        client.cluster.call(call)
    };
    // Do a dry run first, so that the user is not asked to confirm a call that would fail.
    ask(request(true)).await?;
    let what = format!(
        "master {} at {} will be removed permanently; its number is never reused",
        name(master),
        known.address,
    );
    confirm(client, &[what])?;
    let answer = ask(request(client.globals.dry_run)).await?;
    let word = if client.globals.dry_run {
        "would be removed"
    } else {
        "is being removed"
    };
    let text = format!("master {} {word} from the cluster", name(master));
    let item = json!({
        "name": name(master),
        "id": master,
        "dry_run": client.globals.dry_run,
    });
    print_one(
        &client.style,
        "MasterRemoved",
        Some(answer.revision),
        item,
        &text,
    )
}

/// Timeout per master in [`local_statuses`].
const MASTER_TIMEOUT: Duration = Duration::from_secs(3);

/// A master counts as unresponsive after this many milliseconds without contact.
const CONTACT_TIMEOUT_MS: u64 = 3_000;

/// Asks every master for its local status, concurrently.
pub async fn local_statuses(raft: &GetRaftResponse) -> Vec<(Master, Outcome<GetStatusResponse>)> {
    let mut asked = Vec::new();
    for master in &raft.masters {
        let master = master.clone();
        asked.push(tokio::spawn(async move {
            let cluster = Cluster::new(vec![master.address.clone()], MASTER_TIMEOUT);
            let request = GetStatusRequest { local: true };
            let call = |channel| async move { admin(channel).get_status(request).await };
            let said = cluster.read(call).await;
            (master, said)
        }));
    }
    let mut said = Vec::new();
    for asking in asked {
        // A panic has already been reported by the hook.
        said.extend(asking.await.ok());
    }
    said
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
    let is_there = |master: &&Master| {
        master
            .last_contact_ms
            .is_some_and(|ago| ago < CONTACT_TIMEOUT_MS)
    };
    let full = raft.masters.iter().filter(is_there);
    let full = full.filter(|master| master.voter && master.takes_no_entries);
    let full = u32::try_from(full.count()).unwrap_or(u32::MAX);
    let answering = raft.answering.saturating_sub(full);
    answering.saturating_sub(raft.needed)
}

/// The masters as a listing.
pub fn listing(raft: &GetRaftResponse) -> Listing {
    let (voters, needed) = (raft.voters, raft.needed);
    let quorum = if raft.leader == raft.answered_by && raft.leader != 0 {
        format!(
            "{} of {voters} voters answer, {needed} are needed, can lose {}",
            raft.answering,
            can_lose(raft)
        )
    } else {
        format!(
            "{voters} voters, {needed} are needed; {} is not the leader, so it cannot tell which \
             voters answer",
            name(raft.answered_by)
        )
    };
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
        let (name, median) = (
            name(master.id),
            master.flush_us.unwrap_or(0).div_ceil(1_000),
        );
        format!("the disk of {name} is slow: half of its recent flushes took {median} ms or more")
    }));
    Listing {
        kind: "MasterList",
        revision: None,
        columns: vec![
            "MASTER", "ROLE", "VOTE", "TERM", "APPLIED", "LAG", "CONTACT", "FLUSH", "VERSION",
            "ADDRESS",
        ],
        narrow: 10,
        rows: raft
            .masters
            .iter()
            .map(|master| row(master, raft))
            .collect(),
        footer: format!(
            "{quorum}\nlog {}..{}   snapshot at {}   store {}   {} flushes   level {}",
            raft.first_index,
            raft.last_index,
            raft.snapshot_index,
            Bytes(raft.store_bytes),
            raft.flushes,
            raft.level,
        ),
        warnings,
        fields: None,
    }
}

fn row(master: &Master, raft: &GetRaftResponse) -> Row {
    let known = raft.leader == raft.answered_by || master.id == raft.answered_by;
    let only = |text: String| if known { text } else { String::new() };
    let lag = if master.id == raft.leader {
        String::new()
    } else {
        only(master.lag.to_string())
    };
    let vote = match (master.voter, master.replaces) {
        (true, _) => "yes".to_owned(),
        (false, 0) if master.wish == "voter" => "when caught up".to_owned(),
        (false, 0) => "no".to_owned(),
        (false, replaced) => format!("for {}", name(replaced)),
    };
    let contact = match master.last_contact_ms {
        _ if master.id == raft.answered_by => String::new(),
        None => "never".to_owned(),
        Some(ago) => format!("{} ago", Span(ago)),
    };
    // Microseconds with one decimal of a millisecond.
    let flush = master.flush_us.map_or_else(String::new, |median| {
        let tenths = median.div_ceil(100);
        format!("{}.{} ms", tenths / 10, tenths % 10)
    });
    Row::new(
        name(master.id),
        vec![
            name(master.id),
            master.role.clone(),
            vote,
            master.term.to_string(),
            only(master.applied.to_string()),
            lag,
            contact,
            flush,
            master.version.clone(),
            master.address.clone(),
        ],
        json!({
            "id": master.id,
            "address": display::known(&master.address),
            "role": master.role,
            "term": master.term,
            "applied": master.applied,
            "lag": master.lag,
            "version": display::known(&master.version),
            "voter": master.voter,
            "wish": display::known(&master.wish),
            "replaces": master.replaces,
            "last_contact_ms": master.last_contact_ms,
            "receives_snapshot": master.receives_snapshot,
            "flush_us": master.flush_us,
            "disk_slow": master.disk_slow,
            "takes_no_entries": master.takes_no_entries,
            "first_index": raft.first_index,
            "last_index": raft.last_index,
            "snapshot_index": raft.snapshot_index,
            "store_bytes": raft.store_bytes,
            "flushes": raft.flushes,
        }),
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::output::Style;

    #[test]
    fn the_footer_says_how_many_masters_may_be_lost_and_counts_on_no_full_disk() {
        let master = |id, role: &str| Master {
            id,
            role: role.to_owned(),
            voter: true,
            ..Master::default()
        };
        let mut raft = GetRaftResponse {
            masters: vec![
                master(1, "leader"),
                master(2, "follower"),
                master(3, "follower"),
            ],
            leader: 1,
            answered_by: 1,
            voters: 3,
            answering: 3,
            needed: 2,
            ..GetRaftResponse::default()
        };
        let shown = |raft: &GetRaftResponse| listing(raft).text(&Style::default());
        let text = shown(&raft).expect("a table");
        assert!(
            text.contains("3 of 3 voters answer, 2 are needed, can lose 1"),
            "{text}"
        );
        raft.masters[2].takes_no_entries = true;
        raft.masters[2].last_contact_ms = Some(100);
        let text = shown(&raft).expect("a table");
        assert!(
            text.contains("3 of 3 voters answer, 2 are needed, can lose 0"),
            "{text}"
        );
        let warning = &listing(&raft).warnings[0];
        assert!(warning.contains("disk of m3 is full"), "{warning}");
        raft.answered_by = 2;
        let text = shown(&raft).expect("a table");
        assert!(text.contains("m2 is not the leader"), "{text}");
    }
}
