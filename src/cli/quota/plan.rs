//! `mete quota plan` and `apply`: previews a quota change with a dry run on the leader, and applies
//! the plan.

mod request;

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use clap::Args;
use clap::ValueHint::FilePath;
use mete_cli::client::{admin, completions};
use mete_cli::command::Client;
use mete_cli::confirm::confirm_protected;
use mete_cli::error::{CliError, Outcome, exit};
use mete_cli::objects::role_of;
use mete_cli::output::display::{self, count};
use mete_cli::output::shared::ResourcesView;
use mete_cli::output::view::Time;
use mete_cli::output::{View, view};
use mete_model::Code;
use mete_model::quota::{Cause, ReclaimPolicy};
use mete_proto::admin::v1::{
    ApplyPlanRequest, ApplyPlanResponse, Filter, Kind, PlanRolesRequest, PlannedReclaim,
    PlannedTasks, Role, RoleEdit, RoleNumbers, RoleOutlook, RolePlan,
};
use mete_proto::convert::read_scalar_settings;
use mete_proto::types::v1 as types;

use super::calendar::{self, CalendarEditView};
use super::change::{Change, RoleFlags};
use super::views::{RoleEditView, RoleNumbersView};
use super::{edits, warnings};

/// Maximum lines per section in text output; JSON output has all.
const MAX_SECTION_LINES: usize = 20;

/// `quota plan`.
#[derive(Clone, Debug, Args)]
pub struct QuotaPlan {
    /// Role to change, such as ml/vision; / is the root
    #[arg(value_name = "ROLE", add = completions::roles(),
          required_unless_present_any = ["moves", "file", "remove", "again"])]
    pub role: Option<String>,
    /// The settings to change.
    #[command(flatten)]
    pub flags: RoleFlags,
    /// Move part of one role's guarantee to another role; may be repeated
    #[arg(long = "move", num_args = 3, value_names = ["KIND=AMOUNT", "FROM", "TO"],
          action = clap::ArgAction::Append)]
    pub moves: Vec<String>,
    /// Remove a role; may be repeated
    #[arg(long = "remove", value_name = "ROLE", add = completions::roles())]
    pub remove: Vec<String>,
    /// Read the roles from a file, in the format of `quota export`
    #[arg(short = 'f', long, value_name = "FILE.toml", value_hint = FilePath)]
    pub file: Option<PathBuf>,
    /// Allow guarantees to exceed the cluster's capacity from now on
    #[arg(long)]
    pub allow_overcommit: bool,
    /// Plan the changes of an earlier plan again, against the current state
    #[arg(long, value_name = "PLAN",
          conflicts_with_all = ["role", "moves", "remove", "file", "allow_overcommit"])]
    pub again: Option<String>,
}

/// Prints the forecast for a change.
///
/// # Errors
/// The leader refuses. With `--check`, an impossible or non-empty change has its own exit code.
pub(super) async fn plan(client: &Client, args: QuotaPlan) -> Outcome {
    let file = args.file.clone();
    let request = request::build(client, args).await?;
    let check = client.style.check;
    let plan = request_plan(client, request).await;
    let plan = plan.map_err(|error| with_check_exit(client, error))?;
    print(client, &plan).await?;
    let drift = Box::pin(super::drift::report(client, file.as_deref())).await?;
    let message = match changed(&plan).join(" and ") {
        _ if !check => return Ok(()),
        what if !what.is_empty() => format!("{what} would change"),
        _ if drift > 0 => format!(
            "the cluster has {} that the file omits",
            count(drift, "setting")
        ),
        _ => return Ok(()),
    };
    Err(CliError::new(Code::CheckFailed, message).exit(exit::CHANGES))
}

/// What a plan changes, such as `2 roles` and `the calendar`.
pub(crate) fn changed(plan: &RolePlan) -> Vec<String> {
    let roles = (!plan.edits.is_empty()).then(|| count(plan.edits.len(), "role"));
    roles
        .into_iter()
        .chain(plan.calendar.iter().map(|_| "the calendar".to_owned()))
        .collect()
}

/// With `--check`, gives an impossible change its own exit code.
pub(crate) fn with_check_exit(client: &Client, error: CliError) -> CliError {
    if client.style.check
        && [Code::Invalid, Code::InUse, Code::Conflict]
            .into_iter()
            .any(|it| error.is(it))
    {
        return error.exit(exit::INFEASIBLE);
    }
    error
}

async fn request_plan(client: &Client, request: PlanRolesRequest) -> Outcome<RolePlan> {
    let call = |channel| async { admin(channel).plan_roles(request.clone()).await };
    Ok(client.cluster.read(call).await?.plan.unwrap_or_default())
}

