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
use super::pinning::{OwnCores, layout, own_cores};
use super::quantity::{milli, whole};

pub(super) const CPU: &str = "cpu";
const MEMORY: &str = "memory";
const DISK: &str = "ephemeral-storage";
const PAGES: &str = "hugepages-";

/// Amounts by resource: CPU in thousandths, all else in whole ones.
pub(super) type Amounts = BTreeMap<String, u64>;

/// A pod's quality-of-service class.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Qos {
    /// CPU and memory requests equal their limits.
    Guaranteed,
    /// Something in between.
    Burstable,
    /// No CPU or memory requests or limits.
    BestEffort,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Of {
    /// A missing request defaults to the limit.
    Requests,
    Limits,
}

type Quantities = BTreeMap<String, Quantity>;

fn amounts(resources: Option<&ResourceRequirements>, of: Of) -> Amounts {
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
        Of::Limits => limits,
        Of::Requests => {
            let mut requests = limits;
            requests.extend(read(&resources.requests));
            requests
        }
    }
}

/// What one container asks for, or may use at the most.
pub(super) fn of_container(container: &Container, of: Of) -> Amounts {
    amounts(container.resources.as_ref(), of)
}

fn add(sum: &mut Amounts, more: &Amounts) {
    for (name, amount) in more {
        let entry = sum.entry(name.clone()).or_default();
        *entry = entry.saturating_add(*amount);
    }
}

fn raise(most: &mut Amounts, other: &Amounts) {
    for (name, amount) in other {
        let entry = most.entry(name.clone()).or_default();
        *entry = (*entry).max(*amount);
    }
}

/// Whether an init container is a sidecar.
pub(super) fn is_sidecar(container: &Container) -> bool {
    container.restart_policy.as_deref() == Some("Always")
}

/// The pod's total: the sum of its containers, or an init container's peak if that is higher.
pub(super) fn of_pod(spec: &PodSpec, of: Of) -> Amounts {
    let mut all = Amounts::new();
    for container in &spec.containers {
        add(&mut all, &of_container(container, of));
    }
    let (mut beside, mut most) = (Amounts::new(), Amounts::new());
    for step in spec.init_containers.iter().flatten() {
        let own = of_container(step, of);
        if is_sidecar(step) {
            add(&mut beside, &own);
            add(&mut all, &own);
            raise(&mut most, &beside);
        } else {
            let mut during = beside.clone();
            add(&mut during, &own);
            raise(&mut most, &during);
        }
    }
    raise(&mut all, &most);
    // What is said of the pod as a whole stands above its containers.
    all.extend(amounts(spec.resources.as_ref(), of));
    let overhead = ResourceRequirements {
        requests: spec.overhead.clone(),
        ..ResourceRequirements::default()
    };
    let overhead = amounts(Some(&overhead), Of::Requests);
    let counts = |name: &String| of == Of::Requests || all.contains_key(name);
    let overhead = overhead
        .into_iter()
        .filter(|(name, _)| counts(name))
        .collect();
    add(&mut all, &overhead);
    all
}

/// A pod's requests by resource name.
pub(crate) fn requests_of(spec: &PodSpec) -> BTreeMap<String, u64> {
    of_pod(spec, Of::Requests)
}

/// A pod's QoS class, from its status or else computed from its spec.
#[must_use]
pub fn qos_of(pod: &Pod) -> Qos {
    let told = pod
        .status
        .as_ref()
        .and_then(|status| status.qos_class.as_deref());
    match told {
        Some("Guaranteed") => return Qos::Guaranteed,
        Some("Burstable") => return Qos::Burstable,
        Some("BestEffort") => return Qos::BestEffort,
        Some(_) | None => {}
    }
    let Some(spec) = &pod.spec else {
        return Qos::BestEffort;
    };
    let parts = all_containers(spec).map(|container| container.resources.as_ref());
    let whole = spec.resources.as_ref();
    let all: Vec<_> = match whole {
        Some(_) => vec![whole],
        None => parts.collect(),
    };
    let of = |resources: Option<&ResourceRequirements>, of| {
        let counted = amounts(resources, of).into_iter();
        let counted =
            counted.filter(|(name, amount)| [CPU, MEMORY].contains(&&**name) && *amount > 0);
        counted.collect::<Amounts>()
    };
    if all.iter().all(|one| of(*one, Of::Requests).is_empty()) {
        return Qos::BestEffort;
    }
    let is_exact = |one: &Option<&ResourceRequirements>| {
        let limits = of(*one, Of::Limits);
        limits.len() == 2 && of(*one, Of::Requests) == limits
    };
    if all.iter().all(is_exact) {
        Qos::Guaranteed
    } else {
        Qos::Burstable
    }
}

/// The long-running containers: main containers, then sidecars.
pub(super) fn lasting(spec: &PodSpec) -> impl Iterator<Item = &Container> {
    let steps = spec.init_containers.iter().flatten();
    spec.containers
        .iter()
        .chain(steps.filter(|step| is_sidecar(step)))
}

/// The cores and the shared CPU of a pod whose containers run.
fn cpus(spec: &PodSpec, own: &OwnCores) -> (u32, MilliCpu) {
    if own.is_empty() {
        return (
            0,
            MilliCpu(of_pod(spec, Of::Requests).remove(CPU).unwrap_or(0)),
        );
    }
    let others = lasting(spec).filter(|container| !own.contains_key(&container.name));
    // Even those that ask for nothing have to run somewhere.
    let others = others.map(|other| {
        of_container(other, Of::Requests)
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
    let mut shape = shape_with(spec, &own_cores(pod, spec)?)?;
    shape.layout = layout(pod, shape.cores > 0)?;
    if shape.cores > 0 {
        // A step before the containers runs on all cores, and may need more than they do.
        let most = of_pod(spec, Of::Requests).remove(CPU).unwrap_or(0);
        let most = most.saturating_sub(shape.cpu.0).div_ceil(1000);
        shape.cores = shape.cores.max(u32::try_from(most).unwrap_or(u32::MAX));
    }
    Ok(shape)
}

/// A pod's shape, given which containers have exclusive cores.
pub(super) fn shape_with(spec: &PodSpec, own: &OwnCores) -> Result<Shape, Obstacle> {
    let asked = of_pod(spec, Of::Requests);
    let amount = |name: &str| asked.get(name).copied().unwrap_or(0);
    let (cores, cpu) = cpus(spec, own);
    let mut shape = Shape {
        cpu,
        memory: Bytes(amount(MEMORY)),
        disk: Bytes(amount(DISK)),
        cores,
        ..Shape::default()
    };

    shape.devices = devices_of(&asked)?;
    shape.pages = pages_of(&asked);
    if shape.is_zero() {
        // A claim has to ask for something; this is less than anybody would miss.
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

/// The user of all containers, if it is one.
pub(super) fn own_user(pod: &Pod) -> Option<i64> {
    let spec = pod.spec.as_ref()?;
    let whole = spec
        .security_context
        .as_ref()
        .and_then(|whole| whole.run_as_user);
    let mut users = all_containers(spec).map(|container| {
        let own = container.security_context.as_ref();
        own.and_then(|own| own.run_as_user).or(whole)
    });
    let first = users.next()??;
    users.all(|user| user == Some(first)).then_some(first)
}
