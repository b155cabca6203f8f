//! `sacctmgr`: lists accounts, users, associations and QOS with the limits of the site policy.
//! [`change`] has the commands that change them.

pub(super) mod assoc_mgr;
mod change;
mod draft;
mod file;
mod json;
mod other;
mod request;
mod settings;

use std::collections::{BTreeMap, BTreeSet};

use mete_cli::command::Client;
use mete_cli::error::{CliError, Outcome};
use mete_cli::globals::Globals;
use mete_model::RolePath;
use mete_model::policy::Measure::{Jobs, Nodes, Queued};
use mete_model::policy::{Key, Measure, Policy, Rules, Scope, ScopeKind, Value as Rule};
use mete_model::quota::Kind;
use mete_proto::batch::v1::Partition;

use super::accounts::Accounts;
use super::syntax::{JSON, Syntax, YAML, accounting_table, print, print_document, wants_document};
use super::{query, usage};
use crate::getopt::flag;
use crate::status::cluster;
use crate::status::format::Value::{self, Missing};
use crate::status::format::{Field, absent, field, number, text};
use crate::status::json::document;
use crate::status::rules::{combined, count, limit, list, thousandths, time, tres};

#[rustfmt::skip]
const SYNTAX: Syntax = Syntax {
    name: "sacctmgr",
    operands: "list account|association|cluster|qos|tres|user [NAME] [KEY=LIST]... [format=LIST]

  add account|user|qos NAME,... [KEY=VALUE]...
  modify account|user|qos NAME,... [KEY=LIST]... set KEY=VALUE...
  delete account|user|qos NAME,... [KEY=LIST]...
  add|delete coordinator Account=LIST Names=LIST
  dump|load [Cluster=NAME] File=PATH",
    options: &[
        (flag("noheader", 'n'), "Leave out the header"),
        (flag("parsable", 'p'), "End each value with |"),
        (flag("parsable2", 'P'), "Separate values by |"),
        (flag("associations", 's'), "One line per account and user"),
        (flag("readonly", 'r'), "Refuse changes"),
        (flag("quiet", 'Q'), "Print only results, warnings and errors"),
        (flag("immediate", 'i'), "Commit changes without asking"),
        (flag("oneliner", 'o'), "One line per record, which is the default"),
        (flag("verbose", 'v'), "No effect: there is nothing more to report"),
        JSON,
        YAML,
        (flag("help", 'h'), "--help"),
    ],
    variables: &[],
};

/// Slurm's default columns. Those for limits that mete lacks stay empty.
const QOS_COLUMNS: &str = "Name,Priority,GraceTime,Preempt,PreemptExemptTime,PreemptMode,Flags,\
    UsageThres,UsageFactor,GrpTRES,GrpTRESMins,GrpTRESRunMins,GrpJobs,GrpSubmit,GrpWall,MaxTRES,\
    MaxTRESPerNode,MaxTRESMins,MaxWall,MaxTRESPU,MaxJobsPU,MaxSubmitPU,MaxTRESPA,MaxTRESRunMinsPA,MaxTRESRunMinsPU,\
    MaxJobsPA,\
    MaxSubmitPA,MinTRES";
const ASSOCIATION_COLUMNS: &str = "Cluster,Account,User,Partition,Share,Priority,GrpJobs,GrpTRES,\
    GrpSubmit,GrpWall,GrpTRESMins,MaxJobs,MaxTRES,MaxTRESPerNode,MaxSubmit,MaxWall,MaxTRESMins,\
    QOS,DefaultQOS,GrpTRESRunMins";
const USER_COLUMNS: &str = "User,DefaultAccount,AdminLevel,Cluster,Account,Partition,Share,\
    Priority,MaxJobs,MaxNodes,MaxCPUs,MaxSubmit,MaxWall,MaxCPUMins,QOS,DefaultQOS";

