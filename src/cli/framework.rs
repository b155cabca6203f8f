//! `mete framework`: lists, shows, suppresses and removes frameworks.

use std::collections::BTreeMap;

use clap::{Args, Subcommand};
use mete_cli::client::{admin, completions};
use mete_cli::command::Client;
use mete_cli::confirm::confirm;
use mete_cli::error::{CliError, Outcome};
use mete_cli::globals::Globals;
use mete_cli::objects::framework_of;
use mete_cli::output::shared::{ResourcesView, ShapeView};
use mete_cli::output::view::{Time, non_empty};
use mete_cli::output::{Listing, Table, View, display, note, view};
use mete_common::shell::quote;
use mete_model::quota::Band;
use mete_model::{Bytes, Code, MilliCpu};
use mete_proto::admin::v1::object::Object as Content;
use mete_proto::admin::v1::{
    ClaimRow, Filter, Framework, Kind, LaunchCounts, Object, OfferCounts, RemoveFrameworkRequest,
    SetFrameworkRequest,
};
use mete_proto::convert::{At, read_terms, whole};
use mete_proto::types::v1::{Claim, ClaimStatus};

#[cfg(feature = "full")]
use super::framework_test::{self, FrameworkTest};
use super::support::watch;

/// `framework …`.
#[derive(Clone, Debug, Subcommand)]
pub enum Command {
    /// List frameworks
    List,
    /// Show a framework, its claims and why they are waiting
    Show {
        /// Framework name, ID or unique prefix
        #[arg(value_name = "FRAMEWORK", add = completions::frameworks())]
        framework: String,
    },
    /// Suppress or revive offers to a framework
    Set(FrameworkSet),
    /// Remove a framework permanently and kill all its tasks
    Rm {
        /// Framework name, ID or unique prefix
        #[arg(value_name = "FRAMEWORK", add = completions::frameworks())]
        framework: String,
    },
    /// Run a framework's program through scripted faults, without a cluster
    #[cfg(feature = "full")]
    Test(FrameworkTest),
}

/// `framework set`.
#[derive(Clone, Debug, Args)]
pub struct FrameworkSet {
    /// Framework name, ID or unique prefix
    #[arg(value_name = "FRAMEWORK", add = completions::frameworks())]
    pub framework: String,
    /// Stop offers for this role, or for all roles if none is given; may be repeated
    #[arg(
        long, value_name = "ROLE", num_args = 0..=1, require_equals = true,
        default_missing_value = "", add = completions::roles()
    )]
    pub suppress: Vec<String>,
    /// Resume offers and forget earlier declines; takes a role like --suppress
    #[arg(
        long, value_name = "ROLE", num_args = 0..=1, require_equals = true,
        default_missing_value = "", add = completions::roles()
    )]
    pub revive: Vec<String>,
}

/// Runs the subcommand and returns its exit code.
pub async fn run(globals: &Globals, command: Command) -> Outcome<u8> {
    let client = || Client::new(globals);
    match command {
        Command::List => watch::show(&client()?, Kind::Framework, Filter::default(), listing).await,
        Command::Show { framework } => show(&client()?, &framework).await,
        Command::Set(flags) => set(&client()?, flags).await,
        Command::Rm { framework } => remove(&client()?, &framework).await,
        #[cfg(feature = "full")]
        Command::Test(flags) => return framework_test::run(&flags, globals).await,
    }
    .map(|()| 0)
}

/// Checks that a framework exists, to tell a mistyped name from an empty result.
///
/// # Errors
/// `NOT_FOUND`.
pub async fn require_exists(client: &Client, framework: Option<&str>) -> Outcome {
    if let Some(name) = framework {
        client.cluster.get(Kind::Framework, name).await?;
    }
    Ok(())
}

