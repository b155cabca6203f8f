//! Assigns a group's granted devices to its containers.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use super::{Container, ContainerGroup, Restart};
use crate::{DeviceShare, DeviceWant};

type Assignments<'a> = BTreeMap<&'a str, Vec<DeviceShare>>;

impl ContainerGroup {
    /// The devices of each container, by name: its own plus those that no container asked for.
    /// Concurrent containers get different ones if enough were granted. The result is
    /// deterministic.
    #[must_use]
    pub fn divide_devices(&self, granted: &[DeviceShare]) -> BTreeMap<&str, Vec<DeviceShare>> {
        let mut all = Assignments::new();
        assign(self.lasting(), granted, Vec::new(), &mut all);
        // An init container ends before the main containers start, but overlaps with sidecars.
        let (sidecars, steps): (Vec<_>, Vec<_>) = self
            .init
            .iter()
            .partition(|it| it.restart == Restart::Always);
        let busy: Vec<DeviceShare> = sidecars
            .iter()
            .filter_map(|it| all.get(&*it.name))
            .flatten()
            .cloned()
            .collect();
        for step in steps {
            assign([step], granted, busy.clone(), &mut all);
        }
        let mut common = granted.to_vec();
        common.retain(|device| all.values().all(|own| !own.contains(device)));
        for container in self.all() {
            all.entry(&container.name)
                .or_default()
                .extend_from_slice(&common);
        }
        all
    }
}

fn assign<'a>(
    containers: impl IntoIterator<Item = &'a Container>,
    granted: &[DeviceShare],
    mut busy: Vec<DeviceShare>,
    all: &mut Assignments<'a>,
) {
    let wants = |it: &'a Container| it.devices.iter().map(|want| (&*it.name, want));
    let mut wants: Vec<(&str, &DeviceWant)> = containers.into_iter().flat_map(wants).collect();
    // Serve specific classes before their ancestors.
    wants.sort_by_key(|(_, want)| Reverse(want.class.as_str().len()));
    for (name, want) in wants {
        let mut own = granted.to_vec();
        own.retain(|device| device.class.is_within(&want.class));
        own.sort_by_key(|device| busy.contains(device));
        own.truncate(usize::try_from(want.count).unwrap_or(usize::MAX));
        busy.extend_from_slice(&own);
        all.entry(name).or_default().extend(own);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::device::WHOLE;
    use crate::{ClassPath, DeviceId};

    #[test]
    fn concurrent_containers_get_distinct_devices() {
        let class = |text| ClassPath::new(text).expect("a class");
        let one = |name: &str, of, count| Container {
            name: name.to_owned(),
            devices: vec![DeviceWant {
                class: class(of),
                count,
                milli: WHOLE,
            }],
            ..Container::default()
        };
        let group = ContainerGroup {
            init: vec![one("step", "gpu", 3)],
            containers: vec![
                one("any", "gpu", 1),
                one("kind", "gpu/large", 1),
                one("none", "fpga", 1),
            ],
            ..ContainerGroup::default()
        };
        let granted = [("a", "gpu/large"), ("b", "gpu"), ("c", "gpu"), ("n", "nic")];
        let granted = granted.map(|(id, of)| DeviceShare {
            id: DeviceId::new(id).expect("an id"),
            class: class(of),
            milli: WHOLE,
        });
        let ids = |own: Vec<DeviceShare>| own.iter().map(|it| it.id.as_str()).collect();
        let all: Vec<String> = group
            .divide_devices(&granted)
            .into_values()
            .map(ids)
            .collect();
        assert_eq!(all, ["bn", "an", "n", "abcn"]);
    }
}
