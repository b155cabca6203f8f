//! The gRPC `BatchService`, which users call. Reads lock the queue directly; changes are sent to
//! the event loop and answered once they are stored.

pub(crate) mod answers;
mod budgets;
pub(crate) mod executor_service;
mod intake;
mod list;
mod previews;
mod query;
pub(crate) mod redact;
mod reports;
mod suspend;
mod time_limit;
mod watch;

use std::pin::Pin;
use std::str::FromStr;
use std::sync::Arc;
use std::time::Duration;

use mete_client::Caller;
use mete_client::security::rights::RightsExt as _;
use mete_client::security::wire::Rank;
use mete_proto::batch::v1 as wire;
use mete_proto::batch::v1::batch_service_server::BatchService;
use mete_proto::types::v1::Verdict;
use mete_sdk::model::Timestamp;
use mete_sdk::{Code, Error};
use tokio::sync::{mpsc, oneshot};
use tokio_stream::wrappers::ReceiverStream;
use tokio_stream::{Stream, StreamExt as _};
use tonic::{Request, Response, Status};
use tonic_types::StatusExt;

use self::watch::watch_job;
use crate::allocation::components;
use crate::job::input::Input;
use crate::launch::demand::forecast_claim;
use crate::queue::{
    Alteration, Queue, check_job, drop_unknown, resolve, unreachable_node, user_signals,
    would_block,
};
use crate::refused::{Refused, stopping};
use crate::shared::recovery::Phase;
use crate::shared::signals;
use crate::shared::{Command, Shared};

/// Maximum size of a gRPC message.
pub(crate) const MAX_BYTES: usize = 4 << 20;

/// How long a call waits for the event loop.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(20);

/// How long a call waits for a process that is starting.
const START_TIMEOUT: Duration = Duration::from_secs(5);

/// The default and maximum page size.
const PAGE: (u32, u32) = (1_000, 10_000);

/// The error for a change that the broker's store did not accept.
pub(crate) fn not_stored(error: &Error) -> Refused {
    let (code, detail) = if let Error::Unavailable(reason) | Error::Refused(reason) = error {
        let code = reason.exact_code().unwrap_or(Code::Busy);
        (code, reason.detail.as_str())
    } else {
        (error.code().unwrap_or(Code::Internal), "")
    };
    let named = format!("{code}: ");
    let why = match detail.strip_prefix(&named).unwrap_or(detail) {
        "" => error.to_string(),
        why => why.to_owned(),
    };
    let detail = if code == Code::Unknown {
        format!(
            "it is unknown whether the request was stored: {why}; check with `mete batch list`, \
             or repeat a submit with the same idempotency key"
        )
    } else if code == Code::DiskFull {
        format!("request rejected because the queue cannot be stored: {why}, then submit again")
    } else if code == Code::StoreFull {
        format!(
            "request rejected because the queue's store is full: {why}; ended jobs leave it once they \
             are in the history database, otherwise wait for jobs to end or cancel some"
        )
    } else {
        format!("request rejected because the queue could not be stored: {why}")
    };
    Refused::new(code, detail)
}

/// Waits for the event loop, with a timeout.
async fn with_timeout<T>(what: impl Future<Output = T>) -> Result<T, Status> {
    tokio::time::timeout(ANSWER_TIMEOUT, what)
        .await
        .map_err(|_late| {
            let detail = format!(
                "the batch framework did not process the request within {ANSWER_TIMEOUT:?} but may \
                 still do so; a submit can be repeated with the same idempotency key"
            );
            Refused::new(Code::Unknown, detail).into()
        })
}

/// Maximum length of an error message, in bytes.
const MAX_ERROR_BYTES: usize = 1_000;

#[derive(Clone, Debug)]
pub(crate) struct Api {
    shared: Arc<Shared>,
}