view! {
    struct FrameworkView(framework: &Framework) as "FrameworkList" {
        name: String,
        id: String,
        principal: Option<String>,
        incarnation: u64,
        state: String,
        state_since: Time = Time(framework.state_since_ms),
        roles: Vec<String>,
        suppressed_roles: Vec<String>,
        suppressed_by_operator: Vec<String>,
        plain_offers: bool,
        failover_timeout_ms: u64,
        never_expires: bool,
        labels: BTreeMap<String, String>,
        service_address: Option<String>,
        tasks: u32,
        claims: u32,
        waiting: u64,
        offers: u32,
        store_bytes: u64,
        granted: ResourcesView,
        demand_version: u64,
        offer_counts: OfferCountsView =
            OfferCountsView::new(framework.offer_counts.unwrap_or_default()),
        launches_on_offers: LaunchCountsView =
            LaunchCountsView::new(framework.launches_on_offers.unwrap_or_default()),
        direct_grants: LaunchCountsView =
            LaunchCountsView::new(framework.direct_grants.unwrap_or_default()),
    }
    struct OfferCountsView(counts: OfferCounts) {
        made: u64,
        accepted: u64,
        declined: u64,
        expired: u64,
        rescinded: u64,
        average_hold_ms: u64,
    }
    struct LaunchCountsView(counts: LaunchCounts) { granted: u64, conflicts: u64, refused: u64 }
    struct FrameworkInFullView as "Framework" {
        #[serde(flatten)]
        framework: FrameworkView,
        claim_list: Vec<ClaimView>,
    }
    struct ClaimView(claim: &Claim, status: &ClaimStatus, row: &ClaimRow) as "ClaimList" {
        claim: String = claim.id.clone(),
        framework: String = row.framework.clone(),
        framework_id: String = row.framework_id.clone(),
        role: String,
        shape: ShapeView,
        count: u32,
        launched: u32 = status.launched,
        offered: u32 = row.offered,
        priority: i32,
        labels: BTreeMap<String, String>,
        expected_runtime_ms: Option<u64>,
        submitted: Time = Time(status.submitted_ms),
        reason: Option<String> = non_empty(&row.reason),
        reason_detail: Option<String> = non_empty(&row.reason_detail),
        name: String = claim.id.clone(),
    }
    struct FrameworkSetView as "FrameworkSet" {
        name: String,
        suppressed: Vec<String>,
        revived: Vec<String>,
        dry_run: bool,
    }
    struct FrameworkRemovedView as "FrameworkRemoved" {
        name: String,
        killing: Vec<String>,
        killing_total: u64,
        dry_run: bool,
    }
}

/// Frameworks as a listing.
pub fn listing(revision: u64, objects: Vec<Object>) -> Listing {
    let mut frameworks: Vec<Framework> = objects.into_iter().filter_map(framework_of).collect();
    frameworks
        .sort_by_cached_key(|it| (display::natural(&it.name), it.state_since_ms, it.id.clone()));
    let cpu = |it: &Framework| it.granted.as_ref().map_or(0, |granted| granted.cpu_milli);
    Table::new("FrameworkList", &frameworks, FrameworkView::new)
        .column("NAME", |it| &it.name)
        .column("STATE", |it| &it.state)
        .column("ROLES", |it| it.roles.join(","))
        .column("TASKS", |it| it.tasks)
        .column("CLAIMS", |it| it.claims)
        .column("WAITING", |it| it.waiting)
        .column("OFFERS", |it| it.offers)
        .column("CPU", |it| MilliCpu(cpu(it)))
        .column("SINCE", |it| display::ago(it.state_since_ms))
        .wide()
        .column("ID", |it| &it.id)
        .column("PRINCIPAL", |it| &it.principal)
        .column("SUPPRESSED", |it| it.suppressed_roles.join(","))
        .column("STORE", |it| Bytes(it.store_bytes))
        .column("ADDRESS", |it| &it.service_address)
        .problem(problem)
        .finish(revision)
}

/// Why the framework fails `--check`. One that was torn down passes.
fn problem(framework: &Framework) -> String {
    match framework.state.as_str() {
        "connected" | "torn_down" => String::new(),
        state => format!("is {state} for {}", display::ago(framework.state_since_ms)),
    }
}

