//! What a `sacctmgr` command is about to change. It collects edits against a copy of the policy, and
//! sends nothing until the whole command has been understood and checked.

use std::collections::{BTreeMap, BTreeSet};

use mete_cli::client::admin;
use mete_cli::command::Client;
use mete_cli::error::Outcome;
use mete_cli::policy_edit;
use mete_client::admin::access;
use mete_client::security::Credentials;
use mete_client::security::rights::RightsExt as _;
use mete_client::security::wire::change_access_request::Change;
use mete_client::security::wire::{
    ChangeAccessRequest, Grant, ListAccessRequest, Rank, WhoAmIRequest,
};
use mete_model::policy::{Action, Edit, Key, Policy, Scope, ScopeKind, Value};
use mete_proto::admin::v1::ChangeRolesRequest;
use mete_proto::types::v1::{RoleChange, RoleQuota};

use crate::commands::query;

pub(super) const ROOT: &str = "root";
/// As in the import, the role of the users who are directly in [`ROOT`].
const ROOT_ROLE: &str = "slurm-root";

#[derive(Clone, PartialEq)]
pub(super) struct Site {
    pub policy: Policy,
    /// Of all roles, in thousandths.
    pub weights: BTreeMap<String, u32>,
    /// Pairs of a role and one of its operators.
    pub coordinators: BTreeSet<(String, String)>,
}

pub(super) struct Draft {
    pub old: Site,
    pub new: Site,
    edits: Vec<Edit>,
    sees_grants: bool,
    /// Where the effect differs from Slurm's.
    pub notes: BTreeSet<&'static str>,
}

/// The operators of roles; `None` unless the caller is an admin of a secure cluster.
pub(super) async fn coordinators(client: &Client) -> Outcome<Option<BTreeSet<(String, String)>>> {
    if Credentials::of_process().is_none() {
        return Ok(None);
    }
    let call = |it| async move { access(it).who_am_i(WhoAmIRequest {}).await };
    if !client
        .cluster
        .read(call)
        .await?
        .rights
        .is_some_and(|it| it.holds(Rank::Admin, ""))
    {
        return Ok(None);
    }
    let call = |it| async move { access(it).list_access(ListAccessRequest::default()).await };
    let grants = client.cluster.read(call).await?.grants.into_iter();
    let grants = grants.filter(|it| it.rank() == Rank::Operator && !it.role.is_empty());
    Ok(Some(
        grants
            .filter_map(|it| Some((it.role, it.to.strip_prefix("user:")?.to_owned())))
            .collect(),
    ))
}

impl Site {
    /// Slurm stores the names of accounts in lower case.
    pub(super) fn role_of(&self, account: &str) -> Result<String, String> {
        let find = |name: &str| {
            let is_role = self.weights.contains_key(name) && !self.policy.is_closed(name);
            self.policy
                .role_of_account(name)
                .or(is_role.then_some(name))
                .map(str::to_owned)
        };
        let found = find(account).or_else(|| find(&account.to_lowercase()));
        found.ok_or_else(|| format!("This account '{account}' doesn't exist"))
    }

    pub(super) fn parent_of<'a>(&'a self, role: &'a str) -> &'a str {
        role.rsplit_once('/')
            .map_or(ROOT, |it| self.policy.account_of_role(it.0))
    }

    /// The users that a role lists or has a table for.
    pub(super) fn users_of(&self, role: &str) -> BTreeSet<&String> {
        let listed = self
            .policy
            .get(ScopeKind::Role, role)
            .into_iter()
            .flat_map(|it| it.users());
        let tables = self
            .policy
            .tables
            .range(Scope::role_user(role, "")..)
            .map(|it| it.0);
        let tables = tables.take_while(|it| it.kind == ScopeKind::RoleUser && it.name == role);
        listed.chain(tables.map(|it| &it.user)).collect()
    }
}

impl Draft {
    pub(super) async fn fetch(client: &Client) -> Outcome<Self> {
        let shares = query::shares(client).await?.shares.into_iter();
        let coordinators = Box::pin(coordinators(client)).await?;
        let sees_grants = coordinators.is_some();
        let old = Site {
            policy: query::policy(client).await?,
            weights: shares
                .filter(|it| it.user.is_empty())
                .map(|it| (it.role, it.weight_milli))
                .collect(),
            coordinators: coordinators.unwrap_or_default(),
        };
        Ok(Self {
            new: old.clone(),
            old,
            edits: Vec::new(),
            sees_grants,
            notes: BTreeSet::new(),
        })
    }

    pub(super) fn edit(&mut self, scope: &Scope, action: Action) -> Result<(), String> {
        let edit = Edit {
            scope: scope.clone(),
            action,
        };
        self.new.policy.edit(&edit)?;
        self.edits.push(edit);
        Ok(())
    }

