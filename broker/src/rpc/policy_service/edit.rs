//! `EditPolicy`: applies edits to the current policy, and commits the result if that is still current.
//!
//! The roles of accounts are commands of their own. A role is created after its table and removed
//! before it, so it is never open, and repeating an interrupted call finishes it.

use std::collections::BTreeSet;
use std::sync::Arc;

use mete_client::Caller;
use mete_client::security::rights::{RightsExt as _, is_within};
use mete_client::security::wire::Rank;
use mete_model::policy::{Action, Edit, Key, Policy, PolicyChange, Scope, ScopeKind, Value};
use mete_model::quota::RolePatch;
use mete_model::{Code, RolePath};
use mete_proto::admin::v1::{EditPolicyRequest, EditPolicyResponse};
use mete_proto::convert::policy::{write_change, write_policy};
use mete_state::{ChangeRoles, Command};
use prost::Message as _;
use tonic::{Request, Status};

use super::{MAX_BYTES, Policies, limited, warnings};
use crate::admin::{ReadError, list};
use crate::rpc::admin_service::with_actor;
use crate::security::review::may_submit;

/// The role that `sacctmgr` and the import give to the users of Slurm's account `root`.
const ROOT_ROLE: &str = "slurm-root";

struct Call<'a> {
    service: &'a Policies,
    caller: Caller,
    actor: String,
    dry_run: bool,
    /// The roles that exist.
    roles: BTreeSet<String>,
}

fn invalid(fault: String) -> Status {
    ReadError::refused(Code::Invalid, fault).into()
}

pub(super) async fn edit(
    service: &Policies,
    request: Request<EditPolicyRequest>,
) -> Result<EditPolicyResponse, Status> {
    let (caller, actor, EditPolicyRequest { edits, dry_run }) = with_actor(request);
    let edits = edits.into_iter().map(mete_client::policy::edit::read);
    let edits = edits.collect::<Result<Vec<_>, _>>().map_err(invalid)?;
    let _turn = service.editing.lock().await;
    list::read_barrier(&service.handle).await?;
    let roles = service
        .handle
        .state()
        .roles()
        .map(|it| it.path.to_string())
        .collect();
    let call = Call {
        service,
        caller,
        actor,
        dry_run,
        roles,
    };
    let outcome = call.run(&edits).await;
    call.caller.describe(|| {
        let tables: BTreeSet<_> = edits.iter().map(|it| it.scope.to_string()).collect();
        let prefix = if dry_run { "dry run: " } else { "" };
        format!(
            "{prefix}the site policy: {:.500}",
            Vec::from_iter(tables).join(", ")
        )
    });
    outcome
}

