//! Translates a pod's ResourceClaims into demand while it is pending, into device names for its
//! grant, and into the claims that other DRA drivers prepare on the node.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::api::resource::v1::{
    DeviceClass, DeviceRequest, DeviceRequestAllocationResult, ResourceClaim,
};
use kube::runtime::reflector::ObjectRef;
use kube::{Api, ResourceExt as _};
use mete_proto::kubelet::devices::HOLDER;
use mete_sdk::model::device::WHOLE;
use mete_sdk::model::task::ClaimedDevice;
use mete_sdk::model::{ClassPath, Device, DeviceShare, DeviceWant, MilliCpu};
use mete_sdk::node::groups::{ClaimUse, DriverClaim};
use mete_sdk::{Code, Launch, Shape};

use super::slices::device_name;
use super::{CLASS, DRIVER, gpus, results, selectors, users};
use crate::capacity::Chosen;
use crate::config::Mode;
use crate::error::Refusal;
use crate::pod::fields::{all_containers, namespace_and_name, node_of, uid_of};
use crate::pod::{Obstacle, resource_of};
use crate::shared::Shared;
use crate::units::{self, Sources, Unit, translate};

/// Each DeviceClass is an extended resource of this prefix and its name.
const IMPLICIT: &str = "deviceclass.resource.kubernetes.io/";

/// A pod's reference to a ResourceClaim.
#[derive(Debug)]
pub(super) struct PodClaim {
    /// The name in the pod's spec.
    pub(super) alias: String,
    /// The object's name; `None` until it is created.
    pub(super) name: Option<String>,
    pub(super) uses: Vec<ClaimUse>,
}

/// A pod's claims: those in its spec, and the scheduler's claim for its extended resources.
pub(super) fn pod_claims(pod: &Pod) -> Vec<PodClaim> {
    let (mut all, status) = (Vec::new(), pod.status.as_ref());
    let Some(spec) = &pod.spec else { return all };
    for claim in spec.resource_claims.iter().flatten() {
        let generated = status
            .into_iter()
            .flat_map(|it| &it.resource_claim_statuses);
        let generated = generated
            .flatten()
            .find(|generated| generated.name == claim.name);
        let name = match generated.map(|generated| &generated.resource_claim_name) {
            // The ResourceClaim controller decided that no claim is needed.
            Some(None) => continue,
            Some(name) => name,
            None => &claim.resource_claim_name,
        };
        let containers = all_containers(spec);
        let uses = containers.flat_map(|container| {
            let all = container.resources.iter().flat_map(|it| &it.claims);
            let all = all.flatten().filter(|used| used.name == claim.name);
            all.map(|used| ClaimUse {
                container: container.name.clone(),
                request: used.request.clone().unwrap_or_default(),
            })
        });
        all.push(PodClaim {
            alias: claim.name.clone(),
            name: name.clone(),
            uses: uses.collect(),
        });
    }
    if let Some(generated) = status.and_then(|it| it.extended_resource_claim_status.as_ref()) {
        let uses = generated.request_mappings.iter().map(|used| ClaimUse {
            container: used.container_name.clone(),
            request: used.request_name.clone(),
        });
        all.push(PodClaim {
            alias: generated.resource_claim_name.clone(),
            name: Some(generated.resource_claim_name.clone()),
            uses: uses.collect(),
        });
    }
    all
}

/// A pod's ResourceClaim from the cache.
pub(super) fn cached_claim(shared: &Shared, pod: &Pod, name: &str) -> Option<Arc<ResourceClaim>> {
    let name = ObjectRef::new(name).within(namespace_and_name(pod).0);
    shared.dra.get()?.claims.get(&name)
}

/// The device of an agent that the scheduler has chosen.
pub(super) fn device_of(shared: &Shared, result: &DeviceRequestAllocationResult) -> Option<Device> {
    let capacity = shared.capacity.lock();
    let mut devices = capacity.nodes().get(&result.pool)?.agent.devices.iter();
    devices
        .find(|it| device_name(&it.id) == result.device)
        .cloned()
}

