//! Observes the cluster through its public API, continuously and at quiet moments, and applies the
//! checks.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use mete_proto::admin::v1 as admin;
use mete_proto::admin::v1::admin_service_client::AdminServiceClient;
use mete_proto::admin::v1::object::Object;
use mete_proto::batch::v1::JobState;
use mete_proto::node::v1::LedgerRequest;
use mete_proto::node::v1::node_service_client::NodeServiceClient;
use mete_proto::types::v1::{Exit, TaskPhase, exit};
use tokio::runtime::Runtime;
use tonic::transport::Endpoint;

use super::checks::elements::{self, Element, Tolerance};
use super::checks::grants::{self, Capacity, Grant};
use super::checks::overlap::{self, Instance};
use super::checks::phases::{Phases, is_terminal};
use super::checks::processes::{self, RunKey, Seen};
use super::checks::promises;
use super::checks::replicas::{self, Replica};
use super::cluster::{Cluster, MOVING};
use super::load::{self, Job, Load, Shared, list, rpc};
use crate::support::command::Envelope;
use crate::support::trio::MASTERS;
use crate::support::{cpus, holds};

/// The poll interval.
const PAUSE: Duration = Duration::from_millis(200);

/// A watch that is idle this long moves to another master.
const IDLE_TIMEOUT: Duration = Duration::from_secs(3);

/// The non-terminal phases.
const LIVE: [&str; 4] = ["staging", "starting", "running", "finishing"];

fn list_request(kind: admin::Kind, states: &[&str]) -> admin::ListRequest {
    admin::ListRequest {
        kind: kind.into(),
        filter: Some(admin::Filter {
            states: states.iter().map(|state| (*state).to_owned()).collect(),
            ..admin::Filter::default()
        }),
        ..admin::ListRequest::default()
    }
}

fn tasks_of(objects: Vec<admin::Object>) -> Vec<admin::Task> {
    let objects = objects.into_iter().filter_map(|row| row.object);
    objects
        .filter_map(|row| {
            let Object::Task(task) = row else {
                return None;
            };
            Some(task)
        })
        .collect()
}

/// A task's key in a watch.
fn key_of(task: &admin::Task) -> String {
    let run = task.run.clone().unwrap_or_default();
    format!("{}/{}#{}", task.framework_id, run.task, run.attempt)
}

/// Watches all tasks, on each master in turn.
pub(crate) fn phases(shared: &Shared, client_runtime: &Runtime) {
    let mut phases = Phases::default();
    let mut number = 0_usize;
    let mut is_behind = true;
    while shared.is_running() {
        let master = &shared.masters[number % shared.masters.len()];
        number += 1;
        if is_behind {
            let Ok((revision, objects)) =
                list(client_runtime, master, list_request(admin::Kind::Task, &[]))
            else {
                std::thread::sleep(PAUSE);
                continue;
            };
            phases.revision = revision;
            for task in tasks_of(objects) {
                let result = phases.put(&key_of(&task), task.phase());
                result.unwrap_or_else(|error| {
                    shared.report_violation(format!("listed by {master}: {error}"))
                });
            }
        }
        let ended = client_runtime.block_on(follow(shared, master, &mut phases));
        is_behind = ended.is_err_and(|status| status.code() == tonic::Code::OutOfRange);
    }
}

/// Watches one master until the stream ends or is idle.
async fn follow(shared: &Shared, master: &str, phases: &mut Phases) -> Result<(), tonic::Status> {
    let endpoint = Endpoint::from_shared(format!("http://{master}")).expect("an address");
    let channel = endpoint.connect_timeout(IDLE_TIMEOUT).connect_lazy();
    let request = admin::WatchRequest {
        kinds: vec![admin::Kind::Task.into()],
        filter: None,
        from_revision: Some(phases.revision),
    };
    let silent = |_| tonic::Status::deadline_exceeded("it is silent");
    let mut admin = AdminServiceClient::new(channel);
    let opened = tokio::time::timeout(IDLE_TIMEOUT, admin.watch(request));
    let mut changes = opened.await.map_err(silent)??.into_inner();
    while shared.is_running() {
        let next = tokio::time::timeout(IDLE_TIMEOUT, changes.message());
        let Some(change) = next.await.map_err(silent)?? else {
            return Ok(());
        };
        shared.count("changes of tasks");
        let result = apply_change(phases, change);
        result
            .unwrap_or_else(|error| shared.report_violation(format!("told by {master}: {error}")));
    }
    Ok(())
}

