//! Turns the settings of an account, a user in an account or a QOS into edits of its table.

use std::collections::BTreeSet;

use mete_client::policy::edit::parse_value;
use mete_model::policy::{Action, Key, Scope, ScopeKind, Value};

use super::draft::{Draft, ROOT};
use crate::import::single::{self, assign};

/// Slurm always has this QOS.
const NORMAL: &str = "normal";

/// Keys, each with the fewest letters that select it. The import knows the spellings of limits.
#[rustfmt::skip]
const KEYS: [(&str, usize); 20] = [
    ("Accounts", 1), ("Clusters", 1), ("Names", 1), ("Users", 1), ("Parent", 4), ("Partitions", 4),
    ("AdminLevel", 2), ("Coordinator", 3), ("DefaultAccount", 8), ("DefaultQOS", 8), ("Description", 3),
    ("Fairshare", 1), ("Flags", 2), ("GrpTRESMins", 8), ("GrpCPUMins", 7), ("Organization", 1),
    ("Priority", 3), ("QosLevel", 1), ("RawUsage", 4), ("UsageFactor", 6),
];

/// The full name of a key, or else the key as given.
pub(super) fn full_name(key: &str) -> &str {
    match key.to_lowercase().as_str() {
        "share" | "shares" => "Fairshare",
        "acct" => "Accounts",
        lower => {
            let mut keys = KEYS.iter().filter(|it| lower.len() >= it.1);
            keys.find(|it| it.0.to_lowercase().starts_with(lower))
                .map_or(key, |it| it.0)
        }
    }
}

pub(super) fn items(list: &str) -> impl Iterator<Item = String> {
    list.split(',')
        .map(str::trim)
        .filter(|it| !it.is_empty())
        .map(str::to_owned)
}

/// An empty value or -1 unsets a key.
fn parsed(key: Key, text: &str) -> Result<Action, String> {
    let text = Some(text).filter(|it| !matches!(*it, "" | "-1"));
    Ok(assign(
        key,
        text.map(|it| parse_value(key, it)).transpose()?,
    ))
}

impl Draft {
    /// An error names the setting.
    pub(super) fn set_all(
        &mut self,
        scope: &Scope,
        settings: &[(String, String)],
    ) -> Result<(), String> {
        for (key, value) in settings {
            self.set(scope, full_name(key), value)
                .map_err(|why| format!("{key}={value}: {why}"))?;
        }
        let has = |key| {
            settings
                .iter()
                .any(|it| full_name(&it.0) == key && !matches!(&*it.1, "" | "-1"))
        };
        if has("QosLevel") || has("DefaultQOS") {
            self.settle_default_qos(scope, has("DefaultQOS"))?;
        }
        Ok(())
    }

    fn set(&mut self, scope: &Scope, key: &str, value: &str) -> Result<(), String> {
        use ScopeKind::{Cluster, Qos, Role, RoleUser};
        let (lower, policy) = (value.to_lowercase(), &self.new.policy);
        let has_prices = || policy.tables.values().any(|it| it.has(Key::Billing));
        let action = match (key, scope.kind) {
            ("Description", Role | Qos) => parsed(Key::Description, value)?,
            ("Organization", Role) => parsed(Key::Organization, value)?,
            ("UsageFactor", Qos) => parsed(
                Key::BillingFactor,
                &value
                    .parse::<f64>()
                    .map_err(|_| "expected a number")?
                    .to_string(),
            )?,
            ("Priority", Qos) => single::number(Key::Tier, value)?,
            ("Priority", RoleUser) => single::number(Key::Priority, value)?,
            ("Flags", Qos) => return self.set_flags(scope, &lower),
            ("GrpTRESMins", _) => single::budget(value, has_prices())?,
            ("GrpCPUMins", _) => single::budget(&format!("cpu={value}"), has_prices())?,
            ("RawUsage", _) if value != "0" => {
                return Err("usage can only be reset to 0".to_owned());
            }
            ("RawUsage", _) => Action::Set(
                Key::BudgetSince,
                Value::Name(format!("{:.0}", jiff::Timestamp::now())),
            ),
            ("Fairshare", Cluster | Role | RoleUser) => return self.set_shares(scope, &lower),
            ("QosLevel", Cluster | Role | RoleUser) => return self.set_qos(scope, &lower),
            ("DefaultQOS", Cluster | Role | RoleUser) => parsed(Key::DefaultQos, &lower)?,
            ("DefaultAccount", RoleUser) => return self.set_default_account(&scope.user, value),
            ("Coordinator", RoleUser) => {
                return items(value).try_for_each(|account| {
                    let role = self.new.role_of(&account)?;
                    self.coordinators()?.insert((role, scope.user.clone()));
                    Ok(())
                });
            }
            ("Parent", Role) if self.new.parent_of(&scope.name).eq_ignore_ascii_case(value) => {
                return Ok(());
            }
            ("Parent", Role) => {
                return Err(
                    "an account cannot move, because its role's path names the parent".to_owned(),
                );
            }
            ("AdminLevel", RoleUser) if scope.user == "root" && lower.starts_with("admin") => {
                return Ok(());
            }
            ("AdminLevel", RoleUser) => {
                return Err("change ranks with `mete access grant` and `revoke`".to_owned());
            }
            _ => {
                let actions = single::limit(key, value, scope.kind == Qos)?;
                return actions
                    .into_iter()
                    .try_for_each(|it| self.set_limit(scope, it));
            }
        };
        if key == "DefaultQOS" && lower == NORMAL {
            self.require_qos(NORMAL)?;
        }
        self.edit(scope, action)
    }

