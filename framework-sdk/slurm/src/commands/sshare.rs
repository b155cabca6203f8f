//! `sshare`: the weights and the recent usage of accounts and their users.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use mete_cli::command::Client;
use mete_cli::error::Outcome;
use mete_cli::globals::Globals;
use mete_cli::output::{note, out};
use mete_model::policy::{Key, Scope, ScopeKind};
use mete_model::quota::Kind;
use mete_proto::admin::v1::{GetSharesResponse, Share};

use super::accounts::Accounts;
use super::query;
use super::syntax::{JSON, Syntax, YAML, accounting_table, print, print_document, wants_document};
use crate::getopt::{Parsed, flag, value};
use crate::status::cluster;
use crate::status::format::Value::{self, Missing};
use crate::status::format::{self, Field, absent, field, text};
use crate::status::json::{self, EMPTY, number, object};
use crate::status::rules::{combined, thousandths, tres_unit};
use crate::status::select::{joined, user_name};

#[rustfmt::skip]
const SYNTAX: Syntax = Syntax {
    name: "sshare",
    operands: "",
    options: &[
        (flag("all", 'a'), "List all users, not only you"),
        (value("users", 'u'), "List these users"),
        (value("accounts", 'A'), "Only these accounts"),
        (flag("Users", 'U'), "Only the lines of users"),
        (flag("long", 'l'), "More columns"),
        (value("format", 'o'), "Columns, such as Account,User,FairShare"),
        (flag("helpformat", 'e'), "List the fields"),
        (flag("noheader", 'n'), "Leave out the header"),
        (flag("parsable", 'p'), "End each value with |"),
        (flag("parsable2", 'P'), "Separate values by |"),
        (flag("partition", 'm'), "Add the partition column, which is empty"),
        (flag("verbose", 'v'), "Report the selected users and accounts"),
        JSON, YAML,
    ],
    variables: &[],
};

const DEFAULT: &str = "Account,User,RawShares,NormShares,RawUsage,EffectvUsage,FairShare";
const LONG: &str = "Account,User,RawShares,NormShares,RawUsage,NormUsage,EffectvUsage,FairShare,\
    LevelFS,GrpTRESMins,TRESRunMins";

/// An account, or a user in one.
#[derive(Default)]
struct Line {
    /// Indented by its depth in the tree.
    account: String,
    user: String,
    /// The account above it.
    parent: String,
    /// `None` for the root.
    share: Option<Share>,
    /// The number of users who have a rank in the account.
    ranked: u32,
    /// The minutes of its budget, and those that are spent.
    budget: Option<(u64, u64)>,
}

#[rustfmt::skip]
const FIELDS: &[Field<Line>] = &[
    field("", "", "Cluster%10", |_| text(cluster::name())),
    field("", "", "Account%-20", |it| text(&it.account)),
    field("", "", "User%10", |it| text(&it.user)),
    field("", "", "RawShares%10", |it| it.share.as_ref().map_or(Missing, |it| text(thousandths(it.weight_milli.into())))),
    field("", "", "NormShares%11", |it| ratio(it, |it| it.weight_fraction)),
    field("", "", "RawUsage%11", cpu_seconds),
    field("", "", "NormUsage%11", |it| ratio(it, |it| it.usage)),
    field("", "", "EffectvUsage%13", |it| ratio(it, |it| it.usage_fraction)),
    field("", "", "FairShare%10", fair_share),
    field("", "", "LevelFS%10", |it| ratio(it, level)),
    field("", "", "GrpTRESRaw%30", resource_minutes),
    field("", "", "GrpTRESMins%30", |it| it.budget.map_or(Missing, |it| text(format!("billing={}", it.0)))),
    absent("", "", "TRESRunMins%30 Partition%12 ID%6", ""),
];

fn ratio(line: &Line, get: impl Fn(&Share) -> f64) -> Value {
    let share = line.share.as_ref();
    share.map_or(Missing, |it| text(format!("{:.6}", get(it))))
}

fn level(share: &Share) -> f64 {
    if share.weight_milli == 0 {
        0.0
    } else {
        share.weight_fraction / share.usage_fraction
    }
}

/// As in Fair Tree, the first user has 1 and the last of N has 1/N.
fn factor(line: &Line) -> Option<f64> {
    let rank = line.share.as_ref().filter(|_| !line.user.is_empty())?.rank;
    Some(1.0 - f64::from(rank.saturating_sub(1)) / f64::from(line.ranked.max(rank).max(1)))
}

