//! [`TaskDetails`] as labels, a variable and [argv](super::argv).
//!
//! Users may write a spec's labels, so the details that grant something are labels of the launch.

use std::collections::BTreeMap;

use super::argv;
use crate::details::{ClaimedDevice, DnsPolicy, ExtendedSpec, PodDetails, TaskDetails, Trust};
use crate::device::DeviceId;
use crate::task::{ADOPTED, NODE_OVERHEAD, USER_LABEL};

type Labels = BTreeMap<String, String>;

/// The launch label for [`TaskDetails::trust`].
pub const TRUST: &str = "mete/trust";

/// The variable for [`TaskDetails::umask`], in octal.
pub const UMASK: &str = "METE_UMASK";

const POD_NAME: &str = "pod";
const POD_NAMESPACE: &str = "namespace";
const POD_UID: &str = "mete/pod-uid";
const POD_DNS: &str = "mete/dns";
const POD_DEVICE_PREFIX: &str = "mete/claim/";

const TRUSTS: [(Trust, &str); 2] = [
    (Trust::NamedUser, "named-user"),
    (Trust::Privileged, "privileged"),
];
const DNS_POLICIES: [(DnsPolicy, &str); 2] =
    [(DnsPolicy::Cluster, "cluster"), (DnsPolicy::Node, "node")];

/// Adds the old forms to these parts of a spec. Scripts are large, so `exec` is moved rather than
/// copied.
pub fn write(
    details: &mut TaskDetails,
    command: &mut Vec<String>,
    environment: &mut BTreeMap<String, String>,
    labels: &mut Labels,
) {
    if !details.exec.is_empty() {
        *command = argv::write(&std::mem::take(&mut details.exec), command);
    }
    environment.extend(details.umask.map(umask_variable));
    labels.extend(spec_labels(details));
}

/// The name and value of [`UMASK`].
#[must_use]
pub fn umask_variable(umask: u32) -> (String, String) {
    (UMASK.to_owned(), format!("{umask:04o}"))
}

/// The labels that [`write()`] adds.
#[must_use]
pub fn spec_labels(details: &TaskDetails) -> Labels {
    let pod = &details.pod;
    let mut labels = present(&[
        (USER_LABEL, details.accounting_user.as_deref()),
        (POD_NAME, pod.name.as_deref()),
        (POD_NAMESPACE, pod.namespace.as_deref()),
        (POD_UID, pod.uid.as_deref()),
        (POD_DNS, name_in(&DNS_POLICIES, pod.dns)),
    ]);
    labels.extend(pod.annotations.clone());
    for (id, device) in &pod.devices {
        let value = format!("{} {} {}", device.claim, device.request, device.name);
        labels.insert(format!("{POD_DEVICE_PREFIX}{id}"), value);
    }
    labels
}

/// The labels to add to each launch.
#[must_use]
pub fn launch_labels(details: &TaskDetails) -> Labels {
    present(&[
        (NODE_OVERHEAD, details.node_overhead.as_deref()),
        (ADOPTED, details.adopted.then_some("")),
        (TRUST, name_in(&TRUSTS, details.trust)),
    ])
}

/// The run's trust, given the labels of its launch.
#[must_use]
pub fn trust(spec: &ExtendedSpec, labels: &Labels) -> Option<Trust> {
    spec.details
        .trust
        .or_else(|| value_in(&TRUSTS, labels.get(TRUST)?))
}

/// Whether the run is overhead of its node, given a test for the labels of its launch.
pub fn is_node_overhead(spec: &ExtendedSpec, has_label: impl Fn(&str) -> bool) -> bool {
    spec.details.node_overhead.is_some() || has_label(NODE_OVERHEAD)
}

/// Whether the run is marked as adopted, given the labels of its launch.
#[must_use]
pub fn is_adopted(spec: &ExtendedSpec, labels: &Labels) -> bool {
    spec.details.adopted || labels.contains_key(ADOPTED)
}

/// The run's [`TaskDetails::accounting_user`].
#[must_use]
pub fn accounting_user(spec: &ExtendedSpec) -> Option<&String> {
    spec.details
        .accounting_user
        .as_ref()
        .or_else(|| spec.labels.get(USER_LABEL))
}

/// The umask in an environment.
#[must_use]
pub fn umask(environment: &BTreeMap<String, String>) -> Option<u32> {
    u32::from_str_radix(environment.get(UMASK)?, 8).ok()
}

/// The run's pod, given the labels of its launch.
#[must_use]
pub fn pod(spec: &ExtendedSpec, labels: &Labels) -> PodDetails {
    if spec.details.pod != PodDetails::default() {
        return spec.details.pod.clone();
    }
    let label = |key| labels.get(key).or_else(|| spec.labels.get(key)).cloned();
    let annotation = |key: &'static str| Some((key.to_owned(), label(key)?));
    PodDetails {
        name: label(POD_NAME),
        namespace: label(POD_NAMESPACE),
        uid: label(POD_UID),
        dns: label(POD_DNS).and_then(|name| value_in(&DNS_POLICIES, &name)),
        annotations: PodDetails::ANNOTATIONS
            .into_iter()
            .filter_map(annotation)
            .collect(),
        devices: spec.labels.iter().filter_map(claimed_device).collect(),
        gpus: Vec::new(),
    }
}

fn claimed_device((key, value): (&String, &String)) -> Option<(DeviceId, ClaimedDevice)> {
    let id = key.strip_prefix(POD_DEVICE_PREFIX)?.parse().ok()?;
    let mut words = value.split(' ').map(str::to_owned);
    Some((
        id,
        ClaimedDevice::new(words.next()?, words.next()?, words.next()?),
    ))
}

fn present(labels: &[(&str, Option<&str>)]) -> Labels {
    let owned = |&(key, value): &(&str, Option<&str>)| Some((key.to_owned(), value?.to_owned()));
    labels.iter().filter_map(owned).collect()
}

fn name_in<T: Copy + Eq>(table: &[(T, &'static str)], value: Option<T>) -> Option<&'static str> {
    Some(table.iter().find(|row| Some(row.0) == value)?.1)
}

fn value_in<T: Copy>(table: &[(T, &str)], name: &str) -> Option<T> {
    Some(table.iter().find(|row| row.1 == name)?.0)
}