const CLUSTER_COLUMNS: &str = "Cluster,ControlHost,ControlPort,RPC,Share,GrpJobs,GrpTRES,\
    GrpSubmit,MaxJobs,MaxTRES,MaxSubmit,MaxWall,QOS,DefaultQOS";

/// Words that ask for more detail, of which mete has none.
const MODIFIERS: &str = "where tree withcoord withdeleted withrawqos withrawqoslevel withfed \
    withclusters wolimits wopinfo woplimits";

/// A QOS, an account, a user in an account, or the cluster.
#[derive(Default)]
struct Line {
    /// Of the QOS or the account.
    name: String,
    role: String,
    user: String,
    default_account: String,
    parent: String,
    /// Those of an account, or the accounts that a user coordinates.
    coordinators: Vec<String>,
    rules: Rules,
}

const RPC_VERSION: u32 = 11_264;

#[rustfmt::skip]
const FIELDS: &[Field<Line>] = &[
    field("", "", "Cluster%10", |_| text(cluster::name())),
    field("", "", "Account%10 Name%10", |it| text(&it.name)),
    // The short forms would otherwise select UsageFactor.
    field("", "User", "User%10 Us%10 U%10", |it| text(&it.user)),
    field("", "Def Acct", "DefaultAccount%10", |it| text(&it.default_account)),
    field("", "", "ParentName%10", |it| text(&it.parent)),
    field("", "Share", "Share%9 Shares%9 Fairshare%9", |it| it.rules.weight(Key::Weight).map_or(Missing, |it| text(thousandths(it.into())))),
    field("", "", "Priority%10", |it| priority(&it.rules).map_or(Missing, number)),
    field("", "", "QOS%20", |it| list(&it.rules, Key::AllowQos).map_or(Missing, text)),
    field("", "Def QOS", "DefaultQOS%9", |it| it.rules.name(Key::DefaultQos).map_or(Missing, text)),
    field("", "", "PreemptMode%11", |it| text(preempt_mode(it))),
    field("", "", "Flags%40", flags),

    field("", "", "GrpTRES%13", |it| tres(&it.rules, Key::Cap)),
    field("", "", "GrpJobs%7", |it| count(&it.rules, Key::Cap, &Jobs)),
    field("", "GrpSubmit", "GrpSubmitJobs%9", |it| count(&it.rules, Key::Cap, &Queued)),
    field("", "MaxWall", "MaxWallDurationPerJob%11", |it| time(&it.rules, Key::MaxTime)),
    field("", "MaxTRES", "MaxTRES%13 MaxTRESPerJob%13", |it| tres(&it.rules, Key::MaxJob)),
    field("", "MaxNodes", "MaxNodesPerJob%8", |it| count(&it.rules, Key::MaxJob, &Nodes)),
    field("", "MaxCPUs", "MaxCPUs%8 MaxCPUsPerJob%8", |it| cpus(it, Key::MaxJob)),
    field("", "", "MaxTRESPerNode%14", |it| tres(&it.rules, Key::MaxPerNode)),
    field("", "MinTRES", "MinTRESPerJob%13", |it| tres(&it.rules, Key::MinJob)),
    field("", "", "MaxJobs%7", |it| count(&it.rules, Key::CapPerUser, &Jobs)),
    field("", "MaxSubmit", "MaxSubmitJobs%9", |it| count(&it.rules, Key::CapPerUser, &Queued)),
    field("", "MaxTRESPU", "MaxTRESPU%13 MaxTRESPerUser%13", |it| tres(&it.rules, Key::CapPerUser)),
    field("", "MaxJobsPU", "MaxJobsPU%9 MaxJobsPerUser%9", |it| count(&it.rules, Key::CapPerUser, &Jobs)),
    field("", "MaxSubmitPU", "MaxSubmitPU%11 MaxSubmitJobsPU%11 MaxSubmitJobsPerUser%11", |it| count(&it.rules, Key::CapPerUser, &Queued)),
    field("", "MaxTRESPA", "MaxTRESPA%13 MaxTRESPerAccount%13", |it| tres(&it.rules, Key::CapPerRole)),
    field("", "MaxJobsPA", "MaxJobsPA%9 MaxJobsPerAccount%9", |it| count(&it.rules, Key::CapPerRole, &Jobs)),
    field("", "MaxSubmitPA", "MaxSubmitPA%11 MaxSubmitJobsPA%11 MaxSubmitJobsPerAccount%11", |it| count(&it.rules, Key::CapPerRole, &Queued)),

    field("", "Descr", "Description%20", |it| text(it.rules.name(Key::Description).unwrap_or(&it.name))),
    field("", "Org", "Organization%20", |it| text(it.rules.name(Key::Organization).unwrap_or(&it.name))),
    field("", "", "GrpNodes%8", |it| count(&it.rules, Key::Cap, &Nodes)),
    field("", "", "GrpCPUs%8", |it| cpus(it, Key::Cap)),
    field("", "GrpMem", "GrpMemory%7", |it| limit(&it.rules, Key::Cap, &Measure::Resource(Kind::Memory)).map_or(Missing, |it| number(it >> 20))),
    field("", "", "MaxNodesPU%10 MaxNodesPerUser%10", |it| count(&it.rules, Key::CapPerUser, &Nodes)),
    field("", "", "MaxCPUsPU%9 MaxCPUsPerUser%9", |it| cpus(it, Key::CapPerUser)),

    field("", "Admin", "AdminLevel%9", |_| Missing),
    field("", "", "Partition%10 GraceTime%10 Preempt%10 PreemptExemptTime%19 GrpWall%11", |_| Missing),
    field("", "", "UsageThres%10 UsageThreshold%10", |_| Missing),
    field("", "", "UsageFactor%11", |it| text(format!("{:.6}", f64::from(it.rules.weight(Key::BillingFactor).unwrap_or(1000)) / 1e3))),
    field("", "", "GrpTRESMins%13", |it| budget(&it.rules)),
    field("", "", "GrpTRESRunMins%13 MaxTRESMins%13 MaxCPUMins%11", |_| Missing),
    absent("", "", "ID%6 LFT%6 RGT%6 ParentID%8 GrpCPUMins%11 GrpCPURunMins%13 GrpJobsAccrue%13", ""),
    absent("", "", "MaxJobsAccrue%13 MaxJobsAccruePA%15 MaxJobsAccruePU%15 MaxTRESMinsPerJob%13", ""),
    absent("", "", "MinPrioThreshold%12 LimitFactor%11 QOSLevel%20 WithRawQOS%10 Federation%10", ""),
    absent("", "", "Classification%9 ClusterNodes%20 ControlHost%15 ControlPort%12 NodeCount%9", ""),
    absent("", "", "PluginIDSelect%14 TRES%20", ""),
    absent("", "", "MaxTRESRunMinsPA%16 MaxTRESRunMinsPU%16 Lineage%20", ""),
    field("", "", "RPC%5", |_| text(RPC_VERSION.to_string())),
    field("", "Coord Accounts", "Coordinators%20", |it| text(it.coordinators.join(","))),
    absent("", "Def WCKey", "DefaultWCKey%10", ""),
];

