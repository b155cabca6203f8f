//! Applies patches to the view, keeping every derived index consistent.

use std::collections::BTreeMap;

use mete_model::quota::Charge;
use mete_model::{AgentId, ClaimId, ClassPath, FrameworkId, Resources, RolePath};

use super::agent_tree::Entry;
use super::free::Free;
use super::indexes::{AgentEntry, FrameworkEntry};
use super::store::View;
use super::{AgentView, Change, ClaimView, FrameworkView, RefusalView, RoleView, Site};

type Held = BTreeMap<RolePath, Vec<(usize, u64)>>;

impl View {
    /// Applies one change. It replaces an existing entry, and removing a missing one does nothing.
    pub fn patch(&mut self, change: Change) {
        match change {
            Change::Agent(id, agent) => {
                self.count_tenancy(id, false);
                self.patch_agent(id, agent);
                self.count_tenancy(id, true);
            }
            Change::Tenancy(id, tenancy) => self.patch_tenancy(id, tenancy),
            Change::Framework(id, framework) => self.patch_framework(id, framework),
            Change::Counted(counted) => self.patch_counted(counted),
            Change::Settings(settings) => self.settings = settings,
            Change::Lent(id, lent) if lent.is_zero() => _ = self.lent.remove(&id),
            Change::Lent(id, lent) => _ = self.lent.insert(id, lent),
            Change::Role(path, role) => self.patch_role(path, role),
            Change::Claim(framework, id, claim) => self.patch_claim(framework, id, claim),
            Change::Refusal(framework, role, agent, refusal) => {
                self.patch_refusal((framework, role), agent, refusal);
            }
            Change::Site(id, site) => self.patch_site(id, site),
            Change::Members(framework, id, members) => {
                if members.is_empty() {
                    self.members.remove(&(framework, id));
                } else {
                    self.members.insert((framework, id), members);
                }
            }
            Change::Promised(promised) => self.promised = promised,
            Change::Clock(now) => self.now = now,
            Change::Reservation(framework, id, reservation) => {
                self.patch_reservation((framework, id), reservation)
            }
        }
    }

    fn patch_agent(&mut self, id: AgentId, agent: Option<AgentView>) {
        self.invalidate_agent(id);
        let next = self.slots_end();
        let old = self.agents.remove(&id);
        if let Some(old) = &old {
            self.count_agent((id, old.slot), &old.view, false);
        }
        if let Some(mut view) = agent {
            // Counted resources that tasks have returned belong to the cluster, not the agent.
            view.free.counted.clear();
            view.total.counted.clear();
            let slot = old.map(|old| old.slot);
            let slot = slot.or_else(|| self.spare_slots.pop()).unwrap_or(next);
            self.count_agent((id, slot), &view, true);
            self.agents.insert(id, AgentEntry { slot, view });
            return;
        }
        self.spare_slots.extend(old.map(|old| old.slot));
        self.patch_site(id, None);
        self.set_images(id, Vec::new());
        for refusals in self.refusals.values_mut() {
            refusals.remove(&id);
        }
        self.refusals.retain(|_, refusals| !refusals.is_empty());
    }

    fn patch_site(&mut self, id: AgentId, site: Option<Site>) {
        for (site, change) in [(self.sites.get(&id), -1), (site.as_ref(), 1)] {
            for label in site.iter().flat_map(|it| it.labels.keys()) {
                let count = self.label_counts.entry(label.clone()).or_default();
                *count = count.saturating_add_signed(change);
            }
        }
        self.set_taints(id, site.as_ref().map(|site| &site.labels));
        self.isolated.remove(&id);
        if let Some(site) = site {
            if site.has_isolated() {
                self.isolated.insert(id);
            }
            self.sites.insert(id, site);
        } else {
            self.sites.remove(&id);
        }
    }

    fn patch_role(&mut self, path: RolePath, role: Option<RoleView>) {
        let quota = role.as_ref().map(|role| role.quota.clone());
        match role {
            Some(role) => self.roles.insert(path.clone(), role),
            None => self.roles.remove(&path),
        };
        self.set_role_quota(&path, quota.as_ref());
    }

