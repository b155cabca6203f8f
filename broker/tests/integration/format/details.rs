//! The details of tasks and statuses in snapshots.

use mete_model::task::{ExecFailure, GpuUsage, Trust};

use super::*;

pub(super) fn records() -> Vec<Part> {
    let rng = &mut Generator::new(4);
    let mut spec = TaskSpec::default();
    (spec.trust, spec.adopted) = (Some(Trust::Privileged), true);
    let mut run = run(rng, &Arc::new(spec));
    let mut status = rng.status();
    status.run = run.id.clone();
    status.details.exec_failure = Some(ExecFailure::Setup);
    status.details.gpu_usage = Some(Box::new(GpuUsage::new(Some((90, 0)), (7, 5), 80)));
    run.statuses = vec![status];
    vec![Part::Meta(Meta::default()), Part::Run(run)]
}

#[test]
fn details_round_trip() {
    assert_eq!(read(&written(&records())).unwrap(), records());
}
