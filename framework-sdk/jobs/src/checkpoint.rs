//! A job's checkpoint setting, and the notice for a job that keeps losing work.

use mete_proto::batch::v1::{Ends, JobSpec};
use mete_sdk::model::Span;
use mete_sdk::model::task::Checkpoint;

/// What would keep a job from losing work.
pub const ADVICE: &str = "save its state more often and say so with --checkpoint, or submit it with \
                          --no-reclaim to wait for its role's guarantee";

/// When a job saves its state.
#[must_use]
pub fn of(spec: &JobSpec) -> Option<Checkpoint> {
    let ends = spec.ends.as_ref()?;
    let interval = Some(ends.checkpoint_interval_ms).filter(|it| *it > 0);
    (ends.checkpoints_on_notice.then_some(Checkpoint::OnNotice))
        .or(interval.map(|it| Checkpoint::Every(Span(it))))
}

/// Replaces a job's checkpoint setting.
pub fn set(ends: &mut Ends, checkpoint: Checkpoint) {
    ends.checkpoints_on_notice = checkpoint == Checkpoint::OnNotice;
    ends.checkpoint_interval_ms = if let Checkpoint::Every(it) = checkpoint {
        it.0
    } else {
        0
    };
}

/// Describes a job's losses, from the second one on.
#[must_use]
pub fn describe_losses(losses: u32, lost: Span) -> Option<String> {
    let lost = Span::seconds(lost.0.div_ceil(1000));
    (losses >= 2).then(|| format!("{losses} preemptions have cost this job {lost} of run time"))
}
