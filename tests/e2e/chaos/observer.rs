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

use super::checks::elements::{self, Element, May};
use super::checks::grants::{self, Held, Whole};
use super::checks::overlap::{self, Placed};
use super::checks::phases::{Phases, is_end};
use super::checks::processes::{self, Named, Seen};
use super::checks::promises;
use super::checks::replicas::{self, Replica};
use super::cluster::{Cluster, MOVING};
use super::load::{self, Job, Load, Shared, ask, list};
use crate::support::command::Envelope;
use crate::support::trio::MASTERS;
use crate::support::{cpus, holds};

/// Between two looks.
const PAUSE: Duration = Duration::from_millis(200);

/// After so long without a word, another master is watched.
const SILENCE: Duration = Duration::from_secs(3);

/// Phases of tasks that are not over.
const LIVE: [&str; 4] = ["staging", "starting", "running", "finishing"];

fn wanted(kind: admin::Kind, states: &[&str]) -> admin::ListRequest {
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

/// As a watch names it.
fn key_of(task: &admin::Task) -> String {
    let run = task.run.clone().unwrap_or_default();
    format!("{}/{}#{}", task.framework_id, run.task, run.attempt)
}

/// Follows all tasks, at one master after the other.
pub(crate) fn phases(shared: &Shared, asking: &Runtime) {
    let mut known = Phases::default();
    let mut number = 0_usize;
    let mut is_behind = true;
    while shared.goes_on() {
        let master = &shared.masters[number % shared.masters.len()];
        number += 1;
        if is_behind {
            let Ok((revision, objects)) = list(asking, master, wanted(admin::Kind::Task, &[]))
            else {
                std::thread::sleep(PAUSE);
                continue;
            };
            known.revision = revision;
            for task in tasks_of(objects) {
                let told = known.put(&key_of(&task), task.phase());
                told.unwrap_or_else(|wrong| shared.wrong(format!("listed by {master}: {wrong}")));
            }
        }
        let ended = asking.block_on(follow(shared, master, &mut known));
        is_behind = ended.is_err_and(|status| status.code() == tonic::Code::OutOfRange);
    }
}

/// Watches one master until it says nothing any more.
async fn follow(shared: &Shared, master: &str, known: &mut Phases) -> Result<(), tonic::Status> {
    let endpoint = Endpoint::from_shared(format!("http://{master}")).expect("an address");
    let channel = endpoint.connect_timeout(SILENCE).connect_lazy();
    let request = admin::WatchRequest {
        kinds: vec![admin::Kind::Task.into()],
        filter: None,
        from_revision: Some(known.revision),
    };
    let silent = |_| tonic::Status::deadline_exceeded("it is silent");
    let mut admin = AdminServiceClient::new(channel);
    let opened = tokio::time::timeout(SILENCE, admin.watch(request));
    let mut changes = opened.await.map_err(silent)??.into_inner();
    while shared.goes_on() {
        let next = tokio::time::timeout(SILENCE, changes.message());
        let Some(change) = next.await.map_err(silent)?? else {
            return Ok(());
        };
        shared.count("changes of tasks");
        let told = take(known, change);
        told.unwrap_or_else(|wrong| shared.wrong(format!("told by {master}: {wrong}")));
    }
    Ok(())
}

fn take(known: &mut Phases, change: admin::WatchResponse) -> Result<(), String> {
    known.told(change.revision)?;
    for task in tasks_of(change.put) {
        known.put(&key_of(&task), task.phase())?;
    }
    let removed = change.removed.iter();
    removed
        .filter(|removed| removed.kind() == admin::Kind::Task)
        .try_for_each(|removed| known.removed(&removed.key))
}

/// Judges what is granted, again and again, at one master after the other.
pub(crate) fn grants(shared: &Shared, asking: &Runtime) {
    let mut number = 0_usize;
    while shared.goes_on() {
        std::thread::sleep(PAUSE);
        let master = &shared.masters[number % shared.masters.len()];
        number += 1;
        let tasks = list(asking, master, wanted(admin::Kind::Task, &LIVE));
        // After the tasks: a node that a task is on is there from then on.
        let nodes = list(asking, master, wanted(admin::Kind::Node, &[]));
        let (Ok((_, tasks)), Ok((_, nodes))) = (tasks, nodes) else {
            continue;
        };
        shared.count("tasks looked at");
        let held: Vec<Held> = tasks_of(tasks).iter().map(held).collect();
        if let Err(wrong) = grants::check(&whole(nodes), &held) {
            shared.wrong(format!("listed by {master}: {wrong}"));
        }
    }
}

fn held(task: &admin::Task) -> Held {
    let resources = task.resources.clone().unwrap_or_default();
    Held {
        run: key_of(task),
        agent: task.agent_id.clone(),
        cpu_milli: resources.cpu_milli,
        memory: resources.memory_bytes,
        cores: cpus(&resources.cores),
    }
}

fn whole(nodes: Vec<admin::Object>) -> BTreeMap<String, Whole> {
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
            let whole = Whole {
                cpu_milli: total.cpu_milli,
                memory: total.memory_bytes,
                cores: cpus(&total.cores),
            };
            (node.agent_id, whole)
        })
        .collect()
}

