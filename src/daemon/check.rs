//! `mete agent check`: preflight checks of the host, the listen address, the masters, the clock and
//! the node name.

use std::net::SocketAddr;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use mete_agent::host::check as host;
use mete_cli::client::{Cluster, admin};
use mete_cli::error::{Outcome, exit};
use mete_cli::globals::Globals;
use mete_cli::output::Style;
use mete_cli::output::checks::{Check, Found, any_fails, listing};
use mete_client::address::publish;
use mete_client::security::{self, Credentials};
use mete_client::{AuthError, cause_of, connect, root_cause};
use mete_common::shell::quote;
use mete_model::cause::ErrorCause;
use mete_model::{Code, Span};
use mete_proto::admin::v1::object::Object as Content;
use mete_proto::admin::v1::{GetRaftRequest, GetRaftResponse, Kind, Node};
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout};
use tonic_health::pb::HealthCheckRequest;
use tonic_health::pb::health_client::HealthClient;

use super::bind;
use crate::config::agent::Agent;
use crate::config::flags::Flags;
use crate::config::sources::{load, load_local};

/// How long a master may take to answer.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(3);

/// The largest clock skew that passes. More makes task timestamps misleading.
const MAX_CLOCK_SKEW: Span = Span(500);
const CLOCK_FIX: &str = "run timedatectl set-ntp true on both machines";

/// Runs all checks. The exit code is 0 if an agent would work here, or the running one does.
///
/// # Errors
/// Bad settings, or stdout cannot be written.
pub async fn run(flags: &Flags<Agent>, globals: &Globals, style: &Style) -> Outcome<u8> {
    let resolved = match load(flags, globals) {
        // A missing master address is reported as a failed check.
        Err(error) if error.is(Code::NoContext) => load_local(flags)?,
        resolved => resolved?,
    };
    let settings = resolved.settings;
    let agent = settings.config()?;
    let host = host::run(&agent);
    let mut checks: Vec<Check> = host.rows.into_iter().map(of_host).collect();
    let health = host::health(&agent, host.node.as_deref().unwrap_or_default()).await;
    checks.extend(health.map(of_host));
    let holder = match &host.node {
        Some(node) => holder(&agent.masters, node).await,
        None => None,
    };
    checks.push(if host.is_running {
        running_api(&settings, holder.as_ref().and_then(Option::as_ref)).await
    } else {
        listener(&settings).await
    });
    checks.extend(masters(&agent.masters).await);
    if let Some(node) = host.node {
        if host.is_running && holder.is_none() {
            let detail = "not checked: no leader answers, or these credentials may not read nodes"
                .to_owned();
            checks.push(Check::new(
                "registration",
                Found::Warn,
                detail,
                format!("mete why node {}", quote(&node)),
            ));
        }
        checks.extend(holder.map(|holder| {
            if host.is_running {
                registration_row(&node, holder)
            } else {
                name_row(&node, host.registered.as_deref(), &holder)
            }
        }));
    }
    listing("AgentCheck", &checks).print(style)?;
    Ok(if any_fails(&checks) { exit::FAILED } else { 0 })
}

fn of_host(row: host::Row) -> Check {
    let found = match row.outcome {
        host::Outcome::Ok => Found::Ok,
        host::Outcome::Warn => Found::Warn,
        host::Outcome::Fail => Found::Fail,
    };
    Check::new(row.name, found, row.fact, row.fix)
}

/// Asks the running agent's gRPC health service.
async fn running_api(settings: &Agent, node: Option<&Node>) -> Check {
    let name = "node API";
    // A configured `advertise` address may be reachable only from outside.
    let address = node
        .filter(|_| settings.advertise.is_none())
        .map_or(&settings.listen, |it| &it.node_address);
    if address.ends_with(":0") {
        let detail = "not checked: the running agent's port is unknown".to_owned();
        return Check::new(name, Found::Warn, detail, "give its address with --listen");
    }
    let response = async {
        let channel = mete_client::dialer().dial_node(address).await;
        let mut health = HealthClient::new(channel.map_err(|error| root_cause(&error))?);
        health
            .check(HealthCheckRequest::default())
            .await
            .map_err(|status| status.message().to_owned())
    };
    match timeout(ANSWER_TIMEOUT, response)
        .await
        .unwrap_or_else(|_| Err("timed out".to_owned()))
    {
        Ok(_) => Check::new(
            name,
            Found::Ok,
            format!("the running agent answers at {address}"),
            "",
        ),
        Err(why) => {
            let detail = format!("the running agent does not answer at {address}: {why}");
            Check::new(
                name,
                Found::Fail,
                detail,
                "see its log, and restart it if it hangs",
            )
        }
    }
}

