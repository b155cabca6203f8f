//! Edits of single keys and tables. Each can be repeated without a further effect, because clients
//! retry a call whose answer was lost.

use std::collections::BTreeSet;

use super::{Key, Policy, Scope, ScopeKind, Value};

/// One change of one table.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Edit {
    /// The table.
    pub scope: Scope,
    /// What happens to it.
    pub action: Action,
}

/// What an [`Edit`] does.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Action {
    /// Replaces a key's value.
    Set(Key, Value),
    /// Removes a key.
    Unset(Key),
    /// Adds names to a list, or sets some measures of a key's amounts.
    Add(Key, Value),
    /// Removes names from a list, or some measures whatever their amounts.
    Remove(Key, Value),
    /// Adds a table. A role becomes an account, and a user in a role its member.
    Create,
    /// Removes a table with what depends on it.
    Delete,
}

impl Policy {
    /// Applies an edit. The result still has to pass [`Self::validate`].
    ///
    /// # Errors
    /// Why the edit has no meaning here.
    pub fn edit(&mut self, Edit { scope, action }: &Edit) -> Result<(), String> {
        let is_named = matches!(scope.kind, ScopeKind::Partition | ScopeKind::Qos);
        let existed = self.tables.contains_key(scope);
        match action {
            Action::Create => self.create(scope),
            Action::Delete => self.delete(scope),
            Action::Set(..) | Action::Unset(_) | Action::Add(..) | Action::Remove(..)
                if is_named && !existed =>
            {
                return Err(format!("{} is not defined; add it first", scope.describe()));
            }
            Action::Set(key, value) => drop(self.table(scope.clone()).set(*key, value.clone())),
            Action::Unset(key) => self.unset(scope, *key),
            Action::Add(key, value) => self.merge(scope, *key, value, true)?,
            Action::Remove(key, value) => self.merge(scope, *key, value, false)?,
        }
        Ok(())
    }

    /// The `allow` list that binds a table's jobs: its own, or else the one that it inherits.
    #[must_use]
    pub fn list_in_force(&self, scope: &Scope, key: Key) -> Option<&BTreeSet<String>> {
        scope
            .lineage()
            .iter()
            .find_map(|it| self.tables.get(it)?.names(key))
    }

    /// A table goes with its last key, unless it defines a partition or QOS.
    pub(super) fn unset(&mut self, scope: &Scope, key: Key) {
        if let Some(rules) = self.tables.get_mut(scope)
            && rules.0.remove(&key).is_some()
            && rules.0.is_empty()
            && !matches!(scope.kind, ScopeKind::Partition | ScopeKind::Qos)
        {
            self.tables.remove(scope);
        }
    }

    fn merge(&mut self, scope: &Scope, key: Key, part: &Value, adds: bool) -> Result<(), String> {
        let (rules, name) = (self.tables.get(scope), key.name());
        // Without such a list everything is allowed, so starting from an empty one would shut out
        // all that the edit does not name.
        let is_exclusive = key == Key::Nodes || name.starts_with("allow_");
        let new = if let Value::Names(part) = part {
            let old = if is_exclusive {
                let fault = || {
                    format!("{scope}.{name} is not set, so it excludes nothing; set the whole list")
                };
                self.list_in_force(scope, key).ok_or_else(fault)?.clone()
            } else {
                rules
                    .and_then(|it| it.names(key))
                    .cloned()
                    .unwrap_or_default()
            };
            let names: BTreeSet<_> = old
                .union(part)
                .filter(|it| adds || !part.contains(*it))
                .cloned()
                .collect();
            (is_exclusive || !names.is_empty()).then_some(Value::Names(names))
        } else if let Value::Limits(part) = part {
            let mut limits = rules
                .and_then(|it| it.limits(key))
                .cloned()
                .unwrap_or_default();
            limits.extend(part.clone());
            limits.retain(|measure, _| adds || !part.contains_key(measure));
            (!limits.is_empty()).then_some(Value::Limits(limits))
        } else {
            return Err(format!("{name} has a single value; set or unset it"));
        };
        match new {
            Some(value) => drop(self.table(scope.clone()).set(key, value)),
            None => self.unset(scope, key),
        }
        Ok(())
    }
}
