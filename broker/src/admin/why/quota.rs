//! The quota part of `mete why`: shortfalls, borrowers, reserves, who set a limit, and the `mete
//! quota plan` command that would help.

use mete_allocator::quota::ownership::leading_kinds;
use mete_allocator::unavailable::tasks_when_empty;
use mete_allocator::{Bound, Short};
use mete_model::quota::{Charge, Kind, RolePatch, RoleQuota, RootPatch};
use mete_model::{Claim, Code, DeviceMilli, MilliCpu, RolePath};
use mete_proto::explain::v1 as wire;
use mete_state::limits::LARGEST_WEIGHT_MILLI;
use mete_state::{Agent, ChangeRoles, ClaimRecord, Command, Edited, Role, Stamped, State};

use super::reason;
use crate::admin::shortage::out_of_service;
use crate::leader::LeaderTerm;
use crate::leader::numbers::{ByRole, Numbers, numbers_by};
use crate::leader::offers::reasons::Record;

/// Roles named in one message.
const MAX_NAMED: usize = 3;

/// Reasons that are explained with the numbers of other roles.
const QUOTA_REASONS: [Code; 6] = [
    Code::QuotaLimit,
    Code::FairWait,
    Code::QuotaBorrowExhausted,
    Code::LumpBlocked,
    Code::NoCapacity,
    Code::Reclaiming,
];

/// The numbers of all roles, or none if `code` does not need them.
pub(super) fn numbers(state: &State, leader: &LeaderTerm, code: Code) -> ByRole {
    if !QUOTA_REASONS.contains(&code) {
        return ByRole::new();
    }
    numbers_by(
        state,
        &leader.published().targets,
        &leader.view().capacity(),
    )
}

/// The shortfall against the quota if that is the cause, otherwise against the free resources.
pub(super) fn arithmetic(short: Option<&Short>, bound: Option<&Bound>) -> Vec<wire::Amount> {
    let Some(bound) = bound else {
        return short.map(super::amounts).unwrap_or_default();
    };
    // Devices are charged in thousandths and shown in whole units.
    let unit = if matches!(bound.kind, Kind::Device(_)) {
        1000
    } else {
        1
    };
    let number = |amount: u64| amount.div_ceil(unit);
    let (want, have) = (bound.want, bound.most.saturating_sub(bound.held));
    vec![wire::Amount {
        kind: bound.kind.to_string(),
        want: number(want),
        have: number(have),
        short_by: number(want.saturating_sub(have)),
    }]
}

/// The kind that a decision is about.
fn kind_of(record: &Record) -> Option<Kind> {
    let bound = record.bound.as_ref().map(|bound| bound.kind.clone());
    let short = record.short.as_ref();
    bound.or_else(|| short?.kind.parse().ok())
}

/// Additional reasons: the actor who set the limit, and the roles that hold the resource.
pub(super) fn reasons(state: &State, record: &Record, numbers: &ByRole) -> Vec<wire::Reason> {
    let Some(kind) = kind_of(record) else {
        return Vec::new();
    };
    let mut entries = Vec::new();
    if record.reason == Code::QuotaLimit
        && let Some(bound) = &record.bound
    {
        entries.extend(set_by(state, &bound.role, &kind));
    }
    entries.extend(holders(state, numbers, &kind));
    entries
}

/// Says so if the role's guarantee cannot cover the claim, because that asks for GPUs.
pub(super) fn uncovered(record: &ClaimRecord, numbers: &ByRole) -> Option<&'static str> {
    let own = numbers.get(&record.claim.role)?.iter();
    let guarantee: Charge = own.map(|(kind, it)| (kind.clone(), it.guarantee)).collect();
    let task = Charge::of_shape(&record.claim.shape);
    let is_uncovered = leading_kinds(&guarantee, &task).is_empty()
        && task.iter().any(|(kind, _)| guarantee.get(kind) > 0);
    is_uncovered.then_some("only a guarantee of GPUs covers a task with GPUs")
}

/// Names the nodes out of service that could run a claim for which a guarantee has room.
pub(super) fn shortage(state: &State, leader: &LeaderTerm, claim: &Claim) -> Option<String> {
    let (targets, task) = (&leader.published().targets, Charge::of_shape(&claim.shape));
    let owned = leader
        .marks()
        .covered()
        .tasks_left(targets, &claim.role, &task);
    let fits = |it: &&Agent| tasks_when_empty(leader.view(), &claim.shape, &claim.terms, it.id) > 0;
    (owned >= claim.terms.min.max(1)).then(|| out_of_service(state.agents().filter(fits)))?
}

