//! `NodeService`: serves logs, the ledger and sessions directly from the agent, bypassing the
//! masters.
//!
//! A log stream can be resumed, and always ends with a reason and with what is missing from it.
//! `sessions.rs` implements the sessions.

use std::path::{Path, PathBuf};
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use mete_client::Caller;
use mete_model::{Code, FrameworkId, TaskPhase};
use mete_proto::convert::{
    write_inventory, write_phase, write_resources, write_run_ref, write_status,
};
use mete_proto::exec::LOG_CONTINUES;
use mete_proto::node::v1::node_service_server::{NodeService, NodeServiceServer};
use mete_proto::node::v1::{
    AcknowledgeLogRequest, AcknowledgeLogResponse, AttachRequest, EndsRequest, EndsResponse,
    ExecRequest, ForwardRequest, LedgerRequest, LedgerResponse, LedgerRun, LoadRequest,
    LoadResponse, LogChunk, LogEnd, LogLine, LogLines, LogPreparing, LogStream, LogsRequest,
    NoteWarningRequest, NoteWarningResponse, SetTimeLimitRequest, SetTimeLimitResponse,
    StepsRequest, StepsResponse, log_chunk,
};
use mete_proto::types::v1::RunRef;
use prost::Message;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc, oneshot, watch};
use tokio_stream::Stream;
use tokio_stream::wrappers::ReceiverStream;
use tonic::service::Routes;
use tonic::{Request, Response, Status, Streaming};

use super::access;
use super::groups::GroupApi;
use super::load::LoadMeter;
use super::refusal::{invalid, invalid_field, refuse};
use super::sessions::{ForwardStream, SessionRelay, SessionStream};
use crate::core::{LedgerRow, RunKey};
use crate::cri::CriRuntime;
use crate::driver::{self, LedgerSnapshot, Query};
use crate::link::read_key;
use crate::runtime::logs::attachment::Attachment;
use crate::runtime::logs::{self, Begin, LogReader, Position};
use crate::runtime::stop_cause::StopCause;
use crate::runtime::{RunName, Sessions};
use crate::task_dir::{
    COLLECTED_FILE, END_FILE, log_directory, owner_name, read_owner, run_name, task_directory,
};

const POLL_INTERVAL: Duration = Duration::from_millis(50);

const LOG_QUEUE_LEN: usize = 8;

const MAX_READERS: usize = 1000;

/// The service of one agent.
#[derive(Clone, Debug)]
pub struct NodeApi {
    state_directory: PathBuf,
    node_name: String,
    queries: mpsc::Sender<Query>,
    pub(super) sessions: SessionRelay,
    readers: Arc<Semaphore>,
    load: LoadMeter,
    pub(super) disk_problem: watch::Receiver<Option<String>>,
}

impl NodeApi {
    /// Serves the logs below `state_directory`. The loop answers `queries`, and the runtime opens
    /// `sessions`.
    #[must_use]
    pub(crate) fn new(
        state_directory: PathBuf,
        node_name: String,
        queries: mpsc::Sender<Query>,
        sessions: Arc<dyn Sessions>,
        load: LoadMeter,
    ) -> Self {
        Self {
            state_directory,
            node_name,
            queries,
            sessions: SessionRelay::new(sessions),
            readers: Arc::new(Semaphore::new(MAX_READERS)),
            load,
            disk_problem: watch::channel(None).1,
        }
    }

    /// Reports this problem as part of the node's health.
    #[must_use]
    pub fn with_disk_problem(self, disk_problem: watch::Receiver<Option<String>>) -> Self {
        Self {
            disk_problem,
            ..self
        }
    }

    /// The log directory of a live or ended run.
    pub(super) fn logs_of(&self, run: &RunName) -> PathBuf {
        log_directory(&self.state_directory, run)
    }

    fn is_collected(&self, run: &RunName) -> bool {
        task_directory(&self.state_directory, run)
            .join(COLLECTED_FILE)
            .exists()
    }

