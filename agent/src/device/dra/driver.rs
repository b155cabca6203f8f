//! The gRPC client of one DRA driver: version negotiation, prepare, unprepare and the health
//! stream.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use mete_proto::node::v1::DeviceHealth;
use parking_lot::Mutex;
use tokio::task::AbortHandle;
use tokio::time::{Instant, sleep, timeout};
use tonic::client::Grpc;
use tonic::codegen::http::uri::PathAndQuery;
use tonic::transport::Channel;
use tonic::{Code, Request, Status};
use tonic_prost::ProstCodec;

use super::ledger::Key;
use crate::device::{MAX_DEVICES, plugin};
use crate::kubelet::dra::{
    Claim, ClaimsRequest, Health, PrepareResponse, Prepared, UnprepareResponse, WatchRequest,
    WatchResponse,
};
use crate::kubelet::pluginregistration::PluginInfo;

/// The service names that drivers register with, in order of preference.
const CLAIM_SERVICES: [&str; 2] = ["v1.DRAPlugin", "v1beta1.DRAPlugin"];
const HEALTH_SERVICES: [&str; 2] = ["v1.DRAResourceHealth", "v1alpha1.DRAResourceHealth"];

/// The same timeout as a kubelet's, which drivers are written for.
const CALL_TIMEOUT: Duration = Duration::from_secs(45);
const RETRY_INTERVAL: Duration = Duration::from_secs(5);
/// The default and maximum lifetime of a health report, in seconds.
const REPORT_TTL_SECONDS: (u64, u64) = (30, 366 * 86_400);
/// Driver messages are truncated to what a pod status can hold.
const MAX_MESSAGE_LEN: usize = 1024;

/// Health reports by `POOL/DEVICE`, with their expiry times.
type Reports = BTreeMap<String, (DeviceHealth, Instant)>;

#[derive(Debug)]
pub(super) struct Driver {
    pub(super) name: String,
    pub(super) found_at: PathBuf,
    endpoint: PathBuf,
    service: &'static str,
    reports: Arc<Mutex<Reports>>,
    watching: Option<AbortHandle>,
}

impl Driver {
    /// Picks an API version and starts watching device health. Fails if no version is supported.
    pub(super) fn follow(socket: &Path, info: &PluginInfo) -> Result<Self, String> {
        let versions = &info.supported_versions;
        let supports = |service: &&str| versions.iter().any(|it| it == service);
        let service = CLAIM_SERVICES.into_iter().find(supports).ok_or_else(|| {
            let (offered, ours) = (versions.join(", "), CLAIM_SERVICES.join(" and "));
            format!("the driver supports only {offered}, but the agent needs one of {ours}")
        })?;
        let endpoint = match info.endpoint.as_str() {
            "" => socket.to_owned(),
            endpoint => endpoint.into(),
        };
        let reports = Arc::default();
        let watching = HEALTH_SERVICES.into_iter().find(supports).map(|service| {
            mete_client::spawn(watch(endpoint.clone(), service, Arc::clone(&reports)))
                .abort_handle()
        });
        Ok(Self {
            name: info.name.clone(),
            found_at: socket.to_owned(),
            endpoint,
            service,
            reports,
            watching,
        })
    }

    pub(super) async fn dial(&self) -> Result<DriverConnection, String> {
        let client = connect(&self.endpoint).await;
        Ok(DriverConnection {
            client: client.map_err(|status| status.message().to_owned())?,
            service: self.service,
        })
    }

    /// The device's health, if there is an unexpired report.
    pub(super) fn health(&self, device: &str) -> Option<DeviceHealth> {
        let reports = self.reports.lock();
        let (health, until) = reports.get(device)?;
        (Instant::now() < *until).then(|| health.clone())
    }
}

impl Drop for Driver {
    fn drop(&mut self) {
        self.watching.iter().for_each(AbortHandle::abort);
    }
}

/// A connection for one call.
#[derive(Debug)]
pub(super) struct DriverConnection {
    client: Grpc<Channel>,
    service: &'static str,
}

const CLAIM_OMITTED: &str = "the driver's reply omits this claim";

impl DriverConnection {
    pub(super) async fn prepare(self, key: &Key) -> Result<Prepared, String> {
        let mut answer: PrepareResponse = self.call("NodePrepareResources", key).await?;
        let prepared = answer.claims.remove(&key.uid).ok_or(CLAIM_OMITTED)?;
        without(&prepared.error).map(|()| prepared)
    }

    pub(super) async fn unprepare(self, key: &Key) -> Result<(), String> {
        let answer: UnprepareResponse = self.call("NodeUnprepareResources", key).await?;
        without(&answer.claims.get(&key.uid).ok_or(CLAIM_OMITTED)?.error)
    }