/// The roles that borrow a resource kind or keep it idle as a reserve.
pub(super) fn holders(state: &State, numbers: &ByRole, kind: &Kind) -> Option<wire::Reason> {
    let is_leaf = |path: &RolePath| {
        let below = format!("{path}/");
        !numbers
            .keys()
            .any(|other| other.as_str().starts_with(&below))
    };
    let mut borrowers: Vec<(u64, &RolePath)> = Vec::new();
    let mut parts = Vec::new();
    for (path, kinds) in numbers {
        let Some(numbers) = kinds.get(kind) else {
            continue;
        };
        if numbers.borrowed > 0 && is_leaf(path) {
            borrowers.push((numbers.borrowed, path));
        }
        let keeps = idle_reserve(state, path, kind, numbers);
        if keeps > 0 && parts.len() < MAX_NAMED {
            parts.push(format!(
                "{path} keeps {} free (reserve)",
                kind.amount(keeps)
            ));
        }
    }
    borrowers.sort_by_key(|(borrowed, path)| (std::cmp::Reverse(*borrowed), *path));
    let borrowers = borrowers.iter().take(MAX_NAMED);
    let borrowers = borrowers.map(|(borrowed, path)| {
        format!(
            "{path} uses {} beyond its guarantee",
            kind.amount(*borrowed)
        )
    });
    let parts: Vec<String> = borrowers.chain(parts).collect();
    (!parts.is_empty()).then(|| reason("OK", "quota", parts.join("; ")))
}

fn idle_reserve(state: &State, path: &RolePath, kind: &Kind, numbers: &Numbers) -> u64 {
    let reserve = state
        .role(path)
        .and_then(|role| state.quota_of(role).reserve.get(kind));
    let reserve = reserve.copied().unwrap_or(0).min(numbers.guarantee);
    reserve.saturating_sub(numbers.used)
}

/// The actor who set a role's current limit, if the history still has the change.
fn set_by(state: &State, role: &RolePath, kind: &Kind) -> Option<wire::Reason> {
    let limit = |quota: &Option<RoleQuota>| quota.as_ref()?.limit.get(kind).copied();
    let edit = state.role_edits().rev().find(|edit| match &edit.what {
        Edited::Role {
            path,
            before,
            after,
        } => path == role && limit(before) != limit(after),
        Edited::Root { .. } => false,
    })?;
    let ago = state.clock().since(edit.at).rough();
    let (actor, revision) = (&edit.actor, edit.revision);
    let text = format!("the limit of '{role}' was set by {actor} {ago} ago (revision {revision})");
    let mut entry = reason("OK", "quota", text);
    entry.since_ms = edit.at.0;
    Some(entry)
}

/// Whether the state machine would accept these changes.
fn is_accepted<const N: usize>(state: &State, roles: [(&RolePath, RolePatch); N]) -> bool {
    let roles = roles.map(|(path, patch)| (path.clone(), Some(patch)));
    let command = Command::ChangeRoles(ChangeRoles {
        calendar: Default::default(),
        roles: roles.into(),
        root: RootPatch::default(),
        basis: None,
        actor: String::new(),
    });
    let at = state.clock();
    state.check(&Stamped { at, command }).is_ok()
}

/// Rounds up to an amount that [`typed`] writes exactly.
fn rounded(kind: &Kind, amount: u64) -> u64 {
    let unit = if matches!(kind, Kind::Memory | Kind::Disk) {
        1 << 20
    } else {
        1
    };
    amount.div_ceil(unit).saturating_mul(unit)
}

/// The command that plans a limit high enough for one more task, if that would be accepted.
pub(super) fn raise_limit(state: &State, bound: &Bound) -> Option<String> {
    let (role, kind) = (&bound.role, &bound.kind);
    let limit = rounded(kind, bound.held.saturating_add(bound.want));
    let patch = RolePatch {
        limit: [(kind.clone(), Some(limit))].into(),
        ..RolePatch::default()
    };
    let amount = typed(kind, limit);
    is_accepted(state, [(role, patch)]).then(|| format!("mete quota plan {role} --limit {amount}"))
}

