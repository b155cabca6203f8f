//! Dynamic Resource Allocation (DRA) for a run: waits until the drivers have prepared its
//! ResourceClaims, and gives each container the devices of the requests that it names.

use std::sync::Arc;

use mete_proto::node::v1::DriverClaim;

use super::api::{ContainerConfig, KeyValue, Mount};
use super::plan;
use super::run::{Halt, Run, at};

/// The kubelet's reason for a container that waits for a driver.
const NOT_PREPARED: &str = "FailedPrepareDynamicResources";

/// Waits for the drivers, and reports their errors as the waiting reason.
pub(super) async fn prepare_claims(run: &mut Run) -> Result<(), Halt> {
    // Started containers are supervised whatever their drivers do.
    if !run.state.group().awaits_supplies || !run.state.progress().begun.is_empty() {
        return Ok(());
    }
    let claims = run.supplies().await?.unwrap_or_default().claims;
    await_drivers(run, &run.state.first_container(), &claims).await
}

async fn await_drivers(run: &mut Run, name: &str, claims: &[DriverClaim]) -> Result<(), Halt> {
    let cx = Arc::clone(&run.cx);
    let (drivers, id) = (&cx.shared.drivers, cx.name.as_str());
    drivers.hold(id, claims);
    let mut known = String::new();
    while let Err(why) = run.interruptible(drivers.prepared(id, &known)).await? {
        run.state.set_waiting(name, NOT_PREPARED, &why).await;
        known = why;
    }
    run.state.stop_waiting_for(name, NOT_PREPARED).await;
    Ok(())
}

/// Adds the claims' devices, mounts and variables. The container's own variables win.
pub(super) async fn add_claims(
    run: &mut Run,
    name: &str,
    claims: Vec<DriverClaim>,
    wanted: &mut ContainerConfig,
) -> Result<(), Halt> {
    if claims.is_empty() {
        return Ok(());
    }
    // An agent that has lost its ledger has them prepared again.
    await_drivers(run, name, &claims).await?;
    let (drivers, name) = (run.cx.shared.drivers.clone(), name.to_owned());
    let edits = run.blocking(move || drivers.edits(&claims, &name));
    let stage = "resolve the devices of the ResourceClaims";
    let edits = edits.await.ok_or(None)?.map_err(at(stage))?;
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
