//! Prepares a task's devices: calls the plugins' `Allocate` once per grant, and `PreStartContainer`
//! before each start if a plugin requires it.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;

use mete_model::{DeviceId, DeviceShare};
use mete_proto::internal::v1::DeviceAllocation;
use prost::Message;
use tokio::time::Instant;

use super::access::{gpu_nodes, nvidia_plugin};
use super::names::of_plugin;
use super::plugin::PluginConnection;
use super::registry::Availability;
use super::{Devices, cdi, classes};
use crate::kubelet::deviceplugin::{
    AllocateRequest, ContainerAllocateRequest, ContainerAllocateResponse, PreStartContainerRequest,
};
use crate::runtime::edits::{Edits, MountEdit, NodeEdit};

/// Why a task cannot start with its devices.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum NotReady {
    /// A device or plugin did not become available in time.
    #[error("{0}")]
    Late(String),
    /// A plugin refused, or its reply is unusable.
    #[error("{0}")]
    Refused(String),
}

/// Plugin device ids by resource name.
type Wanted<'a> = BTreeMap<&'a str, BTreeSet<&'a str>>;

impl Devices {
    /// Calls `Allocate` on the plugins of these devices, except where `stored` has an earlier reply
    /// for the same grant. Waits for a disconnected plugin until `until`.
    ///
    /// # Errors
    /// [`NotReady`]. Replies from other plugins are dropped; the plugin API has no deallocate call.
    pub async fn allocate(
        &self,
        shares: &[DeviceShare],
        stored: Vec<DeviceAllocation>,
        until: Instant,
    ) -> Result<Vec<DeviceAllocation>, NotReady> {
        let mut all = Vec::new();
        for (resource, ids) in self.wanted(shares) {
            let before = stored.iter().find(|stored| {
                stored.resource == resource
                    && stored
                        .ids
                        .iter()
                        .map(String::as_str)
                        .eq(ids.iter().copied())
            });
            if let Some(before) = before {
                all.push(before.clone());
                continue;
            }
            let mut connection = self.usable(resource, &ids, until).await?;
            let ids: Vec<String> = ids.into_iter().map(str::to_owned).collect();
            let request = AllocateRequest {
                container_requests: vec![ContainerAllocateRequest {
                    devices_ids: self.plugin_ids(resource, &ids),
                }],
            };
            let call = connection.client.allocate(request);
            let what = format!(
                "the {resource} device plugin's Allocate call for {}",
                ids.join(", ")
            );
            let answer = self.answered(&what, call, until).await?;
            let reply = answer.container_responses.into_iter().next();
            let reply = reply
                .ok_or_else(|| NotReady::Refused(format!("{what} returned an empty reply")))?;
            all.push(DeviceAllocation {
                resource: resource.to_owned(),
                ids,
                reply: reply.encode_to_vec().into(),
            });
        }
        Ok(all)
    }

    /// The environment, device nodes and mounts of a task that starts with these devices and
    /// `allocations`. Paths and CDI specs are resolved again on every call.
    pub async fn edits(
        &self,
        shares: &[DeviceShare],
        allocations: &[DeviceAllocation],
        until: Instant,
    ) -> Result<Edits, NotReady> {
        let mut edits = Edits::default();
        let mut named = Vec::new();
        for allocation in allocations {
            self.pre_start(allocation, until).await?;
            let reply = ContainerAllocateResponse::decode(allocation.reply.as_ref());
            let mut reply = reply.map_err(|error| {
                let resource = &allocation.resource;
                NotReady::Refused(format!(
                    "cannot decode the Allocate reply of the {resource} device plugin: {error}"
                ))
            })?;
            named.extend(take_cdi_names(&mut reply));
            add(&mut edits, reply);
        }
        let parts = shares
            .iter()
            .filter_map(|share| self.0.settings.parts.get(&share.id));
        for part in parts.flatten() {
            named.extend(part.add_to(&mut edits).map_err(NotReady::Refused)?);
        }
        let granted = shares.iter().flat_map(|share| self.gpus_of(&share.id));
        let mut granted: Vec<_> = granted.collect();
        let (directories, machine) = (self.0.settings.cdi.clone(), self.gpus());
        let resolved = tokio::task::spawn_blocking(move || {
            if granted.is_empty() {
                granted = nvidia_plugin::named_gpus(&edits, &machine);
            }
            if !named.is_empty() {
                let found = cdi::resolve(&directories, &named);
                merge(&mut edits, found.map_err(|bad| bad.to_string())?);
            }
            gpu_nodes::add(&mut edits, granted, &machine)?;
            nvidia_plugin::apply(&mut edits);
            Ok(edits)
        });
        tokio::time::timeout_at(until, resolved)
            .await
            .map_err(|_| NotReady::Late("looking up its device nodes".to_owned()))?
            .unwrap_or_else(|error| Err(error.to_string()))
            .map_err(NotReady::Refused)
    }

