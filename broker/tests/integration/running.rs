//! A master that runs inside the test process, and its clients.
#![expect(clippy::unwrap_used, reason = "a test may stop at the first surprise")]

use std::time::Duration;

use mete_broker::{Config, Listeners, RunError, run};
use mete_proto::admin::v1::SetRoleRequest;
use mete_proto::admin::v1::admin_service_client::AdminServiceClient;
use mete_proto::framework::v1::framework_service_client::FrameworkServiceClient;
use tokio::net::TcpListener;
use tokio::sync::oneshot;
use tokio::task::JoinHandle;
use tonic::Status;
use tonic::transport::{Channel, Endpoint};
use tonic_types::StatusExt;

/// Dropping it stops the master.
pub(crate) struct Master {
    pub(crate) address: String,
    pub(crate) channel: Channel,
    end: oneshot::Sender<()>,
    pub(crate) ended: JoinHandle<Result<(), RunError>>,
}

impl Master {
    /// Starts a master on any free port.
    pub(crate) async fn with(config: Config) -> Self {
        Self::on(TcpListener::bind("127.0.0.1:0").await.unwrap(), config)
    }

    pub(crate) fn on(listener: TcpListener, config: Config) -> Self {
        let address = listener.local_addr().unwrap().to_string();
        let (end, stop) = oneshot::channel::<()>();
        let listeners = Listeners {
            grpc: vec![listener],
        };
        let ended = tokio::spawn(run(config, listeners, async {
            let _ = stop.await;
        }));
        let endpoint = Endpoint::from_shared(format!("http://{address}")).unwrap();
        Self {
            address,
            channel: endpoint.connect_lazy(),
            end,
            ended,
        }
    }

    pub(crate) async fn stop_within(self, timeout: Duration) -> Result<(), RunError> {
        let _ = self.end.send(());
        let ended = tokio::time::timeout(timeout, self.ended).await;
        ended.unwrap().unwrap()
    }

    pub(crate) fn admin(&self) -> AdminServiceClient<Channel> {
        AdminServiceClient::new(self.channel.clone())
    }

    pub(crate) fn frameworks(&self) -> FrameworkServiceClient<Channel> {
        FrameworkServiceClient::new(self.channel.clone())
    }

    /// Creates a role and returns the revision.
    pub(crate) async fn set_role(&self, path: &str) -> u64 {
        let request = SetRoleRequest {
            path: path.to_owned(),
            ..SetRoleRequest::default()
        };
        let answer = self.admin().set_role(request).await.unwrap();
        answer.into_inner().revision
    }
}

pub(crate) fn reason(status: &Status) -> String {
    status.get_details_error_info().unwrap().reason
}

pub(crate) fn fields(status: &Status) -> Vec<String> {
    let violations = status.get_details_bad_request().unwrap().field_violations;
    violations.into_iter().map(|it| it.field).collect()
}
