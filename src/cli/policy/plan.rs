//! `mete policy plan` and `apply`: checks a policy file against the cluster, and applies its roles
//! and then its policy.

use std::path::Path;

use mete_cli::command::Client;
use mete_cli::confirm::{confirm, confirm_protected};
use mete_cli::error::{CliError, Outcome, exit};
use mete_cli::globals::Globals;
use mete_cli::output::display::count;
use mete_cli::output::{View, view};
use mete_cli::text_file::refusal;
use mete_client::policy::{PolicyFile, fetch, parse, service};
use mete_common::text_file;
use mete_jobs::submit::SubmitError;
use mete_model::Code;
use mete_model::policy::{Policy, PolicyChange};
use mete_proto::admin::v1::{RolePlan, SetPolicyRequest};
use mete_proto::convert::policy::write_policy;

use super::changes::{PolicyChangeView, diff};
use super::warnings;
use crate::cli::quota::plan::{self as roles, QuotaPlanView};
use crate::cli::quota::{self, change::Change};

/// Above the limit of other files, because a site may have a table for each of its users.
const MAX_FILE_BYTES: u64 = 16 << 20;

/// A file that the masters have checked.
pub(crate) struct Plan {
    policy: Policy,
    /// The revision of the policy that it replaces.
    revision: u64,
    changes: Vec<PolicyChange>,
    /// The plan of `[quota]`, if that changes anything.
    roles: Option<RolePlan>,
    warnings: Vec<String>,
}

view! {
    struct PolicyPlanView(plan: &Plan, dry_run: bool) as "PolicyPlan" | "PolicyApplied" {
        name: &'static str = "policy",
        changes: Vec<PolicyChangeView> = plan.changes.iter().map(PolicyChangeView::new).collect(),
        quota: Option<QuotaPlanView> = plan.roles.as_ref().map(QuotaPlanView::new),
        warnings: Vec<String>,
        dry_run: bool = dry_run,
    }
}

/// Prints what a file would change.
///
/// # Errors
/// The file is invalid, or the leader refuses it. With `--check`, an impossible or non-empty change
/// has its own exit code.
pub(super) async fn plan(globals: &Globals, path: &Path) -> Outcome {
    let file = read(path)?;
    let client = &Client::new(globals)?;
    let plan = Plan::new(client, file).await;
    let plan = plan.map_err(|error| roles::with_check_exit(client, error))?;
    let text = plan.text(client, "would change").await?;
    PolicyPlanView::new(&plan, true).print(&client.style, plan.revision, &text)?;
    if !client.style.check || plan.is_empty() {
        return Ok(());
    }
    Err(CliError::new(Code::CheckFailed, plan.summary("would change")).exit(exit::CHANGES))
}

/// Applies a file, and prints the changes.
///
/// # Errors
/// The file is invalid, or the leader refuses it; `CONFLICT` if someone else made a change meanwhile.
pub(super) async fn apply(globals: &Globals, path: &Path) -> Outcome {
    let file = read(path)?;
    let client = &Client::new(globals)?;
    let has_revision = file.revision.is_some();
    let plan = Plan::new(client, file).await?;
    let mut undone = Vec::new();
    if !has_revision && !plan.changes.is_empty() {
        undone = super::undone::find(client, &plan.changes).await?;
    }
    let text = plan.text(client, client.word("changed", "would change"));
    let text = text.await?;
    if plan.policy.is_empty() && !plan.changes.is_empty() {
        let what = format!(
            "{} has no rules, so the whole policy will be removed",
            path.display()
        );
        confirm(client, &[what])?;
    } else if !undone.is_empty() {
        confirm(client, &undone)?;
    } else if !plan.is_empty() {
        confirm_protected(client, &[plan.summary("will change")])?;
    }
    let revision = if globals.dry_run {
        plan.revision
    } else {
        plan.commit(client).await?
    };
    let view = PolicyPlanView::new(&plan, globals.dry_run);
    view.print_as("PolicyApplied", &client.style, revision, &text)
}