async fn listener(settings: &Agent) -> Check {
    let name = "node API";
    match bind(&settings.listen, settings.insecure).await {
        Ok(free) => match free.local_addr() {
            Ok(bound) => address_row(name, bound, settings).await,
            Err(error) => Check::new(name, Found::Fail, error.to_string(), ""),
        },
        Err(error) if error.is(Code::AddressInUse) => {
            let fix = "choose another address with --listen";
            Check::new(name, Found::Warn, error.message, fix)
        }
        Err(error) => {
            let fix = error.next.first().map_or("", |(fix, _)| fix);
            Check::new(name, Found::Fail, error.message, fix)
        }
    }
}

async fn address_row(name: &str, bound: SocketAddr, settings: &Agent) -> Check {
    let published = publish(
        bound,
        settings.advertise.as_deref(),
        &settings.agent.masters,
    )
    .await;
    if let Some(master) = &published.remote_master {
        let (detail, fix) = super::only_local(bound, master);
        return Check::new(name, Found::Warn, detail, fix);
    }
    let mut detail = format!("{} is free", settings.listen);
    if published.address != bound.to_string() {
        detail += &format!("; the agent would advertise {}", published.address);
    }
    Check::new(name, Found::Ok, detail, "")
}

/// A master's answer, and how far its clock is ahead of the local one, in milliseconds.
struct Answer {
    raft: GetRaftResponse,
    took: Duration,
    ahead: i64,
}

impl Answer {
    fn leads(&self) -> bool {
        self.raft.leader != 0 && self.raft.leader == self.raft.answered_by
    }
}

/// Why a master gave no answer.
struct Failure {
    message: String,
    lacks_credentials: bool,
}

fn clock() -> i64 {
    let since = SystemTime::now().duration_since(UNIX_EPOCH);
    since.map_or(0, |since| {
        i64::try_from(since.as_millis()).unwrap_or(i64::MAX)
    })
}

async fn query(address: String) -> Result<Answer, Failure> {
    let response = async {
        let channel = connect(&address).await.map_err(|error| Failure {
            message: root_cause(&error),
            lacks_credentials: matches!(
                AuthError::find(&error),
                Some(AuthError::NoCredentials(..))
            ),
        })?;
        let mut admin = admin(channel);
        let (before, started) = (clock(), Instant::now());
        let raft = admin.get_raft(GetRaftRequest {}).await;
        let raft = raft
            .map_err(|status| Failure {
                message: status.message().to_owned(),
                lacks_credentials: cause_of(&status) == Some(ErrorCause::NoCredentials),
            })?
            .into_inner();
        let (after, took) = (clock(), started.elapsed());
        // Assume that the master read its clock halfway through the round trip.
        let local = before.saturating_add(after.saturating_sub(before) / 2);
        let remote = i64::try_from(raft.clock_ms).unwrap_or(i64::MAX);
        let ahead = remote.saturating_sub(local);
        Ok(Answer { raft, took, ahead })
    };
    let late = |_late| Failure {
        message: format!("no answer within {ANSWER_TIMEOUT:?}"),
        lacks_credentials: false,
    };
    timeout(ANSWER_TIMEOUT, response).await.map_err(late)?
}

