//! Reads the masters' record of this framework through the admin API.

use std::time::Duration;

use mete_client::Dialer;
use mete_client::admin::{self, Cluster};
use mete_client::security::CLUSTER_PRINCIPAL;
use mete_proto::admin::v1::object::Object;
use mete_proto::admin::v1::{Filter, Framework, Kind};

use crate::Config;

const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

pub(crate) fn client(config: &Config) -> Cluster {
    let dialer = Dialer::new(config.credentials.clone());
    Cluster::with_dialer(config.session.masters.clone(), REQUEST_TIMEOUT, dialer)
}

/// Refreshes the list of masters, and reads the framework's record from the leader.
pub(crate) async fn find(
    cluster: &mut Cluster,
    config: &mut Config,
) -> Result<Option<Framework>, admin::Error> {
    for master in cluster.raft().await?.masters {
        if !master.address.is_empty() && !config.session.masters.contains(&master.address) {
            config.session.masters.push(master.address);
            *cluster = client(config);
        }
    }
    let name = &config.session.name;
    let filter = Filter {
        name: name.clone(),
        exact: true,
        ..Filter::default()
    };
    let (_, objects) = cluster.list(Kind::Framework, filter).await?;
    Ok(objects.into_iter().find_map(|object| {
        let Object::Framework(row) = object.object? else {
            return None;
        };
        let is_own = row.name == *name && row.principal == CLUSTER_PRINCIPAL;
        (is_own && row.state != "torn_down").then_some(row)
    }))
}