/// Whether an extended resource is backed by DRA: a DeviceClass maps to it and no agent has it.
fn is_bridged(shared: &Shared, want: &DeviceWant) -> bool {
    let resource = resource_of(&want.class);
    let classes = shared.dra.get().map(|known| known.classes.state());
    let mut specs = classes.iter().flatten().flat_map(|class| &class.spec);
    resource.starts_with(IMPLICIT)
        || (specs.any(|it| it.extended_resource_name.as_ref() == Some(&resource))
            && !shared.capacity.lock().provides(&want.class))
}

/// A pod's DRA-backed extended resources.
pub(crate) fn bridged(shared: &Shared, pod: &Pod) -> Vec<DeviceWant> {
    let mut wants = shared.shape_of(pod).unwrap_or_default().devices;
    wants.retain(|want| is_bridged(shared, want));
    wants
}

/// The DeviceClass of a DRA-backed extended resource.
fn backing_class(shared: &Shared, want: &DeviceWant) -> Option<Arc<DeviceClass>> {
    let resource = resource_of(&want.class);
    shared.dra.get()?.classes.find(|class| {
        let mapped = class
            .spec
            .as_ref()
            .and_then(|it| it.extended_resource_name.as_ref());
        mapped == Some(&resource) || resource.strip_prefix(IMPLICIT) == Some(&class.name_any())
    })
}

fn device_class(shared: &Shared, name: &str) -> Option<Arc<DeviceClass>> {
    shared.dra.get()?.classes.get(&ObjectRef::new(name))
}

/// The ledger's class for a pending request: the annotated one, or that of its driver's GPUs.
fn ledger_class(shared: &Shared, class: &DeviceClass) -> Option<ClassPath> {
    let annotated = class
        .annotations()
        .get(CLASS)
        .and_then(|it| ClassPath::new(it).ok());
    annotated.or_else(|| {
        Some(
            shared
                .capacity
                .lock()
                .units()
                .get(&gpus::source_of(class)?)?
                .class
                .clone(),
        )
    })
}

fn requests(claim: &ResourceClaim) -> impl Iterator<Item = &DeviceRequest> + Clone {
    let devices = claim.spec.iter().flat_map(|spec| &spec.devices);
    devices.flat_map(|it| &it.requests).flatten()
}

/// Where a pod's GPUs may come from.
pub(crate) fn sources_of(shared: &Shared, pod: &Pod) -> Sources {
    let claims = pod_claims(pod)
        .into_iter()
        .filter_map(|it| cached_claim(shared, pod, &it.name?));
    let mut classes = Vec::from_iter(
        bridged(shared, pod)
            .iter()
            .filter_map(|it| backing_class(shared, it)),
    );
    // An extended resource has no selector.
    let mut selected = classes.is_empty().then(BTreeSet::new);
    for claim in claims {
        for request in requests(&claim) {
            let selectors = request
                .exactly
                .as_ref()
                .and_then(|it| it.selectors.as_deref());
            let slices = || {
                shared
                    .dra
                    .get()
                    .map(|it| it.slices.state())
                    .unwrap_or_default()
            };
            let class = class_and_count(request, None).and_then(|it| device_class(shared, it.0));
            if class.is_some_and(|it| gpus::source_of(&it).is_some()) {
                let own = selectors::matching(selectors.unwrap_or_default(), slices);
                selected = selected.zip(own).map(|(all, own)| &all | &own);
            }
        }
        classes.extend(
            requests(&claim).filter_map(|it| device_class(shared, class_and_count(it, None)?.0)),
        );
    }
    let claimed = classes
        .iter()
        .map(|it| (gpus::source_of(it), ledger_class(shared, it)));
    let extended = requested_shape(shared, pod)
        .unwrap_or_default()
        .devices
        .into_iter();
    let extended = extended.map(|it| (Some(resource_of(&it.class)), Some(it.class)));
    let mut sources = Sources::default();
    for (source, class) in claimed.chain(extended) {
        let unit = source
            .as_ref()
            .and_then(|it| shared.capacity.lock().units().get(it).cloned());
        match unit {
            Some(unit) => sources.names.extend(source.filter(|_| unit.class.is_gpu())),
            None => sources.has_others |= class.as_ref().is_some_and(ClassPath::is_gpu),
        }
    }
    let has_only_drivers = !sources.has_others
        && !sources.names.is_empty()
        && sources.names.iter().all(|it| gpus::driver_of(it).is_some());
    if let Some(selected) = selected.filter(|_| has_only_drivers) {
        let capacity = shared.capacity.lock();
        let is_shared = |(node, _): &(String, String)| {
            let devices = capacity.nodes().get(node).map(|it| &it.agent.devices);
            devices.is_none_or(|all| all.iter().any(|it| gpus::shared_by(it).is_some()))
        };
        // Other GPUs have no names in the ledger.
        let has_names = selected.iter().all(is_shared);
        let (nodes, names) = selected.into_iter().unzip();
        (sources.nodes, sources.dra_names) =
            (Some(nodes), if has_names { names } else { BTreeSet::new() });
    }
    sources
}