fn apply_change(phases: &mut Phases, change: admin::WatchResponse) -> Result<(), String> {
    phases.advance(change.revision)?;
    for task in tasks_of(change.put) {
        phases.put(&key_of(&task), task.phase())?;
    }
    let removed = change.removed.iter();
    removed
        .filter(|removed| removed.kind() == admin::Kind::Task)
        .try_for_each(|removed| phases.removed(&removed.key))
}

/// Checks the grants repeatedly, on each master in turn.
pub(crate) fn grants(shared: &Shared, client_runtime: &Runtime) {
    let mut number = 0_usize;
    while shared.is_running() {
        std::thread::sleep(PAUSE);
        let master = &shared.masters[number % shared.masters.len()];
        number += 1;
        let tasks = list(
            client_runtime,
            master,
            list_request(admin::Kind::Task, &LIVE),
        );
        // List nodes second, so that every listed task's node exists.
        let nodes = list(client_runtime, master, list_request(admin::Kind::Node, &[]));
        let (Ok((_, tasks)), Ok((_, nodes))) = (tasks, nodes) else {
            continue;
        };
        shared.count("tasks looked at");
        let grant: Vec<Grant> = tasks_of(tasks).iter().map(grant).collect();
        if let Err(error) = grants::check(&capacities(nodes), &grant) {
            shared.report_violation(format!("listed by {master}: {error}"));
        }
    }
}

fn grant(task: &admin::Task) -> Grant {
    let resources = task.resources.clone().unwrap_or_default();
    Grant {
        run: key_of(task),
        agent: task.agent_id.clone(),
        cpu_milli: resources.cpu_milli,
        memory: resources.memory_bytes,
        cores: cpus(&resources.cores),
    }
}

fn capacities(nodes: Vec<admin::Object>) -> BTreeMap<String, Capacity> {
    let nodes = nodes.into_iter().filter_map(|row| row.object);
    let nodes = nodes.filter_map(|row| {
        let Object::Node(node) = row else {
            return None;
        };
        Some(node)
    });
    nodes
        .map(|node| {
            let total = node.total.unwrap_or_default();
            let capacity = Capacity {
                cpu_milli: total.cpu_milli,
                memory: total.memory_bytes,
                cores: cpus(&total.cores),
            };
            (node.agent_id, capacity)
        })
        .collect()
}

/// Checks that all acknowledged jobs have ended with the right outcome.
pub(crate) fn jobs_have_ended(
    load: &Load,
    cluster: &Cluster,
    client_runtime: &Runtime,
    checked: &mut BTreeSet<String>,
) -> Result<(), String> {
    load.is_served()?;
    let address = load::batch_address(client_runtime, &load.shared.masters);
    let address = address.ok_or_else(|| "batch cannot be found".to_owned())?;
    let tolerance = Tolerance {
        full_disk: cluster.were_full().iter().any(|name| name.starts_with('n')),
    };
    for job in load.jobs() {
        if checked.contains(&job.id) {
            continue;
        }
        let shown = load::job(client_runtime, &address, &job.id);
        let (row, elements) = shown.map_err(|status| {
            if status.code() == tonic::Code::NotFound {
                load.shared
                    .report_violation(format!("acknowledged job {} is lost", job.id));
            }
            format!("{}: {status}", job.id)
        })?;
        let (ended, id) = (row.completed + row.failed + row.cancelled, &job.id);
        if ended != job.elements {
            return Err(format!("{id} is not over: {row:?}"));
        }
        if row.pending != 0 || row.running != 0 {
            return Err(format!("{id} is over and is not: {row:?}"));
        }
        if job.is_endless {
            let cancelled = elements
                .iter()
                .all(|one| one.state() == JobState::Cancelled);
            if !cancelled {
                load.shared
                    .report_violation(format!("cancelled {id} ended otherwise: {elements:?}"));
            }
        } else {
            let seen: Vec<Element> = elements.iter().map(|one| element(&job, one)).collect();
            if let Err(error) = elements::check(job.elements, &seen, tolerance) {
                load.shared.report_violation(format!("{id}: {error}"));
            }
        }
        load.shared.check();
        checked.insert(job.id);
    }
    Ok(())
}

