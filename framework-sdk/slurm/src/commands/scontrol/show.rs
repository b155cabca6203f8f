//! `scontrol show` and `scontrol ping`.

use std::path::Path;
use std::time::{Duration, Instant};

use mete_cli::command::Client;
use mete_cli::error::{CliError, Outcome, exit};
use mete_cli::globals::Globals;
use mete_cli::output::{display, note, out};
use mete_common::hostlist;
use mete_jobs::limits::MAX_JOBS;
use mete_proto::batch::v1::{GetQueueStatusRequest, PartitionsRequest};

use super::placements;
use crate::commands::query::Queue;
use crate::commands::reservations::{self, Form, Reservation};
use crate::commands::sacctmgr::assoc_mgr;
use crate::commands::syntax::{print_document, wants_document};
use crate::commands::{live_steps, outage, query, usage};
use crate::getopt::Parsed;
use crate::status::MIN_JOB_AGE_SECONDS;
use crate::status::config::{Site, settings};
use crate::status::format::{Field, escape, records, template};
use crate::status::job_fields::{JOB, JOB_RECORD};
use crate::status::json::{self, object};
use crate::status::node::{self, NODE, NODE_RECORD, PARTITION_RECORD};
use crate::status::select::{Filter, JobId};
use crate::status::step_fields::{STEP, STEP_RECORD};
use crate::time;
use mete_cli::jobs::starts::SHORT_WAIT;

/// An abbreviation means the first that it fits.
const ENTITIES: &str = "jobs jobid steps nodes nodename partitions partitionname configuration \
    reservations reservationname hostnames hostlist hostlistsorted licenses aliases assoc_mgr \
    cache bbstat burstbuffer daemons dwstat federation frontendname slurmd topology topoconf";

/// The starts of the entities that have `--json`.
const WITH_JSON: [&str; 6] = [
    "job",
    "step",
    "node",
    "partition",
    "reservation",
    "licenses",
];

/// `show config` also works without a cluster, so it does not wait long for one.
const CONFIGURATION_TIMEOUT: Duration = Duration::from_secs(5);

