//! Explains why a framework or a role gets no resources, and why a node gets no tasks.

use std::collections::BTreeMap;

use mete_allocator::unavailable::{recoverable, tasks_when_repaired};
use mete_common::shell::quote;
use mete_model::resources::Shortage;
use mete_model::{AgentId, ClaimId, Code, Device, FrameworkId, Resources, RolePath, Timestamp};
use mete_proto::explain::v1 as wire;
use mete_state::{Agent, AgentCondition, ClaimRecord, Deactivation, Drain, State};

use super::{
    detail_of, fair_share, help, helps, layer, no_reclaim_helps, preemption, present, quota,
    reason, response,
};
use crate::admin::rows::{self, condition, framework_name};
use crate::admin::{Feed, ReadError, leader_state, shortage};
use crate::handle::Handle;
use crate::leader::LeaderTerm;
use crate::leader::numbers::ByRole;
use crate::leader::offers::book::OfferOutcome;
use crate::leader::offers::reasons::Record;

/// Maximum number of claims examined.
const MAX_CLAIMS: usize = 10_000;

const MAX_NAMED_NODES: usize = 3;

/// Groups records by reason, most waiting tasks first, and keeps the oldest record of each.
fn by_reason(records: Vec<Option<Record>>) -> Vec<(u64, Record)> {
    let mut by_code: BTreeMap<Code, (u64, Record)> = BTreeMap::new();
    for record in records.into_iter().flatten() {
        let weight = u64::from(record.remaining);
        let entry = by_code
            .entry(record.reason)
            .or_insert_with(|| (0, record.clone()));
        entry.0 = entry.0.saturating_add(weight);
        if record.since < entry.1.since {
            entry.1 = record;
        }
    }
    let mut list: Vec<(u64, Record)> = by_code.into_values().collect();
    list.sort_by_key(|(weight, _)| std::cmp::Reverse(*weight));
    list
}

fn reasons_of(by_reason: &[(u64, Record)], state: &State) -> Vec<wire::Reason> {
    by_reason
        .iter()
        .map(|(weight, record)| {
            let text = format!(
                "{weight} tasks are waiting, for example in {}/{}: {}",
                framework_name(state, record.framework),
                record.claim,
                detail_of(record)
            );
            let mut entry = reason(record.reason.as_str(), layer(record.reason), text);
            entry.amounts = quota::arithmetic(record.short.as_ref(), record.bound.as_ref());
            entry.since_ms = record.since.0;
            entry
        })
        .collect()
}

/// Advice for a record's claim. `role` applies if the claim is gone.
fn advice(state: &State, record: &Record, role: &str) -> Vec<wire::Help> {
    let known = state.claim(record.framework, &record.claim);
    let role = known.map_or(role, |it| it.claim.role.as_str());
    let (short, bound) = (record.short.as_ref(), record.bound.as_ref());
    if known.is_some_and(|it| fair_share::excludes(&it.claim, record.reason)) {
        return no_reclaim_helps(state, role, bound);
    }
    let name = framework_name(state, record.framework);
    helps(state, record.reason, (short, bound), &name, role)
}

/// The first of these claims that wait for something.
fn waiting<'a>(claims: impl Iterator<Item = &'a ClaimRecord>) -> Vec<(FrameworkId, ClaimId)> {
    claims
        .filter(|record| record.remaining() > 0)
        .take(MAX_CLAIMS)
        .map(|record| (record.framework, record.claim.id.clone()))
        .collect()
}

/// The leader's view of a framework's offers.
struct Offers {
    connected: bool,
    open: usize,
    hidden: Vec<(AgentId, String)>,
    last: Option<(String, u64)>,
}

async fn offers(handle: &Handle, id: FrameworkId) -> Result<Option<Offers>, ReadError> {
    let summary = handle.read(move |master| {
        let leader = master.leader()?;
        let now = master.now().at;
        let hidden = leader
            .declines()
            .of_framework(id)
            .map(|((_, _, agent), decline)| (*agent, decline.reason.clone()));
        let mut ended = leader.book().history();
        // The newest is the first.
        let last = ended
            .find(|ended| ended.offer.framework == id)
            .map(|ended| {
                let outcome = match &ended.outcome {
                    OfferOutcome::Accepted => "accepted".to_owned(),
                    OfferOutcome::Declined(why) => format!("declined ({why})"),
                    OfferOutcome::Rescinded(why) => format!("rescinded ({})", why.as_str()),
                    OfferOutcome::Expired => "expired unanswered".to_owned(),
                };
                (
                    format!("{} {outcome}", ended.offer.id),
                    now.since(ended.at).0,
                )
            });
        Some(Offers {
            connected: leader.framework_is_connected(id),
            open: leader.book().open_of_framework(id, |_| true).len(),
            hidden: hidden.collect(),
            last,
        })
    });
    Ok(summary.await?)
}