    /// Checks that the caller may access a run, which may have ended or not have started.
    pub(super) async fn authorize(&self, caller: &Caller, key: &RunKey) -> Result<(), Status> {
        caller.describe(|| format!("run {key}"));
        if access::is_admin(caller) {
            return Ok(());
        }
        let directory = task_directory(&self.state_directory, &run_name(key));
        if !directory.exists() {
            let rows = self.query_ledger().await?.rows;
            if let Some(row) = rows.iter().find(|row| row.key == *key) {
                return access::require_owner(caller, key, owner_name(&row.spec));
            }
            if !directory.exists() {
                let detail = format!(
                    "run {} never ran on node {}, or retention removed it",
                    key.run, self.node_name
                );
                return Err(refuse(Code::NotFound, &detail));
            }
        }
        // The loop creates the directory and its owner file in one step, so wait for the loop.
        self.phase(key.clone()).await?;
        match read_owner(&directory) {
            // Run names are not collision-resistant.
            Some(owner) if owner.run == key.to_string() => {
                access::require_owner(caller, key, &owner.user)
            }
            None if access::is_privileged(caller) => access::require_owner(caller, key, ""),
            Some(_) | None => Err(access::not_owner(caller, key)),
        }
    }

    /// The ledger row of a run, which must be running for a session to open.
    pub(super) async fn running(
        &self,
        caller: &Caller,
        run: Option<RunRef>,
    ) -> Result<LedgerRow, Status> {
        let key = read_key(run, "run").map_err(|faults| invalid(&faults))?;
        caller.describe(|| format!("run {key}"));
        let rows = self.query_ledger().await?.rows;
        let Some(row) = rows.into_iter().find(|row| row.key == key) else {
            let has_directory = task_directory(&self.state_directory, &run_name(&key)).exists();
            let (code, what) = if has_directory {
                (Code::AlreadyTerminal, "has ended")
            } else {
                (Code::NotFound, "is unknown to this agent")
            };
            let detail = format!("run {} {what} (node {})", key.run, self.node_name);
            return Err(refuse(code, &detail));
        };
        access::require_owner(caller, &key, owner_name(&row.spec))?;
        match row.phase {
            TaskPhase::Running | TaskPhase::Finishing => Ok(row),
            TaskPhase::Staging | TaskPhase::Starting => {
                let detail = format!("run {} is not running yet; try again later", key.run);
                Err(refuse(Code::Busy, &detail))
            }
            TaskPhase::Finished
            | TaskPhase::Failed
            | TaskPhase::Killed
            | TaskPhase::Lost
            | TaskPhase::Refused => {
                let detail = format!("run {} has ended: {}", key.run, row.phase);
                Err(refuse(Code::AlreadyTerminal, &detail))
            }
        }
    }

    async fn query_ledger(&self) -> Result<LedgerSnapshot, Status> {
        driver::ledger(&self.queries).await.ok_or_else(stopping)
    }

    /// `None` for a run that the agent does not hold.
    async fn phase(&self, key: RunKey) -> Result<Option<TaskPhase>, Status> {
        let (reply, answer) = oneshot::channel();
        let sent = self.queries.send(Query::Phase(key, reply)).await;
        sent.map_err(|_closed| stopping())?;
        answer.await.map_err(|_closed| stopping())
    }
}

fn stopping() -> Status {
    refuse(Code::Busy, "the agent is stopping; try again later")
}

fn unreadable(error: &std::io::Error) -> Status {
    refuse(Code::Internal, &format!("cannot read the log: {error}"))
}

