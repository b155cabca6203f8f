//! The CRI client: gRPC calls over the runtime's socket, with timeouts and concurrency limits.
//!
//! Errors distinguish an unavailable runtime from a refused call and a missing object.

use std::collections::BTreeMap;
use std::path::Path;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::timeout;
use tonic::transport::{Channel, Endpoint, Uri};
use tonic::{Code, Response, Status};

use super::api::content::content_client::ContentClient;
use super::api::content::{self, ListStatusesRequest};
use super::api::image_service_client::ImageServiceClient;
use super::api::metadata::containers_client::ContainersClient;
use super::api::metadata::{self, FieldMask, GetContainerRequest, UpdateContainerRequest};
use super::api::runtime_service_client::RuntimeServiceClient;
use super::api::{
    AttachRequest, AuthConfig, CgroupDriver, Container, ContainerConfig, ContainerFilter,
    ContainerStats, ContainerStatsFilter, ContainerStatus, ContainerStatusRequest,
    CreateContainerRequest, ExecRequest, ExecSyncRequest, ExecSyncResponse, Image,
    ImageFsInfoRequest, ImageSpec, ImageStatusRequest, LinuxContainerResources,
    ListContainerStatsRequest, ListContainersRequest, ListImagesRequest, ListPodSandboxRequest,
    PodSandbox, PodSandboxConfig, PodSandboxFilter, PodSandboxStatus, PodSandboxStatusRequest,
    PortForwardRequest, PullImageRequest, RemoveContainerRequest, RemoveImageRequest,
    RemovePodSandboxRequest, RunPodSandboxRequest, RuntimeConfigRequest, StartContainerRequest,
    StatusRequest, StopContainerRequest, StopPodSandboxRequest, UpdateContainerResourcesRequest,
    VersionRequest,
};
use super::connection::HeldConnector;

/// Timeout for connecting, and for calls that the runtime answers from memory.
const QUICK_TIMEOUT: Duration = Duration::from_secs(10);
/// Timeout for calls that create, start or remove something.
pub(super) const SLOW_TIMEOUT: Duration = Duration::from_secs(120);
/// Concurrent slow calls. More only make the runtime slower.
const MAX_SLOW_CALLS: usize = 16;
/// Concurrent sandbox creations. The lower limit lets the first pods of a burst finish early
/// instead of all at the end.
const MAX_SANDBOX_CREATIONS: usize = 6;
/// The containerd namespace of CRI images.
const NAMESPACE: &str = "k8s.io";
/// Large enough for a list of all containers of a node.
const MAX_RESPONSE_LEN: usize = 64 << 20;

/// Why a CRI call failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum CriError {
    /// The runtime did not answer; the call may or may not have taken effect.
    #[error("the container runtime does not answer: {0}")]
    Unavailable(String),
    /// The runtime returned an error.
    #[error("{0}")]
    Refused(String),
    /// The sandbox, container or image does not exist.
    #[error("{0}")]
    NotFound(String),
}

impl CriError {
    pub(super) fn is_unavailable(&self) -> bool {
        matches!(self, Self::Unavailable(_))
    }
}

impl From<Status> for CriError {
    fn from(status: Status) -> Self {
        let text = status.message().to_owned();
        let is_starting = text.contains("server is not initialized yet");
        let transient = [Code::Unavailable, Code::DeadlineExceeded, Code::Cancelled];
        // A status that the runtime has sent has no source.
        let is_broken = std::error::Error::source(&status).is_some();
        if is_starting || is_broken || transient.contains(&status.code()) {
            Self::Unavailable(text)
        } else if status.code() == Code::NotFound {
            Self::NotFound(text)
        } else {
            Self::Refused(text)
        }
    }
}

/// The runtime's version and configuration.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct RuntimeInfo {
    /// "containerd".
    pub(super) name: String,
    pub(super) version: String,
    /// The messages of its status conditions that are false, by type.
    pub(super) not_ready: BTreeMap<String, String>,
    /// It uses the systemd cgroup driver.
    pub(super) is_systemd: bool,
    /// It sets negative OOM scores, which this host refuses.
    pub(super) wants_scores: bool,
    /// It reads CDI specs itself.
    pub(super) has_cdi: bool,
}

/// The download of one image layer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct LayerDownload {
    /// containerd's name for it.
    pub(super) name: String,
    /// Bytes.
    pub(super) done: u64,
    /// Bytes; 0 = not known.
    pub(super) total: u64,
}