/// Whether a pod has claims, or gets one when it is scheduled.
pub(crate) fn has_claims(shared: &Shared, pod: &Pod) -> bool {
    !pod_claims(pod).is_empty() || !bridged(shared, pod).is_empty()
}

/// Whether the scheduler has created the claim for the pod's extended resources.
fn has_extended_claim(pod: &Pod) -> bool {
    pod.status
        .as_ref()
        .is_some_and(|it| it.extended_resource_claim_status.is_some())
}

/// A pod's shape on any node, without DRA devices and advertised resources.
pub(crate) fn own_shape(shared: &Shared, pod: &Pod) -> Result<Shape, Obstacle> {
    let shape = requested_shape(shared, pod)?;
    Ok(translate(shape, shared.capacity.lock().units()))
}

/// The same before its extended resources are [translated](translate).
pub(crate) fn requested_shape(shared: &Shared, pod: &Pod) -> Result<Shape, Obstacle> {
    let mut shape = shared.shape_of(pod)?;
    shape
        .devices
        .retain(|want| !is_bridged(shared, want) && !shared.is_advertised(want));
    if shape.is_zero() {
        shape.cpu = MilliCpu(1);
    }
    Ok(shape)
}

/// A pending pod's demand, including the agent devices that its ResourceClaims request. `None` if
/// its requests are invalid or a ResourceClaim is missing.
pub(crate) fn demand_of(shared: &Shared, pod: &Pod) -> Option<Shape> {
    let mut shape = own_shape(shared, pod).ok()?;
    units::add(claimed_devices(shared, pod)?, &mut shape);
    Some(shape)
}

/// The part of a pod's demand that comes through DRA.
pub(crate) fn claimed_devices(shared: &Shared, pod: &Pod) -> Option<Vec<DeviceWant>> {
    let names = pod_claims(pod).into_iter().map(|it| it.name);
    let mut names: BTreeSet<String> = names.collect::<Option<_>>()?;
    // After a failed bind, the scheduler deletes its claim for extended resources, but the pod still names it.
    let extended = pod
        .status
        .as_ref()
        .and_then(|it| it.extended_resource_claim_status.as_ref());
    let is_deleted = extended
        .map(|it| &it.resource_claim_name)
        .is_some_and(|it| cached_claim(shared, pod, it).is_none() && names.remove(it));
    let mut shape = Shape::default();
    if extended.is_none() || is_deleted {
        let class = |want: &DeviceWant| ledger_class(shared, &*backing_class(shared, want)?);
        let wants = bridged(shared, pod).into_iter();
        add(
            wants.filter_map(|it| Some((class(&it)?, it.count.into()))),
            &mut shape,
        );
    }
    for name in &names {
        let claim = cached_claim(shared, pod, name)?;
        // Preemption cannot free devices that another pod holds through the same claim.
        if users(&claim).all(|uid| Some(uid) == pod.metadata.uid.as_deref())
            && !is_asked_for_by_another(shared, pod, &claim)
        {
            add_wants(shared, &claim, &mut shape);
        }
    }
    Some(shape.devices)
}