/// The agent's services: the node API, container groups, health and reflection.
#[must_use]
pub fn routes(api: NodeApi, containers: CriRuntime) -> Routes {
    let mut routes = Routes::builder();
    routes.add_service(NodeServiceServer::new(api.clone()));
    routes.add_service(GroupApi::new(api, containers));
    let services = ["mete.node.v1.NodeService", "mete.node.v1.GroupService"];
    if let Err(error) = mete_proto::standard::add(&mut routes, &services) {
        tracing::error!(%error, "gRPC reflection is disabled: cannot read the descriptors");
    }
    routes.routes()
}

type LogsStream = Pin<Box<dyn Stream<Item = Result<LogChunk, Status>> + Send>>;

#[tonic::async_trait]
impl NodeService for NodeApi {
    type LogsStream = LogsStream;
    type ExecStream = SessionStream;
    type AttachStream = SessionStream;
    type ForwardStream = ForwardStream;

    async fn exec(
        &self,
        request: Request<Streaming<ExecRequest>>,
    ) -> Result<Response<SessionStream>, Status> {
        self.sessions.exec(self, request).await
    }

    async fn attach(
        &self,
        request: Request<Streaming<AttachRequest>>,
    ) -> Result<Response<SessionStream>, Status> {
        self.sessions.attach(self, request).await
    }

    async fn forward(
        &self,
        request: Request<Streaming<ForwardRequest>>,
    ) -> Result<Response<ForwardStream>, Status> {
        self.sessions.forward(self, request).await
    }

    async fn set_time_limit(
        &self,
        request: Request<SetTimeLimitRequest>,
    ) -> Result<Response<SetTimeLimitResponse>, Status> {
        self.sessions
            .set_time_limit(self, &Caller::of(&request), request.into_inner())
            .await?;
        Ok(Response::new(SetTimeLimitResponse {}))
    }

    async fn steps(
        &self,
        request: Request<StepsRequest>,
    ) -> Result<Response<StepsResponse>, Status> {
        let (caller, run) = (Caller::of(&request), request.into_inner().run);
        let key = self.running(&caller, run).await?.key;
        let steps = Some(self.sessions.steps(&run_name(&key)).await?);
        Ok(Response::new(StepsResponse { steps }))
    }

    async fn note_warning(
        &self,
        request: Request<NoteWarningRequest>,
    ) -> Result<Response<NoteWarningResponse>, Status> {
        let (caller, request) = (Caller::of(&request), request.into_inner());
        let key = self.running(&caller, request.run).await?.key;
        access::require_framework(&caller, key.framework, "note a preemption warning")?;
        let home = &self.state_directory;
        let noted = if request.is_requeue {
            StopCause::Requeue.write(&task_directory(home, &run_name(&key)))
        } else {
            crate::final_status::note_warning(home, &key, request.notice_ms)
        };
        noted.map_err(|error| refuse(Code::File, &format!("cannot note the warning: {error}")))?;
        Ok(Response::new(NoteWarningResponse {}))
    }

    async fn ends(&self, request: Request<EndsRequest>) -> Result<Response<EndsResponse>, Status> {
        let framework = request.get_ref().framework_id.parse::<FrameworkId>();
        let framework = framework.map_err(|bad| invalid_field("framework_id", &bad.to_string()))?;
        access::require_framework(&Caller::of(&request), framework, "list ended runs")?;
        let home = self.state_directory.clone();
        let rows = self.query_ledger().await?.rows;
        let live: Vec<_> = rows
            .iter()
            .filter(|it| it.key.framework == framework && !it.phase.is_terminal())
            .map(|it| crate::final_status::bare(&it.key, it.phase))
            .collect();
        let listing = tokio::task::spawn_blocking(move || {
            crate::final_status::list(&home, framework)
                .chain(live)
                .map(|status| write_status(framework, &status, String::new()))
                .collect()
        });
        let statuses = listing.await.map_err(|_cancelled| stopping())?;
        Ok(Response::new(EndsResponse { statuses }))
    }

