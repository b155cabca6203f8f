//! The checks of a rolling upgrade: whether a master can be stopped, and whether the cluster has
//! recovered.

use std::collections::{BTreeMap, BTreeSet};

use mete_proto::admin::v1::{Filter, GetRaftResponse, Kind, Master, Node};
use mete_proto::release::{is_too_old, series};

use crate::command::Client;
use crate::error::{CliError, Outcome};
use crate::masters::{self, can_lose, local_statuses, name, raft};
use crate::objects;
use crate::output::checks::{Check, Found};

/// Maximum replication lag in entries; some lag is normal under load.
const MAX_LAG: u64 = 1_000;

const MAX_NAMES: usize = 10;

/// The input of the checks.
#[derive(Clone, Debug, Default)]
pub struct ClusterHealth {
    raft: GetRaftResponse,
    /// Masters that did not answer a direct request, with the errors.
    unresponsive: Vec<String>,
    /// Masters that report their own disk as full or nearly full.
    low_on_space: BTreeSet<u64>,
    /// Node counts by release and by state, excluding removed nodes.
    releases: BTreeMap<String, usize>,
    states: BTreeMap<String, usize>,
}

/// Asks every master, and the leader for its nodes. The counts omit the `ignored` nodes.
pub async fn gather(
    client: &Client,
    ignored: &[String],
) -> Outcome<(u64, ClusterHealth, Vec<Node>)> {
    let raft = raft(client).await?;
    let mut health = ClusterHealth::default();
    for (master, status) in local_statuses(&raft).await {
        if status.as_ref().is_ok_and(|it| it.space_low()) {
            health.low_on_space.insert(master.id);
        }
        if let Err(CliError { message, .. }) = status {
            let unresponsive = format!("{} at {}: {message}", name(master.id), master.address);
            health.unresponsive.push(unresponsive);
        }
    }
    health.raft = raft;
    let (revision, nodes) = client.cluster.list(Kind::Node, Filter::default()).await?;
    let nodes = nodes.into_iter().filter_map(crate::nodes::of);
    let nodes: Vec<Node> = nodes.filter(|it| it.state != "gone").collect();
    for node in nodes.iter().filter(|it| !ignored.contains(&it.name)) {
        *health.releases.entry(node.version.clone()).or_default() += 1;
        *health.states.entry(node.state.clone()).or_default() += 1;
    }
    Ok((revision, health, nodes))
}

/// The checks that must pass before a master is stopped.
pub fn judge(health: &ClusterHealth) -> Vec<Check> {
    vec![
        leader(&health.raft),
        masters(health),
        quorum(&health.raft),
        disks(health),
        members(&health.raft),
        lag(&health.raft),
        releases(health),
        nodes(health),
    ]
}

/// A check with the result `severity` and its fix if `is_bad`; otherwise one that passed.
fn result(name: &str, is_bad: bool, severity: Found, detail: String, fix: &str) -> Check {
    if is_bad {
        Check::new(name, severity, detail, fix)
    } else {
        Check::new(name, Found::Ok, detail, "")
    }
}

fn leader(raft: &GetRaftResponse) -> Check {
    let leads = raft.leader != 0 && raft.leader == raft.answered_by;
    let detail = if leads {
        format!("{} is the leader, term {}", name(raft.leader), raft.term)
    } else {
        "no leader answers".to_owned()
    };
    let fix = "wait for an election, then see: mete admin raft status";
    result("leader", !leads, Found::Fail, detail, fix)
}

fn masters(health: &ClusterHealth) -> Check {
    let (unresponsive, all) = (health.unresponsive.len(), health.raft.masters.len());
    let detail = match unresponsive {
        0 => format!("all {all} answer"),
        _ => format!(
            "{unresponsive} of {all} do not answer: {}",
            health.unresponsive.join("; ")
        ),
    };
    let fix = "restart or replace them first";
    result("masters", unresponsive > 0, Found::Fail, detail, fix)
}

