//! The GPUs that a kubelet gives out: their description on the wire, and who may have them.

use mete_model::constraints::{Constraints, POD_ONLY};
use mete_model::task::KubeletGpus;
use mete_model::{DeviceShare, GroupSize, MilliCpu, Resources, Size, TaskSpec};
use mete_proto::convert::{At, read_spec, whole, write_spec};

fn holding(ids: &[&str]) -> Resources {
    let share = |id: &&str| DeviceShare {
        id: id.parse().expect("an id"),
        class: "gpu".parse().expect("a class"),
        milli: 1000,
    };
    Resources {
        cpu: MilliCpu(1),
        devices: ids.iter().map(share).collect(),
        ..Resources::default()
    }
}

#[test]
fn description_is_kept_and_bounded() {
    let mut gpus = KubeletGpus::default();
    (gpus.resource, gpus.product) = ("nvidia.com/gpu".into(), "T4".into());
    (gpus.count, gpus.slices, gpus.is_enforced) = (8, 4, true);
    gpus.shared = [("gpu-0".into(), "GPU-a".into())].into();
    gpus.admin_claims = vec!["uid".into()];
    let read = |count| {
        let mut spec = TaskSpec::default();
        spec.pod.gpus = vec![gpus.clone(); count];
        let read = whole(|faults| read_spec(write_spec(&spec), At::root("spec"), faults));
        read.ok().map(|it| it.pod.gpus)
    };
    assert_eq!(read(1), Some(vec![gpus.clone()]));
    assert_eq!(read(65), None);
}

#[test]
fn needs_its_own_toleration() {
    let free = holding(&["GPU-a", "kubelet:0"]);
    let usable = |taint: &str| {
        let tolerates = vec![taint.parse().expect("a toleration")];
        Constraints {
            tolerates,
            ..Constraints::default()
        }
        .suitable(&mete_model::Shape::default(), &free, &[])
        .devices
        .len()
    };
    assert_eq!(["other", "*", POD_ONLY].map(usable), [1, 1, 2]);
}

#[test]
fn resize_changes_no_other_device() {
    let grant = holding(&["GPU-a", "kubelet:0"]);
    let size = |ids| Size {
        resources: holding(ids),
        ..Size::default()
    };
    let moved = size(&["GPU-a", "kubelet:1"]);
    assert_eq!(moved.fault(&grant, &GroupSize::default()), None);
    assert_eq!(
        moved.growth(&grant).devices,
        holding(&["kubelet:1"]).devices
    );
    assert!(
        size(&["GPU-b", "kubelet:0"])
            .fault(&grant, &GroupSize::default())
            .is_some()
    );
}
