//! Direct grants, as in Omega: a framework reads what is free and takes it by name, without an
//! offer.
//!
//! The command and its checks on apply are those of an accept. Before proposing it, the leader
//! checks what an offer would have guaranteed: the agent is connected, nobody else is offered the
//! resources, the role's quota allows them, and no backfill reservation needs them. While the
//! command is in flight, the resources are booked like an accepted offer.
//!
//! An adopted pod is already on its node, so it skips all but the first check, and offers give way.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use mete_allocator::{Bound, Direct, DirectRequest, Short, Withheld};
use mete_model::quota::Charge;
use mete_model::{AgentId, ClaimId, Code, FrameworkId, OfferId, Resources, RolePath};
use mete_state::AWAIT_OFFER;
use mete_state::{Caller, Command, LaunchVerdict, State};

use super::accept::{self, ValidLaunches, Validated, refusal};
use super::book::{OfferSpec, RescindReason};
use super::ports::ReleasedPorts;
use super::round::PatchMode;
use super::{Context, Offers, slots, view};
use crate::leader::counters::Counters;
use crate::request::{Accept, AcceptLaunch, FrameworkAction, Grant, Refusal};

/// The call that a launch comes from.
pub(crate) enum LaunchCall {
    Offers(Accept),
    Grant(Grant),
}

impl LaunchCall {
    pub(crate) fn is_direct(&self) -> bool {
        matches!(self, Self::Grant(_))
    }

    pub(crate) fn each_alone(&self) -> bool {
        match self {
            Self::Offers(accept) => accept.each_alone,
            Self::Grant(grant) => grant.each_alone,
        }
    }

    pub(crate) fn into_action(self) -> FrameworkAction {
        match self {
            Self::Offers(accept) => FrameworkAction::Accept(accept),
            Self::Grant(grant) => FrameworkAction::Grant(grant),
        }
    }
}

/// Launch outcomes since the term began.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LaunchCounts {
    /// Granted.
    pub granted: u64,
    /// Refused because the resources were taken by or offered to another framework.
    pub conflicts: u64,
    /// Refused for any other reason.
    pub refused: u64,
}

/// The launches of one framework.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Launches {
    /// Launches that accepted an offer.
    pub on_offers: LaunchCounts,
    /// Direct grants.
    pub direct: LaunchCounts,
}

/// Launch counters, and cached quota for direct grants.
#[derive(Debug, Default)]
pub(super) struct Grants {
    /// What each role may still take. Valid until the view changes.
    quota: Option<Direct>,
    launches: BTreeMap<FrameworkId, Launches>,
}

impl Grants {
    /// Drops the cached quota.
    pub(super) fn invalidate_quota(&mut self) {
        self.quota = None;
    }

    pub(crate) fn forget(&mut self, framework: FrameworkId) {
        self.launches.remove(&framework);
    }

    #[cfg(test)]
    pub(crate) fn frameworks(&self) -> usize {
        self.launches.len()
    }
}

pub(crate) fn offers_stopped_refusal() -> Refusal {
    let detail = "the leader grants no resources while the replicated state may be corrupt; \
         see `mete status`";
    Refusal::new(Code::Busy, detail)
}

/// Whether the launch lost a race for its resources.
fn is_conflict(code: Code) -> bool {
    matches!(
        code,
        Code::NamesTaken | Code::NamesOffered | Code::NotEnough | Code::StaleEpoch
    )
}

/// Replaces the advice in the verdicts of a direct grant, whose framework expects no offer.
pub(super) fn with_direct_advice(mut verdicts: Vec<LaunchVerdict>) -> Vec<LaunchVerdict> {
    for verdict in &mut verdicts {
        if let Some(cause) = verdict.detail.strip_suffix(AWAIT_OFFER) {
            verdict.detail = format!("{cause}read the view again");
        }
    }
    verdicts
}

/// The launch's agent. The RPC layer requires one; the nil id matches no agent.
fn agent_of(launch: &AcceptLaunch) -> AgentId {
    launch.agent.unwrap_or(AgentId(uuid::Uuid::nil()))
}

