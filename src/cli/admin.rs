//! `mete admin`: Raft status, leadership transfer and membership changes.

use std::path::PathBuf;
use std::time::{Duration, Instant};

use clap::ValueHint::FilePath;
use clap::{Args, Subcommand};
use mete_cli::client::admin;
use mete_cli::command::Client;
use mete_cli::confirm::confirm;
use mete_cli::error::{CliError, Outcome};
use mete_cli::globals::Globals;
use mete_cli::masters::{CONTACT_TIMEOUT_MS, footer, name, raft, warnings};
use mete_cli::membership;
use mete_cli::output::{Listing, Table, View, note, view};
use mete_model::{Code, Span};
use mete_proto::admin::v1::{
    AddMasterRequest, AddMasterResponse, GetRaftResponse, Master, PromoteMasterRequest,
    RemoveMasterRequest, TransferLeadershipRequest,
};

use super::{bundle, clock, history_upkeep, secure_check, snapshot, upgrade};
use crate::values;

const TRANSFER_TIMEOUT: Duration = Duration::from_secs(10);
const TRANSFER_POLL: Duration = Duration::from_millis(50);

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
    /// Delete old jobs from the job history, or copy it to another database
    #[command(subcommand)]
    History(history_upkeep::Command),
    /// Check the cluster between the steps of a rolling upgrade
    #[command(subcommand)]
    Upgrade(Upgrade),
    /// Stop starting batch jobs in an open cluster, and wait until it can be secured
    PrepareSecure(secure_check::PrepareSecure),
    /// Correct the cluster's time
    #[command(subcommand)]
    Clock(clock::Command),
    /// Collect diagnostics
    #[command(subcommand)]
    Debug(Debug),
}

/// `admin upgrade …`.
#[derive(Clone, Debug, Subcommand)]
pub enum Upgrade {
    /// Check that it is safe to stop one master; with --check, exit with code 9 if not
    Check,
    /// Wait until all masters, nodes and frameworks are back; exit with code 7 after --timeout (5m)
    Wait(upgrade::wait::Wait),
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
        #[arg(long, value_name = "MASTER", value_parser = values::some_text)]
        to: Option<String>,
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
        #[arg(value_name = "MASTER", value_parser = values::some_text)]
        master: String,
    },
    /// Remove a master permanently; refused if the rest would lose quorum
    Rm {
        /// The master: its host name, its address, or its number such as m2
        #[arg(value_name = "MASTER", value_parser = values::some_text)]
        master: String,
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
    #[arg(long, value_name = "MASTER", value_parser = values::some_text)]
    pub replaces: Option<String>,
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
        Command::Member(Member::Promote { master }) => promote(&client()?, &master).await,
        Command::Member(Member::Rm { master }) => remove(&client()?, &master).await,
        // Boxed: a whole state passes through it. Not all of it needs a cluster.
        Command::Snapshot(command) => Box::pin(snapshot::run(globals, command)).await,
        Command::History(command) => Box::pin(history_upkeep::run(globals, command)).await,
        Command::Clock(clock::Command::Sync) => clock::sync(&client()?).await,
        Command::PrepareSecure(flags) => Box::pin(secure_check::run(&client()?, flags)).await,
        Command::Upgrade(Upgrade::Check) => upgrade::check(&client()?).await,
        Command::Upgrade(Upgrade::Wait(flags)) => {
            Box::pin(upgrade::wait::run(client()?, &flags)).await
        }
        Command::Debug(Debug::Bundle { file, force }) => {
            Box::pin(bundle::write(&client()?, &file, force)).await
        }
    }
}

view! {
    struct MasterNamedView(id: u64, dry_run: bool)
    as "LeadershipTransferred" | "MasterPromoted" | "MasterRemoved"
    {
        name: String = name(id),
        id: u64 = id,
        dry_run: bool = dry_run,
    }
    struct MasterAddedView(request: &AddMasterRequest, answer: &AddMasterResponse)
    as "MasterAdded"
    {
        name: String = if answer.id == 0 { String::new() } else { name(answer.id) },
        id: u64 = answer.id,
        address: String,
        cluster_id: String = answer.cluster_id.clone(),
        dry_run: bool,
    }
}