/// Whether another pending pod, with a lower UID, stands for the demand of a claim that they share.
fn is_asked_for_by_another(shared: &Shared, pod: &Pod, claim: &ResourceClaim) -> bool {
    let names_it = |pod: &Pod| {
        let mut all = pod.spec.iter().flat_map(|it| &it.resource_claims).flatten();
        pod.metadata.namespace == claim.metadata.namespace
            && all.any(|it| it.resource_claim_name == claim.metadata.name)
    };
    // mete's own devices go to one pod only.
    let is_shareable =
        |it| device_class(shared, class_and_count(it, None)?.0).and_then(|it| gpus::source_of(&it));
    names_it(pod)
        && requests(claim).all(|it| is_shareable(it).is_some())
        && shared
            .pods
            .lock()
            .pods()
            .values()
            .take_while(|it| uid_of(it) < uid_of(pod))
            .any(|it| shared.is_ours(it) && names_it(it))
}

/// The DeviceClass and count of a request. Among alternatives, it is the chosen one, or else the
/// last, which is the pod's minimum.
fn class_and_count<'a>(request: &'a DeviceRequest, chosen: Option<&str>) -> Option<(&'a str, i64)> {
    if let Some(exact) = &request.exactly {
        // Preempt nothing for a request that would be refused.
        let is_supported = exact.admin_access != Some(true);
        return is_supported.then_some((&exact.device_class_name, exact.count.unwrap_or(1)));
    }
    let mut all = request.first_available.iter().flatten();
    let one = all.rfind(|one| chosen.is_none_or(|name| name == one.name))?;
    Some((&one.device_class_name, one.count.unwrap_or(1)))
}

/// Adds a claim's devices to a shape. Where possible a request counts the same before and after
/// allocation, so that the launch matches the claim that has waited.
fn add_wants(shared: &Shared, claim: &ResourceClaim, shape: &mut Shape) {
    let class_of = |name: &str| ledger_class(shared, &*device_class(shared, name)?);
    // Another driver's GPUs are interchangeable in the ledger, so their allocation changes nothing.
    let is_open = |name: &str| {
        results(claim).next().is_none()
            || device_class(shared, name).is_some_and(|it| gpus::source_of(&it).is_some())
    };
    let open = requests(claim).filter_map(|request| class_and_count(request, None));
    let open = open.filter(|(name, _)| is_open(name));
    let mut wants = Vec::from_iter(open.filter_map(|(name, count)| Some((class_of(name)?, count))));
    for result in results(claim).filter(|result| result.driver == DRIVER) {
        let Some(device) = device_of(shared, result) else {
            continue;
        };
        let mut names = result.request.split('/');
        let (name, alternative) = (names.next(), names.next());
        let request = requests(claim).find(|it| Some(&*it.name) == name);
        let class = request.and_then(|request| class_of(class_and_count(request, alternative)?.0));
        let class = class.filter(|class| device.class.is_within(class));
        wants.push((class.unwrap_or(device.class), 1));
    }
    add(wants, shape);
}

fn add(wants: impl IntoIterator<Item = (ClassPath, i64)>, shape: &mut Shape) {
    let want = |(class, count): (ClassPath, i64)| DeviceWant {
        class,
        count: u32::try_from(count).unwrap_or(u32::MAX),
        milli: WHOLE,
    };
    units::add(wants.into_iter().map(want), shape);
}

