//! Maintains the allocator's view incrementally from the replicated state, the offer book and the
//! declines. The view is built from scratch only when a term begins.
//!
//! Building and patching use the same function for each part of the view, so they agree.

use std::collections::{BTreeMap, BTreeSet};

use mete_allocator::gpu_room::{self, Room};
use mete_allocator::quota::Targets;
use mete_allocator::{
    AgentView, Change as Patch, ClaimView, CountedView, Dirty, FrameworkView, PlacementSettings,
    RefusalView, RoleView, Tenancy, View, reservation,
};
use mete_model::quota::{Band, Charge, TicketId};
use mete_model::{AgentId, ClaimId, FrameworkId, Resources, RolePath, RunId, Timestamp};
use mete_state::{AgentCondition, Change, ClaimRecord, State};

use super::balance::promised;
use super::book::{OfferBook, Touched};
use super::declines::{Decline, Declines, Key};
use super::free::AgentChanges;
use super::jobs::JobOrder;
use super::{calendar, overcommit};

/// The inputs of the view.
#[derive(Clone, Copy)]
pub struct ViewSources<'a> {
    /// The replicated state.
    pub state: &'a State,
    /// The outstanding offers.
    pub book: &'a OfferBook,
    /// The declines in force.
    pub declines: &'a Declines,
    /// The ranks and allowances of the jobs' claims.
    pub jobs: &'a JobOrder,
    /// Agents whose stream is open.
    pub agent_is_connected: &'a dyn Fn(AgentId) -> bool,
    /// Whether the agent reports problems.
    pub agent_is_unhealthy: &'a dyn Fn(AgentId) -> bool,
    /// Frameworks whose stream is open.
    pub framework_is_connected: &'a dyn Fn(FrameworkId) -> bool,
    /// How many times a framework's waiting demand is halved as a penalty.
    pub penalty_of: &'a dyn Fn(FrameworkId) -> u32,
    /// The part of a ticket's earmark on an agent that is offered to its claim.
    pub offered_of_ticket: &'a dyn Fn(TicketId, AgentId) -> Option<&'a Resources>,
}

impl std::fmt::Debug for ViewSources<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("ViewSources")
    }
}

/// Objects whose part of the view must be recomputed.
#[derive(Debug, Default)]
pub struct Stale {
    agents: BTreeSet<AgentId>,
    frameworks: BTreeSet<FrameworkId>,
    pub(super) roles: BTreeSet<RolePath>,
    pub(super) claims: BTreeSet<(FrameworkId, ClaimId)>,
    /// They matter only to caps.
    pub(super) runs: Vec<(FrameworkId, RunId)>,
    declines: BTreeSet<Key>,
    /// Frameworks that reconnected, changed their settings, or have fewer outstanding offers.
    relieved: BTreeSet<FrameworkId>,
    pub(super) tickets: bool,
}

impl Stale {
    /// Whether nothing is stale, apart from tickets.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.agents.is_empty()
            && self.frameworks.is_empty()
            && self.roles.is_empty()
            && self.claims.is_empty()
            && self.declines.is_empty()
            && self.relieved.is_empty()
    }

    /// Records what a command has changed.
    pub fn changed(&mut self, change: &Change) {
        match change {
            Change::Agent(agent) => {
                self.agents.insert(*agent);
            }
            Change::Framework(framework) => {
                self.frameworks.insert(*framework);
            }
            Change::Role(role) => {
                self.roles.insert(role.clone());
            }
            Change::Claim(framework, claim) => {
                self.claims.insert((*framework, claim.clone()));
            }
            // A run appears in the view through its agent, framework and claim.
            Change::Run(framework, run) => self.runs.push((*framework, run.clone())),
            Change::Master(_) => {}
            Change::Ticket(_) => self.tickets = true,
        }
    }

    /// Records what has changed in the book.
    pub fn touched(&mut self, touched: Touched) {
        self.agents.extend(touched.agents);
        self.relieved.extend(touched.relieved);
        self.frameworks.extend(touched.frameworks);
        self.claims.extend(touched.claims);
    }

    /// Records declines that were made or lifted.
    pub fn declined(&mut self, keys: BTreeSet<Key>) {
        self.declines.extend(keys);
    }

    /// Whether a role's quota differs from the view's.
    pub(super) fn changes_quota(&self, view: &View, state: &State) -> bool {
        self.roles.iter().any(|path| {
            view.role(path).map(|it| &it.quota) != state.role(path).map(|it| state.quota_of(it))
        })
    }

    pub(crate) fn agents(&self) -> &BTreeSet<AgentId> {
        &self.agents
    }

    /// Records that an agent's stream has opened or closed.
    pub fn agent(&mut self, agent: AgentId) {
        self.agents.insert(agent);
    }

    /// Records that a framework's stream has opened or closed, or that its settings have changed.
    pub fn framework(&mut self, framework: FrameworkId) {
        self.frameworks.insert(framework);
        self.relieved.insert(framework);
    }
}

