//! Counts the live runs against the caps of the site policy. The counts are derived from the runs,
//! and rebuilt when the policy changes.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use mete_model::policy::{Cap, CapExcess, Key, Limits, Measure, Policy};
use mete_model::quota::{Charge, Kind};
use mete_model::{ClaimId, ClassPath, FrameworkId, RolePath, Terms};

use crate::cow_map::CowMap;
use crate::policy::rules_of;
use crate::record::Run;
use crate::state::State;

/// The claim that stands for a gang: its own, or the first of its sets.
pub type GangId = (FrameworkId, ClaimId);

/// What tasks add to the caps that count them.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CapCharge {
    /// For each task.
    pub task: Limits,
    /// Set if the tasks are one job together.
    pub gang: Option<GangId>,
}

impl CapCharge {
    /// The charge of a task with these effective terms.
    #[must_use]
    pub fn new(
        (framework, claim): (FrameworkId, Option<&ClaimId>),
        terms: &Terms,
        task: &Charge,
        is_pod: bool,
    ) -> Self {
        let is_job = terms.job().is_some();
        let first = terms.sets.as_ref().and_then(|it| it.claims.first());
        let gang = first.or(claim).filter(|_| is_job && terms.is_gang());
        let counts = [
            (Measure::Jobs, is_job && gang.is_none()),
            (Measure::Nodes, is_job),
            (Measure::Pods, is_pod),
        ];
        let counts = counts.into_iter().filter(|it| it.1).map(|it| (it.0, 1));
        let resources = task
            .iter()
            .map(|(kind, it)| (Measure::Resource(kind.clone()), it));
        Self {
            task: resources.chain(counts).collect(),
            gang: gang.map(|claim| (framework, claim.clone())),
        }
    }

    fn of_run(run: &Run) -> Self {
        let (claim, is_pod) = (run.claim.as_ref(), run.spec.details.pod.name.is_some());
        let task = Charge::of(&run.resources);
        Self::new((run.framework, claim), &run.terms, &task, is_pod)
    }
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct Counter {
    amounts: Limits,
    /// The live tasks of each gang.
    gangs: BTreeMap<GangId, u64>,
}

impl Counter {
    fn change(&mut self, charge: &CapCharge, combine: fn(u64, u64) -> u64) {
        for (measure, amount) in &charge.task {
            let sum = self.amounts.entry(measure.clone()).or_default();
            *sum = combine(*sum, *amount);
        }
        self.amounts.retain(|_, sum| *sum > 0);
        if let Some(gang) = &charge.gang {
            match combine(self.gangs.remove(gang).unwrap_or(0), 1) {
                0 => {}
                tasks => drop(self.gangs.insert(gang.clone(), tasks)),
            }
        }
    }

    fn get(&self, measure: &Measure) -> u64 {
        let gangs = if *measure == Measure::Jobs {
            self.gangs.len() as u64
        } else {
            0
        };
        gangs.saturating_add(self.amounts.get(measure).copied().unwrap_or(0))
    }
}

/// The use of each cap that counts any run.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct CapLedger {
    policy: Arc<Policy>,
    counters: CowMap<Cap, Arc<Counter>>,
}

impl CapLedger {
    pub(crate) fn of(state: &State) -> Self {
        let mut ledger = Self {
            policy: Arc::clone(state.policy()),
            counters: CowMap::default(),
        };
        for run in state.all_runs().filter(|run| !run.phase.is_terminal()) {
            ledger.change(run, u64::saturating_add);
        }
        ledger
    }

    pub(crate) fn change(&mut self, run: &Run, combine: fn(u64, u64) -> u64) {
        if self.policy.is_empty() || run.is_overhead() {
            return;
        }
        let charge = CapCharge::of_run(run);
        for (cap, _) in caps_of(&self.policy, &run.role, &run.terms) {
            let is_unused = self.counters.change(cap.clone(), |counter| {
                Arc::make_mut(counter).change(&charge, combine);
                **counter == Counter::default()
            });
            if is_unused {
                self.counters.remove(&cap);
            }
        }
    }
}

fn caps_of(policy: &Policy, role: &RolePath, terms: &Terms) -> Vec<(Cap, Limits)> {
    let rules = rules_of(policy, role, terms);
    let mut caps = rules.caps();
    if !rules.is_preemptible() {
        caps.push((Cap::non_preemptible(role.as_str()), Limits::new()));
    }
    caps
}

/// A role's share of one kind, as far as work that cannot be preempted is concerned.
#[derive(Clone, Copy, Default)]
struct Commitment {
    /// Its own such work, and what its children own or hold in that way.
    below: u64,
    guarantee: u64,
    /// The owned nodes of its subtree, which come on top of the guarantee.
    nodes: u64,
}

impl State {
    /// The caps that count work with these effective terms. The limits of work that cannot be
    /// preempted are left empty; see [`Self::non_preemptible_limits`].
    #[must_use]
    pub fn caps_of(&self, role: &RolePath, terms: &Terms) -> Vec<(Cap, Limits)> {
        caps_of(self.policy(), role, terms)
    }

    /// What live runs use of a cap.
    #[must_use]
    pub fn cap_usage(&self, cap: &Cap, measure: &Measure) -> u64 {
        let counter = self.ledger.caps.counters.get(cap);
        counter.map_or(0, |it| it.get(measure))
    }

    /// Whether a cap already counts the gang as a running job.
    #[must_use]
    pub fn counts_gang(&self, cap: &Cap, gang: &GangId) -> bool {
        let counter = self.ledger.caps.counters.get(cap);
        counter.is_some_and(|it| it.gangs.contains_key(gang))
    }