/// Explains which offers a framework gets, or why it gets none.
pub(super) async fn framework(
    handle: &Handle,
    id: FrameworkId,
) -> Result<wire::ExplainResponse, ReadError> {
    let claims = waiting(handle.state().claims(id));
    let records = leader_state::reasons(handle, claims.clone()).await?;
    let offers = offers(handle, id).await?;
    let state = handle.state();
    let Some(known) = state.framework(id) else {
        return Err(ReadError::not_found("framework", &id.to_string()));
    };
    let (name, settings) = (&known.name, &known.settings);
    let connected = offers.as_ref().is_some_and(|offers| offers.connected);
    let mut reasons = Vec::new();
    if !connected {
        let text = format!("{name} is not connected, so it gets no offers");
        let mut entry = reason(Code::FrameworkAway.as_str(), "framework", text);
        entry.since_ms = known.away.map_or(0, |at| at.0);
        reasons.push(entry);
    }
    if let Some(text) = crate::admin::cluster::hold_warning(known) {
        reasons.push(reason(Code::QueueHeld.as_str(), "framework", text));
    }
    for role in known.suppressed() {
        let text = format!("role {role} is suppressed");
        reasons.push(reason(Code::FrameworkAway.as_str(), "framework", text));
    }
    let by_reason = by_reason(records);
    reasons.extend(reasons_of(&by_reason, &state));
    if claims.is_empty() && !settings.plain_offers {
        let text = "the framework has no waiting claims and does not ask for plain offers, so it gets \
             no offers";
        reasons.push(reason(Code::NothingWaits.as_str(), "framework", text));
    } else if by_reason.is_empty() && reasons.is_empty() {
        let text = format!(
            "{} claims are waiting and have not been evaluated yet",
            claims.len()
        );
        reasons.push(reason(Code::NotDecided.as_str(), "offer", text));
    }
    let open = offers.as_ref().map_or(0, |offers| offers.open);
    if let Some(offers) = &offers {
        reasons.extend(offer_reasons(offers, &state));
    }
    let status = if open > 0 { "offered" } else { "no_offers" };
    let roles: Vec<&str> = settings.roles.iter().map(RolePath::as_str).collect();
    let title = format!("{name}  {open} offers  roles {}", roles.join(" "));
    let mut answer = response(state.revision(), title, status, reasons);
    let role = roles.first().copied().unwrap_or_default();
    let code = if connected {
        by_reason.first().map(|(_, record)| record)
    } else {
        None
    };
    answer.helps = match code {
        Some(record) => advice(&state, record, role),
        None if !connected => helps(&state, Code::FrameworkAway, (None, None), name, role),
        None => vec![help(
            "change",
            "declare claims",
            format!("mete framework show {}", quote(&name)),
        )],
    };
    Ok(answer)
}

fn offer_reasons(offers: &Offers, state: &State) -> Vec<wire::Reason> {
    let mut list = Vec::new();
    if offers.open > 0 {
        let text = format!("the framework has {} open offers", offers.open);
        list.push(reason(Code::Offered.as_str(), "offer", text));
    }
    if let Some((agent, why)) = offers.hidden.first() {
        let node = state
            .agent(*agent)
            .map_or_else(|| agent.to_string(), |agent| agent.node_name.clone());
        let text = format!(
            "the framework is not offered what it declined ({} active), e.g. on {node}: \"{why}\"",
            offers.hidden.len()
        );
        list.push(reason(Code::Declined.as_str(), "framework", text));
    }
    if let Some((outcome, ago)) = &offers.last {
        let text = format!(
            "last offer: {outcome} {} ago",
            mete_model::Span(*ago).rough()
        );
        list.push(reason("OK", "offer", text));
    }
    list
}

