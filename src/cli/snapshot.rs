//! `mete admin snapshot`: downloads and verifies a backup of the replicated state. The offline
//! subcommands, `inspect` and `restore`, are implemented with the daemons.

use std::io::IsTerminal;
use std::path::PathBuf;
use std::time::Duration;

use clap::ValueHint::FilePath;
use clap::{Args, Subcommand};
use mete_cli::client::admin;
use mete_cli::command::Client;
use mete_cli::error::{CliError, Outcome, exit};
use mete_cli::globals::Globals;
use mete_cli::output::progress::Progress;
use mete_cli::output::view::Time;
use mete_cli::output::{View, note, view};
use mete_cli::signals::stop_signal;
use mete_client::admin::access;
use mete_client::security::Credentials;
use mete_client::security::pki::Authority;
use mete_client::security::wire::GetAuthorityKeyRequest;
use mete_model::{Bytes, Code};
use mete_proto::admin::v1::save_snapshot_response::Message;
use mete_proto::admin::v1::{SaveSnapshotRequest, SaveSnapshotResponse, SnapshotEnd, SnapshotHead};
use mete_proto::freshness::leader_heard;
use tonic::Streaming;

use super::support::atomic_file::{Output, Target};
use crate::daemon::backup::{self, SnapshotRestore, checksum, digest};

/// The command line to use in suggestions.
const SAVE: &str = "mete admin snapshot save";

/// `admin snapshot …`.
#[derive(Clone, Debug, Subcommand)]
pub enum Command {
    /// Save a backup of the running cluster's state
    Save(SnapshotSave),
    /// Verify a backup and summarize its contents; needs no cluster
    Inspect {
        /// Backup file
        #[arg(value_name = "FILE", value_hint = FilePath)]
        file: PathBuf,
    },
    /// Bootstrap a new single-master cluster from a backup
    Restore(SnapshotRestore),
}

/// `admin snapshot save`.
#[derive(Clone, Debug, Args)]
pub struct SnapshotSave {
    /// Output file, or - for stdout
    #[arg(value_name = "FILE", value_hint = FilePath)]
    pub file: PathBuf,
    /// Where to write a secure cluster's CA key [default: FILE.ca-key]
    #[arg(long, value_name = "FILE", value_hint = FilePath)]
    pub ca_key: Option<PathBuf>,
    /// Overwrite an existing file
    #[arg(long)]
    pub force: bool,
}

/// Runs the subcommand.
///
/// # Errors
/// The call fails; `SNAPSHOT_DAMAGED` or `SNAPSHOT_FOREIGN` for an unusable file.
pub async fn run(globals: &Globals, command: Command) -> Outcome {
    match command {
        Command::Save(flags) => save(&Client::new(globals)?, flags).await,
        Command::Inspect { file } => backup::inspect(&globals.style(), &file),
        Command::Restore(flags) => backup::restore(&globals.style(), flags).await,
    }
}

async fn save(client: &Client, flags: SnapshotSave) -> Outcome {
    let target = Target::new(&flags.file, flags.force, SAVE)?;
    if target.is_stdout() && std::io::stdout().is_terminal() {
        let message = "refusing to write a binary backup to a terminal";
        return Err(CliError::new(Code::Usage, message)
            .next("mete admin snapshot save FILE", "write to a file")
            .next("mete admin snapshot save - | …", "write to a pipe"));
    }
    let request = SaveSnapshotRequest {
        local: client.globals.local,
    };
    let call = |channel| async move { admin(channel).save_snapshot(request).await };
    let stream = client.cluster.read(call).await?;
    let hint = "Ctrl-C to cancel";
    let mut progress = Progress::new(client.globals.progress, target.name(), hint);
    let mut out = target.begin()?;
    let received = tokio::select! {
        received = receive(stream, client.cluster.timeout(), &mut out, &mut progress) => received,
        // With stdout there is no file to clean up, so the signal keeps its default action.
        () = stop_signal(), if !target.is_stdout() => {
            Err(interrupted(&target).next("mete admin snapshot save FILE", "try again"))
        }
    };
    progress.clear();
    let (head, end) = received?;
    if Credentials::of_process().is_some() {
        save_key(client, &flags, &target).await?;
    }
    out.finish()?;
    let view = SnapshotSavedView::new(&head, &end, target.name());
    let text = format!(
        "{} holds log index {} of cluster {}: {}, checksum {}{}",
        view.name,
        head.index,
        head.cluster_id,
        Bytes(end.bytes),
        view.checksum,
        lag(&head),
    );
    if target.is_stdout() {
        // The file itself has gone to stdout.
        note(&text);
        return Ok(());
    }
    view.print(&client.style, head.index, &text)
}

