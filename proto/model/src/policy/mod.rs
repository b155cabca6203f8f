//! Site policy: the rules of partitions, QOS, roles and users.
//!
//! A policy is a set of tables. Each has a [`Scope`], which says to which jobs it applies, and
//! [`Rules`]. All rules that match a job apply, and the most specific default wins. The masters and
//! the batch framework both decide through [`Policy::rules_for`], so they agree.

mod access;
mod accounts;
mod bounds;
mod budget;
mod caps;
mod changes;
mod delegation;
mod edit;
mod keys;
mod limits;
mod matching;
mod price;
mod scope;
#[cfg(test)]
mod tests;
mod validate;

use std::collections::BTreeMap;

pub use bounds::JobSize;
pub use budget::billed_hours;
pub use caps::{Cap, CapExcess};
pub use changes::PolicyChange;
pub use edit::{Action, Edit};
pub use keys::{Key, Rules, Value, ValueType};
pub use limits::{Limits, Measure};
pub use matching::{DefaultMemory, JobRules, Submission, Violation};
pub use price::{BILLING_UNIT, Price, cost};
pub use scope::{Scope, ScopeKind};
pub use validate::fits_in_claim;

use crate::RolePath;

/// A site's policy. An empty one has no effect.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct Policy {
    /// A partition or QOS exists if it has a table, even an empty one.
    pub tables: BTreeMap<Scope, Rules>,
}

impl Policy {
    /// Whether it has no table.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.tables.is_empty()
    }

    /// The table of a scope, created on first use.
    pub fn table(&mut self, scope: Scope) -> &mut Rules {
        self.tables.entry(scope).or_default()
    }

    /// The tables of one kind, in the order of their names.
    pub fn of_kind(&self, kind: ScopeKind) -> impl Iterator<Item = (&Scope, &Rules)> {
        let tables = self.tables.range(Scope::new(kind, "")..);
        tables.take_while(move |(scope, _)| scope.kind == kind)
    }

    /// Whether any table is of this kind.
    #[must_use]
    pub fn has(&self, kind: ScopeKind) -> bool {
        self.of_kind(kind).next().is_some()
    }

    /// The table of the partition, QOS, role or user with this name.
    #[must_use]
    pub fn get(&self, kind: ScopeKind, name: &str) -> Option<&Rules> {
        self.tables.get(&Scope::new(kind, name))
    }

    /// The name that it gives the cluster in Slurm's commands.
    #[must_use]
    pub fn cluster_name(&self) -> Option<&str> {
        self.tables.get(&Scope::CLUSTER)?.name(Key::Name)
    }

    /// The role whose `account` is this name.
    #[must_use]
    pub fn role_of_account(&self, account: &str) -> Option<&str> {
        let mut roles = self.of_kind(ScopeKind::Role);
        let (scope, _) = roles.find(|(_, rules)| rules.name(Key::Account) == Some(account))?;
        Some(&scope.name)
    }

    /// The name of a role in Slurm's commands.
    #[must_use]
    pub fn account_of_role<'a>(&'a self, role: &'a str) -> &'a str {
        let rules = self.get(ScopeKind::Role, role);
        rules.and_then(|it| it.name(Key::Account)).unwrap_or(role)
    }

    /// The role of a user's jobs that name none. `partition` may be empty.
    #[must_use]
    pub fn default_role(&self, user: &str, partition: &str) -> Option<RolePath> {
        let tables = [
            (ScopeKind::User, user),
            (ScopeKind::Partition, partition),
            (ScopeKind::Cluster, ""),
        ];
        let mut tables = tables.iter().filter_map(|it| self.get(it.0, it.1));
        RolePath::new(tables.find_map(|it| it.name(Key::DefaultRole))?).ok()
    }
}
