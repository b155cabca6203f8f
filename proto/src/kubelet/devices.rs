//! How devices are named towards Kubernetes.

use mete_model::ClassPath;

/// The DRA driver of the agents' devices.
pub const DRIVER: &str = "devices.mete";

/// The domain of extended resources that no plugin has named: `mete/gpu.a100` is `gpu/a100`.
pub const DOMAIN: &str = "mete";

/// The attribute of a device that a pod holds without a grant. Its value is the pod's UID.
pub const HOLDER: &str = "held_by_pod";

/// The attribute with the extended resource, or the DRA driver, by which pods get a device.
pub const RESOURCE: &str = "resource";

/// The attribute with a shared GPU's name in its vendor's DRA driver.
pub const DRA_NAME: &str = "dra_name";

/// The attribute with the number of a GPU's time slices.
pub const SLICES: &str = "slices";

/// The attribute with a GPU's product name.
pub const PRODUCT: &str = "product";

/// In place of `gpu`, the class of a kubelet's GPUs while quota is not enforced for them.
pub const UNENFORCED: &str = "kubelet-gpu";

/// The extended resource by which pods request devices of a class.
#[must_use]
pub fn resource_of(class: &ClassPath) -> String {
    match class.as_str().split_once('/') {
        // A device plugin's `vendor.example/name` is the class `name/vendor.example`.
        Some((name, vendor)) if vendor.contains('.') && !vendor.contains('/') => {
            format!("{vendor}/{name}")
        }
        Some(_) | None => format!("{DOMAIN}/{}", class.as_str().replace('/', ".")),
    }
}
