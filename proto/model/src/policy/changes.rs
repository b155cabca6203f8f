//! The differences between two policies, for plans and the history.

use std::collections::BTreeSet;

use super::{Key, Policy, Rules, Scope, Value};

/// A rule that was set, changed or removed, or else a table that was added or removed.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct PolicyChange {
    /// The table.
    pub scope: Scope,
    /// `None` for the table itself, whose values are `Flag(true)` while it exists.
    pub key: Option<Key>,
    /// The value before.
    pub old: Option<Value>,
    /// The value after.
    pub new: Option<Value>,
}

impl Policy {
    /// What turns this policy into `new`, in the order of a file.
    #[must_use]
    pub fn changes_to(&self, new: &Self) -> Vec<PolicyChange> {
        let scopes: BTreeSet<&Scope> = self.tables.keys().chain(new.tables.keys()).collect();
        let mut changes = Vec::new();
        for scope in scopes {
            let tables = [self.tables.get(scope), new.tables.get(scope)];
            let value = |rules: Option<&Rules>, key: Option<Key>| match key {
                Some(key) => rules?.0.get(&key).cloned(),
                None => rules.map(|_| Value::Flag(true)),
            };
            let keys = tables.iter().flatten().flat_map(|it| it.0.keys().copied());
            let keys: BTreeSet<Option<Key>> = keys.map(Some).chain([None]).collect();
            for key in keys {
                let [old, new] = tables.map(|rules| value(rules, key));
                if old != new {
                    changes.push(PolicyChange {
                        scope: scope.clone(),
                        key,
                        old,
                        new,
                    });
                }
            }
        }
        changes
    }
}
