//! Explains why a claim or a job waits. A job is the set of claims with the same `job` label.

use mete_allocator::explain::{Explanation, ahead, explain};
use mete_allocator::gpu_room::wanted_gpus;
use mete_allocator::usage::{Precedence, role_ahead};
use mete_allocator::{Reservation, Short};
use mete_common::shell::quote;
use mete_model::{
    AgentId, Claim, ClaimId, Code, FrameworkId, RolePath, Span, TaskPhase, Timestamp,
};
use mete_proto::explain::v1 as wire;
use mete_state::{ClaimRecord, Run, State};

use super::others::unavailable_nodes;
use super::preemption::{self, Finding};
use super::{
    constraints, detail_of, fair_share, help, helps, layer, no_reclaim_helps, overhead, present,
    quota, reason, reason_message, response, task,
};
use crate::admin::ReadError;
use crate::admin::list::each_run;
use crate::admin::reason_text::tasks;
use crate::admin::rows::framework_name;
use crate::admin::what_if::WhatIf;
use crate::handle::Handle;
use crate::leader::LeaderTerm;
use crate::leader::numbers::ByRole;
use crate::leader::offers::reasons::Record;
use crate::preemption_text;

/// The label that says which job a claim or task belongs to.
const JOB: &str = "job";

/// Claims of one job that are explained.
const MAX_CLAIMS: usize = 50;

/// Maximum number of earlier reasons shown.
const MAX_EARLIER_REASONS: usize = 3;

/// For this long after a reason has arisen, the scheduler may not have considered the claim.
const PLANNING_DELAY: Span = Span::seconds(3);

/// The leader's in-memory details of a claim.
pub(in crate::admin) struct ClaimDetails {
    record: Option<Record>,
    earlier: Vec<Record>,
    offered: u32,
    explanation: Option<Explanation>,
    /// How free GPUs and the room for them bear on the claim.
    gpu_room: Option<String>,
    connected: bool,
    /// Why the leader has stopped all offers, if it has.
    stop_reason: Option<String>,
    /// The numbers of all roles, if the reason involves the quota.
    numbers: ByRole,
    /// The claim's position in its role's queue, and the queue's length.
    position: Option<(usize, usize)>,
    /// An earlier claim of its queue that waits for the same nodes.
    ahead: Option<ClaimId>,
    /// The running claim of its role for whose sake it waits.
    protected: Option<ClaimId>,
    /// A role to which free room is lent first.
    role_ahead: Option<(RolePath, Precedence)>,
    /// The claim's backfill reservation, unless the claim ahead may take that capacity.
    shadow: Option<Reservation>,
    /// The preemption that the leader is about to begin for it.
    pub forecast: Option<Finding>,
    /// Why some nodes get no new tasks.
    unavailable: Vec<wire::Reason>,
    /// The nodes out of service that could run it, if its role's guarantee has room for it.
    shortage: Option<String>,
}

impl ClaimDetails {
    /// The dominant reason, with the shortage.
    fn reason(&self) -> (Code, Option<Short>) {
        match (&self.record, &self.explanation) {
            (Some(record), _) => (record.reason, record.short.clone()),
            (None, Some(explanation)) => (explanation.reason, explanation.short.clone()),
            (None, None) => (Code::NotDecided, None),
        }
    }

    /// Whether preemption could start the claim's tasks.
    pub(in crate::admin) fn may_preempt(&self) -> bool {
        preemption::may_resolve(self.reason().0)
    }

    /// The first reason of the claim's explanation, and what would help.
    pub(in crate::admin) fn main_reason(self, state: &State, record: &ClaimRecord) -> Finding {
        let answer = build_response(
            (state, state.clock()),
            record,
            String::new(),
            Some(self),
            true,
        );
        let reason = answer.reasons.into_iter().next().unwrap_or_default();
        (
            wire::Reason {
                since_ms: 0,
                ..reason
            },
            answer.helps,
        )
    }

