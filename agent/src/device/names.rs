//! Maps plugin resources and device ids to mete's classes and device ids.
//!
//! A device id is `VENDOR/NAME/ID`, so two plugins may use the same ids. The default class is
//! `NAME/VENDOR`, so a request for a `gpu` matches any vendor's.

use std::collections::BTreeMap;

use mete_model::text::{BadText, is_word};
use mete_model::{ClassPath, DeviceId};

use super::gpu::without_replica;

/// Maps plugin resources to device classes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Classes(BTreeMap<String, ClassPath>);

impl Classes {
    /// With classes of their own for some resources.
    #[must_use]
    pub fn new(chosen: BTreeMap<String, ClassPath>) -> Self {
        Self(chosen)
    }

    /// The class of a resource.
    ///
    /// # Errors
    /// The resource name is invalid, or yields no valid class and has none configured.
    pub fn of(&self, resource: &str) -> Result<ClassPath, BadText> {
        check_resource(resource)?;
        if let Some(class) = self.0.get(resource) {
            return Ok(class.clone());
        }
        let (vendor, name) = resource.split_once('/').unwrap_or_default();
        ClassPath::new(&format!("{name}/{vendor}"))
    }
}

/// Checks the name of a resource.
///
/// # Errors
/// The name and the rule.
pub fn check_resource(resource: &str) -> Result<(), BadText> {
    let good = |(vendor, name)| is_word(vendor, 253) && is_word(name, 63);
    if resource.split_once('/').is_some_and(good) {
        return Ok(());
    }
    let rule = "VENDOR/NAME, each of letters, digits, '-', '_' and '.'";
    Err(BadText::new("device resource", resource, rule))
}

/// The name of a plugin's device on this node.
///
/// # Errors
/// It is too long with its resource, or has white space.
pub(super) fn device_id(resource: &str, id: &str) -> Result<DeviceId, BadText> {
    DeviceId::new(&format!("{resource}/{id}"))
}

/// Whether two ids are equal, or name a GPU and one of its time slices.
pub(super) fn overlap(one: &DeviceId, other: &DeviceId) -> bool {
    let (one, other) = (one.as_str(), other.as_str());
    one == other || without_replica(one) == other || one == without_replica(other)
}

/// The resource of a device and its plugin's name for it; `None` for one of the configuration.
#[must_use]
pub fn of_plugin(id: &DeviceId) -> Option<(&str, &str)> {
    let text = id.as_str();
    let (vendor, _) = text.split_once('/')?;
    let rest = text.get(vendor.len() + 1..)?;
    let (name, _) = rest.split_once('/')?;
    let length = vendor.len() + 1 + name.len();
    let (resource, id) = (text.get(..length)?, text.get(length + 1..)?);
    check_resource(resource).ok().map(|()| (resource, id))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn class_is_derived_unless_configured() {
        let gpu = ClassPath::new("gpu/a100").expect("a class");
        let classes = Classes::new([("nvidia.com/gpu".to_owned(), gpu)].into());
        let of = |resource| classes.of(resource).map(|class| class.to_string());
        assert_eq!(of("nvidia.com/gpu").as_deref(), Ok("gpu/a100"));
        assert_eq!(of("amd.com/gpu").as_deref(), Ok("gpu/amd.com"));
        for bad in ["gpu", "/gpu", "a/", "a/b/c", "a b/c"] {
            assert!(of(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn device_id_names_its_plugin() {
        for (resource, id) in [("a.com/gpu", "0"), ("a.com/net", "eth0/vf3")] {
            let name = device_id(resource, id).expect("a device");
            assert_eq!(of_plugin(&name), Some((resource, id)));
        }
        for own in ["GPU-7f3a", "rack/3"] {
            assert_eq!(
                of_plugin(&DeviceId::new(own).expect("an id")),
                None,
                "{own}"
            );
        }
    }
}
