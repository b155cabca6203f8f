//! Compares a claim with its role's quota before it is declared.

use mete_allocator::targets;
use mete_model::quota::{Band, Charge, ReclaimPolicy};
use mete_model::{Claim, Code, RolePath};
use mete_proto::convert::{At, read_claim, whole};
use mete_proto::explain::v1 as wire;
use mete_state::limits::EVICTION_GRACE;
use mete_state::{Role, State};

use super::{ReadError, headroom, list};
use crate::handle::Handle;
use crate::leader::LeaderTerm;

/// Returns warnings for the user who submits the claim.
///
/// # Errors
/// `INVALID` for a malformed claim or a band that the role may not use; `NOT_LEADER`.
pub async fn check(
    handle: &Handle,
    request: wire::CheckClaimRequest,
) -> Result<wire::CheckClaimResponse, ReadError> {
    let claim = request
        .claim
        .ok_or_else(|| ReadError::field("claim", "must be given"))?;
    let names_band = claim.terms.as_ref().is_some_and(|terms| terms.band != 0);
    let claim = whole(|faults| read_claim(claim, At::root("claim"), faults))?;
    list::read_barrier(handle).await?;
    if names_band {
        check_band(&handle.state(), &claim.role, claim.terms.band)?;
    }
    let warning = handle.read(move |master| {
        let leader = master.leader()?;
        master.read_state(|state| {
            above_limit(state, &claim)
                .or_else(|| borrows(leader, state, &claim))
                .or_else(|| yields_without_owner(state, &claim))
        })
    });
    let warnings = warning.await?.into_iter().collect();
    Ok(wire::CheckClaimResponse { warnings })
}

/// Refuses a band above the role's maximum.
pub(super) fn check_band(state: &State, role: &RolePath, band: Band) -> Result<(), ReadError> {
    let max = state
        .role(role)
        .map_or_else(Band::default, |it| it.quota.max_band);
    if band <= max {
        return Ok(());
    }
    let (band, max) = (band.as_str(), max.as_str());
    let detail = format!("role '{role}' may not use band {band}: its max_band is {max}");
    Err(ReadError::refused(Code::Invalid, detail))
}

/// The tasks that must start together exceed the limit of the role or of an ancestor.
fn above_limit(state: &State, claim: &Claim) -> Option<String> {
    let (task, tasks) = (Charge::of_shape(&claim.shape), claim.terms.min);
    let subject = if tasks > 1 { "the gang" } else { "one task" };
    let roles = claim.role.with_ancestors();
    let mut roles = roles.filter_map(|path| state.role(&RolePath::new(path).ok()?));
    roles.find_map(|role| {
        role.quota.limit.iter().find_map(|(kind, limit)| {
            let want = task.get(kind).saturating_mul(tasks.into());
            (want > *limit).then(|| {
                format!(
                    "{subject} needs {}, but role '{}' is limited to {}: it cannot start until the \
                     limit is raised",
                    kind.amount(want),
                    role.path,
                    kind.amount(*limit)
                )
            })
        })
    })
}