/// The allocator's view, and the changes that the next round must consider.
#[derive(Debug)]
pub struct ViewCache {
    view: View,
    dirty: Dirty,
    changes: AgentChanges,
    /// Claims that have already caused a recomputation of the targets and may still exceed them.
    ahead: BTreeSet<(FrameworkId, ClaimId)>,
    overcommitted: BTreeSet<AgentId>,
}

impl ViewCache {
    /// Builds the view of a new term. The first round is a full one.
    #[must_use]
    pub fn build(sources: ViewSources<'_>) -> Self {
        let mut view = View::default();
        for patch in all_patches(sources) {
            view.patch(patch);
        }
        let waiting = view
            .claims()
            .map(|it| it.2)
            .filter(|it| !it.shape.devices.is_empty());
        for claim in waiting.cloned().collect::<Vec<_>>() {
            view.record_demand(&claim);
        }
        let agents = sources.state.agents().map(|agent| agent.id);
        Self {
            overcommitted: agents
                .filter(|agent| overcommit::needs_planning(sources.state, *agent))
                .collect(),
            ahead: BTreeSet::new(),
            view,
            dirty: Dirty {
                all: true,
                ..Dirty::default()
            },
            changes: AgentChanges::default(),
        }
    }

    /// Updates the view and marks the changes for the next round.
    pub fn patch(&mut self, stale: Stale, sources: ViewSources<'_>) {
        let better = self.update(stale, sources);
        self.dirty.agents.extend(better.agents);
        self.dirty.claims.extend(better.claims);
        self.dirty.frameworks.extend(better.frameworks);
    }

    /// Updates the view with a round's own offers, which need no further round.
    pub fn patch_unmarked(&mut self, stale: Stale, sources: ViewSources<'_>) {
        self.update(stale, sources);
    }

