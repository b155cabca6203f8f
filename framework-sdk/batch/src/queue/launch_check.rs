//! Checks a job with the rules that the broker applies to its claims and tasks.

use mete_proto::batch::v1 as wire;
use mete_sdk::model::Timestamp;

use super::Queue;
use crate::launch::demand;
use crate::refused::Refused;

/// Rejects at submission what the broker would reject at launch.
pub(crate) fn check_launch(spec: &wire::JobSpec) -> Result<(), Refused> {
    demand::shape(spec)?;
    let job = Queue::check(spec.clone(), String::new(), 1, Timestamp(0))?;
    crate::launch::task_spec::check_task(&job).map_err(|detail| Refused::field("spec", detail))?;
    demand::claim(&job, 1, false).map_err(|faults| Refused::field("spec", faults.to_string()))?;
    Ok(())
}
