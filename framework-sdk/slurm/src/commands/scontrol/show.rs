//! `scontrol show` and `scontrol ping`.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use mete_batch::hostlist;
use mete_batch::queue::MAX_JOBS;
use mete_cli::command::Client;
use mete_cli::error::{CliError, Outcome, exit};
use mete_cli::globals::Globals;
use mete_cli::output::{display, note, out};
use mete_model::Code;
use mete_proto::admin::v1::Node;
use mete_proto::batch::v1::GetQueueStatusRequest;

use super::keyword;
use crate::commands::{query, usage};
use crate::status::format::records;
use crate::status::job_fields::{JOB, JOB_RECORD, STEP, STEP_RECORD};
use crate::status::node::{Group, NODE, NODE_RECORD, PARTITION_RECORD};
use crate::status::select::{Filter, JobId};
use crate::status::{CLUSTER, MAX_ARRAY_SIZE, MIN_JOB_AGE_SECONDS};
use crate::{VERSION, time};

const ENTITIES: &str = "jobs jobid steps nodes nodename partitions partitionname configuration \
    reservations hostnames hostlist hostlistsorted";

/// The size of the queue in releases without `queue.max_jobs`.
const OLD_MAX_JOBS: u64 = 10_000;

/// `show config` also works without a cluster, so it does not wait long for one.
const CONFIGURATION_TIMEOUT: Duration = Duration::from_secs(5);

pub(super) async fn show(globals: &Globals, words: &[String], one_line: bool) -> Outcome<u8> {
    let (entity, name) = match words {
        [word] => word
            .split_once('=')
            .map_or((word.as_str(), None), |it| (it.0, Some(it.1))),
        [entity, name] => (entity.as_str(), Some(name.as_str())),
        _ => return Err(usage("too many arguments for keyword:show")),
    };
    let client = || Client::new(globals);
    let text = match keyword(entity, ENTITIES)? {
        "jobs" | "jobid" => return jobs(&client()?, name, false, one_line).await,
        "steps" => return jobs(&client()?, name, true, one_line).await,
        "nodes" | "nodename" => nodes(&client()?, name, one_line).await?,
        "partitions" | "partitionname" => partitions(&client()?, name, one_line).await?,
        "configuration" => configuration(Box::pin(max_jobs(globals)).await),
        "reservations" => "No reservations in the system\n".to_owned(),
        form => hosts(form, name)?,
    };
    out(&text).map(|()| 0)
}

async fn jobs(client: &Client, id: Option<&str>, steps: bool, one_line: bool) -> Outcome<u8> {
    let ids = id.map(JobId::list).transpose().map_err(usage)?;
    let filter = Filter::default().with_ids(&ids.unwrap_or_default());
    let recently = display::now().0.saturating_sub(MIN_JOB_AGE_SECONDS * 1_000);
    let mut rows = query::jobs(client, &filter, id.map_or(recently, |_| 0)).await?;
    let (fields, template, what) = if steps {
        rows = query::steps(&filter, rows).await;
        (STEP, STEP_RECORD, "job steps")
    } else {
        query::explain(client, &mut rows).await?;
        query::rank(client, &mut rows).await?;
        (JOB, JOB_RECORD, "jobs")
    };
    match (rows.is_empty(), id) {
        (true, Some(_)) => {
            note(&format!("slurm_load_jobs error: {}", query::INVALID_ID));
            return Ok(exit::FAILED);
        }
        (true, None) => out(&format!("No {what} in the system\n"))?,
        (false, _) => out(&records(fields, template, &rows, one_line).map_err(usage)?)?,
    }
    Ok(0)
}