fn budget(rules: &Rules) -> Value {
    rules
        .time(Key::Budget)
        .map_or(Missing, |it| text(format!("billing={}", it.0 / 60_000)))
}

/// A QOS's priority in Slurm holds across accounts, like a tier.
fn priority(rules: &Rules) -> Option<i32> {
    rules.number(Key::Tier).or(rules.number(Key::Priority))
}

fn preempt_mode(line: &Line) -> &'static str {
    match [Key::Preemptible, Key::Suspend].map(|it| line.rules.flag(it)) {
        [Some(false), _] => "off",
        [None, None] => "cluster",
        [_, Some(false)] => "requeue",
        [_, Some(true) | None] => "suspend",
    }
}

/// A job that breaks a limit by itself is always refused.
fn flags(line: &Line) -> Value {
    let overrides = line.rules.flag(Key::OverridesPartition) == Some(true);
    text(if overrides {
        "DenyOnLimit,OverPartQOS"
    } else {
        "DenyOnLimit"
    })
}

fn cpus(line: &Line, key: Key) -> Value {
    let milli = limit(&line.rules, key, &Measure::Resource(Kind::Cpu));
    milli.map_or(Missing, |it| text(thousandths(it)))
}

/// What the operands ask for.
#[derive(Default)]
struct Listing<'a> {
    entity: &'static str,
    format: Option<&'a str>,
    /// Of accounts or QOS.
    names: Option<BTreeSet<String>>,
    users: Option<BTreeSet<String>>,
    /// The QOS of which an association must allow one.
    qos: Option<BTreeSet<String>>,
    with_associations: bool,
    /// Accounts have their own lines even if users are selected.
    with_parents: bool,
    /// The selected accounts include those below them.
    with_subaccounts: bool,
    only_defaults: bool,
    /// A condition names another cluster or a partition, which no line has.
    matches_nothing: bool,
}