fn fair_share(line: &Line) -> Value {
    factor(line).map_or(Missing, |it| text(format!("{it:.6}")))
}

fn to_json(line: &Line) -> serde_json::Value {
    let ratio = |get: fn(&Share) -> f64| match line.share.as_ref().map(get) {
        Some(f64::INFINITY) => json::limit(None),
        value => number(value),
    };
    let (kind, name) = match line.user.as_str() {
        "" => ("ASSOCIATION", line.account.trim_start()),
        user => ("USER", user),
    };
    let usage = usage(line).map(|(name, seconds)| object! { "name": name, "value": seconds });
    let budget = line
        .budget
        .map(|it| object! { "name": "billing", "value": number(Some(it.0)) });
    let seconds = line
        .share
        .as_ref()
        .and_then(|it| Duration::try_from_secs_f64(it.cpu_equivalents * 86_400.0).ok());
    object! {
        "type": [kind], "name": name, "parent": line.parent.as_str(), "cluster": cluster::name(),
        "shares": number(line.share.as_ref().map(|it| it.weight_milli.div_ceil(1_000))),
        "shares_normalized": ratio(|it| it.weight_fraction),
        "usage": seconds.unwrap_or_default().as_secs(), "usage_normalized": ratio(|it| it.usage),
        "effective_usage": ratio(|it| it.usage_fraction), "tres.usage": Vec::from_iter(usage),
        "fairshare.factor": number(factor(line)), "fairshare.level": ratio(level),
        "tres.group_minutes": Vec::from_iter(budget),
        "id": 0, "partition": "";
        EMPTY => "tres.run_seconds",
    }
}

/// The recent usage of each resource per day, in Slurm's units times seconds.
fn usage(line: &Line) -> impl Iterator<Item = (String, f64)> {
    line.share
        .iter()
        .flat_map(|it| &it.recent)
        .filter_map(|it| {
            let (name, unit) = tres_unit(&it.kind.parse::<Kind>().ok()?);
            Some((name, it.amount? as f64 / unit as f64 * 86_400.0))
        })
}

fn cpu_seconds(line: &Line) -> Value {
    let seconds = line.share.as_ref().map(|it| it.cpu_equivalents * 86_400.0);
    seconds.map_or(Missing, |it| text(format!("{it:.0}")))
}

fn resource_minutes(line: &Line) -> Value {
    let parts = usage(line).map(|(name, seconds)| format!("{name}={:.0}", seconds / 60.0));
    let spent = line.budget.map(|it| format!("billing={}", it.1));
    text(parts.chain(spent).collect::<Vec<_>>().join(","))
}

fn listed(options: &Parsed, long: &str) -> Option<BTreeSet<String>> {
    Some(
        joined(options, long)?
            .split(',')
            .map(str::to_owned)
            .collect(),
    )
}

/// A role and its users.
#[derive(Default)]
struct Branch {
    /// Its account names. The framework's settings can give it several.
    names: Vec<String>,
    share: Option<Share>,
    /// Those without recent usage have no share.
    users: BTreeMap<String, Option<Share>>,
}

/// The roles by the segments of their paths, with the users who have used them or may do so.
fn tree(
    accounts: &Accounts,
    shares: Vec<Share>,
    users: &BTreeSet<String>,
) -> BTreeMap<Vec<String>, Branch> {
    let path = |role: &str| role.split('/').map(str::to_owned).collect::<Vec<_>>();
    let mut tree: BTreeMap<_, Branch> = BTreeMap::new();
    for account in &accounts.all {
        let branch = tree.entry(path(&account.role)).or_default();
        branch.names.push(account.name.clone());
    }
    for user in users {
        for account in accounts.of_user(user) {
            let branch = tree.entry(path(&account.role)).or_default();
            branch.users.insert(user.clone(), None);
        }
    }
    for share in shares.into_iter().filter(|it| it.role != "/") {
        let branch = tree.entry(path(&share.role)).or_default();
        if branch.names.is_empty() {
            branch
                .names
                .push(accounts.policy.account_of_role(&share.role).to_owned());
        }
        if share.user.is_empty() {
            branch.share = Some(share);
        } else {
            branch.users.insert(share.user.clone(), Some(share));
        }
    }
    tree
}

