//! Checks that a new preemption ticket respects the guarantees of its victims' roles.

use mete_model::quota::Cause;

use super::model::{World, all_kinds};
use super::observe::{Notice, Observation, Task, Usage};

/// A ticket's violation, if any, given the cluster just before and after it opened.
pub(super) fn fault(
    world: &World,
    notice: &Notice,
    [earlier, observed]: [&Observation; 2],
) -> Option<String> {
    let job = &world.jobs[notice.job];
    if notice.grace < world.roles[job.role].grace {
        return Some("the ticket's grace period is shorter than the role's".to_owned());
    }
    let victims: Vec<Task> = [notice.victims.as_slice(), &notice.preempted].concat();
    let newer = observed.notices.iter().filter(|it| it.id > notice.id);
    let newer = newer.flat_map(|it| &it.victims);
    let after = Usage::of(world, observed.staying.iter().chain(newer));
    let before = after.with(world, &victims, []);

    // A kind counts as short only if it would be even after all tasks under notice had left.
    let is_short = |kind: usize| {
        let now = Usage::of(
            world,
            observed.staying.iter().chain(&victims).chain(&notice.slots),
        );
        let then = Usage::of(world, earlier.staying.iter().chain(&notice.slots));
        let overfills =
            |node| now.overfills(world, node, kind) && then.overfills(world, node, kind);
        world.is_guaranteed(kind) && notice.slots.iter().any(|slot| overfills(slot.node))
    };
    let is_by_guarantee = matches!(notice.cause, Cause::R1 | Cause::R1L);
    let stable = Usage::of(
        world,
        earlier
            .staying
            .iter()
            .filter(|it| observed.staying.contains(it)),
    );
    let owns = |role: usize, kind: usize| {
        let used = |usage: &Usage| {
            usage
                .with(world, &notice.slots, [])
                .committed(world, Some(role), kind)
        };
        job.task[kind] > 0 && used(&stable).min(used(&after)) <= world.guarantee(role, kind)
    };

    for victim in &victims {
        let victim = &world.jobs[victim.job];
        let branch = world.branch(victim.role, job.role);
        let outside = world
            .path(job.role)
            .take_while(|it| !world.is_under(victim.role, *it));
        let is_owned =
            |kind: usize| is_by_guarantee && outside.clone().any(|role| owns(role, kind));
        if is_by_guarantee && !all_kinds().any(is_owned) {
            return Some(format!("no guarantee justifies preempting {victim:?}"));
        }
        let may_lose = |kind: usize| {
            let is_strict = world.roles[victim.role].strict_owner;
            let gain = job.task[kind] * u64::from(job.count);
            let is_lump = notice.cause == Cause::R1L && is_owned(kind);
            let max_loss = match is_lump && world.insists(job.role) {
                _ if is_strict || !(is_lump || notice.cause == Cause::R0) => 0,
                true => u64::MAX,
                false => gain,
            };
            branch.clone().all(|role| {
                let used = |usage: &Usage| usage.committed(world, Some(role), kind);
                let owned = world.guarantee(role, kind);
                used(&before) > owned && owned.saturating_sub(used(&after)) <= max_loss
            })
        };
        let shared = all_kinds().filter(|kind| victim.task[*kind] > 0 && job.task[*kind] > 0);
        let mut short = shared.clone().filter(|kind| is_short(*kind));
        // A task that borrows one kind of the claimant's cannot keep it by owning another.
        let borrows = shared.clone().any(|kind| is_owned(kind) && may_lose(kind));
        if !shared.clone().any(may_lose)
            || short.any(|it| !(may_lose(it) || is_owned(it) && borrows))
        {
            return Some(format!(
                "preempting {victim:?} violates its role's guarantee"
            ));
        }
        if notice.cause == Cause::R0 && victim.band >= job.band {
            return Some(format!("{victim:?} is not in a lower band"));
        }
    }
    None
}
