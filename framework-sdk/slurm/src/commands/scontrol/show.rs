//! `scontrol show` and `scontrol ping`.

use std::path::Path;
use std::time::Duration;

use mete_cli::command::Client;
use mete_cli::error::{CliError, Outcome, exit};
use mete_cli::globals::Globals;
use mete_cli::output::{display, note, out};
use mete_common::hostlist;
use mete_jobs::limits::MAX_JOBS;
use mete_model::Code;
use mete_proto::admin::v1::{self as admin, Kind, object::Object};
use mete_proto::batch::v1::{GetQueueStatusRequest, PartitionsRequest};

use crate::commands::reservations::{self, Form};
use crate::commands::{live_steps, outage, query, usage};
use crate::getopt::Parsed;
use crate::status::MIN_JOB_AGE_SECONDS;
use crate::status::config::{Site, settings};
use crate::status::format::{escape, records};
use crate::status::job_fields::{JOB, JOB_DETAILS, JOB_RECORD};
use crate::status::node::{NODE, NODE_RECORD, PARTITION_RECORD};
use crate::status::select::{Filter, JobId};
use crate::status::step_fields::{STEP, STEP_RECORD};
use crate::time;
use mete_cli::jobs::starts::SHORT_WAIT;

/// An abbreviation means the first that it fits.
const ENTITIES: &str = "jobs jobid steps nodes nodename partitions partitionname configuration \
    reservations reservationname hostnames hostlist hostlistsorted licenses aliases assoc_mgr \
    cache bbstat burstbuffer daemons dwstat federation frontendname slurmd topology";

/// The size of the queue in releases without `queue.max_jobs`.
const OLD_MAX_JOBS: u64 = 10_000;

/// The grace period in releases without a setting for it.
const OLD_KILL_WAIT_MS: u64 = 10_000;

/// `show config` also works without a cluster, so it does not wait long for one.
const CONFIGURATION_TIMEOUT: Duration = Duration::from_secs(5);

pub(super) async fn show(globals: &Globals, words: &[String], options: &Parsed) -> Outcome<u8> {
    let (given, name) = match words {
        [word] => word
            .split_once('=')
            .map_or((word.as_str(), None), |it| (it.0, Some(it.1))),
        [entity, name] => (entity.as_str(), Some(name.as_str())),
        _ => return Err(usage("too many arguments for keyword:show")),
    };
    let is_it = |it: &&str| !given.is_empty() && it.starts_with(&given.to_lowercase());
    let Some(entity) = ENTITIES.split(' ').find(is_it) else {
        return Err(usage(format!("invalid entity:{given} for keyword:show"))
            .detail(format!("supported here: {ENTITIES}")));
    };
    let (client, one_line) = (|| Client::new(globals), options.has("oneliner"));
    let (call, outcome) = match entity {
        "jobs" | "jobid" => (
            outage::JOBS,
            Box::pin(jobs(&client()?, name, options)).await,
        ),
        "steps" => (
            "slurm_get_job_steps error",
            Box::pin(steps(&client()?, name, one_line)).await,
        ),
        "nodes" | "nodename" => (
            "slurm_load_node error",
            Box::pin(nodes(&client()?, name, one_line)).await,
        ),
        "partitions" | "partitionname" => (
            "slurm_load_partitions error",
            Box::pin(partitions(&client()?, name, one_line)).await,
        ),
        "licenses" => (
            "slurm_load_license error",
            Box::pin(licenses(&client()?, name, one_line)).await,
        ),
        "reservations" | "reservationname" => {
            let form = if one_line {
                Form::OneLine
            } else {
                Form::Record
            };
            (
                "slurm_load_reservations error",
                Box::pin(reservations::show(&client()?, name, form)).await,
            )
        }
        "configuration" => {
            return out(&configuration(&Box::pin(site(globals)).await, name)).map(|()| 0);
        }
        "hostnames" | "hostlist" | "hostlistsorted" => {
            return out(&hosts(entity, name)?).map(|()| 0);
        }
        _ => return absent(entity, name),
    };
    outage::announce(call, outcome)
}

/// Slurm prints this on stdout, and fails.
fn not_found(what: &str) -> Outcome<u8> {
    out(&format!("{} not found\n", escape(what))).map(|()| exit::FAILED)
}

/// Answers as a Slurm does that has none of these.
fn absent(entity: &str, name: Option<&str>) -> Outcome<u8> {
    let text = match (entity, name) {
        ("frontendname", _) => "No nodes in the system\n".to_owned(),
        ("aliases", Some(name)) => escape(name) + "\n",
        ("assoc_mgr" | "cache", _) => "Current Association Manager state\n\n\
            No users currently cached in Slurm.\n\nNo associations currently cached in Slurm.\n\n\
            No QOS currently cached in Slurm.\n"
            .to_owned(),
        ("daemons", _) => "\n".to_owned(),
        ("slurmd", _) => {
            return Err(usage("slurm_slurmd_info: Connection refused")
                .next("mete node show NODE", "show a node's agent"));
        }
        ("topology", _) => {
            note("scontrol: error: No topology information available");
            String::new()
        }
        _ => String::new(),
    };
    out(&text).map(|()| 0)
}

