//! Builds the cluster summary (`mete status`) and the Raft status of the masters.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use std::sync::atomic::Ordering;

use mete_common::shell::quote;
use mete_model::quota::Charge;
use mete_model::{AgentId, Span};
use mete_proto::admin::v1 as wire;
use mete_state::{Agent, AgentCondition, DesiredMembership, State};

use super::rows::{add_amounts, amounts, state_name};
use super::{Feed, ReadError, freshness, list};
use crate::event::PeerHealth;
use crate::handle::Handle;
use crate::master::Master;
use crate::reconfiguration::Quorum;
use crate::replica::{MaintenanceFailure, Role};
use crate::request::{KnownLeader, Refusal};
use crate::security::records::host_key;

/// Maximum number of nodes named in warnings.
const MAX_NAMED: usize = 5;

/// Nodes per query to the event loop.
const NODES_PER_QUERY: usize = 500;

/// The values that only the event loop knows.
struct LoopStatus {
    cluster: String,
    leader: u64,
    is_leader: bool,
    term: u64,
    quorum: Quorum,
    /// Empty if no leader is known.
    leader_address: String,
    since: u64,
    offers: usize,
    offered: Charge,
    waiting: usize,
    space_low: bool,
    takes_no_entries: bool,
    is_overloaded: bool,
    freshness: wire::Freshness,
    health_warnings: Vec<String>,
    counters: BTreeMap<String, u64>,
}

impl LoopStatus {
    fn of(master: &Master) -> Self {
        let status = master.replica().status();
        let mut offered = Charge::default();
        let leader = master.leader();
        for (_, charge) in leader
            .iter()
            .flat_map(|leader| leader.book().offered_by_role())
        {
            offered.add(charge);
        }
        Self {
            cluster: uuid::Uuid::from_bytes(master.replica().identity().cluster).to_string(),
            leader: status.leader.unwrap_or(0),
            is_leader: leader.is_some(),
            term: status.term,
            quorum: master.read_membership(|view| view.present()),
            leader_address: match master.known_leader() {
                KnownLeader::There(leader) => leader.address,
                KnownLeader::Here => master.advertised().to_owned(),
                KnownLeader::Nobody => String::new(),
            },
            since: leader.map_or(0, |leader| leader.started().at.0),
            offers: leader.map_or(0, |leader| leader.book().len()),
            offered,
            waiting: leader.map_or(0, |leader| leader.reasons().waiting()),
            space_low: master.replica().space_low(),
            takes_no_entries: master.replica().takes_no_entries(),
            is_overloaded: master.overloaded_leader().is_some(),
            freshness: freshness::of(master),
            health_warnings: health_warnings(master),
            counters: counters(master),
        }
    }
}

/// A limit on `gpu` does not hold for pods while Kubernetes' GPUs are only counted.
fn unenforced_gpu_limit(state: &mete_state::State) -> Option<String> {
    let counted = format!("dev/{}", mete_proto::kubelet::devices::UNENFORCED);
    let is_gpu =
        |kind: &mete_model::quota::Kind| kind.to_string().split('/').take(2).eq(["dev", "gpu"]);
    if !counted.parse().is_ok_and(|it| state.capacity_of(&it) > 0) {
        return None;
    }
    let role = state.roles().find(|it| it.quota.limit.keys().any(is_gpu))?;
    Some(format!(
        "the GPU limit of role {} does not hold for pods; turn on gpu_quota in the Kubernetes framework",
        role.path
    ))
}

