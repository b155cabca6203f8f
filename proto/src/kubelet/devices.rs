//! How devices are named towards Kubernetes, and how a pod's run names its ResourceClaims.

use mete_model::{ClassPath, DeviceId, TaskSpec};

/// The DRA driver of the agents' devices.
pub const DRIVER: &str = "devices.mete";

/// The domain of extended resources that no plugin has named: `mete/gpu.a100` is `gpu/a100`.
pub const DOMAIN: &str = "mete";

/// The attribute of a device that a pod holds without a grant. Its value is the pod's UID.
pub const HOLDER: &str = "held_by_pod";

const CLAIM_LABEL: &str = "mete/claim/";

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

/// A device that the scheduler allocated to a ResourceClaim. Agents cannot read the API server, so
/// the pod's run has a spec label for each.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ClaimedDevice {
    /// The device.
    pub id: DeviceId,
    /// The claim's UID.
    pub claim: String,
    /// The request within the claim.
    pub request: String,
    /// The device's name in its ResourceSlice.
    pub name: String,
}

impl ClaimedDevice {
    /// The key and value of its label.
    #[must_use]
    pub fn label(&self) -> (String, String) {
        let value = format!("{} {} {}", self.claim, self.request, self.name);
        (format!("{CLAIM_LABEL}{}", self.id), value)
    }

    /// The devices in a spec's labels.
    pub fn all(spec: &TaskSpec) -> impl Iterator<Item = Self> {
        spec.labels.iter().filter_map(|(key, value)| {
            let mut words = value.split(' ').map(str::to_owned);
            Some(Self {
                id: key.strip_prefix(CLAIM_LABEL)?.parse().ok()?,
                claim: words.next()?,
                request: words.next()?,
                name: words.next()?,
            })
        })
    }
}
