//! The kubelet plugin of the DRA driver `devices.mete`. It prepares a ResourceClaim only once a
//! pod's run holds the claim's devices, and passes them to the runtime in a CDI spec.

use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::path::PathBuf;
use std::time::Duration;

use mete_common::fs;
use mete_model::text::is_word;
use mete_proto::kubelet::devices::DRIVER;
use serde_json::json;
use tokio::time::{Instant, sleep};
use tonic::service::Routes;
use tonic::{Request, Response, Status};

use super::endpoints::SocketServer;
use super::records::{Record, Via};
use super::source::read_json;
use super::view::Usage;
use super::{SYNC_INTERVAL, Sharing, container, retry};
use crate::device::Devices;
use crate::kubelet::dra::{
    ClaimsRequest, Device, PrepareResponse, Prepared, UnprepareResponse, Unprepared,
};
use crate::kubelet::dra_plugin_server::{DraPlugin, DraPluginServer};
use crate::kubelet::pluginregistration::registration_server::{Registration, RegistrationServer};
use crate::kubelet::pluginregistration::{
    InfoRequest, PluginInfo, RegistrationStatus, RegistrationStatusResponse,
};

/// Below the kubelet's timeout of 45 seconds, so that the pod's event has the reason.
const PREPARE_TIMEOUT: Duration = Duration::from_secs(40);
const RETRY_INTERVAL: Duration = Duration::from_secs(10);

/// The part of a claim's CDI spec that the agent reads back.
#[derive(Debug, Default, serde::Deserialize)]
struct WrittenSpec {
    /// The CDI names of each request, separated by commas.
    annotations: BTreeMap<String, String>,
}

impl Sharing {
    /// Serves the plugin from the time that the node has a device. Never returns.
    pub(super) async fn serve_claims(&self) {
        while self.devices.described().is_empty() && self.devices.pod_shares().is_empty() {
            sleep(SYNC_INTERVAL).await;
        }
        let socket = self.registry_directory().join(format!("{DRIVER}-reg.sock"));
        loop {
            let routes = Routes::new(RegistrationServer::new(self.clone()))
                .add_service(DraPluginServer::new(self.clone()));
            match SocketServer::start(&socket, routes) {
                Ok(server) => {
                    while server.is_reachable() {
                        sleep(SYNC_INTERVAL).await;
                    }
                }
                Err(error) => tracing::warn!(%error, "cannot serve {}; retrying", socket.display()),
            }
            sleep(RETRY_INTERVAL).await;
        }
    }

    fn spec_path(&self, claim: &str) -> Result<PathBuf, String> {
        if !is_word(claim, 128) {
            return Err(format!("'{claim}' is not a valid UID"));
        }
        let directory = self.devices.0.settings.cdi.last();
        let directory = directory.ok_or("the mete agent has no CDI directory")?;
        Ok(directory.join(format!("{DRIVER}-{claim}.json")))
    }

    async fn prepare(&self, claim: &str, until: Instant) -> Result<Vec<Device>, String> {
        let path = self.spec_path(claim)?;
        self.sync().await?;
        let records = retry(until, || async {
            self.with_usage(|usage| record(&self.devices, usage, claim))
        })
        .await?;
        self.sync().await?;
        let (mut requests, mut devices) = (BTreeMap::<_, Vec<_>>::new(), Vec::new());
        for Record { device, via, .. } in records {
            if let Via::Claim { request, name, .. } = via {
                requests.entry(request.clone()).or_default().push(device);
                devices.push((request, name));
            }
        }
        // A restarted kubelet prepares the claims of running pods again. Their plugins must not be
        // called twice.
        let mut names = read_json::<WrittenSpec>(&path)?.annotations;
        if names.is_empty() {
            let (kind, mut entries) = (format!("{DRIVER}/claim"), Vec::new());
            for (request, shares) in requests {
                let reply =
                    container::reply(container::edits(&self.devices, &shares, until).await?);
                let name = format!("{claim}-{request}");
                entries
                    .push(json!({ "name": name, "containerEdits": container::cdi_edits(&reply) }));
                let mut all = vec![format!("{kind}={name}")];
                all.extend(reply.cdi_devices.into_iter().map(|it| it.name));
                names.insert(request, all.join(","));
            }
            let spec = json!({ "cdiVersion": "0.6.0", "kind": kind, "annotations": names, "devices": entries });
            path.parent()
                .map_or(Ok(()), std::fs::create_dir_all)
                .and_then(|()| {
                    fs::replace(&path, spec.to_string().as_bytes(), 0o600, fs::Sync::File)
                })
                .map_err(|error| format!("cannot write {}: {error}", path.display()))?;
        }
        let devices = devices.into_iter().map(|(request, device_name)| {
            // The first device of a request carries the edits of all.
            let names = names.remove(&request).unwrap_or_default();
            Device {
                request_names: vec![request],
                pool_name: self.kubelet.node_name.clone(),
                device_name,
                cdi_device_ids: names.split_terminator(',').map(str::to_owned).collect(),
            }
        });
        Ok(devices.collect())
    }