/// Checks that a majority remains when one master stops.
fn quorum(raft: &GetRaftResponse) -> Check {
    let spare = can_lose(raft);
    let detail = format!(
        "{} of {} voters answer, {} are needed: {}",
        raft.answering,
        raft.voters,
        raft.needed,
        if spare > 0 {
            "one can be stopped"
        } else {
            "none can be stopped; running tasks would continue, but no new ones would start"
        }
    );
    let is_full = raft.masters.iter().any(|master| master.takes_no_entries);
    let fix = if raft.answering < raft.voters {
        "bring back or replace the masters that do not answer: mete admin raft status"
    } else if is_full {
        "free space on the masters whose disks are full"
    } else {
        "add masters until there are three: mete master init --join HOST:PORT"
    };
    result("quorum", spare == 0, Found::Fail, detail, fix)
}

/// Checks for full disks. Such a master answers, but cannot lead, and soon cannot commit.
fn disks(health: &ClusterHealth) -> Check {
    let is_full = |it: &&Master| it.takes_no_entries || health.low_on_space.contains(&it.id);
    let full = health.raft.masters.iter().filter(is_full);
    let full: Vec<String> = full.map(|master| name(master.id)).collect();
    let detail = if full.is_empty() {
        "every master has room for the log".to_owned()
    } else {
        format!("disk full or nearly full: {}", full.join(", "))
    };
    let fix = "free space on those masters first";
    result("disks", !full.is_empty(), Found::Fail, detail, fix)
}

fn members(raft: &GetRaftResponse) -> Check {
    let coming = raft.masters.iter().filter(|master| {
        master.receives_snapshot
            || (!master.voter && master.wish == "voter")
            || master.wish == "leaving"
    });
    let mut moving: Vec<String> = coming.map(|master| name(master.id)).collect();
    if moving.is_empty() && raft.changing {
        moving.push("a configuration change".to_owned());
    }
    let detail = if moving.is_empty() {
        "no membership change is in progress".to_owned()
    } else {
        format!("membership change in progress: {}", moving.join(", "))
    };
    let fix = "wait until it finishes: mete admin raft status";
    result("members", !moving.is_empty(), Found::Fail, detail, fix)
}

fn lag(raft: &GetRaftResponse) -> Check {
    let behind = |master: &&Master| master.id != raft.leader;
    let last = raft.masters.iter().filter(behind).max_by_key(|it| it.lag);
    let (lag, slowest) = last.map_or((0, String::new()), |it| (it.lag, name(it.id)));
    let detail = match lag {
        0 => "no master is behind".to_owned(),
        lag => format!("{slowest} is {lag} entries behind"),
    };
    let fix = "wait until it has caught up";
    result("lag", lag > MAX_LAG, Found::Fail, detail, fix)
}

/// Masters go first, and agents are at most one minor release behind them.
fn releases(health: &ClusterHealth) -> Check {
    let of_masters: BTreeSet<&str> = health
        .raft
        .masters
        .iter()
        .map(|master| master.version.as_str())
        .filter(|version| !version.is_empty())
        .collect();
    let agents = health.releases.iter();
    let agents: Vec<String> = agents
        .map(|(version, count)| format!("{version} ({count})"))
        .collect();
    let detail = format!(
        "masters {}; agents {}; level {}",
        Vec::from_iter(of_masters.iter().copied()).join(", "),
        if agents.is_empty() {
            "none".to_owned()
        } else {
            agents.join(", ")
        },
        health.raft.level,
    );
    let masters: Vec<(u64, u64)> = of_masters.iter().filter_map(|it| series(it)).collect();
    let agents: Vec<(u64, u64)> = health.releases.keys().filter_map(|it| series(it)).collect();
    let (oldest, newest) = (masters.iter().min(), masters.iter().max());
    let is_ahead = agents.iter().max() > oldest && oldest.is_some();
    let is_behind = newest.is_some_and(|it| agents.iter().any(|agent| is_too_old(*agent, *it)));
    if of_masters.len() > 2 {
        let fix = "upgrade all masters to the same release first";
        return Check::new("releases", Found::Fail, detail, fix);
    }
    if is_behind {
        let fix = "upgrade the oldest agents first: they may be at most one minor release behind";
        return Check::new("releases", Found::Fail, detail, fix);
    }
    let fix = "upgrade the masters before the agents";
    result("releases", is_ahead, Found::Warn, detail, fix)
}