fn element(job: &Job, one: &mete_proto::batch::v1::Element) -> Element {
    let file = format!("{}.{}", job.files.display(), one.index);
    let code = match one.exit {
        Some(Exit {
            how: Some(exit::How::Code(code)),
        }) => Some(code),
        _ => None,
    };
    Element {
        index: one.index,
        state: one.state(),
        code,
        reason: one.reason.clone(),
        output: std::fs::read_to_string(file).unwrap_or_default(),
    }
}

/// Everything acknowledged is listed by the leader and, at one revision, by each master.
pub(crate) fn nothing_is_lost(load: &Load, client_runtime: &Runtime) -> Result<(), String> {
    let acknowledged = load.roles();
    let present = load.shared.masters.iter();
    let mut present = present.filter_map(|master| load::list_roles(client_runtime, master).ok());
    let present = present
        .next()
        .ok_or_else(|| "nobody lists roles".to_owned())?;
    promises::check("roles", &acknowledged, &present)?;
    let mut replicas = BTreeMap::new();
    for (master, address) in MASTERS.into_iter().zip(&load.shared.masters) {
        replicas.insert(master, replica(client_runtime, address)?);
    }
    match replicas::check(&replicas) {
        Ok(true) => Ok(()),
        Ok(false) => {
            let revisions: Vec<u64> = replicas.values().map(|one| one.revision).collect();
            Err(format!("masters are at revisions {revisions:?}"))
        }
        Err(error) => {
            load.shared.report_violation(error.clone());
            Err(error)
        }
    }
}

/// Reads a master's local state at one revision.
fn replica(client_runtime: &Runtime, address: &str) -> Result<Replica, String> {
    let kinds = [
        admin::Kind::Node,
        admin::Kind::Framework,
        admin::Kind::Role,
        admin::Kind::Claim,
        admin::Kind::Task,
    ];
    let mut all = Replica::default();
    for kind in kinds {
        let request = admin::ListRequest {
            kind: kind.into(),
            local: true,
            ..admin::ListRequest::default()
        };
        let listed = list(client_runtime, address, request);
        let (revision, objects) = listed.map_err(|status| format!("{address}: {status}"))?;
        if all.revision != 0 && all.revision != revision {
            return Err(format!("{address} goes on: it is at {revision}"));
        }
        all.revision = revision;
        for object in objects {
            all.objects.extend([replicated_fields(kind, object)]);
        }
    }
    Ok(all)
}

/// Formats an object without what only the leader knows: connections, outstanding offers, targets,
/// and why claims wait. Its own revision is omitted too, because that is not replicated and resets
/// when a master restarts.
fn replicated_fields(kind: admin::Kind, object: admin::Object) -> ((i32, String), String) {
    let (key, text) = match object.object {
        Some(Object::Node(mut node)) => {
            node.offered = None;
            node.connected = None;
            node.load = None;
            (node.name.clone(), format!("{node:?}"))
        }
        Some(Object::Framework(mut row)) => {
            row.offers = 0;
            row.connected = None;
            row.offer_counts = None;
            row.launches_on_offers = None;
            row.direct_grants = None;
            (row.id.clone(), format!("{row:?}"))
        }
        Some(Object::Role(mut role)) => {
            role.offered = None;
            role.numbers.clear();
            (role.path.clone(), format!("{role:?}"))
        }
        Some(Object::Claim(row)) => {
            let claim = row.status.as_ref().and_then(|status| status.claim.as_ref());
            let name = claim.map_or("", |claim| claim.id.as_str());
            let key = format!("{}/{name}", row.framework_id);
            (key, format!("{:?}", row.status))
        }
        Some(Object::Task(task)) => (key_of(&task), format!("{task:?}")),
        Some(Object::Offer(_) | Object::Ticket(_)) | None => (String::new(), String::new()),
    };
    ((kind.into(), key), text)
}

/// Checks that no task of `moving` is running at the same time as its replacement.
pub(crate) fn nothing_runs_twice(cluster: &Cluster) -> Result<(), String> {
    let processes = cluster.groups().into_iter();
    let processes = processes.flat_map(|group| cluster.processes(group[0]));
    let processes = processes.filter_map(|pid| {
        let run = run_of(pid).filter(|run| run.framework == "moving")?;
        let index = variable(pid, "METE_INDEX")?;
        Some((pid, Instance { index, run }))
    });
    overlap::check(&processes.collect())
}

