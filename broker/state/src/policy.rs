//! The site policy in the state: its history, and what it makes of a claim.
//!
//! The batch framework applies the policy to its jobs before it declares claims. A person's own
//! framework cannot be trusted with that, so the state does it for those.

use std::sync::Arc;

use mete_model::constraints::{NODE, Predicate, TAINT, Test, Toleration};
use mete_model::policy::{JobRules, JobSize, Key, Policy, Scope, ScopeKind, Submission, Violation};
use mete_model::quota::{Band, Charge, Kind};
use mete_model::{Claim, ClaimTerms, FrameworkId, RolePath, Span, Terms};

use crate::POLICY_LEVEL;
use crate::cap_ledger::rules_of;
pub use crate::policy_history::PolicyEdit;
use crate::record::Agent;
use crate::state::State;

impl State {
    /// The site policy.
    #[must_use]
    pub fn policy(&self) -> &Arc<Policy> {
        &self.policy.current
    }

    /// The log index of the policy's last change; 0 if there never was one.
    #[must_use]
    pub fn policy_revision(&self) -> u64 {
        self.policy.edits.back().map_or(0, |it| it.revision)
    }

    /// The latest changes of the policy, newest first.
    pub fn policy_edits(&self) -> impl Iterator<Item = &PolicyEdit> {
        self.policy.edits.iter().rev().map(|it| &**it)
    }