/// Warns of nodes that are not ready, which could be mistaken for nodes lost in the upgrade.
fn nodes(health: &ClusterHealth) -> Check {
    let not_ready = health.states.iter().filter(|(state, _)| *state != "ready");
    let not_ready: Vec<String> = not_ready
        .map(|(state, count)| format!("{count} {state}"))
        .collect();
    let all: usize = health.states.values().sum();
    let detail = if not_ready.is_empty() {
        format!("all {all} are ready")
    } else {
        format!("{all} nodes, of which {}", not_ready.join(", "))
    };
    let fix = "see which: mete node list";
    result("nodes", !not_ready.is_empty(), Found::Warn, detail, fix)
}

/// The checks that pass once the cluster has recovered from a step of an upgrade to `release`.
pub async fn inspect(
    client: &Client,
    ignored: &[String],
    release: Option<&str>,
) -> Outcome<Vec<Check>> {
    let (_, health, mut nodes) = gather(client, ignored).await?;
    let (_, frameworks) = client
        .cluster
        .list(Kind::Framework, Filter::default())
        .await?;
    let frameworks: Vec<_> = frameworks
        .into_iter()
        .filter_map(objects::framework_of)
        .collect();
    let mut unknown = ignored.to_vec();
    unknown.retain(|name| {
        nodes.iter().all(|it| it.name != *name) && frameworks.iter().all(|it| it.name != *name)
    });
    nodes.retain(|it| !ignored.contains(&it.name));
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
    // The state alone lags by the heartbeat timeout.
    let is_down = |state: &str, connected| {
        connected == Some(false) || ["recovering", "unreachable", "disconnected"].contains(&state)
    };
    let down_nodes = nodes.iter().filter(|it| is_down(&it.state, it.connected));
    let down_frameworks = frameworks
        .into_iter()
        .filter(|it| it.state != "torn_down" && !ignored.contains(&it.name))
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
        let detail = format!("no node or framework is named {}", unknown.join(", "));
        checks.push(Check::new(
            "--ignore",
            Found::Warn,
            detail,
            "give the full name",
        ));
    }
    if let Some(target) = release {
        let target = target.trim_start_matches('v');
        let masters = raft
            .masters
            .iter()
            .map(|it| (masters::name(it.id), &it.version));
        let all = masters.chain(nodes.iter().map(|it| (it.name.clone(), &it.version)));
        let others = all.filter_map(|(name, version)| (version != target).then_some(name));
        checks.push(all_are("target", &format!("on {target}"), others));
    }
    Ok(checks)
}

