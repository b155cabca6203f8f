//! Sums a pod's requests and limits exactly as the kube-scheduler does, and derives its QoS class
//! and its shape.

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::{Container, Pod, PodSpec, ResourceRequirements};
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;
use mete_sdk::model::device::WHOLE;
use mete_sdk::model::{Bytes, DeviceWant, MilliCpu, Pages, Shape};

use super::Obstacle;
use super::device::class_of;
use super::fields::all_containers;
use super::pinning::{ExclusiveCores, exclusive_cores, layout};
use super::quantity::{milli, whole};

pub(super) const CPU: &str = "cpu";
const MEMORY: &str = "memory";
const DISK: &str = "ephemeral-storage";
const PAGES: &str = "hugepages-";

/// Amounts by resource: CPU in thousandths, all else in whole units.
pub(super) type Amounts = BTreeMap<String, u64>;

/// A pod's quality-of-service class.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Qos {
    /// CPU and memory requests equal their limits.
    Guaranteed,
    /// Neither Guaranteed nor BestEffort.
    Burstable,
    /// No CPU or memory requests or limits.
    BestEffort,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum AmountKind {
    /// A missing request defaults to the limit.
    Requests,
    Limits,
}

type Quantities = BTreeMap<String, Quantity>;

fn amounts(resources: Option<&ResourceRequirements>, of: AmountKind) -> Amounts {
    let Some(resources) = resources else {
        return Amounts::new();
    };
    let read = |list: &Option<Quantities>| -> Amounts {
        let all = list.iter().flatten();
        let amount = |(name, quantity): (&String, &Quantity)| {
            let amount = if name == CPU {
                milli(quantity)
            } else {
                whole(quantity)
            };
            Some((name.clone(), amount?))
        };
        all.filter_map(amount).collect()
    };
    let limits = read(&resources.limits);
    match of {
        AmountKind::Limits => limits,
        AmountKind::Requests => {
            let mut requests = limits;
            requests.extend(read(&resources.requests));
            requests
        }
    }
}

/// A container's requests or limits.
pub(super) fn of_container(container: &Container, of: AmountKind) -> Amounts {
    amounts(container.resources.as_ref(), of)
}

fn add(sum: &mut Amounts, more: &Amounts) {
    for (name, amount) in more {
        let entry = sum.entry(name.clone()).or_default();
        *entry = entry.saturating_add(*amount);
    }
}

fn max_into(peak: &mut Amounts, other: &Amounts) {
    for (name, amount) in other {
        let entry = peak.entry(name.clone()).or_default();
        *entry = (*entry).max(*amount);
    }
}

/// Whether an init container is a sidecar.
pub(super) fn is_sidecar(container: &Container) -> bool {
    container.restart_policy.as_deref() == Some("Always")
}

/// The pod's total: the sum of its containers, or an init container's peak if that is higher.
pub(super) fn of_pod(spec: &PodSpec, of: AmountKind) -> Amounts {
    let mut all = Amounts::new();
    for container in &spec.containers {
        add(&mut all, &of_container(container, of));
    }
    let (mut sidecars, mut peak) = (Amounts::new(), Amounts::new());
    for init_container in spec.init_containers.iter().flatten() {
        let own = of_container(init_container, of);
        if is_sidecar(init_container) {
            add(&mut sidecars, &own);
            add(&mut all, &own);
            max_into(&mut peak, &sidecars);
        } else {
            let mut during = sidecars.clone();
            add(&mut during, &own);
            max_into(&mut peak, &during);
        }
    }
    max_into(&mut all, &peak);
    // Pod-level resources override the containers' sum.
    all.extend(amounts(spec.resources.as_ref(), of));
    let overhead = ResourceRequirements {
        requests: spec.overhead.clone(),
        ..ResourceRequirements::default()
    };
    let overhead = amounts(Some(&overhead), AmountKind::Requests);
    let counts = |name: &String| of == AmountKind::Requests || all.contains_key(name);
    let overhead = overhead
        .into_iter()
        .filter(|(name, _)| counts(name))
        .collect();
    add(&mut all, &overhead);
    all
}

/// A pod's requests by resource name.
pub(crate) fn requests_of(spec: &PodSpec) -> BTreeMap<String, u64> {
    of_pod(spec, AmountKind::Requests)
}

/// A pod's QoS class, from its status or else computed from its spec.
#[must_use]
pub fn qos_of(pod: &Pod) -> Qos {
    let reported = pod
        .status
        .as_ref()
        .and_then(|status| status.qos_class.as_deref());
    match reported {
        Some("Guaranteed") => return Qos::Guaranteed,
        Some("Burstable") => return Qos::Burstable,
        Some("BestEffort") => return Qos::BestEffort,
        Some(_) | None => {}
    }
    let Some(spec) = &pod.spec else {
        return Qos::BestEffort;
    };
    let parts = all_containers(spec).map(|container| container.resources.as_ref());
    let pod_level = spec.resources.as_ref();
    let all: Vec<_> = match pod_level {
        Some(_) => vec![pod_level],
        None => parts.collect(),
    };
    let of = |resources: Option<&ResourceRequirements>, of| {
        let counted = amounts(resources, of).into_iter();
        let counted =
            counted.filter(|(name, amount)| [CPU, MEMORY].contains(&&**name) && *amount > 0);
        counted.collect::<Amounts>()
    };
    if all
        .iter()
        .all(|one| of(*one, AmountKind::Requests).is_empty())
    {
        return Qos::BestEffort;
    }
    let is_exact = |one: &Option<&ResourceRequirements>| {
        let limits = of(*one, AmountKind::Limits);
        limits.len() == 2 && of(*one, AmountKind::Requests) == limits
    };
    if all.iter().all(is_exact) {
        Qos::Guaranteed
    } else {
        Qos::Burstable
    }
}