    async fn unprepare(&self, claim: &str) -> Result<(), String> {
        let path = self.spec_path(claim)?;
        if let Err(error) = std::fs::remove_file(&path)
            && error.kind() != ErrorKind::NotFound
        {
            return Err(format!("cannot remove {}: {error}", path.display()));
        }
        self.sync().await?;
        self.state()
            .records
            .lock()
            .release(|it| it.is_in_claim(claim));
        self.sync().await
    }
}

/// Returns a claim's records, creating them from the run that holds its devices.
fn record(devices: &Devices, usage: Usage<'_>, claim: &str) -> Result<Vec<Record>, String> {
    let known = usage.records.0.iter().filter(|it| it.is_in_claim(claim));
    let mut records: Vec<_> = known.cloned().collect();
    if !records.is_empty() {
        return Ok(records);
    }
    // The claim may have been allocated again while the run of its previous pod is ending.
    let mut runs = usage
        .holds
        .iter()
        .filter_map(|it| Some((it, it.pod.get()?)));
    let run = runs.rfind(|(_, pod)| pod.has_claim(claim));
    let (hold, pod) =
        run.ok_or("mete has not granted the claim's devices to a pod on this node")?;
    for (id, device) in pod
        .claimed
        .clone()
        .into_iter()
        .filter(|(_, it)| it.claim == claim)
    {
        // The same claim has it from its vendor's driver.
        if devices
            .device_in_driver(&id)
            .is_some_and(|(_, name)| name == device.name)
        {
            continue;
        }
        if let Some(other) = usage.records.of_device(&id).next() {
            return Err(other.describe());
        }
        let share = hold.shares.iter().find(|it| it.id == id);
        let share = share.ok_or_else(|| format!("mete has not granted {id} to the pod"))?;
        let via = Via::Claim {
            uid: device.claim,
            request: device.request,
            name: device.name,
        };
        records.push(Record::new(share.clone(), Some(pod.uid.clone()), via));
    }
    usage.records.0.extend_from_slice(&records);
    Ok(records)
}

#[tonic::async_trait]
impl DraPlugin for Sharing {
    async fn node_prepare_resources(
        &self,
        request: Request<ClaimsRequest>,
    ) -> Result<Response<PrepareResponse>, Status> {
        let (mut claims, until) = (BTreeMap::new(), Instant::now() + PREPARE_TIMEOUT);
        for claim in request.into_inner().claims {
            let mut prepared = Prepared::default();
            match self.prepare(&claim.uid, until).await {
                Ok(devices) => prepared.devices = devices,
                Err(error) => prepared.error = error,
            }
            claims.insert(claim.uid, prepared);
        }
        Ok(Response::new(PrepareResponse { claims }))
    }

    async fn node_unprepare_resources(
        &self,
        request: Request<ClaimsRequest>,
    ) -> Result<Response<UnprepareResponse>, Status> {
        let mut claims = BTreeMap::new();
        for claim in request.into_inner().claims {
            let error = self.unprepare(&claim.uid).await.err().unwrap_or_default();
            claims.insert(claim.uid, Unprepared { error });
        }
        Ok(Response::new(UnprepareResponse { claims }))
    }
}

#[tonic::async_trait]
impl Registration for Sharing {
    async fn get_info(&self, _: Request<InfoRequest>) -> Result<Response<PluginInfo>, Status> {
        Ok(Response::new(PluginInfo {
            r#type: "DRAPlugin".to_owned(),
            name: DRIVER.to_owned(),
            endpoint: String::new(),
            supported_versions: vec!["v1.DRAPlugin".to_owned()],
        }))
    }

    async fn notify_registration_status(
        &self,
        request: Request<RegistrationStatus>,
    ) -> Result<Response<RegistrationStatusResponse>, Status> {
        let RegistrationStatus {
            plugin_registered,
            error,
        } = request.into_inner();
        if !plugin_registered {
            tracing::warn!(error, "the kubelet rejected the DRA driver {DRIVER}");
        }
        Ok(Response::new(RegistrationStatusResponse {}))
    }
}