impl Branch {
    /// Gives every user a share, and makes the fractions of the weights cover them all.
    fn complete(&mut self, accounts: &Accounts) {
        let Some(role) = self.share.as_ref().map(|it| &it.role) else {
            return;
        };
        for (user, share) in self.users.iter_mut().filter(|it| it.1.is_none()) {
            let scopes = [
                Scope::new(ScopeKind::User, user),
                Scope::role_user(role, user),
            ];
            let weight = combined(&accounts.policy, scopes).weight(Key::Weight);
            *share = Some(Share {
                weight_milli: weight.unwrap_or(1_000),
                ..Share::default()
            });
        }
        let shares = self.users.values().flatten();
        let total: f64 = shares.clone().map(|it| f64::from(it.weight_milli)).sum();
        let unused = shares.filter(|it| it.rank == 0).count();
        for share in self.users.values_mut().flatten() {
            share.weight_fraction = f64::from(share.weight_milli) / total.max(1.0);
            if share.usage > 0.0 {
                share.rank = share
                    .rank
                    .saturating_add(unused.try_into().unwrap_or(u32::MAX));
            }
        }
    }
}

fn lines(options: &Parsed, accounts: &Accounts, report: GetSharesResponse) -> Vec<Line> {
    let users = listed(options, "users").map(|it| it.into_iter().map(user_name).collect());
    let own = || (!options.has("all")).then(|| BTreeSet::from([accounts.caller.user.clone()]));
    let (users, wanted) = (users.or_else(own), listed(options, "accounts"));
    let mut known = accounts.known_users();
    known.extend(users.iter().flatten().cloned());
    let is_tree = !options.has("Users");
    let mut lines = Vec::new();
    if is_tree && wanted.is_none() {
        lines.push(Line {
            account: "root".to_owned(),
            ..Line::default()
        });
    }
    for (path, mut branch) in tree(accounts, report.shares, &known) {
        branch.complete(accounts);
        let depth = if wanted.is_none() { path.len() } else { 0 };
        let ranked = branch.users.len().try_into().unwrap_or(u32::MAX);
        let is_shown = |name: &String, list: &Option<BTreeSet<String>>| {
            list.as_ref().is_none_or(|it| it.contains(name))
        };
        let above = path[..path.len() - 1].join("/");
        let above = if above.is_empty() {
            "root"
        } else {
            accounts.policy.account_of_role(&above)
        };
        for name in branch.names.iter().filter(|it| is_shown(it, &wanted)) {
            let line = |depth: usize, user: &str, share: &Option<Share>| Line {
                account: " ".repeat(if is_tree { depth } else { 0 }) + name,
                user: user.to_owned(),
                parent: if user.is_empty() { above } else { name }.to_owned(),
                share: share.clone(),
                ranked,
                budget: query::association_minutes(&report.budgets, &path.join("/"), user),
            };
            lines.extend(is_tree.then(|| line(depth, "", &branch.share)));
            let shown = branch.users.iter().filter(|it| is_shown(it.0, &users));
            lines.extend(shown.map(|(user, share)| line(depth + 1, user, share)));
        }
    }
    lines
}

pub(super) async fn run(globals: &Globals, words: &[String]) -> Outcome<u8> {
    let Some(options) = SYNTAX.parse(globals, words).await? else {
        return Ok(0);
    };
    if options.has("helpformat") {
        return out(&format::accounting_help(FIELDS)).map(|()| 0);
    }
    let default = if options.has("long") { LONG } else { DEFAULT };
    let default = if options.has("partition") {
        default.replacen("User,", "User,Partition,", 1)
    } else {
        default.to_owned()
    };
    let table = accounting_table(&options, FIELDS, options.get("format").unwrap_or(&default))?;
    let client = Client::new(globals)?;
    let accounts = Box::pin(Accounts::fetch(&client)).await?;
    if options.has("verbose") {
        let own = if options.has("all") {
            "all"
        } else {
            &accounts.caller.user
        };
        let users = options.get("users").unwrap_or(own);
        let wanted = options.get("accounts").unwrap_or("all");
        note(&format!(
            "Users requested:\n\t: {users}\nAccounts requested:\n\t: {wanted}"
        ));
    }
    let lines = lines(&options, &accounts, query::shares(&client).await?);
    if wants_document(&options) {
        let shares = Vec::from_iter(lines.iter().map(to_json));
        let body = object! { "shares.shares": shares, "shares.total_shares": 0 };
        return print_document(&options, &json::document(body));
    }
    print(&table.render(&lines, !options.has("noheader")))
}
