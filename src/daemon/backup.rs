//! Offline operations on a backup file: inspect it, or restore it as a new cluster.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::Args;
use clap::ValueHint::{DirPath, FilePath};
use mete_broker::backup::{self, Backup, BackupError, Founded, Head};
use mete_broker::security::directory::install;
use mete_broker::security::records;
use mete_cli::client::Cluster;
use mete_cli::error::{CliError, Outcome};
use mete_cli::output::view::Time;
use mete_cli::output::{Style, View, display, note, view};
use mete_client::security::Credentials;
use mete_client::security::pki::Authority;
use mete_model::{Bytes, Code};
use uuid::Uuid;

use super::master::from_run;
use super::{make_directory, secure};
use crate::values;

/// Timeout for probing whether a master of the old cluster is still running.
const PROBE_TIMEOUT: Duration = Duration::from_secs(3);

/// `admin snapshot restore`.
#[derive(Clone, Debug, Args)]
pub struct SnapshotRestore {
    /// Backup file
    #[arg(value_name = "FILE", value_hint = FilePath)]
    pub file: PathBuf,
    /// State directory for the new master; must be empty or absent
    #[arg(long, value_name = "DIR", value_parser = values::directory, value_hint = DirPath)]
    pub state_dir: PathBuf,
    /// A secure cluster's CA key [default: FILE.ca-key]
    #[arg(long, value_name = "FILE", value_hint = FilePath)]
    pub ca_key: Option<PathBuf>,
    /// Do not check whether the backup's masters are still running
    #[arg(long)]
    pub force: bool,
    /// Start no queued job until `mete framework set NAME --revive`; with --hold=false, they start at once
    #[arg(long, value_name = "YES", action = clap::ArgAction::Set, num_args = 0..=1,
          require_equals = true, default_value_t = true, default_missing_value = "true")]
    pub hold: bool,
}

/// Extends the running checksum `before` with `bytes`.
#[must_use]
pub fn sum(before: u32, bytes: &[u8]) -> u32 {
    backup::checksum(before, bytes)
}

/// Formats a checksum.
#[must_use]
pub fn checksum(sum: u32) -> String {
    format!("crc32c:{sum:08x}")
}

/// Formats a state digest.
#[must_use]
pub fn digest(digest: u64) -> String {
    format!("{digest:016x}")
}

fn read(file: &Path) -> Outcome<Backup> {
    backup::read(file).map_err(|error| from_backup(&error))
}

fn from_backup(error: &BackupError) -> CliError {
    let mut shown = CliError::new(error.code(), error.to_string());
    if let BackupError::Io { source, .. } = error {
        shown = shown.detail(source.to_string());
    }
    shown
}

view! {
    struct SnapshotView(backup: &Backup, file: &Path) as "Snapshot"
    where head = &backup.head; state = &backup.state;
    {
        name: String = file.display().to_string(),
        cluster_id: String = Uuid::from_bytes(head.cluster).to_string(),
        index: u64 = head.index,
        term: u64 = head.term,
        level: u32 = head.level,
        version: String = head.release.clone(),
        taken: Time = Time(head.taken.0),
        master: u64 = head.node,
        leads: bool = head.led,
        bytes: u64,
        checksum: String = checksum(backup.checksum),
        digest: String = digest(backup.digest),
        masters: Vec<String> =
            state.masters().map(|it| format!("m{} {}", it.node, it.address)).collect(),
        nodes: usize = state.agents().count(),
        frameworks: usize = state.frameworks().count(),
        store_bytes: u64 = state.store_bytes_in_all(),
        roles: usize = state.roles().count(),
        claims: usize = state.frameworks().map(|it| state.claims(it.id).count()).sum(),
        tasks: BTreeMap<String, u64> = tasks_by_phase(backup),
        tasks_in_history: usize = state.history().count(),
    }
    struct SnapshotRestoredView(founded: &Founded, from: &Head, directory: &str)
    as "SnapshotRestored"
    {
        name: String = directory.to_owned(),
        id: u64 = founded.node,
        cluster_id: String = founded.cluster.to_string(),
        from_cluster_id: String = Uuid::from_bytes(from.cluster).to_string(),
        from_index: u64 = from.index,
        taken: Time = Time(from.taken.0),
        index: u64,
    }
}

