//! Decodes and validates framework requests. Every invalid field is reported.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use mete_model::quota::TicketId;
use mete_model::task::NODE_OVERHEAD;
use mete_model::{Counters, Resources, RunId, Span};
use mete_proto::convert::migrate::RESERVED_LABELS;
use mete_proto::convert::{
    At, Faults, check_framework_name, read_agent, read_claim_id, read_claims, read_cost,
    read_framework, read_labels, read_offer_id, read_resources, read_role, read_roles, read_run,
    read_size, read_span, read_submitted_spec, read_text, whole,
};
use mete_proto::framework::v1 as wire;
use mete_proto::types::v1 as types;
use mete_state::command::{FrameworkSettings, StoreDelete, StorePut};
use mete_state::limits::{ITEMS_OF_A_CALL, TASKS_OF_A_LAUNCH};
use mete_state::{AnswerKind, Caller};

use crate::event::SubscribeRequest;
use crate::leader::offers::accept::MAX_OFFERS_PER_ACCEPT;
use crate::request::{Accept, AcceptLaunch, FrameworkAction, Grant, Refuse};

/// The default failover timeout.
pub(super) const FAILOVER_TIMEOUT: Span = Span::days(7);

/// Maximum length of a reason.
const MAX_REASON_LEN: usize = 4096;

/// Distinct specs in one accept.
const MAX_SPECS: usize = TASKS_OF_A_LAUNCH;

pub(super) fn header(header: Option<wire::CallHeader>, faults: &mut Faults) -> Option<Caller> {
    let at = At::root("header");
    let Some(header) = header else {
        faults.add(at, "must be given");
        return None;
    };
    let framework = read_framework(&header.framework_id, at.field("framework_id"), faults);
    if header.incarnation == 0 {
        faults.add(
            at.field("incarnation"),
            "must not be 0: use the value from Subscribed",
        );
    }
    Some(Caller {
        framework: framework?,
        incarnation: header.incarnation,
        call: header.call,
        answered: header.answered,
    })
}

pub(super) fn subscribe(
    request: wire::SubscribeRequest,
    principal: String,
) -> Result<SubscribeRequest, Faults> {
    whole(|faults| {
        let failover_timeout = match (request.ephemeral, request.failover_timeout_ms) {
            (true, None | Some(0)) => Some(Span::ZERO),
            (true, Some(_)) => {
                let fault =
                    "must not be set for an ephemeral framework, which ends with its last stream";
                faults.add(At::root("failover_timeout_ms"), fault);
                None
            }
            (false, None) => Some(FAILOVER_TIMEOUT),
            (false, Some(timeout)) => read_timeout(timeout, faults),
        };
        let settings = settings(
            Settings {
                roles: &request.roles,
                suppressed: &request.suppressed_roles,
                failover_timeout,
                plain_offers: request.plain_offers,
                labels: request.labels,
                service_address: request.service_address,
            },
            faults,
        );
        check_framework_name(&request.name, At::root("name"), faults);
        Some(SubscribeRequest {
            principal,
            name: request.name,
            incarnation: request.incarnation,
            resume_revision: request.resume_revision,
            describe_slots: request.describe_slots,
            settings: settings?,
        })
    })
}

/// A zero timeout would tear the framework down at its first disconnect, so it needs `ephemeral`.
fn read_timeout(timeout: u64, faults: &mut Faults) -> Option<Span> {
    if timeout == 0 {
        let fault = "must not be 0: set ephemeral to end the tasks with the last stream";
        faults.add(At::root("failover_timeout_ms"), fault);
        return None;
    }
    Some(Span(timeout))
}

struct Settings<'a> {
    roles: &'a [String],
    suppressed: &'a [String],
    failover_timeout: Option<Span>,
    plain_offers: bool,
    labels: BTreeMap<String, String>,
    service_address: String,
}

fn settings(input: Settings<'_>, faults: &mut Faults) -> Option<FrameworkSettings> {
    let roles = read_roles(input.roles, At::root("roles"), faults);
    if input.roles.is_empty() {
        faults.add(At::root("roles"), "at least one role is needed");
    }
    let suppressed = read_roles(input.suppressed, At::root("suppressed_roles"), faults);
    let labels = read_labels(input.labels, At::root("labels"), faults);
    let address = read_text(
        input.service_address,
        512,
        At::root("service_address"),
        faults,
    );
    Some(FrameworkSettings {
        roles: roles?,
        suppressed: suppressed?,
        failover_timeout: input.failover_timeout,
        plain_offers: input.plain_offers,
        labels: labels?,
        service_address: address?,
    })
}