fn is_adopted(launch: &AcceptLaunch, state: &State) -> bool {
    state.adopts(&launch.spec)
}

/// Refuses a launch that names a device which its claim's constraints exclude.
fn unsuitable_device(
    framework: FrameworkId,
    launch: &AcceptLaunch,
    state: &State,
) -> Option<LaunchVerdict> {
    let claim = &state.claim(framework, launch.claim.as_ref()?)?.claim;
    let devices = &state.agent(launch.agent?)?.inventory.devices;
    let mut shares = launch.resources.devices.iter();
    let share = shares.find(|share| {
        !claim
            .terms
            .constraints
            .admit_share(&claim.shape, share, devices)
    })?;
    let detail = format!(
        "device {} does not match the constraints of claim {}",
        share.id, claim.id
    );
    Some(refusal(Code::Invalid, detail))
}

/// Picks from `free` for a launch that has a claim and no resources, or refuses it.
fn pick(
    framework: FrameworkId,
    launch: &mut AcceptLaunch,
    free: &Resources,
    released: &ReleasedPorts,
    state: &State,
) -> Option<LaunchVerdict> {
    let (id, agent) = (slots::to_pick(launch)?, state.agent(launch.agent?)?);
    let Some(record) = state.claim(framework, id) else {
        let detail = format!("claim '{id}' is not declared, or was withdrawn");
        return Some(refusal(Code::NotOffered, detail));
    };
    let (claim, inventory) = (&record.claim, &agent.inventory);
    let suitable = claim
        .terms
        .constraints
        .suitable(&claim.shape, free, &inventory.devices);
    let topology = inventory
        .linked_topology()
        .or_else(|| inventory.topology.clone());
    match mete_model::fit_on(&claim.shape, &suitable, topology.as_deref()) {
        Ok(mut resources) => {
            let fixed = &claim.shape.ports().fixed;
            released.pick(agent.id, &mut resources, fixed, free.ports());
            launch.resources = slots::for_launch(resources);
            None
        }
        Err(miss) => {
            let detail = format!("agent '{}': {miss}; read the view again", agent.node_name);
            Some(refusal(Code::NotEnough, detail))
        }
    }
}

/// An agent's resources after the earlier launches of the same call.
struct AgentCapacity {
    /// Free, or offered to the calling framework.
    left: Resources,
    /// Offered to other frameworks.
    others: Resources,
}

impl Offers {
    /// Validates and books the growth of a resized run like a direct grant without a claim. Returns
    /// `None` if the command grows no run.
    pub(crate) fn hold_growth(
        &mut self,
        command: &Command,
        cx: Context<'_>,
    ) -> Result<Option<Vec<OfferId>>, Refusal> {
        let Command::Resize { caller, run, size } = command else {
            return Ok(None);
        };
        let run = cx.state.run(caller.framework, run);
        let growth = run.map(|run| (run, size.growth(&run.resources)));
        let Some((run, resources)) = growth.filter(|(_, growth)| !growth.is_zero()) else {
            return Ok(None);
        };
        if self.stopped {
            return Err(offers_stopped_refusal());
        }
        let mut spec = run.spec.clone();
        Arc::make_mut(&mut spec).adopted = cx.state.adopts_growth(run, &resources);
        let launch = AcceptLaunch {
            run: run.id.clone(),
            claim: None,
            agent: Some(run.agent),
            resources,
            spec,
            environment: BTreeMap::new(),
            labels: BTreeMap::new(),
            replaces: None,
        };
        let mut grant = Grant {
            role: run.role.clone(),
            launches: vec![launch],
            each_alone: false,
            topology_epochs: BTreeMap::new(),
        };
        if let Validated::Refused(verdicts) = self.validate_grant(*caller, &mut grant, cx)
            && let Some(no) = verdicts.into_iter().next()
        {
            return Err(Refusal::new(
                no.code,
                format!("resize {}: {}", run.id, no.detail),
            ));
        }
        Ok(Some(self.hold(*caller, &grant, &[None], cx)))
    }