fn tasks_by_phase(backup: &Backup) -> BTreeMap<String, u64> {
    let mut counts = BTreeMap::new();
    for run in backup.state.all_runs() {
        let count: &mut u64 = counts.entry(run.phase.to_string()).or_default();
        *count = count.saturating_add(1);
    }
    counts
}

/// Verifies a backup and prints a summary of its contents.
///
/// # Errors
/// `SNAPSHOT_DAMAGED`, `SNAPSHOT_FOREIGN`, `FILE`.
pub fn inspect(style: &Style, file: &Path) -> Outcome {
    let it = SnapshotView::new(&read(file)?, file);
    let tasks = it.tasks.iter().map(|(phase, n)| format!("{n} {phase}"));
    let (masters, tasks) = (or_none(&it.masters), or_none(&tasks.collect::<Vec<_>>()));
    let taken = it.taken.text();
    let taken = taken.as_deref().unwrap_or("at an unknown time");
    let led = if it.leads { "the leader" } else { "a follower" };
    let (master, release, store) = (it.master, &it.version, Bytes(it.store_bytes));
    let (term, level, frameworks) = (it.term, it.level, it.frameworks);
    let lines = [
        it.name.clone(),
        format!("cluster     {}", it.cluster_id),
        format!("index       {} (term {term}, level {level})", it.index),
        format!("taken       {taken} by m{master} ({led}), release {release}"),
        format!("size        {}, {}", Bytes(it.bytes), it.checksum),
        format!("digest      {} (verified)", it.digest),
        format!("masters     {masters}"),
        format!("nodes       {}", it.nodes),
        format!("frameworks  {frameworks} with {store} in their stores"),
        format!("roles       {}, claims {}", it.roles, it.claims),
        format!(
            "tasks       {tasks}, and {} in history",
            it.tasks_in_history
        ),
    ];
    it.print(style, it.index, &lines.join("\n  "))
}

fn or_none(list: &[String]) -> String {
    if list.is_empty() {
        "none".to_owned()
    } else {
        list.join(", ")
    }
}

/// Bootstraps a single-master cluster from a backup.
///
/// # Errors
/// As [`inspect`]; `IN_USE` while the old cluster answers; `STATE_DIRECTORY` if the directory is
/// not empty.
pub async fn restore(style: &Style, flags: SnapshotRestore) -> Outcome {
    let mut backup = read(&flags.file)?;
    let old = Uuid::from_bytes(backup.head.cluster);
    let authority = authority(&backup, &flags)?;
    Credentials::set_for_process(
        authority
            .as_ref()
            .map(|it| Credentials::in_memory(it.bundle(), Vec::new())),
    );
    if !flags.force {
        check_old_cluster_is_down(&backup, old).await?;
    }
    let directory = flags.state_dir;
    make_directory(&directory)?;
    let head = backup.head.clone();
    let (index, taken) = (head.index, head.taken);
    let former = backup.state.masters().next().map(|it| it.address.clone());
    let held = flags.hold.then(|| hold_queues(&mut backup));
    let founded = backup::restore(backup, &directory, display::now());
    let founded = founded.map_err(|error| from_run(&error))?;
    if let Some(authority) = &authority {
        install(&directory, authority).map_err(secure::failed(&directory))?;
    }
    let shown = directory.display().to_string();
    let text = format!(
        "restored cluster {} from index {index} of cluster {old}: master m{} is initialized in \
         {shown}",
        founded.cluster, founded.node
    );
    SnapshotRestoredView::new(&founded, &head, &shown).print(style, None, &text)?;
    note(&format!(
        "changes after {} are lost ({} ago by this machine's clock)",
        Time(taken.0).text().as_deref().unwrap_or("the backup"),
        display::ago(taken.0)
    ));
    // With --force, the former address may still be in use.
    let listen = former.as_deref().filter(|_| !flags.force);
    let listen = listen.unwrap_or("HOST:PORT");
    note(&match authority {
        Some(_) => format!("next: mete master start --state-dir {shown} --advertise {listen}"),
        None => format!("next: mete master start --state-dir {shown} --listen {listen}"),
    });
    note(
        "      repeat what was done since: blocks, revocations and enrolments, cancellations, and \
         changes of the policy, quota, calendar and nodes",
    );
    match held.as_deref() {
        None => {}
        Some([]) => note("      the backup has no queue, so nothing is held"),
        Some(names) => {
            for name in names {
                note(&format!(
                    "      then release the queue, which is held: mete framework set {name} --revive"
                ));
            }
        }
    }
    let how = match authority {
        Some(_) => "mete token create master, then mete join TOKEN".to_owned(),
        None => format!("mete master init --state-dir DIR --join {listen} --advertise HOST:PORT"),
    };
    note(&format!(
        "      to add masters, use empty directories: {how}"
    ));
    if former.is_none() {
        note("      the backup lists no masters, so mete could not check that they have stopped");
    }
    note("      never start a master of the old cluster again: mete help MASTER_REMOVED");
    Ok(())
}

