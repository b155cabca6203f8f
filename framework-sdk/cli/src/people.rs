//! Warnings about users and groups that this machine does not know. Most are typing mistakes, but
//! other machines may know them, so they are not errors.

use std::collections::BTreeSet;

use mete_client::security::local::{has_group, has_user};
use mete_model::policy::{Action, Edit, Key, Policy, Scope, ScopeKind, Value};

/// The most names in one warning.
const MAX_NAMES: usize = 10;

/// `text: a, b`, unless there are no names.
pub fn about<'a>(text: &str, names: impl IntoIterator<Item = &'a str>) -> Option<String> {
    let names: Vec<&str> = names.into_iter().collect();
    let (shown, more) = names.split_at(names.len().min(MAX_NAMES));
    match more.len() {
        _ if shown.is_empty() => None,
        0 => Some(format!("{text}: {}", shown.join(", "))),
        more => Some(format!("{text}: {} and {more} more", shown.join(", "))),
    }
}

/// The warnings about these names.
#[must_use]
pub fn unknown(users: &BTreeSet<String>, groups: &BTreeSet<String>) -> Vec<String> {
    let users = users.iter().map(String::as_str).filter(|it| !has_user(it));
    let groups = groups
        .iter()
        .map(String::as_str)
        .filter(|it| !has_group(it));
    let users = about("users that this machine does not know", users);
    users
        .into_iter()
        .chain(about("groups that this machine does not know", groups))
        .collect()
}

/// The warnings about the names in a policy.
#[must_use]
pub fn unknown_in(policy: &Policy) -> Vec<String> {
    let rules = policy.tables.values().flat_map(|it| &it.0);
    unknown_among(policy.tables.keys(), rules)
}

/// The warnings about the names that edits add or give a rule.
pub(crate) fn unknown_in_edits(edits: &[Edit]) -> Vec<String> {
    let (mut scopes, mut rules) = (Vec::new(), Vec::new());
    for Edit { scope, action } in edits {
        match action {
            Action::Set(key, value) | Action::Add(key, value) => rules.push((key, value)),
            Action::Create => {}
            Action::Unset(_) | Action::Remove(..) | Action::Delete => continue,
        }
        scopes.push(scope);
    }
    unknown_among(scopes, rules)
}

fn unknown_among<'a>(
    scopes: impl IntoIterator<Item = &'a Scope>,
    rules: impl IntoIterator<Item = (&'a Key, &'a Value)>,
) -> Vec<String> {
    let (mut users, mut groups) = (BTreeSet::new(), BTreeSet::new());
    for scope in scopes {
        if scope.kind == ScopeKind::User {
            users.insert(scope.name.clone());
        } else if scope.kind == ScopeKind::RoleUser {
            users.insert(scope.user.clone());
        }
    }
    for rule in rules {
        match rule {
            (Key::Members | Key::AllowUsers | Key::DenyUsers, Value::Names(it)) => {
                users.extend(it.clone())
            }
            (Key::AllowGroups | Key::DenyGroups, Value::Names(it)) => groups.extend(it.clone()),
            _ => {}
        }
    }
    unknown(&users, &groups)
}