/// Plans a roles file and applies that plan.
///
/// # Errors
/// The file is invalid; as [`apply`].
pub(super) async fn apply_file(client: &Client, file: &Path) -> Outcome {
    let plan = plan_change(client, super::scenario::roles(file)?).await?;
    Box::pin(super::drift::report(client, Some(file))).await?;
    apply(client, &plan.id, &plan.reclaims).await
}

/// Has the leader plan a change.
pub(crate) async fn plan_change(client: &Client, change: Change) -> Outcome<RolePlan> {
    let calendar = calendar::request(client, &change.calendar).await?;
    let (roles, root) = super::change::request(change, client).await?;
    let request = PlanRolesRequest {
        roles,
        root,
        calendar,
        ..PlanRolesRequest::default()
    };
    request_plan(client, request).await
}

/// Applies a plan without asking or printing.
pub(crate) async fn apply_plan(client: &Client, plan: &str) -> Outcome<ApplyPlanResponse> {
    let request = ApplyPlanRequest {
        plan: plan.to_owned(),
        dry_run: client.globals.dry_run,
    };
    let call = |channel| async { admin(channel).apply_plan(request.clone()).await };
    client.cluster.call(call).await
}

/// Applies a plan, and lists the preemptions in `unseen`, which the user has not been shown yet.
/// If the plan is out of date, plans it again and prints the new plan.
///
/// # Errors
/// `CONFLICT` if the plan is out of date; any other refusal by the leader.
pub(super) async fn apply(client: &Client, plan: &str, unseen: &[PlannedReclaim]) -> Outcome {
    confirm_protected(client, &[format!("plan {plan} will be applied")])?;
    let response = match apply_plan(client, plan).await {
        Err(error) if error.is(Code::Conflict) => return Err(replan(client, plan, error).await),
        response => response?,
    };
    warnings::print(warnings::of_named_nodes(client, &response.edits).await);
    warnings::print(warnings::of_graces(&response.edits));
    let word = client.word("applied", "would be applied");
    let mut text = format!("plan {plan} {word}\n");
    if response.edits.is_empty() && response.calendar.is_none() {
        text += "no changes\n";
    }
    text += &section("changes", edit_lines(&response.edits));
    text += &section("calendar", calendar::lines(response.calendar.as_ref()));
    text += &section("reclaims", reclaims(unseen));
    let view = QuotaAppliedView::new(plan, &response, client.globals.dry_run);
    view.print(&client.style, response.revision, &text)
}

/// Prints a fresh plan for the same changes, and adds its apply command to the error.
async fn replan(client: &Client, stale: &str, error: CliError) -> CliError {
    let request = PlanRolesRequest {
        again: stale.to_owned(),
        ..PlanRolesRequest::default()
    };
    let Ok(plan) = request_plan(client, request).await else {
        return error;
    };
    if print(client, &plan).await.is_err() {
        return error;
    }
    let command = format!("mete quota apply --plan {}", plan.id);
    error.next(command, "apply the new plan")
}

async fn print(client: &Client, plan: &RolePlan) -> Outcome {
    let text = text(plan, &effects(client, plan).await?);
    QuotaPlanView::new(plan).print(&client.style, plan.revision, &text)
}

/// A plan's changes and forecast as text. Prints the warnings about it.
pub(crate) async fn effects(client: &Client, plan: &RolePlan) -> Outcome<String> {
    let (_, objects) = client.cluster.list(Kind::Role, Filter::default()).await?;
    let current: Vec<Role> = objects.into_iter().filter_map(role_of).collect();
    warnings::print(warnings::of_named_nodes(client, &plan.edits).await);
    Ok(forecast(plan, &current))
}

view! {
    struct QuotaAppliedView(plan: &str, done: &ApplyPlanResponse, dry_run: bool) as "QuotaApplied" {
        name: String = plan.to_owned(),
        edits: Vec<RoleEditView> = done.edits.iter().map(RoleEditView::new).collect(),
        calendar: Vec<CalendarEditView> = calendar::edits(done.calendar.as_ref()),
        dry_run: bool = dry_run,
    }
    struct QuotaPlanView(plan: &RolePlan) as "QuotaPlan" {
        name: String = plan.id.clone(),
        edits: Vec<RoleEditView> = plan.edits.iter().map(RoleEditView::new).collect(),
        roles: Vec<RoleOutlookView> = plan.roles.iter().map(RoleOutlookView::new).collect(),
        reclaims: Vec<PlannedReclaimView> =
            plan.reclaims.iter().map(PlannedReclaimView::new).collect(),
        reclaims_total: u32,
        starts: Vec<PlannedTasksView> = plan.starts.iter().map(PlannedTasksView::new).collect(),
        starts_total: u32,
        waits: Vec<PlannedTasksView> = plan.waits.iter().map(PlannedTasksView::new).collect(),
        waits_total: u32,
        partial: bool,
        calendar: Vec<CalendarEditView> = calendar::edits(plan.calendar.as_ref()),
        /// If the first calendar entry begins later, the forecast reaches to then.
        calendar_start: Time = Time(plan.calendar_start_ms),
    }
    struct RoleOutlookView(role: &RoleOutlook) {
        role: String = role.path.clone(),
        before: Vec<RoleNumbersView> = role.before.iter().map(RoleNumbersView::new).collect(),
        after: Vec<RoleNumbersView> = role.after.iter().map(RoleNumbersView::new).collect(),
    }
    struct PlannedReclaimView(reclaim: &PlannedReclaim) {
        task: String = reclaim.run.as_ref().map(display::run).unwrap_or_default(),
        framework: String,
        framework_id: String,
        job: Option<String>,
        pod: Option<String>,
        role: String,
        claim: Option<String>,
        node: String,
        resources: ResourcesView,
        cause: String,
        makes_room_for: Option<String>,
        grace_ms: u64,
        running: Time = Time(reclaim.running_since_ms),
    }
    struct PlannedTasksView(tasks: &PlannedTasks) {
        claim: String,
        framework: String,
        framework_id: String,
        job: Option<String>,
        role: String,
        tasks: u32,
        nodes: Vec<String>,
        reason: Option<String>,
        reason_detail: Option<String>,
    }
}