    /// With `nodes`, every node is checked even if the last round's reason says enough.
    pub(in crate::admin) fn of(
        leader: &LeaderTerm,
        (state, now): (&State, Timestamp),
        framework: FrameworkId,
        claim: &ClaimId,
        nodes: bool,
    ) -> Self {
        let (view, record) = (
            leader.view(),
            leader.reasons().get(framework, claim).cloned(),
        );
        let concerns_gpus = !view.placement().keep_per_gpu.is_zero()
            || view
                .claim(framework, claim)
                .is_some_and(|it| wanted_gpus(&it.shape) > 0);
        let needs_nodes = |it: &Record| constraints::may_cause(it.reason, it.short.as_ref());
        let gpu_room =
            concerns_gpus.then(|| constraints::gpu_room(&explain(view, framework, claim)?));
        let explanation = (nodes || record.as_ref().is_none_or(needs_nodes))
            .then(|| explain(view, framework, claim))
            .flatten();
        let code = record.as_ref().map_or(Code::NotDecided, |it| it.reason);
        let competes = |other: &ClaimId| {
            let record = leader.reasons().get(framework, other);
            record.is_some_and(|it| waits_for_capacity(it.reason) || it.reason == Code::Offered)
        };
        let ahead = waits_for_capacity(code)
            .then(|| ahead(view, framework, claim, competes))
            .flatten();
        let is_overtaken = ahead
            .as_ref()
            .is_some_and(|it| view.reservation(framework, it).is_none());
        Self {
            shortage: (state.claim(framework, claim))
                .filter(|_| waits_for_capacity(code))
                .and_then(|it| quota::shortage(state, leader, &it.claim)),
            gpu_room: gpu_room.flatten(),
            unavailable: (state.claim(framework, claim))
                .filter(|_| code == Code::NoAgents || explanation.is_some())
                .map(|it| unavailable_nodes(state, leader, &it.claim, now))
                .unwrap_or_default(),
            numbers: quota::numbers(state, leader, code),
            earlier: leader
                .reasons()
                .earlier(framework, claim)
                .take(MAX_EARLIER_REASONS)
                .cloned()
                .collect(),
            position: view.position(framework, claim),
            ahead,
            protected: (record.as_ref().and_then(|it| it.behind.clone()))
                .filter(|it| view.holds_back_while_running(it))
                .map(|it| it.1),
            role_ahead: waits_for_capacity(code)
                .then(|| role_ahead(view, framework, claim).map(|(role, why)| (role.clone(), why)))
                .flatten(),
            shadow: view
                .reservation(framework, claim)
                .filter(|_| !is_overtaken)
                .cloned(),
            offered: leader.book().slots_of(framework, claim),
            connected: leader.framework_is_connected(framework),
            stop_reason: None,
            record,
            explanation,
            forecast: None,
        }
    }
}

/// Whether a claim with this reason can use capacity as soon as it is freed.
fn waits_for_capacity(code: Code) -> bool {
    matches!(
        code,
        Code::NoCapacity | Code::NoShape | Code::FairWait | Code::QuotaBorrowExhausted
    )
}

/// Explains one claim.
pub(super) async fn one(
    handle: &Handle,
    what_if: &WhatIf,
    framework: FrameworkId,
    claim: ClaimId,
    nodes: bool,
) -> Result<wire::ExplainResponse, ReadError> {
    let mut answer = waiting(handle, what_if, framework, claim.clone(), nodes).await?;
    let now = present(handle).await?;
    let is_own = |run: &Run| run.framework == framework && run.claim.as_ref() == Some(&claim);
    preemption::add(
        &mut answer,
        preemption::notices((&handle.state(), now), is_own),
    );
    Ok(answer)
}