impl From<Refused> for Status {
    fn from(refused: Refused) -> Self {
        const GRPC: [(Code, tonic::Code); 12] = [
            (Code::NotFound, tonic::Code::NotFound),
            (Code::Invalid, tonic::Code::InvalidArgument),
            (Code::Ambiguous, tonic::Code::InvalidArgument),
            (Code::Busy, tonic::Code::ResourceExhausted),
            (Code::StoreFull, tonic::Code::ResourceExhausted),
            (Code::DiskFull, tonic::Code::ResourceExhausted),
            (Code::NoLeader, tonic::Code::Unavailable),
            (Code::Unknown, tonic::Code::Unknown),
            (Code::AlreadyTerminal, tonic::Code::FailedPrecondition),
            (Code::Policy, tonic::Code::FailedPrecondition),
            (Code::HookFailed, tonic::Code::FailedPrecondition),
            (Code::HistoryUnavailable, tonic::Code::FailedPrecondition),
        ];
        let known = GRPC.iter().find(|(code, _)| *code == refused.code);
        let grpc = known.map_or(tonic::Code::Internal, |(_, grpc)| *grpc);
        let mut details = refused.error_info();
        let detail = cut(&refused.detail);
        if !refused.field.is_empty() {
            details.add_bad_request_violation(refused.field, detail);
        }
        if refused.code == Code::Busy {
            details.set_retry_info(Some(Duration::from_secs(1)));
        }
        Self::with_error_details(grpc, detail, details)
    }
}

/// Truncates an error message. It travels in headers, which clients limit, and may quote a name of
/// any length.
fn cut(text: &str) -> &str {
    text.get(..text.floor_char_boundary(MAX_ERROR_BYTES))
        .unwrap_or(text)
}

impl Api {
    pub(crate) fn new(shared: Arc<Shared>) -> Self {
        Self { shared }
    }

    /// Waits until the queue has been read from the store. The caller's deadline limits that.
    pub(crate) async fn loaded(&self) -> Result<(), Status> {
        self.until(Phase::is_connected).await?;
        tokio::select! {
            biased;
            () = self.shared.until(Phase::is_loaded) => Ok(()),
            () = self.shared.closed() => Err(stopping()),
        }
    }

    /// Waits for a phase, and fails with `BUSY` if it does not begin soon.
    async fn until(&self, has_reached: fn(&Phase) -> bool) -> Result<(), Status> {
        // Connections outlive the session in a process that has become a standby.
        if self.shared.session.closed().is_some() {
            return Err(stopping());
        }
        let reached = tokio::time::timeout(START_TIMEOUT, self.shared.until(has_reached));
        reached.await.map_err(|_late| {
            let detail = if self.shared.phase.borrow().is_connected() {
                "the batch framework is still loading its queue".to_owned()
            } else {
                let connection = self.shared.session.connection().borrow().clone();
                format!("the batch framework is not connected to a master yet ({connection:?})")
            };
            Refused::new(Code::Busy, detail).into()
        })
    }

    /// In a secure cluster, asks the masters once which users the framework may run tasks as.
    async fn load_profile(&self) -> Result<(), Refused> {
        if let (Some(credentials), None) =
            (&self.shared.credentials, self.shared.roles.profile.get())
        {
            let rights = Box::pin(credentials.rights()).await.map_err(|error| {
                let detail = format!("the batch framework cannot read its own rights: {error}");
                Refused::new(Code::NoLeader, detail)
            })?;
            let profile = rights.daemon.unwrap_or_default();
            self.shared.roles.profile.get_or_init(|| profile);
        }
        Ok(())
    }

    /// Sends a command to the event loop and waits for its answer.
    async fn send_command<T>(
        &self,
        command: Command,
        answer: oneshot::Receiver<T>,
    ) -> Result<T, Status> {
        let sent = with_timeout(self.shared.commands().send(command)).await?;
        sent.map_err(|_closed| stopping())?;
        with_timeout(answer).await?.map_err(|_closed| stopping())
    }

    /// Brings the jobs that a dependency names back from the history database.
    /// They stay in the queue until the result is dropped.
    async fn recall_parents(&self, dependency: &str) -> Result<Arc<[String]>, Status> {
        if dependency.is_empty() {
            return Ok(Arc::default());
        }
        let pinned = self
            .shared
            .change(|queue| queue.ended_jobs.pin_parents(dependency));
        let parents = self.shared.archived_parents(&pinned).await?;
        if !parents.is_empty() {
            let (reply, answer) = oneshot::channel();
            self.send_command(Command::Recall(parents, reply), answer)
                .await?;
        }
        Ok(pinned)
    }