fn unsupported(what: &str) -> CliError {
    usage(format!(
        "'{what}' is not supported; `sacctmgr --help` lists the commands"
    ))
}

impl<'a> Listing<'a> {
    fn read(operands: &'a [String]) -> Outcome<Self> {
        let command = operands.get(..2).unwrap_or(operands).join(" ");
        let lower = command.to_lowercase();
        let (verb, noun) = lower.split_once(' ').unwrap_or_default();
        let abbreviates = |given: &str, full: &str| given.len() >= 2 && full.starts_with(given);
        let entities = ["account", "association", "cluster", "qos", "user"].into_iter();
        let entity = entities
            .chain(other::entities())
            .find(|it| abbreviates(noun.strip_suffix('s').unwrap_or(noun), it))
            .filter(|_| abbreviates(verb, "list") || abbreviates(verb, "show"))
            .ok_or_else(|| unsupported(&command))?;
        let mut listing = Self {
            entity,
            ..Self::default()
        };
        for word in operands.iter().skip(2) {
            let (key, value) = word.split_once('=').unwrap_or(("name", word));
            let mut names = value.split(',').map(str::to_owned);
            match (key.to_lowercase().trim_end_matches('s'), entity) {
                _ if MODIFIERS.split(' ').any(|it| word.eq_ignore_ascii_case(it)) => {}
                _ if word.eq_ignore_ascii_case("onlydefaults") => listing.only_defaults = true,
                _ if word.eq_ignore_ascii_case("withsubaccounts") => {
                    listing.with_subaccounts = true
                }
                _ if word.eq_ignore_ascii_case("withassoc") => listing.with_associations = true,
                ("format", _) => listing.format = Some(value),
                ("cluster", _) | ("name", "cluster") => {
                    listing.matches_nothing |= !names.any(|it| cluster::is_named(&it));
                }
                ("partition", _) => listing.matches_nothing |= !value.is_empty(),
                ("qo" | "qoslevel", "user" | "account" | "association") => {
                    listing.qos.get_or_insert_default().extend(names);
                }
                ("name", "user") | ("user", "user" | "account" | "association") => {
                    listing.users.get_or_insert_default().extend(names);
                }
                ("name", _) | ("qo", "qos") | ("account", "user" | "account" | "association") => {
                    listing.names.get_or_insert_default().extend(names);
                }
                _ if other::is_always_empty(entity) => {}
                _ => return Err(unsupported(word)),
            }
        }
        Ok(listing)
    }

    fn wants(&self, name: &str) -> bool {
        self.names.as_ref().is_none_or(|it| it.contains(name))
    }

