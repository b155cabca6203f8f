//! `sacctmgr dump` and `load`: the tree of accounts and users as a file.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use mete_cli::error::{CliError, Outcome};
use mete_model::policy::Measure::{Jobs, Queued};
use mete_model::policy::{Action, Key, Scope, ScopeKind};

use super::change::section;
use super::draft::{Draft, ROOT, Site};
use super::settings::{full_name, items};
use crate::commands::usage;
use crate::import::Error;
use crate::import::single::{Settings, dump_lines};
use crate::status::cluster;
use crate::status::format::Value::{self, Missing};
use crate::status::format::{number, text};
use crate::status::rules::{count, thousandths, tres};

pub(super) const ONE_SET: &str =
    "Partition: a user has the same settings in all partitions of an account";

pub(super) fn check_cluster(name: &str) -> Result<(), String> {
    match cluster::name() {
        _ if cluster::is_named(name) => Ok(()),
        own => Err(format!(
            "This cluster '{name}' doesn't exist; this one is '{own}'"
        )),
    }
}

/// The file and the cluster. `bare` is the key of a word without one.
fn operands<'a>(words: &'a [String], bare: &str) -> Result<[Option<&'a str>; 2], String> {
    let [mut file, mut cluster] = [None, None];
    for word in words {
        let (key, value) = word
            .split_once('=')
            .map_or((bare.to_owned(), &**word), |it| (it.0.to_lowercase(), it.1));
        match key.as_str() {
            "file" if file.is_none() && !word.eq_ignore_ascii_case("clean") => file = Some(value),
            "cluster" => cluster = Some(value),
            _ => {
                return Err(format!(
                    "'{word}' is not supported; use File=PATH and Cluster=NAME"
                ));
            }
        }
    }
    Ok([file, cluster])
}

/// Adds what the file has and sets its settings. It deletes nothing.
pub(super) fn load(draft: &mut Draft, words: &[String]) -> Result<String, String> {
    let [file, cluster] = operands(words, "file")?;
    let lines =
        dump_lines(Path::new(file.ok_or("load needs File=PATH")?)).map_err(
            |error| match error {
                Error::Unreadable(fault) => fault,
                Error::Invalid(faults) => faults.join("; "),
            },
        )?;
    let mut parent = ROOT.to_owned();
    // Users come last, since their settings may name any account. The empty partition stands for all.
    let mut users: Vec<(Scope, Settings)> = Vec::new();
    let mut partitions: BTreeMap<Scope, (usize, BTreeSet<String>)> = BTreeMap::new();
    for (title, name, mut settings) in lines {
        let at = |fault: String| format!("{title} '{name}': {fault}");
        let scope = match title.as_str() {
            "parent" => {
                parent = name;
                continue;
            }
            "user" => {
                let scope = Scope::role_user(&draft.role_of(&parent).map_err(at)?, &name);
                let partition = settings
                    .extract_if(.., |it| full_name(&it.0) == "Partitions")
                    .last();
                let (first, names) = partitions
                    .entry(scope.clone())
                    .or_insert((users.len(), BTreeSet::new()));
                names.extend(partition.map_or(vec![String::new()], |it| items(&it.1).collect()));
                match users.get(*first) {
                    None => users.push((scope, settings)),
                    Some(other) if other.1 != settings => return Err(at(ONE_SET.to_owned())),
                    Some(_) => {}
                }
                continue;
            }
            "cluster" | "machine" => {
                check_cluster(cluster.unwrap_or(&name)).map(|()| Scope::CLUSTER)
            }
            "qos" => {
                let scope = Scope::new(ScopeKind::Qos, &name.to_lowercase());
                draft.edit(&scope, Action::Create).map(|()| scope)
            }
            _ => {
                settings.push(("Parent".to_owned(), parent.clone()));
                draft
                    .scope_of(&name)
                    .or_else(|_| draft.add_account(&name, &parent))
            }
        };
        scope
            .and_then(|it| draft.set_all(&it, &settings))
            .map_err(at)?;
    }
    for (scope, _) in &users {
        let names = partitions
            .remove(scope)
            .map(|it| it.1)
            .filter(|it| !it.contains(""));
        draft.add_member(scope, names.unwrap_or_default())?;
    }
    for (scope, settings) in &users {
        draft
            .set_all(scope, settings)
            .map_err(|fault| format!("{}: {fault}", scope.describe()))?;
    }
    if draft.new == draft.old {
        return Ok(String::new());
    }
    let changes = draft.old.policy.changes_to(&draft.new.policy);
    let tables = BTreeSet::from_iter(changes.iter().map(|it| it.scope.describe()));
    Ok(format!(
        "For cluster {}\n{}",
        cluster::name(),
        section("Changed", tables)
    ))
}