pub(super) fn update_framework(
    request: wire::UpdateFrameworkRequest,
    faults: &mut Faults,
) -> Option<FrameworkAction> {
    let failover_timeout = match request.failover_timeout_ms {
        None => Some(FAILOVER_TIMEOUT),
        Some(timeout) => read_timeout(timeout, faults),
    };
    let settings = settings(
        Settings {
            roles: &request.roles,
            suppressed: &request.suppressed_roles,
            failover_timeout,
            plain_offers: request.plain_offers,
            labels: request.labels,
            service_address: request.service_address,
        },
        faults,
    )?;
    Some(FrameworkAction::UpdateFramework { settings })
}

pub(super) fn update_demand(
    request: wire::UpdateDemandRequest,
    faults: &mut Faults,
) -> Option<FrameworkAction> {
    let upsert = read_claims(request.upsert, At::root("upsert"), faults);
    let list = At::root("remove");
    let mut remove = Vec::with_capacity(request.remove.len());
    for (index, id) in request.remove.iter().enumerate() {
        remove.extend(read_claim_id(id, list.index(index), faults));
    }
    Some(FrameworkAction::UpdateDemand {
        version: request.version,
        upsert: upsert?,
        remove,
    })
}

pub(super) fn accept(request: wire::AcceptRequest, faults: &mut Faults) -> Option<FrameworkAction> {
    let offers = offers(&request.offers, faults);
    let launches = launches(request.launches, request.specs, faults);
    let mode = mode(request.mode, faults);
    let reason = read_text(
        request.unused_reason,
        MAX_REASON_LEN,
        At::root("unused_reason"),
        faults,
    );
    Some(FrameworkAction::Accept(Accept {
        offers: offers?,
        launches: launches?,
        each_alone: mode == wire::AcceptMode::Each,
        unused_reason: reason?,
        unused_refuse: request
            .unused_refuse
            .map(|refuse| Refuse::from_milliseconds(refuse.duration_ms)),
    }))
}

fn mode(mode: i32, faults: &mut Faults) -> wire::AcceptMode {
    wire::AcceptMode::try_from(mode).unwrap_or_else(|_| {
        let fault = format_args!("{mode} is not an accept mode: expected 1 or 2");
        faults.add(At::root("mode"), fault);
        wire::AcceptMode::Unspecified
    })
}

pub(super) fn grant(request: wire::GrantRequest, faults: &mut Faults) -> Option<FrameworkAction> {
    let role = read_role(&request.role, At::root("role"), faults);
    let launches = launches(request.launches, request.specs, faults);
    let each_alone = mode(request.mode, faults) == wire::AcceptMode::Each;
    let list = At::root("launches");
    if launches.as_ref().is_some_and(Vec::is_empty) {
        faults.add(list, "at least one is needed");
    }
    let mut agents = BTreeSet::new();
    for (index, launch) in launches.iter().flatten().enumerate() {
        if launch.agent.is_none() {
            let fault = "must be given: a direct grant names the agent of each task";
            faults.add(list.index(index).field("agent_id"), fault);
        }
        agents.extend(launch.agent);
    }
    if each_alone && agents.len() > 1 {
        let fault = "a grant on several agents is all or nothing; leave the mode out, or send one grant \
             per agent";
        faults.add(At::root("mode"), fault);
    }
    let list = At::root("topology_epochs");
    let mut topology_epochs = BTreeMap::new();
    for (agent, epoch) in request.topology_epochs {
        let agent = read_agent(&agent, list.key(&agent), faults);
        topology_epochs.extend(agent.map(|agent| (agent, epoch)));
    }
    Some(FrameworkAction::Grant(Grant {
        role: role?,
        launches: launches?,
        each_alone,
        topology_epochs,
    }))
}

fn launches(
    launches: Vec<wire::Launch>,
    specs: Vec<types::TaskSpec>,
    faults: &mut Faults,
) -> Option<Vec<AcceptLaunch>> {
    if launches.len() > TASKS_OF_A_LAUNCH {
        too_many("launches", launches.len(), TASKS_OF_A_LAUNCH, faults);
        return None;
    }
    if specs.len() > MAX_SPECS {
        too_many("specs", specs.len(), MAX_SPECS, faults);
        return None;
    }
    let list = At::root("specs");
    let overhead = Vec::from_iter(
        specs
            .iter()
            .map(|it| it.details.as_ref()?.node_overhead.clone()),
    );
    let specs: Vec<Option<Arc<mete_model::TaskSpec>>> = specs
        .into_iter()
        .enumerate()
        .map(|(index, spec)| read_submitted_spec(spec, list.index(index), faults).map(Arc::new))
        .collect();
    let list = At::root("launches");
    let mut read = Vec::with_capacity(launches.len());
    for (index, mut one) in launches.into_iter().enumerate() {
        if let Some(Some(kind)) = overhead.get(one.spec as usize) {
            one.labels.insert(NODE_OVERHEAD.to_owned(), kind.clone());
        }
        read.extend(launch(one, &specs, list.index(index), faults));
    }
    Some(read)
}

