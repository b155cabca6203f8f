//! `mete quota tree`: the role hierarchy with each role's guarantee, usage and waiting demand.

use std::collections::{BTreeMap, BTreeSet};

use mete_cli::objects::{ROOT, role_of};
use mete_cli::output::{Listing, Table, display};
use mete_model::MilliCpu;
use mete_model::quota::Kind as Counted;
use mete_proto::admin::v1::{Object, Role, RoleNumbers};

use super::change::{AmountSetting, amount_of, amounts_of};
use super::views::RoleView;
use super::{amounts_text, warnings};

/// Maximum number of lenders named in a row.
const MAX_LENDERS: usize = 3;

/// Roles as a tree by their paths.
#[must_use]
pub fn tree(revision: u64, objects: Vec<Object>, resource: Option<&Counted>) -> Listing {
    let mut roles: Vec<Role> = objects.into_iter().filter_map(role_of).collect();
    roles.sort_by_cached_key(|role| {
        let parts = role.path.split('/').map(str::to_owned);
        (role.path != ROOT, parts.collect::<Vec<String>>())
    });
    let unknown = resource.and_then(|selected| unknown(selected, &roles));
    let known = roles
        .first()
        .filter(|it| it.path == ROOT)
        .map(warnings::kinds);
    let quotas = roles
        .iter()
        .filter_map(|it| Some((&it.path, it.quota.as_ref()?)));
    let suspect = quotas.flat_map(|(path, quota)| warnings::of_role(path, quota, known.as_ref()));
    let mut listing = table(revision, &roles, resource);
    let shortage = roles
        .first()
        .map(|it| it.shortage.clone())
        .filter(|it| !it.is_empty());
    listing.warnings = unknown.into_iter().chain(suspect).chain(shortage).collect();
    listing
}

fn table(revision: u64, roles: &[Role], resource: Option<&Counted>) -> Listing {
    let rows: Vec<(&Role, String)> = roles.iter().zip(names(roles)).collect();
    let all = |number: fn(&RoleNumbers) -> Option<u64>| {
        move |(role, _): &(&Role, String)| cell(role, resource, number)
    };
    let except_root = |number: fn(&RoleNumbers) -> Option<u64>| {
        move |(role, _): &(&Role, String)| match role.path.as_str() {
            ROOT => String::new(),
            _ => cell(role, resource, number),
        }
    };
    let quota = |role: &Role| role.quota.clone().unwrap_or_default();
    Table::new("RoleList", &rows, |(role, _)| RoleView::new(role))
        .column("ROLE", |(_, name)| name)
        .column("GUARANTEE", all(|it| Some(it.guarantee)))
        .column("USED", all(|it| Some(it.used)))
        .column("BORROWED", except_root(|it| Some(it.borrowed)))
        .column("LENT", except_root(|it| Some(it.lent)))
        .column("LIMIT", all(|it| it.limit))
        .column("WAITING", all(|it| Some(it.waiting)))
        .column("", |(role, _)| notes(role, roles, resource))
        .wide()
        .column("TARGET", all(|it| Some(it.target)))
        .column("RESERVE", |(role, _)| {
            amounts_text(amounts_of(AmountSetting::Reserve, &quota(role)))
        })
        .column("WEIGHT", |(role, _)| MilliCpu(u64::from(role.weight_milli)))
        .column("TIER", |(role, _)| quota(role).tier.unwrap_or(0))
        .column("DEMAND", all(|it| Some(it.demand)))
        .column("OFFERED", |(role, _)| display::amounts(&role.offered))
        .column("TICKETS", |(role, _)| tickets(role))
        .column("FRAMEWORKS", |(role, _)| role.frameworks.join(","))
        .problem(|(role, _)| problem(role))
        .finish(revision)
}

/// A warning for a `--resource` kind that no role has.
fn unknown(selected: &Counted, roles: &[Role]) -> Option<String> {
    let kinds = roles.iter().flat_map(|role| &role.numbers);
    let kinds: BTreeSet<&str> = kinds.map(|numbers| numbers.kind.as_str()).collect();
    let is_known = |kind: &&str| kind.parse::<Counted>().is_ok_and(|kind| kind == *selected);
    if kinds.iter().any(is_known) {
        return None;
    }
    let kinds: Vec<&str> = kinds.into_iter().collect();
    let kinds = kinds.join(", ");
    Some(format!(
        "the cluster has no resource {selected}; known kinds: {kinds}"
    ))
}

/// The index of a role's nearest listed ancestor.
fn ancestor(path: &str, indexes: &BTreeMap<&str, usize>) -> Option<usize> {
    let mut ends = path.rmatch_indices('/').map(|(index, _)| index);
    let known = ends.find_map(|end| indexes.get(path.get(..end)?).copied());
    known.or_else(|| indexes.get(ROOT).copied().filter(|_| path != ROOT))
}