/// Explains the tasks of a claim that have not been launched.
async fn waiting(
    handle: &Handle,
    what_if: &WhatIf,
    framework: FrameworkId,
    claim: ClaimId,
    nodes: bool,
) -> Result<wire::ExplainResponse, ReadError> {
    let id = claim.clone();
    let details = handle.read(move |master| {
        let (leader, now) = (master.leader()?, master.now().at);
        let mut details = master
            .read_state(|state| ClaimDetails::of(leader, (state, now), framework, &id, nodes));
        if leader.are_offers_stopped() {
            details.stop_reason = master.state_warnings().into_iter().next();
        }
        Some(details)
    });
    let mut details = details.await?;
    let now = present(handle).await?;
    if let Some(details) = &mut details
        && details.may_preempt()
        && (details.record.as_ref()).is_none_or(|it| now.since(it.since) < PLANNING_DELAY)
    {
        details.forecast = what_if.next_preemption(framework, &claim).await;
    }
    let state = handle.state();
    let Some(record) = state.claim(framework, &claim) else {
        return Err(ReadError::not_found("claim", claim.as_str()));
    };
    let name = framework_name(&state, framework);
    let title = title(&format!("{name}/{claim}"), record, now);
    let lack = details
        .as_ref()
        .map(|it| it.reason().0)
        .filter(|it| waits_for_capacity(*it));
    let mut answer = build_response((&state, now), record, title, details, nodes);
    answer
        .reasons
        .extend(lack.and_then(|code| held_room(&state, record, code)));
    Ok(answer)
}

/// Names an idle node that would fit a claim's task, if it were not held for suspended tasks.
fn held_room(state: &State, record: &ClaimRecord, code: Code) -> Option<wire::Reason> {
    let fits = |agent: &mete_model::AgentId| {
        (state.available(*agent))
            .is_some_and(|it| mete_model::fit_on(&record.claim.shape, &it, None).is_ok())
    };
    let node = &state
        .agent(state.agents_with_suspended().find(fits)?)?
        .node_name;
    let text = format!("the idle room on {node} is held for a suspended task, which resumes first");
    Some(reason(code.as_str(), "node", text))
}

fn title(name: &str, record: &ClaimRecord, now: Timestamp) -> String {
    let age = now.since(record.submitted).rough();
    let (waiting, all) = (record.remaining(), record.claim.count);
    format!(
        "{name}  {waiting} of {all} waiting  {age}  role {}",
        record.claim.role
    )
}

