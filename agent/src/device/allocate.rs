//! What a task gets with its devices: plugins are asked once for each grant, and told before each
//! start where they want that.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;

use mete_model::{DeviceId, DeviceShare};
use mete_proto::internal::v1::DeviceAllocation;
use prost::Message;
use tokio::time::Instant;

use super::edits::{Edits, MountEdit, NodeEdit};
use super::names::of_plugin;
use super::plugin::Line;
use super::registry::Standing;
use super::{Devices, cdi, classes};
use crate::kubelet::deviceplugin::{
    AllocateRequest, ContainerAllocateRequest, ContainerAllocateResponse, PreStartContainerRequest,
};

/// Why a task cannot start with its devices.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum NotReady {
    /// What it waited for did not come in time.
    #[error("{0}")]
    Late(String),
    /// It was refused, or makes no sense.
    #[error("{0}")]
    Refused(String),
}

/// Ids by their resource, as plugins call both.
type Wanted<'a> = BTreeMap<&'a str, BTreeSet<&'a str>>;

impl Devices {
    /// Asks the plugins of these devices for what a task gets with them. `kept` is what they gave
    /// for the same grant before: of that nobody is asked again. A plugin that is away is waited
    /// for, until `until`.
    ///
    /// # Errors
    /// [`NotReady`]: nothing is kept of what others gave; there is no call that gives devices back.
    pub async fn allocate(
        &self,
        shares: &[DeviceShare],
        kept: Vec<DeviceAllocation>,
        until: Instant,
    ) -> Result<Vec<DeviceAllocation>, NotReady> {
        let mut all = Vec::new();
        for (resource, ids) in self.wanted(shares) {
            let before = kept.iter().find(|kept| {
                kept.resource == resource
                    && kept.ids.iter().map(String::as_str).eq(ids.iter().copied())
            });
            if let Some(before) = before {
                all.push(before.clone());
                continue;
            }
            let mut line = self.usable(resource, &ids, until).await?;
            let ids: Vec<String> = ids.into_iter().map(str::to_owned).collect();
            let request = AllocateRequest {
                container_requests: vec![ContainerAllocateRequest {
                    devices_ids: ids.clone(),
                }],
            };
            let asked = line.client.allocate(request);
            let what = format!(
                "the plugin of {resource}, asked to allocate {}",
                ids.join(", ")
            );
            let answer = self.answered(&what, asked, until).await?;
            let reply = answer.container_responses.into_iter().next();
            let reply = reply.ok_or_else(|| NotReady::Refused(format!("{what}, gave nothing")))?;
            all.push(DeviceAllocation {
                resource: resource.to_owned(),
                ids,
                reply: reply.encode_to_vec().into(),
            });
        }
        Ok(all)
    }

    /// What a task gets that starts now with these devices, for which `allocations` were made.
    /// Paths and CDI specs are looked up anew each time.
    ///
    /// # Errors
    /// [`NotReady`].
    pub async fn edits(
        &self,
        shares: &[DeviceShare],
        allocations: &[DeviceAllocation],
        until: Instant,
    ) -> Result<Edits, NotReady> {
        let mut edits = Edits::default();
        let mut named = Vec::new();
        for allocation in allocations {
            self.tell_of_start(allocation, until).await?;
            let reply = ContainerAllocateResponse::decode(allocation.reply.as_ref());
            let reply = reply.map_err(|error| {
                let resource = &allocation.resource;
                NotReady::Refused(format!(
                    "what the plugin of {resource} gave is damaged: {error}"
                ))
            })?;
            named.extend(reply.cdi_devices.iter().map(|device| device.name.clone()));
            add(&mut edits, reply);
        }
        let parts = shares
            .iter()
            .filter_map(|share| self.0.settings.parts.get(&share.id));
        for part in parts.flatten() {
            named.extend(part.add_to(&mut edits).map_err(NotReady::Refused)?);
        }
        if !named.is_empty() {
            let directories = self.0.settings.cdi.clone();
            let found =
                tokio::task::spawn_blocking(move || cdi::resolve(&directories, &named)).await;
            let found = found.map_err(|error| NotReady::Refused(error.to_string()))?;
            merge(
                &mut edits,
                found.map_err(|bad| NotReady::Refused(bad.to_string()))?,
            );
        }
        Ok(edits)
    }