    /// Runs the configured clean-up programs on the devices of a task that has ended.
    pub async fn released(&self, shares: &[DeviceShare]) {
        for (class, program) in &self.0.settings.clean_up {
            let of_class = shares.iter().filter(|share| share.class.is_within(class));
            let ids: Vec<&str> = of_class.map(|share| share.id.as_str()).collect();
            if ids.is_empty() {
                continue;
            }
            let mut command = tokio::process::Command::new(program);
            command
                .args(&ids)
                .kill_on_drop(true)
                .stdin(std::process::Stdio::null());
            let what = program.display();
            match tokio::time::timeout(self.0.settings.answer, command.status()).await {
                Ok(Ok(status)) if status.success() => {}
                Ok(Ok(status)) => {
                    tracing::warn!(%what, ?ids, %status, "device clean-up failed")
                }
                Ok(Err(error)) => {
                    tracing::warn!(%what, ?ids, %error, "cannot run the device clean-up program")
                }
                Err(_) => tracing::warn!(%what, ?ids, "device clean-up timed out"),
            }
        }
    }

    /// Whether any of these devices has a clean-up program.
    #[must_use]
    pub fn cleans_up(&self, shares: &[DeviceShare]) -> bool {
        let clean_up = &self.0.settings.clean_up;
        let mut used = classes(shares.iter()).into_iter();
        !clean_up.is_empty() && used.any(|class| clean_up.keys().any(|key| class.is_within(key)))
    }

    fn plugin_ids(&self, resource: &str, ids: &[String]) -> Vec<String> {
        let registry = self.0.registry.lock();
        ids.iter()
            .map(|id| registry.plugin_id(resource, id))
            .collect()
    }

