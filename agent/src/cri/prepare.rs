//! Prepares what containers need before they are created: the pod's IP addresses, the framework's
//! secrets and projected files, volumes, and the image's user.

use std::collections::BTreeMap;
use std::sync::Arc;

use mete_model::container::{GroupNetwork, is_inside};

use super::api::{ContainerConfig, Int64Value};
use super::run::{Halt, Run, at};
use crate::runtime::{Ending, Stage, StageKind};

/// Records the sandbox's IP addresses, unless it uses the host's network.
pub(super) async fn find_address(run: &mut Run, sandbox: &str) -> Result<(), Halt> {
    if run.state.progress().sandbox_ms == 0 {
        let mut addresses = Vec::new();
        if run.state.group().network == GroupNetwork::Own {
            let status = run.query(|cx| async move { cx.client.sandbox_status(sandbox).await });
            let network = status.await?.network.unwrap_or_default();
            let others = network.additional_ips.into_iter().map(|other| other.ip);
            let all = std::iter::once(network.ip).chain(others);
            addresses.extend(all.filter(|address| !address.is_empty()));
        }
        run.state.record_sandbox(addresses).await;
    }
    run.state.publish();
    Ok(())
}

/// Waits for the framework's first `Supply` call.
pub(super) async fn await_supplies(run: &mut Run) -> Result<(), Halt> {
    while run.supplies().await?.is_none() {
        let mailbox = Arc::clone(&run.cx.mailbox);
        run.interruptible(async move { mailbox.supplied().await })
            .await?;
    }
    run.state.set_supplied();
    Ok(())
}

/// Creates the emptyDir volumes and `/etc/hosts`.
pub(super) async fn make_files(run: &mut Run) -> Result<(), Halt> {
    let (files, group) = (run.cx.files.clone(), run.state.group().clone());
    let address = match group.network {
        GroupNetwork::Own => Some(run.state.progress().addresses.first().cloned()),
        GroupNetwork::Host => None,
    };
    let created = run.blocking(move || {
        files.make(&group)?;
        match group.hosts.is_empty() {
            true => Ok(()),
            false => {
                let address = address.map(Option::unwrap_or_default);
                files.write_hosts(&group.hosts, address.as_deref())
            }
        }
    });
    Ok(created
        .await
        .ok_or(None)?
        .map_err(at("create the volumes"))?)
}

/// Adds a container's volume mounts.
pub(super) async fn add_mounts(
    run: &mut Run,
    name: &str,
    paths: BTreeMap<String, String>,
    wanted: &mut ContainerConfig,
) -> Result<(), Halt> {
    let (files, group) = (run.cx.files.clone(), run.state.group().clone());
    let mut container = run.state.container(name);
    for mount in &mut container.mounts {
        if let Some(path) = paths.get(&mount.target).filter(|path| is_inside(path)) {
            mount.path.clone_from(path);
        }
    }
    // NVIDIA's MPS works only with the `/dev/shm` that its device plugin mounts.
    if wanted
        .mounts
        .iter()
        .any(|it| it.container_path == "/dev/shm")
    {
        container.mounts.retain(|it| it.target != "/dev/shm");
    }
    let mounts = run.blocking(move || files.mounts(&group, &container)).await;
    let mounts = mounts.ok_or(None)?.map_err(at(Stage::new(
        StageKind::CheckContainer,
        "check the container's volumes",
    )))?;
    wanted.mounts.extend(mounts);
    Ok(())
}

/// Resolves the image's user if only `runAsGroup` or `runAsNonRoot` is set, and enforces
/// `runAsNonRoot`.
pub(super) async fn resolve_user(
    run: &mut Run,
    name: &str,
    image: &str,
    wanted: &mut ContainerConfig,
) -> Result<(), Halt> {
    let non_root = run.state.container(name).security.non_root;
    let linux = wanted.linux.get_or_insert_default();
    let security = linux.security_context.get_or_insert_default();
    let has_user = security.run_as_user.is_some() || !security.run_as_username.is_empty();
    if !has_user && (non_root || security.run_as_group.is_some()) {
        let found = run.query(|cx| async move { cx.client.image(image).await });
        let found = found.await?.unwrap_or_default();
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
        stage: Stage::new(StageKind::CheckContainer, "check the container's user"),
        errno: 0,
        text,
    }))
}