fn read(path: &Path) -> Outcome<PolicyFile> {
    let text = text_file::read_bytes(path, "policy file", MAX_FILE_BYTES)
        .and_then(|bytes| text_file::decode(path, &bytes))
        .map_err(SubmitError::from)?;
    let name = path.display().to_string();
    parse(&text).map_err(|errors| refusal(&name, &format!("{name}, "), errors))
}

impl Plan {
    /// Has the leader check both parts of the file, and prints the warnings.
    async fn new(client: &Client, file: PolicyFile) -> Outcome<Self> {
        let (revision, current) = fetch(&client.cluster).await?;
        let PolicyFile { policy, quota, .. } = file;
        // A cluster that never had a policy has nothing to lose, and takes another's export.
        if let Some(exported) = file
            .revision
            .filter(|it| *it != revision && revision > 0 && policy != current)
        {
            let message = format!(
                "the file was exported at revision {exported}, but the policy has changed in revision {revision}"
            );
            return Err(CliError::new(Code::Conflict, message)
                .detail("to replace the policy all the same, delete the file's line `revision`")
                .next("mete policy history", "see what has changed")
                .next("mete policy export", "start from the current policy"));
        }
        let mut plan = Self {
            changes: current.changes_to(&policy),
            policy,
            revision,
            roles: None,
            warnings: Vec::new(),
        };
        plan.set_policy(client, true).await?;
        if quota != Change::default() {
            let roles = roles::plan_change(client, quota).await?;
            plan.roles = Some(roles).filter(|it| !roles::changed(it).is_empty());
        }
        let edits = plan.roles.as_ref().map_or(&[][..], |it| &it.edits);
        plan.warnings = Box::pin(warnings::collect(client, &current, &plan.policy, edits)).await?;
        quota::warnings::print(plan.warnings.clone());
        Ok(plan)
    }

    fn is_empty(&self) -> bool {
        self.changes.is_empty() && self.roles.is_none()
    }

    /// Returns the policy's revision.
    async fn set_policy(&self, client: &Client, dry_run: bool) -> Outcome<u64> {
        if self.changes.is_empty() {
            return Ok(self.revision);
        }
        let request = SetPolicyRequest {
            policy: Some(write_policy(&self.policy)),
            expected_revision: Some(self.revision),
            dry_run,
        };
        let call = |channel| async { service(channel).set_policy(request.clone()).await };
        let response = if dry_run {
            client.cluster.read(call).await
        } else {
            client.cluster.call(call).await
        };
        Ok(response?.revision)
    }

    /// The roles go first, because the policy may name new ones.
    async fn commit(&self, client: &Client) -> Outcome<u64> {
        let Some(plan) = &self.roles else {
            return self.set_policy(client, false).await;
        };
        let applied = roles::apply_plan(client, &plan.id).await;
        applied.map_err(|error| error.detail("the policy was not changed"))?;
        let revision = self.set_policy(client, false).await;
        revision.map_err(|it| it.detail("the roles were changed; apply the file again to finish"))
    }

    /// `2 tables and 1 role would change`.
    fn summary(&self, verb: &str) -> String {
        let tables = super::changes::by_table(&self.changes).count();
        let tables = (tables > 0).then(|| count(tables, "policy table"));
        let parts = tables
            .into_iter()
            .chain(self.roles.iter().flat_map(roles::changed));
        match parts.collect::<Vec<_>>().join(" and ").as_str() {
            "" => "no changes".to_owned(),
            parts => format!("{parts} {verb}"),
        }
    }

    async fn text(&self, client: &Client, verb: &str) -> Outcome<String> {
        let mut text = diff(&self.changes);
        if let Some(plan) = &self.roles {
            text += &format!("  [quota]\n{}", roles::effects(client, plan).await?);
        }
        Ok(text + &self.summary(verb))
    }
}
