//! `GroupService`, the node API for container groups: container states, secrets and projected
//! files, tunnels to the runtime's streaming server, usage and health.

use std::collections::BTreeMap;
use std::path::Path;
use std::pin::Pin;
use std::sync::Arc;
use std::time::{Duration, Instant};

use mete_client::Caller;
use mete_model::FrameworkId;
use mete_proto::convert::{At, Faults, read_framework, write_run_ref};
use mete_proto::internal::v1::CheckpointRun;
use mete_proto::node::v1::group_service_server::{GroupService, GroupServiceServer};
use mete_proto::node::v1::{
    ForwardOutput, GroupState, GroupUse, GroupsRequest, HealthRequest, NodeHealth, ResourceUse,
    SupplyRequest, SupplyResponse, TunnelRequest, UsageRequest, UsageResponse, forward_output,
    tunnel_begin, tunnel_request,
};
use mete_proto::types::v1::RunRef;
use prost::Message;
use prost::bytes::Bytes;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tokio_stream::{Stream, StreamExt};
use tonic::{Request, Response, Status, Streaming};

use super::access;
use super::node_api::NodeApi;
use super::refusal::{invalid, invalid_field, refuse};
use super::sessions::{ForwardStream, first, no_begin, relay_bytes};
use crate::cri::{CriRuntime, Entry, last_state};
use crate::link::read_key;
use crate::runtime::records::now_ms;
use crate::runtime::session::MAX_CHUNKS;
use crate::task_dir::run_name;

/// The request size limit. A secret or config map has at most one megabyte.
const MAX_REQUEST_BYTES: usize = 16 << 20;

const HEALTH_POLL_INTERVAL: Duration = Duration::from_secs(2);
const HEALTH_REPEAT_INTERVAL: Duration = Duration::from_secs(10);

/// The kubelet's default threshold for memory pressure.
const MIN_AVAILABLE_MEMORY: mete_model::Bytes = mete_model::Bytes(100 << 20);

#[derive(Clone, Debug)]
pub(super) struct GroupApi {
    node: NodeApi,
    containers: CriRuntime,
}

type GroupsStream = Pin<Box<dyn Stream<Item = Result<GroupState, Status>> + Send>>;
type States = mpsc::Sender<Result<GroupState, Status>>;

impl GroupApi {
    pub(super) fn new(node: NodeApi, containers: CriRuntime) -> GroupServiceServer<Self> {
        GroupServiceServer::new(Self { node, containers })
            .max_decoding_message_size(MAX_REQUEST_BYTES)
    }

    /// Sends health reports until the client disconnects.
    async fn report_health(&self, sender: mpsc::Sender<Result<NodeHealth, Status>>) {
        let mut last: Option<(NodeHealth, Instant)> = None;
        while !sender.is_closed() {
            let mut health = self.containers.health().await;
            health.disk_problem = self.node.disk_problem.borrow().clone().unwrap_or_default();
            let memory = std::fs::read_to_string("/proc/meminfo").unwrap_or_default();
            if meminfo(&memory, "MemAvailable:").is_some_and(|it| it < MIN_AVAILABLE_MEMORY.0) {
                health.memory_problem =
                    format!("less than {MIN_AVAILABLE_MEMORY} of memory is available");
            }
            if last
                .as_ref()
                .is_none_or(|(sent, at)| *sent != health || at.elapsed() >= HEALTH_REPEAT_INTERVAL)
            {
                last = Some((health.clone(), Instant::now()));
                let _closed = sender.send(Ok(health)).await;
            }
            tokio::time::sleep(HEALTH_POLL_INTERVAL).await;
        }
    }

    /// The final state of an ended run, while its logs exist.
    fn last(&self, run: &RunRef) -> Result<GroupState, Status> {
        let key = read_key(Some(run.clone()), "run").map_err(|faults| invalid(&faults))?;
        let path = last_state(&self.node.logs_of(&run_name(&key)));
        let absent = || {
            let detail = format!("run {} has no containers on this node", key.run);
            refuse(mete_model::Code::NotFound, &detail)
        };
        let bytes = std::fs::read(path).map_err(|_| absent())?;
        let state = GroupState::decode(bytes.as_slice()).map_err(|_| absent())?;
        Ok(GroupState {
            run: Some(run.clone()),
            ..state
        })
    }
}

