//! Offline operations on a backup file: inspect it, or restore it as a new cluster.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::Args;
use clap::ValueHint::{DirPath, FilePath};
use mete_broker::backup::{self, Backup, BackupError};
use mete_model::{Bytes, Code};
use mete_proto::admin::v1::GetRaftRequest;
use serde_json::{Value, json};
use uuid::Uuid;

use super::make_directory;
use super::master::from_run;
use crate::client::{Cluster, admin};
use crate::error::{CliError, Outcome};
use crate::output::{Style, display, note, print_one};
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
    /// Do not check whether the backup's masters are still running
    #[arg(long)]
    pub force: bool,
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
        shown = shown.fact(source.to_string());
    }
    shown
}

/// What a backup holds, as counts.
#[derive(Default)]
struct Counts {
    nodes: usize,
    frameworks: usize,
    roles: usize,
    claims: usize,
    tasks: BTreeMap<String, u64>,
    ended: usize,
    masters: Vec<String>,
}

impl Counts {
    fn of(backup: &Backup) -> Self {
        let state = &backup.state;
        let mut counts = Self {
            nodes: state.agents().count(),
            frameworks: state.frameworks().count(),
            roles: state.roles().count(),
            claims: state
                .frameworks()
                .map(|framework| state.claims(framework.id).count())
                .sum(),
            ended: state.history().count(),
            masters: state
                .masters()
                .map(|master| format!("m{} {}", master.node, master.address))
                .collect(),
            ..Self::default()
        };
        for run in state.all_runs() {
            let count = counts.tasks.entry(run.phase.to_string()).or_default();
            *count = count.saturating_add(1);
        }
        counts
    }
}

/// Verifies a backup and prints a summary of its contents.
///
/// # Errors
/// `SNAPSHOT_DAMAGED`, `SNAPSHOT_FOREIGN`, `FILE`.
pub fn inspect(style: &Style, file: &Path) -> Outcome {
    let backup = read(file)?;
    let (head, counts) = (&backup.head, Counts::of(&backup));
    let cluster = Uuid::from_bytes(head.cluster).to_string();
    let store = backup.state.store_bytes_in_all();
    let tasks = counts.tasks.iter();
    let tasks: Vec<String> = tasks
        .map(|(phase, count)| format!("{count} {phase}"))
        .collect();
    let taken = display::time(head.taken.0);
    let led = if head.led { "the leader" } else { "a follower" };
    let text = format!(
        "{}\n  cluster     {cluster}\n  index       {} (term {}, level {})\n  taken       {} by \
         m{} ({led}), release {}\n  size        {}, {}\n  digest      {} (verified)\n  \
         masters     {}\n  nodes       {}\n  frameworks  {} with {} in their stores\n  \
         roles       {}, claims {}\n  tasks       {}, and {} in history",
        file.display(),
        head.index,
        head.term,
        head.level,
        taken.as_str().unwrap_or("at an unknown time"),
        head.node,
        head.release,
        Bytes(backup.bytes),
        checksum(backup.checksum),
        digest(backup.digest),
        or_none(&counts.masters),
        counts.nodes,
        counts.frameworks,
        Bytes(store),
        counts.roles,
        counts.claims,
        or_none(&tasks),
        counts.ended,
    );
    let item = json!({
        "name": file.display().to_string(),
        "cluster_id": cluster,
        "index": head.index,
        "term": head.term,
        "level": head.level,
        "version": head.release,
        "taken": taken,
        "master": head.node,
        "leads": head.led,
        "bytes": backup.bytes,
        "checksum": checksum(backup.checksum),
        "digest": digest(backup.digest),
        "masters": counts.masters,
        "nodes": counts.nodes,
        "frameworks": counts.frameworks,
        "store_bytes": store,
        "roles": counts.roles,
        "claims": counts.claims,
        "tasks": counts.tasks,
        "tasks_in_history": counts.ended,
    });
    print_one(style, "Snapshot", Some(head.index), item, &text)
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
    let backup = read(&flags.file)?;
    let old = Uuid::from_bytes(backup.head.cluster);
    if !flags.force {
        check_old_cluster_is_down(&backup, old).await?;
    }
    let directory = flags.state_dir;
    make_directory(&directory)?;
    let (index, taken) = (backup.head.index, backup.head.taken);
    let former: Vec<String> = backup
        .state
        .masters()
        .map(|master| master.address.clone())
        .collect();
    let founded = backup::restore(backup, &directory, display::now());
    let founded = founded.map_err(|error| from_run(&error))?;
    let shown = directory.display().to_string();
    let item: Value = json!({
        "name": shown,
        "id": founded.node,
        "cluster_id": founded.cluster.to_string(),
        "from_cluster_id": old.to_string(),
        "from_index": index,
        "taken": display::time(taken.0),
        "index": founded.index,
    });
    let text = format!(
        "restored cluster {} from index {index} of cluster {old}: master m{} is initialized in \
         {shown}",
        founded.cluster, founded.node
    );
    print_one(style, "SnapshotRestored", None, item, &text)?;
    note(&format!(
        "changes after {} are lost ({} ago by this machine's clock)",
        display::time(taken.0).as_str().unwrap_or("the backup"),
        display::ago(taken.0)
    ));
    let listen = former.first().map_or("HOST:PORT", String::as_str);
    note(&format!(
        "next: mete master start --state-dir {shown} --listen {listen}"
    ));
    note(&format!(
        "      to add masters, use empty directories: mete master init --state-dir DIR --join \
         {listen} --advertise HOST:PORT"
    ));
    if former.is_empty() {
        note("      the backup lists no masters, so mete could not check that they have stopped");
    }
    note("      never start a master of the old cluster again: mete help MASTER_REMOVED");
    Ok(())
}

/// Fails while any master of the backup's cluster answers, because two clusters would compete for
/// the same agents.
async fn check_old_cluster_is_down(backup: &Backup, old: Uuid) -> Outcome {
    let old = old.to_string();
    let mut asking = tokio::task::JoinSet::new();
    for master in backup.state.masters() {
        let (node, address) = (master.node, master.address.clone());
        asking.spawn(async move {
            let cluster = Cluster::new(vec![address.clone()], PROBE_TIMEOUT);
            let call = |channel| async move { admin(channel).get_raft(GetRaftRequest {}).await };
            // No answer, or one from another service, is the expected case.
            let answer = cluster.read(call).await.ok()?;
            Some((node, address, answer.cluster_id))
        });
    }
    while let Some(asked) = asking.join_next().await {
        let Ok(Some((node, address, cluster))) = asked else {
            continue;
        };
        if cluster == old {
            let sentence = format!(
                "m{node} of cluster {old} still answers at {address}: a restored cluster would \
                 compete with it for the same agents"
            );
            return Err(CliError::new(Code::InUse, sentence)
                .fact("if only one of several masters is lost, replace it instead of restoring")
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
