//! `scontrol show assoc_mgr`: the limits that `sacctmgr` lists, each with its present usage.

use std::collections::{BTreeMap, BTreeSet};

use mete_cli::command::Client;
use mete_cli::error::Outcome;
use mete_cli::output::out;
use mete_model::policy::{Key, Measure, Rules, Scope, ScopeKind};
use mete_proto::admin::v1::{Budget, GetSharesResponse};

use super::{Line, Listing};
use crate::commands::accounts::Accounts;
use crate::commands::{query, usage};
use crate::status::cluster;
use crate::status::format::escape;
use crate::status::job_fields::counted;
use crate::status::rules::{thousandths, tres_unit};
use crate::status::select::Filter;

/// Amounts in Slurm's units, by the name of their TRES, or `jobs` or `queued`.
type Amounts = BTreeMap<String, u64>;

/// What the jobs of each role, user and QOS hold.
struct Usage(BTreeMap<[String; 3], Amounts>);

impl Usage {
    async fn fetch(client: &Client) -> Outcome<Self> {
        let mut all: BTreeMap<_, Amounts> = BTreeMap::new();
        for row in query::jobs(client, &Filter::default(), query::ACTIVE).await? {
            let spec = &row.job.spec;
            let holder = [&spec.role, &spec.user, &spec.qos].map(String::clone);
            add(all.entry(holder).or_default(), counted(&row));
        }
        Ok(Self(all))
    }

    fn sum(&self, counts: &dyn Fn(&[String; 3]) -> bool) -> Amounts {
        let mut total = Amounts::new();
        let parts = self.0.iter().filter(|it| counts(it.0));
        add(&mut total, parts.flat_map(|it| it.1.clone()).collect());
        total
    }
}

fn add(total: &mut Amounts, more: Vec<(String, u64)>) {
    for (name, amount) in more {
        *total.entry(name).or_default() += amount;
    }
}

/// The tightest limits of these rules.
fn limits(rules: &Rules, keys: &[Key]) -> Amounts {
    let mut all = Amounts::new();
    for (measure, amount) in keys.iter().filter_map(|it| rules.limits(*it)).flatten() {
        let (name, unit) = match measure {
            Measure::Resource(kind) => tres_unit(kind),
            Measure::Nodes => ("node".to_owned(), 1),
            Measure::Jobs => ("jobs".to_owned(), 1),
            Measure::Queued => ("queued".to_owned(), 1),
            Measure::Pods | Measure::Billing => continue,
        };
        let bound = all.entry(name).or_insert(u64::MAX);
        *bound = (amount / unit).min(*bound);
    }
    all
}

/// `8(2)`, or `N(2)` without a limit.
fn gauge(name: &str, limits: &Amounts, used: &Amounts) -> String {
    let limit = limits.get(name).map_or("N".to_owned(), u64::to_string);
    format!("{limit}({})", used.get(name).unwrap_or(&0))
}

/// The gauges of running jobs, of all jobs, and of the resources.
fn gauges(rules: &Rules, keys: &[Key], used: &Amounts) -> [String; 3] {
    const USUAL: [&str; 6] = ["jobs", "queued", "cpu", "mem", "node", "gres/gpu"];
    let limits = limits(rules, keys);
    let others = limits
        .keys()
        .map(String::as_str)
        .filter(|it| !USUAL.contains(it));
    let tres = USUAL[2..].iter().copied().chain(others);
    let tres = Vec::from_iter(tres.map(|it| format!("{it}={}", gauge(it, &limits, used))));
    [
        gauge("jobs", &limits, used),
        gauge("queued", &limits, used),
        tres.join(","),
    ]
}

fn tres(rules: &Rules, key: Key) -> String {
    let all = limits(rules, &[key]).into_iter();
    Vec::from_iter(all.map(|(name, amount)| format!("{name}={amount}"))).join(",")
}

fn budget(minutes: Option<(u64, u64)>) -> String {
    minutes
        .map(|(limit, spent)| format!("billing={limit}({spent})"))
        .unwrap_or_default()
}