/// A status cache entry with its run filled in, if the run belongs to `framework`.
fn named(entry: &Entry, framework: FrameworkId) -> Option<GroupState> {
    let run = CheckpointRun::decode(&*entry.reference).ok()?.run?;
    let key = read_key(Some(run), "run").ok()?;
    (key.framework == framework).then(|| GroupState {
        run: Some(write_run_ref(key.framework, &key.run)),
        ..(*entry.state).clone()
    })
}

fn framework(id: &str) -> Result<FrameworkId, Status> {
    let mut faults = Faults::new();
    let read = read_framework(id, At::root("framework_id"), &mut faults);
    read.ok_or_else(|| invalid(&faults))
}

#[tonic::async_trait]
impl GroupService for GroupApi {
    type GroupsStream = GroupsStream;
    type TunnelStream = ForwardStream;
    type HealthStream = ReceiverStream<Result<NodeHealth, Status>>;

    async fn health(
        &self,
        _request: Request<HealthRequest>,
    ) -> Result<Response<Self::HealthStream>, Status> {
        let (api, permit) = (self.clone(), self.node.sessions.enter()?);
        let (sender, receiver) = mpsc::channel(1);
        mete_client::spawn(async move {
            let _permit = permit;
            api.report_health(sender).await;
        });
        Ok(Response::new(ReceiverStream::new(receiver)))
    }

    async fn supply(
        &self,
        request: Request<SupplyRequest>,
    ) -> Result<Response<SupplyResponse>, Status> {
        let caller = Caller::of(&request);
        let request = request.into_inner();
        let key = read_key(request.run.clone(), "run").map_err(|faults| invalid(&faults))?;
        access::require_framework(&caller, key.framework, "supply a run")?;
        // The call may precede the launch, so an unknown run passes.
        if let Err(refusal) = self.node.authorize(&caller, &key).await
            && refusal.code() != tonic::Code::NotFound
        {
            return Err(refusal);
        }
        self.containers.supply(&run_name(&key), request).await?;
        Ok(Response::new(SupplyResponse {}))
    }

    async fn groups(
        &self,
        request: Request<GroupsRequest>,
    ) -> Result<Response<GroupsStream>, Status> {
        let caller = Caller::of(&request);
        let request = request.into_inner();
        let framework = framework(&request.framework_id)?;
        let (sender, receiver) = mpsc::channel(MAX_CHUNKS);
        let only = request.run.map(|run| RunRef {
            framework_id: request.framework_id,
            run: Some(run),
        });
        if only.is_some() {
            let key = read_key(only.clone(), "run").map_err(|faults| invalid(&faults))?;
            self.node.authorize(&caller, &key).await?;
        } else {
            access::require_framework(&caller, framework, "watch all container groups")?;
        }
        let status_cache = self.containers.status_cache();
        if let Some(run) = &only {
            let mut all = status_cache.since(0).0.into_iter();
            if !all.any(|entry| {
                named(&entry, framework).is_some_and(|it| it.run.as_ref() == only.as_ref())
            }) {
                let last = self.last(run)?;
                return Ok(Response::new(Box::pin(tokio_stream::once(Ok(last)))));
            }
        }
        mete_client::spawn(async move {
            stream_states(&status_cache, framework, only.as_ref(), &sender).await
        });
        Ok(Response::new(Box::pin(ReceiverStream::new(receiver))))
    }

    async fn tunnel(
        &self,
        request: Request<Streaming<TunnelRequest>>,
    ) -> Result<Response<ForwardStream>, Status> {
        let caller = Caller::of(&request);
        let mut requests = request.into_inner();
        let Some(tunnel_request::What::Begin(begin)) = first(&mut requests).await?.what else {
            return Err(no_begin());
        };
        let key = read_key(begin.run, "begin.run").map_err(|faults| invalid(&faults))?;
        let to = begin
            .to
            .ok_or_else(|| invalid_field("begin.to", "must be given"))?;
        self.node.authorize(&caller, &key).await?;
        let permit = self.node.sessions.enter()?;
        // The runtime connects as root, and on the node's network to any of the node's ports.
        if matches!(to, tunnel_begin::To::Ports(_)) && !access::is_privileged(&caller) {
            let why = "only a privileged framework or an admin may; use the Forward call";
            return Err(caller.deny("open a tunnel to ports", why));
        }
        if caller.rights().is_none() {
            tracing::info!(run = %key.run, ?to, "opening a tunnel to a container");
        }
        let (url, pipe) = self.containers.tunnel(&run_name(&key), to).await?;
        let bytes = requests.map(|request| {
            Ok(match request?.what {
                Some(tunnel_request::What::Data(bytes)) => bytes,
                // Ignore messages of a newer release.
                Some(tunnel_request::What::Begin(_)) | None => Bytes::new(),
            })
        });
        let (sender, receiver) = mpsc::channel::<Result<ForwardOutput, Status>>(MAX_CHUNKS);
        mete_client::spawn(async move {
            let _permit = permit;
            relay_bytes(bytes, pipe, forward_output::What::Url(url), sender).await;
        });
        Ok(Response::new(Box::pin(ReceiverStream::new(receiver))))
    }