    async fn call<T>(mut self, method: &str, key: &Key) -> Result<T, String>
    where
        T: prost::Message + Default + 'static,
    {
        let claims = vec![Claim {
            namespace: key.namespace.clone(),
            uid: key.uid.clone(),
            name: key.name.clone(),
        }];
        let service = format!("k8s.io.kubelet.pkg.apis.dra.{}", self.service);
        let response = async {
            let (request, path) = (
                Request::new(ClaimsRequest { claims }),
                path(&service, method)?,
            );
            self.client
                .unary(request, path, ProstCodec::default())
                .await
        };
        match timeout(CALL_TIMEOUT, response).await {
            Ok(Ok(answer)) => Ok(answer.into_inner()),
            Ok(Err(status)) => Err(format!(
                "the driver returned an error: {}",
                short(status.message())
            )),
            Err(_) => Err(format!("the driver did not answer within {CALL_TIMEOUT:?}")),
        }
    }
}

fn without(error: &str) -> Result<(), String> {
    match error {
        "" => Ok(()),
        error => Err(format!("the driver returned an error: {}", short(error))),
    }
}

fn short(text: &str) -> &str {
    let end = text.floor_char_boundary(MAX_MESSAGE_LEN);
    text.get(..end).unwrap_or_default()
}

fn path(service: &str, method: &str) -> Result<PathAndQuery, Status> {
    let path = PathAndQuery::try_from(format!("/{service}/{method}"));
    path.map_err(|error| Status::internal(error.to_string()))
}

async fn connect(endpoint: &Path) -> Result<Grpc<Channel>, Status> {
    let not_connected = |_| {
        Status::unavailable(format!(
            "the driver does not listen at {}",
            endpoint.display()
        ))
    };
    let mut client = Grpc::new(plugin::dial(endpoint).await.map_err(not_connected)?);
    client.ready().await.map_err(not_connected)?;
    Ok(client)
}

/// Follows the health stream while the driver is registered. Reports are dropped when it ends.
async fn watch(endpoint: PathBuf, service: &str, reports: Arc<Mutex<Reports>>) {
    loop {
        let end = listen(&endpoint, service, &reports).await;
        reports.lock().clear();
        tracing::debug!(endpoint = %endpoint.display(), ?end, "the device health stream ended");
        if end.is_err_and(|status| status.code() == Code::Unimplemented) {
            return;
        }
        sleep(RETRY_INTERVAL).await;
    }
}

async fn listen(endpoint: &Path, service: &str, reports: &Mutex<Reports>) -> Result<(), Status> {
    let mut client = connect(endpoint).await?;
    let (request, path) = (
        Request::new(WatchRequest {}),
        path(service, "NodeWatchResources")?,
    );
    let stream = client.server_streaming(request, path, ProstCodec::default());
    let mut stream = stream.await?.into_inner();
    while let Some(message) = stream.message().await? {
        merge_reports(&mut reports.lock(), message, Instant::now());
    }
    Ok(())
}

/// Merges a health message. Devices that it omits keep their reports until those expire.
fn merge_reports(reports: &mut Reports, message: WatchResponse, now: Instant) {
    reports.retain(|_, (_, until)| now < *until);
    for report in message.devices {
        let Some(of) = &report.device else { continue };
        let name = format!("{}/{}", short(&of.pool_name), short(&of.device_name));
        reports.remove(&name);
        if report.health() == Health::Unknown || reports.len() >= MAX_DEVICES {
            continue;
        }
        let holds = match u64::try_from(report.health_check_timeout_seconds) {
            Ok(0) | Err(_) => REPORT_TTL_SECONDS.0,
            Ok(seconds) => seconds.min(REPORT_TTL_SECONDS.1),
        };
        let health = DeviceHealth {
            healthy: report.health() == Health::Healthy,
            message: short(&report.message).to_owned(),
        };
        reports.insert(name, (health, now + Duration::from_secs(holds)));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::kubelet::dra::{self, DeviceName};

    fn driver(version: &str) -> Result<Driver, String> {
        let info = PluginInfo {
            supported_versions: vec![version.to_owned()],
            ..PluginInfo::default()
        };
        Driver::follow(Path::new("nowhere"), &info)
    }

    #[test]
    fn version_mismatch_lists_supported_ones() {
        let why = driver("v9.DRAPlugin").expect_err("it is refused");
        let expected = "v9.DRAPlugin, but the agent needs one of v1.DRAPlugin";
        assert!(why.contains(expected), "{why}");
    }

    #[tokio::test(start_paused = true)]
    async fn health_reports_expire() {
        let driver = driver("v1beta1.DRAPlugin").expect("it is taken in");
        let report = |(name, seconds): (&str, i64)| dra::DeviceHealth {
            device: Some(DeviceName {
                pool_name: "p".to_owned(),
                device_name: name.to_owned(),
            }),
            health: Health::Unhealthy.into(),
            health_check_timeout_seconds: seconds,
            message: "€".repeat(1000),
        };
        let devices = [("a", -1), ("b", i64::MAX)].map(report).to_vec();
        merge_reports(
            &mut driver.reports.lock(),
            WatchResponse { devices },
            Instant::now(),
        );
        let known = driver.health("p/a").expect("it is new");
        assert_eq!((known.healthy, known.message.len()), (false, 1023));
        tokio::time::advance(Duration::from_secs(31)).await;
        assert!(driver.health("p/a").is_none() && driver.health("p/b").is_some());
    }
}