/// Reads one launch; `specs` are those of the accept, as far as they can be read.
fn launch(
    launch: wire::Launch,
    specs: &[Option<Arc<mete_model::TaskSpec>>],
    at: At<'_>,
    faults: &mut Faults,
) -> Option<AcceptLaunch> {
    let run = read_run(launch.run, at.field("run"), faults);
    let claim = match launch.claim.as_str() {
        "" => Some(None),
        claim => read_claim_id(claim, at.field("claim"), faults).map(Some),
    };
    let agent = match launch.agent_id.as_str() {
        "" => Some(None),
        agent => read_agent(agent, at.field("agent_id"), faults).map(Some),
    };
    let resources = read_resources(launch.resources, at.field("resources"), faults);
    // Device counters come from the agent's inventory, not from the caller.
    let resources = resources.map(|resources| Resources {
        counters: Counters::NONE,
        ..resources
    });
    let position = usize::try_from(launch.spec).ok();
    let spec = position.and_then(|at| specs.get(at));
    if spec.is_none() {
        let (position, specs) = (launch.spec, specs.len());
        let fault = format_args!("index {position} is out of range for {specs} specs");
        faults.add(at.field("spec"), fault);
    }
    let environment = read_labels(launch.environment, at.field("environment"), faults);
    let mut labels = launch.labels;
    labels.retain(|name, _| !RESERVED_LABELS.contains(&name.as_str()));
    let labels = read_labels(labels, at.field("labels"), faults);
    let replaces = match launch.replaces {
        None => Some(None),
        old @ Some(_) => read_run(old, at.field("replaces"), faults).map(Some),
    };
    Some(AcceptLaunch {
        run: run?,
        claim: claim?,
        agent: agent?,
        resources: resources?,
        spec: Arc::clone(spec?.as_ref()?),
        environment: environment?,
        labels: labels?,
        replaces: replaces?,
    })
}

fn offers(offers: &[types::OfferId], faults: &mut Faults) -> Option<Vec<mete_model::OfferId>> {
    if offers.is_empty() || offers.len() > MAX_OFFERS_PER_ACCEPT {
        let fault = format_args!(
            "has {} items, but must have 1 to {MAX_OFFERS_PER_ACCEPT}",
            offers.len()
        );
        faults.add(At::root("offers"), fault);
        return None;
    }
    let list = At::root("offers");
    let mut read = Vec::with_capacity(offers.len());
    for (index, id) in offers.iter().enumerate() {
        read.extend(read_offer_id(*id, list.index(index), faults));
    }
    Some(read)
}

pub(super) fn decline(
    request: wire::DeclineRequest,
    faults: &mut Faults,
) -> Option<FrameworkAction> {
    let offers = offers(&request.offers, faults);
    let reason = read_text(request.reason, MAX_REASON_LEN, At::root("reason"), faults);
    let refuse = request.refuse.map_or(Refuse::UntilDemandChanges, |refuse| {
        Refuse::from_milliseconds(refuse.duration_ms)
    });
    Some(FrameworkAction::Decline {
        offers: offers?,
        reason: reason?,
        refuse,
    })
}

pub(super) fn suppress(
    roles: &[String],
    suppressed: bool,
    faults: &mut Faults,
) -> Option<FrameworkAction> {
    let list = At::root("roles");
    if roles.len() > mete_state::limits::ROLES_OF_A_FRAMEWORK {
        too_many(
            "roles",
            roles.len(),
            mete_state::limits::ROLES_OF_A_FRAMEWORK,
            faults,
        );
        return None;
    }
    let mut read = Vec::with_capacity(roles.len());
    for (index, role) in roles.iter().enumerate() {
        read.extend(read_role(role, list.index(index), faults));
    }
    Some(FrameworkAction::Suppress {
        roles: read,
        suppressed,
    })
}

pub(super) fn kill(request: wire::KillRequest, faults: &mut Faults) -> Option<FrameworkAction> {
    let runs = runs(request.runs, faults);
    let reason = read_text(request.reason, MAX_REASON_LEN, At::root("reason"), faults);
    Some(FrameworkAction::Kill {
        runs: runs?,
        grace: request.grace_ms.map(Span),
        reason: reason?,
    })
}

