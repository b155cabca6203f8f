//! `mete quota`: shows and changes the role tree. `set` and `rm` are here; submodules implement the
//! other subcommands.

pub mod bar;
pub mod change;
mod edits;
mod export;
mod history;
mod plan;
pub mod scenario;
mod show;
pub mod tree;
pub mod warnings;

use std::collections::BTreeMap;
use std::path::PathBuf;

use clap::ValueHint::FilePath;
use clap::{Args, Subcommand};
use mete_model::quota::Kind as Counted;
use mete_model::{Code, MilliCpu, RolePath};
use mete_proto::admin::v1::object::Object as Content;
use mete_proto::admin::v1::{ChangeRolesRequest, Filter, Kind, Object, RemoveRoleRequest, Role};
use mete_proto::types::v1 as types;
use serde_json::{Value, json};

use self::change::{Change, RoleFlags};
use self::history::QuotaHistory;
use self::plan::QuotaPlan;
use super::support::client::Client;
use super::support::confirm::confirm_protected;
use super::support::watch;
use crate::client::{admin, completions};
use crate::error::{CliError, Outcome};
use crate::output::print_one;
use crate::values;

/// `quota …`.
#[derive(Clone, Debug, Subcommand)]
pub enum Command {
    /// Show the role tree with each role's guarantee, usage, borrowing and waiting demand
    Tree {
        /// Only this resource kind, such as cpu, mem or gpu
        #[arg(long, value_name = "KIND", value_parser = values::quota_kind)]
        resource: Option<Counted>,
    },
    /// Show a role's settings, usage and claims
    Show {
        /// Role path, such as ml/vision; / is the root
        #[arg(value_name = "ROLE", add = completions::roles())]
        role: String,
    },
    /// Create or change a role; omitted settings keep their values
    #[command(after_help = SET_HELP)]
    Set(Box<QuotaSet>),
    /// Preview a quota change: which tasks would start, be preempted or wait
    #[command(after_help = PLAN_HELP)]
    Plan(Box<QuotaPlan>),
    /// Apply a plan atomically, unless it is out of date
    Apply {
        /// Plan ID, such as p-3-17
        #[arg(long, value_name = "PLAN", required_unless_present = "file")]
        plan: Option<String>,
        /// Plan and apply this roles file in one step
        #[arg(short = 'f', long, value_name = "FILE.toml", value_hint = FilePath,
              conflicts_with = "plan")]
        file: Option<PathBuf>,
    },
    /// Print all roles and the root's settings as a file for `plan -f` and `apply -f`
    Export,
    /// List quota changes and who made them, newest first
    ///
    /// The last 1,000 changes are kept. A change to several roles counts once per role.
    History(QuotaHistory),
    /// Remove a role that no framework uses
    Rm {
        /// Role path, such as ml/vision
        #[arg(value_name = "ROLE", add = completions::roles())]
        role: String,
    },
    /// Simulate a quota scenario without a cluster
    #[command(after_help = SIMULATE_HELP)]
    Simulate {
        /// Scenario file with nodes, roles and timed events
        #[arg(value_name = "FILE.toml")]
        file: PathBuf,
    },
}

const SIMULATE_HELP: &str = "\
The scenario runs the real master code on simulated nodes in virtual time.
docs/quota-scenarios.md describes the file format, and docs/operate/scenarios has samples.";

const PLAN_HELP: &str = "\
The leader simulates the change on a copy of its state; the cluster is not changed.
Exit code with --check: 0 if nothing would change, 10 if something would, 8 if it is impossible.";

const SET_HELP: &str = "\
Amounts are comma-separated: cpu=8, mem=16GiB, disk=1TiB, gpu=4, gpu/a100=2, xcpu=8 (exclusive
CPUs), count/NAME=10. KIND=none unsets one. A percentage such as cpu=25% refers to the parent's
guarantee or limit, or to the cluster if no ancestor sets one. In --reserve it refers to the role's
own guarantee.";

/// `quota set`.
#[derive(Clone, Debug, Args)]
pub struct QuotaSet {
    /// Role path, such as ml/vision; / is the root
    #[arg(value_name = "ROLE", add = completions::roles())]
    pub role: String,
    /// The settings to change.
    #[command(flatten)]
    pub flags: RoleFlags,
}

/// Runs the subcommand.
///
/// # Errors
/// A call fails or is refused.
pub async fn run(client: &Client, command: Command) -> Outcome {
    match command {
        Command::Tree { resource } => {
            let shape = move |revision, objects| tree::tree(revision, objects, resource.as_ref());
            watch::show(client, Kind::Role, Filter::default(), shape).await
        }
        Command::Show { role } => show::show(client, &role).await,
        Command::History(flags) => history::history(client, flags).await,
        Command::Set(change) => set(client, *change).await,
        Command::Plan(wanted) => plan::plan(client, *wanted).await,
        Command::Apply {
            file: Some(file), ..
        } => plan::apply_file(client, &file).await,
        Command::Apply { plan, .. } => plan::apply(client, &plan.unwrap_or_default()).await,
        Command::Export => export::export(client).await,
        Command::Rm { role } => remove(client, role).await,
        // Done without a cluster, before there is a client.
        Command::Simulate { file } => scenario::simulate(&file, &client.style),
    }
}

fn role_of(object: Object) -> Option<Role> {
    let Content::Role(role) = object.object? else {
        return None;
    };
    Some(role)
}

