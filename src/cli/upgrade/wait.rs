//! `mete admin upgrade wait`: waits until the cluster has recovered from one step of an upgrade.

use std::time::{Duration, Instant};

use clap::Args;
use mete_model::Code;
use mete_proto::admin::v1::{Filter, Kind};

use super::{disks, gather, lag, leader, masters, members, quorum, releases, result};
use crate::cli::support::client::Client;
use crate::cli::{admin, framework};
use crate::error::{CliError, Outcome};
use crate::output::checks::{self, Check, Found};
use crate::output::note;
use crate::output::progress::Progress;

const DEFAULT_TIMEOUT: Duration = Duration::from_secs(300);
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// The checks must pass for this long, which catches a daemon that exits right after its start.
const STABLE_TIME: Duration = Duration::from_secs(2);

const MAX_NAMES: usize = 10;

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
        let checks = match inspect(client, flags).await {
            Err(error) if error.is_transient() || error.is(Code::TimedOut) => {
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
            progress.say(first);
            passing_since = None;
        } else if passing_since.get_or_insert_with(Instant::now).elapsed() >= STABLE_TIME {
            return Ok(checks);
        } else {
            pending.push(format!("all checks pass, but not yet for {STABLE_TIME:?}"));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

async fn inspect(client: &Client, flags: &Wait) -> Outcome<Vec<Check>> {
    let (_, health, mut nodes) = gather(client, &flags.ignore).await?;
    let (_, frameworks) = client
        .cluster
        .list(Kind::Framework, Filter::default())
        .await?;
    let frameworks: Vec<_> = frameworks.into_iter().filter_map(framework::of).collect();
    let mut unknown = flags.ignore.clone();
    unknown.retain(|name| {
        nodes.iter().all(|it| it.name != *name) && frameworks.iter().all(|it| it.name != *name)
    });
    nodes.retain(|it| !flags.ignore.contains(&it.name));
    let unhealthy = nodes
        .iter()
        .filter_map(|it| Some(format!("{} ({})", it.name, it.problems.first()?)));
    let raft = &health.raft;
    let mut quorum = quorum(raft);
    if raft.answering < raft.voters {
        quorum.found = Found::Fail;
    } else if raft.voters < 3 {
        // Waiting adds no master.
        quorum.found = Found::Warn;
    }
    // An older leader reports only the state, which lags by the heartbeat timeout.
    let is_down = |state: &str, connected| {
        connected == Some(false) || ["recovering", "unreachable", "disconnected"].contains(&state)
    };
    let down_nodes = nodes.iter().filter(|it| is_down(&it.state, it.connected));
    let down_frameworks = frameworks
        .into_iter()
        .filter(|it| it.state != "torn_down" && !flags.ignore.contains(&it.name))
        .filter(|it| is_down(&it.state, it.connected));
    let mut checks = vec![
        leader(raft),
        masters(&health),
        quorum,
        disks(&health),
        members(raft),
        lag(raft),
        releases(&health),
        all_are("nodes", "connected", down_nodes.map(|it| it.name.clone())),
        all_are("node health", "healthy", unhealthy),
        all_are("frameworks", "connected", down_frameworks.map(|it| it.name)),
    ];
    if !unknown.is_empty() {
        let fact = format!("no node or framework is named {}", unknown.join(", "));
        checks.push(Check::new(
            "--ignore",
            Found::Warn,
            fact,
            "give the full name",
        ));
    }
    if let Some(release) = &flags.release {
        let release = release.trim_start_matches('v');
        let masters = raft
            .masters
            .iter()
            .map(|it| (admin::name(it.id), &it.version));
        let all = masters.chain(nodes.iter().map(|it| (it.name.clone(), &it.version)));
        let others = all.filter_map(|(name, version)| (version != release).then_some(name));
        checks.push(all_are("target", &format!("on {release}"), others));
    }
    Ok(checks)
}

/// A check that fails if there are exceptions, and names the first few.
fn all_are(name: &str, what: &str, mut exceptions: impl Iterator<Item = String>) -> Check {
    let named: Vec<String> = exceptions.by_ref().take(MAX_NAMES).collect();
    let fact = match exceptions.count() {
        _ if named.is_empty() => format!("all are {what}"),
        0 => format!("not {what}: {}", named.join(", ")),
        more => format!("not {what}: {} and {more} more", named.join(", ")),
    };
    result(name, !named.is_empty(), Found::Fail, fact, "")
}
