//! `mete quota show`: a role's settings, usage per kind, claims and last change.

use mete_model::quota::Kind as Counted;
use mete_model::{Code, MilliCpu};
use mete_proto::admin::v1::object::Object as Content;
use mete_proto::admin::v1::{Filter, GetRoleHistoryRequest, Kind, Object, Role, RoleNumbers};
use mete_proto::types::v1 as types;
use serde_json::Value;

use super::change::Setting;
use super::tree::{ROOT, facts, row};
use super::{edits, facts_of, insist_of, promised, role_of, root_row, warnings};
use crate::cli::framework;
use crate::cli::support::client::Client;
use crate::client::admin;
use crate::error::{CliError, Outcome};
use crate::output::{Listing, Row, display, note, print_checked};

/// Finds a role by its path or unique last component. Prefixes do not match, because a prefix names
/// an ancestor.
fn pick(objects: Vec<Object>, name: &str) -> Outcome<Role> {
    let mut below = Vec::new();
    for object in objects {
        let Some(Content::Role(role)) = object.object else {
            continue;
        };
        if role.path == name {
            return Ok(role);
        }
        if role.path.rsplit('/').next() == Some(name) {
            below.push(role);
        }
    }
    if below.len() > 1 {
        let paths = below.iter().take(5).map(|role| role.path.as_str());
        let paths: Vec<&str> = paths.collect();
        let sentence = format!("'{name}' is ambiguous: it matches {}", paths.join(", "));
        return Err(CliError::new(Code::Ambiguous, sentence));
    }
    below.pop().ok_or_else(|| {
        CliError::new(Code::NotFound, format!("no role '{name}'"))
            .next("mete quota tree", "list the roles")
    })
}

/// Runs the command.
///
/// # Errors
/// `NOT_FOUND`, `AMBIGUOUS`; the refusal.
pub(super) async fn show(client: &Client, path: &str) -> Outcome {
    let (revision, objects) = if path == ROOT {
        let (revision, object) = client.cluster.get(Kind::Role, ROOT).await?;
        (revision, vec![object])
    } else {
        client.cluster.list(Kind::Role, Filter::default()).await?
    };
    let role = pick(objects.clone(), path)?;
    if let Some(behind) = client.cluster.behind() {
        note(&format!("warning: {behind}"));
    }
    let quota = role.quota.clone().unwrap_or_default();
    let mut item = facts(&role, &quota);
    item["name"] = Value::String(role.path.clone());
    let mut text = if path == ROOT {
        root(&role)
    } else {
        let root = if client.globals.local {
            None
        } else {
            root_row(client).await.ok()
        };
        let known = root.as_ref().map(warnings::kinds);
        warnings::print(warnings::of_role(&role.path, &quota, known.as_ref()));
        sheet(&role, &quota, insist(&role.path, objects, root))
    };
    if let Some(changed) = last_change(client, &role.path).await {
        text += &changed;
    }
    text = format!("{text}\n{}", kinds(&role).text(&client.style.as_table())?);
    let claims = if path == ROOT {
        framework::claims(revision, Vec::new())
    } else {
        let filter = Filter {
            role: role.path.clone(),
            ..Filter::default()
        };
        let (_, objects) = client.cluster.list(Kind::Claim, filter).await?;
        framework::claims(revision, objects)
    };
    let claim_facts = claims.rows.iter();
    item["claim_list"] = claim_facts
        .map(|row| Value::Object(row.facts.clone()))
        .collect();
    if !claims.rows.is_empty() {
        text = format!("{text}\n{}", claims.text(&client.style.as_table())?);
    }
    let problem = row((&role, String::new()), &[], None).problem;
    print_checked(&client.style, "Role", Some(revision), item, &text, &problem)
}

/// The effective `insist` and where it comes from; empty if nothing sets it.
fn insist(path: &str, roles: Vec<Object>, root: Option<Role>) -> String {
    let set = roles.into_iter().filter_map(role_of).filter_map(|role| {
        let rest = path.strip_prefix(&role.path)?;
        let insist = insist_of(role.quota?.insist())?;
        (rest.is_empty() || rest.starts_with('/')).then_some((role.path, insist))
    });
    let of_root = || Some((ROOT.to_owned(), insist_of(root?.root?.insist())?));
    match set.max_by_key(|(from, _)| from.len()).or_else(of_root) {
        Some((from, insist)) if from == path => insist.to_string(),
        Some((from, insist)) => format!("{insist} (inherited from {from})"),
        None => String::new(),
    }
}