/// Explains a role's usage and waiting claims.
pub(super) async fn role(
    handle: &Handle,
    path: RolePath,
) -> Result<wire::ExplainResponse, ReadError> {
    let (frameworks, claims) = {
        let state = handle.state();
        let frameworks: Vec<FrameworkId> = state
            .frameworks()
            .filter(|framework| framework.settings.roles.contains(&path))
            .map(|framework| framework.id)
            .collect();
        let claims = frameworks
            .iter()
            .flat_map(|framework| state.claims(*framework))
            .filter(|record| record.claim.role == path);
        let claims = waiting(claims);
        (frameworks, claims)
    };
    let records = leader_state::reasons(handle, claims.clone()).await?;
    let numbers = handle.read(|master| {
        let leader = master.leader()?;
        let numbers = |state: &State| quota::numbers(state, leader, Code::QuotaLimit);
        let shortage = |state: &State| shortage::of_cluster(state, &leader.published().targets);
        Some((master.read_state(numbers), master.read_state(shortage)))
    });
    let (numbers, shortage) = numbers.await?.unwrap_or_default();
    let now = present(handle).await?;
    let state = handle.state();
    let Some(known) = state.role(&path) else {
        return Err(ReadError::not_found("role", path.as_str()));
    };
    let by_reason = by_reason(records);
    let mut reasons = reasons_of(&by_reason, &state);
    if claims.is_empty() {
        let text = "the role has no waiting claims";
        reasons.push(reason(Code::NothingWaits.as_str(), "role", text));
    } else if by_reason.is_empty() {
        let text = format!(
            "{} claims are waiting and have not been evaluated yet",
            claims.len()
        );
        reasons.push(reason(Code::NotDecided.as_str(), "offer", text));
    }
    reasons.extend(shortage.map(|it| reason("OK", "quota", it)));
    reasons.extend(quota::of_role(&path, &numbers));
    reasons.extend(lent_to(&state, &path, &numbers));
    let weight = mete_model::MilliCpu(u64::from(known.quota.weight_milli));
    let names: Vec<String> = frameworks
        .iter()
        .map(|id| framework_name(&state, *id))
        .collect();
    let text = format!("weight {weight}; frameworks: {}", names.join(" "));
    reasons.push(reason("OK", "framework", text));
    let status = if claims.is_empty() {
        "served"
    } else {
        "waiting"
    };
    let title = format!(
        "{path}  {} claims waiting  {} frameworks",
        claims.len(),
        names.len()
    );
    let mut answer = response(state.revision(), title, status, reasons);
    answer.helps = by_reason.first().map_or_else(Vec::new, |(_, record)| {
        advice(&state, record, path.as_str())
    });
    let tickets = state.open_tickets();
    let tickets = tickets.filter(|it| it.claimant.is_some() && it.role.as_ref() == Some(&path));
    let mut findings = preemption::in_progress((&state, now), tickets);
    findings.extend(preemption::notices((&state, now), |run| run.role == path));
    preemption::add(&mut answer, findings);
    Ok(answer)
}

/// The borrowers of what a role has lent.
fn lent_to(state: &State, path: &RolePath, numbers: &ByRole) -> Vec<wire::Reason> {
    let kinds = numbers.get(path).into_iter().flatten();
    let lent = kinds.filter(|(_, numbers)| numbers.lent > 0);
    lent.filter_map(|(kind, _)| quota::holders(state, numbers, kind))
        .collect()
}