/// Formats a plan as text.
fn text(plan: &RolePlan, forecast: &str) -> String {
    let text = format!(
        "plan {} of revision {} (a forecast; actual results may differ)\n",
        plan.id, plan.revision
    );
    if changed(plan).is_empty() {
        return text + "no changes\n";
    }
    let command = format!("mete quota apply --plan {}", plan.id);
    format!(
        "{text}{forecast}next        {command}   refused if it would preempt more than planned\n"
    )
}

fn forecast(plan: &RolePlan, current: &[Role]) -> String {
    let mut text = section("changes", edit_lines(&plan.edits));
    text += &section("calendar", calendar::lines(plan.calendar.as_ref()));
    if plan.calendar_start_ms > 0 {
        let start = display::local_time(plan.calendar_start_ms);
        text += &section(
            "forecast",
            vec![format!("for {start}, if tasks run until their time limits")],
        );
    }
    text += &section("reclaims", reclaims(&plan.reclaims));
    text += &section("starts", plan.starts.iter().map(starts).collect());
    text += &section("then waits", plan.waits.iter().map(waits).collect());
    text += &section("roles", plan.roles.iter().filter_map(used).collect());
    let surplus = above_target(plan, current);
    if !surplus.is_empty() {
        text += &section("fair share", surplus);
        text += "fair share may preempt tasks that this plan does not list\n";
    } else if plan.reclaims_total == 0 {
        text += "no task would be preempted\n";
    }
    if plan.partial {
        text += "the simulation did not settle: only the first effects are shown\n";
    }
    text
}

/// A section: its lines, with the name in front of the first.
fn section(name: &str, lines: Vec<String>) -> String {
    let more = lines.len().saturating_sub(MAX_SECTION_LINES);
    let mut text = String::new();
    for (index, line) in lines.iter().take(MAX_SECTION_LINES).enumerate() {
        let head = if index == 0 { name } else { "" };
        text += &format!("{head:<11} {line}\n");
    }
    if more > 0 {
        text += &format!("{:<11} and {more} more; use -o json to see all\n", "");
    }
    text
}

fn edit_lines(edits: &[RoleEdit]) -> Vec<String> {
    let lines = edits.iter();
    let lines = lines.map(|edit| format!("{}  {}", edit.path, edits::changes(edit).join(", ")));
    lines.collect()
}

/// `FRAMEWORK/JOB`, or `FRAMEWORK/CLAIM` if there is no job.
fn job_label(framework: &str, job: &str, claim: &str) -> String {
    let name = if job.is_empty() { claim } else { job };
    format!("{framework}/{name}")
}

