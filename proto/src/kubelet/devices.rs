//! How devices are named towards Kubernetes.

use mete_model::ClassPath;

/// The DRA driver of the agents' devices.
pub const DRIVER: &str = "devices.mete";

/// The domain of extended resources that no plugin has named: `mete/gpu.a100` is `gpu/a100`.
pub const DOMAIN: &str = "mete";

/// The attribute of a device that a pod holds without a grant. Its value is the pod's UID.
pub const HOLDER: &str = "held_by_pod";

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
