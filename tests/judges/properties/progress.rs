//! Judges that no job starves in a cluster whose tasks all end.

use std::rc::Rc;

use mete_model::Span;

use super::allocation::Allocation;
use super::history::{Frame, History, Job, SLACK};

/// After its role's `starve_after`, the first job of a role that fits the cluster may wait for the
/// running tasks, and for one turn of each waiting job.
pub(super) fn check(history: &History) -> Option<String> {
    let longest = history.longest_runtime()?;
    history
        .frames
        .iter()
        .enumerate()
        .find_map(|(index, first)| {
            first.waiting.iter().map(|it| &it.job).find_map(|job| {
                let turns = first.waiting.len() as u64 + 1;
                let starve_after = first.site.roles[job.role()].quota.starve_after;
                let allowed = Span(starve_after.0 + turns * (longest.0 + SLACK.0));
                let starves = |frame: &Frame| {
                    let next = frame.waiting.iter().find(|it| it.job.role() == job.role());
                    Rc::ptr_eq(&frame.site, &first.site)
                        && next.is_some_and(|next| next.job.id() == job.id())
                        && frame.running.iter().all(|task| task.job.id() != job.id())
                        && !is_outranked(frame, job)
                };
                let is_starved = !job.work.claim.terms.no_reclaim
                    && history.window(index, allowed)?.iter().all(starves)
                    && Allocation::empty(&first.site).has_room_for(job);
                is_starved.then(|| {
                    format!(
                        "{} fits the cluster, but waits from {} for more than {allowed}",
                        job.id(),
                        first.at
                    )
                })
            })
        })
}

/// Whether owners, higher tiers or higher bands use what a job needs.
fn is_outranked(frame: &Frame, job: &Rc<Job>) -> bool {
    let site = &frame.site;
    let tiers =
        |job: &Job| -> Vec<i32> { site.path(job.role()).map(|it| it.1.quota.tier).collect() };
    let mut ahead = Allocation::of(frame);
    ahead.tasks.retain(|task| {
        let mut path = site.path(task.job.role());
        task.job.work.claim.terms.band > job.work.claim.terms.band
            || tiers(&task.job).iter().max() > tiers(job).iter().min()
            || path.any(|(path, role)| !role.guarantee.is_zero() && !job.role().is_within(path))
    });
    !ahead.tasks.is_empty() && !ahead.has_room_for(job)
}