async fn nodes(client: &Client, list: Option<&str>, one_line: bool) -> Outcome<String> {
    let nodes = match list {
        Some(list) => query::named_nodes(client, list, true).await?,
        None => query::nodes(client, None, true).await?,
    };
    let mut names: BTreeMap<String, Vec<String>> = BTreeMap::new();
    for group in query::partition_groups(client, &nodes, true).await? {
        for node in group.nodes {
            names
                .entry(node.name.clone())
                .or_default()
                .push(group.partition.clone());
        }
    }
    let group = |node: Arc<Node>| Group {
        partition: names.remove(&node.name).unwrap_or_default().join(","),
        is_default: false,
        terms: Arc::default(),
        nodes: vec![node],
    };
    let groups: Vec<Group> = nodes.into_iter().map(group).collect();
    records(NODE, NODE_RECORD, &groups, one_line).map_err(usage)
}

async fn partitions(client: &Client, name: Option<&str>, one_line: bool) -> Outcome<String> {
    let nodes = query::nodes(client, None, false).await?;
    let mut groups = query::partition_groups(client, &nodes, true).await?;
    groups.retain(|it| name.is_none_or(|name| name == it.partition));
    match name {
        Some(name) if groups.is_empty() => Err(usage(format!("Partition {name} not found"))),
        _ => records(NODE, PARTITION_RECORD, &groups, one_line).map_err(usage),
    }
}

/// The framework's `queue.max_jobs`, or with a warning, its default.
async fn max_jobs(globals: &Globals) -> u64 {
    let status = async {
        let cluster = Client::new(globals)?.cluster.within(CONFIGURATION_TIMEOUT);
        let call = cluster.ask_batch(|mut batch| async move {
            batch.get_queue_status(GetQueueStatusRequest {}).await
        });
        call.await
    };
    match status.await {
        Ok(status) => status.max_jobs,
        Err(error) if error.is(Code::Unsupported) => OLD_MAX_JOBS,
        Err(error) => {
            let cause = error.message;
            note(&format!(
                "scontrol: warning: MaxJobCount is only the default: {cause}"
            ));
            MAX_JOBS as u64
        }
    }
}

/// The Slurm settings that have a counterpart in mete.
fn configuration(max_jobs: u64) -> String {
    format!(
        "Configuration data as of {}\n\
         ClusterName             = {CLUSTER}\n\
         DefMemPerNode           = UNLIMITED\n\
         JobRequeue              = 1\n\
         KillWait                = 10 sec\n\
         MaxArraySize            = {MAX_ARRAY_SIZE}\n\
         MaxJobCount             = {max_jobs}\n\
         MinJobAge               = {MIN_JOB_AGE_SECONDS} sec\n\
         SLURM_VERSION           = {VERSION}\n",
        time::timestamp(display::now().0)
    )
}

/// Expands or folds a host list, without a call to the cluster.
fn hosts(form: &str, given: Option<&str>) -> Outcome<String> {
    let list = match given {
        Some(path) if path.starts_with('/') => std::fs::read_to_string(path)
            .map_err(|error| CliError::file("read", Path::new(path), &error))?,
        Some(list) => list.to_owned(),
        None => std::env::var("SLURM_JOB_NODELIST")
            .or_else(|_| std::env::var("SLURM_NODELIST"))
            .unwrap_or_default(),
    };
    let mut names = hostlist::expand(&list).map_err(usage)?;
    match form {
        _ if names.is_empty() => return Err(usage("host list is empty")),
        "hostnames" => return Ok(names.join("\n") + "\n"),
        "hostlistsorted" => names.sort_by(|a, b| hostlist::sort_key(a).cmp(&hostlist::sort_key(b))),
        _ => {}
    }
    Ok(hostlist::compress(&names) + "\n")
}

/// The controller is up if the masters and the batch framework answer.
pub(super) async fn ping(client: &Client) -> Outcome<u8> {
    let answer = query::partitions(client).await;
    let state = if answer.is_ok() { "UP" } else { "DOWN" };
    out(&format!(
        "Slurmctld(primary) at {} is {state}\n",
        client.chosen.masters.join(",")
    ))?;
    answer.map(|_| 0)
}
