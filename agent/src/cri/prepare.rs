//! Prepares what containers need before they are created: the pod's IP addresses, the framework's
//! secrets and projected files, volumes, and the image's user.

use std::collections::BTreeMap;
use std::sync::Arc;

use mete_model::Container;
use mete_model::container::{GroupNetwork, is_inside};
use mete_proto::node::v1::SupplyRequest;

use super::api::{ContainerConfig, Int64Value};
use super::run::{Halt, Run};
use crate::runtime::Ending;
use crate::runtime::records::now_ms;

impl Run {
    /// Records the sandbox's IP addresses, unless it uses the host's network.
    pub(super) async fn find_address(&mut self, sandbox: &str) -> Result<(), Halt> {
        if self.progress.sandbox_ms == 0 {
            if self.group.network == GroupNetwork::Own {
                let status = self.ask(|client| {
                    let sandbox = sandbox.to_owned();
                    async move { client.sandbox_status(&sandbox).await }
                });
                let status = status.await?.map_err(|failed| self.failed(&failed))?;
                let network = status.network.unwrap_or_default();
                let others = network.additional_ips.into_iter().map(|other| other.ip);
                let all = std::iter::once(network.ip).chain(others);
                self.progress.addresses = all.filter(|address| !address.is_empty()).collect();
            }
            self.progress.sandbox_ms = now_ms();
            self.save().await;
        }
        self.publish();
        Ok(())
    }

    /// What the framework has sent, if it has.
    pub(super) async fn supplies(&self) -> Result<Option<SupplyRequest>, Halt> {
        let record = self.record.clone();
        let read = self.shared.blocking(move || record.supplies()).await;
        read.ok_or(None)?.map_err(|error| {
            Some(Ending::PrepareFailed {
                stage: "read the framework's supplies".to_owned(),
                text: error.to_string(),
            })
        })
    }

    /// Waits for the framework's `Supply` call, if the run expects one.
    pub(super) async fn await_supplies(&mut self) -> Result<(), Halt> {
        if !self.awaits_supplies {
            return Ok(());
        }
        while self.supplies().await?.is_none() {
            let desk = Arc::clone(&self.desk);
            self.interruptible(async move { desk.supplied().await })
                .await?;
        }
        self.awaits_supplies = false;
        self.reload().await;
        if self.is_pod() {
            return Ok(());
        }
        // Not before: they may need a login.
        self.find_images().await
    }

    /// Creates the emptyDir volumes and `/etc/hosts`.
    pub(super) async fn make_files(&mut self) -> Result<(), Halt> {
        let (files, group) = (self.files.clone(), self.group.clone());
        let address = match group.network {
            GroupNetwork::Own => Some(self.progress.addresses.first().cloned()),
            GroupNetwork::Host => None,
        };
        let made = self.shared.blocking(move || {
            files.make(&group)?;
            match group.hosts.is_empty() {
                true => Ok(()),
                false => {
                    let address = address.map(Option::unwrap_or_default);
                    files.write_hosts(&group.hosts, address.as_deref())
                }
            }
        });
        made.await.ok_or(None)?.map_err(|error| {
            Some(Ending::PrepareFailed {
                stage: "create the volumes".to_owned(),
                text: error.to_string(),
            })
        })
    }

    fn asked_of(&self, name: &str) -> Container {
        let found = self.group.all().find(|container| container.name == name);
        found.cloned().unwrap_or_default()
    }

    /// Adds a container's volume mounts.
    pub(super) async fn add_mounts(
        &mut self,
        name: &str,
        paths: BTreeMap<String, String>,
        wanted: &mut ContainerConfig,
    ) -> Result<(), Halt> {
        let (files, group) = (self.files.clone(), self.group.clone());
        let mut container = self.asked_of(name);
        for mount in &mut container.mounts {
            if let Some(path) = paths.get(&mount.target).filter(|path| is_inside(path)) {
                mount.path.clone_from(path);
            }
        }
        let mounts = self
            .shared
            .blocking(move || files.mounts(&group, &container))
            .await;
        let mounts = mounts.ok_or(None)?.map_err(|text| {
            Some(Ending::PrepareFailed {
                stage: "check the container's volumes".to_owned(),
                text,
            })
        })?;
        wanted.mounts.extend(mounts);
        Ok(())
    }

    /// Resolves the image's user if only `runAsGroup` or `runAsNonRoot` is set, and enforces
    /// `runAsNonRoot`.
    pub(super) async fn settle_user(
        &mut self,
        name: &str,
        image: &str,
        wanted: &mut ContainerConfig,
    ) -> Result<(), Halt> {
        let non_root = self.asked_of(name).security.non_root;
        let linux = wanted.linux.get_or_insert_default();
        let security = linux.security_context.get_or_insert_default();
        let is_said = security.run_as_user.is_some() || !security.run_as_username.is_empty();
        if !is_said && (non_root || security.run_as_group.is_some()) {
            let found = self.ask(|client| {
                let image = image.to_owned();
                async move { client.image(&image).await }
            });
            let found = found.await?.map_err(|failed| self.failed(&failed))?;
            let found = found.unwrap_or_default();
            if found.username.is_empty() {
                security.run_as_user = found.uid.or(Some(Int64Value { value: 0 }));
            } else {
                security.run_as_username = found.username;
            }
        }
        let text = match &security.run_as_user {
            _ if !non_root => return Ok(()),
            Some(Int64Value { value: 0 }) => "runAsNonRoot is set, but the user is root".to_owned(),
            Some(_) => return Ok(()),
            None => format!(
                "runAsNonRoot is set, but user {:?} is not numeric; set a numeric user",
                security.run_as_username
            ),
        };
        Err(Some(Ending::ExecFailed {
            stage: "check the container's user".to_owned(),
            errno: 0,
            text,
        }))
    }
}
