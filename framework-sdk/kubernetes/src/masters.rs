//! Queries of the masters' admin and explain APIs.

use mete_client::admin::{self, Cluster};
use mete_proto::admin::v1::admin_service_client::AdminServiceClient;
use mete_proto::admin::v1::object::Object as Row;
use mete_proto::admin::v1::{Filter, Framework, Kind};
use mete_proto::explain::v1::explain_service_client::ExplainServiceClient;
use mete_sdk::Connection;
use tonic::transport::Channel;
use tonic::{Response, Status};

use crate::config::API_TIMEOUT;
use crate::shared::Shared;

pub(crate) async fn rows(
    cluster: &Cluster,
    kind: Kind,
    filter: Filter,
) -> Result<Vec<Row>, admin::Error> {
    let (_, objects) = Box::pin(cluster.list(kind, filter)).await?;
    Ok(objects.into_iter().filter_map(|it| it.object).collect())
}

/// Whether a framework has a session with the leader; `None` if it has never subscribed.
pub(crate) async fn is_connected(
    cluster: &Cluster,
    name: &str,
) -> Result<Option<bool>, admin::Error> {
    let found = framework(cluster, name).await?;
    Ok(found.map(|it| it.connected.unwrap_or(it.state == "connected")))
}

/// A framework's record, unless it was torn down.
pub(crate) async fn framework(
    cluster: &Cluster,
    name: &str,
) -> Result<Option<Framework>, admin::Error> {
    let frameworks = rows(cluster, Kind::Framework, Filter::default()).await?;
    Ok(frameworks.into_iter().find_map(|row| {
        let Row::Framework(it) = row else { return None };
        (it.name == name && it.state != "torn_down").then_some(it)
    }))
}

/// A client of the master with which the framework has its session.
pub(crate) async fn explainer(shared: &Shared) -> Result<ExplainServiceClient<Channel>, String> {
    channel(shared).await.map(ExplainServiceClient::new)
}

/// The same for its admin service.
pub(crate) async fn admin(shared: &Shared) -> Result<AdminServiceClient<Channel>, String> {
    channel(shared).await.map(AdminServiceClient::new)
}

async fn channel(shared: &Shared) -> Result<Channel, String> {
    let Connection::Connected { address } = shared.session.connection().borrow().clone() else {
        return Err("the framework cannot reach the masters".to_owned());
    };
    let channel = shared.config.session.dial.dial(&address).await;
    channel.map_err(|error| error.to_string())
}

pub(crate) async fn within_timeout<T>(
    call: impl Future<Output = Result<Response<T>, Status>>,
) -> Result<T, String> {
    let response = tokio::time::timeout(API_TIMEOUT, call).await;
    let response = response.map_err(|timed_out| timed_out.to_string())?;
    Ok(response.map_err(|status| status.to_string())?.into_inner())
}
