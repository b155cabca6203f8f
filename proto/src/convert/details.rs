//! Converts task specs and statuses with their details. Default details add no bytes to a message,
//! so stored digests stay the same.

use mete_model::details::{
    ClaimedDevice, DnsPolicy, Exec, ExecFailure, GpuUsage, KubeletGpus, NodeGroup, PodDetails,
    Redirect, TaskFile, Trust,
};
use mete_model::{ExtendedSpec, ExtendedStatus, FrameworkId, StatusDetails, TaskDetails, legacy};

use super::cost::{read_cost, read_suspension, write_cost, write_suspension};
use super::disk_io::{read_disk_io, read_stalls, write_disk_io, write_stalls};
use super::faults::{At, Faults};
use super::status::{read_status, write_status};
use super::steps::{read_steps, write_steps};
use super::task::{read_spec, write_spec};
use crate::types::v1 as wire;

const TRUSTS: [(Trust, i32); 2] = [
    (Trust::NamedUser, wire::Trust::NamedUser as i32),
    (Trust::Privileged, wire::Trust::Privileged as i32),
];
const DNS_POLICIES: [(DnsPolicy, i32); 2] = [
    (DnsPolicy::Cluster, wire::DnsPolicy::Cluster as i32),
    (DnsPolicy::Node, wire::DnsPolicy::Node as i32),
];
const EXEC_FAILURES: [(ExecFailure, i32); 7] = [
    (
        ExecFailure::FileSystem,
        wire::ExecFailure::FileSystem as i32,
    ),
    (ExecFailure::NotFound, wire::ExecFailure::NotFound as i32),
    (
        ExecFailure::NotExecutable,
        wire::ExecFailure::NotExecutable as i32,
    ),
    (ExecFailure::Setup, wire::ExecFailure::Setup as i32),
    (ExecFailure::Prolog, wire::ExecFailure::Prolog as i32),
    (
        ExecFailure::UnknownUser,
        wire::ExecFailure::UnknownUser as i32,
    ),
    (
        ExecFailure::MissingMount,
        wire::ExecFailure::MissingMount as i32,
    ),
];

/// Reads a spec with its details, and adds their [older forms](legacy::task::write), which count
/// towards the spec's limits.
pub fn read_extended_spec(
    mut spec: wire::TaskSpec,
    at: At<'_>,
    faults: &mut Faults,
) -> Option<ExtendedSpec> {
    let Some(details) = spec.details.take() else {
        return read_spec(spec, at, faults).map(ExtendedSpec::from);
    };
    let mut details = read_task_details(*details, at.field("details"), faults)?;
    add_legacy_forms(&mut spec, &mut details);
    Some(ExtendedSpec {
        base: read_spec(spec, at, faults)?,
        details,
    })
}

/// Writes a spec with its details and their older forms.
#[must_use]
pub fn write_extended_spec(spec: &ExtendedSpec) -> wire::TaskSpec {
    let (mut written, mut details) = (write_spec(spec), spec.details.clone());
    if !details.exec.is_empty() && spec.fake == Default::default() {
        // A script without arguments is not a simulated task.
        written.fake = None;
    }
    add_legacy_forms(&mut written, &mut details);
    written.details =
        (details != TaskDetails::default()).then(|| Box::new(write_task_details(details)));
    written
}

fn add_legacy_forms(spec: &mut wire::TaskSpec, details: &mut TaskDetails) {
    legacy::task::write(
        details,
        &mut spec.command,
        &mut spec.environment,
        &mut spec.labels,
    );
}

fn read_task_details(
    details: wire::TaskDetails,
    at: At<'_>,
    faults: &mut Faults,
) -> Option<TaskDetails> {
    if details.umask > Some(0o777) {
        faults.add(at.field("umask"), "must be at most 0777");
        return None;
    }
    let mut read = TaskDetails::default();
    read.exec = read_exec(details.exec.unwrap_or_default(), at.field("exec"), faults)?;
    read.umask = details.umask;
    read.accounting_user = details.accounting_user;
    read.node_overhead = details.node_overhead;
    read.adopted = details.adopted;
    read.trust = value_in(&TRUSTS, details.trust);
    read.pod = read_pod(details.pod.unwrap_or_default(), at.field("pod"), faults)?;
    read.preemption_cost = read_cost(details.preemption_cost, at.field("preemption_cost"), faults)?;
    read.io = read_disk_io(details.io.as_ref());
    if let Err(fault) = read.io.check() {
        faults.add(at.field("io"), fault);
        return None;
    }
    if let Some(group) = details.node_group {
        if !mete_model::text::is_word(&group.name, 63) || group.size == 0 {
            faults.add(
                at.field("node_group"),
                "needs a size, and a name that is a word of at most 63 bytes",
            );
            return None;
        }
        read.node_group = Some(NodeGroup::new(group.name, group.size));
    }
    Some(read)
}