    /// Returns the changes that may allow new offers.
    fn update(&mut self, stale: Stale, sources: ViewSources<'_>) -> Dirty {
        let mut better = Dirty::default();
        let mut claims = stale.claims;
        let is_earmarking = |it: &AgentId| sources.state.tickets_on(*it).next().is_some();
        if stale.tickets || !stale.roles.is_empty() || stale.agents.iter().any(is_earmarking) {
            self.view.patch(Patch::Promised(promised(sources)));
        }
        for role in stale.roles {
            let value = role_view(sources, &role);
            if highest_band(self.view.role(&role)) != highest_band(value.as_ref()) {
                // The role's highest band caps the bands of its claims.
                let role_claims = self
                    .view
                    .claims()
                    .filter(|(_, _, claim)| claim.role == role);
                claims.extend(role_claims.map(|(framework, id, _)| (framework, id.clone())));
            }
            self.view.patch(Patch::Role(role, value));
        }
        for framework in stale.frameworks {
            let value = framework_view(sources, framework);
            self.view.patch(Patch::Framework(framework, value));
        }
        self.settle_settings(sources);
        better.claims.extend(self.settle_counted(sources));
        better.frameworks.extend(stale.relieved);
        let is_removed = |agent| sources.state.agent(agent).is_none();
        self.changes.note(&stale.agents, is_removed);
        for agent in stale.agents {
            let value = agent_view(sources, agent);
            if has_more(self.view.agent(agent), value.as_ref()) {
                better.agents.push(agent);
            }
            self.view.patch(Patch::Agent(agent, value));
            self.view
                .patch(Patch::Tenancy(agent, tenancy(sources, agent)));
            self.settle_site(agent, sources);
            self.view.patch(lent(sources, agent));
            if overcommit::needs_planning(sources.state, agent) {
                self.overcommitted.insert(agent);
            } else {
                self.overcommitted.remove(&agent);
            }
        }
        // An offer to one set of a super-gang holds back the others.
        let records = claims
            .iter()
            .filter_map(|(framework, id)| sources.state.claim(*framework, id));
        let sets = records.flat_map(|record| sources.state.waiting_sets(record));
        let sets: Vec<_> = sets
            .map(|set| (set.framework, set.claim.id.clone()))
            .collect();
        claims.extend(sets);
        for (framework, claim) in claims {
            let value = claim_view(sources, framework, &claim);
            better.claims.push((framework, claim.clone()));
            let members = members(sources, framework, &claim);
            if !members.is_empty() || self.view.members(framework, &claim).is_some() {
                let members = Patch::Members(framework, claim.clone(), members);
                self.view.patch(members);
            }
            if let Some(new) = &value
                && self.view.claim(framework, &claim).is_none()
            {
                self.view.record_demand(new);
            }
            self.view.patch(Patch::Claim(framework, claim, value));
        }
        for key in stale.declines {
            let value = refusal_view(sources, &key);
            // The decline may have been lifted.
            better.frameworks.push(key.0);
            self.view.patch(Patch::Refusal(key.0, key.1, key.2, value));
        }
        better
    }

    /// Commands do not report the root as a changed object, so its settings are compared.
    fn settle_settings(&mut self, sources: ViewSources<'_>) {
        let settings = PlacementSettings::of(sources.state.root_sharing());
        if settings != *self.view.placement() {
            self.view.patch(Patch::Settings(settings));
            for agent in sources.state.agents() {
                self.view.patch(lent(sources, agent.id));
            }
            self.dirty.all = true;
        }
    }

    /// Updates the cluster-wide counted resources. If more is free, returns the claims that want
    /// them.
    fn settle_counted(&mut self, sources: ViewSources<'_>) -> Vec<(FrameworkId, ClaimId)> {
        let (before, now) = (self.view.counted(), counted_view(sources));
        if *before == now {
            return Vec::new();
        }
        let is_more = before.free.shortage(&now.free).is_some() || before.total != now.total;
        self.view.patch(Patch::Counted(now));
        if is_more {
            self.view.claims_with_counted()
        } else {
            Vec::new()
        }
    }

    /// Labels and devices rarely change, so compare them before rebuilding.
    fn settle_site(&mut self, agent: AgentId, sources: ViewSources<'_>) {
        let cached = self.view.site(agent);
        let record = sources.state.agent(agent);
        let record = record.filter(|_| self.view.agent(agent).is_some());
        let is_same = match (cached, record) {
            (Some(cached), Some(record)) => {
                cached.is_of(&record.node_name, &record.inventory)
                    && calendar::is_current(cached, sources.state, record)
            }
            (None, None) => true,
            (Some(_), None) | (None, Some(_)) => false,
        };
        if !is_same {
            let site = record.map(|record| calendar::site_of(sources.state, record));
            self.view.patch(Patch::Site(agent, site));
        }
    }

    /// Sets the view's clock.
    pub fn set_clock(&mut self, now: Timestamp) {
        self.view.patch(Patch::Clock(now));
    }

    /// Updates the backfill reservations, and marks released agents for the next round.
    pub fn update_reservations(&mut self, input: reservation::ReservationInput<'_>) {
        let released = reservation::compute(&mut self.view, self.dirty.all, input);
        self.dirty.agents.extend(released);
    }

    /// Whether a changed claim needs newer targets for its backfill reservation. Each claim counts
    /// once, because one that a limit blocks also exceeds the new targets.
    pub(super) fn note_ahead_of(&mut self, targets: &Targets) -> bool {
        let before = self.ahead.len();
        let changed = self.dirty.claims.iter();
        let ahead = changed.filter(|key| reservation::is_ahead_of(targets, &self.view, key));
        self.ahead.extend(ahead.cloned());
        self.ahead.len() > before
    }