/// Checks that `moving` has its full number of running tasks.
pub(crate) fn all_have_moved(cluster: &Cluster) -> Result<(), String> {
    let site = &cluster.trio.site;
    let list = ["task", "list", "--framework", "moving", "-o", "json"];
    let answer = site.mete(&[&list[..], &["--state", "staging,starting,running"]].concat());
    holds(answer.code == 0, || answer.to_string())?;
    let list = Envelope::read(&answer);
    let running = list.texts("phase");
    let all_running = running.len() == MOVING && running.iter().all(|phase| *phase == "RUNNING");
    holds(all_running, || format!("{:?}", list.0))
}

/// Checks that task processes match the reports of masters and agents.
pub(crate) fn processes_agree(cluster: &Cluster, client_runtime: &Runtime) -> Result<(), String> {
    let masters: Vec<&String> = cluster.trio.advertised.values().collect();
    let listed = |kind, states: &[&str]| {
        let mut addresses = masters.iter();
        let mut answers = addresses
            .by_ref()
            .filter_map(|master| list(client_runtime, master, list_request(kind, states)).ok());
        let found = answers.next().map(|(_, objects)| objects);
        found.ok_or_else(|| "nobody lists".to_owned())
    };
    for group in cluster.groups() {
        let mut seen = Seen::default();
        // Scan processes first, because the masters know of a launch before its process exists.
        for name in &group {
            let marked = cluster.processes(name).into_iter();
            let marked = marked.filter_map(|pid| Some((pid, run_of(pid)?)));
            seen.processes.extend(marked);
        }
        let frameworks: BTreeMap<String, String> = listed(admin::Kind::Framework, &[])?
            .into_iter()
            .filter_map(|row| {
                let Object::Framework(row) = row.object? else {
                    return None;
                };
                Some((row.id, row.name))
            })
            .collect();
        let names: BTreeSet<String> = group
            .iter()
            .map(|name| cluster.trio.site.node(name))
            .collect();
        for task in tasks_of(listed(admin::Kind::Task, &[])?) {
            if !names.contains(&task.node) || is_terminal(task.phase()) {
                continue;
            }
            let run = task.run.clone().unwrap_or_default();
            let named = RunKey {
                framework: task.framework.clone(),
                task: run.task,
                attempt: run.attempt,
            };
            if task.phase() == TaskPhase::Running {
                seen.running.insert(named.clone());
            }
            seen.live.insert(named);
        }
        for row in listed(admin::Kind::Node, &[])? {
            if let Some(Object::Node(node)) = row.object
                && names.contains(&node.name)
            {
                seen.ledger
                    .extend(ledger(client_runtime, &node.node_address, &frameworks)?);
            }
        }
        processes::check(&group.join(", "), &seen)?;
    }
    Ok(())
}

/// The running tasks in an agent's ledger.
fn ledger(
    client_runtime: &Runtime,
    address: &str,
    frameworks: &BTreeMap<String, String>,
) -> Result<BTreeSet<RunKey>, String> {
    let answer = rpc(client_runtime, address, async |channel| {
        NodeServiceClient::new(channel)
            .ledger(LedgerRequest {})
            .await
    });
    let answer = answer.map_err(|status| format!("{address}: {status}"))?;
    let running = answer.runs.into_iter();
    let running = running.filter(|run| run.phase() == TaskPhase::Running);
    let named = running.map(|row| {
        let reference = row.run.unwrap_or_default();
        let run = reference.run.unwrap_or_default();
        let framework = frameworks.get(&reference.framework_id);
        RunKey {
            framework: framework.cloned().unwrap_or(reference.framework_id),
            task: run.task,
            attempt: run.attempt,
        }
    });
    Ok(named.collect())
}

/// The run that a process belongs to, by its environment.
fn run_of(pid: u32) -> Option<RunKey> {
    Some(RunKey {
        framework: variable(pid, "METE_FRAMEWORK")?,
        task: variable(pid, "METE_TASK")?,
        attempt: variable(pid, "METE_ATTEMPT")?.parse().ok()?,
    })
}

/// A variable of a process' environment.
fn variable(pid: u32, name: &str) -> Option<String> {
    let environment = std::fs::read(format!("/proc/{pid}/environ")).ok()?;
    let environment = String::from_utf8_lossy(&environment);
    let mut all = environment.split('\0');
    let value = all.find_map(|pair| pair.strip_prefix(name)?.strip_prefix('='));
    value.map(str::to_owned)
}