    /// In Slurm a `Max` limit replaces the parent's, whereas here both hold. A higher one would be
    /// stored without effect.
    fn set_limit(&mut self, scope: &Scope, mut action: Action) -> Result<(), String> {
        if let Action::Set(key, value) | Action::Add(key, value) = &action
            && *key != Key::Cap
            && scope.role().is_some()
        {
            let is_lower = |above: &Scope| match (
                self.new
                    .policy
                    .tables
                    .get(above)
                    .and_then(|it| it.0.get(key)),
                value,
            ) {
                (Some(Value::Time(bound)), Value::Time(new)) => bound < new,
                (Some(Value::Limits(bounds)), Value::Limits(new)) => new
                    .iter()
                    .any(|it| bounds.get(it.0).is_some_and(|bound| bound < it.1)),
                _ => false,
            };
            if let Some(above) = scope
                .lineage()
                .into_iter()
                .skip(1)
                .chain([Scope::CLUSTER])
                .find(is_lower)
            {
                return Err(format!(
                    "{above}.{} is lower and would still hold; raise it first",
                    key.name()
                ));
            }
        }
        if let Action::Add(key @ Key::CapPerUser, _) | Action::Remove(key @ Key::CapPerUser, _) =
            &mut action
            && scope.kind == ScopeKind::RoleUser
        {
            *key = Key::Cap;
        }
        self.edit(scope, action)
    }

    fn set_shares(&mut self, scope: &Scope, text: &str) -> Result<(), String> {
        let is_user = scope.kind == ScopeKind::RoleUser;
        let weight = match text {
            "parent" | "2147483647" if is_user => {
                self.notes.insert("Fairshare=parent counts as 1: the users of an account are still ordered by their own usage");
                1000
            }
            "parent" | "2147483647" => return Err("an account needs shares of its own".to_owned()),
            "-1" => 1000,
            _ => mete_common::values::weight(text)?,
        };
        if is_user {
            return self.edit(
                scope,
                assign(
                    Key::Weight,
                    (weight != 1000).then_some(Value::Weight(weight)),
                ),
            );
        }
        // The root has no siblings, so its shares mean nothing.
        self.new
            .weights
            .extend(scope.role().map(|it| (it.to_owned(), weight)));
        Ok(())
    }

    fn set_flags(&mut self, scope: &Scope, list: &str) -> Result<(), String> {
        let key = Key::OverridesPartition;
        if !list.starts_with(['+', '-']) {
            self.edit(scope, Action::Unset(key))?;
        }
        items(list).try_for_each(|flag| match flag.trim_start_matches('+') {
            "denyonlimit" => Ok(()),
            "nodecay" => {
                let tables = &self.new.policy.tables;
                if [scope, &Scope::CLUSTER]
                    .into_iter()
                    .filter_map(|it| tables.get(it))
                    .any(|it| it.has(Key::BudgetPeriod))
                {
                    self.notes
                        .insert("despite NoDecay, a budget renews with the policy's budget_period");
                }
                Ok(())
            }
            "overpartqos" => self.edit(scope, Action::Set(key, Value::Flag(true))),
            "-overpartqos" | "-1" => self.edit(scope, Action::Unset(key)),
            _ => Err("mete has only OverPartQOS, and always DenyOnLimit and NoDecay".to_owned()),
        })
    }

