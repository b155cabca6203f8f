//! `mete policy show`: the policy's tables, and what they mean for a user's jobs.

use clap::{Args, ValueEnum};
use mete_cli::client::completions;
use mete_cli::command::Client;
use mete_cli::error::{CliError, Outcome};
use mete_cli::jobs::own_user;
use mete_cli::output::view::{Counts, Ordered, non_empty};
use mete_cli::output::{Table, View, display, view};
use mete_cli::policy::{Job, Viewer, amounts, nodes, time, yes_no};
use mete_client::policy::{fetch, render};
use mete_common::suggest::did_you_mean;
use mete_model::Code;
use mete_model::policy::{Key, Policy, Rules, Scope, ScopeKind, Value};
use schemars::JsonSchema;
use serde::Serialize;

/// `policy show`.
#[derive(Clone, Debug, Args)]
pub struct PolicyShow {
    /// What to show in full
    #[arg(value_name = "KIND", requires = "name")]
    pub kind: Option<Subject>,
    /// Its name
    #[arg(value_name = "NAME")]
    pub name: Option<String>,
    /// Show what applies to jobs in this role instead of the default one
    #[arg(long, value_name = "ROLE", add = completions::roles())]
    pub role: Option<String>,
}

/// What `policy show` can describe.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
#[allow(missing_docs, reason = "doc comments would lengthen the help")]
pub enum Subject {
    Partition,
    Qos,
    Role,
    User,
}

