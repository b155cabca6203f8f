//! `mete quota`: shows and changes the role tree. `set` and `rm` are here; submodules implement the
//! other subcommands.

pub mod bar;
pub(crate) mod calendar;
pub mod change;
mod drift;
mod edits;
pub(crate) mod export;
pub(crate) mod history;
pub(crate) mod plan;
pub mod scenario;
pub mod settings;
pub mod sharing;
pub(crate) mod show;
pub mod tree;
pub(crate) mod views;
pub mod warnings;

use std::collections::BTreeMap;
use std::path::PathBuf;

use clap::ValueHint::FilePath;
use clap::{Args, Subcommand};
use mete_cli::client::{admin, completions};
use mete_cli::command::Client;
use mete_cli::confirm::confirm_protected;
use mete_cli::error::{CliError, Outcome};
use mete_cli::objects::{self, role_of};
use mete_cli::output::{View, view};
use mete_model::quota::Kind as Counted;
use mete_model::{Code, MilliCpu, RolePath};
use mete_proto::admin::v1::{ChangeRolesRequest, Filter, Kind, RemoveRoleRequest};
use mete_proto::types::v1 as types;

use self::change::{Change, RoleFlags};
use self::history::QuotaHistory;
use self::plan::QuotaPlan;
use super::support::watch;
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
    /// Print all roles, the root's settings and the calendar as a file for `plan -f` and `apply -f`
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
own guarantee. The value none unsets a default, a node setting or a fair-share setting of the root.
At the root, --reclaim, --grace and --max-band set the defaults of all roles.";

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
        Command::Plan(args) => plan::plan(client, *args).await,
        Command::Apply {
            file: Some(file), ..
        } => plan::apply_file(client, &file).await,
        Command::Apply { plan, .. } => plan::apply(client, &plan.unwrap_or_default(), &[]).await,
        Command::Export => export::export(client).await,
        Command::Rm { role } => remove(client, role).await,
        // Needs no cluster, so it is normally dispatched before a client exists.
        Command::Simulate { file } => scenario::simulate(&file, &client.style),
    }
}

/// The revision, and the settings of all roles by path.
async fn list_roles(client: &Client) -> Outcome<(u64, BTreeMap<String, types::RoleQuota>)> {
    let (revision, objects) = client.cluster.list(Kind::Role, Filter::default()).await?;
    let roles = objects.into_iter().filter_map(role_of);
    let roles = roles.map(|role| (role.path, role.quota.unwrap_or_default()));
    Ok((revision, roles.collect()))
}

/// `8 cpu`, or `25% (8 cpu)` if it is set as a percentage.
fn with_percent(amount: String, percent: Option<u64>) -> String {
    match percent {
        Some(milli) => format!("{}% ({amount})", MilliCpu(milli)),
        None => amount,
    }
}

fn amounts_text((amounts, percent): (&[types::Amount], &[types::Amount])) -> String {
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

view! {
    struct RoleSetView as "RoleSet" {
        name: String,
        path: String,
        created: bool,
        weight_milli: Option<u32>,
        dry_run: bool,
    }
    struct RoleRemovedView as "RoleRemoved" { name: String, path: String, dry_run: bool }
}

async fn set(client: &Client, change: QuotaSet) -> Outcome {
    let QuotaSet { role: path, flags } = change;
    let mut text = "the root".to_owned();
    if path != objects::ROOT {
        RolePath::new(&path).map_err(|error| CliError::new(Code::Invalid, error.to_string()))?;
        text = format!("role {path}");
    }
    let mut change = Change::default();
    change::add_flags(&mut change, &path, &flags)?;
    let (roles, root) = change::request(change, client).await?;
    let request = ChangeRolesRequest {
        roles,
        root,
        basis: None,
        calendar: None,
        dry_run: client.globals.dry_run,
    };
    let call = |channel| async { admin(channel).change_roles(request.clone()).await };
    let response = client.cluster.call(call).await?;
    let (patch, sets_nodes) = (
        &flags.setting_flags.0.settings,
        flags.sharing_flags.sets_nodes(),
    );
    let lacks_grace = patch.grace.is_none() && patch.guarantee.keys().any(warnings::is_gpu);
    if (sets_nodes || lacks_grace)
        && !request.dry_run
        && let Ok((_, object)) = client.cluster.get(Kind::Role, &path).await
        && let Some(role) = role_of(object)
    {
        let nodes = warnings::of_nodes(&role).filter(|_| sets_nodes);
        let grace = warnings::of_grace(&path, role.quota.as_ref()).filter(|_| lacks_grace);
        warnings::print(nodes.into_iter().chain(grace).collect());
    }
    text += client.word(" ", " would be ");
    text += if response.created { "created" } else { "set" };
    let weight = flags.setting_flags.0.settings.weight_milli;
    if let Some(weight) = weight {
        text += &format!(", weight {}", MilliCpu(u64::from(weight)));
    }
    let view = RoleSetView::new(&path, &path, response.created, weight, request.dry_run);
    view.print(&client.style, response.revision, &text)
}

async fn remove(client: &Client, path: String) -> Outcome {
    confirm_protected(client, &[format!("role {path} will be removed")])?;
    let dry_run = client.globals.dry_run;
    let request = RemoveRoleRequest { path, dry_run };
    let call = |channel| async { admin(channel).remove_role(request.clone()).await };
    let revision = client.cluster.call(call).await?.revision;
    let path = &request.path;
    let text = format!("role {path} {}", client.word("removed", "would be removed"));
    RoleRemovedView::new(path, path, dry_run).print(&client.style, revision, &text)
}