    /// Forgets the claims that these targets cover.
    pub(crate) fn caught_up(&mut self, targets: &Targets) {
        self.ahead
            .retain(|key| reservation::is_ahead_of(targets, &self.view, key));
    }

    /// The view.
    #[must_use]
    pub fn view(&self) -> &View {
        &self.view
    }

    /// For changes that no round needs to consider.
    pub(super) fn view_mut(&mut self) -> &mut View {
        &mut self.view
    }

    /// The agents that pods have overcommitted, or that still have a ticket for that.
    pub(super) fn overcommitted(&self) -> impl Iterator<Item = AgentId> {
        self.overcommitted.iter().copied()
    }

    /// The last change of each agent.
    pub(crate) fn changes(&self) -> &AgentChanges {
        &self.changes
    }

    /// Takes the changes that the next round must consider.
    pub fn take_dirty(&mut self) -> Dirty {
        std::mem::take(&mut self.dirty)
    }

    /// Whether a round has anything to consider.
    #[must_use]
    pub fn is_dirty(&self) -> bool {
        let dirty = &self.dirty;
        dirty.all
            || !dirty.claims.is_empty()
            || !dirty.agents.is_empty()
            || !dirty.frameworks.is_empty()
    }

    pub(super) fn mark_dirty(&mut self, agents: impl Iterator<Item = AgentId>) {
        self.dirty.agents.extend(agents);
    }

    /// Makes the next round a full one.
    pub fn mark_all_dirty(&mut self) {
        self.dirty.all = true;
    }
}

/// Whether an agent has more to offer than before.
fn has_more(before: Option<&AgentView>, now: Option<&AgentView>) -> bool {
    match (before, now) {
        (_, None) => false,
        (None, Some(now)) => now.schedulable,
        (Some(before), Some(now)) => {
            now.schedulable && (!before.schedulable || !before.free.contains(&now.free))
        }
    }
}

/// The patches that build the whole view.
pub fn all_patches(sources: ViewSources<'_>) -> Vec<Patch> {
    let mut patches = vec![
        Patch::Counted(counted_view(sources)),
        Patch::Settings(PlacementSettings::of(sources.state.root_sharing())),
        Patch::Promised(promised(sources)),
    ];
    for role in sources.state.roles() {
        patches.push(Patch::Role(
            role.path.clone(),
            role_view(sources, &role.path),
        ));
    }
    for framework in sources.state.frameworks() {
        let id = framework.id;
        patches.push(Patch::Framework(id, framework_view(sources, id)));
        for record in sources.state.claims(id) {
            let claim = record.claim.id.clone();
            let value = claim_view(sources, id, &claim);
            let members = members(sources, id, &claim);
            if !members.is_empty() {
                patches.push(Patch::Members(id, claim.clone(), members));
            }
            if value.is_some() {
                patches.push(Patch::Claim(id, claim, value));
            }
        }
    }
    for agent in sources.state.agents() {
        let value = agent_view(sources, agent.id);
        if value.is_some() {
            patches.push(Patch::Agent(agent.id, value));
            let site = calendar::site_of(sources.state, agent);
            patches.push(Patch::Site(agent.id, Some(site)));
            patches.push(lent(sources, agent.id));
            patches.extend(tenancy(sources, agent.id).map(|it| Patch::Tenancy(agent.id, Some(it))));
        }
    }
    let keys: BTreeSet<&Key> = sources.declines.iter().map(|(key, _)| key).collect();
    for key in keys {
        let value = refusal_view(sources, key);
        let (framework, role, agent) = key.clone();
        patches.push(Patch::Refusal(framework, role, agent, value));
    }
    patches
}

