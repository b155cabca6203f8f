//! `sacctmgr add`, `modify` and `delete`, with Slurm's reports and its question before the commit.

use std::collections::BTreeSet;

use mete_cli::command::Client;
use mete_cli::error::Outcome;
use mete_cli::globals::Globals;
use mete_cli::output::{note, out};
use mete_model::policy::{Action, Key, Scope, ScopeKind, Value};

use super::draft::{Draft, ROOT, Site};
use super::file;
use super::request::{Entity, Request, Verb};
use super::settings::full_name;
use crate::commands::usage;
use crate::getopt::Parsed;
use crate::status::cluster;
use crate::status::format::escape;

/// What Slurm prints; empty if the command selects nothing.
type Report = Result<String, String>;

pub(super) async fn run(globals: &Globals, options: &Parsed, verb: Verb) -> Outcome<u8> {
    if options.has("readonly") && verb != Verb::Dump {
        return Err(usage("Can't run this command in readonly mode."));
    }
    let (words, client) = (&options.operands[1..], &Client::new(globals)?);
    let mut draft = Box::pin(Draft::fetch(client)).await?;
    let report = match verb {
        Verb::Dump => return file::dump(&draft.old, words).map(|()| 0),
        Verb::Load => file::load(&mut draft, words),
        Verb::Add | Verb::Modify | Verb::Delete => {
            let request = &Request::read(verb, words).map_err(usage)?;
            let cluster = cluster::name().to_owned();
            Change {
                draft: &mut draft,
                request,
                cluster,
            }
            .make(verb)
        }
    };
    let report = report.map_err(|it| usage(escape(&it)).detail("nothing was changed"))?;
    if report.is_empty() {
        // ColdFront and scripts tell these from errors by their text.
        out(match verb {
            Verb::Modify => "  Nothing modified\n",
            Verb::Delete => " Nothing deleted\n",
            Verb::Add | Verb::Load | Verb::Dump => " Nothing new added.\n",
        })?;
        return Ok((verb != Verb::Load).into());
    }
    Box::pin(draft.send(client, true)).await?;
    out(&report)?;
    if !options.has("immediate") && !is_confirmed()? {
        return out(" Changes Discarded\n").map(|()| 0);
    }
    let warnings = Box::pin(draft.send(client, false)).await?;
    let notes = draft
        .notes
        .iter()
        .copied()
        .filter(|_| !options.has("quiet"));
    for line in notes.chain(warnings.iter().map(String::as_str)) {
        note(&format!("sacctmgr: {line}"));
    }
    Ok(0)
}

fn is_confirmed() -> Outcome<bool> {
    out("Would you like to commit changes?\n(N/y): \n")?;
    match std::io::stdin().lines().next() {
        Some(Ok(answer)) => Ok(answer.starts_with(['y', 'Y'])),
        Some(Err(_)) | None => Err(usage(
            "no answer, so nothing was changed; -i skips the question",
        )),
    }
}

/// A heading with its lines, or nothing if there are none.
pub(super) fn section(heading: &str, lines: impl IntoIterator<Item = impl AsRef<str>>) -> String {
    let lines: String = lines
        .into_iter()
        .map(|it| format!("  {}\n", it.as_ref()))
        .collect();
    if lines.is_empty() {
        lines
    } else {
        format!(" {heading}\n{lines}")
    }
}

struct Change<'a> {
    draft: &'a mut Draft,
    request: &'a Request,
    cluster: String,
}

