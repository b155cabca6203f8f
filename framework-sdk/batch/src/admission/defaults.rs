//! The defaults of a job with several partitions.
//!
//! An attempt gets the default time of the partition in which it starts, and in a Slurm job also its
//! CPUs and memory. The other defaults come from the partition that the job prefers, and the user is
//! warned if the job's other partitions have different defaults.

use std::collections::BTreeMap;

use mete_proto::batch::v1::JobSpec;
use mete_sdk::model::policy::{JobRules, Key, Rules};

use super::resources;

/// Gives a job that states no time limit the default of each partition; 0 is no limit.
pub(super) fn set_times(spec: &mut JobSpec, mut times: BTreeMap<String, u64>) {
    let shortest = times
        .values()
        .copied()
        .filter(|it| *it > 0)
        .min()
        .unwrap_or(0);
    // Reused executors take elements without regard to their partition.
    if spec.reuse > 0 || times.values().all(|it| *it == shortest) {
        times.clear();
    }
    let preferred = spec.partition.split(',').next().unwrap_or_default();
    spec.time_limit_ms = times.get(preferred).copied().unwrap_or(shortest);
    spec.partition_time_limits_ms = times;
}

fn requeues(rules: &JobRules<'_>) -> bool {
    rules.first(Rules::flag, Key::Requeue) != Some(false)
}

/// A session replaces its executors in any case.
fn states_requeue(spec: &JobSpec) -> bool {
    spec.session.is_some() || spec.ends.iter().any(|it| it.requeue || it.no_requeue)
}

/// Whether freezing a job would leave a client waiting, or keep ports or licences from others.
fn must_keep_running(spec: &JobSpec) -> bool {
    let extra = spec.slurm.as_ref().and_then(|it| it.extra.as_ref());
    let is_interactive_slurm = spec.slurm.is_some() && spec.script.is_empty();
    spec.terminal
        || spec.stdin
        || is_interactive_slurm
        // Ports are among the counted resources.
        || spec.shape.iter().chain(extra).any(|it| !it.counted.is_empty())
}

/// Applies `requeue`, `suspend` and `append_output`. Running twice may do harm, so any partition can prevent it.
pub(super) fn set_switches(spec: &mut JobSpec, rules: &JobRules<'_>, is_first: bool) {
    if !requeues(rules) && !states_requeue(spec) {
        spec.ends.get_or_insert_default().no_requeue = true;
    }
    if is_first && rules.chosen_suspension() == Some(true) {
        spec.ends.iter_mut().for_each(|it| it.no_suspend = false);
    } else if is_first && must_keep_running(spec) {
        spec.ends.get_or_insert_default().no_suspend = true;
    }
    if let (Some(request), Some(files)) = (&spec.slurm, &mut spec.files)
        && is_first
        && !request.recorded.contains_key("open-mode")
    {
        files.append |= rules.first(Rules::flag, Key::AppendOutput) == Some(true);
    }
}

/// Names the defaults that the job, as `submitted`, does not get in one of its partitions.
pub(super) fn notes(submitted: &JobSpec, partitions: &[JobRules<'_>]) -> Vec<String> {
    let Some((first, others)) = partitions.split_first() else {
        return Vec::new();
    };
    let mut notes = Vec::new();
    for other in others {
        let mut differing = match submitted.slurm {
            Some(_) => Vec::new(),
            None => resources::differing_defaults(submitted, [first, other]),
        };
        let qos = [first, other].map(|it| it.first(Rules::name, Key::DefaultQos));
        differing.extend((submitted.qos.is_empty() && qos[0] != qos[1]).then_some("QOS"));
        for key in [Key::AppendOutput, Key::KillOnBadExit] {
            let [a, b] = [first, other].map(|it| it.first(Rules::flag, key) == Some(true));
            differing.extend((submitted.slurm.is_some() && a != b).then_some(key.name()));
        }
        if !differing.is_empty() {
            notes.push(format!(
                "in partition '{}', the job keeps the default {} of '{}'",
                other.partition,
                differing.join(" and "),
                first.partition
            ));
        }
    }
    if let Some(rules) = partitions.iter().find(|it| !requeues(it))
        && partitions.iter().any(requeues)
        && !states_requeue(submitted)
    {
        notes.push(format!(
            "partition '{}' does not requeue jobs, so without --requeue this one is requeued nowhere",
            rules.partition
        ));
    }
    notes
}