    /// Sends a change to the event loop and returns one verdict per job.
    async fn alter(
        &self,
        caller: Caller,
        jobs: Vec<String>,
        what: Alteration,
        dry_run: bool,
    ) -> Result<Vec<Verdict>, Status> {
        self.loaded().await?;
        check_jobs(&jobs)?;
        let detail = match &what {
            Alteration::Change(wire::Changes {
                owner: Some(owner), ..
            }) => format!("owner {owner}: "),
            Alteration::Change(wire::Changes {
                held: Some(held), ..
            }) => format!("held {held}: "),
            Alteration::RequeueHeld => "requeue held: ".to_owned(),
            Alteration::Suspend(suspends) => format!("suspended {suspends}: "),
            Alteration::Change(_)
            | Alteration::Cancel
            | Alteration::Requeue
            | Alteration::Saved => String::new(),
        };
        describe(&caller, dry_run, || detail + &jobs.join(" "));
        let (mut reviews, mut reviewed) = (Vec::new(), Vec::new());
        for job in jobs {
            let mut review = self.review_change(&caller, &job, &what).await;
            if let (Ok(()), Alteration::Change(changes)) = (&review, &what)
                && let Some(limit_ms) = changes.time_limit_ms
                && self.shared.read(|queue| {
                    self.shared
                        .access(&caller, queue)
                        .alter(&job, &what)
                        .is_ok()
                })
            {
                review = Box::pin(time_limit::check_extension(
                    &self.shared,
                    &caller,
                    (&job, &reviewed),
                    limit_ms,
                ))
                .await;
            }
            reviewed.extend(review.is_ok().then_some(job));
            reviews.push(review);
        }
        let _pinned = if let Alteration::Change(changes) = &what {
            Box::pin(self.recall_parents(changes.dependency())).await?
        } else {
            Arc::default()
        };
        let (reply, answer) = oneshot::channel();
        let command = Command::Alter {
            requester: Box::pin(self.requester(&caller, &reviewed, &what)).await?,
            jobs: reviewed,
            what: Box::new(what),
            dry_run,
            reply,
        };
        let mut answers = self.send_command(command, answer).await?.into_iter();
        let answers = reviews.into_iter().filter_map(|review| match review {
            Ok(()) => answers.next(),
            Err(_) => Some(review),
        });
        let verdicts: Vec<Verdict> = answers.map(verdict).collect();
        caller.report(&verdicts);
        Ok(verdicts)
    }
}

type Watching = Pin<Box<dyn Stream<Item = Result<wire::WatchResponse, Status>> + Send>>;

#[tonic::async_trait]
impl BatchService for Api {
    async fn submit(
        &self,
        request: Request<wire::SubmitRequest>,
    ) -> Result<Response<wire::SubmitResponse>, Status> {
        // After its own deadline, a submitter could not tell whether the job was stored.
        self.until(Phase::is_loaded).await?;
        self.load_profile().await?;
        let caller = Caller::of(&request);
        let mut request = request.into_inner();
        let Some(mut spec) = request.spec.take() else {
            return Err(Refused::field("spec", "spec: must be given").into());
        };
        let input = Input::read(&request.input).map_err(|fault| Refused::field("input", fault))?;
        components::unpack(&mut spec)?;
        if let Some(rights) = caller.rights() {
            spec.user.clone_from(&rights.user);
        }
        describe(&caller, request.dry_run, || spec.name.clone());
        let is_repeat = |queue: &Queue| queue.by_key(&spec.user, &request.key).is_some();
        let is_repeat = !request.dry_run && self.shared.read(is_repeat);
        let mut notes = Vec::new();
        let _pinned = if is_repeat {
            Arc::default()
        } else {
            notes = Box::pin(self.admit(&caller, &request, &mut spec, &input)).await?;
            let dependency = spec.conditions.as_ref().map_or("", |it| &it.dependency);
            let pinned = Box::pin(self.recall_parents(dependency)).await?;
            notes.extend(self.shared.read(|it| drop_unknown(it.table(), &mut spec))?);
            pinned
        };
        let sends_mail = self.shared.settings.mail.program.is_some();
        if request.dry_run {
            let mut job = check_job(spec, request.key, u64::MAX, Timestamp(0))?;
            self.shared.read(|queue| {
                job.admit_under(queue.policy.current());
                resolve(queue.table(), &mut job)
            })?;
            let elements = u32::try_from(job.elements.len()).unwrap_or(u32::MAX);
            let grants = match job.spec.reuse {
                0 => job.wanted(),
                limit => job.wanted().min(limit),
            };
            let now = self.shared.now();
            let blocked = self
                .shared
                .read(|queue| would_block(queue.table(), &job, now));
            job.blocked = blocked.clone().map(Box::new);
            let wait = Duration::from_millis(request.estimate_wait_ms);
            return Ok(Response::new(wire::SubmitResponse {
                expected_start: Box::pin(self.shared.estimate_new(&job, wait)).await,
                waits: blocked
                    .as_ref()
                    .map_or_else(String::new, |it| it.code.to_string()),
                waits_detail: blocked.map_or_else(String::new, |it| it.detail),
                job: String::new(),
                sends_mail,
                notes,
                elements,
                claim: (!job.is_in_session()).then(|| forecast_claim(&job, grants)),
                framework_id: self.shared.framework().to_owned(),
            }));
        }
        let (reply, answer) = oneshot::channel();
        let command = Command::Submit {
            spec: Box::new(spec),
            key: request.key,
            is_repeat,
            input,
            reply,
        };
        let (job, elements) = self.send_command(command, answer).await??;
        caller.describe(|| job.clone());
        let elements = u32::try_from(elements).unwrap_or(u32::MAX);
        let claim = self.shared.read(|queue| {
            let job = queue.find(&job).ok()?;
            let grants = if job.spec.gang { elements } else { 1 };
            let has_claim = job.spec.reuse > 0 || !job.is_in_session();
            has_claim.then(|| forecast_claim(job, grants))
        });
        Ok(Response::new(wire::SubmitResponse {
            job,
            elements,
            claim,
            framework_id: self.shared.framework().to_owned(),
            notes,
            sends_mail,
            ..wire::SubmitResponse::default()
        }))
    }