    async fn logs(
        &self,
        request: Request<LogsRequest>,
    ) -> Result<Response<Self::LogsStream>, Status> {
        let caller = Caller::of(&request);
        let request = request.into_inner();
        let key = read_key(request.run.clone(), "run").map_err(|faults| invalid(&faults))?;
        if LogStream::try_from(request.stream).is_err() {
            let fault = format!(
                "{} is not a stream: use 0 for both, 1 for stdout or 2 for stderr",
                request.stream
            );
            return Err(invalid_field("stream", &fault));
        }
        if !request.resume.is_empty() && read_position(&request.resume).is_none() {
            let fault = "is not a position from an earlier stream; leave it empty to start from \
                         the beginning";
            return Err(invalid_field("resume", fault));
        }
        self.authorize(&caller, &key).await?;
        let run = run_name(&key);
        self.sessions.check_logs(&run)?;
        let known = self.phase(key.clone()).await?.is_some();
        if !known && !task_directory(&self.state_directory, &run).exists() {
            let detail = format!(
                "no log of run {} on node {}: it never ran here, or its log was removed by \
                 retention or under disk pressure",
                key.run, self.node_name
            );
            return Err(refuse(Code::NotFound, &detail));
        }
        let permit = Arc::clone(&self.readers).try_acquire_owned();
        let permit = permit.map_err(|_full| {
            let detail =
                format!("this node has reached its limit of {MAX_READERS} log readers; close one");
            refuse(Code::Busy, &detail)
        })?;
        let mut directory = log_directory(&self.state_directory, &run);
        if !request.container.is_empty() {
            directory.push(logs::CONTAINERS);
            directory.push(container(&request.container)?);
            if !directory.is_dir() && !self.is_collected(&run) {
                let detail = format!(
                    "run {} has no log for container {}; see mete task show for its containers",
                    key.run, request.container
                );
                return Err(refuse(Code::NotFound, &detail));
            }
        }
        let asked = request.clone();
        let opening = tokio::task::spawn_blocking(move || open(&directory, &asked));
        let reader = opening.await.map_err(|_cancelled| stopping())?;
        let reader = reader.map_err(|error| unreadable(&error))?;
        let (sender, receiver) = mpsc::channel(LOG_QUEUE_LEN);
        let follower = Follower {
            api: self.clone(),
            key,
            run,
            reader,
            request,
            sender,
            preparing: None,
            _permit: permit,
        };
        mete_client::spawn(follower.run());
        Ok(Response::new(Box::pin(ReceiverStream::new(receiver))))
    }

    async fn acknowledge_log(
        &self,
        request: Request<AcknowledgeLogRequest>,
    ) -> Result<Response<AcknowledgeLogResponse>, Status> {
        let (caller, request) = (Caller::of(&request), request.into_inner());
        let key = read_key(request.run, "run").map_err(|faults| invalid(&faults))?;
        self.authorize(&caller, &key).await?;
        let attachment = Attachment::beside(&self.logs_of(&run_name(&key)));
        let noted = if request.detach {
            attachment.remove()
        } else {
            attachment.renew(read_position(&request.position).map_or(0, |it| it.offset))
        };
        noted.map_err(|error| refuse(Code::File, &format!("cannot note the position: {error}")))?;
        Ok(Response::new(AcknowledgeLogResponse {}))
    }

    async fn load(&self, _: Request<LoadRequest>) -> Result<Response<LoadResponse>, Status> {
        let load = self.load.get(&self.queries).await;
        load.map(Response::new).ok_or_else(stopping)
    }