/// The total and offerable amounts of cluster-wide counted resources.
fn counted_view(sources: ViewSources<'_>) -> CountedView {
    let total = sources.state.counted_total();
    if total.is_empty() {
        return CountedView::default();
    }
    let mut free = sources.state.counted_free();
    free.subtract(&sources.book.counted);
    for (ticket, mut earmarked) in sources.state.counted_earmarked() {
        for place in &ticket.places {
            if let Some(offered) = (sources.offered_of_ticket)(ticket.id, place.agent) {
                earmarked.subtract(&offered.counted);
            }
        }
        free.subtract(&earmarked);
    }
    CountedView { total, free }
}

fn agent_view(sources: ViewSources<'_>, id: AgentId) -> Option<AgentView> {
    let agent = sources.state.agent(id)?;
    let is_active = match agent.condition {
        AgentCondition::Ready => {
            sources.state.takes_some_work(agent) && !(sources.agent_is_unhealthy)(id)
        }
        AgentCondition::Unreachable => false,
        AgentCondition::Gone => return None,
    };
    let mut free = for_offers(sources.state, id, sources.offered_of_ticket);
    if let Some(offered) = sources.book.offered_of_agent(id) {
        free.saturating_subtract(offered);
    }
    for (_, lent) in sources.state.suspended_on(id) {
        free.saturating_subtract(lent);
    }
    let mut total = agent.inventory.total.clone();
    let mut overhead = Charge::default();
    for run in sources.state.overhead_on(id) {
        // Only what the agent still has: it may have shrunk below its grants.
        overhead.add(&Charge::of(&total));
        total.saturating_subtract(&run.resources);
        overhead.subtract(&Charge::of(&total));
    }
    Some(AgentView {
        total,
        overhead,
        free,
        schedulable: is_active && (sources.agent_is_connected)(id),
        active: is_active,
    })
}

/// What the tasks that yield hold on an agent, if room is kept for GPUs.
fn lent(ViewSources { state, .. }: ViewSources<'_>, id: AgentId) -> Patch {
    if state.root_sharing().keep_per_gpu.is_empty() {
        return Patch::Lent(id, Room::default());
    }
    let yielding = state
        .runs_on(id)
        .filter(|it| gpu_room::yields(&it.terms) && !it.is_overhead());
    Patch::Lent(id, Room::sum(yielding.map(|it| &it.resources)))
}

/// `None` unless the agent is owned.
fn tenancy(ViewSources { state, book, .. }: ViewSources<'_>, id: AgentId) -> Option<Tenancy> {
    let (owner, condition) = (state.node_owner(id).cloned(), state.agent(id)?.condition);
    if condition == AgentCondition::Gone || owner.is_none() {
        return None;
    }
    let runs = state
        .runs_on(id)
        .filter(|it| !it.is_overhead() && state.host_of(it).is_some());
    let offers = book.on_agent(id).map(|it| (&it.role, &it.resources));
    let mut uncounted: BTreeMap<RolePath, Charge> = BTreeMap::new();
    for (role, resources) in runs.map(|it| (&it.role, &it.resources)).chain(offers) {
        uncounted
            .entry(role.clone())
            .or_default()
            .add(&Charge::of(resources));
    }
    Some(Tenancy { owner, uncounted })
}

/// The agent's free resources less ticket earmarks. Earmarks that are already offered are not
/// subtracted, because the caller subtracts outstanding offers.
pub(super) fn for_offers<'a>(
    state: &State,
    agent: AgentId,
    offered_of_ticket: &dyn Fn(TicketId, AgentId) -> Option<&'a Resources>,
) -> Resources {
    let mut free = state.free(agent).cloned().unwrap_or_default();
    for (ticket, mut earmarked) in state.earmarked_on(agent) {
        if let Some(offered) = offered_of_ticket(ticket.id, agent) {
            earmarked.saturating_subtract(offered);
        }
        free.saturating_subtract(&earmarked);
    }
    free
}