fn write_task_details(details: TaskDetails) -> wire::TaskDetails {
    wire::TaskDetails {
        // It has moved into the command.
        exec: None,
        umask: details.umask,
        io: write_disk_io(&details.io),
        accounting_user: details.accounting_user,
        node_overhead: details.node_overhead,
        adopted: details.adopted,
        trust: number_in(&TRUSTS, details.trust),
        pod: (details.pod != PodDetails::default()).then(|| write_pod(details.pod)),
        preemption_cost: details.preemption_cost.as_ref().map(write_cost),
        node_group: details.node_group.map(|it| wire::NodeGroup {
            name: it.name,
            size: it.size,
        }),
    }
}

fn read_exec(exec: wire::TaskExec, at: At<'_>, faults: &mut Faults) -> Option<Exec> {
    let mut names = exec.script.iter().chain(&exec.files).map(|file| &file.name);
    if let Some(name) = names.find(|name| !TaskFile::is_valid_name(name)) {
        faults.add(at, format_args!("'{name:.40}' is not a file name"));
        return None;
    }
    let file = |file: wire::TaskFile| TaskFile::new(file.name, file.text);
    let mut read = Exec::default();
    read.mete = exec.mete;
    read.script = exec.script.map(file);
    read.files = exec.files.into_iter().map(file).collect();
    read.paths = exec.paths;
    read.slurm = exec.slurm;
    read.redirect = Redirect::new(exec.redirect_stdout, exec.redirect_stderr, exec.append);
    Some(read)
}

fn read_pod(pod: wire::PodDetails, at: At<'_>, faults: &mut Faults) -> Option<PodDetails> {
    let mut read = PodDetails::default();
    (read.name, read.namespace, read.uid) = (pod.name, pod.namespace, pod.uid);
    read.dns = value_in(&DNS_POLICIES, pod.dns);
    if read.dns.is_none() && pod.dns != 0 {
        faults.add(at.field("dns"), "the policy is not known to this release");
        return None;
    }
    if pod
        .annotations
        .keys()
        .any(|key| !PodDetails::ANNOTATIONS.contains(&key.as_str()))
    {
        let allowed = PodDetails::ANNOTATIONS.join(" and ");
        faults.add(
            at.field("annotations"),
            format_args!("only {allowed} are allowed"),
        );
        return None;
    }
    read.annotations = pod.annotations;
    for (id, device) in pod.devices {
        let id = id
            .parse()
            .map_err(|bad| faults.add(at.field("devices"), bad));
        read.devices.insert(
            id.ok()?,
            ClaimedDevice::new(device.claim, device.request, device.name),
        );
    }
    let is_long = |it: &wire::KubeletGpus| {
        let shared = it.shared.keys().chain(it.shared.values());
        let mut names = shared
            .chain(&it.admin_claims)
            .chain([&it.resource, &it.product]);
        names.clone().count() > 1024 || names.any(|name| name.len() > 128)
    };
    if pod.gpus.len() > 64 || pod.gpus.iter().any(is_long) {
        faults.add(
            at.field("gpus"),
            "at most 64 are allowed, each with up to 1024 names of up to 128 bytes",
        );
        return None;
    }
    for kind in pod.gpus {
        let mut gpus = KubeletGpus::default();
        (gpus.resource, gpus.product) = (kind.resource, kind.product);
        (gpus.count, gpus.slices) = (kind.count, kind.slices);
        (gpus.is_enforced, gpus.keeps_class) = (kind.is_enforced, kind.keeps_class);
        (gpus.shared, gpus.admin_claims) = (kind.shared, kind.admin_claims);
        read.gpus.push(gpus);
    }
    Some(read)
}

