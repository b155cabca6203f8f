//! Warnings about edits of the policy that are valid, but lock people out or fail to.

use std::collections::BTreeSet;

use mete_model::RolePath;
use mete_model::policy::{Action, Edit, Key, Policy, Scope, ScopeKind, Submission};

const MAX_WARNINGS: usize = 100;

/// The warnings about the edits that turned `old` into `new`.
pub(super) fn collect(old: &Policy, new: &Policy, edits: &[Edit]) -> Vec<String> {
    let all = edits.iter().filter_map(|it| membership(new, it));
    let all = all.chain(edits.iter().filter_map(|it| no_default(new, it)));
    all.chain(&lockouts(new) - &lockouts(old))
        .take(MAX_WARNINGS)
        .collect()
}

/// Says so if other rules keep an added user out, or let a removed one in.
fn membership(policy: &Policy, Edit { scope, action }: &Edit) -> Option<String> {
    let Scope {
        name: role, user, ..
    } = scope;
    if scope.kind != ScopeKind::RoleUser || !matches!(action, Action::Create | Action::Delete) {
        return None;
    }
    // The masters do not know the user's groups.
    match (
        action,
        policy
            .obstacle(user, role)
            .filter(|it| it.key != Key::AllowGroups),
    ) {
        (Action::Create, Some(rule)) => {
            Some(format!("{user} cannot use role '{role}' yet: {rule}"))
        }
        (Action::Delete, None) => Some(format!(
            "role '{role}' is open to more than its own members, so {user} may still use it; see deny_users"
        )),
        _ => None,
    }
}

fn no_default(policy: &Policy, Edit { scope, action }: &Edit) -> Option<String> {
    let Scope {
        name: role, user, ..
    } = scope;
    let is_added = (scope.kind, action) == (ScopeKind::RoleUser, &Action::Create);
    (is_added && policy.default_role(user, "").is_none()).then(|| {
        format!("role '{role}' does not become the default of {user}, whose jobs must name it")
    })
}

/// The lists that allow nothing, and the defaults that a list does not allow.
fn lockouts(policy: &Policy) -> BTreeSet<String> {
    let mut found = BTreeSet::new();
    for (scope, rules) in &policy.tables {
        for key in [Key::AllowQos, Key::AllowPartitions, Key::AllowRoles] {
            if rules.names(key).is_some_and(BTreeSet::is_empty) {
                found.insert(format!(
                    "{scope}.{} is empty, so it refuses every job; set or unset it",
                    key.name()
                ));
            }
        }
        for (list, default) in [
            (Key::AllowQos, Key::DefaultQos),
            (Key::AllowPartitions, Key::DefaultPartition),
        ] {
            if rules.has(list) || rules.has(default) {
                found.extend(refused_default(policy, scope, list, default));
            }
        }
    }
    found
}

/// Tries a job that names nothing but the table's subject.
fn refused_default(policy: &Policy, scope: &Scope, list: Key, default: Key) -> Option<String> {
    let named = |kind| (scope.kind == kind).then_some(scope.name.as_str());
    let user = named(ScopeKind::User).unwrap_or(&scope.user);
    let partition = named(ScopeKind::Partition).unwrap_or("");
    let usual = policy.default_role(user, partition);
    let role = scope
        .role()
        .or(usual.as_ref().map(RolePath::as_str))
        .unwrap_or("batch");
    let path = RolePath::new(role).ok()?;
    let job = policy.rules_with_defaults(Submission {
        user,
        role: &path,
        partition,
        qos: named(ScopeKind::Qos).unwrap_or(""),
    });
    let name = if list == Key::AllowQos {
        job.qos
    } else {
        job.partition
    };
    let binding = [
        Scope::role_user(role, user),
        Scope::new(ScopeKind::Qos, job.qos),
        Scope::new(ScopeKind::Partition, job.partition),
        Scope::CLUSTER,
    ];
    let mut lists = binding
        .iter()
        .filter_map(|it| policy.list_in_force(it, list));
    // An empty list has its own warning.
    lists.find(|it| !it.is_empty() && !it.contains(name))?;
    let (list, default) = (list.name(), default.name());
    let fault = match name {
        "" => format!("{list} applies and there is no {default}"),
        _ => format!("{list} lacks the {default} '{name}'"),
    };
    Some(format!(
        "for {}, {fault}, so jobs that name none are refused",
        scope.describe()
    ))
}