/// The revision, and the settings of all roles by path.
async fn list_roles(client: &Client) -> Outcome<(u64, BTreeMap<String, types::RoleQuota>)> {
    let (revision, objects) = client.cluster.list(Kind::Role, Filter::default()).await?;
    let roles = objects.into_iter().filter_map(role_of);
    let roles = roles.map(|role| (role.path, role.quota.unwrap_or_default()));
    Ok((revision, roles.collect()))
}

/// The root's row, which only the leader has.
async fn root_row(client: &Client) -> Outcome<Role> {
    let (_, object) = client.cluster.get(Kind::Role, tree::ROOT).await?;
    Ok(role_of(object).unwrap_or_default())
}

/// `None` if the setting is inherited.
fn insist_of(insist: types::Insist) -> Option<bool> {
    match insist {
        types::Insist::Unspecified | types::Insist::Inherit => None,
        types::Insist::On => Some(true),
        types::Insist::Off => Some(false),
    }
}

fn amounts_of(amounts: &[types::Amount]) -> Value {
    let set = amounts
        .iter()
        .filter_map(|amount| Some((amount.kind.clone(), json!(amount.amount?))));
    Value::Object(set.collect())
}

/// A role's settings as JSON.
fn facts_of(quota: &types::RoleQuota) -> Value {
    let band = match quota.max_band() {
        types::Band::Unspecified => None,
        types::Band::Spill => Some("spill"),
        types::Band::Batch => Some("batch"),
        types::Band::Production => Some("production"),
        types::Band::System => Some("system"),
    };
    let reclaim = match quota.reclaim() {
        types::ReclaimPolicy::Unspecified => None,
        types::ReclaimPolicy::Never => Some("never"),
        types::ReclaimPolicy::Guarantee => Some("guarantee"),
        types::ReclaimPolicy::Fair => Some("fair"),
    };
    json!({
        "guarantee": amounts_of(&quota.guarantee),
        "reserve": amounts_of(&quota.reserve),
        "limit": amounts_of(&quota.limit),
        "weight_milli": quota.weight_milli,
        "tier": quota.tier,
        "grace_ms": quota.grace_ms,
        "min_runtime_ms": quota.min_runtime_ms,
        "reclaim": reclaim,
        "max_band": band,
        "strict_owner": quota.strict_owner,
        "movable": quota.movable,
        "limit_delay_ms": quota.limit_delay_ms,
        "starve_after_ms": quota.starve_after_ms,
        "reserve_depth": quota.reserve_depth,
        "insist": insist_of(quota.insist()),
        "guarantee_percent_milli": amounts_of(&quota.guarantee_percent),
        "reserve_percent_milli": amounts_of(&quota.reserve_percent),
        "limit_percent_milli": amounts_of(&quota.limit_percent),
    })
}

/// `8 cpu`, or `25% (8 cpu)` if it is set as a percentage.
fn with_percent(amount: String, percent: Option<u64>) -> String {
    match percent {
        Some(milli) => format!("{}% ({amount})", MilliCpu(milli)),
        None => amount,
    }
}

fn promised((amounts, percent): (&[types::Amount], &[types::Amount])) -> String {
    let shown = amounts.iter().filter_map(|amount| {
        let kind = amount.kind.parse::<Counted>().ok()?;
        let percent = change::amount_of(percent, &amount.kind);
        Some(with_percent(kind.amount(amount.amount?), percent))
    });
    let shown: Vec<String> = shown.collect();
    if shown.is_empty() {
        "-".to_owned()
    } else {
        shown.join(", ")
    }
}

async fn set(client: &Client, change: QuotaSet) -> Outcome {
    let QuotaSet { role: path, flags } = change;
    if path != tree::ROOT {
        RolePath::new(&path).map_err(|bad| CliError::new(Code::Invalid, bad.to_string()))?;
    }
    let mut change = Change::default();
    change::add_flags(&mut change, &path, &flags)?;
    let (roles, root) = change::request(change, client).await?;
    let weight = flags.weight;
    let request = ChangeRolesRequest {
        roles,
        root,
        basis: None,
        dry_run: client.globals.dry_run,
    };
    let answer = client
        .cluster
        .call(|channel| {
            let request = request.clone();
            async move { admin(channel).change_roles(request).await }
        })
        .await?;
    let verb = match (answer.created, client.globals.dry_run) {
        (true, false) => "created",
        (false, false) => "set",
        (true, true) => "would be created",
        (false, true) => "would be set",
    };
    let weight = weight.map_or_else(String::new, |weight| {
        format!(", weight {}", MilliCpu(u64::from(weight)))
    });
    let what = if path == "/" {
        "the root".to_owned()
    } else {
        format!("role {path}")
    };
    let text = format!("{what} {verb}{weight}");
    let item = json!({
        "name": path,
        "path": path,
        "created": answer.created,
        "weight_milli": flags.weight,
        "dry_run": request.dry_run,
    });
    print_one(&client.style, "RoleSet", Some(answer.revision), item, &text)
}

async fn remove(client: &Client, path: String) -> Outcome {
    confirm_protected(client, &[format!("role {path} will be removed")])?;
    let request = RemoveRoleRequest {
        path,
        dry_run: client.globals.dry_run,
    };
    let answer = client
        .cluster
        .call(|channel| {
            let request = request.clone();
            async move { admin(channel).remove_role(request).await }
        })
        .await?;
    let word = if client.globals.dry_run {
        "would be removed"
    } else {
        "removed"
    };
    let item = json!({
        "name": request.path,
        "path": request.path,
        "dry_run": request.dry_run,
    });
    let text = format!("role {} {word}", request.path);
    print_one(
        &client.style,
        "RoleRemoved",
        Some(answer.revision),
        item,
        &text,
    )
}