fn write_pod(pod: PodDetails) -> wire::PodDetails {
    let device = |it: ClaimedDevice| wire::ClaimedDevice {
        claim: it.claim,
        request: it.request,
        name: it.name,
    };
    let gpus = |it: KubeletGpus| wire::KubeletGpus {
        resource: it.resource,
        product: it.product,
        count: it.count,
        slices: it.slices,
        is_enforced: it.is_enforced,
        keeps_class: it.keeps_class,
        shared: it.shared,
        admin_claims: it.admin_claims,
    };
    let devices = pod.devices.into_iter();
    wire::PodDetails {
        gpus: pod.gpus.into_iter().map(gpus).collect(),
        name: pod.name,
        namespace: pod.namespace,
        uid: pod.uid,
        dns: number_in(&DNS_POLICIES, pod.dns),
        annotations: pod.annotations,
        devices: devices
            .map(|(id, it)| (id.to_string(), device(it)))
            .collect(),
    }
}

/// [`read_status`] with the details.
pub fn read_extended_status(
    status: wire::Status,
    at: At<'_>,
    faults: &mut Faults,
) -> Option<(FrameworkId, ExtendedStatus)> {
    let details = read_status_details(status.details.as_deref());
    let (framework, base) = read_status(status, at, faults)?;
    Some((framework, ExtendedStatus { base, details }))
}

/// [`write_status`] with the details.
#[must_use]
pub fn write_extended_status(
    framework: FrameworkId,
    status: &ExtendedStatus,
    agent: String,
) -> wire::Status {
    wire::Status {
        details: write_status_details(&status.details),
        ..write_status(framework, status, agent)
    }
}

/// Reads a status's details. They only inform, so unknown values read as unset.
#[must_use]
pub fn read_status_details(details: Option<&wire::StatusDetails>) -> StatusDetails {
    let mut read = StatusDetails::default();
    if let Some(details) = details {
        read.exec_failure = read_exec_failure(details.exec_failure);
        read.steps = details.steps.as_ref().map(|it| Box::new(read_steps(it)));
        read.suspension = details
            .suspension
            .as_ref()
            .map(|it| Box::new(read_suspension(it)));
        read.stalls = details.stalls.map(|it| Box::new(read_stalls(it)));
        read.gpu_usage = details.gpu_usage.map(|it| {
            let memory = (it.peak_memory_mib, it.mean_memory_mib);
            Box::new(GpuUsage::new(
                it.peak_percent.zip(it.mean_percent),
                memory,
                it.capacity_mib,
            ))
        });
    }
    read
}

/// Reads a status's details, also if they passed through a release that keeps only the message.
#[must_use]
pub fn complete_status_details(
    details: Option<&wire::StatusDetails>,
    reason: &str,
    message: &str,
) -> StatusDetails {
    let reason = (!reason.is_empty()).then(|| reason.parse().ok()).flatten();
    legacy::status::read(read_status_details(details), reason, message)
}

/// Writes a status's details, or `None` for the defaults.
#[must_use]
pub fn write_status_details(details: &StatusDetails) -> Option<Box<wire::StatusDetails>> {
    let written = wire::StatusDetails {
        exec_failure: write_exec_failure(details.exec_failure),
        steps: details.steps.as_deref().map(write_steps),
        suspension: details.suspension.as_deref().map(write_suspension),
        stalls: details.stalls.as_deref().copied().map(write_stalls),
        gpu_usage: details.gpu_usage.as_ref().map(|it| wire::GpuUsage {
            peak_percent: it.percent.unzip().0,
            mean_percent: it.percent.unzip().1,
            peak_memory_mib: it.memory_mib.0,
            mean_memory_mib: it.memory_mib.1,
            capacity_mib: it.capacity_mib,
        }),
    };
    (written != wire::StatusDetails::default()).then(|| Box::new(written))
}

/// `None` if it is unset or unknown.
#[must_use]
pub fn read_exec_failure(failure: i32) -> Option<ExecFailure> {
    value_in(&EXEC_FAILURES, failure)
}

/// The inverse of [`read_exec_failure`].
#[must_use]
pub fn write_exec_failure(failure: Option<ExecFailure>) -> i32 {
    number_in(&EXEC_FAILURES, failure)
}

pub(super) fn value_in<T: Copy>(table: &[(T, i32)], number: i32) -> Option<T> {
    Some(table.iter().find(|row| row.1 == number)?.0)
}

pub(super) fn number_in<T: Copy + Eq>(table: &[(T, i32)], value: Option<T>) -> i32 {
    table
        .iter()
        .find(|row| Some(row.0) == value)
        .map_or(0, |row| row.1)
}