/// Each role's name, with its branch of the tree in front of it.
fn names(roles: &[Role]) -> Vec<String> {
    let indexes = roles.iter().enumerate();
    let indexes: BTreeMap<&str, usize> = indexes
        .map(|(index, role)| (role.path.as_str(), index))
        .collect();
    let parents: Vec<Option<usize>> = roles
        .iter()
        .map(|it| ancestor(&it.path, &indexes))
        .collect();
    // Each parent's last child, after which the vertical line ends.
    let mut last: BTreeMap<usize, usize> = BTreeMap::new();
    for (index, parent) in parents.iter().enumerate() {
        if let Some(parent) = parent {
            last.insert(*parent, index);
        }
    }
    let parent_of = |index: usize| parents.get(index).copied().flatten();
    let is_last =
        |index: usize| parent_of(index).is_some_and(|parent| last.get(&parent) == Some(&index));
    let names = roles.iter().enumerate().map(|(index, role)| {
        let Some(parent) = parent_of(index) else {
            let is_root = role.path == ROOT;
            return if is_root { "root" } else { role.path.as_str() }.to_owned();
        };
        let branch = if is_last(index) { "`- " } else { "|- " };
        let mut name = branch.to_owned() + relative_path(&role.path, roles.get(parent));
        let mut next = parent;
        while let Some(ancestor) = parent_of(next) {
            let bar = if is_last(next) { "   " } else { "|  " };
            name.insert_str(0, bar);
            next = ancestor;
        }
        name
    });
    names.collect()
}

/// The part of a path that its parent does not have.
fn relative_path<'a>(path: &'a str, parent: Option<&Role>) -> &'a str {
    let parent = parent.map_or("", |parent| parent.path.as_str());
    let rest = path.strip_prefix(parent).unwrap_or(path);
    rest.strip_prefix('/').unwrap_or(rest)
}

/// Why a role fails `--check`; empty if it passes.
pub(super) fn problem(role: &Role) -> String {
    match role.waiting {
        0 => String::new(),
        waiting => format!("has {}", display::count(waiting, "waiting task")),
    }
}

fn tickets(role: &Role) -> String {
    let tickets = role.tickets.iter().map(|ticket| {
        let left = ticket.deadline_ms.saturating_sub(display::now().0);
        format!("{} in {}", ticket.id, display::span(left))
    });
    tickets.collect::<Vec<String>>().join(", ")
}

/// A role's numbers for each known kind, or only for `resource`.
pub(super) fn by_kind<'a>(
    role: &'a Role,
    resource: Option<&'a Counted>,
) -> impl Iterator<Item = (Counted, &'a RoleNumbers)> {
    role.numbers.iter().filter_map(move |numbers| {
        let kind: Counted = numbers.kind.parse().ok()?;
        let is_selected = resource.is_none_or(|selected| *selected == kind);
        is_selected.then_some((kind, numbers))
    })
}

/// Formats one figure for each kind that has it: `8 cpu, 16 GiB mem`.
fn cell(
    role: &Role,
    resource: Option<&Counted>,
    number: fn(&RoleNumbers) -> Option<u64>,
) -> String {
    let parts = by_kind(role, resource).filter_map(|(kind, numbers)| {
        let amount = number(numbers)?;
        let mut text = kind.amount(amount);
        if resource.is_none() {
            return (amount > 0 || numbers.limit == Some(amount)).then_some(text);
        }
        // `--resource` already names the kind.
        text.truncate(text.rfind(' ').unwrap_or(text.len()));
        Some(text)
    });
    parts.collect::<Vec<String>>().join(", ")
}

/// The notes column: lenders and idle reserve.
fn notes(role: &Role, all: &[Role], resource: Option<&Counted>) -> String {
    let quota = role.quota.clone().unwrap_or_default();
    let mut notes = Vec::new();
    for (kind, numbers) in by_kind(role, resource) {
        let reserve = amount_of(&quota.reserve, &numbers.kind).unwrap_or(0);
        let idle = reserve.min(numbers.guarantee).saturating_sub(numbers.used);
        if idle > 0 {
            notes.push(format!("reserve keeps {} free", kind.amount(idle)));
        }
        if numbers.borrowed > 0 {
            let lenders = lenders(role, all, &numbers.kind);
            if !lenders.is_empty() {
                notes.push(format!("borrows from {}", lenders.join(", ")));
            }
        }
    }
    notes.dedup();
    // An empty cell would be shown as a dash.
    if notes.is_empty() {
        " ".to_owned()
    } else {
        notes.join("; ")
    }
}