async fn transfer(client: &Client, to: Option<String>) -> Outcome {
    let to = match to {
        Some(text) => membership::find(&client.cluster, &text).await?,
        None => 0,
    };
    let dry_run = client.globals.dry_run;
    let request = TransferLeadershipRequest { to, dry_run };
    let call = |channel| async move { admin(channel).transfer_leadership(request).await };
    let to = client.cluster.call(call).await?.to;
    if !dry_run {
        Box::pin(await_leader(client, to)).await?;
    }
    let word = client.word("was", "would be");
    let text = format!("leadership {word} transferred to {}", name(to));
    MasterNamedView::new(to, dry_run).print(&client.style, None, &text)
}

/// Waits until a master leads. The leader gives up on one that has not caught up within an election.
async fn await_leader(client: &Client, id: u64) -> Outcome {
    let deadline = Instant::now() + client.cluster.timeout().min(TRANSFER_TIMEOUT);
    let last = loop {
        let raft = raft(client).await?;
        if raft.leader == id {
            return Ok(());
        }
        if Instant::now() >= deadline {
            break raft;
        }
        tokio::time::sleep(TRANSFER_POLL).await;
    };
    let master = last.masters.iter().find(|it| it.id == id);
    let why = match master.map(|it| (it.lag, it.last_contact_ms)) {
        Some((lag @ 1.., _)) => format!("it is {lag} log entries behind"),
        Some((_, Some(ms))) if ms < CONTACT_TIMEOUT_MS => "it did not win the election".to_owned(),
        Some(_) | None => "it does not answer".to_owned(),
    };
    let message = format!("leadership was not transferred to {}: {why}", name(id));
    Err(CliError::new(Code::Busy, message).next("mete admin raft status", "show each master's lag"))
}

async fn add_member(client: &Client, add: MemberAdd) -> Outcome {
    let request = AddMasterRequest {
        address: add.address,
        learner: add.learner,
        replaces: membership::to_replace(&client.cluster, add.replaces.as_deref(), &client.globals)
            .await?,
        dry_run: client.globals.dry_run,
    };
    let call = |channel| async { admin(channel).add_master(request.clone()).await };
    let answer = client.cluster.call(call).await?;
    let (id, address, cluster) = (answer.id, &request.address, &answer.cluster_id);
    let view = MasterAddedView::new(&request, &answer);
    if request.dry_run {
        let text = format!("{address} would be added");
        return view.print(&client.style, answer.revision, &text);
    }
    let text = format!("added {} at {address}", name(id));
    view.print(&client.style, answer.revision, &text)?;
    note(&format!(
        "next, on its machine: mete master init --state-dir DIR --cluster {cluster} --node {id}"
    ));
    note(&format!(
        "                      mete master start --state-dir DIR --listen {address}"
    ));
    membership::note_kept_key(request.replaces);
    if !request.learner {
        note("it becomes a voter when it has caught up; see mete admin raft status");
    }
    Ok(())
}

async fn promote(client: &Client, master: &str) -> Outcome {
    let id = membership::find(&client.cluster, master).await?;
    let dry_run = client.globals.dry_run;
    let request = PromoteMasterRequest { id, dry_run };
    let call = |channel| async move { admin(channel).promote_master(request).await };
    let revision = client.cluster.call(call).await?.revision;
    let text = promotion_text(id, dry_run);
    MasterNamedView::new(id, dry_run).print_as("MasterPromoted", &client.style, revision, &text)
}

fn promotion_text(id: u64, dry_run: bool) -> String {
    let verb = if dry_run { "would become" } else { "becomes" };
    format!("{} {verb} a voter when it has caught up", name(id))
}