    /// A task is gone and its devices are to be used by others: makes them ready for that.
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
                    tracing::warn!(%what, ?ids, %status, "cleaning up devices failed")
                }
                Ok(Err(error)) => tracing::warn!(%what, ?ids, %error, "cleaning up devices failed"),
                Err(_) => tracing::warn!(%what, ?ids, "cleaning up devices took too long"),
            }
        }
    }

    /// Whether anything is to be done when these are released.
    #[must_use]
    pub fn cleans_up(&self, shares: &[DeviceShare]) -> bool {
        let clean_up = &self.0.settings.clean_up;
        let mut used = classes(shares.iter()).into_iter();
        !clean_up.is_empty() && used.any(|class| clean_up.keys().any(|key| class.is_within(key)))
    }

    /// Those of plugins.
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

    /// Waits until a plugin offers all these devices.
    async fn usable(
        &self,
        resource: &str,
        ids: &BTreeSet<&str>,
        until: Instant,
    ) -> Result<Line, NotReady> {
        let mut changes = self.changes();
        loop {
            let (line, lacking) = self.look(resource, ids);
            if let (Some(line), None) = (line, &lacking) {
                return Ok(line);
            }
            let changed = tokio::time::timeout_at(until, changes.changed()).await;
            if !matches!(changed, Ok(Ok(()))) {
                let lacking = lacking.unwrap_or_else(|| format!("waiting for {resource}"));
                return Err(NotReady::Late(lacking));
            }
        }
    }

    /// The way to the plugin, and what is wrong with the first device that it cannot give.
    fn look(&self, resource: &str, ids: &BTreeSet<&str>) -> (Option<Line>, Option<String>) {
        let registry = self.registry();
        let mut line = None;
        for id in ids {
            let name = super::names::device_id(resource, id);
            let standing = name.map_or(Standing::Gone, |name| registry.standing(&name));
            let lacking = match standing {
                Standing::Usable(found) => {
                    line = Some(found);
                    continue;
                }
                Standing::Failed => "is not healthy",
                Standing::Gone => "is gone",
                Standing::Away => "waits for its plugin",
            };
            return (
                None,
                Some(format!("awaiting devices: {resource}/{id} {lacking}")),
            );
        }
        (line, None)
    }

    async fn tell_of_start(
        &self,
        allocation: &DeviceAllocation,
        until: Instant,
    ) -> Result<(), NotReady> {
        let (resource, ids) = (&allocation.resource, &allocation.ids);
        let names = ids.iter().map(String::as_str).collect();
        let mut line = self.usable(resource, &names, until).await?;
        if !line.options.pre_start_required {
            return Ok(());
        }
        let request = PreStartContainerRequest {
            devices_ids: ids.clone(),
        };
        let asked = line.client.pre_start_container(request);
        let what = format!(
            "the plugin of {resource}, told of the start with {}",
            ids.join(", ")
        );
        self.answered(&what, asked, until).await.map(drop)
    }

    /// The answer of a plugin, within the time that it has.
    async fn answered<T>(
        &self,
        what: &str,
        asked: impl Future<Output = Result<tonic::Response<T>, tonic::Status>>,
        until: Instant,
    ) -> Result<T, NotReady> {
        let own = Instant::now() + self.0.settings.answer;
        match tokio::time::timeout_at(own.min(until), asked).await {
            Ok(Ok(answer)) => Ok(answer.into_inner()),
            Ok(Err(status)) => {
                let said = status.message();
                Err(NotReady::Refused(format!("{what}, says: {said}")))
            }
            Err(_) => Err(NotReady::Late(format!("{what}, does not answer"))),
        }
    }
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
    let given = Edits {
        environment: reply.envs.into_iter().collect(),
        nodes: nodes.collect(),
        mounts: mounts.collect(),
        annotations: reply.annotations.into_iter().collect(),
        ..Edits::default()
    };
    merge(edits, given);
}

/// Of a variable that several give, the last counts.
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
