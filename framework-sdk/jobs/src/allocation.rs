//! Which jobs can be Slurm-style allocations. The server plans their layouts.

use mete_proto::batch::v1::JobSpec;

/// Whether the job uses a feature that an allocation cannot have.
#[must_use]
pub fn is_excluded_by(spec: &JobSpec) -> bool {
    let has_executors = spec.session.is_some() || !spec.in_session.is_empty() || spec.reuse > 0;
    spec.gang || has_executors || spec.containers.is_some()
}
