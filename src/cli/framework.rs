//! `mete framework`: lists, shows, suppresses and removes frameworks.

use clap::{Args, Subcommand};
use mete_model::Code;
use mete_model::quota::Band;
use mete_proto::admin::v1::object::Object as Content;
use mete_proto::admin::v1::{
    ClaimRow, Filter, Framework, Kind, LaunchCounts, Object, RemoveFrameworkRequest,
    SetFrameworkRequest,
};
use mete_proto::convert::{At, read_terms, whole};
use serde_json::{Value, json};

use super::support::client::Client;
use super::support::confirm::confirm;
use super::support::watch;
use crate::client::{admin, completions};
use crate::error::{CliError, Outcome};
use crate::output::{Listing, Row, display, print_checked, print_one};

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

/// Runs the subcommand.
///
/// # Errors
/// A call fails or is refused.
pub async fn run(client: &Client, command: Command) -> Outcome {
    match command {
        Command::List => watch::show(client, Kind::Framework, Filter::default(), listing).await,
        Command::Show { framework } => show(client, &framework).await,
        Command::Set(flags) => set(client, flags).await,
        Command::Rm { framework } => remove(client, &framework).await,
    }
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

fn of(object: Object) -> Option<Framework> {
    let Content::Framework(framework) = object.object? else {
        return None;
    };
    Some(framework)
}

/// Frameworks as a listing.
pub fn listing(revision: u64, objects: Vec<Object>) -> Listing {
    let mut frameworks: Vec<Framework> = objects.into_iter().filter_map(of).collect();
    frameworks.sort_by_cached_key(|framework| {
        let since = framework.state_since_ms;
        (
            display::natural(&framework.name),
            since,
            framework.id.clone(),
        )
    });
    Listing {
        kind: "FrameworkList",
        revision: Some(revision),
        columns: vec![
            "NAME",
            "STATE",
            "ROLES",
            "TASKS",
            "CLAIMS",
            "WAITING",
            "OFFERS",
            "CPU",
            "SINCE",
            "ID",
            "PRINCIPAL",
            "SUPPRESSED",
            "STORE",
            "ADDRESS",
        ],
        narrow: 9,
        rows: frameworks.iter().map(row).collect(),
        footer: String::new(),
        warnings: Vec::new(),
        fields: None,
    }
}

fn row(framework: &Framework) -> Row {
    let granted = framework.granted.clone().unwrap_or_default();
    Row::new(
        framework.name.clone(),
        vec![
            framework.name.clone(),
            framework.state.clone(),
            framework.roles.join(","),
            framework.tasks.to_string(),
            framework.claims.to_string(),
            framework.waiting.to_string(),
            framework.offers.to_string(),
            mete_model::MilliCpu(granted.cpu_milli).to_string(),
            display::ago(framework.state_since_ms),
            framework.id.clone(),
            framework.principal.clone(),
            framework.suppressed_roles.join(","),
            mete_model::Bytes(framework.store_bytes).to_string(),
            framework.service_address.clone(),
        ],
        facts(framework),
    )
    .problem(problem(framework))
}

/// Why the framework fails `--check`. One that was torn down passes.
fn problem(framework: &Framework) -> String {
    match framework.state.as_str() {
        "connected" | "torn_down" => String::new(),
        state => format!("is {state} for {}", display::ago(framework.state_since_ms)),
    }
}

fn facts(framework: &Framework) -> Value {
    let counts = framework.offer_counts.unwrap_or_default();
    json!({
        "name": framework.name,
        "id": framework.id,
        "principal": display::known(&framework.principal),
        "incarnation": framework.incarnation,
        "state": framework.state,
        "state_since": display::time(framework.state_since_ms),
        "roles": framework.roles,
        "suppressed_roles": framework.suppressed_roles,
        "plain_offers": framework.plain_offers,
        "failover_timeout_ms": framework.failover_timeout_ms,
        "labels": framework.labels,
        "service_address": display::known(&framework.service_address),
        "tasks": framework.tasks,
        "claims": framework.claims,
        "waiting": framework.waiting,
        "offers": framework.offers,
        "store_bytes": framework.store_bytes,
        "granted": display::resources(&framework.granted),
        "demand_version": framework.demand_version,
        "offer_counts": {
            "made": counts.made,
            "accepted": counts.accepted,
            "declined": counts.declined,
            "expired": counts.expired,
            "rescinded": counts.rescinded,
            "average_hold_ms": counts.average_hold_ms,
        },
        "launches_on_offers": launch_facts(framework.launches_on_offers),
        "direct_grants": launch_facts(framework.direct_grants),
    })
}

fn launch_facts(counts: Option<LaunchCounts>) -> Value {
    let counts = counts.unwrap_or_default();
    json!({
        "granted": counts.granted,
        "conflicts": counts.conflicts,
        "refused": counts.refused,
    })
}

/// `120 granted, 3 lost to others (2.4 %), 1 refused`; nothing if there were none.
fn launches(counts: Option<LaunchCounts>) -> String {
    let LaunchCounts {
        granted,
        conflicts,
        refused,
    } = counts.unwrap_or_default();
    let all = granted.saturating_add(conflicts).saturating_add(refused);
    if all == 0 {
        return String::new();
    }
    let mut text = format!("{granted} granted");
    if conflicts > 0 {
        let milli = conflicts.saturating_mul(1000).checked_div(all).unwrap_or(0);
        let (whole, tenths) = (milli / 10, milli % 10);
        text = format!("{text}, {conflicts} lost to others ({whole}.{tenths} %)");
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

async fn find(client: &Client, name: &str) -> Outcome<(u64, Framework)> {
    let (revision, object) = client.cluster.get(Kind::Framework, name).await?;
    let missing = || CliError::new(Code::NotFound, format!("no framework '{name}'"));
    Ok((revision, of(object).ok_or_else(missing)?))
}

async fn target(client: &Client, name: &str) -> Outcome<Framework> {
    let object = client.cluster.target(Kind::Framework, name).await?;
    of(object).ok_or_else(|| CliError::new(Code::NotFound, format!("no framework '{name}'")))
}

async fn show(client: &Client, name: &str) -> Outcome {
    let (revision, framework) = find(client, name).await?;
    let filter = Filter {
        framework: framework.id.clone(),
        ..Filter::default()
    };
    let (_, objects) = client.cluster.list(Kind::Claim, filter).await?;
    let claims = claims(revision, objects);
    let mut item = facts(&framework);
    item["claim_list"] = claims
        .rows
        .iter()
        .map(|row| Value::Object(row.facts.clone()))
        .collect();
    let mut text = display::sheet(&[
        ("framework", framework.name.clone()),
        ("id", framework.id.clone()),
        (
            "state",
            format!(
                "{} for {}",
                framework.state,
                display::ago(framework.state_since_ms)
            ),
        ),
        ("roles", framework.roles.join(", ")),
        ("suppressed", framework.suppressed_roles.join(", ")),
        ("tasks", framework.tasks.to_string()),
        (
            "waiting",
            format!("{} tasks of {} claims", framework.waiting, framework.claims),
        ),
        ("offers", offers(&framework)),
        ("launches", launches(framework.launches_on_offers)),
        ("direct grants", launches(framework.direct_grants)),
        ("granted", display::amounts(&framework.granted)),
        (
            "store",
            mete_model::Bytes(framework.store_bytes).to_string(),
        ),
        ("service", framework.service_address.clone()),
        ("failover", display::span(framework.failover_timeout_ms)),
        ("labels", display::labels(&framework.labels)),
    ]);
    if !claims.rows.is_empty() {
        text = format!("{text}\n{}", claims.text(&client.style.as_table())?);
    }
    let problem = problem(&framework);
    print_checked(
        &client.style,
        "Framework",
        Some(revision),
        item,
        &text,
        &problem,
    )
}

/// Claims as a listing.
pub fn claims(revision: u64, objects: Vec<Object>) -> Listing {
    let rows = objects.into_iter().filter_map(|object| {
        let Content::Claim(claim) = object.object? else {
            return None;
        };
        claim_row(&claim)
    });
    Listing {
        kind: "ClaimList",
        revision: Some(revision),
        columns: vec![
            "CLAIM", "ROLE", "EACH", "LAUNCHED", "OFFERED", "AGE", "REASON", "DETAIL",
        ],
        narrow: 7,
        rows: rows.collect(),
        footer: String::new(),
        warnings: Vec::new(),
        fields: None,
    }
}

fn claim_row(row: &ClaimRow) -> Option<Row> {
    let status = row.status.as_ref()?;
    let claim = status.claim.as_ref()?;
    let shape = claim.shape.clone().unwrap_or_default();
    let mut each = format!("{} cpu", mete_model::MilliCpu(shape.cpu_milli));
    if shape.cores > 0 {
        each = match shape.cpu_milli {
            0 => format!("{} cores", shape.cores),
            _ => format!("{} cores, {each}", shape.cores),
        };
    }
    if shape.memory_bytes > 0 {
        each = format!("{each}, {}", mete_model::Bytes(shape.memory_bytes));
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
    Some(Row::new(
        claim.id.clone(),
        vec![
            claim.id.clone(),
            claim.role.clone(),
            each,
            format!("{}/{}", status.launched, claim.count),
            row.offered.to_string(),
            display::ago(status.submitted_ms),
            row.reason.clone(),
            row.reason_detail.clone(),
        ],
        json!({
            "claim": claim.id,
            "framework": row.framework,
            "framework_id": row.framework_id,
            "role": claim.role,
            "shape": display::shape(&shape),
            "count": claim.count,
            "launched": status.launched,
            "offered": row.offered,
            "priority": claim.priority,
            "labels": claim.labels,
            "expected_runtime_ms": display::known_number(claim.expected_runtime_ms),
            "submitted": display::time(status.submitted_ms),
            "reason": display::known(&row.reason),
            "reason_detail": display::known(&row.reason_detail),
        }),
    ))
}

async fn set(client: &Client, flags: FrameworkSet) -> Outcome {
    if flags.suppress.is_empty() && flags.revive.is_empty() {
        return Err(CliError::new(Code::Usage, "missing --suppress or --revive")
            .next(
                format!("mete framework set {} --suppress", flags.framework),
                "stop its offers",
            )
            .next(
                format!("mete framework set {} --revive", flags.framework),
                "resume its offers",
            ));
    }
    let framework = target(client, &flags.framework).await?;
    // A flag without a role means every role of the framework.
    let roles = |said: Vec<String>| {
        if said.iter().any(String::is_empty) {
            framework.roles.clone()
        } else {
            said
        }
    };
    let request = SetFrameworkRequest {
        framework: framework.id.clone(),
        suppress: roles(flags.suppress),
        revive: roles(flags.revive),
        dry_run: client.globals.dry_run,
    };
    let answer = client
        .cluster
        .call(|channel| {
            let request = request.clone();
            async move { admin(channel).set_framework(request).await }
        })
        .await?;
    let would = if client.globals.dry_run {
        "would be "
    } else {
        ""
    };
    let mut said = Vec::new();
    for (word, roles) in [
        ("suppressed", &request.suppress),
        ("revived", &request.revive),
    ] {
        if !roles.is_empty() {
            said.push(format!(
                "{} {would}{word} in {}",
                framework.name,
                roles.join(", ")
            ));
        }
    }
    let item = json!({
        "name": framework.name,
        "suppressed": request.suppress,
        "revived": request.revive,
        "dry_run": request.dry_run,
    });
    print_one(
        &client.style,
        "FrameworkSet",
        Some(answer.revision),
        item,
        &said.join("\n"),
    )
}

async fn remove(client: &Client, name: &str) -> Outcome {
    let framework = target(client, name).await?;
    let what = format!(
        "framework {} ({}) will be torn down: its {} tasks will be killed and its store ({}) \
         deleted",
        framework.name,
        framework.state,
        framework.tasks,
        mete_model::Bytes(framework.store_bytes)
    );
    confirm(client, &[what])?;
    let request = RemoveFrameworkRequest {
        framework: framework.id.clone(),
        dry_run: client.globals.dry_run,
    };
    let answer = client
        .cluster
        .call(|channel| {
            let request = request.clone();
            async move { admin(channel).remove_framework(request).await }
        })
        .await?;
    let killing: Vec<String> = answer
        .killing
        .iter()
        .map(|run| format!("{}#{}", run.task, run.attempt))
        .collect();
    let word = if client.globals.dry_run {
        "would be"
    } else {
        "is"
    };
    let text = format!(
        "framework {} {word} torn down; {} tasks to kill",
        framework.name,
        killing.len()
    );
    let item = json!({
        "name": framework.name,
        "killing": killing,
        "dry_run": client.globals.dry_run,
    });
    print_one(
        &client.style,
        "FrameworkRemoved",
        Some(answer.revision),
        item,
        &text,
    )
}

#[cfg(test)]
mod tests {
    use mete_proto::types::v1 as types;

    use super::*;
    use crate::output::Style;

    #[test]
    fn a_framework_row_says_what_it_holds_and_waits_for() {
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
    fn a_claim_row_says_why_it_waits() {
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
        let row = claim_row(&row).expect("a row");
        assert_eq!(row.cells[2..4], ["2 cpu".to_owned(), "1/4".to_owned()]);
        assert_eq!(row.facts["reason"], "NO_CAPACITY");
    }
}