/// `120 granted, 3 lost to conflicts (2.4 %), 1 refused`; nothing if there were none.
fn launches(counts: Option<LaunchCounts>) -> String {
    let counts = counts.unwrap_or_default();
    let (granted, conflicts, refused) = (counts.granted, counts.conflicts, counts.refused);
    let all = granted.saturating_add(conflicts).saturating_add(refused);
    if all == 0 {
        return String::new();
    }
    let mut text = format!("{granted} granted");
    if conflicts > 0 {
        let milli = conflicts.saturating_mul(1000).checked_div(all).unwrap_or(0);
        let (whole, tenths) = (milli / 10, milli % 10);
        text = format!("{text}, {conflicts} lost to conflicts ({whole}.{tenths} %)");
    }
    if refused > 0 {
        text = format!("{text}, {refused} refused");
    }
    text
}

/// `2 open; 31 made: 20 accepted, 9 declined; held 0.4s on average`.
fn offers(framework: &Framework) -> String {
    let counts = framework.offer_counts.unwrap_or_default();
    let out = format!("{} open", framework.offers);
    if counts.made == 0 {
        return out;
    }
    let ends = [
        (counts.accepted, "accepted"),
        (counts.declined, "declined"),
        (counts.expired, "expired"),
        (counts.rescinded, "rescinded"),
    ];
    let ends = ends.iter().filter(|(count, _)| *count > 0);
    let ends: Vec<String> = ends
        .map(|(count, word)| format!("{count} {word}"))
        .collect();
    if ends.is_empty() {
        return format!("{out}; {} made", counts.made);
    }
    format!(
        "{out}; {} made: {}; held {} on average",
        counts.made,
        ends.join(", "),
        display::span(counts.average_hold_ms)
    )
}

async fn target(client: &Client, name: &str) -> Outcome<Framework> {
    let object = client.cluster.target(Kind::Framework, name).await?;
    let framework = framework_of(object)
        .ok_or_else(|| CliError::new(Code::NotFound, format!("no framework '{name}'")))?;
    if name != framework.name && name != framework.id {
        note(&format!(
            "warning: '{name}' is taken as short for framework {}; use the full name or id in scripts",
            framework.name
        ));
    }
    Ok(framework)
}

async fn show(client: &Client, name: &str) -> Outcome {
    let (revision, object) = client.cluster.get(Kind::Framework, name).await?;
    let missing = || CliError::new(Code::NotFound, format!("no framework '{name}'"));
    let framework = framework_of(object).ok_or_else(missing)?;
    let filter = Filter {
        framework: framework.id.clone(),
        ..Filter::default()
    };
    let (_, objects) = client.cluster.list(Kind::Claim, filter).await?;
    let item = FrameworkInFullView::new(FrameworkView::new(&framework), claim_views(&objects));
    let claims = claims(revision, objects);
    let since = display::ago(framework.state_since_ms);
    let waiting = format!("{} tasks of {} claims", framework.waiting, framework.claims);
    let mut text = display::sheet(&[
        ("framework", framework.name.clone()),
        ("id", framework.id.clone()),
        ("state", format!("{} for {since}", framework.state)),
        ("roles", framework.roles.join(", ")),
        ("suppressed", framework.suppressed_roles.join(", ")),
        ("by operator", framework.suppressed_by_operator.join(", ")),
        ("tasks", framework.tasks.to_string()),
        ("waiting", waiting),
        ("offers", offers(&framework)),
        ("launches", launches(framework.launches_on_offers)),
        ("direct grants", launches(framework.direct_grants)),
        ("granted", display::amounts(&framework.granted)),
        ("store", Bytes(framework.store_bytes).to_string()),
        ("service", framework.service_address.clone()),
        (
            "failover",
            if framework.never_expires {
                "never".to_owned()
            } else {
                display::span(framework.failover_timeout_ms)
            },
        ),
        ("labels", display::labels(&framework.labels)),
    ]);
    if !claims.rows.is_empty() {
        text = format!("{text}\n{}", claims.text(&client.style.as_table())?);
    }
    item.print_checked(&client.style, revision, &text, &problem(&framework))
}

