//! Tells the planner which runs and roles are exempt from preemption, or from fair share alone.

use mete_allocator::reclaim::Cluster;
use mete_model::{Span, Timestamp};
use mete_state::{Run, State};

use super::history::History;
use super::roles::Roles;
use crate::leader::offers::Offers;

/// A launch may follow an offer that was made this much earlier.
pub(super) const LAUNCH_DELAY: Span = Span(500);

/// `runs` are those behind the cluster's units.
pub(super) fn restrict_fair_share(
    cluster: &mut Cluster<'_>,
    (roles, runs): (&Roles<'_>, &[&Run]),
    (state, offers, past): (&State, &Offers, &History),
    now: Timestamp,
) {
    let (spared, starts) = (past.spared(), offers.starts());
    for (index, (run, unit)) in runs.iter().zip(&cluster.units).enumerate() {
        if state
            .role(&run.role)
            .is_some_and(|role| unit.age < role.quota.min_runtime.0)
            || unit.protected && state.protect_for().is_none_or(|max| unit.age < max.0)
            || !spared.is_empty() && spared.contains(&(run.framework, run.id.task.clone()))
            || starts.was_reserved(run)
        {
            cluster.settling.insert(index);
        }
        if !state.is_preemptible(&run.role, &run.terms) {
            cluster.non_preemptible.insert(index);
        }
        let since = now.after(LAUNCH_DELAY).since(run.launched);
        cluster
            .offered_ago
            .push(starts.is_recent(run, now).then_some(since.0));
    }
    for (by, from) in past.thrashing(now) {
        if let Some((by, from)) = roles.leaf(by).zip(roles.leaf(from)) {
            cluster.apart.extend([(by, from), (from, by)]);
        }
    }
    cluster.usage_ranks = vec![None; cluster.roles.len()];
    for role in state.roles() {
        if let Some(leaf) = roles.leaf(&role.path) {
            cluster.usage_ranks[leaf] = offers.view().usage_rank(&role.path);
        }
    }
}