/// Explains what runs on a node, or why it gets no tasks.
pub(super) async fn node(
    handle: &Handle,
    feed: &Feed,
    id: AgentId,
) -> Result<wire::ExplainResponse, ReadError> {
    let (offered, waiting, recovering, unhealthy, obstacles, devices) = handle
        .read(move |master| {
            let leader = master.leader();
            let offered = leader.and_then(|leader| leader.book().offered_of_agent(id).cloned());
            let waiting = leader.map_or(0, |leader| leader.reasons().waiting());
            let recovering = leader.filter(|leader| leader.agent_is_recovering(id));
            let recovering = recovering.map(|leader| leader.started().at);
            let unhealthy = leader.and_then(|leader| Some(leader.agent_unhealthy(id)?.since));
            let now = master.now().at;
            let obstacles =
                master.read_state(|state| Some(obstacles(state.agent(id)?, leader?, now)));
            (
                offered.unwrap_or_default(),
                waiting,
                recovering,
                unhealthy,
                obstacles,
                leader.map(|it| it.device_report(id)).unwrap_or_default(),
            )
        })
        .await?;
    let now = present(handle).await?;
    let state = handle.state();
    let Some(agent) = state.agent(id) else {
        let name = feed
            .node_name(id)
            .map_or_else(|| id.to_string(), |name| name.to_string());
        return Err(ReadError::not_found("node", &name));
    };
    let name = &agent.node_name;
    let (status, since) = match (recovering, unhealthy, rows::state_name(&state, agent)) {
        (Some(since), ..) => ("recovering", since),
        (None, Some(since), "ready") => ("unhealthy", since),
        (None, _, status) => (status, rows::since(agent)),
    };
    let elapsed = now.since(since).rough();
    let mut reasons = obstacles.unwrap_or_default();
    reasons.extend(overcommitted(&state, agent));
    let free = state.free(id).cloned().unwrap_or_default();
    if reasons.is_empty() {
        reasons.push(placement(&free, &offered, waiting));
    }
    let total = &agent.inventory.total;
    let granted = state.granted(id).cloned().unwrap_or_default();
    let text = format!(
        "{} tasks hold {} of {} cpu and {} of {} memory",
        state.runs_on(id).count(),
        granted.cpu,
        total.cpu,
        granted.memory,
        total.memory
    );
    reasons.push(reason("OK", "launch", text));
    // A device that a pod holds without a grant is unhealthy only so that it is not offered.
    let is_in_use = |it: &Device| {
        it.attributes
            .contains_key(mete_proto::kubelet::devices::HOLDER)
    };
    let mut lacking = unhealthy_devices(agent, |it| !is_in_use(it));
    lacking.extend(devices.problems);
    let has_device_problem = !lacking.is_empty();
    let lacking = lacking.into_iter().chain(devices.withheld);
    reasons.extend(lacking.map(|text| reason(Code::DeviceShort.as_str(), "node", text)));
    let title = format!("{name}  {status}  {elapsed}");
    let mut answer = response(state.revision(), title, status, reasons);
    answer
        .helps
        .push(if agent.condition == AgentCondition::Unreachable {
            let text =
                "run mete agent check there and restart its agent, or remove the node permanently";
            help("admin", text, format!("mete node rm {}", quote(&name)))
        } else if agent.deactivation().is_some() {
            let text = "allow new tasks on the node";
            help(
                "admin",
                text,
                format!("mete node reactivate {}", quote(&name)),
            )
        } else if unhealthy.is_some() || has_device_problem {
            help(
                "admin",
                "fix the problem on the node, which then recovers by itself",
                "mete agent check",
            )
        } else {
            help(
                "wait",
                "list the node's tasks",
                format!("mete task list --node {}", quote(&name)),
            )
        });
    Ok(answer)
}

/// One sentence for each fault of the selected devices.
fn unhealthy_devices(agent: &Agent, is_selected: impl Fn(&Device) -> bool) -> Vec<String> {
    let mut by_fault = BTreeMap::<_, Vec<&Device>>::new();
    let devices = agent.inventory.devices.iter();
    for device in devices.filter(|it| !it.healthy && is_selected(it)) {
        by_fault
            .entry(device.attributes.get("fault"))
            .or_default()
            .push(device);
    }
    let sentences = by_fault.into_iter().map(|(fault, devices)| {
        let subject = match devices[..] {
            [only] => format!("device {} is", only.id),
            _ => format!("{} devices are", devices.len()),
        };
        let fault = fault.map(|it| format!(": {it}")).unwrap_or_default();
        format!("{subject} unhealthy and not offered{fault}")
    });
    sentences.collect()
}

/// Every reason why a node gets no new tasks.
fn obstacles(agent: &Agent, leader: &LeaderTerm, now: Timestamp) -> Vec<wire::Reason> {
    let mut all = Vec::from_iter(not_ready(agent, leader.agent_is_recovering(agent.id), now));
    if let Some(unhealthy) = leader.agent_unhealthy(agent.id) {
        let text = format!("unhealthy: {}", unhealthy.problems.join("; "));
        all.push(wire::Reason {
            since_ms: unhealthy.since.0,
            ..reason(Code::NotReady.as_str(), "node", text)
        });
    } else if all.is_empty() && !leader.agent_is_connected(agent.id) {
        all.push(reason(
            Code::NotReady.as_str(),
            "node",
            "its agent is not connected",
        ));
    }
    all
}

/// Names the first few nodes that get no new tasks or have unhealthy devices, with the reasons.
pub(super) fn unavailable_nodes(
    state: &State,
    leader: &LeaderTerm,
    claim: &mete_model::Claim,
    now: Timestamp,
) -> Vec<wire::Reason> {
    let (view, shape, terms) = (leader.view(), &claim.shape, &claim.terms);
    let listed = state.agents().flat_map(|agent| {
        let useful = recoverable(view, shape, terms, agent.id);
        let devices = unhealthy_devices(agent, |it| useful.iter().any(|share| share.id == it.id));
        let devices = devices.into_iter();
        obstacles(agent, leader, now)
            .into_iter()
            .chain(devices.map(|text| reason(Code::DeviceShort.as_str(), "node", text)))
            .filter(move |_| tasks_when_repaired(view, shape, terms, agent.id) > 0)
            .map(|it| wire::Reason {
                detail: format!("node {}: {}", agent.node_name, it.detail),
                ..it
            })
    });
    listed.take(MAX_NAMED_NODES).collect()
}