    /// Validates a direct grant, after picking the resources that it leaves open.
    pub(crate) fn validate_grant(
        &mut self,
        caller: Caller,
        grant: &mut Grant,
        cx: Context<'_>,
    ) -> Validated {
        let mut capacities: BTreeMap<AgentId, AgentCapacity> = BTreeMap::new();
        let mut refused: Vec<Option<LaunchVerdict>> = vec![None; grant.launches.len()];
        let mut named_first: Vec<_> = grant.launches.iter_mut().zip(&mut refused).collect();
        named_first.sort_by_key(|(launch, _)| launch.resources.is_zero());
        for (launch, no) in named_first {
            let agent = agent_of(launch);
            let entry = capacities.entry(agent);
            let capacities =
                entry.or_insert_with(|| self.free_for(caller.framework, agent, cx.state));
            let (free, released) = (&capacities.left, &self.released_ports);
            *no = pick(caller.framework, launch, free, released, cx.state)
                .or_else(|| unsuitable_device(caller.framework, launch, cx.state))
                .or_else(|| self.subtract_launch(launch, agent, capacities, cx).err());
        }
        let grant = &*grant;
        let launches = &grant.launches;
        if let Some(no) = accept::refuse_all_if_any(launches, &refused, grant.each_alone) {
            return Validated::Refused(no);
        }
        let left = capacities
            .into_iter()
            .map(|(agent, capacities)| (agent, capacities.left));
        self.check_quota((caller.framework, grant), left.collect(), &mut refused, cx);
        if let Some(no) = accept::refuse_all_if_any(launches, &refused, grant.each_alone) {
            return Validated::Refused(no);
        }
        let passed = launches.iter().zip(&refused);
        let passed = passed.filter(|(_, no)| no.is_none());
        let passed: Vec<(AgentId, &AcceptLaunch)> = passed
            .map(|(launch, _)| (agent_of(launch), launch))
            .collect();
        let mut offered: BTreeMap<AgentId, Resources> = BTreeMap::new();
        for (agent, launch) in &passed {
            offered.entry(*agent).or_default().add(&launch.resources);
        }
        Validated::Passed(ValidLaunches {
            role: grant.role.clone(),
            parts: accept::parts(passed.into_iter(), &grant.topology_epochs),
            refused,
            offered,
        })
    }

    fn free_for(&self, framework: FrameworkId, agent: AgentId, state: &State) -> AgentCapacity {
        let mut others = self.book.offered_of_agent(agent).cloned();
        let mut left = self.free_on(agent, state);
        for id in self.own_offers(framework, agent) {
            if let Some(booked) = self.book.get(id) {
                left.add(&booked.offer.resources);
                if let Some(others) = &mut others {
                    others.saturating_subtract(&booked.offer.resources);
                }
            }
        }
        AgentCapacity {
            left,
            others: others.unwrap_or_default(),
        }
    }

    /// The agent's resources that are neither granted, offered nor earmarked for a ticket.
    pub(super) fn free_on(&self, agent: AgentId, state: &State) -> Resources {
        let offered = |ticket, agent| self.earmarks.offered(ticket, agent);
        let mut free = view::for_offers(state, agent, &offered);
        if let Some(offered) = self.book.offered_of_agent(agent) {
            free.saturating_subtract(offered);
        }
        free
    }

    fn own_offers(&self, framework: FrameworkId, agent: AgentId) -> Vec<OfferId> {
        let open = self.book.open_of_agent(agent).into_iter();
        let is_own = |id: &OfferId| {
            let booked = self.book.get(*id);
            booked.is_some_and(|booked| booked.offer.framework == framework)
        };
        open.filter(is_own).collect()
    }

