//! `mete login start`: the daemon of a login host, which vouches for the host's Unix users.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use clap::Subcommand;
use clap::ValueHint::DirPath;
use mete_cli::error::{CliError, Outcome};
use mete_cli::output::note;
use mete_client::security::local::{self, Socket};
use mete_client::security::wire::MemberKind;
use mete_client::security::{Credentials, default_home};
use mete_model::Code;

use crate::values;

/// How soon the host's users learn of a new master.
const REFRESH_INTERVAL: Duration = Duration::from_secs(5);

/// `login …`.
#[derive(Clone, Debug, Subcommand)]
pub enum Command {
    /// Let this host's Unix users use a secure cluster under their own names
    Start {
        /// The directory that `mete join` wrote [default: /var/lib/mete/login]
        #[arg(long, value_name = "DIR", value_parser = values::directory, value_hint = DirPath)]
        state_dir: Option<PathBuf>,
        /// Serve /metrics, /healthz and /readyz on this address, over HTTP without authentication
        #[arg(long, value_name = "ADDR", env = "METE_METRICS")]
        metrics: Option<String>,
    },
}

/// Serves until SIGINT or SIGTERM.
pub async fn run(Command::Start { state_dir, metrics }: Command) -> Outcome {
    let home = state_dir.unwrap_or_else(|| default_home(MemberKind::Login, ""));
    let host = Credentials::in_directory(&home);
    super::check_enrolled(&host, MemberKind::Login)?;
    Credentials::set_for_process(Some(host.clone()));
    super::supervised("login", metrics.as_deref(), Box::pin(serve(host))).await
}

async fn serve(host: Credentials) -> Outcome {
    let socket = Socket::bind(local::LOGIN).and_then(|it| it.publish(&host.masters()).map(|()| it));
    let socket = socket.map_err(|error| CliError::new(Code::File, error.to_string()))?;
    let checked = host.clone();
    let _ready = mete_common::metrics::readiness(move || checked.refusal().map_or(Ok(()), Err));
    note(&format!(
        "login host listens on {}",
        socket.path().display()
    ));
    tokio::select! {
        never = socket.serve(&host, Arc::new(|uid, _| local::person(uid))) => never,
        never = socket.keep_published(&host) => never,
        never = host.maintain(REFRESH_INTERVAL) => never,
        () = mete_cli::signals::stop_signal() => Ok(()),
    }
}
