//! Extracts and fetches the admin API's objects.

use mete_proto::admin::v1::object::Object as Content;
use mete_proto::admin::v1::{Framework, Kind, Object, Role};
use mete_proto::events::v1::{Event, WatchRequest};

use crate::client::events;
use crate::command::Client;
use crate::error::Outcome;

/// What the root of the tree is called.
pub const ROOT: &str = "/";

/// Opens a stream of the cluster's events.
pub async fn watch_events(
    client: &Client,
    request: WatchRequest,
) -> Outcome<tonic::Streaming<Event>> {
    let call = |channel| async move { events(channel).watch(request).await };
    client.cluster.read(call).await
}

/// Returns the framework in an object of the admin API.
pub fn framework_of(object: Object) -> Option<Framework> {
    let Content::Framework(framework) = object.object? else {
        return None;
    };
    Some(framework)
}

/// Returns the role in an object of the admin API.
pub fn role_of(object: Object) -> Option<Role> {
    let Content::Role(role) = object.object? else {
        return None;
    };
    Some(role)
}

/// The root's row, which only the leader has.
pub async fn root_row(client: &Client) -> Outcome<Role> {
    let (_, object) = client.cluster.get(Kind::Role, ROOT).await?;
    Ok(role_of(object).unwrap_or_default())
}