/// Reads a pod's claims from the API server, since the scheduler has only just written them. Each
/// must be reserved for the pod.
async fn read(shared: &Shared, pod: &Pod) -> Result<Vec<(ResourceClaim, Vec<ClaimUse>)>, Refusal> {
    let busy =
        |name: &str, why: &str| Refusal::new(Code::Busy, format!("ResourceClaim {name} {why}"));
    let mut uses: BTreeMap<String, Vec<ClaimUse>> = BTreeMap::new();
    for claim_ref in pod_claims(pod) {
        let name = claim_ref
            .name
            .ok_or_else(|| busy(&claim_ref.alias, "has not been created yet"))?;
        uses.entry(name).or_default().extend(claim_ref.uses);
    }
    let mut all = Vec::new();
    for (name, uses) in uses {
        let claims: Api<ResourceClaim> =
            Api::namespaced(shared.client.clone(), namespace_and_name(pod).0);
        let claim = claims.get(&name).await;
        let claim = claim.map_err(|error| busy(&name, &format!("cannot be read: {error}")))?;
        if !users(&claim).any(|uid| Some(uid) == pod.metadata.uid.as_deref()) {
            return Err(busy(&name, "is not reserved for this pod"));
        }
        all.push((claim, uses));
    }
    Ok(all)
}

/// As [`read`], and publishes a failure as an event.
async fn read_or_warn(
    shared: &Shared,
    pod: &Pod,
) -> Result<Vec<(ResourceClaim, Vec<ClaimUse>)>, Refusal> {
    read(shared, pod).await.inspect_err(|why| {
        shared.publish_event(pod, ("FailedPrepareDynamicResources", &why.message), true);
    })
}

/// Reads the scheduler's allocation.
pub(crate) async fn chosen(shared: &Shared, pod: &Pod, node: &str) -> Result<Chosen, Refusal> {
    let mut shape =
        requested_shape(shared, pod).map_err(|error| Refusal::new(Code::Invalid, error))?;
    if shared.policy.has_devices(pod) {
        shape.devices.clear();
    }
    let (mut devices, mut sources) = (Vec::new(), sources_of(shared, pod));
    let mut demand = translate(shape.clone(), shared.capacity.lock().units());
    let agent = shared
        .capacity
        .lock()
        .nodes()
        .get(node)
        .map(|it| Arc::clone(&it.agent));
    let on_node = agent.as_ref().map_or(&[][..], |it| &it.devices);
    if shared.config.mode == Mode::Kubelet {
        shape = translate(shape, &Unit::all(on_node));
    }
    let claims = read_or_warn(shared, pod).await?;
    if !has_extended_claim(pod) && !bridged(shared, pod).is_empty() {
        let why = "only the scheduler can allocate a DeviceClass's extended resources";
        return Err(Refusal::new(Code::Unsupported, why));
    }
    for (claim, _) in claims {
        let name = claim.name_any();
        let refuse = |code, why: String| Refusal::new(code, format!("ResourceClaim {name}: {why}"));
        if let Some(device) =
            gpus::allocated_twice(shared, &claim).filter(|_| node_of(pod).is_none())
        {
            return Err(refuse(
                Code::NamesTaken,
                format!("another claim has {device} too"),
            ));
        }
        let mut own = Vec::new();
        for result in results(&claim).filter(|result| result.driver == DRIVER) {
            if result.admin_access == Some(true) {
                let why = format!("driver {DRIVER} does not support adminAccess");
                return Err(refuse(Code::Unsupported, why));
            }
            if !shared.capacity.lock().nodes().contains_key(node) {
                return Err(crate::capacity::Obstacle::Unavailable.into());
            }
            let device = device_of(shared, result).filter(|_| result.pool == node);
            let Some(device) = device else {
                let why = format!("{node} has no device {}", result.device);
                return Err(refuse(Code::DeviceGone, why));
            };
            own.push(device);
        }
        let of_vendor = gpus::charged(pod, &claim)
            .filter_map(|it| gpus::shared_device(on_node, &it.driver, &it.device));
        for Device {
            id,
            class,
            attributes,
            ..
        } in own.into_iter().chain(of_vendor.cloned())
        {
            let holder = attributes.get(HOLDER);
            if holder.is_none_or(|holder| users(&claim).all(|uid| uid != holder)) {
                devices.push(DeviceShare {
                    id,
                    class,
                    milli: WHOLE,
                });
            }
        }
        // A bound pod's grant gets these later.
        if shared.config.enforces_gpus() && node_of(pod).is_none() {
            let wants = gpus::allocated(shared, pod, &claim, on_node)
                .filter(|all| all.iter().all(|it| it.1.class.is_gpu()));
            let why = || format!("the ledger lacks the GPUs of {node}; see `mete kube check`");
            let (names, wants): (Vec<_>, Vec<_>) = wants
                .ok_or_else(|| refuse(Code::DeviceShort, why()))?
                .into_iter()
                .unzip();
            sources.names.extend(names);
            units::add(wants, &mut shape);
        }
        add_wants(shared, &claim, &mut demand);
    }
    devices.sort();
    devices.dedup();
    Ok(Chosen {
        shape,
        sources,
        devices,
        demand,
    })
}