    async fn ledger(
        &self,
        request: Request<LedgerRequest>,
    ) -> Result<Response<LedgerResponse>, Status> {
        let caller = Caller::of(&request);
        let mut answer = self.query_ledger().await?;
        for row in &mut answer.rows {
            // The reason names the run's processes.
            if row.quarantined.is_some()
                && !caller.acts_for(owner_name(&row.spec))
                && !access::controls(&caller, row.key.framework)
            {
                row.quarantined = Some("the reason is private".to_owned());
            }
        }
        Ok(Response::new(LedgerResponse {
            inventory: Some(write_inventory(&answer.inventory)),
            free: Some(write_resources(&answer.free)),
            runs: answer
                .rows
                .into_iter()
                .map(|row| LedgerRun {
                    run: Some(write_run_ref(row.key.framework, &row.key.run)),
                    phase: write_phase(row.phase).into(),
                    resources: Some(write_resources(&row.resources)),
                    pid: 0,
                    quarantined: row.quarantined.unwrap_or_default(),
                    unconfirmed_statuses: u32::try_from(row.unconfirmed).unwrap_or(u32::MAX),
                })
                .collect(),
            agent_id: answer
                .agent
                .map(|agent| agent.to_string())
                .unwrap_or_default(),
            node: self.node_name.clone(),
        }))
    }
}

/// Validates a container name, so that it is safe as a path component.
fn container(name: &str) -> Result<&str, Status> {
    let plain = |byte: u8| byte.is_ascii_lowercase() || byte.is_ascii_digit() || byte == b'-';
    if name.len() <= 63 && name.bytes().all(plain) {
        return Ok(name);
    }
    let fault = "must be 1 to 63 characters from a-z, 0-9 and '-'";
    Err(invalid_field("container", fault))
}

fn open(directory: &Path, request: &LogsRequest) -> std::io::Result<LogReader> {
    if let Some(position) = read_position(&request.resume) {
        return LogReader::resume(directory, position);
    }
    let begin = Begin {
        tail: request
            .tail_lines
            .map(|lines| usize::try_from(lines).unwrap_or(usize::MAX)),
        since_ns: request.since_ms.map(|ms| ms.saturating_mul(1_000_000)),
    };
    LogReader::open(directory, begin)
}

fn read_position(bytes: &[u8]) -> Option<Position> {
    let number = |at: usize| {
        let part = bytes.get(at..at.checked_add(8)?)?;
        Some(u64::from_le_bytes(part.try_into().ok()?))
    };
    (bytes.len() == 24).then_some(())?;
    Some(Position {
        has_gap: number(0)? == 1,
        inode: number(8)?,
        offset: number(16)?,
    })
}

fn write_position(position: Option<Position>) -> Vec<u8> {
    position
        .map(|at| {
            [at.has_gap.into(), at.inode, at.offset]
                .iter()
                .flat_map(|n| n.to_le_bytes())
                .collect()
        })
        .unwrap_or_default()
}

struct Follower {
    api: NodeApi,
    key: RunKey,
    run: RunName,
    reader: LogReader,
    request: LogsRequest,
    sender: mpsc::Sender<Result<LogChunk, Status>>,
    /// The last launch progress of a task that has not started.
    preparing: Option<LogPreparing>,
    _permit: OwnedSemaphorePermit,
}