    async fn usage(
        &self,
        request: Request<UsageRequest>,
    ) -> Result<Response<UsageResponse>, Status> {
        let caller = Caller::of(&request);
        let framework = framework(&request.into_inner().framework_id)?;
        access::require_framework(&caller, framework, "read container usage")?;
        let mut uses = self.containers.uses().await?;
        let entries = self.containers.status_cache().since(0).0;
        let runs = entries
            .iter()
            .filter_map(|entry| named(entry, framework)?.run);
        let groups = runs.filter_map(|run| {
            let key = read_key(Some(run.clone()), "run").ok()?;
            let containers = uses.remove(&run_name(&key))?;
            Some(GroupUse {
                run: Some(run),
                all: Some(sum(&containers)),
                containers,
            })
        });
        Ok(Response::new(UsageResponse {
            at_ms: now_ms(),
            groups: groups.collect(),
            node: node_usage(Path::new("/proc")),
        }))
    }
}

/// Streams state changes until the client disconnects or the selected run ends.
async fn stream_states(
    status_cache: &Arc<crate::cri::StatusCache>,
    framework: FrameworkId,
    only: Option<&RunRef>,
    sender: &States,
) {
    let (mut changes, mut version) = (status_cache.changes(), 0);
    loop {
        changes.mark_unchanged();
        let (entries, now) = status_cache.since(version);
        version = now;
        for state in entries.iter().filter_map(|entry| named(entry, framework)) {
            if only.is_some() && state.run.as_ref() != only {
                continue;
            }
            let is_last = only.is_some() && state.over;
            if sender.send(Ok(state)).await.is_err() || is_last {
                return;
            }
        }
        tokio::select! {
            changed = changes.changed() => if changed.is_err() { return },
            () = sender.closed() => return,
        }
    }
}

fn sum(all: &BTreeMap<String, ResourceUse>) -> ResourceUse {
    all.values()
        .fold(ResourceUse::default(), |sum, one| ResourceUse {
            cpu_ns: sum.cpu_ns.saturating_add(one.cpu_ns),
            working_set_bytes: sum.working_set_bytes.saturating_add(one.working_set_bytes),
            memory_bytes: sum.memory_bytes.saturating_add(one.memory_bytes),
        })
}

/// A line of `/proc/meminfo`, in bytes.
fn meminfo(text: &str, name: &str) -> Option<u64> {
    let line = text.lines().find_map(|line| line.strip_prefix(name))?;
    let kib: u64 = line.split_whitespace().next()?.parse().ok()?;
    Some(kib.saturating_mul(1024))
}

/// The usage of the whole machine, from procfs.
pub(super) fn node_usage(procfs: &Path) -> Option<ResourceUse> {
    /// `/proc/stat` counts in hundredths of a second on every architecture.
    const TICK_NS: u64 = 10_000_000;
    let stat = std::fs::read_to_string(procfs.join("stat")).ok()?;
    let times = stat.lines().next()?.split_whitespace().skip(1);
    let times: Vec<u64> = times.filter_map(|time| time.parse().ok()).collect();
    // All fields but idle and iowait.
    let busy = [0, 1, 2, 5, 6, 7].map(|at| times.get(at).copied().unwrap_or(0));
    let memory = std::fs::read_to_string(procfs.join("meminfo")).ok()?;
    let of = |name| meminfo(&memory, name);
    let total = of("MemTotal:")?;
    Some(ResourceUse {
        cpu_ns: busy.iter().sum::<u64>().saturating_mul(TICK_NS),
        working_set_bytes: total.saturating_sub(of("MemAvailable:")?),
        memory_bytes: total.saturating_sub(of("MemFree:")?),
    })
}