/// A handle to one container runtime.
#[derive(Clone, Debug)]
pub(super) struct Client {
    runtime: RuntimeServiceClient<Channel>,
    images: ImageServiceClient<Channel>,
    content: ContentClient<Channel>,
    metadata: ContainersClient<Channel>,
    /// For create and start calls; a read-only client has none.
    held_connection: Option<(Arc<HeldConnector>, RuntimeServiceClient<Channel>)>,
    permits: Arc<Semaphore>,
    sandboxes: Arc<Semaphore>,
}

async fn within<T>(
    limit: Duration,
    call: impl Future<Output = Result<Response<T>, Status>>,
) -> Result<T, CriError> {
    match timeout(limit, call).await {
        Ok(Ok(answer)) => Ok(answer.into_inner()),
        Ok(Err(status)) => Err(status.into()),
        Err(_) => Err(CriError::Unavailable(format!(
            "timed out after {} s",
            limit.as_secs()
        ))),
    }
}

/// A request to one of containerd's own services.
fn in_namespace<T>(message: T) -> tonic::Request<T> {
    let mut request = tonic::Request::new(message);
    let namespace = tonic::metadata::MetadataValue::from_static(NAMESPACE);
    request
        .metadata_mut()
        .insert("containerd-namespace", namespace);
    request
}

impl Client {
    /// Connects lazily, and reconnects after a failure.
    ///
    /// # Errors
    /// The path is not a valid URI.
    pub(super) fn new(socket: &Path) -> Result<Self, tonic::transport::Error> {
        let endpoint = Endpoint::from_shared(format!("unix://{}", socket.display()))?;
        // By itself the client would name the path as authority, which many servers refuse.
        let origin = Uri::from_static("http://localhost");
        let channel = endpoint
            .origin(origin)
            .connect_timeout(QUICK_TIMEOUT)
            .connect_lazy();
        Ok(Self {
            runtime: RuntimeServiceClient::new(channel.clone())
                .max_decoding_message_size(MAX_RESPONSE_LEN),
            images: ImageServiceClient::new(channel.clone()),
            metadata: ContainersClient::new(channel.clone()),
            content: ContentClient::new(channel),
            held_connection: None,
            permits: Arc::new(Semaphore::new(MAX_SLOW_CALLS)),
            sandboxes: Arc::new(Semaphore::new(MAX_SANDBOX_CREATIONS)),
        })
    }

    /// Sends create and start calls over this connection.
    pub(super) fn starting_on(mut self, held_connection: HeldConnector) -> Self {
        let endpoint = Endpoint::from_static("http://localhost").connect_timeout(QUICK_TIMEOUT);
        let channel = endpoint.connect_with_connector_lazy(held_connection.clone());
        self.held_connection = Some((
            Arc::new(held_connection),
            RuntimeServiceClient::new(channel),
        ));
        self
    }

    /// The number of slow calls in flight.
    pub(super) fn in_flight(&self) -> u32 {
        u32::try_from(MAX_SLOW_CALLS.saturating_sub(self.permits.available_permits())).unwrap_or(0)
    }

    /// Stops the process that holds the connection for starts.
    pub(super) fn close(&self) {
        if let Some((held_connection, _)) = &self.held_connection {
            held_connection.end();
        }
    }

    /// The connection for create and start calls, and a client on it.
    fn held_connection(
        &self,
    ) -> Result<(Arc<HeldConnector>, RuntimeServiceClient<Channel>), CriError> {
        let read_only = || CriError::Refused("this CRI client is read-only".to_owned());
        self.held_connection.clone().ok_or_else(read_only)
    }

