//! The accounts, which are roles, and the users who may use each: Slurm's associations.

use std::collections::BTreeSet;

use mete_cli::command::Client;
use mete_cli::error::Outcome;
use mete_cli::jobs::own_user;
use mete_client::admin::access;
use mete_client::security::rights::RightsExt as _;
use mete_client::security::wire::{Rank, Rights, WhoAmIRequest};
use mete_client::security::{Credentials, local};
use mete_model::RolePath;
use mete_model::policy::{Key, Policy, ScopeKind, Submission};
use mete_proto::batch::v1::Partition;

use super::query;

/// The rules that say who may charge a role.
const ACCESS: [Key; 7] = [
    Key::Members,
    Key::AllowUsers,
    Key::AllowGroups,
    Key::AllowRoles,
    Key::DenyUsers,
    Key::DenyGroups,
    Key::DenyRoles,
];

/// The user of a command.
pub(super) struct Caller {
    pub user: String,
    pub groups: Vec<String>,
    /// Only in a secure cluster.
    rights: Option<Rights>,
}

impl Caller {
    pub(super) async fn find(client: &Client) -> Outcome<Self> {
        if Credentials::of_process().is_none() {
            let user = own_user(client).await?;
            return Ok(Self {
                groups: local::groups_of(&user).unwrap_or_default(),
                user,
                rights: None,
            });
        }
        let call = |channel| async move { access(channel).who_am_i(WhoAmIRequest {}).await };
        let rights = client.cluster.read(call).await?.rights.unwrap_or_default();
        Ok(Self {
            user: rights.user.clone(),
            groups: rights.groups.clone(),
            rights: Some(rights),
        })
    }

    pub(super) fn is_operator(&self) -> bool {
        let rights = self.rights.as_ref();
        rights.map_or(self.user == "root", |it| it.holds(Rank::Operator, ""))
    }
}

/// The accounts that jobs may name.
pub(super) struct Accounts {
    /// Their names and roles.
    pub all: Vec<Partition>,
    pub policy: Policy,
    pub caller: Caller,
    /// The part of the policy that [`ACCESS`] names.
    access: Policy,
    names_groups: bool,
}

impl Accounts {
    pub(super) async fn fetch(client: &Client) -> Outcome<Self> {
        let policy = query::policy(client).await?;
        let names = query::partitions(client).await?;
        let (mut all, mut seen) = (names.accounts, BTreeSet::new());
        for account in all.iter_mut().filter(|it| it.name == it.role) {
            policy
                .account_of_role(&account.role)
                .clone_into(&mut account.name);
        }
        all.retain(|it| !policy.is_closed(&it.role) && seen.insert(it.name.clone()));
        let mut access = policy.clone();
        for rules in access.tables.values_mut() {
            rules.0.retain(|key, _| ACCESS.contains(key));
        }
        let mut tables = access.tables.values();
        Ok(Self {
            names_groups: tables.any(|it| it.has(Key::AllowGroups) || it.has(Key::DenyGroups)),
            caller: Caller::find(client).await?,
            all,
            policy,
            access,
        })
    }

    /// The caller, and the users that the policy gives an account or settings.
    pub(super) fn known_users(&self) -> BTreeSet<String> {
        let mut users = BTreeSet::from([self.caller.user.clone()]);
        for (scope, rules) in &self.policy.tables {
            match scope.kind {
                ScopeKind::User => users.extend([scope.name.clone()]),
                ScopeKind::RoleUser => users.extend([scope.user.clone()]),
                ScopeKind::Cluster | ScopeKind::Role => {
                    users.extend(rules.users().cloned());
                }
                ScopeKind::Partition | ScopeKind::Qos => {}
            }
        }
        users
    }

    /// The accounts that the policy opens to a user. Only the caller's own grants can be checked.
    pub(super) fn of_user(&self, user: &str) -> Vec<&Partition> {
        let caller = (user == self.caller.user).then_some(&self.caller);
        let groups = match caller {
            Some(caller) => caller.groups.clone(),
            None if self.names_groups => local::groups_of(user).unwrap_or_default(),
            None => Vec::new(),
        };
        let rights = caller.and_then(|it| it.rights.as_ref());
        let may_use = |role: RolePath| {
            let job = Submission {
                user,
                role: &role,
                partition: "",
                qos: "",
            };
            self.access.rules_for(job).check_access(&groups).is_ok()
                && rights.is_none_or(|it| it.holds(Rank::User, role.as_str()))
        };
        let all = self.all.iter();
        all.filter(|it| self.policy.is_empty() || RolePath::new(&it.role).is_ok_and(may_use))
            .collect()
    }
}