fn claim_of(object: &Object) -> Option<(&Claim, &ClaimStatus, &ClaimRow)> {
    let Some(Content::Claim(row)) = &object.object else {
        return None;
    };
    let status = row.status.as_ref()?;
    Some((status.claim.as_ref()?, status, row))
}

/// The views of the claims among `objects`.
pub(crate) fn claim_views(objects: &[Object]) -> Vec<ClaimView> {
    let claims = objects.iter().filter_map(claim_of);
    claims.map(|it| ClaimView::new(it.0, it.1, it.2)).collect()
}

/// Claims as a listing.
pub fn claims(revision: u64, objects: Vec<Object>) -> Listing {
    let claims: Vec<_> = objects.iter().filter_map(claim_of).collect();
    Table::new("ClaimList", &claims, |it| ClaimView::new(it.0, it.1, it.2))
        .column("CLAIM", |(claim, ..)| &claim.id)
        .column("ROLE", |(claim, ..)| &claim.role)
        .column("EACH", |(claim, ..)| per_task(claim))
        .column("LAUNCHED", |it| format!("{}/{}", it.1.launched, it.0.count))
        .column("OFFERED", |(.., row)| row.offered)
        .column("AGE", |(_, status, _)| display::ago(status.submitted_ms))
        .column("REASON", |(.., row)| &row.reason)
        .wide()
        .column("DETAIL", |(.., row)| &row.reason_detail)
        .finish(revision)
}

/// What each task of the claim needs.
fn per_task(claim: &Claim) -> String {
    let shape = claim.shape.clone().unwrap_or_default();
    let mut each = format!("{} cpu", MilliCpu(shape.cpu_milli));
    if shape.cores > 0 {
        each = match shape.cpu_milli {
            0 => format!("{} cores", shape.cores),
            _ => format!("{} cores, {each}", shape.cores),
        };
    }
    if shape.memory_bytes > 0 {
        each = format!("{each}, {}", Bytes(shape.memory_bytes));
    }
    for want in &shape.devices {
        each = format!("{each}, {} {}", want.count, want.class);
    }
    for more in display::counted(&shape.counted).chain(display::layout(&shape)) {
        each = format!("{each}, {more}");
    }
    let terms = whole(|faults| read_terms(claim.terms.clone(), At::root("terms"), faults));
    let band = terms.unwrap_or_default().band;
    if band != Band::default() {
        each = format!("{each}, band {}", band.as_str());
    }
    each
}

async fn set(client: &Client, flags: FrameworkSet) -> Outcome {
    if flags.suppress.is_empty() && flags.revive.is_empty() {
        let set = format!("mete framework set {}", quote(&flags.framework));
        return Err(CliError::new(Code::Usage, "missing --suppress or --revive")
            .next(format!("{set} --suppress"), "stop its offers")
            .next(format!("{set} --revive"), "resume its offers"));
    }
    let framework = target(client, &flags.framework).await?;
    // A flag without a role means every role of the framework.
    let roles = |given: Vec<String>| {
        if given.iter().any(String::is_empty) {
            framework.roles.clone()
        } else {
            given
        }
    };
    let request = SetFrameworkRequest {
        framework: framework.id.clone(),
        suppress: roles(flags.suppress),
        revive: roles(flags.revive),
        until_restart: false,
        dry_run: client.globals.dry_run,
    };
    let call = |channel| async { admin(channel).set_framework(request.clone()).await };
    let answer = client.cluster.call(call).await?;
    let (name, would) = (&framework.name, client.word("", "would be "));
    let (suppressed, revived) = (request.suppress, request.revive);
    let mut text = String::new();
    for (word, roles) in [("suppressed", &suppressed), ("revived", &revived)] {
        if !roles.is_empty() {
            text += &format!("{name} {would}{word} in {}\n", roles.join(", "));
        }
    }
    let item = FrameworkSetView::new(name, suppressed, revived, request.dry_run);
    item.print(&client.style, answer.revision, &text)
}