/// The command that plans a guarantee high enough for one more task. If too little is
/// unassigned, it moves the difference from the sibling that owns most. `None` if both would be
/// refused.
pub(super) fn raise_guarantee(state: &State, role: &str, bound: &Bound) -> Option<String> {
    let (role, kind) = (state.role(&RolePath::new(role).ok()?)?, &bound.kind);
    let owned = |role: &Role| role.quota.guarantee.get(kind).copied().unwrap_or(0);
    let patch = |amount| RolePatch {
        guarantee: [(kind.clone(), Some(amount))].into(),
        ..RolePatch::default()
    };
    let path = &role.path;
    let needed = state
        .used_by_role(path)
        .get(kind)
        .saturating_add(bound.want);
    let missing = rounded(kind, needed.saturating_sub(owned(role)));
    if missing == 0 {
        return None;
    }
    if is_accepted(state, [(path, patch(rounded(kind, needed)))]) {
        let amount = typed(kind, needed);
        return Some(format!("mete quota plan {path} --guarantee {amount}"));
    }
    fn parent(role: &Role) -> Option<&str> {
        Some(role.path.as_str().rsplit_once('/')?.0)
    }
    let siblings = state.roles();
    let siblings = siblings.filter(|it| it.path != *path && parent(it) == parent(role));
    let donor = siblings.max_by_key(|it| owned(it))?;
    let changes = [
        (&donor.path, patch(owned(donor).checked_sub(missing)?)),
        (path, patch(owned(role).saturating_add(missing))),
    ];
    let (amount, from) = (typed(kind, missing), &donor.path);
    is_accepted(state, changes).then(|| format!("mete quota plan --move {amount} {from} {path}"))
}

/// The command that plans twice the role's weight.
pub(super) fn raise_weight(state: &State, role: &str) -> String {
    let record = RolePath::new(role).ok().and_then(|path| state.role(&path));
    let milli = record.map_or(0, |record| record.quota.weight_milli);
    let milli = milli.saturating_mul(2).clamp(1000, LARGEST_WEIGHT_MILLI);
    format!("mete quota plan {role} --weight {}", MilliCpu(milli.into()))
}

/// An amount as it is typed: `cpu=8.5`, `mem=12GiB`, `gpu=4`.
pub(super) fn typed(kind: &Kind, amount: u64) -> String {
    match kind {
        Kind::Cpu => format!("cpu={}", MilliCpu(amount)),
        Kind::Memory | Kind::Disk => {
            // Whole units, so that nothing is lost in between.
            let gib = 1_u64 << 30;
            if amount >= gib && amount.is_multiple_of(gib) {
                format!("{kind}={}GiB", amount >> 30)
            } else {
                format!("{kind}={}MiB", amount.div_ceil(1 << 20))
            }
        }
        Kind::Device(class) => format!("{class}={}", DeviceMilli(amount)),
        Kind::PinnedCpu | Kind::Counted(_) => format!("{kind}={amount}"),
    }
}

/// A role's guarantee, usage, borrowing, lending, limit and target for each resource kind.
pub(super) fn of_role(role: &RolePath, numbers: &ByRole) -> Vec<wire::Reason> {
    let kinds = numbers.get(role).into_iter().flatten();
    let entries = kinds.map(|(kind, numbers)| {
        let amount = |amount| kind.amount(amount);
        let limit = numbers.limit.map_or_else(|| "none".to_owned(), amount);
        let text = format!(
            "owns {}, uses {}, has borrowed {}, has lent {}, limit {limit}, target {}",
            amount(numbers.guarantee),
            amount(numbers.used),
            amount(numbers.borrowed),
            amount(numbers.lent),
            amount(numbers.target),
        );
        reason("OK", "quota", text)
    });
    entries.collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn bound(kind: &str, used: u64, want: u64, max: u64) -> Bound {
        Bound {
            role: RolePath::new("ml").expect("a role"),
            kind: kind.parse().expect("a kind"),
            held: used,
            want,
            most: max,
        }
    }

    #[test]
    fn bound_reports_shortfall() {
        let gpus = bound("gpu", 7000, 2000, 8000);
        let amounts = arithmetic(None, Some(&gpus));
        let amount = &amounts[0];
        assert_eq!((amount.want, amount.have, amount.short_by), (2, 1, 1));
    }

    #[test]
    fn typed_amount_rounds_up() {
        let typed = |kind: &str, amount| typed(&kind.parse().expect("a kind"), amount);
        assert_eq!(typed("cpu", 8500), "cpu=8.5");
        assert_eq!(typed("mem", 12 << 30), "mem=12GiB");
        assert_eq!(typed("mem", (12 << 20) + 1), "mem=13MiB");
        assert_eq!(typed("count/matlab", 3), "count/matlab=3");
    }
}