/// The long-running containers: main containers, then sidecars.
pub(super) fn long_running(spec: &PodSpec) -> impl Iterator<Item = &Container> {
    let init_containers = spec.init_containers.iter().flatten();
    spec.containers
        .iter()
        .chain(init_containers.filter(|init_container| is_sidecar(init_container)))
}

/// A pod's exclusive cores and shared CPU after initialization.
fn cpus(spec: &PodSpec, own: &ExclusiveCores) -> (u32, MilliCpu) {
    if own.is_empty() {
        return (
            0,
            MilliCpu(of_pod(spec, AmountKind::Requests).remove(CPU).unwrap_or(0)),
        );
    }
    let others = long_running(spec).filter(|container| !own.contains_key(&container.name));
    // A container without a request still needs a shared CPU.
    let others = others.map(|other| {
        of_container(other, AmountKind::Requests)
            .remove(CPU)
            .unwrap_or(0)
            .max(1)
    });
    let overhead = spec.overhead.as_ref().and_then(|all| milli(all.get(CPU)?));
    let shared = others.chain(overhead).fold(0, u64::saturating_add);
    (
        own.values().copied().fold(0, u32::saturating_add),
        MilliCpu(shared),
    )
}

/// The shape of a pod's claim. A Guaranteed pod with whole CPUs gets exclusive cores.
///
/// # Errors
/// The first invalid resource or annotation.
pub fn shape_of(pod: &Pod) -> Result<Shape, Obstacle> {
    let Some(spec) = &pod.spec else {
        return Err(Obstacle::new("spec", "is missing"));
    };
    let mut shape = shape_with(spec, &exclusive_cores(pod, spec)?)?;
    shape.layout = layout(pod, shape.cores > 0)?;
    if shape.cores > 0 {
        // An init container runs on all cores, and may need more than the main containers.
        let peak = of_pod(spec, AmountKind::Requests).remove(CPU).unwrap_or(0);
        let peak = peak.saturating_sub(shape.cpu.0).div_ceil(1000);
        shape.cores = shape.cores.max(u32::try_from(peak).unwrap_or(u32::MAX));
    }
    Ok(shape)
}

/// A pod's shape, given which containers have exclusive cores.
pub(super) fn shape_with(spec: &PodSpec, own: &ExclusiveCores) -> Result<Shape, Obstacle> {
    let requests = of_pod(spec, AmountKind::Requests);
    let amount = |name: &str| requests.get(name).copied().unwrap_or(0);
    let (cores, cpu) = cpus(spec, own);
    let mut shape = Shape {
        cpu,
        memory: Bytes(amount(MEMORY)),
        disk: Bytes(amount(DISK)),
        cores,
        ..Shape::default()
    };

    shape.devices = devices_of(&requests)?;
    shape.pages = pages_of(&requests);
    if shape.is_zero() {
        // A claim cannot be empty, so request a negligible amount.
        shape.cpu = MilliCpu(1);
    }
    Ok(shape)
}

/// The devices among these amounts.
pub(super) fn devices_of(amounts: &Amounts) -> Result<Vec<DeviceWant>, Obstacle> {
    let others = amounts
        .iter()
        .filter(|(name, count)| **count > 0 && ![CPU, MEMORY, DISK].contains(&name.as_str()));
    let mut devices = Vec::new();
    for (name, count) in others {
        let missing = |why: String| Obstacle::new("spec.containers[].resources", why);
        if name.starts_with(PAGES) {
            page_size(name).ok_or_else(|| missing(format!("{name} has an invalid page size")))?;
        } else {
            devices.push(DeviceWant {
                class: class_of(name).map_err(missing)?,
                count: u32::try_from(*count).unwrap_or(u32::MAX),
                milli: WHOLE,
            });
        }
    }
    devices.sort();
    Ok(devices)
}

/// The huge pages among these amounts.
pub(super) fn pages_of(amounts: &Amounts) -> Pages {
    let one = |(name, bytes): (&String, &u64)| {
        let size = page_size(name)?;
        Some((Bytes(size), bytes.div_ceil(size)))
    };
    amounts.iter().filter_map(one).collect()
}

fn page_size(resource: &str) -> Option<u64> {
    whole(&Quantity(resource.strip_prefix(PAGES)?.to_owned())).filter(|size| *size > 0)
}

/// The user of all containers, if they have the same one.
pub(super) fn common_user(pod: &Pod) -> Option<i64> {
    let spec = pod.spec.as_ref()?;
    let pod_user = spec
        .security_context
        .as_ref()
        .and_then(|pod_user| pod_user.run_as_user);
    let mut users = all_containers(spec).map(|container| {
        let own = container.security_context.as_ref();
        own.and_then(|own| own.run_as_user).or(pod_user)
    });
    let first = users.next()??;
    users.all(|user| user == Some(first)).then_some(first)
}