/// Holds the batch frameworks and all others that keep their work in the store, and returns their
/// names. Kubernetes has its own store, which a restore does not roll back.
fn hold_queues(backup: &mut Backup) -> Vec<String> {
    let state = &mut backup.state;
    let (ids, names): (Vec<_>, Vec<_>) = state
        .frameworks()
        .filter(|it| state.store_bytes(it.id) > 0 || !it.settings.service_address.is_empty())
        .filter(|it| {
            !it.settings
                .labels
                .contains_key(mete_client::admin::SERVES_LABEL)
        })
        .map(|it| (it.id, it.name.clone()))
        .unzip();
    for id in ids {
        state.hold_after_restore(id);
    }
    names
}

/// Where the CA key of the backup in `file` is by default.
#[must_use]
pub fn key_file(file: &Path) -> PathBuf {
    file.with_added_extension("ca-key")
}

/// The CA that the backup needs, if its cluster is secure.
fn authority(backup: &Backup, flags: &SnapshotRestore) -> Outcome<Option<Authority>> {
    let recorded = backup.state.access(records::AUTHORITY);
    if recorded.is_empty() && flags.ca_key.is_none() {
        return Ok(None);
    }
    let file = flags
        .ca_key
        .clone()
        .unwrap_or_else(|| key_file(&flags.file));
    let hint = |error: CliError| {
        error.next(
            "--ca-key FILE",
            "name the key that was saved with the backup",
        )
    };
    let authority = secure::read_key(&file).map_err(hint)?;
    if !recorded.is_empty() && !authority.includes(recorded) {
        let text = format!(
            "{} is the CA key of another cluster, or one from before a rotation",
            file.display()
        );
        return Err(hint(CliError::new(Code::SnapshotForeign, text)));
    }
    Ok(Some(authority))
}

/// Fails while any master of the backup's cluster answers, because two clusters would compete for
/// the same agents.
async fn check_old_cluster_is_down(backup: &Backup, old: Uuid) -> Outcome {
    let old = old.to_string();
    let mut probes = tokio::task::JoinSet::new();
    for master in backup.state.masters() {
        let (node, address) = (master.node, master.address.clone());
        probes.spawn(async move {
            let cluster = Cluster::new(vec![address.clone()], PROBE_TIMEOUT);
            // No answer, or one from another service, is the expected case.
            let answer = cluster.raft().await.ok()?;
            Some((node, address, answer.cluster_id))
        });
    }
    while let Some(result) = probes.join_next().await {
        let Ok(Some((node, address, cluster))) = result else {
            continue;
        };
        if cluster == old {
            let message = format!(
                "m{node} of cluster {old} still answers at {address}: a restored cluster would \
                 compete with it for the same agents"
            );
            return Err(CliError::new(Code::InUse, message)
                .detail("if only one of several masters is lost, replace it instead of restoring")
                .next(
                    "mete master init --join HOST:PORT --advertise HOST:PORT --replaces mN …",
                    "replace the lost master",
                )
                .next(
                    "--force",
                    "restore anyway, if the old cluster is abandoned or isolated",
                ));
        }
    }
    Ok(())
}