/// The answer for one claim.
fn build_response(
    (state, now): (&State, Timestamp),
    record: &ClaimRecord,
    title: String,
    details: Option<ClaimDetails>,
    nodes: bool,
) -> wire::ExplainResponse {
    let role = record.claim.role.as_str();
    let name = framework_name(state, record.framework);
    if record.remaining() == 0 {
        let text =
            "every task that the framework has asked for so far has been launched".to_owned();
        let reasons = vec![reason(Code::NothingWaits.as_str(), "placement", text)];
        return response(state.revision(), title, "running", reasons);
    }
    let Some(details) = details else {
        return response(state.revision(), title, "waiting", Vec::new());
    };
    if let Some(decided) = &details.record
        && let Some(excess) = &decided.cap
    {
        let (mut first, helps) = super::of_cap(excess);
        first.since_ms = decided.since.0;
        let mut answer = response(state.revision(), title, "waiting", vec![first]);
        answer.helps = helps;
        return answer;
    }
    let explanation = details.explanation.as_ref();
    let (code, short) = details.reason();
    let mut first = match &details.record {
        Some(record) => reason(code.as_str(), layer(code), detail_of(record)),
        None => reason(
            code.as_str(),
            layer(code),
            reason_message(code, short.as_ref(), None),
        ),
    };
    if let Some(earlier) = &details.protected {
        first.detail = format!(
            "the free capacity is left to other owners, who would otherwise preempt {earlier}, an \
             earlier job of its role"
        );
    }
    if let Some(explanation) = explanation.filter(|_| constraints::may_cause(code, short.as_ref()))
    {
        first.detail = constraints::named(first.detail, &record.claim, explanation, state);
    }
    first.detail = overhead::named(first.detail, code, &record.claim, state);
    if let Some(switches) = record.claim.terms.switches()
        && short.as_ref().is_some_and(|it| it.kind == "switches")
    {
        first.detail += &format!(
            " for another {}",
            record.submitted.after(switches.wait).since(now)
        );
    }
    if let Some(text) = details
        .gpu_room
        .as_ref()
        .filter(|_| waits_for_capacity(code) && !constraints::may_cause(code, short.as_ref()))
    {
        first.detail += &format!("; {text}");
    }
    let bound = details.record.as_ref().and_then(|it| it.bound.as_ref());
    if bound.is_some()
        && code != Code::QuotaLimit
        && let Some(text) = quota::uncovered(record, &details.numbers)
    {
        first.detail += &format!("; {text}");
    }
    if let Some(ahead) = &details.ahead {
        first.detail += &format!("; {name}/{ahead} is ahead in the queue for freed capacity");
    }
    if let Some(text) = fair_share::obstacle((state, now), record, code, &details.numbers) {
        first.detail += &format!("; {text}");
    }
    if let Some((other, why)) = &details.role_ahead
        && !record.claim.terms.no_reclaim
    {
        let why = match why {
            Precedence::RoleTier => "its higher tier",
            Precedence::JobTier => "the higher tier of its job's partition or QOS",
            Precedence::Usage => "its lower recent usage",
        };
        first.detail += &format!("; role '{other}' goes first because of {why}");
    }
    first.amounts = quota::arithmetic(short.as_ref(), bound);
    if let Some(nodes) = &details.shortage {
        first.detail = format!(
            "its role's guarantee covers it, but {nodes}, and the others have no room for it"
        );
        first.amounts.clear();
    }
    first.since_ms = details.record.as_ref().map_or(0, |record| record.since.0);
    let stop_reason = details.stop_reason.iter();
    let stop_reason = stop_reason
        .map(|stop_reason| reason(Code::StateBroken.as_str(), "placement", stop_reason.clone()));
    let mut reasons: Vec<wire::Reason> = stop_reason.collect();
    // The last round's reason may be older than the tickets.
    let tickets = state.tickets_of_claim(record.framework, &record.claim.id);
    let findings = match details.forecast.clone() {
        Some(forecast) => vec![forecast],
        None => preemption::in_progress((state, now), tickets),
    };
    let (mut advice, preempts) = (
        Vec::new(),
        !findings.is_empty() && preemption::may_resolve(code),
    );
    if preempts {
        for (reason, helps) in findings {
            reasons.push(reason);
            advice.extend(helps);
        }
    } else if details.shortage.is_some() {
        advice = vec![
            help(
                "wait",
                "it starts when a node returns, or other tasks end",
                "",
            ),
            help(
                "admin",
                "bring the node back into service",
                "mete node list",
            ),
        ];
    } else if fair_share::excludes(&record.claim, code) {
        advice = no_reclaim_helps(state, role, bound);
    } else if details.ahead.is_some() && bound.is_none() {
        advice = vec![
            help("wait", "the claims ahead of it are served first", ""),
            help("change", "raise the claim's priority inside its role", ""),
        ];
    } else {
        advice = helps(state, code, (short.as_ref(), bound), &name, role);
    }
    if !preempts || code != Code::Reclaiming {
        reasons.push(first);
    }
    if let Some(decided) = &details.record {
        reasons.extend(quota::reasons(state, decided, &details.numbers));
    }
    reasons.extend(details.unavailable.iter().cloned());
    let windows = crate::admin::calendar::obstacles(state, record, now).into_iter();
    reasons.extend(windows.map(|(code, text)| reason(code.as_str(), "placement", text)));
    reasons.extend(others((state, now), record, &details, &name));
    let mut answer = response(state.revision(), title, "waiting", reasons);
    answer.helps = advice;
    // A higher tier passes the reservation.
    let is_passed = (details.role_ahead.as_ref()).is_some_and(|it| it.1 != Precedence::Usage);
    let shadow = details.shadow.as_ref().filter(|_| !preempts && !is_passed);
    answer
        .helps
        .splice(0..0, shadow.map(|it| expected(it, now)));
    let claim_name = format!("{name}/{}", record.claim.id);
    if !nodes {
        let command = format!("mete why claim {} --nodes", quote(&claim_name));
        answer
            .helps
            .push(help("change", "see why each node does not fit", command));
    }
    answer.decided_ms_ago = details
        .record
        .as_ref()
        .map_or(0, |record| now.since(record.decided).0);
    if let Some(explanation) = explanation {
        add_nodes(&mut answer, &record.claim, explanation, state);
    }
    answer
}