/// Refuses to remove a batch framework whose jobs cannot reach its history.
async fn check_history(client: &Client, name: &str) -> Outcome {
    let (queues, _) = Box::pin(mete_cli::health::queues::fetch(client)).await;
    let queue = queues.iter().find(|it| it.framework == name);
    let Some(queue) = queue.filter(|it| !it.status.history_error.is_empty()) else {
        return Ok(());
    };
    let message =
        format!("framework {name} cannot write its history, so its jobs would be forgotten");
    Err(CliError::new(Code::HistoryUnavailable, message)
        .detail(queue.status.history_error.clone())
        .detail("repair the database; to remove the framework anyway, stop it first"))
}

async fn remove(client: &Client, name: &str) -> Outcome {
    let framework = target(client, name).await?;
    mete_cli::confirm::require_full_name(client, name, (&framework.name, &framework.id))?;
    let (fate, action) = if framework
        .labels
        .contains_key(mete_proto::kubelet::SCHEDULER_LABEL)
    {
        ("released (their pods keep running)", "release")
    } else {
        ("killed", "kill")
    };
    let mut what = format!(
        "framework {} ({}) will be torn down: its {} tasks will be {fate} and its store ({}) \
         deleted",
        framework.name,
        framework.state,
        framework.tasks,
        Bytes(framework.store_bytes)
    );
    if mete_client::admin::serves_batch(&framework) {
        check_history(client, &framework.name).await?;
        what += ". When it starts again, its history will list its unfinished jobs as cancelled";
    }
    confirm(client, &[what])?;
    let request = RemoveFrameworkRequest {
        framework: framework.id.clone(),
        dry_run: client.globals.dry_run,
    };
    let call = |channel| async { admin(channel).remove_framework(request.clone()).await };
    let answer = client.cluster.call(call).await?;
    let killing: Vec<String> = answer.killing.iter().map(display::run).collect();
    let (name, tasks) = (&framework.name, answer.killing_total);
    let word = client.word("is", "would be");
    let text = format!("framework {name} {word} torn down; {tasks} tasks to {action}");
    let item = FrameworkRemovedView::new(name, killing, tasks, request.dry_run);
    item.print(&client.style, answer.revision, &text)
}

#[cfg(test)]
mod tests {
    use mete_cli::output::Style;
    use mete_proto::types::v1 as types;

    use super::*;

    #[test]
    fn row_shows_grants_and_demand() {
        let framework = Framework {
            name: "batch".to_owned(),
            id: "f-1".to_owned(),
            state: "connected".to_owned(),
            roles: vec!["batch".to_owned(), "ml".to_owned()],
            tasks: 3,
            claims: 2,
            waiting: 40,
            granted: Some(types::Resources {
                cpu_milli: 1500,
                ..types::Resources::default()
            }),
            ..Framework::default()
        };
        let object = Object {
            revision: 1,
            object: Some(Content::Framework(framework)),
        };
        let text = listing(1, vec![object])
            .text(&Style::default())
            .expect("a table");
        assert_eq!(
            text,
            "NAME   STATE      ROLES     TASKS  CLAIMS  WAITING  OFFERS  CPU  SINCE\n\
             batch  connected  batch,ml  3      2       40       0       1.5  -\n"
        );
    }

    #[test]
    fn claim_row_shows_reason() {
        let claim = types::Claim {
            id: "train".to_owned(),
            role: "ml".to_owned(),
            count: 4,
            shape: Some(types::Shape {
                cpu_milli: 2000,
                ..types::Shape::default()
            }),
            ..types::Claim::default()
        };
        let status = types::ClaimStatus {
            claim: Some(claim),
            launched: 1,
            submitted_ms: 0,
        };
        let row = ClaimRow {
            status: Some(status),
            reason: "NO_CAPACITY".to_owned(),
            ..ClaimRow::default()
        };
        let object = Object {
            revision: 1,
            object: Some(Content::Claim(row)),
        };
        let row = claims(1, vec![object]).rows.remove(0);
        assert_eq!(row.cells[2..4], ["2 cpu".to_owned(), "1/4".to_owned()]);
        assert_eq!(row.facts["reason"], "NO_CAPACITY");
    }
}
