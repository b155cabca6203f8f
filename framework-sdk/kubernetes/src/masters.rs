//! Queries of the masters' admin API.

use mete_client::admin::{self, Cluster};
use mete_proto::admin::v1::object::Object as Row;
use mete_proto::admin::v1::{Filter, Kind};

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
    let frameworks = rows(cluster, Kind::Framework, Filter::default()).await?;
    Ok(frameworks.into_iter().find_map(|row| {
        let Row::Framework(it) = row else { return None };
        (it.name == name && it.state != "torn_down")
            .then(|| it.connected.unwrap_or(it.state == "connected"))
    }))
}