pub(super) fn record_time_limit(
    request: wire::RecordTimeLimitRequest,
    faults: &mut Faults,
) -> Option<FrameworkAction> {
    let runs = runs(request.runs, faults);
    let limit = read_span(request.time_limit_ms, At::root("time_limit_ms"), faults);
    let mut grants_rights = RESERVED_LABELS.into_iter().chain([NODE_OVERHEAD]);
    if let Some(name) = grants_rights.find(|it| request.labels.contains_key(*it)) {
        faults.add(At::root("labels").key(name), "cannot be changed");
        return None;
    }
    let labels = read_labels(request.labels, At::root("labels"), faults);
    Some(FrameworkAction::RecordTimeLimit {
        runs: runs?,
        limit: limit?,
        labels: labels?,
    })
}

pub(super) fn set_preemption_cost(
    request: wire::SetPreemptionCostRequest,
    faults: &mut Faults,
) -> Option<FrameworkAction> {
    let runs = runs(request.runs, faults);
    let cost = read_cost(request.cost, At::root("cost"), faults);
    Some(FrameworkAction::SetPreemptionCost {
        runs: runs?,
        cost: cost?,
    })
}

pub(super) fn resize(request: wire::ResizeRequest, faults: &mut Faults) -> Option<FrameworkAction> {
    let run = read_run(request.run, At::root("run"), faults);
    let mut size = read_size(request.size, At::root("size"), faults)?;
    // Device counters come from the agent's inventory, not from the caller.
    size.resources.counters = Counters::NONE;
    Some(FrameworkAction::Resize {
        run: run?,
        size: Box::new(size),
    })
}

pub(super) fn answer_reclaim(
    request: wire::AnswerReclaimRequest,
    faults: &mut Faults,
) -> Option<FrameworkAction> {
    use wire::answer_reclaim_request::Answer;
    let ticket = request.ticket.parse::<TicketId>();
    let ticket = ticket.map_err(|bad| faults.add(At::root("ticket"), bad));
    let answer = match request.answer {
        None => AnswerKind::Accept(Vec::new()),
        Some(Answer::Accept(accept)) => AnswerKind::Accept(runs(accept.runs, faults)?),
        Some(Answer::Counter(counter)) => {
            if counter.agent_ids.len() > ITEMS_OF_A_CALL {
                too_many("counter", counter.agent_ids.len(), ITEMS_OF_A_CALL, faults);
                return None;
            }
            let list = At::root("counter");
            let mut agents = Vec::with_capacity(counter.agent_ids.len());
            for (index, id) in counter.agent_ids.iter().enumerate() {
                agents.extend(read_agent(id, list.index(index), faults));
            }
            AnswerKind::Counter(agents)
        }
        Some(Answer::Decline(reason)) => AnswerKind::Decline(read_text(
            reason,
            MAX_REASON_LEN,
            At::root("decline"),
            faults,
        )?),
    };
    Some(FrameworkAction::AnswerReclaim {
        ticket: ticket.ok()?,
        response: answer,
    })
}

pub(super) fn runs(runs: Vec<types::Run>, faults: &mut Faults) -> Option<Vec<RunId>> {
    if runs.len() > ITEMS_OF_A_CALL {
        too_many("runs", runs.len(), ITEMS_OF_A_CALL, faults);
        return None;
    }
    let list = At::root("runs");
    let mut read = Vec::with_capacity(runs.len());
    for (index, run) in runs.into_iter().enumerate() {
        read.extend(read_run(Some(run), list.index(index), faults));
    }
    Some(read)
}

pub(super) fn acknowledge(
    request: wire::AcknowledgeRequest,
    faults: &mut Faults,
) -> Option<FrameworkAction> {
    if request.items.len() > ITEMS_OF_A_CALL {
        too_many("items", request.items.len(), ITEMS_OF_A_CALL, faults);
        return None;
    }
    let list = At::root("items");
    let mut items = Vec::with_capacity(request.items.len());
    for (index, item) in request.items.into_iter().enumerate() {
        let at = list.index(index);
        let run = read_run(item.run, at.field("run"), faults);
        items.extend(run.map(|run| (run, item.sequence)));
    }
    Some(FrameworkAction::Acknowledge { items })
}

pub(super) fn store_write(request: wire::StoreWriteRequest) -> FrameworkAction {
    let puts = request.puts.into_iter().map(|put| StorePut {
        key: put.key.to_vec(),
        value: put.value.to_vec(),
        expected: put.expected,
    });
    let deletes = request.deletes.into_iter().map(|delete| StoreDelete {
        key: delete.key.to_vec(),
        expected: delete.expected,
    });
    FrameworkAction::WriteStore {
        puts: puts.collect(),
        deletes: deletes.collect(),
    }
}

fn too_many(field: &str, count: usize, max: usize, faults: &mut Faults) {
    faults.add(
        At::root(field),
        format_args!("has {count} items, above the limit of {max}"),
    );
}
