//! `mete quota show`: a role's settings, usage per kind, claims and last change.

use mete_cli::command::Client;
use mete_cli::error::{CliError, Outcome};
use mete_cli::objects::{ROOT, role_of, root_row};
use mete_cli::output::view::Counts;
use mete_cli::output::{Listing, Table, View, display, note, view};
use mete_model::quota::settings::{SettingValue, ValueType, required};
use mete_model::{Code, Span};
use mete_proto::admin::v1::{Filter, Kind, Object, Role};
use mete_proto::convert::read_scalar_settings;
use mete_proto::types::v1 as types;
use serde_json::Value;

use super::change::amounts_of;
use super::history::last_change;
use super::settings::{set_amounts, value_text};
use super::tree::{by_kind, problem};
use super::views::RoleView;
use super::{amounts_text, sharing, warnings};
use crate::cli::framework;

view! {
    struct RoleInFullView(role: &Role, claims: Listing) as "Role" {
        #[serde(flatten)]
        role: RoleView = RoleView::new(role),
        recent_usage: Counts = set_amounts(&role.recent_usage),
        #[schemars(with = "Vec<framework::ClaimView>")]
        claim_list: Vec<Value> = claims.into_items(),
    }
}

/// Finds a role by its path or unique last component. Prefixes do not match, because a prefix names
/// an ancestor.
fn find_role(objects: Vec<Object>, name: &str) -> Outcome<Role> {
    let mut candidates = Vec::new();
    for role in objects.into_iter().filter_map(role_of) {
        if role.path == name {
            return Ok(role);
        }
        if role.path.rsplit('/').next() == Some(name) {
            candidates.push(role);
        }
    }
    if candidates.len() > 1 {
        let paths = candidates.iter().take(5).map(|role| role.path.as_str());
        let paths: Vec<&str> = paths.collect();
        let message = format!("'{name}' is ambiguous: it matches {}", paths.join(", "));
        return Err(CliError::new(Code::Ambiguous, message));
    }
    candidates.pop().ok_or_else(|| {
        CliError::new(Code::NotFound, format!("no role '{name}'"))
            .next("mete quota tree", "list the roles")
    })
}

/// Runs the command.
///
/// # Errors
/// `NOT_FOUND`, `AMBIGUOUS`; a read fails.
pub(super) async fn show(client: &Client, path: &str) -> Outcome {
    let (revision, objects) = if path == ROOT {
        let (revision, object) = client.cluster.get(Kind::Role, ROOT).await?;
        (revision, vec![object])
    } else {
        client.cluster.list(Kind::Role, Filter::default()).await?
    };
    let mut role = find_role(objects, path)?;
    // Lists omit the recent usage, and only the leader serves single objects.
    if path != ROOT && !client.globals.local {
        let (_, object) = client.cluster.get(Kind::Role, &role.path).await?;
        role.recent_usage = role_of(object).unwrap_or_default().recent_usage;
    }
    if let Some(behind) = client.cluster.behind() {
        note(&format!("warning: {behind}"));
    }
    let quota = role.quota.clone().unwrap_or_default();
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
        sheet(&role, &quota)
    };
    text.extend(last_change(client, &role.path).await);
    text = format!("{text}\n{}", kinds(&role).text(&client.style.as_table())?);
    let mut claims = Vec::new();
    if path != ROOT {
        let filter = Filter {
            role: role.path.clone(),
            ..Filter::default()
        };
        claims = client.cluster.list(Kind::Claim, filter).await?.1;
    }
    let claims = framework::claims(revision, claims);
    if !claims.rows.is_empty() {
        text = format!("{text}\n{}", claims.text(&client.style.as_table())?);
    }
    let view = RoleInFullView::new(&role, claims);
    view.print_checked(&client.style, revision, &text, &problem(&role))
}