view! {
    /// The tables, and the outcome for a job of `user` that states nothing but the subject.
    struct PolicyView(job: &Job<'_>, name: &str, tables: Vec<PolicyTableView>) as "Policy"
    where rules = job.rules();
    {
        name: String = name.to_owned(),
        user: String = job.user.to_owned(),
        role: String = job.role.to_string(),
        partition: Option<String> = non_empty(rules.partition),
        qos: Option<String> = non_empty(rules.qos),
        refusal: Option<String> = job.refusal(),
        default_time_ms: Option<u64> = rules.default_time().map(|it| it.0),
        max_time_ms: Option<u64> = rules.max_time().map(|it| it.0),
        band: Option<&'static str> = rules.band(None).map(|it| it.as_str()),
        preemptible: bool = rules.is_preemptible(),
        suspend: bool = rules.suspends(),
        priority: i32 = rules.priority(),
        tier: i32 = rules.tier(),
        tables: Vec<PolicyTableView> = tables,
    }
    struct PolicyTableView(scope: &Scope, rules: &Rules, refusal: Option<String>) {
        name: String = scope.to_string(),
        rules: Ordered<PolicyRuleView> = rules.0.iter().map(|it| rule_view(*it.0, it.1)).collect(),
        refusal: Option<String> = refusal,
    }
}

/// A rule's value in the units of the API.
#[derive(Clone, Debug, Serialize, JsonSchema)]
#[serde(untagged)]
pub(crate) enum PolicyRuleView {
    Flag(bool),
    Number(i128),
    Name(String),
    Names(Vec<String>),
    Limits(Counts),
}

/// A rule under a name that states its unit.
fn rule_view(key: Key, value: &Value) -> (String, PolicyRuleView) {
    use PolicyRuleView::{Flag, Limits, Name, Names, Number};
    let (unit, value) = match value {
        Value::Flag(it) => ("", Flag(*it)),
        Value::Number(it) => ("", Number((*it).into())),
        Value::Weight(it) => ("_milli", Number((*it).into())),
        Value::Time(it) => ("_ms", Number(it.0.into())),
        Value::Bytes(it) => ("_bytes", Number(it.0.into())),
        Value::Band(it) => ("", Name(it.as_str().to_owned())),
        Value::Name(it) => ("", Name(it.clone())),
        Value::Names(it) => ("", Names(it.iter().cloned().collect())),
        Value::Limits(it) => (
            if key == Key::Billing {
                "_millionths"
            } else {
                ""
            },
            Limits(it.iter().map(|it| (it.0.to_string(), *it.1)).collect()),
        ),
    };
    (format!("{}{unit}", key.name()), value)
}

/// The table of all partitions or all QOS, with a blank line after it.
fn overview(client: &Client, policy: &Policy, viewer: &Viewer, kind: ScopeKind) -> Outcome<String> {
    let rows: Vec<(&Scope, &Rules)> = policy.of_kind(kind).collect();
    if rows.is_empty() {
        return Ok(String::new());
    }
    let cluster = Scope::CLUSTER;
    let default = viewer.job(policy, &cluster);
    let name = |(scope, _): &(&Scope, &Rules)| {
        let is_default = default.matches(&default.rules(), scope);
        format!("{}{}", scope.name, if is_default { "*" } else { "" })
    };
    let table = if kind == ScopeKind::Partition {
        let table = Table::plain(&rows).column("PARTITION", name);
        table.column("NODES", |it| nodes(it.1))
    } else {
        Table::plain(&rows).column("QOS", name)
    };
    let table = table
        .column("ALLOWED", |it| {
            yes_no(viewer.job(policy, it.0).refusal().is_none())
        })
        .column("MAX-TIME", |it| time(it.1.time(Key::MaxTime)))
        .column("MAX-JOB", |it| amounts(it.1.limits(Key::MaxJob)))
        .column("CAP-PER-USER", |it| amounts(it.1.limits(Key::CapPerUser)))
        .column("PRIORITY", |it| it.1.number(Key::Priority).unwrap_or(0))
        .column("TIER", |it| it.1.number(Key::Tier).unwrap_or(0));
    Ok(table.finish(None).text(&client.style.as_table())? + "\n")
}

/// The table that the arguments name; the cluster's if they name none.
fn subject(policy: &Policy, args: &PolicyShow) -> Outcome<Scope> {
    let (Some(kind), Some(name)) = (args.kind, &args.name) else {
        return Ok(Scope::CLUSTER);
    };
    let scope = match kind {
        Subject::Partition => Scope::new(ScopeKind::Partition, name),
        Subject::Qos => Scope::new(ScopeKind::Qos, name),
        // Roles and users have rules even without a table of their own.
        Subject::Role => return Ok(Scope::new(ScopeKind::Role, name)),
        Subject::User => return Ok(Scope::new(ScopeKind::User, name)),
    };
    if policy.tables.contains_key(&scope) {
        return Ok(scope);
    }
    let known: Vec<&str> = policy.of_kind(scope.kind).map(|it| &*it.0.name).collect();
    let message = format!("no {}{}", scope.describe(), did_you_mean(name, &known));
    Err(CliError::new(Code::NotFound, message)
        .next("mete policy show", "list the partitions and QOS"))
}

/// Runs the command.
///
/// # Errors
/// `NOT_FOUND`; a read fails.
pub(super) async fn show(client: &Client, args: PolicyShow) -> Outcome {
    let (revision, policy) = fetch(&client.cluster).await?;
    let subject = subject(&policy, &args)?;
    let named = |kind| args.name.clone().filter(|_| args.kind == Some(kind));
    let user = match named(Subject::User) {
        Some(user) => user,
        None => own_user(client).await?,
    };
    let role = named(Subject::Role).or_else(|| args.role.clone());
    let viewer = Box::pin(Viewer::new(&client.cluster, user, role)).await?;
    let job = viewer.job(&policy, &subject);
    let (rules, is_overview) = (job.rules(), args.kind.is_none());
    let is_choice = |it: &Scope| matches!(it.kind, ScopeKind::Partition | ScopeKind::Qos);
    let mut shown = policy.clone();
    shown.tables.retain(|it, _| {
        let is_member = match args.kind {
            Some(Subject::Role) => it.kind == ScopeKind::RoleUser && it.name == subject.name,
            Some(Subject::User) => it.kind == ScopeKind::RoleUser && it.user == subject.name,
            Some(Subject::Partition | Subject::Qos) => false,
            None => is_choice(it),
        };
        is_member || job.matches(&rules, it)
    });
    let text = if policy.is_empty() {
        "the cluster has no policy".to_owned()
    } else if is_overview {
        let partitions = overview(client, &policy, &viewer, ScopeKind::Partition)?;
        partitions
            + &overview(client, &policy, &viewer, ScopeKind::Qos)?
            + &display::sheet(&job.sheet())
    } else {
        format!("{}\n{}", display::sheet(&job.sheet()), render(&shown))
    };
    let tables = shown.tables.iter().map(|(scope, rules)| {
        let refusal = is_choice(scope).then(|| viewer.job(&policy, scope).refusal());
        PolicyTableView::new(scope, rules, refusal.flatten())
    });
    let name = args.name.as_deref().unwrap_or("policy");
    PolicyView::new(&job, name, tables.collect()).print(&client.style, revision, &text)
}