    /// The devices in `shares` that belong to plugins.
    fn wanted<'a>(&self, shares: &'a [DeviceShare]) -> Wanted<'a> {
        let is_fixed = |id: &DeviceId| self.0.fixed.iter().any(|listed| listed.device.id == *id);
        let mut wanted = Wanted::new();
        for share in shares.iter().filter(|share| !is_fixed(&share.id)) {
            if let Some((resource, id)) = of_plugin(&share.id) {
                wanted.entry(resource).or_default().insert(id);
            }
        }
        wanted
    }

    async fn usable(
        &self,
        resource: &str,
        ids: &BTreeSet<&str>,
        until: Instant,
    ) -> Result<PluginConnection, NotReady> {
        let mut changes = self.changes();
        loop {
            let (connection, problem) = self.check_devices(resource, ids);
            if let (Some(connection), None) = (connection, &problem) {
                return Ok(connection);
            }
            let changed = tokio::time::timeout_at(until, changes.changed()).await;
            if !matches!(changed, Ok(Ok(()))) {
                let problem = problem.unwrap_or_else(|| format!("waiting for {resource}"));
                return Err(NotReady::Late(problem));
            }
        }
    }

    /// The plugin's connection, and the problem with the first device that is unusable.
    fn check_devices(
        &self,
        resource: &str,
        ids: &BTreeSet<&str>,
    ) -> (Option<PluginConnection>, Option<String>) {
        let registry = self.0.registry.lock();
        let mut connection = None;
        for id in ids {
            let name = super::names::device_id(resource, id);
            let availability = name.map_or(Availability::Gone, |name| registry.availability(&name));
            let problem = match availability {
                Availability::Usable(found) => {
                    connection = Some(found);
                    continue;
                }
                Availability::Failed => "is not healthy",
                Availability::Gone => "is gone",
                Availability::Disconnected => "has no connected plugin",
            };
            return (
                None,
                Some(format!("awaiting devices: {resource}/{id} {problem}")),
            );
        }
        (connection, None)
    }

    pub(super) async fn pre_start(
        &self,
        allocation: &DeviceAllocation,
        until: Instant,
    ) -> Result<(), NotReady> {
        let (resource, ids) = (&allocation.resource, &allocation.ids);
        let names = ids.iter().map(String::as_str).collect();
        let mut connection = self.usable(resource, &names, until).await?;
        if !connection.options.pre_start_required {
            return Ok(());
        }
        let request = PreStartContainerRequest {
            devices_ids: self.plugin_ids(resource, ids),
        };
        let call = connection.client.pre_start_container(request);
        let what = format!(
            "the {resource} device plugin's PreStartContainer call for {}",
            ids.join(", ")
        );
        self.answered(&what, call, until).await.map(drop)
    }

    /// Awaits a plugin's reply until its timeout or `until`, whichever comes first.
    async fn answered<T>(
        &self,
        what: &str,
        call: impl Future<Output = Result<tonic::Response<T>, tonic::Status>>,
        until: Instant,
    ) -> Result<T, NotReady> {
        let own = Instant::now() + self.0.settings.answer;
        match tokio::time::timeout_at(own.min(until), call).await {
            Ok(Ok(answer)) => Ok(answer.into_inner()),
            Ok(Err(status)) => {
                let message = status.message();
                Err(NotReady::Refused(format!("{what} failed: {message}")))
            }
            Err(_) => Err(NotReady::Late(format!("{what} timed out"))),
        }
    }
}

/// Takes the CDI names out of a reply's own field and its CDI annotations.
fn take_cdi_names(reply: &mut ContainerAllocateResponse) -> Vec<String> {
    let mut names: Vec<String> = reply.cdi_devices.drain(..).map(|it| it.name).collect();
    reply.annotations.retain(|key, list| {
        // NVIDIA's plugin can be configured to use any prefix.
        let is_cdi = key.starts_with("cdi.k8s.io/") || key.contains("nvidia-device-plugin_");
        for name in list.split(',').filter(|_| is_cdi).map(str::to_owned) {
            if !names.contains(&name) {
                names.push(name);
            }
        }
        !is_cdi
    });
    names
}

fn add(edits: &mut Edits, reply: ContainerAllocateResponse) {
    let nodes = reply.devices.into_iter().map(|node| NodeEdit {
        host: PathBuf::from(node.host_path),
        task: PathBuf::from(node.container_path),
        access: node.permissions,
    });
    let mounts = reply.mounts.into_iter().map(|mount| MountEdit {
        host: PathBuf::from(mount.host_path),
        task: PathBuf::from(mount.container_path),
        read_only: mount.read_only,
    });
    let from_plugin = Edits {
        environment: reply.envs.into_iter().collect(),
        nodes: nodes.collect(),
        mounts: mounts.collect(),
        annotations: reply.annotations.into_iter().collect(),
        ..Edits::default()
    };
    merge(edits, from_plugin);
}

/// Adds `more` to `edits`. The later value of an environment variable wins.
pub(super) fn merge(edits: &mut Edits, more: Edits) {
    edits.environment.extend(more.environment);
    for node in more.nodes {
        if !edits.nodes.contains(&node) {
            edits.nodes.push(node);
        }
    }
    edits.slices.extend(more.slices);
    edits.annotations.extend(more.annotations);
    edits.for_runtime.extend(more.for_runtime);
    for mount in more.mounts {
        if !edits.mounts.contains(&mount) {
            edits.mounts.push(mount);
        }
    }
}