    async fn list(
        &self,
        request: Request<wire::ListRequest>,
    ) -> Result<Response<wire::ListResponse>, Status> {
        self.loaded().await?;
        let caller = Caller::of(&request);
        let request = request.into_inner();
        let below = read_token(&request.page_token, u64::MAX)?;
        let limit = page(request.page_size);
        if !request.states.is_empty()
            && request.states().all(|it| it == wire::JobState::Unspecified)
        {
            return Err(Refused::field("states", "names no job state").into());
        }
        let page = self.list_jobs(&caller, &request, (limit, below));
        Ok(Response::new(Box::pin(page).await?))
    }

    async fn get(
        &self,
        request: Request<wire::GetRequest>,
    ) -> Result<Response<wire::GetResponse>, Status> {
        let caller = Caller::of(&request);
        let request = request.into_inner();
        let from = read_token(&request.page_token, 0_usize)?;
        let limit = page(request.page_size);
        if let Some(page) = Box::pin(self.get_early(&request.job, from, limit)).await? {
            return Ok(Response::new(redact::get(&caller, page)));
        }
        let page = self.get_job(&request.job, from, limit);
        Ok(Response::new(redact::get(&caller, Box::pin(page).await?)))
    }

    async fn query(
        &self,
        request: Request<wire::QueryRequest>,
    ) -> Result<Response<wire::QueryResponse>, Status> {
        let (caller, request) = (Caller::of(&request), request.get_ref());
        let page = self.query_jobs(&caller, request, usize::MAX);
        Ok(Response::new(Box::pin(page).await?))
    }

    type QueryAllStream = ReceiverStream<Result<wire::QueryAllResponse, Status>>;

    async fn query_all(
        &self,
        request: Request<wire::QueryAllRequest>,
    ) -> Result<Response<Self::QueryAllStream>, Status> {
        let (api, caller) = (self.clone(), Caller::of(&request));
        let query = request.into_inner().query.unwrap_or_default();
        let (sender, pages) = mpsc::channel(1);
        mete_client::spawn(async move {
            let sent = api.send_pages(&caller, query, &sender);
            if let Err(status) = Box::pin(sent).await {
                let _client_gone = sender.send(Err(status)).await;
            }
        });
        Ok(Response::new(ReceiverStream::new(pages)))
    }

    async fn get_queue_status(
        &self,
        request: Request<wire::GetQueueStatusRequest>,
    ) -> Result<Response<wire::GetQueueStatusResponse>, Status> {
        self.loaded().await?;
        let caller = Caller::of(&request);
        let is_operator = caller
            .rights()
            .is_none_or(|it| it.holds(Rank::Operator, ""));
        Ok(Response::new(self.shared.status(is_operator)))
    }