    fn columns(&self) -> &str {
        self.format.unwrap_or(match self.entity {
            "qos" => QOS_COLUMNS,
            "cluster" => CLUSTER_COLUMNS,
            "account" if !self.with_associations => "Account,Description,Organization",
            "user" if self.with_associations => USER_COLUMNS,
            "user" => "User,DefaultAccount,AdminLevel",
            _ => ASSOCIATION_COLUMNS,
        })
    }

    fn qos_lines(&self, policy: &Policy) -> Vec<Line> {
        let all = policy
            .of_kind(ScopeKind::Qos)
            .filter(|it| self.wants(&it.0.name));
        all.map(|(scope, rules)| {
            let mut rules = rules.clone();
            rules.0.entry(Key::Priority).or_insert(Rule::Number(0));
            Line {
                name: scope.name.clone(),
                rules,
                ..Line::default()
            }
        })
        .collect()
    }

    /// Each account, followed by its users. `weights` are those of the roles.
    fn association_lines(&self, accounts: &Accounts, weights: &BTreeMap<String, u32>) -> Vec<Line> {
        let has_policy = !accounts.policy.is_empty();
        let users = self.users.clone().unwrap_or_else(|| accounts.known_users());
        let mut members: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
        if self.with_parents || (has_policy && self.users.is_none() && self.entity != "user") {
            members.extend(accounts.all.iter().map(|it| (it.name.as_str(), vec![""])));
        }
        for user in &users {
            for account in accounts.of_user(user) {
                members.entry(&account.name).or_default().push(user);
            }
        }
        let mut lines = Vec::new();
        let named = Vec::from_iter(accounts.all.iter().filter(|it| self.wants(&it.name)));
        let is_wanted = |account: &&Partition| {
            let mut rests = named
                .iter()
                .filter_map(|it| account.role.strip_prefix(&it.role));
            self.wants(&account.name)
                || self.with_subaccounts && rests.any(|it| it.starts_with('/'))
        };
        for account in accounts.all.iter().filter(is_wanted) {
            for user in members.get(account.name.as_str()).into_iter().flatten() {
                let weight = weights.get(&account.role).copied();
                lines.push(association(&accounts.policy, account, user, weight));
            }
        }
        lines.retain(|line| {
            let allowed = line.rules.names(Key::AllowQos).zip(self.qos.as_ref());
            allowed.is_none_or(|(allowed, wanted)| wanted.iter().any(|it| allowed.contains(it)))
                && (!self.only_defaults || line.name == line.default_account)
        });
        if self.entity == "user" {
            lines.sort_by(|a, b| a.user.cmp(&b.user));
        }
        lines
    }
}

/// The line of a user in an account or, if `user` is empty, of the account with its weight.
fn association(policy: &Policy, account: &Partition, user: &str, weight: Option<u32>) -> Line {
    let role = RolePath::new(&account.role).ok();
    let roles = role.iter().flat_map(RolePath::with_ancestors);
    let roles = roles.map(|it| Scope::new(ScopeKind::Role, it));
    let own = match user {
        "" => vec![Scope::new(ScopeKind::Role, &account.role)],
        user => vec![
            Scope::new(ScopeKind::User, user),
            Scope::role_user(&account.role, user),
        ],
    };
    let mut rules = combined(
        policy,
        [Scope::CLUSTER].into_iter().chain(roles).chain(own.clone()),
    );
    // A total belongs to one table, and is not inherited.
    let own = combined(policy, own);
    rules
        .0
        .retain(|key, _| own.has(*key) || !matches!(key, Key::Budget | Key::Description));
    let mut cap = own.limits(Key::Cap).cloned().unwrap_or_default();
    if !user.is_empty() {
        let mut per_user = rules.limits(Key::CapPerUser).cloned().unwrap_or_default();
        for (measure, own) in [Jobs, Queued].iter().filter_map(|it| cap.remove_entry(it)) {
            let bound = per_user.entry(measure).or_insert(own);
            *bound = own.min(*bound);
        }
        rules.set(Key::CapPerUser, Rule::Limits(per_user));
    }
    rules.set(Key::Cap, Rule::Limits(cap));
    if let Some(weight) = if user.is_empty() { weight } else { Some(1_000) } {
        rules.0.entry(Key::Weight).or_insert(Rule::Weight(weight));
    }
    let name_of = |role: &str| policy.account_of_role(role).to_owned();
    let default_role = policy.default_role(user, "").filter(|_| !user.is_empty());
    let parent = account.role.rsplit_once('/').map_or("root", |it| it.0);
    Line {
        name: account.name.clone(),
        role: account.role.clone(),
        user: user.to_owned(),
        default_account: default_role
            .map(|it| name_of(it.as_str()))
            .unwrap_or_default(),
        parent: if user.is_empty() {
            name_of(parent)
        } else {
            String::new()
        },
        rules,
        ..Line::default()
    }
}

