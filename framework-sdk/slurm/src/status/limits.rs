//! Slurm's names for the limits that a job waits for or breaks, such as `QOSMaxGRESPerUser`.
//!
//! Slurm keeps limits in a QOS or in an association. Those of a partition are in its QOS.

use mete_model::policy::{CapExcess, Key, Measure, Policy, ScopeKind};
use mete_model::quota::Kind;

/// The reason of a job that waits for a cap.
pub fn waiting_reason(
    CapExcess {
        cap,
        measure,
        limit,
        ..
    }: &CapExcess,
) -> String {
    if (cap.scope.kind, measure, *limit) == (ScopeKind::Partition, &Measure::Jobs, 0) {
        return "PartitionDown".to_owned();
    }
    // What remains is the room for jobs that cannot be preempted, which the role's quota sets.
    name(cap.scope.kind, cap.key, Some(measure))
        .unwrap_or_else(|| "AssociationResourceLimit".to_owned())
}

/// The kind of table in which Slurm would have a partition's `cap_per_user`: its users'
/// associations, if they name the partition and no QOS has that cap.
pub fn holder_of_user_cap(policy: &Policy, partition: &str) -> ScopeKind {
    let cap = policy
        .get(ScopeKind::Partition, partition)
        .and_then(|it| it.limits(Key::CapPerUser));
    let is_of_qos = policy
        .of_kind(ScopeKind::Qos)
        .any(|it| it.1.limits(Key::CapPerUser) == cap);
    let members = policy.of_kind(ScopeKind::RoleUser);
    let mut lists = members.filter_map(|it| it.1.names(Key::AllowPartitions));
    if !is_of_qos && lists.any(|it| it.contains(partition)) {
        ScopeKind::RoleUser
    } else {
        ScopeKind::Partition
    }
}

/// The name of a rule in a table of this kind, if the rule is a limit.
pub fn name(table: ScopeKind, key: Key, measure: Option<&Measure>) -> Option<String> {
    let is_qos = matches!(table, ScopeKind::Qos | ScopeKind::Partition);
    let owner = if is_qos { "QOS" } else { "Assoc" };
    if key == Key::MaxTime {
        return Some(format!("{owner}MaxWallDurationPerJobLimit"));
    }
    if key == Key::Budget {
        return Some(format!("{owner}GrpBillingMinutes"));
    }
    let (long, short, suffix) = words(measure?);
    let counts_jobs = matches!(measure?, Measure::Jobs | Measure::Queued);
    let is_one_user = key == Key::CapPerUser || table >= ScopeKind::User;
    let is_cap = matches!(key, Key::Cap | Key::CapPerUser);
    Some(if key == Key::CapPerUser && is_qos {
        format!("QOSMax{long}PerUser{suffix}")
    } else if is_cap && is_one_user && counts_jobs {
        format!("AssocMax{long}Limit")
    } else if is_cap {
        let suffix = if short == "Mem" { "Limit" } else { suffix };
        format!("{owner}Grp{short}{suffix}")
    } else if key == Key::CapPerRole {
        format!("Max{}PerAccount", if counts_jobs { short } else { long })
    } else if key == Key::MinJob {
        format!(
            "QOSMin{long}{}",
            if long == "Cpu" { "NotSatisfied" } else { "" }
        )
    } else if key == Key::MaxJob {
        format!(
            "{owner}Max{}PerJob{suffix}",
            if is_qos { long } else { short }
        )
    } else if key == Key::MaxPerNode {
        format!("{owner}Max{}PerNode", if is_qos { long } else { short })
    } else {
        return None;
    })
}

/// Slurm's two spellings of a measure, and the word that some names end with.
fn words(measure: &Measure) -> (&'static str, &'static str, &'static str) {
    match measure {
        Measure::Jobs | Measure::Pods => ("Jobs", "Jobs", "Limit"),
        Measure::Queued => ("SubmitJob", "SubmitJobs", "Limit"),
        Measure::Billing => ("Billing", "Billing", ""),
        Measure::Nodes => ("Node", "Node", "Limit"),
        Measure::Resource(Kind::Cpu | Kind::PinnedCpu) => ("Cpu", "Cpu", "Limit"),
        Measure::Resource(Kind::Memory) => ("Memory", "Mem", ""),
        Measure::Resource(Kind::Device(_)) => ("GRES", "GRES", ""),
        Measure::Resource(Kind::Counted(_)) => ("License", "License", ""),
        Measure::Resource(Kind::Disk) => ("Unknown", "Unknown", ""),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_match_slurm() {
        use ScopeKind::{Partition, Qos, Role, RoleUser};
        for (table, key, measure, expected) in [
            (Qos, Key::CapPerUser, "gpu", "QOSMaxGRESPerUser"),
            (Qos, Key::CapPerUser, "mem", "QOSMaxMemoryPerUser"),
            (
                Qos,
                Key::CapPerUser,
                "queued",
                "QOSMaxSubmitJobPerUserLimit",
            ),
            (Qos, Key::CapPerRole, "queued", "MaxSubmitJobsPerAccount"),
            (Qos, Key::MinJob, "cpu", "QOSMinCpuNotSatisfied"),
            (Qos, Key::MaxPerNode, "cpu", "QOSMaxCpuPerNode"),
            (Partition, Key::Cap, "mem", "QOSGrpMemLimit"),
            (Role, Key::Cap, "count/solver", "AssocGrpLicense"),
            (Role, Key::Cap, "jobs", "AssocGrpJobsLimit"),
            (Role, Key::CapPerUser, "queued", "AssocMaxSubmitJobLimit"),
            (Role, Key::MaxJob, "mem", "AssocMaxMemPerJob"),
            (RoleUser, Key::Cap, "jobs", "AssocMaxJobsLimit"),
            (RoleUser, Key::Cap, "nodes", "AssocGrpNodeLimit"),
        ] {
            let measure = measure.parse().expect("a measure");
            assert_eq!(name(table, key, Some(&measure)).as_deref(), Some(expected));
        }
    }
}
