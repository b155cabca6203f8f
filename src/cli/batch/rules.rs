//! Copies start conditions, retry rules, output files and placement constraints into a `JobSpec`.
//! Flags, job files and scripts all use it.

use mete_proto::batch::v1::{Conditions, Ends, JobSpec, OutputFiles, Warning};
use mete_proto::types::v1::Constraints;

use crate::args::rules;

/// Applies all four groups, overriding what `spec` already contains.
pub fn apply(
    (when, ends, files, places): (&rules::When, &rules::Ends, &rules::Files, &rules::Places),
    spec: &mut JobSpec,
) {
    let mut conditions = spec.conditions.take().unwrap_or_default();
    apply_when(when, &mut conditions);
    spec.conditions = (conditions != Conditions::default()).then_some(conditions);
    apply_ends(ends, spec);
    let mut out = spec.files.take().unwrap_or_default();
    out.output = files.out.clone().unwrap_or(out.output);
    out.error = files.err.clone().unwrap_or(out.error);
    out.append |= files.append;
    spec.files = (out != OutputFiles::default()).then_some(out);
    apply_places(places, spec);
}

fn apply_when(when: &rules::When, conditions: &mut Conditions) {
    let after = when.after.iter().map(|after| after.0.clone());
    let said: Vec<String> = when.dependency.iter().cloned().chain(after).collect();
    if !said.is_empty() {
        conditions.dependency = said.join(",");
    }
    conditions.keep_unmet |= when.keep_unmet;
    conditions.held |= when.hold;
    if let Some(begin) = when.begin {
        conditions.begin_ms = begin.0;
    }
    if let Some(deadline) = when.deadline {
        conditions.deadline_ms = deadline.0;
    }
}

fn apply_ends(ends: &rules::Ends, spec: &mut JobSpec) {
    if let Some(ahead) = ends.signal {
        spec.warning = Some(Warning {
            signal: ahead.signal.into(),
            before_ms: ahead.before.0,
        });
    }
    let mut all = spec.ends.take().unwrap_or_default();
    if !ends.retry_on.is_empty() {
        all.retry_on.clone_from(&ends.retry_on);
    }
    if !ends.success_codes.is_empty() {
        let codes = ends.success_codes.iter();
        all.success_codes = codes.map(|code| u32::from(*code)).collect();
    }
    all.no_requeue |= ends.no_requeue;
    all.end_with_device |= ends.end_with_device;
    spec.ends = (all != Ends::default()).then_some(all);
}

fn apply_places(places: &rules::Places, spec: &mut JobSpec) {
    let mut all = spec.constraints.take().unwrap_or_default();
    for test in &places.constraint {
        // A constraint tests either device attributes or node labels.
        if test.starts_with("dev/") {
            all.devices.push(test.clone());
        } else {
            all.nodes.push(test.clone());
        }
    }
    all.together.extend(places.together.iter().cloned());
    all.tolerates.extend(places.tolerate.iter().cloned());
    all.spread = places.spread.clone().unwrap_or(all.spread);
    spec.constraints = (all != Constraints::default()).then_some(all);
}
