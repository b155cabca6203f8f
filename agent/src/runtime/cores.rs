//! Divides a run's exclusive cores among its containers.

use std::collections::{BTreeMap, BTreeSet};

use mete_model::{Container, ContainerGroup};

/// Cores by container name. An empty set means the node's shared CPUs.
pub(crate) type Cores = BTreeMap<String, BTreeSet<u32>>;

/// Whether the containers without exclusive cores run on the node's shared CPUs while others are
/// pinned. That is so if the grant has CPU beyond its cores.
pub(crate) fn also_shares(cores: &[u32], cpu_milli: u64, group: &ContainerGroup) -> bool {
    let named = u64::try_from(cores.len()).unwrap_or(u64::MAX);
    let has_own = |container: &Container| container.cores > 0;
    named > 0 && cpu_milli > named.saturating_mul(1000) && group.lasting().any(has_own)
}

/// Gives each container the cores it asks for, preferring those it had `before`. The others get the
/// remaining cores or the shared CPUs. Init containers that are not sidecars get all.
///
/// # Errors
/// The grant has too few cores.
pub(crate) fn divide(
    cores: &[u32],
    cpu_milli: u64,
    group: &ContainerGroup,
    before: &Cores,
) -> Result<Cores, String> {
    let wanted = |container: &Container| usize::try_from(container.cores).unwrap_or(usize::MAX);
    let also_shares = also_shares(cores, cpu_milli, group);
    let sum = group.lasting().map(wanted).fold(0, usize::saturating_add);
    let needs_common = sum > 0 && !also_shares && group.containers.iter().any(|it| it.cores == 0);
    let has = cores.len();
    if sum > has || (needs_common && sum == has) {
        let rest = if needs_common {
            ", plus at least one for the other containers"
        } else {
            ""
        };
        return Err(format!(
            "the containers need {sum} exclusive cores{rest}, but the grant has {has}"
        ));
    }
    let all: BTreeSet<u32> = cores.iter().copied().collect();
    let mut left = all.clone();
    let mut divided = Cores::new();
    for container in group.lasting() {
        let previous = before.get(&container.name).into_iter().flatten().copied();
        let retained = previous
            .filter(|core| left.remove(core))
            .take(wanted(container));
        divided.insert(container.name.clone(), retained.collect());
    }
    for container in group.lasting() {
        let own = divided.entry(container.name.clone()).or_default();
        let missing = wanted(container).saturating_sub(own.len());
        own.extend(std::iter::from_fn(|| left.pop_first()).take(missing));
    }
    let common = if left.is_empty() { &all } else { &left };
    for none in divided
        .values_mut()
        .filter(|own| own.is_empty() && !also_shares)
    {
        none.clone_from(common);
    }
    for step in &group.init {
        divided
            .entry(step.name.clone())
            .or_insert_with(|| all.clone());
    }
    Ok(divided)
}

#[cfg(test)]
mod tests {
    use mete_model::container::Restart;

    use super::*;
    use crate::cpu_list::format_list;

    /// Containers `a`, `b` … that request these numbers of cores.
    fn group(wants: &[u32]) -> ContainerGroup {
        let one = |(name, cores): (char, &u32)| Container {
            name: name.into(),
            cores: *cores,
            ..Container::default()
        };
        ContainerGroup {
            containers: ('a'..).zip(wants).map(one).collect(),
            ..ContainerGroup::default()
        }
    }

    fn formatted(divided: Result<Cores, String>) -> Vec<String> {
        divided.expect("enough").values().map(format_list).collect()
    }

    #[test]
    fn unpinned_containers_get_the_rest() {
        let first =
            |cores: &[u32], cpu, wants: &[u32]| divide(cores, cpu, &group(wants), &Cores::new());
        assert_eq!(formatted(first(&[], 500, &[0, 0])), ["", ""]);
        assert_eq!(formatted(first(&[2, 3], 2000, &[0, 0])), ["2-3", "2-3"]);
        assert_eq!(
            formatted(first(&[2, 3, 4, 5], 4000, &[2, 0, 1])),
            ["2-3", "5", "4"]
        );
        assert_eq!(formatted(first(&[2, 3], 2100, &[2, 0])), ["2-3", ""]);
        assert!(first(&[2, 3], 2000, &[2, 0]).is_err());
        assert!(first(&[2], 1000, &[2]).is_err());
        assert!(first(&[], 1000, &[1]).is_err());
    }

    #[test]
    fn init_gets_all_cores_unlike_sidecar() {
        let mut group = group(&[1, 0, 0]);
        group.init = group.containers.split_off(1);
        group.init[1].restart = Restart::Always;
        assert_eq!(
            formatted(divide(&[2, 3], 2100, &group, &Cores::new())),
            ["2", "2-3", ""]
        );
    }

    #[test]
    fn resize_preserves_cores() {
        let before = divide(&[4, 5], 2000, &group(&[1, 1]), &Cores::new()).expect("enough");
        assert_eq!(
            formatted(divide(&[1, 4, 5], 3000, &group(&[1, 2]), &before)),
            ["4", "1,5"]
        );
    }
}