/// One row for each master, and one for the clock.
async fn masters(addresses: &[String]) -> Vec<Check> {
    if addresses.is_empty() {
        let fix = "--master HOST:PORT, or masters in /etc/mete/agent.toml";
        let detail = "no master is configured, so an agent would not start".to_owned();
        return vec![Check::new("masters", Found::Fail, detail, fix)];
    }
    let mut queries = JoinSet::new();
    for (index, address) in addresses.iter().enumerate() {
        let address = address.clone();
        queries.spawn(async move { (index, query(address).await) });
    }
    let mut answers = queries.join_all().await;
    answers.sort_by_key(|(index, _)| *index);
    let reached = answers.iter().any(|(_, answer)| answer.is_ok());
    if !reached
        && let Some(credentials) = Credentials::of_process()
        && let Some(Err(problem)) = Box::pin(security::clock::check(&credentials)).await
    {
        return vec![Check::new("clock", Found::Fail, problem, CLOCK_FIX)];
    }
    let resolved = addresses.iter().zip(&answers);
    let mut rows: Vec<Check> = resolved
        .map(|(address, (_, answer))| master(address, answer, reached))
        .collect();
    let answers: Vec<Answer> = answers.into_iter().filter_map(|(_, it)| it.ok()).collect();
    rows.extend(clock_row(answers).await);
    rows
}

fn master(address: &str, answer: &Result<Answer, Failure>, reached: bool) -> Check {
    let name = format!("master {address}");
    match answer {
        Ok(answer) => {
            let (raft, took) = (&answer.raft, answer.took);
            let own = raft.answered_by;
            let role = match raft.leader {
                0 => {
                    let detail = format!("m{own} answers, but there is no leader");
                    let fix = "check that a majority of masters is running: mete admin raft status";
                    return Check::new(name, Found::Warn, detail, fix);
                }
                leader if leader == own => "leads".to_owned(),
                leader => format!("follows m{leader}"),
            };
            let detail = format!("m{own} {role}, answers within {took:.1?}");
            Check::new(name, Found::Ok, detail, "")
        }
        Err(failure) => {
            // One reachable master is enough to discover the others.
            let found = if reached { Found::Warn } else { Found::Fail };
            let fix = if failure.lacks_credentials {
                "run mete join TOKEN here, with a token from: mete token create agent"
            } else {
                "check that it is running (mete master start) and that no firewall blocks it"
            };
            Check::new(name, found, failure.message.clone(), fix)
        }
    }
}

/// Looks up the node that has this name. The outer `None` means that the cluster did not answer.
async fn holder(masters: &[String], name: &str) -> Option<Option<Node>> {
    if masters.is_empty() {
        return None;
    }
    let cluster = Cluster::new(masters.to_vec(), ANSWER_TIMEOUT);
    match cluster.get(Kind::Node, name).await {
        // The lookup also matches prefixes.
        Ok((_, object)) => match object.object {
            Some(Content::Node(node)) if node.name == name => Some(Some(node)),
            Some(_) | None => Some(None),
        },
        Err(error) if error.is(Code::NotFound) || error.is(Code::Ambiguous) => Some(None),
        Err(_unknown) => None,
    }
}

/// The leader's view of a running agent.
fn registration_row(name: &str, node: Option<Node>) -> Check {
    let row = |found, detail: String, fix: &str| Check::new("registration", found, detail, fix);
    let is_connected = |it: &Node| {
        it.connected
            .unwrap_or(!["unreachable", "gone"].contains(&it.state.as_str()))
    };
    let Some(node) = node.filter(is_connected) else {
        let detail = format!("the agent is running, but is not connected to the leader as {name}");
        return row(
            Found::Fail,
            detail,
            "see the agent's log, and give this check the same settings",
        );
    };
    let (detail, fix) = (
        format!("{name} is {}", node.state),
        format!("mete why node {}", quote(&name)),
    );
    if !node.problems.is_empty() {
        row(
            Found::Fail,
            format!("{detail}: {}", node.problems.join("; ")),
            &fix,
        )
    } else if node.state == "ready" {
        row(Found::Ok, detail, "")
    } else {
        row(Found::Warn, detail, &fix)
    }
}