    /// Subtracts a launch from the agent's resources, or refuses it if it needs resources offered
    /// to others. Conflicts with grants and tickets are left to the state's check.
    fn subtract_launch(
        &self,
        launch: &AcceptLaunch,
        agent: AgentId,
        capacity: &mut AgentCapacity,
        cx: Context<'_>,
    ) -> Result<(), LaunchVerdict> {
        if !cx.agents.is_available(agent) {
            let detail =
                format!("agent {agent} is not connected or is unhealthy; read the view again");
            return Err(refusal(Code::AgentUnavailable, detail));
        }
        let Err(shortage) = capacity.left.subtract(&launch.resources) else {
            return Ok(());
        };
        let mut with_others = capacity.left.clone();
        with_others.add(&capacity.others);
        if !with_others.contains(&launch.resources) || is_adopted(launch, cx.state) {
            capacity.left.saturating_subtract(&launch.resources);
            return Ok(());
        }
        let open = self.book.open_of_agent(agent).into_iter();
        let expires = open.filter_map(|id| Some(self.book.get(id)?.expires.0));
        let within = expires.max().unwrap_or_default();
        let within = within.saturating_sub(cx.now.monotonic.0);
        let detail = format!(
            "agent {agent}: {shortage}, not counting offers to other frameworks that end within \
             {within} ms; read the view again"
        );
        Err(refusal(Code::NamesOffered, detail))
    }

    /// Refuses launches that exceed the role's quota or need a backfill reservation. Tasks that a
    /// claim already has offers for passed both checks, on whichever agent they launch. `left` is
    /// what stays free on each agent after all launches.
    fn check_quota(
        &mut self,
        (framework, grant): (FrameworkId, &Grant),
        mut left: BTreeMap<AgentId, Resources>,
        refused: &mut [Option<LaunchVerdict>],
        cx: Context<'_>,
    ) {
        if self.grants.quota.is_none() {
            self.patch(cx, PatchMode::MarkDirty);
            self.grants.quota = Some(Direct::of(self.cache.view()));
        }
        let mut offered: BTreeMap<&ClaimId, u32> = BTreeMap::new();
        for claim in grant
            .launches
            .iter()
            .filter_map(|launch| launch.claim.as_ref())
        {
            let book = &self.book;
            offered.entry(claim).or_insert_with(|| {
                let open = book.open_of_framework(framework, |it| it.claim.as_ref() == Some(claim));
                let slots = open
                    .iter()
                    .filter_map(|id| Some(book.get(*id)?.offer.slots));
                slots.fold(0, u32::saturating_add)
            });
        }
        let Some(quota) = &mut self.grants.quota else {
            return;
        };
        let launches = grant.launches.iter().zip(refused);
        for (launch, no) in launches.filter(|(it, no)| no.is_none() && !is_adopted(it, cx.state)) {
            let (claim, agent) = (launch.claim.as_ref(), agent_of(launch));
            if let Some(offered) = claim.and_then(|claim| offered.get_mut(claim))
                && *offered > 0
            {
                *offered = offered.saturating_sub(1);
                continue;
            }
            let record = claim.and_then(|claim| cx.state.claim(framework, claim));
            let terms = record.map(|record| &*record.claim.terms);
            let left = left.entry(agent).or_default();
            let taking = DirectRequest {
                framework,
                role: &grant.role,
                claim: claim.zip(terms),
                charge: &Charge::of(&launch.resources),
                agent,
                left,
            };
            if let Err(withheld) = quota.take(self.cache.view(), taking) {
                *no = Some(quota_refusal(&grant.role, withheld));
                left.add(&launch.resources);
            }
        }
    }

    /// Books a grant's resources until its command has applied. Rescinds the framework's own offers
    /// if they are in the way.
    pub(super) fn hold(
        &mut self,
        caller: Caller,
        grant: &Grant,
        refused: &[Option<LaunchVerdict>],
        cx: Context<'_>,
    ) -> Vec<OfferId> {
        let mut wanted: BTreeMap<(AgentId, Option<&ClaimId>), (Resources, u32)> = BTreeMap::new();
        let launches = grant.launches.iter().zip(refused);
        for (launch, _) in launches.filter(|(_, no)| no.is_none()) {
            let key = (agent_of(launch), launch.claim.as_ref());
            let (resources, slots) = wanted.entry(key).or_default();
            resources.add(&launch.resources);
            *slots = slots.saturating_add(1);
        }
        let agents: BTreeSet<AgentId> = wanted.keys().map(|(agent, _)| *agent).collect();
        for agent in agents {
            let on_agent = wanted
                .range((agent, None)..)
                .take_while(|((at, _), _)| *at == agent);
            let mut all = Resources::default();
            on_agent.for_each(|(_, (resources, _))| all.add(resources));
            if !self.free_on(agent, cx.state).contains(&all) {
                let own = self.own_offers(caller.framework, agent);
                self.rescind(&own, RescindReason::Granted, cx.frameworks, cx.now);
                let mut on_agent = grant.launches.iter().filter(|it| agent_of(it) == agent);
                if on_agent.any(|launch| is_adopted(launch, cx.state)) {
                    let others = self.book.open_of_agent(agent);
                    self.rescind(&others, RescindReason::Agent, cx.frameworks, cx.now);
                }
            }
        }
        let placeholders = wanted
            .into_iter()
            .map(|((agent, claim), (resources, slots))| {
                let wanted = OfferSpec {
                    framework: caller.framework,
                    role: grant.role.clone(),
                    claim: claim.cloned(),
                    slots,
                    agent,
                    topology_epoch: grant.topology_epochs.get(&agent).copied().unwrap_or(0),
                    resources,
                };
                self.book.hold(wanted, cx.now.at, cx.now.monotonic)
            });
        placeholders.collect()
    }