/// Some of the claim's tasks would be borrowed now.
fn borrows(leader: &LeaderTerm, state: &State, claim: &Claim) -> Option<String> {
    let (role, task) = (&claim.role, Charge::of_shape(&claim.shape));
    if state.roles().all(|it| it.quota.guarantee.is_empty()) {
        return None;
    }
    // The published targets lag behind a change of the quota.
    let targets = targets(leader.view());
    let path = || {
        role.with_ancestors()
            .filter_map(|it| RolePath::new(it).ok())
    };
    let min = claim.terms.min.max(1);
    let together = task
        .iter()
        .map(|(kind, each)| (kind.clone(), each.saturating_mul(min.into())));
    let together: Charge = together.collect();
    if claim.terms.no_reclaim {
        return targets.exceeds_guarantee(role, &together).then(|| {
            format!(
                "it needs more at once than the guarantee of role '{role}', and with no_reclaim it \
                 cannot borrow: it cannot start until the guarantee is raised"
            )
        });
    }
    if !state.is_preemptible(role, &claim.terms) {
        return None;
    }
    let has_nodes = |it: RolePath| targets.roles.get(&it).is_some_and(|it| !it.nodes.is_zero());
    if path().any(has_nodes) && targets.owns(role, &together) {
        return None;
    }
    // An owner of one kind also preempts for the others that its task needs.
    let guaranteed = targets.guaranteed.iter().find(|kind| task.get(kind) > 0);
    let kind = guaranteed.or_else(|| Some(task.iter().next()?.0))?;
    // The claim may have started already, and it would take the marks of its role's lower bands.
    let mut covered = leader.marks().covered().clone();
    for run in state
        .all_runs()
        .filter(|it| it.role == *role && !it.phase.is_terminal())
    {
        let yields = run.claim.as_ref() == Some(&claim.id)
            || run.terms.band < claim.terms.band && !run.terms.no_reclaim;
        if let Some(owner) = leader.marks().of(run.framework, &run.id).filter(|_| yields) {
            covered.change(owner, &Charge::of(&run.resources), Charge::subtract);
        }
        // Jobs that were submitted just before have no marks yet.
        let task = Charge::of(&run.resources);
        if !yields
            && !leader.marks().has_judged(run)
            && let Some(owner) = path()
                .filter(|it| covered.tasks_left(&targets, it, &task) > 0)
                .max()
        {
            covered.change(&owner, &task, Charge::add);
        }
    }
    let left = |it: &RolePath| covered.tasks_left(&targets, it, &task);
    let (owner, owned) = path()
        .map(|it| (left(&it), it))
        .max()
        .map(|it| (it.1, it.0))?;
    let preempts = |it: &Role| {
        owns(state, it)
            || it.quota.reclaim == ReclaimPolicy::Fair
            || it.quota.max_band > claim.terms.band
    };
    let shortest = notice(state, role, preempts);
    if guaranteed.is_none() && shortest.is_none() {
        return None;
    }
    let notice = shortest.unwrap_or_default();
    if owned < min && claim.terms.is_gang() {
        Some(format!(
            "the gang needs {}, but the guarantee of role '{role}' has room for {owned} of its \
             {min} tasks: it will be borrowed, and can be preempted whole{notice}",
            kind.amount(together.get(kind))
        ))
    } else if owned == 0 {
        Some(format!(
            "role '{role}' has no guarantee left for it: it will be borrowed, and another role may \
             preempt it{notice}"
        ))
    } else if owned < claim.count {
        Some(format!(
            "the guarantee of role '{role}' covers {owned} of its {} tasks at a time: any others \
             will be borrowed, and another role may preempt them{notice}",
            claim.count
        ))
    } else if let Some((owned, max)) = headroom::shortfall(leader.view(), state, claim) {
        let (some, each) = match claim.count {
            1 => ("it", ""),
            _ if owned < min => ("it", " for each task"),
            _ => ("a part of it", " for each task"),
        };
        Some(format!(
            "it would leave too little beside other roles' GPUs: {some} will be borrowed, and another \
             role may preempt it{notice}; with at most {max}{each} it would be owned"
        ))
    } else {
        let may_preempt = |it: &Role| it.path.is_within(&owner) && preempts(it);
        let notice = self::notice(state, role, may_preempt).filter(|_| left(role) < claim.count)?;
        Some(format!(
            "only the guarantee of role '{owner}' covers it: another role within that may preempt it{notice}"
        ))
    }
}

fn owns(state: &State, role: &Role) -> bool {
    !role.quota.guarantee.is_empty() || !state.nodes_of(role).is_empty()
}

/// Another role preempts by band or for its fair share, which can take a task that no guarantee covers.
fn yields_without_owner(state: &State, claim: &Claim) -> Option<String> {
    let has_owner = state.roles_above(&claim.role).any(|it| owns(state, it));
    if has_owner || claim.terms.no_reclaim || !state.is_preemptible(&claim.role, &claim.terms) {
        return None;
    }
    // A job that asks for the lowest priority expects preemption, and gets no warning.
    let outranks = |it: &Role| it.quota.max_band > claim.terms.band.max(Band::Batch);
    if let Some(notice) = notice(state, &claim.role, outranks) {
        return Some(format!("another role's higher band may preempt it{notice}"));
    }
    let notice = notice(state, &claim.role, |it| {
        it.quota.reclaim == ReclaimPolicy::Fair
    })?;
    Some(format!(
        "while it would lose less than an hour, another role may preempt it for its fair share{notice}"
    ))
}

/// The least time that a victim in `role` gets from the other roles that may preempt it.
fn notice(state: &State, role: &RolePath, may_preempt: impl Fn(&Role) -> bool) -> Option<String> {
    // A claim has the grace of its own role, and may invoke the guarantees above that.
    let others = state.roles().filter(|it| {
        let mut scopes = state
            .roles_above(&it.path)
            .filter(|it| !role.is_within(&it.path));
        it.quota.reclaim != ReclaimPolicy::Never && scopes.any(&may_preempt)
    });
    let grace = others.map(|it| it.quota.grace).min()?;
    Some(format!(
        " with a notice of {grace}, and at most {EVICTION_GRACE} more to exit"
    ))
}