/// A check that fails if there are exceptions, and names the first few.
fn all_are(name: &str, what: &str, mut exceptions: impl Iterator<Item = String>) -> Check {
    let named: Vec<String> = exceptions.by_ref().take(MAX_NAMES).collect();
    let detail = match exceptions.count() {
        _ if named.is_empty() => format!("all are {what}"),
        0 => format!("not {what}: {}", named.join(", ")),
        more => format!("not {what}: {} and {more} more", named.join(", ")),
    };
    result(name, !named.is_empty(), Found::Fail, detail, "")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn health() -> ClusterHealth {
        let master = |id| Master {
            id,
            version: "0.4.1".to_owned(),
            voter: true,
            wish: "voter".to_owned(),
            ..Master::default()
        };
        ClusterHealth {
            raft: GetRaftResponse {
                masters: vec![master(1), master(2), master(3)],
                leader: 2,
                answered_by: 2,
                voters: 3,
                answering: 3,
                needed: 2,
                ..GetRaftResponse::default()
            },
            unresponsive: Vec::new(),
            low_on_space: BTreeSet::new(),
            releases: BTreeMap::from([("0.3.0".to_owned(), 4)]),
            states: BTreeMap::from([("ready".to_owned(), 4)]),
        }
    }

    /// The names and results of the checks that do not pass.
    fn faults(change: impl FnOnce(&mut ClusterHealth)) -> Vec<String> {
        let mut health = health();
        change(&mut health);
        let checks = judge(&health).into_iter();
        let faults = checks.filter(|check| check.found != Found::Ok);
        faults
            .map(|check| format!("{} {:?}", check.name, check.found))
            .collect()
    }

    #[test]
    fn healthy_cluster_passes() {
        assert!(faults(|_| ()).is_empty());
        let half = faults(|health| health.raft.masters[0].version = "0.3.9".to_owned());
        assert!(half.is_empty(), "{half:?}");
    }

    #[test]
    fn outage_risks_fail() {
        assert_eq!(faults(|it| it.raft.answered_by = 1), ["leader Fail"]);
        let unresponsive = faults(|it| it.unresponsive.push("m3".to_owned()));
        assert_eq!(unresponsive, ["masters Fail"]);
        assert_eq!(faults(|it| it.raft.answering = 2), ["quorum Fail"]);
        assert_eq!(faults(|it| it.raft.changing = true), ["members Fail"]);
        let joins = faults(|it| it.raft.masters[2].voter = false);
        assert_eq!(joins, ["members Fail"]);
        assert_eq!(faults(|it| it.raft.masters[0].lag = 5_000), ["lag Fail"]);
        let not_ready = faults(|it| it.states.extend([("unreachable".to_owned(), 1)]));
        assert_eq!(not_ready, ["nodes Warn"]);
    }

    #[test]
    fn full_disk_reduces_quorum() {
        let full = |it: &mut ClusterHealth| {
            it.raft.masters[2].takes_no_entries = true;
            it.raft.masters[2].last_contact_ms = Some(100);
        };
        assert_eq!(faults(full), ["quorum Fail", "disks Fail"]);

        let of_five = faults(|it| {
            full(it);
            (it.raft.voters, it.raft.answering, it.raft.needed) = (5, 5, 3);
        });
        assert_eq!(of_five, ["disks Fail"]);
    }

    #[test]
    fn quorum_fix_matches_problem() {
        let fix = |voters, answering, needed, full| {
            let mut raft = health().raft;
            (raft.voters, raft.answering, raft.needed) = (voters, answering, needed);
            raft.masters[2].takes_no_entries = full;
            raft.masters[2].last_contact_ms = Some(100);
            quorum(&raft).fix
        };
        assert!(
            fix(3, 2, 2, false).starts_with("bring back"),
            "one of three is down"
        );
        assert!(
            fix(2, 1, 2, false).starts_with("bring back"),
            "one of two is down"
        );
        assert!(
            fix(3, 3, 2, true).starts_with("free space"),
            "one of three is full"
        );
        assert!(
            fix(2, 2, 2, false).starts_with("add masters"),
            "two are too few"
        );
        assert!(
            fix(1, 1, 1, false).starts_with("add masters"),
            "one is too few"
        );
        assert_eq!(fix(3, 3, 2, false), "");
    }

    #[test]
    fn reports_incompatible_releases() {
        let agent = |version: &str| {
            let version = version.to_owned();
            faults(|it| it.releases.extend([(version, 1)]))
        };
        assert!(agent("0.4.0").is_empty());
        assert_eq!(agent("0.2.7"), ["releases Fail"]);
        assert_eq!(agent("0.5.0"), ["releases Warn"]);
        let three = faults(|it| {
            it.raft.masters[0].version = "0.4.0".to_owned();
            it.raft.masters[1].version = "0.3.9".to_owned();
        });
        assert_eq!(three, ["releases Fail"]);
    }
}