fn framework_view(sources: ViewSources<'_>, id: FrameworkId) -> Option<FrameworkView> {
    let framework = sources.state.framework(id)?;
    let settings = &framework.settings;
    let mut held: BTreeMap<RolePath, Charge> = sources
        .state
        .used_by_framework(id)
        .map(|(role, charge)| (role.clone(), charge.clone()))
        .collect();
    let mut offered = Charge::default();
    for (role, charge) in sources.book.offered_to(id).into_iter().flatten() {
        offered.add(charge);
        held.entry(role.clone()).or_default().add(charge);
    }
    let roles = settings.roles.iter();
    Some(FrameworkView {
        connected: (sources.framework_is_connected)(id),
        plain_offers: settings.plain_offers,
        roles: roles
            .map(|role| (role.clone(), framework.is_suppressed(role)))
            .collect(),
        held,
        offered,
        cap_halvings: sources.book.halvings(id),
        penalties: (sources.penalty_of)(id),
    })
}

/// The highest band that a role's claims may use.
fn highest_band(role: Option<&RoleView>) -> Band {
    role.map_or_else(Band::default, |role| role.quota.max_band)
}

fn role_view(sources: ViewSources<'_>, path: &RolePath) -> Option<RoleView> {
    let role = sources.state.role(path)?;
    Some(RoleView {
        quota: sources.state.quota_of(role).clone(),
    })
}

fn claim_view(sources: ViewSources<'_>, framework: FrameworkId, id: &ClaimId) -> Option<ClaimView> {
    let record = sources.state.claim(framework, id)?;
    let waiting = record.remaining();
    if waiting == 0 {
        return None;
    }
    // While one bundle of a super-gang is outstanding, a second one could not be launched.
    let mut sets = sources.state.waiting_sets(record);
    let is_blocked = sources.state.missing_sets(record) > 1
        && sets.any(|set| sources.book.slots_of(framework, &set.claim.id) > 0);
    let allowed = sources
        .jobs
        .caps
        .allowance(framework, id)
        .map_or(waiting, |it| it.tasks);
    let waiting = if is_blocked { 0 } else { waiting.min(allowed) };
    let (priority, mut rank) = (
        priority_of(sources.state, record),
        sources.jobs.ranks.get(framework, id),
    );
    if priority == i32::MAX {
        (rank.is_booked, rank.priority, rank.usage) = (true, i32::MAX, 0);
    }
    let terms = sources.state.terms_of(framework, &record.claim);
    let (terms, waiting) = sources.jobs.calendar.restrict(record, terms, waiting);
    let (terms, waiting) = sources
        .jobs
        .moves
        .restrict(sources.state, record, terms, waiting);
    Some(ClaimView {
        role: record.claim.role.clone(),
        shape: record.claim.shape.clone(),
        remaining: waiting.saturating_sub(sources.book.slots_of(framework, id)),
        rank,
        priority,
        submitted: record.submitted.0,
        lasts: record.claim.expected_runtime,
        terms: sources
            .jobs
            .terms_for_view(sources.state, (framework, id), terms),
    })
}

/// A gang that has lost tasks gets them back before anything else of its role starts.
fn priority_of(state: &State, record: &ClaimRecord) -> i32 {
    let (claim, min) = (&record.claim, record.claim.terms.min);
    let live = || state.members(record.framework, &claim.id);
    if min > 1 && (1..min).contains(&live()) {
        i32::MAX
    } else {
        claim.priority
    }
}

/// A claim's live and offered tasks per agent; empty unless their placement depends on each other.
fn members(
    sources: ViewSources<'_>,
    framework: FrameworkId,
    id: &ClaimId,
) -> BTreeMap<AgentId, u32> {
    let record = sources.state.claim(framework, id);
    if !record.is_some_and(|record| record.claim.terms.mind_others()) {
        return BTreeMap::new();
    }
    let mut members = sources.book.slots_by_agent(framework, id);
    let live = sources.state.members_by_agent(framework, id);
    for (agent, tasks) in live.into_iter().flatten() {
        let sum = members.entry(*agent).or_default();
        *sum = sum.saturating_add(*tasks);
    }
    members
}

fn refusal_view(sources: ViewSources<'_>, key: &Key) -> Option<RefusalView> {
    let one = |decline: &Decline| RefusalView {
        resources: decline.resources.clone(),
        free: decline.free.clone(),
        except: decline.except.clone(),
        others: Vec::new(),
    };
    let (last, others) = sources.declines.get(key).split_last()?;
    Some(RefusalView {
        others: others.iter().map(one).collect(),
        ..one(last)
    })
}