/// Adds each device's ResourceClaim to a launch, for the agent on a kubelet's node.
pub(crate) async fn add_claims(
    shared: &Shared,
    pod: &Pod,
    node: &str,
    mut launch: Launch,
) -> Result<Launch, Refusal> {
    for (claim, _) in read(shared, pod).await? {
        let agent = shared
            .capacity
            .lock()
            .nodes()
            .get(node)
            .map(|it| Arc::clone(&it.agent));
        let on_node = agent.as_ref().map_or(&[][..], |it| &it.devices);
        let mut named = Vec::from_iter(gpus::charged(pod, &claim).filter_map(|it| {
            Some((
                it,
                gpus::shared_device(on_node, &it.driver, &it.device)?
                    .id
                    .clone(),
            ))
        }));
        for result in results(&claim).filter(|result| result.driver == DRIVER) {
            let gone = || {
                Refusal::new(
                    Code::DeviceGone,
                    format!("{} has no device {}", result.pool, result.device),
                )
            };
            named.push((result, device_of(shared, result).ok_or_else(gone)?.id));
        }
        for (result, id) in named {
            // Containers name a request without its alternative.
            let request = result.request.split('/').take(1).collect();
            let device = ClaimedDevice::new(
                claim.uid().unwrap_or_default(),
                request,
                result.device.clone(),
            );
            Arc::make_mut(&mut launch.spec)
                .pod
                .devices
                .insert(id, device);
        }
    }
    Ok(launch)
}

/// The pod's claims that other drivers must prepare.
///
/// # Errors
/// A claim cannot be read, or is not the pod's.
pub(crate) async fn for_drivers(shared: &Shared, pod: &Pod) -> Result<Vec<DriverClaim>, Refusal> {
    let mut all = Vec::new();
    for (claim, uses) in read_or_warn(shared, pod).await? {
        let mut devices: BTreeMap<&str, Vec<String>> = BTreeMap::new();
        for result in results(&claim).filter(|result| result.driver != DRIVER) {
            let name = format!("{}/{}", result.pool, result.device);
            devices.entry(&result.driver).or_default().push(name);
        }
        let shares =
            results(&claim).any(|it| it.admin_access == Some(true) || it.share_id.is_some());
        all.extend(devices.into_iter().map(|(driver, devices)| DriverClaim {
            driver: driver.to_owned(),
            namespace: namespace_and_name(pod).0.to_owned(),
            name: claim.name_any(),
            uid: claim.uid().unwrap_or_default(),
            devices,
            uses: uses.clone(),
            shares,
        }));
    }
    Ok(all)
}