async fn remove(client: &Client, master: &str) -> Outcome {
    let raft = raft(client).await?;
    let id = membership::resolve(&raft, master)?;
    let name = name(id);
    let Some(master) = raft.masters.iter().find(|master| master.id == id) else {
        let detail = format!("master {name} is not a member of this cluster");
        let error = CliError::new(Code::NotFound, detail);
        return Err(error.next("mete admin member list", "list the masters"));
    };
    let send = |dry_run| {
        let request = RemoveMasterRequest { id, dry_run };
        let call = move |channel| async move { admin(channel).remove_master(request).await };
        client.cluster.call(call)
    };
    // Do a dry run first, so that the user is not asked to confirm a call that would fail.
    send(true).await?;
    let what = format!(
        "master {} will be removed permanently; its number is never reused",
        membership::describe(master)
    );
    let mut plan = vec![what];
    plan.extend(membership::wrong_choice(&raft, id));
    confirm(client, &plan)?;
    let dry_run = client.globals.dry_run;
    let revision = send(dry_run).await?.revision;
    let word = client.word("is being", "would be");
    let text = format!("master {name} {word} removed from the cluster");
    MasterNamedView::new(id, dry_run).print_as("MasterRemoved", &client.style, revision, &text)?;
    membership::note_kept_key(id);
    Ok(())
}

view! {
    struct MasterView(master: &Master, raft: &GetRaftResponse) as "MasterList" {
        id: u64,
        address: Option<String>,
        host: Option<String>,
        role: String,
        term: u64,
        applied: u64,
        lag: u64,
        version: Option<String>,
        voter: bool,
        wish: Option<String>,
        replaces: u64,
        last_contact_ms: Option<u64>,
        receives_snapshot: bool,
        flush_us: Option<u32>,
        disk_slow: bool,
        takes_no_entries: bool,
        first_index: u64 = raft.first_index,
        last_index: u64 = raft.last_index,
        snapshot_index: u64 = raft.snapshot_index,
        store_bytes: u64 = raft.store_bytes,
        flushes: u64 = raft.flushes,
        name: String = name(master.id),
    }
}

/// The masters as a listing.
pub fn listing(raft: &GetRaftResponse) -> Listing {
    // Only the leader knows the other masters' progress.
    let progress = |master: &Master, entries: u64| {
        let is_known = raft.leader == raft.answered_by || master.id == raft.answered_by;
        if is_known {
            entries.to_string()
        } else {
            String::new()
        }
    };
    let mut listing = Table::new("MasterList", &raft.masters, |it| MasterView::new(it, raft))
        .column("MASTER", |master| name(master.id))
        .column("ROLE", |master| &master.role)
        .column("VOTE", |master| match (master.voter, master.replaces) {
            (true, _) => "yes".to_owned(),
            (false, 0) if master.wish == "voter" => "when caught up".to_owned(),
            (false, 0) => "no".to_owned(),
            (false, replaced) => format!("for {}", name(replaced)),
        })
        .column("TERM", |master| master.term)
        .column("APPLIED", |master| progress(master, master.applied))
        .column("LAG", |master| match master.lag {
            _ if master.id == raft.leader => String::new(),
            lag => progress(master, lag),
        })
        .column("CONTACT", |master| match master.last_contact_ms {
            _ if master.id == raft.answered_by => String::new(),
            None => "never".to_owned(),
            Some(ago) => format!("{} ago", Span(ago)),
        })
        .column("FLUSH", |master| {
            let tenths = master.flush_us.map(|median| median.div_ceil(100));
            tenths.map_or_else(String::new, |it| format!("{}.{} ms", it / 10, it % 10))
        })
        .column("VERSION", |master| &master.version)
        .column("HOST", |master| &master.host)
        .column("ADDRESS", |master| &master.address)
        .footer(footer(raft))
        .finish(None);
    listing.warnings = warnings(raft);
    listing
}

#[cfg(test)]
mod tests {
    use mete_cli::output::Style;

    use super::*;

    #[test]
    fn dry_run_promotion_text() {
        assert!(promotion_text(4, false).starts_with("m4 becomes a voter"));
        assert!(promotion_text(4, true).starts_with("m4 would become a voter"));
    }

    #[test]
    fn footer_excludes_full_disks() {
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