/// What is set for a role.
fn sheet(role: &Role, quota: &types::RoleQuota, insist: String) -> String {
    let span = |ms: Option<u64>| display::span(ms.unwrap_or(0));
    let facts = facts_of(quota);
    let word = |name: &str| facts[name].as_str().unwrap_or_default().to_owned();
    let strict = if quota.strict_owner == Some(true) {
        "yes: never preempted below its guarantee for an indivisible victim"
    } else {
        ""
    };
    let tickets = role.tickets.iter().map(|ticket| ticket.id.as_str());
    display::sheet(&[
        ("role", role.path.clone()),
        ("guarantee", promised(Setting::Guarantee.of(quota))),
        ("reserve", promised(Setting::Reserve.of(quota))),
        ("limit", promised(Setting::Limit.of(quota))),
        ("weight", MilliCpu(u64::from(role.weight_milli)).to_string()),
        ("tier", quota.tier.unwrap_or(0).to_string()),
        ("grace", span(quota.grace_ms)),
        ("reclaim", word("reclaim")),
        ("highest band", word("max_band")),
        ("strict owner", strict.to_owned()),
        ("insist", insist),
        ("offered", display::amounts(&role.offered)),
        ("waiting", format!("{} tasks", role.waiting)),
        ("tickets", tickets.collect::<Vec<&str>>().join(", ")),
        ("frameworks", role.frameworks.join(", ")),
    ])
}

fn root(role: &Role) -> String {
    let root = role.root.clone().unwrap_or_default();
    let overcommit = if root.overcommit == Some(true) {
        "guarantees may exceed the cluster's capacity"
    } else {
        "guarantees must fit the cluster's capacity"
    };
    display::sheet(&[
        ("root", overcommit.to_owned()),
        ("counted", promised((&root.counted, &[]))),
        (
            "insist",
            insist_of(root.insist())
                .map(|it| it.to_string())
                .unwrap_or_default(),
        ),
        ("offered", display::amounts(&role.offered)),
    ])
}

/// `changed  2h ago by ops (revision 71402): limit unset -> 8 gpu`.
async fn last_change(client: &Client, role: &str) -> Option<String> {
    let request = GetRoleHistoryRequest {
        role: role.to_owned(),
        limit: 0,
    };
    // Only the leader serves the history.
    if client.globals.local {
        return None;
    }
    let answer = client.cluster.read(|channel| {
        let request = request.clone();
        async move { admin(channel).get_role_history(request).await }
    });
    let changes = answer.await.ok()?.changes;
    let is_own = |edit: &mete_proto::admin::v1::RoleEdit| edit.path == role;
    let changed = changes
        .into_iter()
        .find(|it| it.edit.as_ref().is_some_and(is_own))?;
    let what = edits::changes(&changed.edit?).join(", ");
    let (ago, actor) = (display::ago(changed.at_ms), changed.actor);
    let revision = changed.revision;
    Some(format!(
        "changed {ago} ago by {actor} (revision {revision}): {what}\n"
    ))
}

/// The numbers of each kind.
fn kinds(role: &Role) -> Listing {
    let rows = role.numbers.iter().filter_map(|numbers: &RoleNumbers| {
        let kind: Counted = numbers.kind.parse().ok()?;
        let amount = |amount| kind.amount(amount);
        let cells = vec![
            numbers.kind.trim_start_matches("dev/").to_owned(),
            amount(numbers.guarantee),
            amount(numbers.used),
            amount(numbers.borrowed),
            amount(numbers.lent),
            numbers.limit.map_or_else(|| "unlimited".to_owned(), amount),
            amount(numbers.target),
            amount(numbers.waiting),
        ];
        Some(Row::new(numbers.kind.clone(), cells, Value::Null))
    });
    Listing {
        kind: "RoleList",
        revision: None,
        columns: vec![
            "KIND",
            "GUARANTEE",
            "USED",
            "BORROWED",
            "LENT",
            "LIMIT",
            "TARGET",
            "WAITING",
        ],
        narrow: 8,
        rows: rows.collect(),
        footer: String::new(),
        warnings: Vec::new(),
        fields: None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn role(path: &str) -> Object {
        let role = Role {
            path: path.to_owned(),
            ..Role::default()
        };
        Object {
            revision: 1,
            object: Some(Content::Role(role)),
        }
    }

    #[test]
    fn a_role_is_named_by_its_path_or_its_last_part_and_never_by_a_beginning() {
        let roles = || ["a/b/c", "ml", "ml/vision", "x/d", "y/d"].map(role).into();
        let picked = |name: &str| pick(roles(), name).map(|role| role.path);
        assert_eq!(picked("ml").expect("a path"), "ml");
        assert_eq!(picked("vision").expect("the last part"), "ml/vision");
        for (name, code) in [
            ("a", Code::NotFound),
            ("a/b", Code::NotFound),
            ("d", Code::Ambiguous),
        ] {
            assert!(picked(name).expect_err(name).is(code), "{name}");
        }
    }
}