/// Formats a role's settings and status.
fn sheet(role: &Role, quota: &types::RoleQuota) -> String {
    let mut scalars = read_scalar_settings(quota);
    // A row without a quota still shows these.
    scalars.weight_milli = Some(role.weight_milli);
    scalars.tier.get_or_insert(0);
    scalars.grace.get_or_insert(Span::ZERO);
    let sharing = sharing::read(quota.sharing.as_deref());
    let mut lines = vec![("role", role.path.clone())];
    lines.extend(required().filter_map(|setting| {
        let text = match (setting.value_type, scalars.get(setting)) {
            (ValueType::Amounts(amounts), _) => amounts_text(amounts_of(amounts, quota)),
            (_, Some(SettingValue::Switch(is_on))) => is_on.then_some(setting.on_text)?.to_owned(),
            _ if sharing.inherited.iter().any(|it| it.name() == setting.key) => {
                format!("{} (inherited)", value_text(&scalars, setting))
            }
            _ => value_text(&scalars, setting),
        };
        Some((setting.label?, text))
    }));
    lines.extend(sharing::lines(&sharing));
    lines.push(("owned nodes", role.owned_nodes.join(", ")));
    if role.missing_nodes > 0 {
        let nodes = display::count(role.missing_nodes, "node");
        lines.push((
            "lacks",
            format!("{nodes}: not registered, not free or out of service"),
        ));
    }
    lines.push(("recent usage", amounts_text((&role.recent_usage, &[]))));
    let tickets = role.tickets.iter().map(|ticket| ticket.id.as_str());
    lines.extend([
        ("offered", display::amounts(&role.offered)),
        ("waiting", format!("{} tasks", role.waiting)),
        ("tickets", tickets.collect::<Vec<&str>>().join(", ")),
        ("frameworks", role.frameworks.join(", ")),
    ]);
    display::sheet(&lines)
}

fn root(role: &Role) -> String {
    let root = role.root.clone().unwrap_or_default();
    let overcommit = if root.overcommit == Some(true) {
        "guarantees may exceed the cluster's capacity"
    } else {
        "guarantees must fit the cluster's capacity"
    };
    let mut lines = vec![
        ("root", overcommit.to_owned()),
        ("counted", amounts_text((&root.counted, &[]))),
        ("offered", display::amounts(&role.offered)),
    ];
    lines.extend(sharing::lines(&sharing::read(root.sharing.as_deref())));
    display::sheet(&lines)
}

/// The numbers of each kind.
fn kinds(role: &Role) -> Listing {
    let kinds: Vec<_> = by_kind(role, None).collect();
    Table::plain(&kinds)
        .column("KIND", |(_, it)| it.kind.trim_start_matches("dev/"))
        .column("GUARANTEE", |(kind, it)| kind.amount(it.guarantee))
        .column("USED", |(kind, it)| kind.amount(it.used))
        .column("BORROWED", |(kind, it)| kind.amount(it.borrowed))
        .column("LENT", |(kind, it)| kind.amount(it.lent))
        .column("LIMIT", |(kind, it)| match it.limit {
            Some(limit) => kind.amount(limit),
            None => "unlimited".to_owned(),
        })
        .column("TARGET", |(kind, it)| kind.amount(it.target))
        .column("WAITING", |(kind, it)| kind.amount(it.waiting))
        .finish(None)
}

#[cfg(test)]
mod tests {
    use mete_proto::admin::v1::object::Object as Content;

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
    fn matches_path_or_last_component() {
        let roles = || ["a/b/c", "ml", "ml/vision", "x/d", "y/d"].map(role).into();
        let path_of = |name: &str| find_role(roles(), name).map(|role| role.path);
        assert_eq!(path_of("ml").expect("a path"), "ml");
        assert_eq!(path_of("vision").expect("the last part"), "ml/vision");
        for (name, code) in [
            ("a", Code::NotFound),
            ("a/b", Code::NotFound),
            ("d", Code::Ambiguous),
        ] {
            assert!(path_of(name).expect_err(name).is(code), "{name}");
        }
    }
}