impl Call<'_> {
    async fn run(&self, edits: &[Edit]) -> Result<EditPolicyResponse, Status> {
        let created = self.new_roles(edits)?;
        self.change_roles(&created, Some(RolePatch::default()), true)
            .await?;
        let (old, mut new) = self
            .commit(&|policy| edits.iter().try_for_each(|it| self.edit(policy, it)))
            .await?;
        self.change_roles(&created, Some(RolePatch::default()), self.dry_run)
            .await?;
        let mut warnings = warnings::collect(&old, &new, edits);
        for Edit { scope, action } in edits {
            if (scope.kind, action) != (ScopeKind::Role, &Action::Delete)
                || !new.is_closed(&scope.name)
            {
                continue;
            }
            let subtree = self
                .roles
                .iter()
                .map(String::as_str)
                .chain(created.iter().copied());
            let subtree = subtree.filter(|it| is_within(it, &scope.name)).collect();
            if let Err(status) = self.change_roles(&subtree, None, self.dry_run).await {
                warnings.push(format!(
                    "{} is closed, and stays until you remove it again: {}",
                    scope.describe(),
                    status.message()
                ));
                continue;
            }
            Arc::make_mut(&mut new).tables.remove(scope);
            self.commit(&|policy| {
                policy.tables.remove(scope);
                Ok(())
            })
            .await?;
        }
        Ok(EditPolicyResponse {
            revision: self.service.handle.state().policy_revision(),
            changes: limited(old.changes_to(&new).iter().map(write_change)),
            warnings,
        })
    }

    /// Makes one edit, but leaves an added outsider's default role as it is.
    fn edit(&self, policy: &mut Policy, edit: &Edit) -> Result<(), String> {
        let Edit { scope, action } = edit;
        if (scope.kind, action) != (ScopeKind::RoleUser, &Action::Create)
            || !self.is_outsider(&scope.user)
        {
            return policy.edit(edit);
        }
        let own = Scope::new(ScopeKind::User, &scope.user);
        let before = policy.tables.get(&own).cloned();
        policy.edit(edit)?;
        policy.tables.remove(&own);
        policy.tables.extend(before.map(|it| (own, it)));
        Ok(())
    }

    /// Whether the user can submit to a role that the caller does not operate. A first default role
    /// would bring those jobs under the caller's rules.
    fn is_outsider(&self, user: &str) -> bool {
        let Some(rights) = self.caller.rights() else {
            return false;
        };
        let roles = self.roles.iter().map(String::as_str);
        let others: Vec<_> = roles
            .filter(|it| !rights.holds(Rank::Operator, it))
            .collect();
        !others.is_empty() && may_submit(&self.service.handle.state(), user, &others)
    }

    /// The roles to create. Any other unknown role is taken for a typing mistake.
    fn new_roles<'a>(&self, edits: &'a [Edit]) -> Result<BTreeSet<&'a str>, Status> {
        let (mut created, policy) = (
            BTreeSet::new(),
            Arc::clone(self.service.handle.state().policy()),
        );
        for Edit { scope, action } in edits {
            let mut needed = scope.role();
            if scope.kind == ScopeKind::Role && matches!(action, Action::Create | Action::Delete) {
                needed = scope.name.rsplit_once('/').map(|it| it.0);
                self.caller.require(
                    Rank::Operator,
                    needed.unwrap_or(""),
                    &format!("add or remove {}", scope.describe()),
                )?;
                if *action == Action::Create && !self.roles.contains(&scope.name) {
                    created.insert(scope.name.as_str());
                }
            }
            let is_known = |it: &&str| {
                self.roles.contains(*it)
                    || created.contains(it)
                    || policy.get(ScopeKind::Role, it).is_some()
            };
            if let Some(role) = needed.filter(|it| !is_known(it)) {
                let detail = format!("role '{role:.200}' does not exist; add it first");
                return Err(ReadError::refused(Code::NotFound, detail).into());
            }
        }
        Ok(created)
    }

    /// Creates the roles or, without a patch, removes them.
    async fn change_roles(
        &self,
        roles: &BTreeSet<&str>,
        patch: Option<RolePatch>,
        dry_run: bool,
    ) -> Result<(), Status> {
        if roles.is_empty() {
            return Ok(());
        }
        let mut change = ChangeRoles {
            actor: self.actor.clone(),
            ..ChangeRoles::default()
        };
        for role in roles {
            change.roles.insert(
                RolePath::new(role).map_err(|it| invalid(it.to_string()))?,
                patch.clone(),
            );
        }
        let applied = self
            .service
            .admin
            .apply(&self.caller, Command::ChangeRoles(change), dry_run);
        Box::pin(applied).await.map(drop)
    }

    /// Returns the policy before and after.
    async fn commit(
        &self,
        change: &(dyn Fn(&mut Policy) -> Result<(), String> + Sync),
    ) -> Result<(Arc<Policy>, Arc<Policy>), Status> {
        let Policies {
            handle,
            admin,
            changed,
            ..
        } = self.service;
        loop {
            let (revision, old) = {
                let state = handle.state();
                (state.policy_revision(), Arc::clone(state.policy()))
            };
            let mut new = Arc::clone(&old);
            change(Arc::make_mut(&mut new)).map_err(invalid)?;
            old.changes_to(&new)
                .iter()
                .try_for_each(|it| self.check(&old, &new, it))?;
            if write_policy(&new).encoded_len() > MAX_BYTES {
                return Err(invalid(format!(
                    "the policy would exceed {MAX_BYTES} bytes"
                )));
            }
            let command = Command::SetPolicy {
                policy: Arc::clone(&new),
                expected_revision: Some(revision),
                is_whole: false,
                actor: self.actor.clone(),
            };
            // The caller has passed the check of each change, and need not be allowed `SetPolicy`.
            let applied = Box::pin(admin.apply(&Caller::default(), command, self.dry_run)).await;
            if applied.is_ok() || handle.state().policy_revision() == revision {
                changed.send_replace(());
                return applied.map(|_| (old, new));
            }
        }
    }

    fn check(&self, old: &Policy, new: &Policy, change: &PolicyChange) -> Result<(), Status> {
        let scope = &change.scope;
        if let (Some(Key::Account), Some(Value::Name(name))) = (change.key, &change.new)
            && name.eq_ignore_ascii_case("root")
            && scope.name != ROOT_ROLE
        {
            return Err(invalid(format!(
                "{scope}.account: '{name}' is the top of Slurm's accounts; choose another account name"
            )));
        }
        // An account precedes the role of the same name, and would get its jobs.
        if let (Some(Key::Account), Some(Value::Name(name))) = (change.key, &change.new)
            && *name != scope.name
            && self.roles.contains(name)
            && !new.is_closed(name)
        {
            return Err(invalid(format!(
                "{scope}.account: '{name}' is the name of another role; choose another account name"
            )));
        }
        let Some(rights) = self
            .caller
            .rights()
            .filter(|it| !it.holds(Rank::Operator, ""))
        else {
            return Ok(());
        };
        let mut checked =
            old.check_delegated(new, change, &|role| rights.holds(Rank::Operator, role));
        let is_first_default = change.key == Some(Key::DefaultRole) && change.old.is_none();
        if checked.is_ok() && is_first_default && self.is_outsider(&scope.name) {
            checked = Err(
                "the user can also submit elsewhere, so only an operator of the whole cluster may",
            );
        }
        checked.map_err(|why| {
            let key = change
                .key
                .map(|it| format!(".{}", it.name()))
                .unwrap_or_default();
            self.caller.deny(&format!("change {scope}{key}"), why)
        })
    }
}
