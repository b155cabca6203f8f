//! Converts the pod of a task.

use mete_model::task::{ClaimedDevice, DnsPolicy, KubeletGpus, PodDetails};

use super::faults::{At, Faults};
use super::status_details::{number_in, value_in};
use crate::types::v1 as wire;

const DNS_POLICIES: [(DnsPolicy, i32); 2] = [
    (DnsPolicy::Cluster, wire::DnsPolicy::Cluster as i32),
    (DnsPolicy::Node, wire::DnsPolicy::Node as i32),
];

pub(super) fn read_pod(
    pod: wire::PodDetails,
    at: At<'_>,
    faults: &mut Faults,
) -> Option<PodDetails> {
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

pub(super) fn write_pod(pod: PodDetails) -> wire::PodDetails {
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