    /// The account `root` always exists, and gets its role on first use.
    pub(super) fn role_of(&mut self, account: &str) -> Result<String, String> {
        match self.new.role_of(account) {
            Err(_) if account == ROOT => Ok(self.create(ROOT_ROLE, ROOT)?.name),
            found => found,
        }
    }

    /// The table of an account's limits. Those of `root` bind everybody.
    pub(super) fn scope_of(&self, account: &str) -> Result<Scope, String> {
        match account {
            ROOT => Ok(Scope::CLUSTER),
            _ => Ok(Scope::new(ScopeKind::Role, &self.new.role_of(account)?)),
        }
    }

    pub(super) fn add_account(&mut self, name: &str, parent: &str) -> Result<Scope, String> {
        let name = name.to_lowercase();
        let last = name.replace(
            |c: char| !c.is_ascii_alphanumeric() && !"-_.".contains(c),
            "_",
        );
        let role = match self.scope_of(parent)?.role() {
            Some(above) => format!("{above}/{last}"),
            None => last,
        };
        self.create(&role, &name)
    }

    fn create(&mut self, role: &str, account: &str) -> Result<Scope, String> {
        let (scope, policy) = (Scope::new(ScopeKind::Role, role), &self.new.policy);
        if let Some(other) = policy
            .tables
            .get(&scope)
            .and_then(|it| it.name(Key::Account))
        {
            return Err(format!(
                "the role '{role}' already belongs to the account '{other}'"
            ));
        }
        self.new.weights.entry(role.to_owned()).or_insert(1000);
        self.edit(&scope, Action::Create)?;
        self.edit(
            &scope,
            Action::Set(Key::Account, Value::Name(account.to_owned())),
        )?;
        Ok(scope)
    }

    /// Adds a user to a role, in these partitions or else in all. Returns whether that is new.
    pub(super) fn add_member(
        &mut self,
        scope: &Scope,
        partitions: BTreeSet<String>,
    ) -> Result<bool, String> {
        let (policy, key) = (&self.new.policy, Key::AllowPartitions);
        let role = policy.get(ScopeKind::Role, &scope.name);
        let is_new = !role.is_some_and(|it| it.users().any(|it| *it == scope.user));
        let action = match policy.tables.get(scope).and_then(|it| it.names(key)) {
            Some(_) if partitions.is_empty() => Some(Action::Unset(key)),
            Some(old) if !partitions.is_subset(old) => {
                Some(Action::Add(key, Value::Names(partitions)))
            }
            None if is_new && !partitions.is_empty() => {
                Some(Action::Set(key, Value::Names(partitions)))
            }
            Some(_) | None => None,
        };
        let actions = Vec::from_iter(is_new.then_some(Action::Create).into_iter().chain(action));
        let changes = !actions.is_empty();
        actions
            .into_iter()
            .try_for_each(|it| self.edit(scope, it))?;
        Ok(changes)
    }

    pub(super) fn coordinators(&mut self) -> Result<&mut BTreeSet<(String, String)>, String> {
        let fault = "a coordinator is the operator of a role, which only an admin of a secure cluster can change";
        self.sees_grants
            .then_some(&mut self.new.coordinators)
            .ok_or_else(|| fault.to_owned())
    }

    /// Returns the warnings. Weights and grants are calls of their own, so a dry run comes first.
    pub(super) async fn send(&self, client: &Client, dry_run: bool) -> Outcome<Vec<String>> {
        let warnings = policy_edit::send(client, &self.edits, dry_run)
            .await?
            .warnings;
        let (old, new) = (&self.old, &self.new);
        let weights = new
            .weights
            .iter()
            .filter(|it| old.weights.get(it.0).unwrap_or(&1000) != it.1);
        let roles = weights.map(|(path, weight)| RoleChange {
            path: path.clone(),
            quota: Some(RoleQuota {
                weight_milli: Some(*weight),
                ..RoleQuota::default()
            }),
            remove: false,
        });
        let request = ChangeRolesRequest {
            roles: roles.collect(),
            dry_run,
            ..ChangeRolesRequest::default()
        };
        if !request.roles.is_empty() {
            Box::pin(
                client
                    .cluster
                    .call(|it| async { admin(it).change_roles(request.clone()).await }),
            )
            .await?;
        }
        for pair @ (role, user) in old.coordinators.symmetric_difference(&new.coordinators) {
            let grant = Grant {
                to: format!("user:{user}"),
                rank: Rank::Operator.into(),
                role: role.clone(),
            };
            let change = if new.coordinators.contains(pair) {
                Change::Grant(grant)
            } else {
                Change::Revoke(grant)
            };
            let request = ChangeAccessRequest {
                change: Some(change),
                dry_run,
            };
            Box::pin(
                client
                    .cluster
                    .call(|it| async { access(it).change_access(request.clone()).await }),
            )
            .await?;
        }
        Ok(warnings)
    }
}