    /// Adds an agent to the sums and trees, or removes it.
    fn count_agent(&mut self, (id, slot): (AgentId, usize), agent: &AgentView, is_added: bool) {
        let mut total = Charge::of(&agent.total);
        total.add(&agent.overhead);
        let total = self.kinds.pairs(&total);
        let classes = classes_of(&agent.total);
        let group = self.groups.entry(classes.clone()).or_default();
        let entry = |free: Free| Entry {
            agent: id,
            slot,
            free,
        };
        let numbers = Free::of(&agent.total);
        let with_counters = usize::from(!agent.total.counters.is_empty());
        if is_added {
            self.capacity.add(&total);
            self.with_counters = self.with_counters.saturating_add(with_counters);
        } else {
            self.capacity.subtract(&total);
            self.with_counters = self.with_counters.saturating_sub(with_counters);
        }
        if agent.active && is_added {
            self.active.add(&total);
            group.total.insert(entry(numbers));
        } else if agent.active {
            self.active.subtract(&total);
            group.total.remove(id, &numbers);
        }
        if agent.schedulable {
            let free = self.kinds.pairs(&Charge::of(&agent.free));
            let all = numbers;
            let numbers = Free::of(&agent.free);
            self.cpu_per_device.count(&all, &numbers, is_added);
            self.tainted.count(id, &free, is_added);
            let cores = u128::from(numbers.cores);
            if is_added {
                self.free.add(&free);
                self.free_cores = self.free_cores.saturating_add(cores);
                self.schedulable = self.schedulable.saturating_add(1);
                group.free.insert(entry(numbers));
            } else {
                self.free.subtract(&free);
                self.free_cores = self.free_cores.saturating_sub(cores);
                self.schedulable = self.schedulable.saturating_sub(1);
                group.free.remove(id, &numbers);
            }
        }
        if group.total.is_empty() && group.free.is_empty() {
            self.groups.remove(&classes);
        }
    }

    fn patch_framework(&mut self, id: FrameworkId, framework: Option<FrameworkView>) {
        let old = self.frameworks.remove(&id);
        if let Some(old) = &old {
            for (role, held) in &old.held {
                self.count_held(role, held, false);
            }
            for role in plain_offer_roles(&old.view) {
                self.takers.remove(&(role.clone(), id));
            }
        }
        let before = old.map(|old| old.held).unwrap_or_default();
        if let Some(view) = framework {
            for role in plain_offer_roles(&view) {
                self.takers.insert((role.clone(), id));
            }
            let entry = self.count_framework(view);
            for role in changed_roles(&before, &entry.held) {
                self.invalidate_role(role);
            }
            self.frameworks.insert(id, entry);
            self.refresh_queues(id);
            return;
        }
        let claims: Vec<ClaimId> = self
            .claims
            .get(&id)
            .map(|claims| claims.keys().cloned().collect())
            .unwrap_or_default();
        for claim in claims {
            self.patch_claim(id, claim, None);
        }
        self.refusals.retain(|(framework, _), _| *framework != id);
        self.members.retain(|(framework, _), _| *framework != id);
    }

    fn count_framework(&mut self, view: FrameworkView) -> FrameworkEntry {
        let offered = self.kinds.amounts(&view.offered);
        let mut entry = FrameworkEntry {
            held: BTreeMap::new(),
            offered,
            view,
        };
        for (role, held) in &entry.view.held {
            let held = self.kinds.pairs(held);
            if !held.is_empty() {
                self.count_held(role, &held, true);
                entry.held.insert(role.clone(), held);
            }
        }
        entry
    }

    fn patch_claim(&mut self, framework: FrameworkId, id: ClaimId, claim: Option<ClaimView>) {
        if let Some(claims) = self.claims.get_mut(&framework)
            && let Some(old) = claims.remove(&id)
        {
            if claims.is_empty() {
                self.claims.remove(&framework);
            }
            self.leave_queue(framework, &id, &old);
            self.invalidate_claim(framework, &id, &old);
        }
        if let Some(new) = claim {
            self.invalidate_claim(framework, &id, &new);
            self.enter_queue(framework, &id, &new);
            self.claims.entry(framework).or_default().insert(id, new);
        }
    }

    fn patch_refusal(
        &mut self,
        key: (FrameworkId, RolePath),
        agent: AgentId,
        refusal: Option<RefusalView>,
    ) {
        if let Some(refusal) = refusal {
            self.refusals.entry(key).or_default().insert(agent, refusal);
        } else if let Some(refusals) = self.refusals.get_mut(&key) {
            refusals.remove(&agent);
            if refusals.is_empty() {
                self.refusals.remove(&key);
            }
        }
    }
}

/// The roles in which a framework's usage has changed.
fn changed_roles<'a>(before: &'a Held, now: &'a Held) -> impl Iterator<Item = &'a RolePath> {
    let changed = now
        .iter()
        .filter(|(role, held)| before.get(*role) != Some(held));
    let removed = before.keys().filter(|role| !now.contains_key(*role));
    changed.map(|(role, _)| role).chain(removed)
}

/// The roles in which a framework takes plain offers.
fn plain_offer_roles(view: &FrameworkView) -> impl Iterator<Item = &RolePath> {
    let takes = view.connected && view.plain_offers;
    let open = move |(_, suppressed): &(&RolePath, &bool)| takes && !**suppressed;
    view.roles.iter().filter(open).map(|(role, _)| role)
}

/// The exact classes of an agent's devices, each once, in order.
pub(crate) fn classes_of(total: &Resources) -> Vec<ClassPath> {
    let mut classes: Vec<ClassPath> = Vec::new();
    for device in &total.devices {
        if let Err(at) = classes.binary_search(&device.class) {
            classes.insert(at, device.class.clone());
        }
    }
    classes
}
