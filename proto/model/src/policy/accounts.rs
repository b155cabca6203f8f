//! Adds and removes accounts, their members, partitions and QOS, and keeps the rules that name them
//! in step.

use std::collections::BTreeSet;

use super::{Key, Limits, Measure, Policy, Rules, Scope, ScopeKind, Submission, Value, Violation};
use crate::RolePath;

/// The table of a deleted account whose role still exists. Without one, the role would be open and
/// its waiting work free of limits.
fn closed() -> Rules {
    let nothing = Limits::from([(Measure::Jobs, 0), (Measure::Pods, 0)]);
    let mut rules = Rules::default();
    rules.set(Key::AllowUsers, Value::Names(BTreeSet::new()));
    rules.set(Key::Cap, Value::Limits(nothing));
    rules
}

impl Rules {
    /// The users that a role's table lists.
    pub fn users(&self) -> impl Iterator<Item = &String> {
        [Key::Members, Key::AllowUsers]
            .into_iter()
            .filter_map(|it| self.names(it))
            .flatten()
    }

    fn list_mut(&mut self, key: Key) -> Option<&mut BTreeSet<String>> {
        let Value::Names(names) = self.0.get_mut(&key)? else {
            return None;
        };
        Some(names)
    }

    /// Takes a name out of these lists and defaults.
    fn forget(&mut self, keys: &[Key], name: &str) {
        for key in keys {
            if let Some(names) = self.list_mut(*key) {
                names.remove(name);
            } else if self.name(*key) == Some(name) {
                self.0.remove(key);
            }
        }
    }
}

impl Policy {
    /// Whether the role is what remains of a deleted account.
    #[must_use]
    pub fn is_closed(&self, role: &str) -> bool {
        self.get(ScopeKind::Role, role) == Some(&closed())
    }

    /// The roles whose tables list the user.
    pub fn roles_of<'a>(&'a self, user: &'a str) -> impl Iterator<Item = &'a str> {
        let roles = self.of_kind(ScopeKind::Role);
        roles
            .filter(move |it| it.1.users().any(|it| it == user))
            .map(|it| it.0.name.as_str())
    }

    /// The rule that keeps a user without groups out of a role, whatever the partition and QOS.
    #[must_use]
    pub fn obstacle(&self, user: &str, role: &str) -> Option<Violation> {
        let scopes = Scope::role_user(role, user)
            .lineage()
            .into_iter()
            .chain([Scope::CLUSTER]);
        let tables = scopes.filter_map(|scope| {
            let mut rules = self.tables.get(&scope)?.clone();
            rules
                .0
                .retain(|key, _| !matches!(key, Key::AllowPartitions | Key::AllowQos));
            Some((scope, rules))
        });
        let (policy, role) = (
            Self {
                tables: tables.collect(),
            },
            &RolePath::new(role).ok()?,
        );
        policy
            .rules_for(Submission {
                user,
                role,
                partition: "",
                qos: "",
            })
            .check_access(&[])
            .err()
    }

    /// Whether any table gives the user's jobs a role.
    pub(super) fn has_default_role(&self, user: &str) -> bool {
        self.default_role(user, "").is_some()
            || self
                .of_kind(ScopeKind::Partition)
                .any(|it| it.1.has(Key::DefaultRole))
    }

    pub(super) fn create(&mut self, scope: &Scope) {
        if scope.kind == ScopeKind::Role {
            self.create_account(scope);
        } else if scope.kind == ScopeKind::RoleUser {
            let rules = self.table(Scope::new(ScopeKind::Role, &scope.name));
            let mut members = rules.names(Key::Members).cloned().unwrap_or_default();
            members.insert(scope.user.clone());
            rules.set(Key::Members, Value::Names(members));
            if !self.has_default_role(&scope.user) {
                let own = self.table(Scope::new(ScopeKind::User, &scope.user));
                own.set(Key::DefaultRole, Value::Name(scope.name.clone()));
            }
        } else {
            self.table(scope.clone());
        }
    }

    fn create_account(&mut self, scope: &Scope) {
        let role = scope.name.as_str();
        if self.is_closed(role) {
            self.tables.remove(scope);
        }
        if self.table(scope.clone()).has(Key::Account) {
            return;
        }
        let mut rules = Rules::default();
        let name = role.rsplit('/').next().unwrap_or(role);
        rules.set(Key::Account, Value::Name(name.to_owned()));
        rules.set(Key::AllowUsers, Value::Names(BTreeSet::new()));
        if name == role {
            // In Slurm, a top-level account inherits the QOS of the account `root`.
            let root = self
                .role_of_account("root")
                .and_then(|it| self.get(ScopeKind::Role, it));
            if let Some(names) = root.and_then(|it| it.names(Key::AllowQos)) {
                rules.set(Key::AllowQos, Value::Names(names.clone()));
            }
            let cluster = self.tables.get_mut(&Scope::CLUSTER);
            if let Some(roles) = cluster.and_then(|it| it.list_mut(Key::AllowRoles)) {
                roles.insert(role.to_owned());
            }
        }
        let table = self.table(scope.clone());
        rules.0.append(&mut table.0);
        *table = rules;
    }

    pub(super) fn delete(&mut self, scope: &Scope) {
        let name = scope.name.as_str();
        self.tables.remove(scope);
        let naming: &[Key] = match scope.kind {
            ScopeKind::Cluster => &[],
            ScopeKind::Partition => &[Key::DefaultPartition, Key::AllowPartitions],
            ScopeKind::Qos => &[Key::DefaultQos, Key::AllowQos, Key::DenyQos],
            ScopeKind::User => {
                self.tables
                    .retain(|it, _| it.kind != ScopeKind::RoleUser || it.user != name);
                &[Key::Members, Key::AllowUsers]
            }
            ScopeKind::Role => {
                self.tables.retain(|it, _| !it.is_within(name));
                self.tables.insert(scope.clone(), closed());
                self.replace_defaults(|_, role| Scope::new(ScopeKind::Role, role).is_within(name));
                &[Key::AllowRoles, Key::DefaultRole]
            }
            ScopeKind::RoleUser => {
                if let Some(rules) = self.tables.get_mut(&Scope::new(ScopeKind::Role, name)) {
                    rules.forget(&[Key::Members, Key::AllowUsers], &scope.user);
                }
                self.replace_defaults(|user, role| user == scope.user && role == name);
                &[]
            }
        };
        self.tables
            .values_mut()
            .for_each(|it| it.forget(naming, name));
    }

    /// Gives each user who has lost the default role another of theirs, or none.
    fn replace_defaults(&mut self, has_lost: impl Fn(&str, &str) -> bool) {
        let users = self.of_kind(ScopeKind::User);
        let users = users.filter(|(user, rules)| {
            rules
                .name(Key::DefaultRole)
                .is_some_and(|it| has_lost(&user.name, it))
        });
        for user in users.map(|it| it.0.clone()).collect::<Vec<_>>() {
            let other = self.roles_of(&user.name).next().map(str::to_owned);
            match other {
                Some(role) => drop(self.table(user).set(Key::DefaultRole, Value::Name(role))),
                None => self.unset(&user, Key::DefaultRole),
            }
        }
    }
}