    async fn estimate_starts(
        &self,
        request: Request<wire::EstimateStartsRequest>,
    ) -> Result<Response<wire::EstimateStartsResponse>, Status> {
        self.until(Phase::is_connected).await?;
        let request = request.into_inner();
        if !request.jobs.is_empty() {
            check_jobs(&request.jobs)?;
        }
        let wait = Duration::from_millis(request.wait_ms);
        let Ok(loaded) = tokio::time::timeout(wait, self.loaded()).await else {
            return Ok(Response::new(wire::EstimateStartsResponse {
                starts: Vec::new(),
                partial: true,
            }));
        };
        loaded?;
        Ok(Response::new(self.shared.estimate(&request).await))
    }

    async fn partitions(
        &self,
        _request: Request<wire::PartitionsRequest>,
    ) -> Result<Response<wire::PartitionsResponse>, Status> {
        self.until(Phase::is_connected).await?;
        self.load_profile().await?;
        let policy = self.shared.current_site().await.policy;
        let names = self.shared.roles.partitions(&policy).await?;
        Ok(Response::new(self.shared.settings.slurm.describe(names)))
    }

    type WatchStream = Watching;

    async fn watch(
        &self,
        request: Request<wire::WatchRequest>,
    ) -> Result<Response<Self::WatchStream>, Status> {
        self.loaded().await?;
        let caller = Caller::of(&request);
        let request = request.into_inner();
        let name = |queue: &Queue| Ok(queue.find(&request.job)?.name.clone());
        let name = Box::pin(self.shared.look_up(&request.job, name)).await?;
        self.shared.unattended.lock().remove(&name);
        let (sender, receiver) = mpsc::channel(8);
        mete_client::spawn(watch_job(
            Arc::clone(&self.shared),
            name,
            request.elements,
            sender,
        ));
        let changes = ReceiverStream::new(receiver)
            .map(move |change| change.map(|it| redact::watch(&caller, it)));
        Ok(Response::new(Box::pin(changes)))
    }

    async fn cancel(
        &self,
        request: Request<wire::CancelRequest>,
    ) -> Result<Response<wire::CancelResponse>, Status> {
        let caller = Caller::of(&request);
        let wire::CancelRequest { jobs, dry_run } = request.into_inner();
        let mut verdicts = self
            .alter(caller, jobs.clone(), Alteration::Cancel, dry_run)
            .await?;
        self.shared.read(|queue| {
            for (verdict, job) in verdicts.iter_mut().zip(&jobs) {
                if let Some(node) =
                    unreachable_node(queue.table(), job).filter(|_| verdict.code == "OK")
                {
                    verdict.detail =
                        format!("node {node} is unreachable, so the job may still run there");
                }
            }
        });
        Ok(Response::new(wire::CancelResponse { jobs: verdicts }))
    }

    async fn requeue(
        &self,
        request: Request<wire::RequeueRequest>,
    ) -> Result<Response<wire::RequeueResponse>, Status> {
        let caller = Caller::of(&request);
        let wire::RequeueRequest { jobs, dry_run } = request.into_inner();
        let jobs = self
            .alter(caller, jobs, Alteration::Requeue, dry_run)
            .await?;
        Ok(Response::new(wire::RequeueResponse { jobs }))
    }

    async fn record_checkpoint(
        &self,
        request: Request<wire::RecordCheckpointRequest>,
    ) -> Result<Response<wire::RecordCheckpointResponse>, Status> {
        let caller = Caller::of(&request);
        let wire::RecordCheckpointRequest { jobs, dry_run } = request.into_inner();
        let jobs = self.alter(caller, jobs, Alteration::Saved, dry_run).await?;
        Ok(Response::new(wire::RecordCheckpointResponse { jobs }))
    }

