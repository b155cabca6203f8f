//! Describes a job to the window that chooses which jobs get a claim.

use std::hash::{DefaultHasher, Hash, Hasher as _};

use mete_common::claim_window::Position;
pub(crate) use mete_common::claim_window::{Outlook, Window};
use mete_sdk::model::Timestamp;
use prost::Message as _;

use crate::job::Job;

/// As in the masters' order.
const PRIORITY_POINT_MS: i64 = 600_000;

fn hash(value: impl Hash) -> u64 {
    let mut hasher = DefaultHasher::new();
    value.hash(&mut hasher);
    hasher.finish()
}

/// The position of a job that has been able to start since `since`.
pub(super) fn position(job: &Job, since: Timestamp) -> Position {
    let (spec, size) = (&job.spec, job.requested());
    let amounts = [
        size.gpu_milli,
        size.nodes.into(),
        job.min_size() as u64,
        size.cpu_milli,
        size.memory_bytes,
        // 0 means no limit.
        spec.time_limit_ms.wrapping_sub(1),
    ];
    let shape = spec.shape.iter();
    let devices = shape.clone().flat_map(|it| &it.devices).map(|it| &it.class);
    let counted = shape.flat_map(|it| &it.counted).map(|it| &it.kind);
    let nodes = spec.slurm.iter().flat_map(|it| &it.required_nodes);
    let names: Vec<&String> = devices.chain(counted).chain(nodes).collect();
    let constraints = spec.constraints.as_ref().map(|it| it.encode_to_vec());
    let is_container = spec.containers.is_some();
    let bonus = i64::from(spec.priority) * PRIORITY_POINT_MS;
    Position {
        role: hash(&spec.role),
        group: hash((
            &spec.user,
            &spec.partition,
            &spec.qos,
            &spec.reservation,
            spec.band,
            spec.no_reclaim,
            spec.priority > 0,
        )),
        kind: hash((names, constraints, is_container)),
        sizes: amounts.map(|it| u8::try_from(u64::BITS - it.leading_zeros()).unwrap_or(u8::MAX)),
        rank: since.0.cast_signed().saturating_sub(bonus),
    }
}
