//! A queued job under the current site policy: its rules, and the partitions in which it may start.

use std::sync::Arc;

use mete_proto::batch::v1::JobSpec;
use mete_proto::types::v1::JobTerms;
use mete_sdk::Slot;
use mete_sdk::model::constraints::{NODE, Predicate};
use mete_sdk::model::policy::{JobRules, Policy, Scope, ScopeKind, Submission};

use crate::job::element::State;
use crate::job::{Admitted, Job};

/// Separates a claim's id from the position of its partition in the job's list.
const SEPARATOR: &str = "+@";

/// One of a job's partitions. Each has claims of its own.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Target {
    /// The position in the job's list.
    pub index: usize,
    /// Empty if the job has none.
    pub partition: String,
    /// Elements may start there now.
    pub is_open: bool,
    /// The job prefers another open one.
    pub is_alternative: bool,
}

impl Target {
    /// The position of the partition that a claim is for.
    pub(crate) fn index_of(claim: &str) -> usize {
        let index = claim
            .rsplit_once(SEPARATOR)
            .and_then(|it| it.1.parse().ok());
        index.unwrap_or(0)
    }

    /// The id of a claim, given that for the job's first partition.
    pub(crate) fn claim_id(&self, first: &str) -> String {
        match self.index {
            0 => first.to_owned(),
            index => format!("{first}{SEPARATOR}{index:02}"),
        }
    }
}

/// The time limit of an attempt that starts in a partition; 0 = none.
pub(crate) fn time_limit_in(spec: &JobSpec, partition: &str) -> u64 {
    let own = spec.partition_time_limits_ms.get(partition);
    own.copied().unwrap_or(spec.time_limit_ms)
}

/// The conditions on the nodes of a partition.
#[derive(Default)]
pub(crate) struct NodeFilter(Vec<Predicate>);

impl NodeFilter {
    /// Whether a slot is in the partition. It may have been offered for an earlier claim.
    pub(crate) fn admits(&self, slot: &Slot) -> bool {
        self.0.iter().all(|it| match it.label.as_str() {
            NODE => it.test.holds(Some(&slot.node)),
            _ => it.holds(&slot.labels),
        })
    }
}

impl Job {
    /// Records that this policy has admitted the job.
    pub(crate) fn admit_under(&mut self, policy: &Arc<Policy>) {
        self.policy = Arc::clone(policy);
        self.admitted = Admitted {
            policy: !policy.is_empty(),
            partitions: !self.spec.partition.is_empty() && policy.has(ScopeKind::Partition),
            qos: !self.spec.qos.is_empty() && policy.has(ScopeKind::Qos),
        };
    }

    /// Its partitions in the order of preference, or one empty name.
    pub(crate) fn partitions(&self) -> impl Iterator<Item = &str> {
        let names = self.admitted.partitions.then_some(&*self.spec.partition);
        names.unwrap_or_default().split(',')
    }

    /// Its time limit in the partition of an element's attempt, or else in the preferred one.
    pub(crate) fn time_limit_at(&self, at: usize) -> u64 {
        match self.elements.get(at).and_then(|it| it.current.as_deref()) {
            Some(attempt) => time_limit_in(&self.spec, &attempt.partition),
            None => self.spec.time_limit_ms,
        }
    }

    /// The rules that match it in a partition; `None` if its role is invalid.
    pub(crate) fn rules<'a>(&'a self, partition: &'a str) -> Option<JobRules<'a>> {
        let qos = self.admitted.qos.then_some(&*self.spec.qos);
        Some(self.policy.rules_for(Submission {
            user: &self.spec.user,
            role: self.role.as_ref()?,
            partition,
            qos: qos.unwrap_or_default(),
        }))
    }

    /// The rules that shape its claims. A job from before the policy has none.
    pub(crate) fn claim_rules<'a>(&'a self, target: &'a Target) -> Option<JobRules<'a>> {
        self.admitted
            .policy
            .then(|| self.rules(&target.partition))?
    }

    pub(crate) fn node_filter(&self, target: &Target) -> NodeFilter {
        let rules = self.claim_rules(target);
        NodeFilter(rules.map(|it| it.node_constraints()).unwrap_or_default())
    }

    /// What the masters learn about the job. A recorded name must not select a later table.
    pub(crate) fn terms(&self, target: &Target) -> JobTerms {
        let name = |kind, name: &str, is_admitted: bool| {
            let is_sent = is_admitted || self.policy.get(kind, name).is_none();
            if is_sent { name } else { "" }.to_owned()
        };
        JobTerms {
            user: self.spec.user.clone(),
            partition: match target.partition.as_str() {
                "" => name(ScopeKind::Partition, &self.spec.partition, false),
                partition => partition.to_owned(),
            },
            qos: name(ScopeKind::Qos, &self.spec.qos, self.admitted.qos),
            alternative: target.is_alternative,
            waited_ms: self.wait.credit.0,
            waiting_since_ms: self.wait.claimed_since.map_or(0, |it| it.0),
            reservation: self.spec.reservation.clone(),
            reservation_group: self.spec.reservation_group.clone(),
        }
    }

    /// Without any policy, nothing restricts a job.
    fn is_removed(&self, kind: ScopeKind, name: &str) -> bool {
        !name.is_empty() && !self.policy.is_empty() && self.policy.get(kind, name).is_none()
    }

    /// Its QOS or first partition, if the policy has lost that QOS or all its partitions.
    pub(crate) fn removed_table(&self) -> Option<Scope> {
        if self.admitted.qos && self.is_removed(ScopeKind::Qos, &self.spec.qos) {
            return Some(Scope::new(ScopeKind::Qos, &self.spec.qos));
        }
        let kind = ScopeKind::Partition;
        let are_removed = self.partitions().all(|it| self.is_removed(kind, it));
        let first = self.partitions().next().filter(|_| are_removed)?;
        Some(Scope::new(kind, first))
    }

    /// The partitions of the running elements.
    pub(crate) fn running_in(&self) -> impl Iterator<Item = &str> {
        let elements = self.elements.touched().iter();
        let running = elements.filter(|it| matches!(it.state, State::Running | State::Cancelling));
        let attempts = running.filter_map(|it| it.current.as_deref());
        attempts.map(|it| it.partition.as_str())
    }

    /// Its partitions, in the order of preference. A gang grows only where it runs.
    pub(crate) fn targets(&self) -> Vec<Target> {
        let is_bound = self.spec.gang && self.admitted.partitions && self.counts().running > 0;
        let gang_in = is_bound.then(|| self.running_in().find(|it| !it.is_empty()));
        let has_tables = self.removed_table().is_none();
        let mut has_open = false;
        let targets = self.partitions().enumerate().map(|(index, name)| {
            let is_open = has_tables
                && !self.is_removed(ScopeKind::Partition, name)
                && gang_in.flatten().is_none_or(|it| it == name);
            let is_alternative = has_open;
            has_open |= is_open;
            Target {
                index,
                partition: name.to_owned(),
                is_open,
                is_alternative,
            }
        });
        targets.collect()
    }

    /// The partitions in which elements may start now.
    pub(crate) fn open_targets(&self) -> Vec<Target> {
        let mut targets = self.targets();
        targets.retain(|it| it.is_open);
        targets
    }
}