fn job_limits(rules: &Rules) -> String {
    let minutes = rules
        .time(Key::MaxTime)
        .map(|it| it.0.div_ceil(60_000).to_string());
    format!(
        "MaxWallPJ={}\nMaxTRESPJ={}\nMaxTRESPN={}\nMaxTRESMinsPJ=\nMinPrioThresh=",
        minutes.unwrap_or_default(),
        tres(rules, Key::MaxJob),
        tres(rules, Key::MaxPerNode),
    )
}

fn user_and_id(user: &str) -> String {
    let id = uzers::get_user_by_name(user).map(|it| format!("({})", it.uid()));
    escape(user) + &id.unwrap_or_default()
}

fn association(line: &Line, usage: &Usage, report: &GetSharesResponse) -> String {
    let Line {
        name,
        role,
        user,
        parent,
        rules,
        ..
    } = line;
    let used = usage.sum(&|[its_role, its_user, _]| {
        let below = its_role.strip_prefix(role.as_str());
        below.is_some_and(|it| it.is_empty() || it.starts_with('/'))
            && (user.is_empty() || its_user == user)
    });
    let [jobs, queued, mut resources] = gauges(rules, &[Key::Cap], &used);
    if !user.is_empty() {
        // An association has no resource limits per user, so these become the user's totals.
        [_, _, resources] = gauges(rules, &[Key::Cap, Key::CapPerUser], &used);
    }
    let per_user = limits(rules, &[Key::CapPerUser]);
    let [max_jobs, max_queued] = ["jobs", "queued"].map(|it| {
        per_user
            .get(it)
            .map(|_| gauge(it, &per_user, &used))
            .unwrap_or_default()
    });
    let budget = budget(query::association_minutes(&report.budgets, role, user));
    let share = report
        .shares
        .iter()
        .find(|it| it.role == *role && it.user == *user);
    let share = share.cloned().unwrap_or_default();
    let cluster = cluster::name();
    format!(
        "ClusterName={cluster} Account={name} UserName={} Partition= Priority={} ID=0\n\
         SharesRaw/Norm/Level/Factor={}/{:.2}/0/0.00\n\
         UsageRaw/Norm/Efctv={:.2}/{:.2}/{:.2}\n\
         ParentAccount={parent} Lineage=/{role}/ DefAssoc={}\n\
         GrpJobs={jobs} GrpJobsAccrue=N(0)\nGrpSubmitJobs={queued} GrpWall=N(0.00)\n\
         GrpTRES={resources}\nGrpTRESMins={budget}\nGrpTRESRunMins=\n\
         MaxJobs={max_jobs} MaxJobsAccrue= MaxSubmitJobs={max_queued} {}\nComment=(null)",
        user_and_id(user),
        super::priority(rules).unwrap_or(0),
        thousandths(
            rules
                .weight(Key::Weight)
                .unwrap_or(share.weight_milli)
                .into()
        ),
        share.weight_fraction,
        share.cpu_equivalents * 86_400.0,
        share.usage,
        share.usage_fraction,
        if *name == line.default_account {
            "Yes"
        } else {
            "No"
        },
        job_limits(rules),
    )
}

