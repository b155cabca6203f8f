//! Maps between Kubernetes extended resource names and mete device classes.

use mete_proto::kubelet::devices::DOMAIN;
pub(crate) use mete_proto::kubelet::devices::resource_of;
use mete_sdk::model::ClassPath;

/// The device class of a resource name.
pub(crate) fn class_of(resource: &str) -> Result<ClassPath, String> {
    let class = match resource.split_once('/') {
        Some((DOMAIN, class)) => class.replace('.', "/"),
        Some((vendor, name)) => format!("{name}/{vendor}"),
        None => return Err(format!("no node has {resource}")),
    };
    ClassPath::new(&class).map_err(|error| format!("no node has {resource}: {error}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn resource_names_round_trip() {
        for (class, resource) in [
            ("gpu/nvidia.example", "nvidia.example/gpu"),
            ("fpga/large", "mete/fpga.large"),
            ("gpu", "mete/gpu"),
        ] {
            let class = ClassPath::new(class).expect("a class");
            assert_eq!(resource_of(&class), resource);
            assert_eq!(class_of(resource), Ok(class));
        }
        assert!(class_of("teapots").is_err() && class_of("a.example/B C").is_err());
    }
}
