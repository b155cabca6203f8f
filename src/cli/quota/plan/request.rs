//! Builds the request of `mete quota plan` from its flags and roles file.

use std::collections::BTreeMap;

use mete_cli::command::Client;
use mete_cli::error::{CliError, Outcome};
use mete_model::quota::{AmountsPatch, Kind as Counted};
use mete_model::{Code, RolePath};
use mete_proto::admin::v1::PlanRolesRequest;

use super::QuotaPlan;
use crate::cli::quota::change::{self, AmountSetting, Change, RoleChange, RoleFlags};
use crate::cli::quota::list_roles;
use crate::values::{self, QuotaEntry, QuotaValue};

/// The current guarantees by role and kind; unset kinds are absent.
pub(super) type Guarantees = BTreeMap<String, BTreeMap<Counted, u64>>;

/// Builds the request.
///
/// # Errors
/// What is wrong with the flags or the file; the refusal of the list of roles.
pub(super) async fn build(client: &Client, wanted: QuotaPlan) -> Outcome<PlanRolesRequest> {
    if wanted.role.is_none() && wanted.flags != RoleFlags::default() {
        let sentence = "missing ROLE: quota options need a role";
        return Err(CliError::new(Code::Usage, sentence)
            .next("mete quota plan ROLE …", "name a role, or / for the root"));
    }
    if let Some(again) = wanted.again {
        return Ok(PlanRolesRequest {
            again,
            ..PlanRolesRequest::default()
        });
    }
    let mut change = match &wanted.file {
        Some(file) => crate::cli::quota::scenario::roles(file)?,
        None => Change::default(),
    };
    if wanted.allow_overcommit {
        change.root.overcommit = Some(true);
    }
    for path in &wanted.remove {
        change::add(&mut change, path, None)?;
    }
    if let Some(path) = &wanted.role {
        change::add_flags(&mut change, path, &wanted.flags)?;
    }
    let mut basis = None;
    if !wanted.moves.is_empty() {
        let (revision, guarantees) = guarantees(client).await?;
        basis = Some(revision);
        for (path, amounts) in moved(guarantees, &wanted.moves)? {
            let role = RolePath::new(&path).map_err(|bad| CliError::flag("ROLE", bad))?;
            let role = change.roles.entry(role);
            let Some(role) = role.or_insert_with(|| Some(RoleChange::default())) else {
                let sentence = format!("role '{path}' cannot be in both --remove and --move");
                return Err(CliError::new(Code::Usage, sentence));
            };
            for (kind, amount) in amounts {
                let value = amount.map_or(QuotaValue::Unset, QuotaValue::Amount);
                let literal = kind.clone();
                role.set(
                    AmountSetting::Guarantee,
                    QuotaEntry {
                        kind,
                        literal,
                        value,
                    },
                );
            }
        }
    }
    let (roles, root) = change::request(change, client).await?;
    Ok(PlanRolesRequest {
        roles,
        root,
        basis,
        again: String::new(),
    })
}

async fn guarantees(client: &Client) -> Outcome<(u64, Guarantees)> {
    let (revision, roles) = list_roles(client).await?;
    let roles = roles.into_iter().map(|(path, quota)| {
        let amounts = quota.guarantee.into_iter();
        let amounts = amounts.filter_map(|it| Some((it.kind.parse().ok()?, it.amount?)));
        (path, amounts.collect())
    });
    Ok((revision, roles.collect()))
}

/// The new guarantees after the `--move` flags. An ancestor with an explicit guarantee changes too,
/// unless it is an ancestor of both roles.
pub(super) fn moved(
    mut guarantees: Guarantees,
    moves: &[String],
) -> Outcome<BTreeMap<String, AmountsPatch>> {
    let mut changes: BTreeMap<String, AmountsPatch> = BTreeMap::new();
    for one in moves.chunks(3) {
        let [amount, from, to] = one else { continue };
        let read = values::quota_amount(amount).map_err(|fault| CliError::flag("--move", fault))?;
        let (kind, Some(amount)) = read else {
            return Err(CliError::flag(
                "--move",
                "expected an amount, such as gpu=8",
            ));
        };
        for path in [from, to] {
            if !guarantees.contains_key(path) {
                return Err(CliError::new(Code::NotFound, format!("no role '{path}'"))
                    .next("mete quota tree", "list the roles"));
            }
        }
        let gives: Vec<&str> = above(from)
            .filter(|path| !is_at_or_below(to, path))
            .collect();
        let takes: Vec<&str> = above(to)
            .filter(|path| !is_at_or_below(from, path))
            .collect();
        for (path, gives) in gives
            .into_iter()
            .map(|path| (path, true))
            .chain(takes.into_iter().map(|path| (path, false)))
        {
            let is_end = path == from || path == to;
            let Some(known) = guarantees.get_mut(path) else {
                continue;
            };
            // An ancestor without its own guarantee uses the sum of its children's.
            if !is_end && !known.contains_key(&kind) {
                continue;
            }
            let has = known.entry(kind.clone()).or_default();
            let left = if gives {
                has.checked_sub(amount)
            } else {
                has.checked_add(amount)
            };
            let Some(left) = left else {
                let (has, amount) = (kind.amount(*has), kind.amount(amount));
                let sentence = format!("cannot move {amount}: role '{path}' is guaranteed {has}");
                return Err(CliError::new(Code::Usage, sentence));
            };
            *has = left;
            let change = changes.entry(path.to_owned()).or_default();
            change.insert(kind.clone(), Some(left));
        }
    }
    Ok(changes)
}

/// The role and its ancestors.
fn above(path: &str) -> impl Iterator<Item = &str> {
    let ends = path.match_indices('/').map(|(at, _)| at);
    let ends = ends.chain([path.len()]);
    ends.filter_map(|end| path.get(..end))
}

fn is_at_or_below(path: &str, top: &str) -> bool {
    let rest = path.strip_prefix(top);
    rest.is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
}