/// Warnings about this master and about the health that its peers report.
pub(crate) fn health_warnings(master: &Master) -> Vec<String> {
    let (node, tick) = (master.replica().identity().node, master.timing().tick);
    let maintenance_failures = master.replica().maintenance_failures().into_iter();
    let messages = maintenance_failures.map(|failure| {
        let MaintenanceFailure {
            task,
            why,
            failures,
            retry_in,
        } = failure;
        let wait = Span(tick.0.saturating_mul(retry_in));
        format!(
            "master {node} could not {task}, {failures} times in a row ({why}): its log keeps \
             growing, and it retries in {wait}"
        )
    });
    let others = master.replica().members().voters.iter();
    let others = others.filter(|other| **other != node);
    let others = others.filter_map(|other| {
        let address = master.address_of(*other).unwrap_or("an unknown address");
        let problem = peer_warning(master.health_of(*other))?;
        Some(format!("master {other} at {address}: {problem}"))
    });
    let state_warnings = master.state_warnings().into_iter();
    state_warnings
        .chain(messages)
        .chain(slow_disk(master))
        .chain(master.overload_warning())
        .chain(master.clock_warnings())
        .chain(master.read_state(unenforced_gpu_limit))
        .chain(others)
        .collect()
}

fn slow_disk(master: &Master) -> Option<String> {
    let times = master.flush_times();
    times.slow.then(|| {
        let (count, median, longest) = (times.count, ms(times.median), ms(times.longest));
        format!(
            "the disk of this master is slow: its last {count} flushes took a median of {median} \
             ms and up to {longest} ms, and every write waits for a flush"
        )
    })
}

/// The most serious problem that a peer reports.
fn peer_warning(health: PeerHealth) -> Option<String> {
    let problem = if health.takes_no_entries {
        "its disk is full: it accepts no log entries; free space there"
    } else if health.space_low {
        "its disk is nearly full: it does not lead if another master can; free space there"
    } else if health.upkeep_fails {
        "a snapshot or log compaction failed there and will be retried; see its log"
    } else if health.disk_slow {
        let median = ms(health.flush_us);
        return Some(format!(
            "its disk is slow: its recent flushes took a median of {median} ms"
        ));
    } else {
        return None;
    };
    Some(problem.to_owned())
}

/// Microseconds in whole milliseconds.
fn ms(microseconds: u32) -> u32 {
    microseconds.div_ceil(1_000)
}

fn counters(master: &Master) -> BTreeMap<String, u64> {
    let local = master.counters();
    let mut list = vec![
        ("turns", local.turns),
        ("commits", local.commits),
        ("flushes", local.flushes),
        ("rejected", local.rejected),
        ("events", local.events),
        ("agents_unreachable", local.agents_unreachable),
        (
            "dropped_log_lines",
            crate::DROPPED_LOG_LINES.load(Ordering::Relaxed),
        ),
    ];
    if let Some(leader) = master.leader() {
        let (term, offers) = (leader.counters(), leader.book().counts());
        list.extend([
            ("launches", term.launches),
            ("launches_refused", term.launches_refused),
            ("conflicts", term.conflicts),
            ("direct_grants", term.direct_grants),
            ("statuses", term.statuses),
            ("acknowledged", term.acknowledged),
            ("calls", term.calls),
            ("calls_refused", term.calls_refused),
            ("rounds", term.rounds),
            ("full_rounds", term.full_rounds),
            ("agents_examined", term.agents_examined),
            ("quarantined", term.quarantined),
            ("outbox_overflows", term.outbox_overflows),
            ("offers_made", offers.made),
            ("offers_accepted", offers.accepted),
            ("offers_declined", offers.declined),
            ("offers_rescinded", offers.rescinded),
            ("offers_expired", offers.expired),
        ]);
    }
    list.into_iter()
        .map(|(name, count)| (name.to_owned(), count))
        .collect()
}

/// The states of these nodes that only the leader's memory has. They replace `ready`.
pub(crate) fn not_ready(
    master: &Master,
    agents: impl IntoIterator<Item = AgentId>,
) -> BTreeMap<AgentId, &'static str> {
    let state_of = |id| {
        let leader = master.leader()?;
        let recovering = leader.agent_is_recovering(id).then_some("recovering");
        Some((
            id,
            recovering.or_else(|| leader.agent_unhealthy(id).map(|_| "unhealthy"))?,
        ))
    };
    agents.into_iter().filter_map(state_of).collect()
}