/// Why nothing is offered from a node that is not ready.
fn not_ready(agent: &Agent, recovering: bool, now: Timestamp) -> Option<wire::Reason> {
    if recovering {
        let text = "its agent has not reconnected since this leader was elected";
        return Some(reason(Code::NotReady.as_str(), "node", text));
    }
    if agent.condition == AgentCondition::Ready {
        let drained = agent
            .drain()
            .map(|drain| drained(drain, &agent.node_name, now));
        return drained.or_else(|| agent.deactivation().map(|why| deactivated(why, now)));
    }
    let elapsed = now.since(agent.since).rough();
    let status = condition(agent.condition);
    let text = format!("{status} for {elapsed}: its resources are not offered");
    let mut entry = reason(Code::NotReady.as_str(), "node", text);
    entry.since_ms = agent.since.0;
    Some(entry)
}

fn drained(drain: &Drain, node: &str, now: Timestamp) -> wire::Reason {
    let rest = if drain.is_by_calendar() {
        " until it ends, unless it is for them; see `mete calendar list`".to_owned()
    } else if drain.is_cordon() {
        format!(" until `kubectl uncordon {node}`")
    } else {
        format!(" until `mete node drain {node} --cancel`")
    };
    let left = drain.deadline.since(now);
    let rest = match drain.has_deadline() && !drain.is_by_calendar() && left.0 > 0 {
        true => format!("{rest}; any that still run are evicted in {}", left.rough()),
        false => rest,
    };
    let text = format!("drained by {}: no new tasks start there{rest}", drain.actor);
    let mut entry = reason(Code::AgentDraining.as_str(), "node", text);
    entry.since_ms = drain.since.0;
    entry
}

fn deactivated(why: &Deactivation, now: Timestamp) -> wire::Reason {
    let until = match why.until {
        Some(until) => format!("for another {}", until.since(now).rough()),
        None => "until it is reactivated".to_owned(),
    };
    let text = format!("{why}. No new tasks start there {until}; running tasks continue");
    let mut entry = reason(Code::NotReady.as_str(), "node", text);
    entry.since_ms = why.since.0;
    entry
}

/// Tasks hold more than the node has.
fn overcommitted(state: &State, agent: &Agent) -> Option<wire::Reason> {
    let excess = rows::overcommitted(state, agent)?;
    let code = match agent.inventory.total.shortage(state.granted(agent.id)?)? {
        Shortage::Cpu { .. } => Code::CpuShort,
        Shortage::Memory { .. } => Code::MemoryShort,
        Shortage::Disk { .. } => Code::DiskShort,
        Shortage::Cores(_) => Code::CoresShort,
        Shortage::Device { .. } | Shortage::Counter(_) => Code::DeviceShort,
        Shortage::Local { of, .. } if of.page.is_some() => Code::PagesShort,
        Shortage::Local { .. } => Code::MemoryShort,
    };
    let devices = excess
        .devices
        .iter()
        .map(|share| format!("device {}", share.id));
    let amounts = [
        (!excess.cpu.is_zero()).then(|| format!("{} cpu", excess.cpu)),
        (excess.memory.0 > 0).then(|| format!("{} memory", excess.memory)),
        (excess.disk.0 > 0).then(|| format!("{} disk", excess.disk)),
        (!excess.cores.is_empty()).then(|| format!("cores {}", excess.cores)),
    ];
    let amounts: Vec<String> = amounts.into_iter().flatten().chain(devices).collect();
    let text = format!(
        "the node shrank or its kubelet added pods, and its tasks hold {} that it no longer has: \
         these resources are not offered until enough tasks end",
        amounts.join(", ")
    );
    Some(reason(code.as_str(), "node", text))
}

fn placement(free: &Resources, offered: &Resources, waiting: usize) -> wire::Reason {
    let mut left = free.clone();
    left.saturating_subtract(offered);
    if left.is_zero() && !offered.is_zero() {
        let text = format!("all free resources are in open offers: {} cpu", offered.cpu);
        return reason(Code::Offered.as_str(), "offer", text);
    }
    if left.cpu.is_zero() {
        return reason(Code::CpuShort.as_str(), "node", "no cpu is free");
    }
    if waiting == 0 {
        let text = format!(
            "{} cpu and {} memory are free, and no claim is waiting",
            left.cpu, left.memory
        );
        return reason(Code::NothingWaits.as_str(), "placement", text);
    }
    let text = format!(
        "{} cpu and {} memory are free; {waiting} waiting claims do not fit or declined them",
        left.cpu, left.memory
    );
    reason(Code::NoShape.as_str(), "placement", text)
}
