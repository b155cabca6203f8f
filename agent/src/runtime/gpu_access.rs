//! The groups that open a task's GPUs, and the variables through which CUDA and ROCm select them.
//!
//! Both libraries number only the GPUs that they can open. Numbers are preferred over UUIDs, which
//! many programs fail to parse.

use std::collections::{BTreeMap, BTreeSet};
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use serde::{Deserialize, Serialize};

/// Tells NVIDIA's container runtime which GPUs to add to a container.
pub(crate) const NVIDIA_VISIBLE_DEVICES: &str = "NVIDIA_VISIBLE_DEVICES";
/// The value with which that runtime adds nothing.
pub(crate) const NO_GPUS: &str = "void";

/// A GPU vendor.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Vendor {
    /// NVIDIA.
    #[default]
    Nvidia,
    /// AMD.
    Amd,
}

/// What keeps a task from the GPUs of others.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum GpuIsolation {
    /// Only the variables.
    None,
    /// Their nodes are absent from its `/dev`. CUDA, unlike ROCm, creates missing nodes.
    Hidden,
    /// Its device cgroup.
    Enforced,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct GrantedGpu {
    pub(crate) vendor: Vendor,
    /// What selects it among all GPUs of the host, if discovery knows it.
    pub(crate) host_name: Option<String>,
    /// A number would be ambiguous: it is a MIG instance, or shared through MPS.
    pub(crate) needs_name: bool,
}

/// The GPUs of one process task or container.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct GpuAccess {
    pub(crate) granted: Vec<GrantedGpu>,
    /// The vendors whose GPUs this agent offers, and so hides from tasks without a grant.
    pub(crate) managed: BTreeSet<Vendor>,
}

impl GpuAccess {
    pub(crate) fn is_empty(&self) -> bool {
        self.granted.is_empty() && self.managed.is_empty()
    }

    pub(crate) fn variables(&self, isolation: GpuIsolation) -> BTreeMap<String, String> {
        let cuda = self.list(Vendor::Nvidia, isolation == GpuIsolation::Enforced);
        // HIP obeys CUDA's variable too, so an empty one would hide granted AMD GPUs.
        let cuda = cuda.filter(|list| !list.is_empty() || self.granted.is_empty());
        let rocr = self.list(Vendor::Amd, isolation != GpuIsolation::None);
        let uuids = self.list(Vendor::Nvidia, false);
        [
            ("CUDA_VISIBLE_DEVICES", cuda),
            ("ROCR_VISIBLE_DEVICES", rocr),
            (NVIDIA_VISIBLE_DEVICES, uuids.filter(|it| !it.is_empty())),
        ]
        .into_iter()
        .filter_map(|(name, list)| Some((name.to_owned(), list?)))
        .collect()
    }

    fn list(&self, vendor: Vendor, is_isolated: bool) -> Option<String> {
        let own = || self.granted.iter().filter(|gpu| gpu.vendor == vendor);
        let names: Option<Vec<String>> = if is_isolated && !own().any(|gpu| gpu.needs_name) {
            Some((0..own().count()).map(|it| it.to_string()).collect())
        } else {
            own().map(|gpu| gpu.host_name.clone()).collect()
        };
        let names = names.filter(|it| !it.is_empty() || self.managed.contains(&vendor));
        Some(names?.join(","))
    }
}

/// The group, such as `render`, that a user needs to open this node of a GPU.
pub(crate) fn required_group(node: &Path) -> Option<u32> {
    if !has_prefix(node, &["/dev/nvidia", "/dev/kfd", "/dev/dri/"]) {
        return None;
    }
    let found = node.metadata().ok()?;
    (found.gid() != 0 && found.mode() & 0o006 != 0o006).then(|| found.gid())
}

pub(crate) fn has_prefix(path: &Path, prefixes: &[&str]) -> bool {
    let path = path.to_string_lossy();
    prefixes.iter().any(|prefix| path.starts_with(prefix))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn isolated_amd_gpus_are_renumbered() {
        let gpu = |index: &str| GrantedGpu {
            vendor: Vendor::Amd,
            host_name: Some(index.to_owned()),
            needs_name: false,
        };
        let access = GpuAccess {
            granted: vec![gpu("2"), gpu("5")],
            managed: [Vendor::Nvidia, Vendor::Amd].into(),
        };
        for (isolation, list) in [
            (GpuIsolation::None, "2,5"),
            (GpuIsolation::Hidden, "0,1"),
            (GpuIsolation::Enforced, "0,1"),
        ] {
            let expected = [("ROCR_VISIBLE_DEVICES".to_owned(), list.to_owned())];
            assert_eq!(access.variables(isolation), expected.into());
        }
    }
}