/// Totals over all nodes.
#[derive(Default)]
struct Nodes {
    by_state: BTreeMap<String, u32>,
    /// The capacity of the ready nodes.
    total: Charge,
    unreachable: Vec<String>,
    /// Warnings for the first few nodes that registered under older validation rules.
    outdated: Vec<String>,
    /// Warnings for the first few nodes whose tasks and pods hold more than they have.
    overcommitted: Vec<String>,
    with_device_problems: usize,
}

impl Nodes {
    /// Queries the event loop one page of agents at a time.
    async fn of(handle: &Handle, state: &State) -> Result<Self, Refusal> {
        let mut nodes = Self::default();
        let mut from = Bound::Unbounded;
        loop {
            let agents = state.agents_from(from).take(NODES_PER_QUERY);
            let page: Vec<AgentId> = agents.map(|agent| agent.id).collect();
            let Some(last) = page.last().copied() else {
                return Ok(nodes);
            };
            let ids = page.clone();
            let read = move |master: &Master| {
                let has_report = |id: &AgentId| {
                    (master.leader()).is_some_and(|it| !it.device_report(*id).problems.is_empty())
                };
                let reporting = Vec::from_iter(ids.iter().copied().filter(has_report));
                (not_ready(master, ids), reporting)
            };
            let (not_ready, reporting) = handle.read(read).await?;
            for agent in page.iter().filter_map(|id| state.agent(*id)) {
                nodes.add(state, agent, not_ready.get(&agent.id).copied());
                let mut devices = agent.inventory.devices.iter();
                let has_problem = reporting.contains(&agent.id)
                    || devices.any(|it| !it.healthy && it.attributes.contains_key("fault"));
                nodes.with_device_problems +=
                    usize::from(has_problem && agent.condition == AgentCondition::Ready);
            }
            from = Bound::Excluded(last);
        }
    }

    fn add(&mut self, state: &State, agent: &Agent, not_ready: Option<&str>) {
        let is_ready = agent.condition == AgentCondition::Ready;
        let node_state = state_name(state, agent);
        let node_state = not_ready
            .filter(|_| node_state == "ready")
            .unwrap_or(node_state);
        let count = self.by_state.entry(node_state.to_owned()).or_default();
        *count = count.saturating_add(1);
        let name = &agent.node_name;
        if is_ready {
            add_amounts(&mut self.total, &agent.inventory.total);
        } else if agent.condition == AgentCondition::Unreachable {
            self.unreachable.push(name.clone());
        }
        if is_ready
            && self.overcommitted.len() < MAX_NAMED
            && super::rows::overcommitted(state, agent).is_some()
        {
            self.overcommitted.push(format!(
                "node {name} is overcommitted: mete node show {}",
                quote(&name)
            ));
        }
        if is_ready
            && self.outdated.len() < MAX_NAMED
            && let Some(why) = agent.outdated()
        {
            self.outdated.push(format!(
                "node {name} registered under older validation rules and would be rejected today: {why}"
            ));
        }
    }
}

