//! Checks who may use a role, a partition, a QOS or a tainted node.

use std::collections::BTreeSet;

use super::matching::Table;
use super::{JobRules, Key, Rules, ScopeKind, Violation};
use crate::constraints::Toleration;

type NameTest<'a> = &'a dyn Fn(&str) -> bool;

/// At most ten names, for a message.
fn listed(names: &BTreeSet<String>) -> String {
    let shown: Vec<&str> = names.iter().take(10).map(String::as_str).collect();
    match names.len().saturating_sub(shown.len()) {
        0 if shown.is_empty() => "none".to_owned(),
        0 => shown.join(", "),
        more => format!("{} and {more} more", shown.join(", ")),
    }
}

impl<'a> JobRules<'a> {
    /// The tables whose `allow` lists bind the job. Of the tables of its roles and its user, only
    /// the most specific one with such a list counts, so that a child can widen its parent's.
    fn allowing(&self, keys: &[Key]) -> Vec<Table<'a>> {
        let is_named = |it: &Table<'_>| it.0.kind < ScopeKind::Role;
        let tables = self.tables.iter().copied();
        let tables = tables.filter(|(_, rules)| keys.iter().any(|key| rules.has(*key)));
        let (named, inherited): (Vec<_>, Vec<_>) = tables.partition(is_named);
        inherited.into_iter().take(1).chain(named).collect()
    }

    /// Checks that the user, a member of `groups`, may use the role, the partition and the QOS.
    ///
    /// # Errors
    /// The first rule that forbids it.
    pub fn check_access(&self, groups: &[String]) -> Result<(), Violation> {
        self.check_lists(groups)?;
        self.check_budget_cover()
    }

    /// The same by the `allow` and `deny` lists alone.
    ///
    /// # Errors
    /// The first list that forbids it.
    pub fn check_lists(&self, groups: &[String]) -> Result<(), Violation> {
        let user = self.user;
        let is_user = |name: &str| name == user;
        let is_group = |name: &str| groups.iter().any(|it| it == name);
        let is_role = |name: &str| self.role.with_ancestors().any(|it| it == name);
        let has = |rules: &Rules, key, test: NameTest<'_>| {
            rules.names(key).into_iter().flatten().any(|it| test(it))
        };
        for (scope, rules) in self.allowing(&[Key::AllowUsers, Key::AllowGroups]) {
            // A role with its own list is closed to the members of its parent.
            let mut below = self.tables.iter().filter(|it| it.0 >= scope);
            if scope.kind == ScopeKind::Role && below.any(|it| has(it.1, Key::Members, &is_user)) {
                continue;
            }
            if !has(rules, Key::AllowUsers, &is_user) && !has(rules, Key::AllowGroups, &is_group) {
                let (key, fault) = match rules.names(Key::AllowGroups) {
                    Some(names) => (Key::AllowGroups, format!("; its groups: {}", listed(names))),
                    None => (Key::AllowUsers, String::new()),
                };
                let fault = format!("is not open to user {user}{fault}");
                return Err(Violation::new(scope, key, &fault));
            }
        }
        let (role, partition, qos) = (self.role.as_str(), self.partition, self.qos);
        let (is_partition, is_qos) = (|it: &str| it == partition, |it: &str| it == qos);
        let allowed: [(Key, &str, &str, NameTest<'_>); 3] = [
            (Key::AllowRoles, "role", role, &is_role),
            (Key::AllowPartitions, "partition", partition, &is_partition),
            (Key::AllowQos, "QOS", qos, &is_qos),
        ];
        for (key, what, name, test) in allowed {
            let tables = self.allowing(&[key]);
            if let Some((scope, rules)) = tables.iter().find(|it| !has(it.1, key, test)) {
                let names = rules.names(key).map(listed).unwrap_or_default();
                let fault = match name {
                    "" => format!("needs a {what}; allowed: {names}"),
                    name => format!("does not allow {what} '{name}'; allowed: {names}"),
                };
                return Err(Violation::new(scope, key, &fault));
            }
        }
        let denied: [(Key, &str, NameTest<'_>); 4] = [
            (Key::DenyUsers, "user", &is_user),
            (Key::DenyGroups, "group", &is_group),
            (Key::DenyRoles, "role", &is_role),
            (Key::DenyQos, "QOS", &is_qos),
        ];
        for (scope, rules) in &self.tables {
            for (key, what, test) in denied {
                if let Some(name) = rules.names(key).into_iter().flatten().find(|it| test(it)) {
                    let fault = format!("is closed to {what} '{name}'");
                    return Err(Violation::new(scope, key, &fault));
                }
            }
        }
        Ok(())
    }

    /// Checks the name of the job's booking, which is empty if it has none.
    ///
    /// # Errors
    /// Its partition needs one.
    pub fn check_booking(&self, booking: &str) -> Result<(), Violation> {
        let (key, fault) = (Key::NeedsBooking, "takes only jobs with --reservation");
        let scope = self.table_with(key, true).filter(|_| booking.is_empty());
        scope.map_or(Ok(()), |it| Err(Violation::new(it, key, fault)))
    }

    /// Checks the tolerations that the job asks for.
    ///
    /// # Errors
    /// The first one that is not allowed.
    pub fn check_tolerations(&self, wanted: &[Toleration]) -> Result<(), Violation> {
        let key = Key::AllowTolerations;
        for (scope, rules) in self.allowing(&[key]) {
            let names = rules.names(key).into_iter().flatten();
            let mut allowed = self.tolerations();
            allowed.extend(names.filter_map(|it| it.parse().ok()));
            let covers = |all: &Toleration, one: &Toleration| {
                (all.taint == "*" || all.taint == one.taint)
                    && (all.value.is_none() || all.value == one.value)
            };
            if let Some(one) = wanted
                .iter()
                .find(|one| !allowed.iter().any(|it| covers(it, one)))
            {
                let fault = format!("does not allow jobs to tolerate '{one}'");
                return Err(Violation::new(scope, key, &fault));
            }
        }
        Ok(())
    }
}