    async fn change(
        &self,
        request: Request<wire::ChangeRequest>,
    ) -> Result<Response<wire::ChangeResponse>, Status> {
        self.load_profile().await?;
        let caller = Caller::of(&request);
        let wire::ChangeRequest {
            jobs,
            changes,
            dry_run,
        } = request.into_inner();
        let changes = changes.filter(|changes| *changes != wire::Changes::default());
        let mut changes = changes.ok_or_else(|| Refused::field("changes", "no change given"))?;
        // A site's name of a GPU type may need a constraint, so it counts only beside the others.
        if let (Some(request), Some(given)) = (&mut changes.request, &mut changes.constraints) {
            let mut constraints = Some(std::mem::take(&mut **given));
            Box::pin(self.resolve_gpu_types(request, &mut constraints)).await?;
            **given = constraints.unwrap_or_default();
        }
        let new_limit = changes.time_limit_ms.filter(|_| !dry_run);
        let what = Alteration::of(changes)?;
        if let Alteration::Suspend(suspends) = what {
            let jobs = Box::pin(self.suspend(caller, jobs, suspends, dry_run)).await?;
            return Ok(Response::new(wire::ChangeResponse { jobs }));
        }
        // During a change the masters know no limit, so they could not check another change.
        let _guard = match new_limit.is_some() {
            true => Some(self.shared.changing_time_limit.lock().await),
            false => None,
        };
        let mut verdicts = self.alter(caller, jobs.clone(), what, dry_run).await?;
        for (job, answer) in jobs.iter().zip(&mut verdicts) {
            if let Some(limit_ms) = new_limit.filter(|_| answer.code == Code::Ok.as_str()) {
                *answer = verdict(time_limit::apply(&self.shared, job, limit_ms).await);
            }
        }
        Ok(Response::new(wire::ChangeResponse { jobs: verdicts }))
    }

    async fn signal(
        &self,
        request: Request<wire::SignalRequest>,
    ) -> Result<Response<wire::SignalResponse>, Status> {
        self.loaded().await?;
        let caller = Caller::of(&request);
        let request = request.into_inner();
        check_jobs(&request.jobs)?;
        describe(&caller, request.dry_run, || request.jobs.join(" "));
        let number = u8::try_from(request.signal).unwrap_or(0);
        if !(1..=64).contains(&number) {
            let fault = format!("{} is not a valid signal", request.signal);
            return Err(Refused::field("signal", fault).into());
        }
        let mut jobs = Vec::new();
        for job in &request.jobs {
            let found = self.shared.read(|queue| {
                self.shared.access(&caller, queue).signal(job)?;
                user_signals(queue.table(), job, number, &request.steps)
            });
            let sent = match found {
                Ok(_) if request.dry_run => Ok(()),
                Ok(signals) => signals::send(&self.shared.session, signals).await,
                Err(refused) => Err(refused),
            };
            jobs.push(verdict(sent));
        }
        caller.report(&jobs);
        Ok(Response::new(wire::SignalResponse { jobs }))
    }

    async fn answers(
        &self,
        request: Request<wire::AnswersRequest>,
    ) -> Result<Response<wire::AnswersResponse>, Status> {
        let caller = Caller::of(&request);
        self.loaded().await?;
        let request = request.into_inner();
        let from = read_token(&request.page_token, 0_usize)?;
        let page = answers::page(&self.shared, &caller, &request.job, from);
        Ok(Response::new(Box::pin(page).await?))
    }
}

/// Names the jobs of a call for the audit log.
fn describe(caller: &Caller, dry_run: bool, jobs: impl FnOnce() -> String) {
    let prefix = if dry_run { "dry run: " } else { "" };
    caller.describe(|| format!("{prefix}{}", cut(&jobs())));
}

fn check_jobs(jobs: &[String]) -> Result<(), Refused> {
    if (1..=10_000).contains(&jobs.len()) {
        return Ok(());
    }
    Err(Refused::field(
        "jobs",
        "jobs: must list 1 to 10000 jobs or elements",
    ))
}

fn verdict(answer: Result<(), Refused>) -> Verdict {
    let refused = answer.err().unwrap_or_else(|| Refused::new(Code::Ok, ""));
    Verdict {
        code: refused.code.as_str().to_owned(),
        facts: refused.facts().collect(),
        detail: refused.detail,
    }
}

fn page(requested: u32) -> usize {
    let size = if requested == 0 {
        PAGE.0
    } else {
        requested.min(PAGE.1)
    };
    usize::try_from(size).unwrap_or(usize::MAX)
}

/// Parses a page token. An empty one means `first`.
fn read_token<T: FromStr>(token: &str, first: T) -> Result<T, Refused> {
    if token.is_empty() {
        return Ok(first);
    }
    let invalid = |_| Refused::field("page_token", "invalid token");
    token.parse().map_err(invalid)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn long_error_fits_in_headers() {
        let name = "ü".repeat(10_000);
        let refused = Refused::field("role", format!("no role {name}"));
        let status = Status::from(refused);
        assert!(status.message().len() <= MAX_ERROR_BYTES);
        // The text appears in the message and in the field violation, plus framing.
        assert!(status.details().len() <= 3 * MAX_ERROR_BYTES);
        assert_eq!(status.code(), tonic::Code::InvalidArgument);
    }
}