    /// Makes a slow call within the concurrency limit.
    fn slow_call<'a, T: 'a>(
        &'a self,
        call: impl Future<Output = Result<Response<T>, Status>> + Send + 'a,
    ) -> Pin<Box<dyn Future<Output = Result<T, CriError>> + Send + 'a>> {
        Box::pin(async move {
            // Never closed.
            let _permit = self.permits.acquire().await;
            within(SLOW_TIMEOUT, call).await
        })
    }

    pub(super) async fn about(&self) -> Result<RuntimeInfo, CriError> {
        let mut held_connection = self.runtime.clone();
        let version = within(
            QUICK_TIMEOUT,
            held_connection.version(VersionRequest::default()),
        )
        .await?;
        let status = within(
            QUICK_TIMEOUT,
            held_connection.status(StatusRequest { verbose: true }),
        )
        .await?;
        let conditions = status.status.unwrap_or_default().conditions;
        let not_ready = conditions.into_iter().filter(|condition| !condition.status);
        let config = status.info.get("config");
        let config_has = |text: &str| config.is_some_and(|config| config.contains(text));
        let is_systemd = match within(
            QUICK_TIMEOUT,
            held_connection.runtime_config(RuntimeConfigRequest {}),
        )
        .await
        {
            Ok(config) => config
                .linux
                .is_some_and(|linux| linux.cgroup_driver() == CgroupDriver::Systemd),
            Err(failed) if failed.is_unavailable() => return Err(failed),
            // Older releases report it only in their configuration.
            Err(_) => config_has("\"SystemdCgroup\":true"),
        };
        let lowers = config_has("\"restrictOOMScoreAdj\":false");
        let is_old = version.runtime_name == "containerd"
            && version
                .runtime_version
                .trim_start_matches('v')
                .starts_with("1.");
        Ok(RuntimeInfo {
            has_cdi: config_has("\"enableCDI\":true")
                || !(is_old || config_has("\"enableCDI\":false")),
            wants_scores: lowers && !can_lower_score(),
            name: version.runtime_name,
            version: version.runtime_version,
            not_ready: not_ready
                .map(|condition| (condition.r#type, condition.message))
                .collect(),
            is_systemd,
        })
    }

    /// A container's OCI spec. Only containerd has this call.
    pub(super) async fn oci_spec(&self, id: &str) -> Result<metadata::Any, CriError> {
        let request = in_namespace(GetContainerRequest { id: id.to_owned() });
        let found = within(QUICK_TIMEOUT, self.metadata.clone().get(request)).await?;
        Ok(found.container.and_then(|it| it.spec).unwrap_or_default())
    }

    /// Replaces the OCI spec of a container that has not started.
    pub(super) async fn set_oci_spec(&self, id: &str, spec: metadata::Any) -> Result<(), CriError> {
        let (id, spec, paths) = (id.to_owned(), Some(spec), vec!["spec".to_owned()]);
        let request = in_namespace(UpdateContainerRequest {
            container: Some(metadata::Container { id, spec }),
            update_mask: Some(FieldMask { paths }),
        });
        let mut client = self.metadata.clone();
        self.slow_call(client.update(request)).await.map(drop)
    }

    /// The messages of the runtime's status conditions that are false, by type.
    pub(super) async fn not_ready(&self) -> Result<BTreeMap<String, String>, CriError> {
        let mut held_connection = self.runtime.clone();
        let status = within(
            QUICK_TIMEOUT,
            held_connection.status(StatusRequest::default()),
        )
        .await?;
        let all = status.status.unwrap_or_default().conditions.into_iter();
        Ok(all
            .filter(|it| !it.status)
            .map(|it| (it.r#type, it.message))
            .collect())
    }

    /// Looks up a local image.
    pub(super) async fn image(&self, name: &str) -> Result<Option<Image>, CriError> {
        let image = Some(ImageSpec {
            image: name.to_owned(),
        });
        let mut held_connection = self.images.clone();
        let answer = within(
            QUICK_TIMEOUT,
            held_connection.image_status(ImageStatusRequest { image }),
        )
        .await?;
        Ok(answer.image)
    }

    pub(super) async fn images(&self) -> Result<Vec<Image>, CriError> {
        let mut held_connection = self.images.clone();
        let listing = held_connection.list_images(ListImagesRequest {});
        Ok(within(QUICK_TIMEOUT, listing).await?.images)
    }

    /// Removes an image with all of its names.
    pub(super) async fn remove_image(&self, id: &str) -> Result<(), CriError> {
        let image = Some(ImageSpec {
            image: id.to_owned(),
        });
        let mut held_connection = self.images.clone();
        ignore_missing(
            self.slow_call(held_connection.remove_image(RemoveImageRequest { image }))
                .await,
        )
    }

    /// A directory on the file system that holds the images.
    pub(super) async fn image_directory(&self) -> Result<Option<String>, CriError> {
        let mut held_connection = self.images.clone();
        let info = within(
            QUICK_TIMEOUT,
            held_connection.image_fs_info(ImageFsInfoRequest {}),
        )
        .await?;
        Ok(info
            .image_filesystems
            .into_iter()
            .find_map(|it| Some(it.fs_id?.mountpoint)))
    }

    /// Pulls an image and returns its id. Has no timeout: drop the future to cancel.
    pub(super) async fn pull(
        &self,
        name: &str,
        auth: Option<AuthConfig>,
        sandbox: &PodSandboxConfig,
    ) -> Result<String, CriError> {
        let request = PullImageRequest {
            auth,
            image: Some(ImageSpec {
                image: name.to_owned(),
            }),
            sandbox_config: Some(sandbox.clone()),
        };
        let answer = self.images.clone().pull_image(request).await?;
        Ok(answer.into_inner().image_ref)
    }

    /// The layer downloads that started since `since_ms`. Only containerd supports this.
    pub(super) async fn fetches(&self, since_ms: u64) -> Result<Vec<LayerDownload>, CriError> {
        let request = in_namespace(ListStatusesRequest::default());
        let mut held_connection = self.content.clone();
        let listed = within(QUICK_TIMEOUT, held_connection.list_statuses(request)).await?;
        let is_new = |status: &content::Status| {
            let started_at = status.started_at.as_ref();
            let started_at = started_at.and_then(|at| u64::try_from(at.seconds).ok());
            // The timestamp has whole seconds.
            started_at.is_some_and(|started_at| started_at >= since_ms / 1000)
        };
        let new = listed.statuses.into_iter().filter(is_new);
        let number = |number: i64| u64::try_from(number).unwrap_or(0);
        let fetches = new.map(|status| LayerDownload {
            name: status.r#ref,
            done: number(status.offset),
            total: number(status.total),
        });
        Ok(fetches.collect())
    }

    /// The sandboxes with these labels.
    pub(super) async fn sandboxes(
        &self,
        labels: BTreeMap<String, String>,
    ) -> Result<Vec<PodSandbox>, CriError> {
        let filter = Some(PodSandboxFilter {
            label_selector: labels,
        });
        let mut held_connection = self.runtime.clone();
        let listed = held_connection.list_pod_sandbox(ListPodSandboxRequest { filter });
        Ok(within(QUICK_TIMEOUT, listed).await?.items)
    }

    /// The containers with these labels, in any state.
    pub(super) async fn containers(
        &self,
        labels: BTreeMap<String, String>,
    ) -> Result<Vec<Container>, CriError> {
        let filter = Some(ContainerFilter {
            label_selector: labels,
        });
        let mut held_connection = self.runtime.clone();
        let listed = held_connection.list_containers(ListContainersRequest { filter });
        Ok(within(QUICK_TIMEOUT, listed).await?.containers)
    }

    /// A permit to create a sandbox with its own network. Waiting for it is cancel-safe.
    pub(super) async fn sandbox_permit(&self) -> Option<OwnedSemaphorePermit> {
        // Never closed.
        Arc::clone(&self.sandboxes).acquire_owned().await.ok()
    }

    pub(super) async fn run_sandbox(
        &self,
        config: PodSandboxConfig,
        runtime_handler: String,
    ) -> Result<String, CriError> {
        let (held_connection, mut runtime) = self.held_connection()?;
        let run = runtime.run_pod_sandbox(RunPodSandboxRequest {
            config: Some(config),
            runtime_handler,
        });
        Ok(held_connection
            .during(None, self.slow_call(run))
            .await?
            .pod_sandbox_id)
    }

    /// Stops and removes a sandbox and its containers. Succeeds if it is already gone.
    pub(super) async fn remove_sandbox(&self, id: &str) -> Result<(), CriError> {
        let pod_sandbox_id = id.to_owned();
        let mut held_connection = self.runtime.clone();
        let stop = held_connection.stop_pod_sandbox(StopPodSandboxRequest {
            pod_sandbox_id: pod_sandbox_id.clone(),
        });
        ignore_missing(self.slow_call(stop).await)?;
        let remove = held_connection.remove_pod_sandbox(RemovePodSandboxRequest { pod_sandbox_id });
        ignore_missing(self.slow_call(remove).await)
    }

    pub(super) async fn create(
        &self,
        sandbox: &str,
        config: ContainerConfig,
        sandbox_config: PodSandboxConfig,
    ) -> Result<String, CriError> {
        let request = CreateContainerRequest {
            pod_sandbox_id: sandbox.to_owned(),
            config: Some(config),
            sandbox_config: Some(sandbox_config),
        };
        let (held_connection, mut runtime) = self.held_connection()?;
        let create = self.slow_call(runtime.create_container(request));
        Ok(held_connection.during(None, create).await?.container_id)
    }

    pub(super) async fn start(&self, id: &str) -> Result<(), CriError> {
        let container_id = id.to_owned();
        let (held_connection, mut runtime) = self.held_connection()?;
        let start = runtime.start_container(StartContainerRequest { container_id });
        held_connection
            .during(Some(id), self.slow_call(start))
            .await
            .map(drop)
    }

    /// Changes the limits of a running container.
    pub(super) async fn update(
        &self,
        id: &str,
        linux: LinuxContainerResources,
    ) -> Result<(), CriError> {
        let request = UpdateContainerResourcesRequest {
            container_id: id.to_owned(),
            linux: Some(linux),
        };
        let mut held_connection = self.runtime.clone();
        self.slow_call(held_connection.update_container_resources(request))
            .await
            .map(drop)
    }

    /// Sends the stop signal, and SIGKILL after the grace. Succeeds if the container is gone.
    pub(super) async fn stop(&self, id: &str, grace: Duration) -> Result<(), CriError> {
        let request = StopContainerRequest {
            container_id: id.to_owned(),
            timeout: whole_seconds(grace),
        };
        let mut held_connection = self.runtime.clone();
        let limit = grace.saturating_add(SLOW_TIMEOUT);
        ignore_missing(within(limit, held_connection.stop_container(request)).await)
    }

    pub(super) async fn remove(&self, id: &str) -> Result<(), CriError> {
        let container_id = id.to_owned();
        let mut held_connection = self.runtime.clone();
        let remove = held_connection.remove_container(RemoveContainerRequest { container_id });
        ignore_missing(self.slow_call(remove).await)
    }

    pub(super) async fn status(&self, id: &str) -> Result<ContainerStatus, CriError> {
        let container_id = id.to_owned();
        let mut held_connection = self.runtime.clone();
        let status = held_connection.container_status(ContainerStatusRequest { container_id });
        let status = within(QUICK_TIMEOUT, status).await?.status;
        status
            .ok_or_else(|| CriError::Refused("the runtime returned no container status".to_owned()))
    }

    /// The usage of the containers with these labels.
    pub(super) async fn stats(
        &self,
        labels: BTreeMap<String, String>,
    ) -> Result<Vec<ContainerStats>, CriError> {
        let filter = Some(ContainerStatsFilter {
            label_selector: labels,
        });
        let mut held_connection = self.runtime.clone();
        let listed = held_connection.list_container_stats(ListContainerStatsRequest { filter });
        Ok(within(QUICK_TIMEOUT, listed).await?.stats)
    }

    /// A sandbox with its network.
    pub(super) async fn sandbox_status(&self, id: &str) -> Result<PodSandboxStatus, CriError> {
        let pod_sandbox_id = id.to_owned();
        let mut held_connection = self.runtime.clone();
        let status = held_connection.pod_sandbox_status(PodSandboxStatusRequest { pod_sandbox_id });
        Ok(within(QUICK_TIMEOUT, status)
            .await?
            .status
            .unwrap_or_default())
    }

    /// Runs a command in a container to its end. The runtime ends one that takes longer than
    /// `limit`, in whole seconds.
    pub(super) async fn exec_sync(
        &self,
        id: &str,
        command: &[String],
        limit: Duration,
    ) -> Result<ExecSyncResponse, CriError> {
        let request = ExecSyncRequest {
            container_id: id.to_owned(),
            cmd: command.to_vec(),
            timeout: whole_seconds(limit),
        };
        let mut held_connection = self.runtime.clone();
        Ok(held_connection.exec_sync(request).await?.into_inner())
    }

    /// Returns the streaming URL for port forwarding.
    pub(super) async fn forward(&self, request: PortForwardRequest) -> Result<String, CriError> {
        let mut held_connection = self.runtime.clone();
        Ok(within(QUICK_TIMEOUT, held_connection.port_forward(request))
            .await?
            .url)
    }

    /// Returns the streaming URL for a new command.
    pub(super) async fn exec(&self, request: ExecRequest) -> Result<String, CriError> {
        let mut held_connection = self.runtime.clone();
        Ok(within(QUICK_TIMEOUT, held_connection.exec(request))
            .await?
            .url)
    }

    /// Returns the streaming URL for a container's own stdio.
    pub(super) async fn attach(&self, request: AttachRequest) -> Result<String, CriError> {
        let mut held_connection = self.runtime.clone();
        Ok(within(QUICK_TIMEOUT, held_connection.attach(request))
            .await?
            .url)
    }
}

/// Whether this process may set a negative `oom_score_adj`.
fn can_lower_score() -> bool {
    let score = "/proc/self/oom_score_adj";
    let before = std::fs::read_to_string(score).unwrap_or_else(|_| "0".to_owned());
    let lowered = std::fs::write(score, "-998");
    let _restored = std::fs::write(score, before.trim());
    lowered.is_ok()
}

/// Rounds up to the whole seconds that CRI timeouts are given in.
fn whole_seconds(span: Duration) -> i64 {
    i64::try_from(span.as_nanos().div_ceil(1_000_000_000)).unwrap_or(i64::MAX)
}

/// Treats "not found" as success.
fn ignore_missing<T>(answer: Result<T, CriError>) -> Result<(), CriError> {
    match answer {
        Ok(_) | Err(CriError::NotFound(_)) => Ok(()),
        Err(failed) => Err(failed),
    }
}