pub(super) async fn show(globals: &Globals, words: &[String], options: &Parsed) -> Outcome<u8> {
    let (given, name) = match words {
        [word] => word
            .split_once('=')
            .map_or((word.as_str(), None), |it| (it.0, Some(it.1))),
        [entity, name, ..] => (entity.as_str(), Some(name.as_str())),
        [] => ("", None),
    };
    let is_it = |it: &&str| !given.is_empty() && it.starts_with(&given.to_lowercase());
    let Some(entity) = ENTITIES.split(' ').find(is_it) else {
        return Err(usage(format!("invalid entity:{given} for keyword:show"))
            .detail(format!("supported here: {ENTITIES}")));
    };
    let (client, one_line) = (|| Client::new(globals), options.has("oneliner"));
    if words.len() > 2 && !matches!(entity, "assoc_mgr" | "cache") {
        return Err(usage("too many arguments for keyword:show"));
    }
    if wants_document(options) && !WITH_JSON.iter().any(|it| entity.starts_with(it)) {
        return Err(
            usage(format!("--json and --yaml are not supported for {entity}"))
                .detail(format!("supported here: {}", WITH_JSON.join(" "))),
        );
    }
    let (call, outcome) = match entity {
        "jobs" | "jobid" => (
            outage::JOBS,
            Box::pin(jobs(&client()?, name, options)).await,
        ),
        "steps" => (
            "slurm_get_job_steps error",
            Box::pin(steps(&client()?, name, options)).await,
        ),
        "nodes" | "nodename" => (
            "slurm_load_node error",
            Box::pin(nodes(&client()?, name, options)).await,
        ),
        "partitions" | "partitionname" => (
            "slurm_load_partitions error",
            Box::pin(partitions(&client()?, name, options)).await,
        ),
        "licenses" => (
            "slurm_load_license error",
            Box::pin(licenses(&client()?, name, options)).await,
        ),
        "assoc_mgr" | "cache" => (
            "slurm_load_assoc_mgr_info error",
            Box::pin(assoc_mgr::show(&client()?, &words[1..], one_line)).await,
        ),
        "reservations" | "reservationname" if wants_document(options) => (
            "slurm_load_reservations error",
            Box::pin(reservations_document(&client()?, name, options)).await,
        ),
        "topology" => return Ok(0),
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

fn print_records<T>(
    options: &Parsed,
    (fields, words): (&[Field<T>], &str),
    rows: &[T],
) -> Outcome<u8> {
    let template = template(words, options.has("details"));
    out(&records(fields, &template, rows, options.has("oneliner")).map_err(usage)?).map(|()| 0)
}

async fn reservations_document(
    client: &Client,
    name: Option<&str>,
    options: &Parsed,
) -> Outcome<u8> {
    let all = Box::pin(reservations::fetch(client, name)).await?;
    let all = all.iter().map(Reservation::json).collect();
    crate::commands::clusters::learn_name(&client.globals).await?;
    print_document(options, &json::snapshot("reservations", all))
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
    let queue = Queue::open(client).await?;
    let is_document = wants_document(options);
    let mut rows = queue.jobs(&filter, id.map_or(recently, |_| 0)).await?;
    if rows.is_empty() && id.is_some() && !is_document {
        note(&format!("{}: {}", outage::JOBS, query::INVALID_ID));
        return Ok(exit::FAILED);
    }
    if rows.is_empty() && !is_document {
        return out("No jobs in the system\n").map(|()| 0);
    }
    query::explain(client, &mut rows).await?;
    query::rank(client, &mut rows).await?;
    query::estimate(client, &mut rows, SHORT_WAIT).await;
    if options.has("details") {
        live_steps::add(&mut rows).await;
    }
    if options.has("details") || is_document {
        Box::pin(placements::add(client, &mut rows)).await?;
    }
    if is_document {
        let jobs = rows.iter().map(json::jobs::queued).collect();
        return print_document(options, &json::snapshot("jobs", jobs));
    }
    print_records(options, (JOB, JOB_RECORD), &rows)
}

async fn steps(client: &Client, id: Option<&str>, options: &Parsed) -> Outcome<u8> {
    let ids = id.map(JobId::list).transpose().map_err(usage)?;
    let filter = Filter::default().with_ids(&ids.unwrap_or_default());
    let queue = Queue::open(client).await?;
    let jobs = queue.jobs(&filter, id.map_or(query::ACTIVE, |_| 0)).await?;
    if let Some(id) = id.filter(|_| jobs.is_empty() && !wants_document(options)) {
        let call =
            format!("scontrol: error: scontrol_print_step: slurm_get_job_steps({id}) failed");
        note(&format!("{call}: {}", query::INVALID_ID));
        return Ok(exit::FAILED);
    }
    let steps = live_steps::running(&filter, jobs).await;
    if wants_document(options) {
        let steps = steps.iter().map(json::jobs::running_step).collect();
        return print_document(options, &json::snapshot("steps", steps));
    }
    match (steps.is_empty(), id) {
        (true, Some(id)) => not_found(&format!("Job step {id}")),
        (true, None) => out("No job steps in the system\n").map(|()| 0),
        (false, _) => print_records(options, (STEP, STEP_RECORD), &steps),
    }
}

async fn nodes(client: &Client, list: Option<&str>, options: &Parsed) -> Outcome<u8> {
    let names = list.map(hostlist::expand).transpose().map_err(usage)?;
    let nodes = query::nodes(client, names.as_deref(), true).await?;
    let mut names = names.into_iter().flatten();
    let unknown = names.find(|name| nodes.iter().all(|it| it.name != *name));
    let groups = query::node_groups(client, nodes).await?;
    if wants_document(options) {
        let nodes = groups.iter().filter_map(node::json::node).collect();
        return print_document(options, &json::snapshot("nodes", nodes));
    }
    print_records(options, (NODE, NODE_RECORD), &groups)?;
    match unknown {
        Some(name) => not_found(&format!("Node {name}")),
        None if groups.is_empty() => out("No nodes in the system\n").map(|()| 0),
        None => Ok(0),
    }
}

async fn partitions(client: &Client, name: Option<&str>, options: &Parsed) -> Outcome<u8> {
    let nodes = query::nodes(client, None, false).await?;
    let mut groups = query::partition_groups(client, &nodes, true).await?;
    groups.retain(|it| name.is_none_or(|name| name == it.partition));
    if wants_document(options) {
        let all = groups.iter().map(node::json::partition).collect();
        return print_document(options, &json::snapshot("partitions", all));
    }
    match name {
        Some(name) if groups.is_empty() => not_found(&format!("Partition {name}")),
        _ => print_records(options, (NODE, PARTITION_RECORD), &groups),
    }
}

/// The resources that the root role counts.
async fn licenses(client: &Client, wanted: Option<&str>, options: &Parsed) -> Outcome<u8> {
    let mut counts = query::licenses(client).await?;
    counts.retain(|name, _| wanted.is_none_or(|it| it == name));
    let between = if options.has("oneliner") {
        " "
    } else {
        "\n    "
    };
    let (mut text, mut items) = (String::new(), Vec::new());
    for (name, (total, used)) in counts {
        let free = total.saturating_sub(used);
        items.push(object! {
            "LicenseName": name.as_str(), "Total": total, "Used": used, "Free": free, "Remote": false;
            0 => "Reserved LastConsumed LastDeficit LastUpdate",
        });
        text += &format!(
            "LicenseName={name}{between}Total={total} Used={used} Free={free} Reserved=0 Remote=no\n"
        );
    }
    if wants_document(options) {
        crate::commands::clusters::learn_name(&client.globals).await?;
        return print_document(options, &json::snapshot("licenses", items));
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
        kill_wait_ms: 30_000,
        ..Site::default()
    };
    let read = async {
        let client = Client::new(globals)?;
        site.masters.clone_from(&client.chosen.masters);
        let call = client.cluster.within(CONFIGURATION_TIMEOUT);
        let call = call.ask_batch(|mut batch| async move {
            let status = batch.get_queue_status(GetQueueStatusRequest {}).await?;
            let names = batch.partitions(PartitionsRequest {}).await?;
            Ok(names.map(|it| (status.into_inner().max_jobs, it)))
        });
        let (max_jobs, names) = call.await?;
        let mut policy = query::policy(&client).await?;
        site.rules = std::mem::take(policy.table(mete_model::policy::Scope::CLUSTER));
        site.half_life_ms = query::shares(&client).await.ok().map(|it| it.half_life_ms);
        Outcome::Ok((max_jobs, names.kill_wait_ms))
    };
    match read.await {
        Ok(both) => (site.max_jobs, site.kill_wait_ms) = both,
        Err(error) => {
            note(&format!(
                "scontrol: warning: MaxJobCount is only the default: {}",
                error.message
            ));
        }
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
pub(super) async fn ping(client: &Client, options: &Parsed) -> Outcome<u8> {
    let started = Instant::now();
    let answer = query::partitions(client).await;
    let state = if answer.is_ok() { "UP" } else { "DOWN" };
    if wants_document(options) {
        let ping = object! {
            "hostname": client.chosen.masters.join(","), "pinged": state,
            "responding": answer.is_ok(), "mode": "primary", "primary": true,
            "latency": u64::try_from(started.elapsed().as_micros()).unwrap_or(u64::MAX),
        };
        print_document(options, &json::document(object! { "pings": [ping] }))?;
        return answer.map(|_| 0);
    }
    out(&format!(
        "Slurmctld(primary) at {} is {state}\n",
        client.chosen.masters.join(",")
    ))?;
    answer.map(|_| 0)
}