impl Follower {
    async fn run(mut self) {
        while !self.sender.is_closed() {
            // Query the phase before reading, so that the run's last output is never missed.
            let phase = match self.phase().await {
                Ok(phase) => phase,
                Err(stopping) => return drop(self.sender.send(Err(stopping)).await),
            };
            let over = phase.is_none_or(TaskPhase::is_terminal);
            match self.send_all().await {
                Ok(true) => {}
                Ok(false) => return,
                Err(error) => {
                    let _reader_gone = self.sender.send(Err(unreadable(&error))).await;
                    return;
                }
            }
            if matches!(phase, Some(TaskPhase::Staging | TaskPhase::Starting)) {
                self.send_progress().await;
            }
            if over || !self.request.follow {
                let mut end = self.end(over);
                end.start_discarded = self.reader.has_gap();
                if self.reader.has_gap() && end.incomplete.is_empty() {
                    end.incomplete = format!(
                        "node {} dropped a part, for lack of disk space or at the log's size limit",
                        self.api.node_name
                    );
                }
                let chunk = self.chunk(log_chunk::Chunk::End(end));
                let _reader_gone = self.sender.send(Ok(chunk)).await;
                return;
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    async fn send_progress(&mut self) {
        let path = log_directory(&self.api.state_directory, &self.run).join(logs::PREPARING);
        let preparing = std::fs::read(path).ok();
        let preparing = preparing.and_then(|bytes| LogPreparing::decode(bytes.as_slice()).ok());
        if preparing != self.preparing {
            self.preparing.clone_from(&preparing);
            if let Some(preparing) = preparing {
                let chunk = self.chunk(log_chunk::Chunk::Preparing(preparing));
                let _reader_gone = self.sender.send(Ok(chunk)).await;
            }
        }
    }

    /// `None` if the run is over. An error means that the agent is stopping; the reader can resume.
    async fn phase(&self) -> Result<Option<TaskPhase>, Status> {
        if self.end_file().is_some() {
            return Ok(None);
        }
        self.api.phase(self.key.clone()).await
    }

    fn end_file(&self) -> Option<LogEnd> {
        let path = task_directory(&self.api.state_directory, &self.run).join(END_FILE);
        let end = LogEnd::decode(std::fs::read(path).ok()?.as_slice()).ok();
        // The file is empty while it is being written, and can be after a power cut.
        end.filter(|end| !end.reason.is_empty())
    }

    /// Neither logs nor the end file are synced, so a power cut can shorten or remove either.
    fn end(&self, over: bool) -> LogEnd {
        match (over, self.end_file()) {
            (true, end) if self.api.is_collected(&self.run) => LogEnd {
                incomplete: format!(
                    "node {} collected it to free disk space",
                    self.api.node_name
                ),
                ..end.unwrap_or_default()
            },
            (true, Some(mut end)) => {
                let size = logs::size(&self.api.logs_of(&self.run));
                if size < end.log_bytes {
                    end.incomplete = format!(
                        "its node has only {size} of the {} bytes written, perhaps after a power cut",
                        end.log_bytes
                    );
                }
                end
            }
            (true, None) => {
                let mut end = LogEnd {
                    reason: "ended".to_owned(),
                    ..LogEnd::default()
                };
                if task_directory(&self.api.state_directory, &self.run).exists() {
                    "its node did not record how the run ended, and may have lost output in a crash or on a full disk"
                        .clone_into(&mut end.incomplete);
                }
                end
            }
            (false, _) => LogEnd {
                reason: LOG_CONTINUES.to_owned(),
                ..LogEnd::default()
            },
        }
    }

    /// Sends all available lines. Returns false if the reader has disconnected.
    async fn send_all(&mut self) -> std::io::Result<bool> {
        loop {
            let lines = self.reader.read()?;
            if lines.is_empty() {
                return Ok(true);
            }
            let wanted = LogStream::try_from(self.request.stream).unwrap_or_default();
            let lines: Vec<LogLine> = lines
                .into_iter()
                .map(write_line)
                .filter(|line| wanted == LogStream::Unspecified || line.stream == wanted as i32)
                .collect();
            let chunk = self.chunk(log_chunk::Chunk::Lines(LogLines { lines }));
            if self.sender.send(Ok(chunk)).await.is_err() {
                return Ok(false);
            }
        }
    }

    fn chunk(&self, chunk: log_chunk::Chunk) -> LogChunk {
        LogChunk {
            chunk: Some(chunk),
            position: write_position(self.reader.position()).into(),
        }
    }
}

fn write_line(line: logs::LogLine) -> LogLine {
    let stream = match line.stream {
        logs::Stream::Stdout => LogStream::Stdout,
        logs::Stream::Stderr => LogStream::Stderr,
    };
    LogLine {
        at_ns: line.at_ns,
        stream: stream.into(),
        text: line.content.into(),
        partial: !line.whole,
    }
}