/// Siblings whose idle guarantee of a kind others use.
fn lenders<'a>(role: &Role, all: &'a [Role], kind: &str) -> Vec<&'a str> {
    let parent_path = |path: &str| {
        path.rsplit_once('/')
            .map(|(ancestor, _)| ancestor.to_owned())
    };
    let own = parent_path(&role.path);
    let lends = |other: &&Role| {
        let lent = other.numbers.iter().find(|numbers| numbers.kind == kind);
        let is_sibling = other.path != ROOT && parent_path(&other.path) == own;
        is_sibling && lent.is_some_and(|numbers| numbers.lent > 0)
    };
    let lenders = all.iter().filter(lends).take(MAX_LENDERS);
    lenders.map(|role| role.path.as_str()).collect()
}

#[cfg(test)]
mod tests {
    use mete_cli::output::Style;
    use mete_proto::admin::v1::object::Object as Content;
    use mete_proto::types::v1 as types;

    use super::*;

    fn role(path: &str) -> Role {
        Role {
            path: path.to_owned(),
            weight_milli: 1500,
            ..Role::default()
        }
    }

    fn object(role: Role) -> Object {
        Object {
            revision: 1,
            object: Some(Content::Role(role)),
        }
    }

    fn lines(roles: Vec<Role>, resource: Option<&Counted>) -> Vec<String> {
        let roles = roles.into_iter().map(object).collect();
        let text = tree(1, roles, resource).text(&Style::default());
        let text = text.expect("a table");
        text.lines().skip(1).map(str::to_owned).collect()
    }

    #[test]
    fn unknown_kind_warns() {
        let numbers = |kind: &str| RoleNumbers {
            kind: kind.to_owned(),
            ..RoleNumbers::default()
        };
        let with_kinds = Role {
            numbers: vec![numbers("cpu"), numbers("dev/gpu")],
            ..role("ml")
        };
        let warnings = |kind: &str| {
            let kind = kind.parse::<Counted>().expect("a kind");
            tree(1, vec![object(with_kinds.clone())], Some(&kind)).warnings
        };
        assert!(warnings("cpu").is_empty() && warnings("gpu").is_empty());
        let warning = warnings("bogus").concat();
        assert!(
            warning.contains("bogus") && warning.contains("cpu, dev/gpu"),
            "{warning}"
        );
    }

    #[test]
    fn children_follow_their_parents() {
        let paths = ["ml/vision", "ml-old", "ml", "/", "k8s/web", "ml/lab"];
        let names: Vec<String> = lines(paths.map(role).into(), None)
            .iter()
            .map(|line| line.split("  ").next().unwrap_or_default().to_owned())
            .collect();
        assert_eq!(
            names,
            ["root", "|- k8s/web", "|- ml", "|", "|", "`- ml-old"]
        );
        let whole = lines(paths.map(role).into(), None).join("\n");
        assert!(whole.contains("|  |- lab"), "{whole}");
        assert!(whole.contains("|  `- vision"), "{whole}");
        // A follower does not list the root.
        assert!(lines(vec![role("k8s/web")], None)[0].starts_with("k8s/web"));
    }

    #[test]
    fn notes_list_lenders_and_reserve() {
        let with = |path: &str, numbers: RoleNumbers| Role {
            numbers: vec![RoleNumbers {
                kind: "dev/gpu".to_owned(),
                ..numbers
            }],
            ..role(path)
        };
        let borrower = RoleNumbers {
            guarantee: 16_000,
            used: 24_000,
            borrowed: 8_000,
            ..RoleNumbers::default()
        };
        let lender = RoleNumbers {
            guarantee: 8_000,
            lent: 8_000,
            ..RoleNumbers::default()
        };
        let mut reserver = with(
            "ml/web",
            RoleNumbers {
                guarantee: 24_000,
                used: 14_000,
                ..RoleNumbers::default()
            },
        );
        reserver.quota = Some(types::RoleQuota {
            reserve: vec![types::Amount {
                kind: "dev/gpu".to_owned(),
                amount: Some(24_000),
            }],
            ..types::RoleQuota::default()
        });
        let roles = vec![with("ml/nlp", borrower), with("ml/lab", lender), reserver];
        let gpu: Counted = "gpu".parse().expect("a kind");
        let lines = lines(roles, Some(&gpu));
        assert!(lines[0].starts_with("ml/lab"), "{lines:?}");
        assert!(lines[1].ends_with("borrows from ml/lab"), "{lines:?}");
        assert!(lines[2].ends_with("reserve keeps 10 gpu free"), "{lines:?}");
        let cells: Vec<&str> = lines[1].split_whitespace().take(5).collect();
        assert_eq!(cells, ["ml/nlp", "16", "24", "8", "0"]);
    }
}