    /// Counts launch outcomes, in total and for the framework.
    pub(crate) fn count_launches(
        &mut self,
        framework: FrameworkId,
        direct: bool,
        verdicts: &[LaunchVerdict],
        state: &State,
        counters: &mut Counters,
    ) {
        let count = |predicate: &dyn Fn(Code) -> bool| {
            let matching = verdicts.iter().filter(|verdict| predicate(verdict.code));
            u64::try_from(matching.count()).unwrap_or(u64::MAX)
        };
        let granted = count(&|code| code == Code::Ok);
        let conflicts = count(&is_conflict);
        let refused = count(&|code| code != Code::Ok);
        counters.launches = counters.launches.saturating_add(granted);
        counters.launches_refused = counters.launches_refused.saturating_add(refused);
        counters.conflicts = counters.conflicts.saturating_add(conflicts);
        if direct {
            counters.direct_grants = counters.direct_grants.saturating_add(granted);
            if refused > 0 {
                // The cached quota was charged for launches that were then refused.
                self.grants.invalidate_quota();
            }
        }
        if state.framework(framework).is_none() {
            return;
        }
        let own = self.grants.launches.entry(framework).or_default();
        let own = if direct {
            &mut own.direct
        } else {
            &mut own.on_offers
        };
        own.granted = own.granted.saturating_add(granted);
        own.conflicts = own.conflicts.saturating_add(conflicts);
        own.refused = own
            .refused
            .saturating_add(refused.saturating_sub(conflicts));
    }

    /// The framework's launch outcomes in this term.
    pub(crate) fn launches_of(&self, framework: FrameworkId) -> Launches {
        let launches = self.grants.launches.get(&framework);
        launches.copied().unwrap_or_default()
    }
}

fn quota_refusal(role: &RolePath, withheld: Withheld) -> LaunchVerdict {
    let (code, detail) = match withheld {
        Withheld::Limit(Bound {
            role,
            kind,
            held,
            want,
            most: max,
        }) => (
            Code::QuotaLimit,
            format!(
                "role '{role}' holds {held} of {kind} and is limited to {max}; the launch needs \
                 {want} more"
            ),
        ),
        Withheld::Short(Short { kind, want, have }) => (
            Code::NotEnough,
            format!(
                "the launch wants {want} of {kind}, but only {have} are neither in use nor offered"
            ),
        ),
Withheld::ForGpus => (
    Code::QuotaBorrowExhausted,
    "the node keeps these resources for its free GPUs; declare a claim to get an offer elsewhere".to_owned(),
),
        Withheld::Due => (
            Code::QuotaBorrowExhausted,
            format!(
                "role '{role}' has no quota left for this launch, and the idle resources are held \
                 for other roles; declare a claim to use the role's entitlement"
            ),
        ),
        Withheld::For(framework, claim) => (
            Code::Order,
            format!(
                "the resources are reserved for claim '{claim}' of framework {framework}, which \
                 has waited longer; use another node, or declare the task's expected runtime in a \
                 claim so that it can backfill"
            ),
        ),
    };
    refusal(code, detail)
}