    fn set_default_account(&mut self, user: &str, account: &str) -> Result<(), String> {
        let role = self.new.role_of(account)?;
        if self
            .new
            .policy
            .obstacle(user, &role)
            .is_some_and(|it| it.key != Key::AllowGroups)
        {
            return Err(format!("{user} is not associated with this account"));
        }
        self.edit(
            &Scope::new(ScopeKind::User, user),
            Action::Set(Key::DefaultRole, Value::Name(role)),
        )
    }

    fn require_qos(&mut self, name: &str) -> Result<(), String> {
        match self.new.policy.get(ScopeKind::Qos, name) {
            Some(_) => Ok(()),
            None if name == NORMAL => self.edit(&Scope::new(ScopeKind::Qos, name), Action::Create),
            None => Err(format!("You gave a bad qos '{name}'")),
        }
    }

    /// `a,b` replaces the list, and `+a,-b` changes it. Slurm stores differences from the parent and
    /// the policy whole lists, so the change is repeated in the lists below that extend this one.
    fn set_qos(&mut self, scope: &Scope, list: &str) -> Result<(), String> {
        let (key, is_root) = (Key::AllowQos, *scope == Scope::CLUSTER);
        let [mut added, mut removed] = [BTreeSet::new(), BTreeSet::new()];
        for item in items(list) {
            let name = item.trim_start_matches(['+', '-']);
            self.require_qos(name)?;
            if item.starts_with('-') {
                &mut removed
            } else {
                &mut added
            }
            .insert(name.to_owned());
        }
        // No account could add to a list in `[cluster]`.
        let own = if is_root {
            Scope::new(ScopeKind::Role, &self.role_of(ROOT)?)
        } else {
            scope.clone()
        };
        let (policy, is_relative) = (&self.new.policy, list.starts_with(['+', '-']));
        let old = policy.list_in_force(&own, key).cloned();
        let (mut replaced, mut changed) = (Vec::new(), Vec::new());
        for (below, rules) in policy
            .tables
            .iter()
            .filter(|it| *it.0 != own && own.kind == ScopeKind::Role)
        {
            match rules.names(key) {
                _ if !(below.is_within(&own.name) || (is_root && below.role().is_some())) => {}
                Some(names)
                    if is_relative || old.as_ref().is_some_and(|it| it.is_subset(names)) =>
                {
                    changed.push(below.clone())
                }
                None if is_root && rules.has(Key::Account) && !below.name.contains('/') => {
                    replaced.push(below.clone())
                }
                Some(_) | None => {}
            }
        }
        let whole = match (&old, is_relative) {
            (Some(_), true) => {
                changed.push(own.clone());
                None
            }
            (None, true) if removed.is_empty() => {
                self.notes.insert("every QOS is allowed where no account lists any; to change that: sacctmgr modify account root set QOS=normal");
                None
            }
            (None, true) => Some(
                &policy
                    .of_kind(ScopeKind::Qos)
                    .map(|it| it.0.name.clone())
                    .collect::<BTreeSet<_>>()
                    - &removed,
            ),
            (_, false) => Some(&added - &removed),
        };
        if let Some(whole) = whole {
            removed.extend(old.iter().flat_map(|it| it - &whole));
            for scope in replaced.iter().chain([&own]) {
                self.edit(scope, Action::Set(key, Value::Names(whole.clone())))?;
            }
        }
        for scope in &changed {
            self.edit(scope, Action::Add(key, Value::Names(added.clone())))?;
            self.edit(scope, Action::Remove(key, Value::Names(removed.clone())))?;
        }
        Ok(())
    }

    /// A job that names no QOS gets the only allowed one, or else `normal`, unless there is a default.
    fn settle_default_qos(&mut self, scope: &Scope, is_stated: bool) -> Result<(), String> {
        let policy = &self.new.policy;
        let root = policy
            .role_of_account(ROOT)
            .filter(|_| *scope == Scope::CLUSTER);
        let root = root.map(|it| Scope::new(ScopeKind::Role, it));
        let Some(allowed) = policy.list_in_force(root.as_ref().unwrap_or(scope), Key::AllowQos)
        else {
            return Ok(());
        };
        let mut scopes = scope.lineage().into_iter().chain([Scope::CLUSTER]);
        match scopes.find_map(|it| policy.tables.get(&it)?.name(Key::DefaultQos)) {
            Some(default) if allowed.contains(default) => Ok(()),
            Some(default) if is_stated => Err(format!(
                "{} would not have access to its default qos '{default}'",
                scope.describe()
            )),
            Some(_) | None => {
                let default = allowed
                    .iter()
                    .find(|it| allowed.len() == 1 || *it == NORMAL);
                self.edit(
                    scope,
                    assign(Key::DefaultQos, default.cloned().map(Value::Name)),
                )
            }
        }
    }
}