    /// The rules for work with these effective terms.
    #[must_use]
    pub fn rules_of<'a>(&'a self, role: &'a RolePath, terms: &'a Terms) -> JobRules<'a> {
        rules_of(self.policy(), role, terms)
    }

    /// Whether work with these effective terms may be a victim for other work.
    #[must_use]
    pub fn is_preemptible(&self, role: &RolePath, terms: &Terms) -> bool {
        self.policy().is_empty() || self.rules_of(role, terms).is_preemptible()
    }

    /// The person whose own framework this is.
    pub(crate) fn person_of(&self, framework: FrameworkId) -> Option<&str> {
        let principal = &self.framework(framework)?.principal;
        principal
            .strip_prefix("user:")
            .filter(|_| self.level() >= POLICY_LEVEL)
    }

    /// The time limit that a task gets if it states none. Only a person's framework has one: the
    /// others apply the default themselves, so their task without a limit really has none.
    pub(crate) fn imposed_time(
        &self,
        framework: FrameworkId,
        role: &RolePath,
        terms: &Terms,
    ) -> Option<Span> {
        self.person_of(framework)?;
        self.rules_of(role, terms).default_time()
    }

    /// A claim's effective terms: as the policy completes them, and with the band capped at the
    /// role's `max_band`, or at `spill` beyond its budgets.
    #[must_use]
    pub fn terms_of(&self, framework: FrameworkId, claim: &Claim) -> Terms {
        let terms = self.terms_under_policy(framework, &claim.role, &claim.terms);
        let highest = if self.spills(framework, claim, &terms) {
            Band::Spill
        } else {
            self.highest_band(&claim.role)
        };
        if terms.band <= highest {
            return terms;
        }
        let mut terms = ClaimTerms::clone(&terms);
        terms.band = highest;
        Terms::new(terms)
    }

    pub(crate) fn terms_under_policy(
        &self,
        framework: FrameworkId,
        role: &RolePath,
        terms: &Terms,
    ) -> Terms {
        let terms = match self.person_of(framework) {
            Some(user) => self.personal_terms(user, role, terms),
            None => terms.clone(),
        };
        if self.owners.is_empty() || self.is_preemptible(role, &terms) {
            return terms;
        }
        let foreign = self.owned_nodes().filter(|(_, it)| !role.is_within(it));
        let names = foreign.filter_map(|(agent, _)| Some(self.agent(agent)?.node_name.clone()));
        let mut names: Vec<String> = names.collect();
        if names.is_empty() {
            return terms;
        }
        names.sort();
        let mut terms = ClaimTerms::clone(&terms);
        terms.constraints.nodes.push(Predicate {
            label: NODE.to_owned(),
            test: Test::NotIn(names),
        });
        Terms::new(terms)
    }

    /// The terms of a person's work, with its partition, QOS, nodes, tolerations and band.
    #[must_use]
    pub fn personal_terms(&self, user: &str, role: &RolePath, terms: &Terms) -> Terms {
        let named = terms.job().cloned().unwrap_or_default();
        let rules = self.policy().rules_with_defaults(Submission {
            user,
            role,
            partition: &named.partition,
            qos: &named.qos,
        });
        let mut terms = ClaimTerms::clone(terms);
        let job = terms.job.insert(Default::default());
        (job.user, job.partition, job.qos) =
            (user.into(), rules.partition.into(), rules.qos.into());
        job.reservation.clone_from(&named.reservation);
        job.reservation_group.clone_from(&named.reservation_group);
        terms.constraints.nodes.extend(rules.node_constraints());
        terms.constraints.tolerates.extend(rules.tolerations());
        let wanted = Some(terms.band).filter(|it| *it != Band::default());
        terms.band = rules.band(wanted).unwrap_or_default();
        Terms::new(terms)
    }

    /// Checks a task of a person's framework, given its [`Self::personal_terms`]. `tasks` is the most
    /// that its claim can run at once. Groups are unknown here, so the caller checks access.
    ///
    /// # Errors
    /// The first rule that it breaks.
    pub fn check_personal_task(
        &self,
        (role, terms): (&RolePath, &Terms),
        (task, tasks): (&Charge, u32),
    ) -> Result<(), Violation> {
        let (policy, rules) = (self.policy(), self.rules_of(role, terms));
        let names = [
            (ScopeKind::Partition, rules.partition, Key::DefaultPartition),
            (ScopeKind::Qos, rules.qos, Key::DefaultQos),
        ];
        for (kind, name, key) in names {
            let is_optional = !policy.has(kind) || (kind, name) == (ScopeKind::Qos, "");
            if !is_optional && policy.get(kind, name).is_none() {
                let fault = match name {
                    "" => "has no default partition; name one in the claim".to_owned(),
                    _ => format!("has no {}", Scope::new(kind, name).describe()),
                };
                return Err(Violation::new(&Scope::CLUSTER, key, &fault));
            }
        }
        // A task without memory has no limit, and no cap would count it.
        let keys = [
            Key::DefaultMemory,
            Key::DefaultMemoryPerCpu,
            Key::MaxMemoryPerCpu,
        ];
        for key in keys.into_iter().filter(|_| task.get(&Kind::Memory) == 0) {
            if let Some((_, scope)) = rules.lowest(mete_model::policy::Rules::bytes, key) {
                let fault = "limits every job's memory; state the task's memory";
                return Err(Violation::new(scope, key, fault));
            }
        }
        if task.get(&Kind::Memory) == 0 {
            rules.check_unlimited_memory()?;
        }
        rules.check_booking(terms.job().map_or("", |it| &it.reservation))?;
        rules.check_tolerations(&terms.constraints.tolerates)?;
        let tasks = if terms.is_gang() {
            tasks.max(terms.min)
        } else {
            1
        };
        rules.check_size(&JobSize::of_tasks(task, tasks.into()))
    }

    /// Checks the node and the time limit of such a task.
    pub(crate) fn check_personal_launch(
        &self,
        (role, terms): (&RolePath, &Terms),
        (agent, task, tasks): (&Agent, &Charge, u32),
        limit: Option<Span>,
    ) -> Result<(), Violation> {
        self.check_personal_task((role, terms), (task, tasks))?;
        let (rules, node) = (self.rules_of(role, terms), &agent.node_name);
        let mut labels = agent.inventory.labels.clone();
        labels.insert(NODE.to_owned(), node.clone());
        if !rules.node_constraints().iter().all(|it| it.holds(&labels)) {
            let scope = Scope::new(ScopeKind::Partition, rules.partition);
            return Err(Violation::new(
                &scope,
                Key::Nodes,
                &format!("has no node {node}"),
            ));
        }
        let taints = labels.iter().filter_map(|(label, value)| {
            Some(Toleration {
                taint: label.strip_prefix(TAINT)?.to_owned(),
                value: Some(value.clone()),
            })
        });
        rules.check_tolerations(&taints.collect::<Vec<_>>())?;
        if let Some(scope) = rules.table_with(Key::WholeNodes, true)
            && task.get(&Kind::Cpu) < agent.inventory.total.cpu.0
        {
            let fault = format!("gives out whole nodes; take all CPUs of {node}");
            return Err(Violation::new(scope, Key::WholeNodes, &fault));
        }
        rules.check_time(limit.or(rules.default_time()))
    }
}