/// Checks that the node name is free or already belongs to this agent.
fn name_row(name: &str, registered: Option<&str>, holder: &Option<Node>) -> Check {
    let free = || Check::new("name", Found::Ok, format!("{name} is available"), "");
    let Some(holder) = holder else {
        return free();
    };
    let id = &holder.agent_id;
    if registered == Some(id) || holder.state == "gone" {
        return free();
    }
    let fix = "give this node another name with --name, or stop the other agent";
    match (holder.state.as_str(), registered) {
        ("unreachable", _) if holder.tasks > 0 => {
            let detail = format!(
                "{name} is unreachable as agent {id} and may still run tasks: this agent is \
                 refused unless it listens on the same routable IP address"
            );
            let fix = format!(
                "choose another --name, or if those tasks are gone: mete node rm {}",
                quote(&name)
            );
            Check::new("name", Found::Warn, detail, fix)
        }
        ("unreachable", _) => {
            let detail =
                format!("{name} is unreachable as agent {id}: this agent would replace it");
            Check::new("name", Found::Warn, detail, fix)
        }
        // A previously registered agent keeps retrying; a new one exits.
        (_, registered) => {
            let found = if registered.is_some() {
                Found::Warn
            } else {
                Found::Fail
            };
            let detail = format!("{}: node name {name} belongs to agent {id}", Code::InUse);
            Check::new("name", found, detail, fix)
        }
    }
}

/// Compares the local clock with the leader's or, failing that, with any master's.
async fn clock_row(answers: Vec<Answer>) -> Option<Check> {
    let leads = answers.iter().position(Answer::leads);
    let response = match leads.and_then(|at| answers.get(at)) {
        Some(_) => None,
        None => {
            let mut known = answers.iter().flat_map(|answer| {
                let leader = answer.raft.leader;
                answer
                    .raft
                    .masters
                    .iter()
                    .filter(move |one| one.id == leader)
            });
            let address = known.next().map(|leader| leader.address.clone());
            query(address.unwrap_or_default()).await.ok()
        }
    };
    let best = leads.and_then(|at| answers.get(at));
    let answer = best.or(response.as_ref()).or(answers.first())?;
    if answer.raft.clock_ms == 0 {
        let detail = "the master's release does not report its clock".to_owned();
        return Some(Check::new("clock", Found::Warn, detail, "mete version"));
    }
    Some(skew_row(answer))
}

fn skew_row(answer: &Answer) -> Check {
    let off = Span(answer.ahead.unsigned_abs());
    let reference = if answer.leads() {
        "the leader".to_owned()
    } else {
        format!("m{}, which is not the leader", answer.raft.answered_by)
    };
    let direction = if answer.ahead > 0 {
        "behind"
    } else {
        "ahead of"
    };
    let detail = format!("{off} {direction} {reference}");
    if off > MAX_CLOCK_SKEW {
        Check::new("clock", Found::Warn, detail, CLOCK_FIX)
    } else {
        Check::new("clock", Found::Ok, detail, "")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn answer(ahead: i64, leader: u64) -> Answer {
        Answer {
            raft: GetRaftResponse {
                leader,
                answered_by: 1,
                clock_ms: 1,
                ..GetRaftResponse::default()
            },
            took: Duration::from_millis(1),
            ahead,
        }
    }

    #[test]
    fn reports_clock_skew() {
        let (good, off) = (skew_row(&answer(-20, 1)), skew_row(&answer(90_000, 2)));
        assert_eq!(good.found, Found::Ok);
        assert_eq!(good.fact, "20ms ahead of the leader");
        assert_eq!(off.found, Found::Warn);
        assert_eq!(off.fact, "1m30s behind m1, which is not the leader");
        assert!(off.fix.contains("set-ntp"), "{}", off.fix);
    }

    #[test]
    fn taken_name_fails() {
        let found = |state: &str, registered| {
            let node = Node {
                name: "n1".to_owned(),
                agent_id: "A".to_owned(),
                state: state.to_owned(),
                ..Node::default()
            };
            name_row("n1", registered, &Some(node)).found
        };
        assert_eq!(name_row("n1", None, &None).found, Found::Ok);
        assert_eq!(found("ready", None), Found::Fail);
        assert_eq!(found("ready", Some("A")), Found::Ok, "it is this agent");
        assert_eq!(found("ready", Some("B")), Found::Warn, "it keeps on asking");
        assert_eq!(found("unreachable", None), Found::Warn);
        assert_eq!(found("gone", None), Found::Ok);
    }

    #[test]
    fn one_reachable_master_suffices() {
        let gone = Err(Failure {
            message: "connection refused".to_owned(),
            lacks_credentials: false,
        });
        assert_eq!(master("m1:1", &gone, true).found, Found::Warn);
        let row = master("m1:1", &gone, false);
        assert_eq!(row.found, Found::Fail);
        assert!(!row.fix.is_empty());
    }
}