/// All jobs that were acknowledged are over, rightly.
pub(crate) fn jobs_are_over(
    load: &Load,
    cluster: &Cluster,
    asking: &Runtime,
    checked: &mut BTreeSet<String>,
) -> Result<(), String> {
    load.is_served()?;
    let at = load::batch_address(asking, &load.shared.masters);
    let at = at.ok_or_else(|| "batch cannot be found".to_owned())?;
    let may = May {
        lack_disk: cluster.were_full().iter().any(|name| name.starts_with('n')),
    };
    for job in load.jobs() {
        if checked.contains(&job.id) {
            continue;
        }
        let shown = load::job(asking, &at, &job.id);
        let (row, elements) = shown.map_err(|status| {
            if status.code() == tonic::Code::NotFound {
                load.shared
                    .wrong(format!("acknowledged job {} is lost", job.id));
            }
            format!("{}: {status}", job.id)
        })?;
        let (over, id) = (row.completed + row.failed + row.cancelled, &job.id);
        if over != job.elements {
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
                    .wrong(format!("cancelled {id} ended otherwise: {elements:?}"));
            }
        } else {
            let seen: Vec<Element> = elements.iter().map(|one| element(&job, one)).collect();
            if let Err(wrong) = elements::check(job.elements, &seen, may) {
                load.shared.wrong(format!("{id}: {wrong}"));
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
        written: std::fs::read_to_string(file).unwrap_or_default(),
    }
}

/// Everything acknowledged is listed by the leader and, at one revision, by each master.
pub(crate) fn nothing_is_lost(load: &Load, asking: &Runtime) -> Result<(), String> {
    let acknowledged = load.roles();
    let there = load.shared.masters.iter();
    let mut there = there.filter_map(|master| load::roles_there(asking, master).ok());
    let there = there
        .next()
        .ok_or_else(|| "nobody lists roles".to_owned())?;
    promises::check("roles", &acknowledged, &there)?;
    let mut replicas = BTreeMap::new();
    for (master, address) in MASTERS.into_iter().zip(&load.shared.masters) {
        replicas.insert(master, replica(asking, address)?);
    }
    match replicas::check(&replicas) {
        Ok(true) => Ok(()),
        Ok(false) => {
            let revisions: Vec<u64> = replicas.values().map(|one| one.revision).collect();
            Err(format!("masters are at revisions {revisions:?}"))
        }
        Err(wrong) => {
            load.shared.wrong(wrong.clone());
            Err(wrong)
        }
    }
}

/// What a master has, all of it read at one revision.
fn replica(asking: &Runtime, address: &str) -> Result<Replica, String> {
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
        let listed = list(asking, address, request);
        let (revision, objects) = listed.map_err(|status| format!("{address}: {status}"))?;
        if all.revision != 0 && all.revision != revision {
            return Err(format!("{address} goes on: it is at {revision}"));
        }
        all.revision = revision;
        for object in objects {
            all.objects.extend([told(kind, object)]);
        }
    }
    Ok(all)
}

/// One object in full, without what only the leader knows: connections, outstanding offers,
/// targets, and why claims wait.
/// Its own revision is left out too: what a master remembers of changes that are no part of the
/// state begins with its process.
fn told(kind: admin::Kind, object: admin::Object) -> ((i32, String), String) {
    let (key, text) = match object.object {
        Some(Object::Node(mut node)) => {
            node.offered = None;
            node.connected = None;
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

/// What must never run twice at a time does not, now.
pub(crate) fn nothing_runs_twice(cluster: &Cluster) -> Result<(), String> {
    let processes = cluster.groups().into_iter();
    let processes = processes.flat_map(|group| cluster.processes(group[0]));
    let processes = processes.filter_map(|pid| {
        let run = run_of(pid).filter(|run| run.framework == "moving")?;
        let place = variable(pid, "METE_INDEX")?;
        Some((pid, Placed { place, run }))
    });
    overlap::check(&processes.collect())
}

/// As many tasks of `moving` run as there shall be.
pub(crate) fn all_have_moved(cluster: &Cluster) -> Result<(), String> {
    let site = &cluster.trio.site;
    let list = ["task", "list", "--framework", "moving", "-o", "json"];
    let answer = site.mete(&[&list[..], &["--state", "staging,starting,running"]].concat());
    holds(answer.code == 0, || answer.to_string())?;
    let list = Envelope::read(&answer);
    let running = list.texts("phase");
    let is_well = running.len() == MOVING && running.iter().all(|phase| *phase == "RUNNING");
    holds(is_well, || format!("{:?}", list.0))
}

/// The processes of tasks, and what masters and agents say of them, agree.
pub(crate) fn processes_agree(cluster: &Cluster, asking: &Runtime) -> Result<(), String> {
    let masters: Vec<&String> = cluster.trio.dialled.values().collect();
    let listed = |kind, states: &[&str]| {
        let mut asked = masters.iter();
        let mut answers = asked
            .by_ref()
            .filter_map(|master| list(asking, master, wanted(kind, states)).ok());
        let found = answers.next().map(|(_, objects)| objects);
        found.ok_or_else(|| "nobody lists".to_owned())
    };
    for group in cluster.groups() {
        let mut seen = Seen::default();
        // Before the masters are asked: what is launched meanwhile is known to them first.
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
            if !names.contains(&task.node) || is_end(task.phase()) {
                continue;
            }
            let run = task.run.clone().unwrap_or_default();
            let named = Named {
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
                    .extend(ledger(asking, &node.node_address, &frameworks)?);
            }
        }
        processes::check(&group.join(", "), &seen)?;
    }
    Ok(())
}

/// Runs that an agent itself calls running.
fn ledger(
    asking: &Runtime,
    address: &str,
    frameworks: &BTreeMap<String, String>,
) -> Result<BTreeSet<Named>, String> {
    let answer = ask(asking, address, async |channel| {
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
        Named {
            framework: framework.cloned().unwrap_or(reference.framework_id),
            task: run.task,
            attempt: run.attempt,
        }
    });
    Ok(named.collect())
}

/// The run that a process belongs to, by its environment.
fn run_of(pid: u32) -> Option<Named> {
    Some(Named {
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