    /// The caps that count any run.
    pub fn used_caps(&self) -> impl Iterator<Item = &Cap> {
        self.ledger.caps.counters.keys()
    }

    /// The most that a role may hold in work that cannot be preempted: what it and its ancestors
    /// own, and what nobody owns, less such work of others. `pending` adds to the runs' use of a cap.
    #[must_use]
    pub fn non_preemptible_limits(
        &self,
        role: &str,
        pending: &dyn Fn(&Cap, &Measure) -> u64,
    ) -> Limits {
        let guaranteed = self.roles().flat_map(|it| it.quota.guarantee.keys());
        let kinds: BTreeSet<Kind> = guaranteed.flat_map(with_top_class).collect();
        let limit = |kind: Kind| {
            let measure = Measure::Resource(kind.clone());
            let used = |path: &str| {
                let cap = Cap::non_preemptible(path);
                self.cap_usage(&cap, &measure)
                    .saturating_add(pending(&cap, &measure))
            };
            let limit = used(role).saturating_add(self.uncommitted(role, &kind, &used));
            (measure, limit)
        };
        kinds.into_iter().map(limit).collect()
    }

    /// How much more of a kind the role can hold for good without touching another's guarantee.
    fn uncommitted(&self, role: &str, kind: &Kind, used: &dyn Fn(&str) -> u64) -> u64 {
        let mut open: BTreeMap<&str, Commitment> = BTreeMap::new();
        for record in self.roles() {
            let guarantee = &record.quota.guarantee;
            let parts = guarantee.iter().filter(|(it, _)| *it != kind);
            let parts = parts.filter(|(it, _)| with_top_class(it).any(|top| top == *kind));
            let parts = parts.fold(0, |sum: u64, (_, it)| sum.saturating_add(*it));
            let commitment = Commitment {
                below: used(record.path.as_str()),
                guarantee: guarantee.get(kind).copied().unwrap_or(0).max(parts),
                nodes: 0,
            };
            open.insert(record.path.as_str(), commitment);
        }
        for (agent, owner) in self.owned_nodes() {
            let total = self
                .inventory(agent)
                .map(|it| Charge::of(&it.total).get(kind));
            let nodes = &mut open.entry(owner.as_str()).or_default().nodes;
            *nodes = nodes.saturating_add(total.unwrap_or(0));
        }
        let mut unowned = self.capacity_of(kind);
        let mut unused: u64 = 0;
        // Children sort after their parents.
        while let Some((path, it)) = open.pop_last() {
            let owned = it.guarantee.saturating_add(it.nodes);
            if role
                .strip_prefix(path)
                .is_some_and(|it| it.is_empty() || it.starts_with('/'))
            {
                unused = unused.saturating_add(owned.saturating_sub(it.below));
            }
            let committed = owned.max(it.below);
            if let Some((parent, _)) = path.rsplit_once('/') {
                let parent = open.entry(parent).or_default();
                parent.below = parent.below.saturating_add(committed);
                parent.nodes = parent.nodes.saturating_add(it.nodes);
            } else {
                unowned = unowned.saturating_sub(committed);
            }
        }
        unowned.saturating_add(unused)
    }
}

/// A kind and, for a subclass of devices, its top class.
fn with_top_class(kind: &Kind) -> impl Iterator<Item = Kind> {
    let top = if let Kind::Device(class) = kind {
        let top = class.as_str().split_once('/');
        top.and_then(|(top, _)| ClassPath::new(top).ok())
    } else {
        None
    };
    std::iter::once(kind.clone()).chain(top.map(Kind::Device))
}

/// What the earlier tasks of one launch add to the caps.
#[derive(Debug, Default)]
pub(crate) struct LaunchCaps(BTreeMap<Cap, Counter>);

impl LaunchCaps {
    /// Checks that one more task fits under its caps.
    pub(crate) fn check(
        &self,
        state: &State,
        caps: &[(Cap, Limits)],
        charge: &CapCharge,
    ) -> Result<(), Box<CapExcess>> {
        let pending =
            |cap: &Cap, measure: &Measure| self.0.get(cap).map_or(0, |it| it.get(measure));
        for (cap, limits) in caps {
            let computed = (cap.key == Key::Preemptible)
                .then(|| state.non_preemptible_limits(&cap.scope.name, &pending));
            let starts_job = charge.gang.as_ref().is_some_and(|gang| {
                let earlier = self.0.get(cap);
                !state.counts_gang(cap, gang)
                    && earlier.is_none_or(|it| !it.gangs.contains_key(gang))
            });
            for (measure, limit) in computed.as_ref().unwrap_or(limits) {
                let wanted = charge.task.get(measure).copied();
                let wanted = wanted.unwrap_or((starts_job && *measure == Measure::Jobs).into());
                let used = state
                    .cap_usage(cap, measure)
                    .saturating_add(pending(cap, measure));
                if wanted > limit.saturating_sub(used) {
                    return Err(Box::new(CapExcess {
                        cap: cap.clone(),
                        measure: measure.clone(),
                        limit: *limit,
                        used,
                        wanted,
                    }));
                }
            }
        }
        Ok(())
    }

    pub(crate) fn add(&mut self, state: &State, caps: Vec<(Cap, Limits)>, mut charge: CapCharge) {
        for (cap, _) in caps {
            charge.gang.take_if(|gang| state.counts_gang(&cap, gang));
            let counter = self.0.entry(cap).or_default();
            counter.change(&charge, u64::saturating_add);
        }
    }
}
