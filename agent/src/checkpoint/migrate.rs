//! Converts the runs that earlier releases described with labels, as they are decoded.

use std::sync::Arc;

use mete_model::DeviceId;
use mete_model::task::{ClaimedDevice, DnsPolicy, PodDetails};
use mete_proto::convert::migrate;

use crate::core::StartTask;

pub(super) fn start(mut start: StartTask) -> StartTask {
    migrate::launch(&mut start.spec, &mut start.labels);
    if start.spec.containers.is_some() && start.spec.pod == PodDetails::default() {
        let pod = pod(&start);
        if pod != start.spec.pod {
            Arc::make_mut(&mut start.spec).pod = pod;
        }
    }
    start
}

fn pod(start: &StartTask) -> PodDetails {
    let label = |key: &str| {
        start
            .labels
            .get(key)
            .or_else(|| start.spec.labels.get(key))
            .cloned()
    };
    let annotation = |key: &str| Some((key.to_owned(), label(key)?));
    let mut pod = PodDetails::default();
    (pod.name, pod.namespace) = (label("pod"), label("namespace"));
    pod.uid = label("mete/pod-uid");
    pod.dns = match label("mete/dns").as_deref() {
        Some("cluster") => Some(DnsPolicy::Cluster),
        Some("node") => Some(DnsPolicy::Node),
        Some(_) | None => None,
    };
    pod.annotations = PodDetails::ANNOTATIONS
        .into_iter()
        .filter_map(annotation)
        .collect();
    pod.devices = start
        .spec
        .labels
        .iter()
        .filter_map(claimed_device)
        .collect();
    pod
}

fn claimed_device((key, value): (&String, &String)) -> Option<(DeviceId, ClaimedDevice)> {
    let id = key.strip_prefix("mete/claim/")?.parse().ok()?;
    let mut words = value.split(' ').map(str::to_owned);
    let device = ClaimedDevice::new(words.next()?, words.next()?, words.next()?);
    Some((id, device))
}

#[cfg(test)]
mod tests {
    use mete_model::task::Trust;

    use super::*;
    use crate::task_dir::test_key;

    /// The labels are those of commit 3408d75b.
    #[test]
    fn labels_become_fields() {
        let pairs = |text: &str| {
            let pairs = text.split(',').filter_map(|it| it.split_once('='));
            pairs
                .map(|(key, value)| (key.to_owned(), value.to_owned()))
                .collect()
        };
        let mut old = StartTask::bare(test_key());
        let spec = Arc::make_mut(&mut old.spec);
        spec.containers = Some(Box::default());
        spec.labels = pairs(
            "kubernetes.io/egress-bandwidth=1M,mete/claim/g0=c1 gpu gpu-0,mete/dns=node,\
             mete/pod-uid=1f,namespace=shop,pod=web,mete/trust=privileged",
        );
        assert_eq!(start(old.clone()).spec.trust, None, "users write a spec");
        old.labels = pairs("mete/adopted=,mete/trust=named-user");
        let new = start(old);
        assert_eq!(
            (new.spec.trust, new.spec.adopted),
            (Some(Trust::NamedUser), true)
        );
        assert!(new.labels.is_empty());
        let pod = &new.spec.pod;
        let names = [&pod.namespace, &pod.name, &pod.uid].map(Option::as_deref);
        assert_eq!(names, ["shop", "web", "1f"].map(Some));
        assert_eq!((pod.dns, pod.annotations.len()), (Some(DnsPolicy::Node), 1));
        assert_eq!(pod.devices.values().next().expect("one").name, "gpu-0");
    }
}
