//! `mete admin upgrade wait`: waits until the cluster has recovered from one step of an upgrade.

use std::time::{Duration, Instant};

use clap::Args;
use mete_cli::command::Client;
use mete_cli::error::{CliError, Outcome};
use mete_cli::output::checks::{self, Check, Found};
use mete_cli::output::note;
use mete_cli::output::progress::Progress;
use mete_cli::upgrade::inspect;
use mete_model::Code;

const DEFAULT_TIMEOUT: Duration = Duration::from_secs(300);
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// The checks must pass for this long, which catches a daemon that exits right after its start.
const STABLE_TIME: Duration = Duration::from_secs(2);

/// `admin upgrade wait`.
#[derive(Clone, Debug, Args)]
pub struct Wait {
    /// Do not wait for this node or framework; may be repeated or comma-separated
    #[arg(long, value_name = "NAME", value_delimiter = ',')]
    pub ignore: Vec<String>,
    /// Also wait until all masters and agents run this release
    #[arg(long, value_name = "VERSION")]
    pub release: Option<String>,
}

/// Repeats the checks until they pass, and prints them.
///
/// # Errors
/// `TIMED_OUT` with the checks that fail, or a refusal that waiting cannot change.
pub async fn run(client: Client, flags: &Wait) -> Outcome {
    let limit = client
        .globals
        .timeout
        .map_or(DEFAULT_TIMEOUT, Duration::from);
    let client = client.with_default_timeout();
    let mut pending = vec!["no leader has answered".to_owned()];
    let waited = tokio::time::timeout(limit, until_stable(&client, flags, &mut pending)).await;
    let Ok(checks) = waited else {
        let mut error = CliError::new(
            Code::TimedOut,
            format!("the cluster is not ready after {limit:?}"),
        );
        error.facts = pending;
        return Err(error.next(
            "--ignore NAME",
            "leave out a node or framework that is known to be down",
        ));
    };
    checks::listing("UpgradeCheck", &checks?).print(&client.style)
}

/// Keeps `pending` set to what it is waiting for.
async fn until_stable(
    client: &Client,
    flags: &Wait,
    pending: &mut Vec<String>,
) -> Outcome<Vec<Check>> {
    let mut progress = Progress::new(client.globals.progress, "waiting:", "Ctrl-C stops waiting");
    let (mut passing_since, mut has_warned) = (None, false);
    loop {
        let checks = match inspect(client, &flags.ignore, flags.release.as_deref()).await {
            Err(error) if error.is_transient() => {
                vec![Check::new("leader", Found::Fail, error.message, "")]
            }
            checks => checks?,
        };
        if !has_warned && let Some(check) = checks.iter().find(|it| it.name == "--ignore") {
            note(&format!("warning: --ignore: {}", check.fact));
            has_warned = true;
        }
        let failed = checks.iter().filter(|it| it.found == Found::Fail);
        *pending = failed
            .map(|it| format!("{}: {}", it.name, it.fact))
            .collect();
        if let Some(first) = pending.first() {
            progress.report(first);
            passing_since = None;
        } else if passing_since.get_or_insert_with(Instant::now).elapsed() >= STABLE_TIME {
            return Ok(checks);
        } else {
            pending.push(format!("all checks pass, but not yet for {STABLE_TIME:?}"));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}