fn qos(
    line: &Line,
    usage: &Usage,
    budgets: &[Budget],
    accounts: &Accounts,
    one_line: bool,
) -> String {
    let Line { name, rules, .. } = line;
    let budget = budget(query::budget_minutes(
        budgets,
        &Scope::new(ScopeKind::Qos, name),
    ));
    let [jobs, queued, resources] = gauges(rules, &[Key::Cap], &usage.sum(&|it| it[2] == *name));
    let mut text = format!(
        "QOS={name}(0)\n\
         GrpJobs={jobs} GrpJobsAccrue=N(0) GrpSubmitJobs={queued} GrpWall=N(0.00)\n\
         GrpTRES={resources}\nGrpTRESMins={budget}\nGrpTRESRunMins=\n{}\nMinTRESPJ={}\nPriority={}",
        job_limits(rules),
        tres(rules, Key::MinJob),
        super::priority(rules).unwrap_or(0),
    );
    for (at, title, per, key) in [
        (0, "Account", "PA", Key::CapPerRole),
        (1, "User", "PU", Key::CapPerUser),
    ] {
        let holders = usage.0.keys().filter(|it| it[2] == *name).map(|it| &it[at]);
        let mut parts = Vec::new();
        for holder in BTreeSet::from_iter(holders) {
            let used = usage.sum(&|it| it[2] == *name && it[at] == *holder);
            let [jobs, queued, resources] = gauges(rules, &[key], &used);
            let counts =
                format!("MaxJobs{per}={jobs} MaxJobsAccrue{per}=N(0) MaxSubmitJobs{per}={queued}");
            let holder = match at {
                0 => accounts.policy.account_of_role(holder).to_owned(),
                _ => user_and_id(holder),
            };
            parts.push(if one_line {
                format!("{holder}={{{counts} MaxTRES{per}={resources}}}")
            } else {
                format!("{holder}\n    {counts}\n    MaxTRES{per}={resources}")
            });
        }
        if parts.is_empty() {
            parts.push(format!("No {title}s"));
        }
        let (first, between) = if one_line {
            ("=", " ")
        } else {
            ("\n  ", "\n  ")
        };
        text += &format!("\n{title} Limits{first}{}", parts.join(between));
    }
    text
}

/// `words` are the conditions `users=`, `accounts=`, `qos=` and `flags=`.
pub(in crate::commands) async fn show(
    client: &Client,
    words: &[String],
    one_line: bool,
) -> Outcome<u8> {
    let (mut associations, mut qos_names) = (Listing::default(), Listing::default());
    let mut flags = "users,assoc,qos".to_owned();
    for word in words {
        let (key, value) = word.split_once('=').unwrap_or_default();
        let is = |full: &str| !key.is_empty() && full.starts_with(&key.to_lowercase());
        let names = Some(value.split(',').map(str::to_owned).collect());
        match ["users", "accounts", "qos", "flags"]
            .into_iter()
            .find(|it| is(it))
        {
            Some("users") => associations.users = names,
            Some("accounts") => associations.names = names,
            Some("qos") => qos_names.names = names,
            Some(_) => flags = value.to_lowercase(),
            None => {
                return Err(
                    usage(format!("invalid entity: {word} for keyword:show assoc_mgr"))
                        .detail("supported here: users=, accounts=, qos= and flags="),
                );
            }
        }
    }
    if !["users", "assoc", "qos"]
        .iter()
        .any(|it| flags.contains(it))
    {
        return Err(usage(format!(
            "invalid flag '{flags}'; use users, assoc or qos"
        )));
    }
    let accounts = Box::pin(Accounts::fetch(client)).await?;
    let (usage, shares) = (Usage::fetch(client).await?, query::shares(client).await?);
    associations.with_parents = true;
    let lines = associations.association_lines(&accounts, &BTreeMap::new());
    let users = lines.iter().filter(|it| !it.user.is_empty()).map(|it| {
        format!(
            "UserName={} DefAccount={} DefWckey= AdminLevel=",
            user_and_id(&it.user),
            it.default_account
        )
    });
    let all_qos = qos_names.qos_lines(&accounts.policy);
    let sections: [(_, _, _, Vec<String>); 3] = [
        (
            "users",
            "User",
            "users",
            BTreeSet::from_iter(users).into_iter().collect(),
        ),
        (
            "assoc",
            "Association",
            "associations",
            lines
                .iter()
                .map(|it| association(it, &usage, &shares))
                .collect(),
        ),
        (
            "qos",
            "QOS",
            "QOS",
            all_qos
                .iter()
                .map(|it| qos(it, &usage, &shares.budgets, &accounts, one_line))
                .collect(),
        ),
    ];
    let (gap, between) = if one_line {
        ("", " ")
    } else {
        ("\n", "\n    ")
    };
    let mut text = "Current Association Manager state\n".to_owned();
    for (_, title, plural, records) in sections.iter().filter(|it| flags.contains(it.0)) {
        text += &match records.len() {
            0 => format!("{gap}No {plural} currently cached in Slurm.\n"),
            _ => format!("{gap}{title} Records\n{gap}"),
        };
        text.extend(records.iter().map(|it| it.replace('\n', between) + "\n"));
    }
    out(&text).map(|()| 0)
}
