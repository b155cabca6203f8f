//! Reads what a replay needs from a running cluster.

use mete_cli::command::Client;
use mete_cli::error::{CliError, Outcome};
use mete_cli::jobs::missing::MissingPeriods;
use mete_cli::nodes;
use mete_cli::text_file::refusal;
use mete_client::quota::{Change, file};
use mete_jobs::client::BatchConnection;
use mete_model::policy::Policy;
use mete_model::{Code, Inventory};
use mete_proto::admin::v1::{Filter, Kind, Node};
use mete_proto::batch::v1::{QueriedJob, QueryRequest};
use mete_proto::convert::{At, read_device, read_resources, whole};

use crate::cli::quota::export::roles_file;

/// A cluster as it is now, and its past jobs.
pub(super) struct Live {
    pub nodes: Vec<(String, Inventory)>,
    pub roles: Change,
    pub policy: Policy,
    pub jobs: Vec<QueriedJob>,
    pub warnings: Vec<String>,
}

impl Live {
    /// The jobs are those that had not ended at `since_ms`.
    pub(super) async fn fetch(client: &Client, since_ms: u64) -> Outcome<Self> {
        let batch = BatchConnection::open(&client.cluster).await?;
        let (mut jobs, mut missing, mut next) =
            (Vec::new(), MissingPeriods::default(), Some(String::new()));
        while let Some(page_token) = next {
            let request = QueryRequest {
                ended_after_ms: since_ms,
                history: true,
                page_token,
                ..QueryRequest::default()
            };
            let page = batch
                .ask(|mut batch| async move { batch.query(request).await })
                .await?;
            jobs.extend(page.jobs);
            missing.add(page.missing);
            if missing.is_temporary() {
                return Err(CliError::new(
                    Code::HistoryUnavailable,
                    missing.warnings().join("; "),
                ));
            }
            next = Some(page.next_page_token).filter(|it| !it.is_empty());
        }
        missing.retain_since(since_ms);
        let roles = file::read(&roles_file(client).await?.1);
        let mut roles = roles.map_err(|errors| refusal("the cluster's roles", "", errors))?;
        // A single window may have been accepted only because of the jobs that ran at the time.
        roles
            .calendar
            .retain(|_, it| it.as_ref().is_some_and(|it| it.time("repeat").is_some()));
        let (_, objects) = client.cluster.list(Kind::Node, Filter::default()).await?;
        Ok(Self {
            nodes: objects
                .into_iter()
                .filter_map(nodes::of)
                .filter(|it| it.state != "gone")
                .filter_map(simulated)
                .collect(),
            roles,
            policy: mete_client::policy::fetch(&client.cluster).await?.1,
            jobs,
            warnings: missing.warnings(),
        })
    }
}

fn simulated(node: Node) -> Option<(String, Inventory)> {
    let inventory = whole(|faults| {
        let total = read_resources(node.total, At::ROOT, faults)?;
        let devices = node
            .devices
            .into_iter()
            .map(|it| read_device(it, At::ROOT, faults))
            .collect::<Option<_>>()?;
        Some(Inventory {
            total,
            devices,
            labels: node.labels,
            ..Inventory::default()
        })
    });
    Some((node.name, inventory.ok()?))
}