/// The expected start of a claim that has a backfill reservation.
fn expected(shadow: &Reservation, now: Timestamp) -> wire::Help {
    let text = match shadow.start {
        Some(start) => format!(
            "capacity is reserved for it: expected start in {} (estimated from the time limits \
             of running tasks)",
            start.since(now).rough()
        ),
        None => {
            "capacity is reserved for it: no start estimate, because running tasks have no time \
             limit"
                .to_owned()
        }
    };
    help("wait", &text, String::new())
}

/// The other layers, in order.
fn others(
    (state, now): (&State, Timestamp),
    record: &ClaimRecord,
    details: &ClaimDetails,
    name: &str,
) -> Vec<wire::Reason> {
    let mut list = Vec::new();
    let age = now.since(record.submitted).rough();
    list.push(reason(
        "OK",
        "admission",
        format!("declared {age} ago, priority {}", record.claim.priority),
    ));
    let together = state.start_together(record);
    if together > 1 {
        let text = format!("{together} tasks must start together");
        list.push(reason("OK", "admission", text));
    }
    if let Some((position, all)) = details.position {
        let text = format!("position {position} of {all} in role {}", record.claim.role);
        list.push(reason("OK", "admission", text));
    }
    let framework = state.framework(record.framework);
    let suppressed = framework
        .is_some_and(|framework| framework.settings.suppressed.contains(&record.claim.role));
    let role = &record.claim.role;
    let (code, text) = if let Some(text) = framework.and_then(crate::admin::cluster::hold_warning) {
        (Code::QueueHeld.as_str(), text)
    } else if framework.is_some_and(|it| it.suppressed_by_operator.contains(role)) {
        let text = format!("an operator has suppressed role {role} of {name}");
        (Code::FrameworkAway.as_str(), text)
    } else if suppressed {
        let text = format!("{name} has suppressed role {}", record.claim.role);
        (Code::FrameworkAway.as_str(), text)
    } else if details.connected {
        ("OK", format!("{name} is connected, not suppressed"))
    } else {
        (
            Code::FrameworkAway.as_str(),
            format!("{name} is not connected"),
        )
    };
    list.push(reason(code, "framework", text));
    if details.offered > 0 {
        let text = format!(
            "{} of its tasks are covered by open offers",
            details.offered
        );
        list.push(reason(Code::Offered.as_str(), "offer", text));
    }
    if record.launched > 0 {
        let text = format!("{} launched for this claim", record.launched);
        list.push(reason("OK", "launch", text));
    }
    for earlier in &details.earlier {
        let mut entry = reason(
            earlier.reason.as_str(),
            layer(earlier.reason),
            format!("earlier: {}", detail_of(earlier)),
        );
        entry.since_ms = earlier.since.0;
        list.push(entry);
    }
    list
}

fn add_nodes(
    answer: &mut wire::ExplainResponse,
    claim: &Claim,
    explanation: &Explanation,
    state: &State,
) {
    let name = |id: AgentId| {
        state
            .agent(id)
            .map_or_else(|| id.to_string(), |agent| agent.node_name.clone())
    };
    let mut total: usize = 0;
    for group in &explanation.groups {
        total = total.saturating_add(group.count);
        let code = group.code.map_or("FIT", Code::as_str);
        let detail = match (&group.nearest, group.code) {
            _ if group.because.is_some() => {
                let because = group.because.as_deref().unwrap_or_default();
                match constraints::meaning(because, claim, state) {
                    _ if group.code == Some(Code::Tainted) => format!("has the taint {because}"),
                    Some(meaning) => format!("excluded by {meaning}"),
                    None => format!("fails {because}"),
                }
            }
            (Some((agent, short)), _) => {
                let lack =
                    crate::admin::reason_text::unknown_topology(short).unwrap_or_else(|| {
                        let amount = |value| super::amount(&short.kind, value);
                        format!("wants {}, has {}", amount(short.want), amount(short.have))
                    });
                format!("closest is {}: {lack}", name(*agent))
            }
            (None, None) => "has room for one task now".to_owned(),
            (None, Some(code)) => node_verdict(code).to_owned(),
        };
        answer.nodes.push(wire::NodeGroup {
            code: code.to_owned(),
            detail,
            count: u32::try_from(group.count).unwrap_or(u32::MAX),
            nodes: group.samples.iter().copied().map(name).collect(),
        });
    }
    answer.nodes_total = u32::try_from(total).unwrap_or(u32::MAX);
}