pub(super) fn dump(site: &Site, words: &[String]) -> Outcome {
    let ([file, cluster], policy) = (operands(words, "cluster").map_err(usage)?, &site.policy);
    let name = cluster::name();
    check_cluster(cluster.unwrap_or(name)).map_err(usage)?;
    // Tools delete the accounts that they do not know, so the roles of pods and services stay out.
    let accounts = policy
        .of_kind(ScopeKind::Role)
        .filter(|it| it.1.has(Key::Account) || it.1.users().next().is_some());
    let accounts: BTreeSet<Scope> = accounts.flat_map(|it| it.0.lineage()).collect();
    // The lines below each role, which sorts before its children. The root's key is empty.
    let mut below = BTreeMap::from([("", String::new())]);
    for scope in &accounts {
        let (role, account) = (scope.name.as_str(), policy.account_of_role(&scope.name));
        if account != ROOT {
            let parent = role.rsplit_once('/').map_or("", |it| it.0);
            *below.entry(parent).or_default() +=
                &format!("Account - '{account}'{}\n", settings(site, scope));
        }
        for user in site.users_of(role) {
            let scope = Scope::role_user(role, user);
            let partitions = policy
                .tables
                .get(&scope)
                .and_then(|it| it.names(Key::AllowPartitions));
            let partitions =
                partitions.map(|all| all.iter().map(|it| format!(":Partition='{it}'")).collect());
            let lines = below
                .entry(if account == ROOT { "" } else { role })
                .or_default();
            for partition in partitions.unwrap_or(vec![String::new()]) {
                *lines += &format!("User - '{user}'{partition}{}\n", settings(site, &scope));
            }
        }
    }
    let mut text = format!("Cluster - '{name}'{}\n", settings(site, &Scope::CLUSTER));
    for (role, lines) in below {
        let account = if role.is_empty() {
            ROOT
        } else {
            policy.account_of_role(role)
        };
        text += &format!("Parent - '{account}'\n{lines}");
    }
    let path = file.map_or_else(|| format!("./{name}.cfg"), str::to_owned);
    std::fs::write(&path, text).map_err(|error| CliError::file("write", Path::new(&path), &error))
}

/// A table's own list of QOS. If it extends the inherited one, only what it adds, as in Slurm.
fn qos(site: &Site, scope: &Scope) -> Option<String> {
    let list = |it: &Scope| site.policy.tables.get(it)?.names(Key::AllowQos);
    let root = site
        .policy
        .role_of_account(ROOT)
        .and_then(|it| list(&Scope::new(ScopeKind::Role, it)));
    let (own, inherited) = match scope.role() {
        Some(_) => (
            list(scope)?,
            scope.lineage().iter().skip(1).find_map(list).or(root),
        ),
        None => (root?, None),
    };
    let names: Vec<String> = match inherited.filter(|it| it.is_subset(own)) {
        Some(inherited) if inherited == own => return None,
        Some(inherited) => own
            .difference(inherited)
            .map(|it| format!("+{it}"))
            .collect(),
        None => own.iter().cloned().collect(),
    };
    Some(names.join(","))
}

/// The rest of an association's line.
fn settings(site: &Site, scope: &Scope) -> String {
    let (policy, is_user) = (&site.policy, scope.kind == ScopeKind::RoleUser);
    let rules = &policy.tables.get(scope).cloned().unwrap_or_default();
    let quoted = |name: Option<&str>| name.map_or(Missing, |it| text(format!("'{it}'")));
    let default = policy
        .get(ScopeKind::User, &scope.user)
        .and_then(|it| it.name(Key::DefaultRole));
    let operated = site.coordinators.iter().filter(|it| it.1 == scope.user);
    let operated = Vec::from_iter(operated.map(|it| policy.account_of_role(&it.0))).join(",");
    // A user's table has no `cap_per_user`, and its counts of jobs are Slurm's `Max` limits.
    let (weight, total, each) = if is_user {
        (rules.weight(Key::Weight), Key::CapPerUser, Key::Cap)
    } else {
        (
            site.weights.get(&scope.name).copied(),
            Key::Cap,
            Key::CapPerUser,
        )
    };
    #[rustfmt::skip]
    let all = [
        ("DefaultAccount", quoted(default.map(|it| policy.account_of_role(it)))),
        ("Coordinator", quoted(Some(&*operated).filter(|it| !it.is_empty()))),
        ("Description", quoted(rules.name(Key::Description))),
        ("Organization", quoted(rules.name(Key::Organization))),
        ("DefaultQOS", quoted(rules.name(Key::DefaultQos))),
        ("Fairshare", text(thousandths(weight.unwrap_or(1000).into()))),
        ("GrpTRESMins", super::budget(rules)),
        ("GrpTRES", tres(rules, Key::Cap)),
        ("GrpJobs", count(rules, total, &Jobs)),
        ("GrpSubmitJobs", count(rules, total, &Queued)),
        ("MaxTRESPerJob", tres(rules, Key::MaxJob)),
        ("MaxTRESPerNode", tres(rules, Key::MaxPerNode)),
        ("MaxJobs", count(rules, each, &Jobs)),
        ("MaxSubmitJobs", count(rules, each, &Queued)),
        ("MaxWallDurationPerJob", rules.time(Key::MaxTime).map_or(Missing, |it| number(it.0.div_ceil(60_000)))),
        ("Priority", rules.number(Key::Priority).map_or(Missing, number)),
        ("QOS", quoted(qos(site, scope).as_deref())),
    ];
    let mut line = String::new();
    for (key, value) in all {
        if let Value::Text(value) | Value::Ranked(_, _, value) = value {
            line += &format!(":{key}={value}");
        }
    }
    line
}