/// Answers `GetStatus`.
///
/// # Errors
/// `NOT_LEADER` unless `local`; `BUSY` if the event loop is overloaded.
pub async fn status(
    handle: &Handle,
    feed: &Feed,
    local: bool,
) -> Result<wire::GetStatusResponse, ReadError> {
    if !local {
        list::read_barrier(handle).await?;
    }
    let now = handle.read(LoopStatus::of).await?;
    let feed_revision = feed.revision();
    let state = &*handle.current_copy().await?;
    let _turn = handle.read_permit().await;
    let mut nodes = Nodes::of(handle, state).await?;
    let tasks = list::tasks_by_phase(state).await;
    let connected = state
        .frameworks()
        .filter(|framework| framework.away.is_none())
        .count();
    let number = |count: usize| u32::try_from(count).unwrap_or(u32::MAX);
    let revision = state.revision().max(feed_revision);
    let mut warnings = warnings(&nodes.unreachable, state.unreachable_agents(), &now);
    warnings.append(&mut nodes.overcommitted);
    warnings.append(&mut nodes.outdated);
    warnings.extend(state.frameworks().filter_map(hold_warning));
    warnings.extend(now.freshness.sentence(revision).filter(|_| local));
    Ok(wire::GetStatusResponse {
        revision,
        is_new: state.exports_all(),
        version: env!("CARGO_PKG_VERSION").to_owned(),
        cluster_id: now.cluster,
        leader_address: now.leader_address,
        term: now.term,
        masters: number(now.quorum.voters),
        leader_since_ms: now.since,
        nodes: nodes.by_state,
        nodes_with_device_problems: number(nodes.with_device_problems),
        total: Some(amounts(&nodes.total)),
        granted: Some(amounts(state.used_in_all())),
        offered: Some(amounts(&now.offered)),
        tasks,
        claims_waiting: u64::try_from(now.waiting).unwrap_or(u64::MAX),
        frameworks_connected: number(connected),
        frameworks: number(state.frameworks().count()),
        offers_open: number(now.offers),
        counters: now.counters,
        warnings,
        space_low: Some(now.space_low),
        overloaded: now.is_overloaded,
    })
}

/// Says that a restore holds the framework, if it does.
pub(crate) fn hold_warning(framework: &mete_state::Framework) -> Option<String> {
    let name = &framework.name;
    framework.held.then(|| {
        format!("framework {name} is held after a restore; release it with mete framework set {name} --revive")
    })
}

fn warnings(
    unreachable: &[String],
    (lost, agents): (usize, usize),
    now: &LoopStatus,
) -> Vec<String> {
    let mut list = Vec::new();
    if now.leader == 0 {
        list.push("the cluster has no leader and accepts no changes".to_owned());
    }
    let Quorum { voters, reachable } = now.quorum;
    if now.is_leader && reachable < voters {
        let (silent, lose) = (voters - reachable, now.quorum.can_lose());
        list.push(format!(
            "{silent} of {voters} masters do not answer, and the cluster can lose {lose} more: \
             mete admin raft status"
        ));
    }
    if now.space_low {
        let problem = if now.takes_no_entries {
            "is full: it accepts no log entries"
        } else if now.is_leader {
            "is nearly full: it refuses new writes"
        } else {
            "is nearly full: it does not lead if another master can"
        };
        list.push(format!("the disk of this master {problem}"));
    }
    list.extend(now.health_warnings.iter().cloned());
    if crate::leader::agents::replacements::is_mass_outage(lost, agents) {
        list.push(format!(
            "{lost} of {agents} nodes are unreachable: task replacement is suspended until more \
             nodes return or are removed"
        ));
    }
    for name in unreachable.iter().take(MAX_NAMED) {
        list.push(format!(
            "node {name} is unreachable: mete why node {}",
            quote(&name)
        ));
    }
    if unreachable.len() > MAX_NAMED {
        let more = unreachable.len() - MAX_NAMED;
        list.push(format!("{more} more nodes are unreachable: mete node list"));
    }
    list
}

/// The Raft membership as this master sees it.
pub async fn raft(handle: &Handle) -> Result<wire::GetRaftResponse, ReadError> {
    Ok(handle.read(masters).await?)
}