/// The preempted tasks, one line per job and beneficiary.
fn reclaims(reclaims: &[PlannedReclaim]) -> Vec<String> {
    let mut groups: BTreeMap<(String, &str, &str, u64), Vec<&PlannedReclaim>> = BTreeMap::new();
    for reclaim in reclaims {
        let name = match reclaim.pod.as_str() {
            "" => job_label(&reclaim.framework, &reclaim.job, &reclaim.claim),
            pod => format!("pod {pod}"),
        };
        let key = (
            name,
            reclaim.role.as_str(),
            reclaim.makes_room_for.as_str(),
            reclaim.grace_ms,
        );
        groups.entry(key).or_default().push(reclaim);
    }
    let lines = groups
        .into_iter()
        .map(|((name, role, beneficiary, grace), tasks)| {
            let mut sum = types::Resources::default();
            for resources in tasks.iter().filter_map(|task| task.resources.as_ref()) {
                sum.cpu_milli = sum.cpu_milli.saturating_add(resources.cpu_milli);
                sum.memory_bytes = sum.memory_bytes.saturating_add(resources.memory_bytes);
                sum.devices.extend(resources.devices.iter().cloned());
            }
            let oldest = tasks.iter().map(|task| task.running_since_ms).min();
            let running = oldest.filter(|since| *since > 0);
            let running = running.map_or_else(String::new, |since| {
                format!(", running {}", display::ago(since))
            });
            let beneficiary = if tasks.iter().all(|it| it.cause == Cause::Drain.to_string()) {
                "to drain its node".to_owned()
            } else if beneficiary.is_empty() {
                "to enforce its limit".to_owned()
            } else {
                format!("for {beneficiary}")
            };
            format!(
                "{name}  {} of {role}, {}   grace {}{running}   {beneficiary}",
                count(tasks.len(), "task"),
                display::amounts(&Some(sum)),
                display::span(grace),
            )
        });
    lines.collect()
}

/// `batch/train-41  8 tasks of ml`.
fn subject(tasks: &PlannedTasks) -> String {
    let name = job_label(&tasks.framework, &tasks.job, &tasks.claim);
    format!("{name}  {} of {}", count(tasks.tasks, "task"), tasks.role)
}

fn starts(tasks: &PlannedTasks) -> String {
    format!("{} on {}", subject(tasks), tasks.nodes.join(" "))
}

fn waits(tasks: &PlannedTasks) -> String {
    format!(
        "{}   {}: {}",
        subject(tasks),
        tasks.reason,
        tasks.reason_detail
    )
}

/// The roles that would stay above their targets while others wait below theirs and may preempt.
fn above_target(plan: &RolePlan, current: &[Role]) -> Vec<String> {
    // A plan lists only what changes.
    let (mut roles, mut quotas) = (BTreeMap::new(), BTreeMap::new());
    for role in current {
        roles.insert(role.path.as_str(), role.numbers.as_slice());
        quotas.insert(role.path.as_str(), role.quota.as_ref());
    }
    for role in &plan.roles {
        roles.insert(role.path.as_str(), role.after.as_slice());
    }
    for edit in &plan.edits {
        quotas.insert(edit.path.as_str(), edit.after.as_ref());
    }
    let mut below = deepest(&roles, |it| it.waiting > 0 && it.used < it.target);
    below.retain(|(path, _)| {
        let quota = quotas.get(*path).copied().flatten();
        let policy = quota.and_then(|it| read_scalar_settings(it).reclaim);
        policy == Some(ReclaimPolicy::Fair)
    });
    let above = deepest(&roles, |it| it.used > it.target);
    let lines = above.into_iter().filter_map(|(role, numbers)| {
        let (other, _) = below.iter().find(|(_, it)| it.kind == numbers.kind)?;
        let kind = numbers.kind.parse::<mete_model::quota::Kind>().ok()?;
        let (used, target) = (kind.amount(numbers.used), kind.amount(numbers.target));
        Some(format!(
            "{role}  uses {used}, above its target of {target}, while {other} waits"
        ))
    });
    lines.collect()
}

/// The selected figures after the change, except where a descendant's are selected too.
fn deepest<'a>(
    roles: &BTreeMap<&'a str, &'a [RoleNumbers]>,
    selects: fn(&RoleNumbers) -> bool,
) -> Vec<(&'a str, &'a RoleNumbers)> {
    let (mut selected, mut ancestors) = (Vec::new(), BTreeSet::new());
    for (&path, &kinds) in roles {
        for numbers in kinds.iter().filter(|it| selects(it)) {
            selected.push((path, numbers));
            for (end, _) in path.match_indices('/') {
                ancestors.insert((&path[..end], numbers.kind.as_str()));
            }
        }
    }
    selected.retain(|&(path, numbers)| !ancestors.contains(&(path, numbers.kind.as_str())));
    selected
}

/// How a role's used, borrowed and lent amounts would change.
fn used(role: &RoleOutlook) -> Option<String> {
    let mut changes: Vec<String> = Vec::new();
    for after in &role.after {
        let before = role.before.iter().find(|before| before.kind == after.kind);
        let before = before.cloned().unwrap_or_default();
        let Ok(kind) = after.kind.parse::<mete_model::quota::Kind>() else {
            continue;
        };
        for (verb, old, new) in [
            ("uses", before.used, after.used),
            ("borrows", before.borrowed, after.borrowed),
            ("lends", before.lent, after.lent),
        ] {
            if old != new {
                let (old, new) = (kind.amount(old), kind.amount(new));
                changes.push(format!("{verb} {old} -> {new}"));
            }
        }
    }
    (!changes.is_empty()).then(|| format!("{}  {}", role.path, changes.join(", ")))
}

#[cfg(test)]
mod tests;