async fn jobs(client: &Client, id: Option<&str>, options: &Parsed) -> Outcome<u8> {
    let Ok(ids) = id.map(JobId::list).transpose() else {
        note(&format!("scontrol_print_job error: {}", query::INVALID_ID));
        return Ok(exit::FAILED);
    };
    let filter = Filter::default().with_ids(&ids.unwrap_or_default());
    let recently = display::now().0.saturating_sub(MIN_JOB_AGE_SECONDS * 1_000);
    let mut rows = query::jobs(client, &filter, id.map_or(recently, |_| 0)).await?;
    if rows.is_empty() && id.is_some() {
        note(&format!("{}: {}", outage::JOBS, query::INVALID_ID));
        return Ok(exit::FAILED);
    }
    if rows.is_empty() {
        return out("No jobs in the system\n").map(|()| 0);
    }
    query::explain(client, &mut rows).await?;
    query::rank(client, &mut rows).await?;
    query::estimate(client, &mut rows, SHORT_WAIT).await;
    let template = if options.has("details") {
        live_steps::add(&mut rows).await;
        JOB_RECORD.to_owned()
    } else {
        JOB_RECORD.replace(JOB_DETAILS, "")
    };
    out(&records(JOB, &template, &rows, options.has("oneliner")).map_err(usage)?).map(|()| 0)
}

async fn steps(client: &Client, id: Option<&str>, one_line: bool) -> Outcome<u8> {
    let ids = id.map(JobId::list).transpose().map_err(usage)?;
    let filter = Filter::default().with_ids(&ids.unwrap_or_default());
    let jobs = query::jobs(client, &filter, id.map_or(query::ACTIVE, |_| 0)).await?;
    if jobs.is_empty() && id.is_some() {
        note(&format!("slurm_get_job_steps error: {}", query::INVALID_ID));
        return Ok(exit::FAILED);
    }
    let steps = live_steps::running(&filter, jobs).await;
    match (steps.is_empty(), id) {
        (true, Some(id)) => return not_found(&format!("Job step {id}")),
        (true, None) => out("No job steps in the system\n")?,
        (false, _) => out(&records(STEP, STEP_RECORD, &steps, one_line).map_err(usage)?)?,
    }
    Ok(0)
}

async fn nodes(client: &Client, list: Option<&str>, one_line: bool) -> Outcome<u8> {
    let names = list.map(hostlist::expand).transpose().map_err(usage)?;
    let nodes = query::nodes(client, names.as_deref(), true).await?;
    let mut names = names.into_iter().flatten();
    let unknown = names.find(|name| nodes.iter().all(|it| it.name != *name));
    let groups = query::node_groups(client, nodes).await?;
    out(&records(NODE, NODE_RECORD, &groups, one_line).map_err(usage)?)?;
    match unknown {
        Some(name) => not_found(&format!("Node {name}")),
        None if groups.is_empty() => out("No nodes in the system\n").map(|()| 0),
        None => Ok(0),
    }
}

async fn partitions(client: &Client, name: Option<&str>, one_line: bool) -> Outcome<u8> {
    let nodes = query::nodes(client, None, false).await?;
    let mut groups = query::partition_groups(client, &nodes, true).await?;
    groups.retain(|it| name.is_none_or(|name| name == it.partition));
    match name {
        Some(name) if groups.is_empty() => not_found(&format!("Partition {name}")),
        _ => out(&records(NODE, PARTITION_RECORD, &groups, one_line).map_err(usage)?).map(|()| 0),
    }
}

/// The resources that the root role counts.
async fn licenses(client: &Client, wanted: Option<&str>, one_line: bool) -> Outcome<u8> {
    let (_, roles) = Box::pin(client.cluster.list(Kind::Role, admin::Filter::default())).await?;
    let (between, mut text) = (if one_line { " " } else { "\n    " }, String::new());
    for role in roles {
        let Some(Object::Role(role)) = role.object else {
            continue;
        };
        for numbers in role.numbers.iter().filter(|_| role.path == "/") {
            if let Some(name) = numbers.kind.strip_prefix("count/")
                && wanted.is_none_or(|it| it == name)
            {
                let (total, used) = (numbers.limit.unwrap_or(0), numbers.used);
                let free = total.saturating_sub(used);
                text += &format!(
                    "LicenseName={name}{between}Total={total} Used={used} Free={free} Reserved=0 \
                     Remote=no\n"
                );
            }
        }
    }
    if text.is_empty() {
        text += "No licenses configured in Slurm.\n";
    }
    out(&text).map(|()| 0)
}

/// The cluster's settings or, with a warning, their defaults.
async fn site(globals: &Globals) -> Site {
    let mut site = Site {
        max_jobs: MAX_JOBS as u64,
        kill_wait_ms: OLD_KILL_WAIT_MS,
        masters: Vec::new(),
    };
    let read = async {
        let client = Client::new(globals)?;
        site.masters.clone_from(&client.chosen.masters);
        let call = client.cluster.within(CONFIGURATION_TIMEOUT);
        let call = call.ask_batch(|mut batch| async move {
            let status = batch.get_queue_status(GetQueueStatusRequest {}).await?;
            let names = batch.partitions(PartitionsRequest {}).await?;
            Ok(names.map(|it| (status.into_inner().max_jobs, it.kill_wait_ms)))
        });
        call.await
    };
    match read.await {
        Ok((max_jobs, 0)) => site.max_jobs = max_jobs,
        Ok(both) => (site.max_jobs, site.kill_wait_ms) = both,
        Err(error) if error.is(Code::Unsupported) => site.max_jobs = OLD_MAX_JOBS,
        Err(error) => note(&format!(
            "scontrol: warning: MaxJobCount is only the default: {}",
            error.message
        )),
    }
    site
}

/// All settings, or the one with this name.
fn configuration(site: &Site, wanted: Option<&str>) -> String {
    let now = time::timestamp(display::now().0);
    let mut text = format!("Configuration data as of {now}\n");
    for (name, value) in settings(site) {
        if wanted.is_none_or(|it| it.eq_ignore_ascii_case(&name)) {
            text += &format!("{name:23} = {value}\n");
        }
    }
    text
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
        "hostnames" if names.is_empty() => {
            note("scontrol: error: host list is empty");
            return Ok(String::new());
        }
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