fn masters(master: &Master) -> wire::GetRaftResponse {
    let replica = master.replica();
    let (status, identity) = (replica.status(), replica.identity());
    let members = replica.members();
    let records: BTreeMap<u64, mete_state::Master> = master.read_state(|state| {
        let records = state.masters().cloned();
        records.map(|record| (record.node, record)).collect()
    });
    let member_ids = members.voters.iter().chain(&members.learners).copied();
    let all: BTreeSet<u64> = records.keys().copied().chain(member_ids).collect();
    let peers = replica.peers();
    let now = master.now().monotonic;
    let one = |id: u64| {
        let is_self = id == identity.node;
        let peer = peers.iter().find(|peer| peer.node == id);
        let record = records.get(&id);
        let matched = if is_self {
            Some(replica.last_index())
        } else {
            peer.map(|peer| peer.matched)
        };
        let version = if is_self {
            Some(env!("CARGO_PKG_VERSION"))
        } else {
            master
                .identity_of(id)
                .map(|reported| reported.version.as_str())
        };
        let last_contact_ms = master.last_contact_at(id).map(|at| now.since(at));
        let health = master.health_of(id);
        wire::Master {
            id,
            host: master.read_state(|state| {
                String::from_utf8_lossy(state.access(&host_key(id))).into_owned()
            }),
            address: address_of(id, master, record),
            role: role_of(id, master, record).to_owned(),
            term: status.term,
            applied: matched.unwrap_or(0),
            lag: matched.map_or(0, |matched| replica.last_index().saturating_sub(matched)),
            version: version.unwrap_or_default().to_owned(),
            voter: members.voters.contains(&id),
            last_contact_ms: if is_self { Some(0) } else { last_contact_ms },
            wish: record
                .map_or("", |record| membership_name(record.membership))
                .to_owned(),
            replaces: record.map_or(0, |record| record.replaces),
            receives_snapshot: peer.is_some_and(|peer| peer.in_snapshot),
            flush_us: Some(health.flush_us).filter(|median| *median > 0),
            disk_slow: health.disk_slow,
            takes_no_entries: health.takes_no_entries,
        }
    };
    let snapshot = replica.live_snapshot();
    let quorum = master.read_membership(|view| view.present());
    let number = |count: usize| u32::try_from(count).unwrap_or(u32::MAX);
    wire::GetRaftResponse {
        masters: all.into_iter().map(one).collect(),
        first_index: replica.first_index(),
        last_index: replica.last_index(),
        snapshot_index: snapshot.map_or(0, |snapshot| snapshot.at.index),
        store_bytes: replica.disk_bytes(),
        flushes: master.counters().flushes,
        term: status.term,
        leader: status.leader.unwrap_or(0),
        answered_by: identity.node,
        applied_index: replica.applied_index(),
        voters: number(quorum.voters),
        answering: number(quorum.reachable),
        needed: number(quorum.needed()),
        changing: members.changing,
        clock_ms: master.now().at.0,
        level: master.read_state(mete_state::State::level),
        cluster_id: uuid::Uuid::from_bytes(identity.cluster).to_string(),
    }
}

/// A master that has just joined has its address only in the replicated state.
fn address_of(id: u64, master: &Master, record: Option<&mete_state::Master>) -> String {
    let recorded = record.map(|record| record.address.as_str());
    let address = master.address_of(id).or(recorded);
    address.unwrap_or_default().to_owned()
}

fn role_of(id: u64, master: &Master, record: Option<&mete_state::Master>) -> &'static str {
    let (replica, members) = (master.replica(), master.replica().members());
    let status = replica.status();
    let leaving = record.is_some_and(|record| record.membership == DesiredMembership::Leaving);
    if status.leader == Some(id) {
        "leader"
    } else if leaving {
        "leaving"
    } else if members.learners.contains(&id) {
        "learner"
    } else if !members.has(id) {
        "joining"
    } else if id == replica.identity().node && status.role == Role::Candidate {
        "candidate"
    } else {
        "follower"
    }
}

fn membership_name(desired: DesiredMembership) -> &'static str {
    match desired {
        DesiredMembership::Learner => "learner",
        DesiredMembership::Voter => "voter",
        DesiredMembership::Leaving => "leaving",
    }
}
