//! Converts what earlier releases stored in the log and in snapshots, as it is decoded.

use std::collections::BTreeMap;
use std::sync::Arc;

use mete_model::TaskSpec;
use mete_proto::convert::migrate;

pub(super) use migrate::status_details;

/// The spec and the labels of a launch or a run.
pub(super) fn launch(
    spec: &Arc<TaskSpec>,
    mut labels: BTreeMap<String, String>,
) -> (Arc<TaskSpec>, BTreeMap<String, String>) {
    let mut spec = Arc::clone(spec);
    migrate::launch(&mut spec, &mut labels);
    (spec, labels)
}
