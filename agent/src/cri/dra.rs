//! Dynamic Resource Allocation (DRA) for a run: waits until the drivers have prepared its
//! ResourceClaims, and gives each container the devices of the requests that it names.

use mete_proto::node::v1::DriverClaim;

use super::api::{ContainerConfig, KeyValue, Mount};
use super::plan;
use super::run::{Halt, Run};
use crate::runtime::Ending;

/// The kubelet's reason for a container that waits for a driver.
const NOT_PREPARED: &str = "FailedPrepareDynamicResources";

impl Run {
    /// Waits for the drivers, and reports their errors as the waiting reason.
    pub(super) async fn prepare_claims(&mut self) -> Result<(), Halt> {
        // Started containers are supervised whatever their drivers do.
        if !self.group.awaits_supplies || !self.progress.begun.is_empty() {
            return Ok(());
        }
        let claims = self.supplies().await?.unwrap_or_default().claims;
        self.await_drivers(&self.first_container(), &claims).await
    }

    async fn await_drivers(&mut self, name: &str, claims: &[DriverClaim]) -> Result<(), Halt> {
        let (drivers, run) = (self.shared.drivers.clone(), self.name.clone());
        drivers.hold(run.as_str(), claims);
        let mut known = String::new();
        while let Err(why) = self
            .interruptible(drivers.prepared(run.as_str(), &known))
            .await?
        {
            self.set_waiting(name, NOT_PREPARED, &why).await;
            known = why;
        }
        self.stop_waiting_for(name, NOT_PREPARED).await;
        Ok(())
    }

    /// Adds the claims' devices, mounts and variables. The container's own variables win.
    pub(super) async fn add_claims(
        &mut self,
        name: &str,
        claims: Vec<DriverClaim>,
        wanted: &mut ContainerConfig,
    ) -> Result<(), Halt> {
        if claims.is_empty() {
            return Ok(());
        }
        // An agent that has lost its ledger has them prepared again.
        self.await_drivers(name, &claims).await?;
        let (drivers, name) = (self.shared.drivers.clone(), name.to_owned());
        let edits = self.shared.blocking(move || drivers.edits(&claims, &name));
        let edits = edits.await.ok_or(None)?.map_err(|text| {
            let stage = "resolve the devices of the ResourceClaims".to_owned();
            Some(Ending::PrepareFailed { stage, text })
        })?;
        wanted.devices.extend(plan::devices(&edits));
        wanted.cdi_devices.extend(plan::cdi_devices(&edits));
        let variables = edits.environment.into_iter().map(|(key, value)| KeyValue {
            key,
            value: value.into_bytes(),
        });
        wanted.envs.splice(..0, variables);
        wanted
            .mounts
            .extend(edits.mounts.into_iter().map(|mount| Mount {
                container_path: mount.task.display().to_string(),
                host_path: mount.host.display().to_string(),
                readonly: mount.read_only,
                ..Mount::default()
            }));
        Ok(())
    }

    /// Publishes the current health of the claims' devices.
    pub(super) fn publish_health(&self) {
        if self.shared.drivers.serves(self.name.as_str()) {
            self.publish();
        }
    }
}