pub(super) async fn run(globals: &Globals, words: &[String]) -> Outcome<u8> {
    let Some(options) = SYNTAX.parse(globals, words).await? else {
        return Ok(0);
    };
    if options.operands == ["ping"] {
        return Box::pin(other::ping(globals, &options)).await;
    }
    if let Some(verb) = options
        .operands
        .first()
        .and_then(|it| request::Verb::of(it))
    {
        return Box::pin(change::run(globals, &options, verb)).await;
    }
    if options
        .operands
        .iter()
        .any(|it| it.to_lowercase().starts_with("cl"))
        || wants_document(&options)
    {
        // A condition may name the cluster, and a document does.
        super::clusters::learn_name(globals).await?;
    }
    let mut listing = Listing::read(&options.operands)?;
    listing.with_associations |= options.has("associations");
    if other::entities().any(|it| it == listing.entity) {
        return other::report(&options, &listing);
    }
    accounting_table(&options, FIELDS, listing.columns())?;
    let client = Client::new(globals)?;
    let accounts = Box::pin(Accounts::fetch(&client)).await?;
    let mut lines = if listing.matches_nothing {
        Vec::new()
    } else if listing.entity == "cluster" {
        let mut rules = combined(&accounts.policy, [Scope::CLUSTER]);
        rules.set(Key::Weight, Rule::Weight(1_000));
        vec![Line {
            name: cluster::name().to_owned(),
            rules,
            ..Line::default()
        }]
    } else if listing.entity == "qos" {
        listing.qos_lines(&accounts.policy)
    } else {
        let shares = query::shares(&client).await?.shares.into_iter();
        let weights = shares.filter(|it| it.user.is_empty());
        let weights = weights.map(|it| (it.role, it.weight_milli)).collect();
        listing.association_lines(&accounts, &weights)
    };
    let columns = listing.columns();
    // A format that names accounts needs a line for each.
    let names_accounts = columns
        .split(',')
        .any(|it| it.to_lowercase().starts_with("acc"));
    match listing.entity {
        _ if wants_document(&options) => {}
        _ if listing.with_associations => {}
        "account" => lines.dedup_by(|a, b| a.name == b.name),
        "user" if !names_accounts => lines.dedup_by(|a, b| a.user == b.user),
        _ => {}
    }
    let mut words = options.operands.iter();
    let has_modifier = words.any(|it| it.eq_ignore_ascii_case("withcoord"));
    if columns.to_lowercase().contains("coord") || has_modifier && wants_document(&options) {
        for (role, user) in Box::pin(draft::coordinators(&client))
            .await?
            .unwrap_or_default()
        {
            for line in &mut lines {
                if listing.entity == "user" && line.user == user {
                    line.coordinators
                        .push(accounts.policy.account_of_role(&role).to_owned());
                } else if listing.entity == "account" && line.role == role {
                    line.coordinators.push(user.clone());
                }
            }
        }
    }
    if wants_document(&options) {
        let body = json::body(&listing, &lines);
        return print_document(&options, &document(body));
    }
    let table = accounting_table(&options, FIELDS, columns)?;
    print(&table.render(&lines, !options.has("noheader")))
}