fn node_verdict(code: Code) -> &'static str {
    if code == Code::NotReady {
        "unreachable, unhealthy, draining, deactivated, recovering or removed"
    } else if code == Code::NodeDeclined {
        "the framework declined this node's free resources"
    } else if code == Code::NoDevice {
        "has no such device"
    } else if code == Code::TooSmall {
        "too small even when empty"
    } else {
        "not enough free resources"
    }
}

/// Explains a job: the claims labelled with it, the one that waits longest first.
pub(super) async fn job(
    handle: &Handle,
    what_if: &WhatIf,
    name: &str,
    nodes: bool,
) -> Result<wire::ExplainResponse, ReadError> {
    let runs = runs_of(&*handle.current_copy().await?, name).await;
    let mut answer = job_claims(handle, what_if, name, &runs, nodes).await?;
    let now = present(handle).await?;
    let notices = preemption::notices((&handle.state(), now), |run| is_of_job(run, name));
    preemption::add(&mut answer, notices);
    match runs.fault {
        Some(stuck) if task::is_stuck(&stuck) || stuck.code == Code::Suspended.as_str() => {
            answer.reasons.insert(0, stuck)
        }
        fault => answer.reasons.extend(fault),
    }
    answer.reasons.extend(runs.marks.reason());
    if let Some((at, ticket)) = runs.last_preemption {
        let text = format!(
            "{} preempted so far, the last by {ticket}",
            tasks(runs.preempted)
        );
        let mut preempted = reason(Code::Evicted.as_str(), "launch", text);
        preempted.since_ms = at.0;
        answer.reasons.push(preempted);
    }
    Ok(answer)
}

async fn job_claims(
    handle: &Handle,
    what_if: &WhatIf,
    name: &str,
    runs: &JobRuns,
    nodes: bool,
) -> Result<wire::ExplainResponse, ReadError> {
    let claims = claims_of(&handle.state(), name);
    let (tasks, repeated) = (&runs.by_phase, runs.repeated);
    let Some((framework, first)) = claims.first().cloned() else {
        return without_claims(handle, name, tasks);
    };
    let mut answer = waiting(handle, what_if, framework, first, nodes).await?;
    let now = present(handle).await?;
    let state = handle.state();
    let records: Vec<&ClaimRecord> = claims
        .iter()
        .filter_map(|(framework, claim)| state.claim(*framework, claim))
        .collect();
    let waiting: u64 = records
        .iter()
        .map(|record| u64::from(record.remaining()))
        .sum();
    let all: u64 = records
        .iter()
        .map(|record| u64::from(record.claim.count))
        .sum();
    let oldest = records.iter().map(|record| record.submitted).min();
    let age = oldest.map_or(Span::ZERO, |oldest| now.since(oldest));
    let age = age.rough();
    let role = records
        .first()
        .map_or("", |record| record.claim.role.as_str());
    // Claims count launches, which is not the number of tasks once some were restarted.
    let cut_short = [TaskPhase::Failed, TaskPhase::Killed, TaskPhase::Lost];
    let no_restarts = repeated == 0 && !cut_short.iter().any(|it| tasks.contains_key(it.word()));
    let waiting = match repeated {
        0 if no_restarts => format!("{waiting} of {all} waiting"),
        0 => format!("{waiting} waiting"),
        repeated => format!("{waiting} waiting, {repeated} restarted so far"),
    };
    answer.title = format!("{name}  {waiting}  {age}  role {role}");
    if claims.len() > 1 {
        let text = format!(
            "{} claims carry this job's label; this is the oldest waiting one",
            claims.len()
        );
        answer.reasons.push(reason("OK", "admission", text));
    }
    if !tasks.is_empty() {
        answer.reasons.push(reason("OK", "launch", counted(tasks)));
    }
    Ok(answer)
}