impl Change<'_> {
    fn make(mut self, verb: Verb) -> Report {
        self.request
            .names("Clusters")
            .iter()
            .try_for_each(|it| file::check_cluster(it))?;
        match (verb, self.request.entity) {
            (_, Entity::Coordinator) => self.coordinators(verb),
            (Verb::Add, Entity::Account) => self.add_accounts(),
            (Verb::Add, Entity::User) => self.add_users(),
            (Verb::Add, Entity::Qos) => self.add_qos(),
            (Verb::Modify, _) => self.modify(),
            _ => self.delete(),
        }
    }

    fn account<'a>(&'a self, scope: &'a Scope) -> &'a str {
        scope
            .role()
            .map_or(ROOT, |it| self.draft.old.policy.account_of_role(it))
    }

    fn association(&self, scope: &Scope, width: usize) -> String {
        if scope.kind != ScopeKind::RoleUser {
            let parent = self.draft.old.parent_of(&scope.name);
            return format!(
                "C = {:10} A = {} of {parent}",
                self.cluster,
                self.account(scope)
            );
        }
        format!(
            "C = {:10} A = {:width$} U = {:9}",
            self.cluster,
            self.account(scope),
            scope.user
        )
    }

    /// Adds the settings to a report that is not empty.
    fn with_settings(&self, report: String, heading: &str) -> Report {
        let settings = self.request.settings.iter().filter(|_| !report.is_empty());
        let settings = section(
            heading,
            settings.map(|(key, value)| format!("{key:13} = {value}")),
        );
        Ok(report + &settings)
    }

    fn add_accounts(&mut self) -> Report {
        let (parents, mut added) = (self.request.names("Parent"), Vec::new());
        if parents.len() > 1 {
            return Err("an account has one parent".to_owned());
        }
        let parent = parents.first().map_or(ROOT, |it| it);
        for name in self.request.names("Accounts") {
            let Ok(existing) = self.draft.scope_of(&name) else {
                let scope = self.draft.add_account(&name, parent)?;
                self.draft.set_all(&scope, &self.request.settings)?;
                added.push(name.to_lowercase());
                continue;
            };
            let (role, above) = (&existing.name, self.draft.new.parent_of(&existing.name));
            if !role.is_empty() && !above.eq_ignore_ascii_case(parent) {
                note(&format!(
                    "sacctmgr: the account '{name}' already exists below '{above}', as role '{role}'"
                ));
            }
        }
        let lines = added
            .iter()
            .map(|it| format!("C = {:10} A = {it:20}", self.cluster));
        self.with_settings(
            section("Adding Account(s)", &added) + &section("Associations =", lines),
            "Settings",
        )
    }

    fn add_users(&mut self) -> Report {
        let (request, mut added) = (self.request, Vec::new());
        let (mut accounts, users, partitions) = (
            request.names("Accounts"),
            request.names("Users"),
            request.names("Partitions"),
        );
        if accounts.is_empty() {
            accounts.insert(
                request
                    .setting("DefaultAccount")
                    .ok_or("Need name of account to add user to.")?
                    .to_owned(),
            );
        }
        for account in &accounts {
            let role = self.draft.role_of(account)?;
            for scope in users.iter().map(|it| Scope::role_user(&role, it)) {
                let had_one = self.draft.old.users_of(&role).contains(&scope.user);
                if had_one
                    && !partitions.is_empty()
                    && request
                        .settings
                        .iter()
                        .any(|it| full_name(&it.0) != "DefaultAccount")
                {
                    return Err(file::ONE_SET.to_owned());
                }
                if self.draft.add_member(&scope, partitions.clone())? {
                    added.push(scope);
                }
            }
        }
        added
            .iter()
            .try_for_each(|it| self.draft.set_all(it, &request.settings))?;
        let new = users
            .iter()
            .filter(|it| self.draft.old.policy.roles_of(it).next().is_none());
        let lines = added.iter().map(|it| self.association(it, 20));
        self.with_settings(
            section("Adding User(s)", new) + &section("Associations =", lines),
            "Non Default Settings",
        )
    }

    fn add_qos(&mut self) -> Report {
        let mut added = Vec::new();
        for name in self.request.names("QosLevel") {
            let scope = Scope::new(ScopeKind::Qos, &name.to_lowercase());
            if !self.draft.new.policy.tables.contains_key(&scope) {
                self.draft.edit(&scope, Action::Create)?;
                self.draft.set_all(&scope, &self.request.settings)?;
                added.push(scope.name);
            }
        }
        self.with_settings(section("Adding QOS(s)", added), "Settings")
    }

    fn coordinators(&mut self, verb: Verb) -> Report {
        let (users, accounts) = (self.request.names("Users"), self.request.names("Accounts"));
        if !self.request.settings.is_empty() || (verb == Verb::Add && accounts.is_empty()) {
            return Err(
                "a coordinator is added or deleted with Account=LIST Names=LIST".to_owned(),
            );
        }
        let roles = accounts
            .iter()
            .map(|it| self.draft.old.role_of(it))
            .collect::<Result<Vec<_>, _>>()?;
        let all = self.draft.coordinators()?;
        if verb == Verb::Add {
            all.extend(
                roles
                    .iter()
                    .flat_map(|role| users.iter().map(|it| (role.clone(), it.clone()))),
            );
            return Ok(section("Adding Coordinator User(s)", users)
                + &section("To Account(s) and all sub-accounts", accounts));
        }
        all.retain(|(role, user)| {
            !(self.request.selects("Users", user) && (roles.is_empty() || roles.contains(role)))
        });
        let Draft { old, new, .. } = &*self.draft;
        let removed = old.coordinators.difference(&new.coordinators);
        let lines = removed.map(|(role, user)| {
            format!("U = {user:9} A = {:10}", old.policy.account_of_role(role))
        });
        Ok(section(
            "Removed Coordinators (sub accounts not listed)...",
            lines,
        ))
    }

    /// The tables that meet the conditions. Parents precede their children.
    fn selected(&self) -> Vec<Scope> {
        let (site, request) = (&self.draft.old, self.request);
        let roles = site.weights.keys().filter(|role| {
            !site.policy.is_closed(role)
                && request.selects("Accounts", site.policy.account_of_role(role))
                && request.selects("Parent", site.parent_of(role))
        });
        match request.entity {
            Entity::Qos => {
                let all = site.policy.of_kind(ScopeKind::Qos).map(|it| it.0.clone());
                all.filter(|it| request.selects("QosLevel", &it.name))
                    .collect()
            }
            Entity::Account => {
                let root = request
                    .names("Accounts")
                    .contains(ROOT)
                    .then_some(Scope::CLUSTER);
                let others = roles
                    .map(|it| Scope::new(ScopeKind::Role, it))
                    .filter(|it| self.account(it) != ROOT);
                root.into_iter().chain(others).collect()
            }
            Entity::User | Entity::Coordinator => {
                let all = roles.flat_map(|role| {
                    site.users_of(role)
                        .into_iter()
                        .map(|it| Scope::role_user(role, it))
                });
                all.filter(|it| request.selects("Users", &it.user))
                    .collect()
            }
        }
    }

    fn modify(&mut self) -> Report {
        let (scopes, request) = (self.selected(), self.request);
        scopes
            .iter()
            .try_for_each(|it| self.draft.set_all(it, &request.settings))?;
        let scopes = scopes.iter();
        Ok(match request.entity {
            Entity::Qos => section("Modified qos...", scopes.map(|it| &it.name)),
            Entity::Account => section(
                "Modified account associations...",
                scopes.map(|it| self.association(it, 20)),
            ),
            Entity::User if request.setting("DefaultAccount").is_some() => section(
                "Modified users...",
                BTreeSet::from_iter(scopes.map(|it| &it.user)),
            ),
            Entity::User | Entity::Coordinator => section(
                "Modified user associations...",
                scopes.map(|it| self.association(it, 20)),
            ),
        })
    }

    fn delete(&mut self) -> Report {
        let (mut scopes, request) = (Vec::new(), self.request);
        for scope in self.selected() {
            if self.delete_one(&scope)? {
                scopes.push(scope);
            }
        }
        let Draft { old, new, .. } = &mut *self.draft;
        let default = |site: &Site, user: &Scope| {
            Some(
                site.policy
                    .tables
                    .get(user)?
                    .name(Key::DefaultRole)?
                    .to_owned(),
            )
        };
        let mut users = new
            .policy
            .tables
            .keys()
            .filter(|it| it.kind == ScopeKind::User);
        if let Some(user) =
            users.find(|it| default(new, it).is_some_and(|role| Some(role) != default(old, it)))
        {
            return Err(format!(
                "You can not remove the default account of a user; first give {} another",
                user.name
            ));
        }
        let users = scopes.iter().map(|it| &it.user);
        let gone: BTreeSet<_> = users
            .filter(|it| new.policy.roles_of(it).next().is_none())
            .collect();
        // A coordinator could otherwise come back.
        new.coordinators
            .retain(|(role, user)| !gone.contains(user) && new.weights.contains_key(role));
        Ok(match request.entity {
            Entity::Qos => section("Deleting QOS(s)...", scopes.iter().map(|it| &it.name)),
            Entity::Account if !request.names("Clusters").is_empty() => section(
                "Deleting account associations...",
                scopes.iter().map(|it| self.association(it, 10)),
            ),
            Entity::Account => section(
                "Deleting accounts...",
                scopes.iter().map(|it| self.account(it)),
            ),
            Entity::User
                if request.names("Accounts").is_empty()
                    && request.names("Partitions").is_empty() =>
            {
                section("Deleting users...", gone)
            }
            Entity::User | Entity::Coordinator => {
                let lines = scopes.iter().map(|it| self.association(it, 10));
                section("Deleting user associations...", lines)
                    + &section("Deleting users (No Associations)...", gone)
            }
        })
    }

    /// Returns whether there was anything to delete.
    fn delete_one(&mut self, scope: &Scope) -> Result<bool, String> {
        let (site, partitions) = (&mut self.draft.new, self.request.names("Partitions"));
        if *scope == Scope::CLUSTER {
            return Err("You are not allowed to remove the root account.".to_owned());
        } else if scope.kind == ScopeKind::Role {
            if !site.weights.contains_key(&scope.name) {
                // It has gone with its parent.
                return Ok(true);
            }
            site.weights
                .retain(|it, _| !Scope::new(ScopeKind::Role, it).is_within(&scope.name));
        }
        let action = match site
            .policy
            .tables
            .get(scope)
            .and_then(|it| it.names(Key::AllowPartitions))
        {
            _ if partitions.is_empty() => Action::Delete,
            Some(own) if own.is_disjoint(&partitions) => return Ok(false),
            Some(own) if own.is_subset(&partitions) => Action::Delete,
            Some(_) => Action::Remove(Key::AllowPartitions, Value::Names(partitions)),
            None => return Ok(false),
        };
        self.draft.edit(scope, action).map(|()| true)
    }
}
