//! Counts the live runs against the caps of the site policy. The counts are derived from the runs,
//! and rebuilt when the policy changes.

use std::collections::BTreeMap;
use std::sync::Arc;

use mete_model::policy::{Cap, JobRules, Key, Limits, Measure, Policy, Scope, Submission};
use mete_model::quota::Charge;
use mete_model::{AgentId, ClaimId, FrameworkId, RolePath, Terms};

use crate::bill::Integral;
use crate::cow_map::CowMap;
use crate::record::Run;

/// The claim that stands for a gang: its own, or the first of its sets.
pub type GangId = (FrameworkId, ClaimId);

/// What tasks add to the caps that count them.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CapCharge {
    /// For each task.
    pub task: Limits,
    /// Set if the tasks are one job together.
    pub gang: Option<GangId>,
    /// The node of a job's task, once it has one.
    pub node: Option<AgentId>,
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
            node: None,
        }
    }

    /// The charge of the task on a node.
    pub(crate) fn on(mut self, agent: AgentId) -> Self {
        self.node = self.task.contains_key(&Measure::Nodes).then_some(agent);
        self
    }

    fn of_run(run: &Run) -> Self {
        let (claim, is_pod) = (run.claim.as_ref(), run.spec.pod.name.is_some());
        let task = Charge::of(&run.resources);
        Self::new((run.framework, claim), &run.terms, &task, is_pod).on(run.agent)
    }
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Counter {
    amounts: Limits,
    /// The live tasks of each gang.
    pub(crate) gangs: BTreeMap<GangId, u64>,
    /// What its jobs hold on each node, if the cap limits nodes.
    pub(crate) nodes: BTreeMap<AgentId, Limits>,
}

fn change_sums(sums: &mut Limits, amounts: &Limits, combine: fn(u64, u64) -> u64) {
    for (measure, amount) in amounts {
        let sum = sums.entry(measure.clone()).or_default();
        *sum = combine(*sum, *amount);
    }
    sums.retain(|_, sum| *sum > 0);
}

impl Counter {
    pub(crate) fn change(
        &mut self,
        limits: &Limits,
        charge: &CapCharge,
        combine: fn(u64, u64) -> u64,
    ) {
        change_sums(&mut self.amounts, &charge.task, combine);
        if let Some(node) = charge.node.filter(|_| limits.contains_key(&Measure::Nodes)) {
            let mut held = self.nodes.remove(&node).unwrap_or_default();
            change_sums(&mut held, &charge.task, combine);
            self.nodes
                .extend((!held.is_empty()).then_some((node, held)));
        }
        if let Some(gang) = &charge.gang {
            match combine(self.gangs.remove(gang).unwrap_or(0), 1) {
                0 => {}
                tasks => drop(self.gangs.insert(gang.clone(), tasks)),
            }
        }
    }

    pub(crate) fn get(&self, measure: &Measure) -> u64 {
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
    pub(crate) counters: CowMap<Cap, Arc<Counter>>,
    has_budgets: bool,
    /// What the runs may still spend of each budget.
    pub(crate) set_aside: CowMap<Scope, Integral>,
}

impl CapLedger {
    pub(crate) fn of<'a>(policy: &Arc<Policy>, runs: impl Iterator<Item = &'a Run>) -> Self {
        let mut ledger = Self {
            policy: Arc::clone(policy),
            counters: CowMap::default(),
            has_budgets: policy.tables.values().any(|it| it.has(Key::Budget)),
            set_aside: CowMap::default(),
        };
        for run in runs.filter(|run| !run.phase.is_terminal()) {
            ledger.change(run, u64::saturating_add);
            ledger.change_set_aside(run, 1);
        }
        ledger
    }

    /// Adds what a run may still spend to its budgets, or removes it if `sign` is -1.
    pub(crate) fn change_set_aside(&mut self, run: &Run, sign: i128) {
        if !self.has_budgets {
            return;
        }
        for (scope, _) in rules_of(&self.policy, &run.role, &run.terms).budgets() {
            let mut sum = self.set_aside.remove(scope).unwrap_or_default();
            sum.set_aside(&run.bill, sign);
            if sum != Integral::default() {
                self.set_aside.insert(scope.clone(), sum);
            }
        }
    }

    pub(crate) fn recount_set_aside<'a>(&mut self, runs: impl Iterator<Item = &'a Arc<Run>>) {
        self.set_aside = CowMap::default();
        runs.filter(|run| !run.phase.is_terminal())
            .for_each(|run| self.change_set_aside(run, 1));
    }

    pub(crate) fn change(&mut self, run: &Run, combine: fn(u64, u64) -> u64) {
        if self.policy.is_empty() || run.is_overhead() {
            return;
        }
        let charge = CapCharge::of_run(run);
        for (cap, limits) in caps_of(&self.policy, &run.role, &run.terms) {
            let is_unused = self.counters.change(cap.clone(), |counter| {
                Arc::make_mut(counter).change(&limits, &charge, combine);
                **counter == Counter::default()
            });
            if is_unused {
                self.counters.remove(&cap);
            }
        }
    }
}

pub(crate) fn caps_of(policy: &Policy, role: &RolePath, terms: &Terms) -> Vec<(Cap, Limits)> {
    let rules = rules_of(policy, role, terms);
    let mut caps = rules.caps();
    if !rules.is_preemptible() {
        caps.push((Cap::non_preemptible(role.as_str()), Limits::new()));
    }
    caps
}

/// The rules for work with these terms.
pub(crate) fn rules_of<'a>(
    policy: &'a Policy,
    role: &'a RolePath,
    terms: &'a Terms,
) -> JobRules<'a> {
    match terms.job() {
        Some(job) => policy.rules_for(Submission {
            user: &job.user,
            role,
            partition: &job.partition,
            qos: &job.qos,
        }),
        None => policy.rules_for_role(role),
    }
}
