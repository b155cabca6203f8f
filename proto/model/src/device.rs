//! Devices by stable id, their classes as a tree, and shares of one device.

use std::collections::BTreeMap;
use std::fmt;
use std::str::FromStr;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::ids::text_ids;
use crate::ports::{ANY_KIND, FIXED_KIND};
use crate::text::{BadText, is_printable, is_word};

/// Thousandths of one whole device.
pub const WHOLE: u32 = 1000;

/// The class of a GPU whose driver has never described it. Such a device is always unhealthy.
pub const UNKNOWN_GPU: &str = "gpu/unknown";

/// The id of a GPU that a kubelet gives out by itself starts with this. Only pods can use it.
pub const POD_ONLY_PREFIX: &str = "kubelet:";

text_ids! {
    /// A device's stable name on its agent: a uuid or serial, never a device number.
    DeviceId "device id" |text| is_printable(text, 128),
        "1 to 128 bytes without white space";
    /// A class of devices as a path, for example `gpu/a100`; a device counts in every ancestor.
    ClassPath "device class" is_class_path,
        "1 to 4 segments joined by '/', each of letters, digits, '-', '_' and '.'";
}

impl DeviceId {
    /// Whether it starts with [`POD_ONLY_PREFIX`].
    #[must_use]
    pub fn is_pod_only(&self) -> bool {
        self.as_str().starts_with(POD_ONLY_PREFIX)
    }
}

fn is_class_path(text: &str) -> bool {
    text.split('/').count() <= 4 && text.split('/').all(|word| is_word(word, 63))
}

impl ClassPath {
    /// Names a fixed port, or any ports, in a shortage.
    pub(crate) fn of_ports(fixed: Option<u16>) -> Self {
        Self(
            fixed
                .map_or(ANY_KIND.to_owned(), |port| format!("{FIXED_KIND}{port}"))
                .into(),
        )
    }

    /// Whether it is `gpu`, or a model of it.
    #[must_use]
    pub fn is_gpu(&self) -> bool {
        self.as_str() == "gpu" || self.as_str().starts_with("gpu/")
    }

    /// Whether this class is `other` or lies below it.
    #[must_use]
    pub fn is_within(&self, other: &Self) -> bool {
        self.0
            .strip_prefix(other.as_str())
            .is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
    }
}

/// A part of one device, or all of it.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct DeviceShare {
    /// The device.
    pub id: DeviceId,
    /// The device's class, so that a share can be charged without looking up the agent.
    pub class: ClassPath,
    /// Thousandths, 1 to 1000.
    pub milli: u32,
}

impl DeviceShare {
    /// Stands for a port in a shortage.
    pub(crate) fn of_port(port: u16) -> Self {
        Self {
            id: DeviceId(port.to_string().into()),
            class: ClassPath::of_ports(None),
            milli: 0,
        }
    }

    /// Whether it is an NVIDIA MIG instance, which has no links to other GPUs.
    #[must_use]
    pub fn is_mig_instance(&self) -> bool {
        self.id.as_str().split('/').any(|it| it.starts_with("MIG-"))
    }
}

/// A device as its agent describes it.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Device {
    /// Its stable name.
    pub id: DeviceId,
    /// Its class.
    pub class: ClassPath,
    /// Its attributes, such as `memory_mib`.
    pub attributes: BTreeMap<String, String>,
    /// An unhealthy device is never offered.
    pub healthy: bool,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn class_is_within_its_ancestors() {
        let class = |text| ClassPath::new(text).expect("a class");
        assert!(class("gpu/a100").is_within(&class("gpu")));
        assert!(class("gpu").is_within(&class("gpu")));
        assert!(!class("gpu2").is_within(&class("gpu")));
        assert!(!class("gpu").is_within(&class("gpu/a100")));
    }
}