/// The key is not part of the state, but a restore needs it.
async fn save_key(client: &Client, flags: &SnapshotSave, state: &Target) -> Outcome {
    let default_file = (!state.is_stdout()).then(|| backup::key_file(&flags.file));
    let Some(file) = flags.ca_key.clone().or(default_file) else {
        note("warning: a restore also needs the cluster's CA key; save it with --ca-key FILE");
        return Ok(());
    };
    if file == flags.file {
        return Err(CliError::new(
            Code::Usage,
            "--ca-key must not name the backup itself",
        ));
    }
    let call = |channel| async {
        access(channel)
            .get_authority_key(GetAuthorityKeyRequest {})
            .await
    };
    let bundle = client.cluster.read(call).await?.bundle.unwrap_or_default();
    let key = Authority::of(&bundle)
        .ok_or_else(|| CliError::new(Code::Internal, "the master sent no key"))?
        .to_pem();
    let is_saved = file.is_file() && std::fs::read_to_string(&file).is_ok_and(|it| it == key);
    let target = Target::new(&file, flags.force || is_saved, SAVE)?;
    let mut out = target.begin()?;
    out.write(key.as_bytes())?;
    out.finish()?;
    note(&format!(
        "the CA key is in {}; a restore needs it, and whoever has it controls the cluster",
        target.name()
    ));
    Ok(())
}

view! {
    struct SnapshotSavedView(head: &SnapshotHead, end: &SnapshotEnd, name: String)
    as "SnapshotSaved"
    {
        name: String = name,
        cluster_id: String,
        index: u64,
        term: u64,
        level: u32,
        version: String,
        taken: Time = Time(head.taken_ms),
        master: u64,
        leads: bool,
        behind: u64,
        leader_heard_ms: Option<u64>,
        bytes: u64 = end.bytes,
        checksum: String = checksum(end.checksum),
        digest: String = digest(end.digest),
    }
}

/// The error for a file whose download was interrupted by a signal.
pub(super) fn interrupted(target: &Target) -> CliError {
    let message = format!("interrupted; {} was not written", target.name());
    CliError::new(Code::TimedOut, message).exit(exit::SIGNAL_BASE.saturating_add(2))
}

fn lag(head: &SnapshotHead) -> String {
    if head.leads {
        return String::new();
    }
    format!(
        "; taken from m{}, which is not the leader: {}, and has {} known log entries to apply",
        head.master,
        leader_heard(head.leader_heard_ms),
        head.behind
    )
}

/// Receives the backup and verifies its length and checksum.
async fn receive(
    mut stream: Streaming<SaveSnapshotResponse>,
    timeout: Duration,
    out: &mut Output<'_>,
    progress: &mut Progress,
) -> Outcome<(SnapshotHead, SnapshotEnd)> {
    let broken = |what: &str| {
        let message = format!("the backup was damaged in transit: {what}");
        CliError::new(Code::SnapshotDamaged, message)
            .next("mete admin snapshot save FILE", "try again")
    };
    let mut head = None;
    let (mut bytes, mut sum) = (0_u64, 0_u32);
    loop {
        let next = tokio::time::timeout(timeout, stream.message()).await;
        let next = next.map_err(|_late| {
            let message = format!("no backup data arrived for {timeout:?}");
            CliError::new(Code::TimedOut, message)
        })??;
        match next.map(|next| next.message) {
            Some(Some(Message::Head(first))) => head = Some(first),
            Some(Some(Message::Piece(piece))) => {
                bytes = bytes.saturating_add(piece.len() as u64);
                sum = backup::sum(sum, &piece);
                out.write(&piece)?;
                progress.report(&format!("{} received", Bytes(bytes)));
            }
            Some(Some(Message::End(end))) => {
                let head = head.ok_or_else(|| broken("the header is missing"))?;
                if (end.bytes, end.checksum) != (bytes, sum) {
                    let what = format!(
                        "received {bytes} bytes with checksum {}, expected {} bytes with checksum \
                         {}",
                        checksum(sum),
                        end.bytes,
                        checksum(end.checksum)
                    );
                    return Err(broken(&what));
                }
                return Ok((head, end));
            }
            // Ignore message types from a newer master.
            Some(None) => {}
            None => return Err(broken("the stream ended early")),
        }
    }
}