/// Claims of a job: those that wait first, then the oldest.
fn claims_of(state: &State, job: &str) -> Vec<(FrameworkId, ClaimId)> {
    let mut found: Vec<(bool, Timestamp, FrameworkId, ClaimId)> = Vec::new();
    for framework in state.frameworks() {
        for record in state.claims(framework.id) {
            if record
                .claim
                .labels
                .get(JOB)
                .is_some_and(|label| label == job)
            {
                let served = record.remaining() == 0;
                found.push((
                    served,
                    record.submitted,
                    framework.id,
                    record.claim.id.clone(),
                ));
            }
        }
    }
    found.sort();
    found.truncate(MAX_CLAIMS);
    found
        .into_iter()
        .map(|(_, _, framework, claim)| (framework, claim))
        .collect()
}

type Counts = std::collections::BTreeMap<&'static str, u64>;

/// The runs of a job, live and in history.
#[derive(Default)]
struct JobRuns {
    by_phase: Counts,
    /// Second and later attempts.
    repeated: u64,
    preempted: usize,
    marks: super::ownership::Tally,
    /// When the last preempted run ended, and for which ticket.
    last_preemption: Option<(Timestamp, String)>,
    /// The fault of the first task that is stuck or has lost a part of its grant.
    fault: Option<wire::Reason>,
}

fn is_of_job(run: &Run, job: &str) -> bool {
    let label = run.labels.get(JOB);
    label.or_else(|| run.spec.labels.get(JOB).map(String::as_str)) == Some(job)
}

async fn runs_of(state: &State, job: &str) -> JobRuns {
    let mut runs = JobRuns::default();
    let see = |run: &Run| {
        if !is_of_job(run, job) {
            return;
        }
        let count = runs.by_phase.entry(run.shown_phase()).or_default();
        *count = count.saturating_add(1);
        runs.repeated = runs.repeated.saturating_add(u64::from(run.id.attempt > 1));
        runs.marks.add(state, run);
        runs.fault = runs.fault.take().or_else(|| task::fault(run));
        let is_preempted = run.kill.as_ref().is_some_and(|it| it.reclaimed.is_some());
        if let Some(ended) = run.ended.filter(|_| is_preempted) {
            runs.preempted = runs.preempted.saturating_add(1);
            if runs
                .last_preemption
                .as_ref()
                .is_none_or(|(at, _)| *at < ended)
            {
                runs.last_preemption = preemption_text::of_run(state, run).map(|it| (ended, it));
            }
        }
    };
    each_run(state, see).await;
    runs
}

fn counted(tasks: &Counts) -> String {
    let parts: Vec<String> = tasks
        .iter()
        .map(|(phase, count)| format!("{count} {phase}"))
        .collect();
    format!("tasks: {}", parts.join(", "))
}

fn without_claims(
    handle: &Handle,
    name: &str,
    tasks: &Counts,
) -> Result<wire::ExplainResponse, ReadError> {
    if tasks.is_empty() {
        return Err(ReadError::not_found("job with claims or tasks", name));
    }
    let live = ["staging", "starting", "running", "suspended", "finishing"];
    let state = if live.iter().any(|phase| tasks.contains_key(phase)) {
        "running"
    } else {
        "ended"
    };
    let reasons = vec![
        reason(
            Code::NothingWaits.as_str(),
            "placement",
            "the job has no waiting tasks",
        ),
        reason("OK", "launch", counted(tasks)),
    ];
    let title = format!("{name}  {state}");
    let mut answer = response(handle.state().revision(), title, state, reasons);
    let command = format!("mete task list --label job={}", quote(&name));
    answer.helps.push(help("wait", "see its tasks", command));
    Ok(answer)
}
