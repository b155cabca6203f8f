//! The user workload during the chaos test: it submits and cancels jobs and arrays, creates roles,
//! and runs commands that wait for results. Every acknowledged request is recorded for the checks.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use mete_proto::admin::v1 as admin;
use mete_proto::admin::v1::admin_service_client::AdminServiceClient;
use mete_proto::batch::v1 as batch;
use mete_proto::batch::v1::batch_service_client::BatchServiceClient;
use mete_proto::types::v1::Shape;
use parking_lot::Mutex;
use tokio::runtime::Runtime;
use tonic::transport::{Channel, Endpoint};

use super::checks::promises;
use super::cluster::Cluster;

const REQUEST_TIMEOUT: Duration = Duration::from_secs(3);

const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);

/// The pause between one client's requests.
const PAUSE: Duration = Duration::from_millis(150);

/// The sizes of an array with shared CPUs and of one with exclusive cores.
const ELEMENTS: [u32; 2] = [24, 6];

/// Elements of a job that is cancelled.
const ENDLESS: u32 = 2;

/// The number of roles to create. More would not fit on one page of a list.
const ROLES: usize = 600;

/// Makes one call on a new connection.
pub(crate) fn rpc<T>(
    client_runtime: &Runtime,
    address: &str,
    call: impl AsyncFnOnce(Channel) -> Result<tonic::Response<T>, tonic::Status>,
) -> Result<T, tonic::Status> {
    client_runtime.block_on(async {
        let endpoint = Endpoint::from_shared(format!("http://{address}"));
        let endpoint = endpoint.map_err(|_| tonic::Status::unavailable("no address"))?;
        let channel = endpoint.connect_timeout(CONNECT_TIMEOUT).connect_lazy();
        let answer = tokio::time::timeout(REQUEST_TIMEOUT, call(channel)).await;
        let answer = answer.map_err(|_| tonic::Status::deadline_exceeded("no answer in time"))?;
        Ok(answer?.into_inner())
    })
}

/// All objects of a kind as one master lists them, and the revision at which they were read.
pub(crate) fn list(
    client_runtime: &Runtime,
    address: &str,
    request: admin::ListRequest,
) -> Result<(u64, Vec<admin::Object>), tonic::Status> {
    let (mut request, mut objects, mut revision) = (request, Vec::new(), 0);
    loop {
        let page = request.clone();
        let page = rpc(client_runtime, address, async |channel| {
            AdminServiceClient::new(channel).list(page).await
        })?;
        // A watch from the first page's revision misses nothing.
        revision = if revision == 0 {
            page.revision
        } else {
            revision
        };
        objects.extend(page.objects);
        if page.next_page_token.is_empty() {
            return Ok((revision, objects));
        }
        request.page_token = page.next_page_token;
    }
}

/// A job that was acknowledged.
#[derive(Clone, Debug)]
pub(crate) struct Job {
    pub(crate) id: String,
    pub(crate) elements: u32,
    /// The path of its elements' output files, without the index.
    pub(crate) files: PathBuf,
    /// Whether it runs until it is cancelled.
    pub(crate) is_endless: bool,
}

/// A job to submit.
#[derive(Clone, Debug)]
struct Submission {
    spec: batch::JobSpec,
    key: String,
    job: Job,
}

/// State shared by the client threads and the checks.
#[derive(Debug, Default)]
pub(crate) struct Shared {
    /// Addresses of the masters.
    pub(crate) masters: Vec<String>,
    queue: Mutex<VecDeque<Submission>>,
    jobs: Mutex<Vec<Job>>,
    cancelled: Mutex<BTreeSet<String>>,
    roles: Mutex<BTreeSet<String>>,
    violation: Mutex<Option<String>>,
    stopped: AtomicBool,
    /// Operation counts, by kind.
    counts: Mutex<BTreeMap<&'static str, u64>>,
}

impl Shared {
    pub(crate) fn is_running(&self) -> bool {
        !self.stopped.load(Ordering::SeqCst)
    }

    /// Records an invariant violation, unless there already is one.
    pub(crate) fn report_violation(&self, what: String) {
        self.violation.lock().get_or_insert(what);
    }

    pub(crate) fn count(&self, what: &'static str) {
        *self.counts.lock().entry(what).or_default() += 1;
    }

    /// Panics if a violation has been recorded.
    pub(crate) fn check(&self) {
        let violation = self.violation.lock().clone();
        assert!(
            violation.is_none(),
            "seen from outside: {}",
            violation.unwrap_or_default()
        );
    }
}

/// The client and observer threads.
#[derive(Debug)]
pub(crate) struct Load {
    pub(crate) shared: Arc<Shared>,
    threads: Vec<JoinHandle<()>>,
    work: PathBuf,
    has_cores: bool,
}

impl Load {
    pub(crate) fn start(cluster: &Cluster) -> Self {
        let shared = Arc::new(Shared {
            masters: cluster.trio.advertised.values().cloned().collect(),
            ..Shared::default()
        });
        let users = [
            submit,
            operate,
            super::observer::phases,
            super::observer::grants,
        ];
        let threads = users.map(|user| {
            let (shared, client_runtime) = (Arc::clone(&shared), cluster.client_runtime());
            std::thread::spawn(move || user(&shared, &client_runtime))
        });
        Self {
            shared,
            threads: threads.into(),
            work: cluster.trio.site.path("work"),
            has_cores: cluster.has_cores(),
        }
    }

    /// Queues the jobs of a round.
    pub(crate) fn queue_round(&self, round: u64) {
        let kinds = [
            ("shares", ELEMENTS[0]),
            ("cores", ELEMENTS[1]),
            ("endless", ENDLESS),
        ];
        for (kind, elements) in kinds {
            if kind == "cores" && !self.has_cores {
                continue;
            }
            let name = format!("{kind}-{round}");
            let files = self.work.join(&name);
            let is_endless = kind == "endless";
            let script = match is_endless {
                true => "exec sleep 10000".to_owned(),
                false => format!(
                    "echo \"$METE_INDEX $METE_ATTEMPT\" >> {}.$METE_INDEX; sleep 0.3; \
                     exit $((METE_INDEX % 3))",
                    files.display()
                ),
            };
            let shape = Shape {
                cpu_milli: if kind == "cores" { 0 } else { 50 },
                cores: u32::from(kind == "cores"),
                memory_bytes: 8 << 20,
                ..Shape::default()
            };
            let spec = batch::JobSpec {
                name: name.clone(),
                command: ["sh", "-c", &script].map(str::to_owned).into(),
                shape: Some(shape),
                array: format!("0-{}", elements - 1),
                user: "tester".to_owned(),
                ..batch::JobSpec::default()
            };
            let job = Job {
                id: String::new(),
                elements,
                files,
                is_endless,
            };
            let key = name;
            self.shared
                .queue
                .lock()
                .push_back(Submission { spec, key, job });
        }
    }

    /// Checks that all submissions and cancellations have been acknowledged.
    pub(crate) fn is_served(&self) -> Result<(), String> {
        self.shared.check();
        let waiting = self.shared.queue.lock().len();
        let jobs = self.shared.jobs.lock();
        let cancelled = self.shared.cancelled.lock();
        let uncancelled = jobs
            .iter()
            .filter(|job| job.is_endless && !cancelled.contains(&job.id));
        match (waiting, uncancelled.count()) {
            (0, 0) => Ok(()),
            (waiting, uncancelled) => Err(format!("{waiting} to submit, {uncancelled} to cancel")),
        }
    }

    /// Jobs that were acknowledged so far.
    pub(crate) fn jobs(&self) -> Vec<Job> {
        self.shared.jobs.lock().clone()
    }

    /// Roles that were acknowledged so far.
    pub(crate) fn roles(&self) -> BTreeSet<String> {
        self.shared.roles.lock().clone()
    }

    /// Asserts that there was no violation, and that every kind of operation happened.
    pub(crate) fn verify(&self) {
        self.shared.check();
        let counts = self.shared.counts.lock().clone();
        eprintln!("seen and done: {counts:?}");
        let kinds = [
            "submitted",
            "submitted again",
            "cancelled",
            "role set",
            "roles read",
        ];
        for kind in kinds
            .into_iter()
            .chain(["tasks looked at", "changes of tasks"])
        {
            assert!(counts.contains_key(kind), "nothing was {kind}: {counts:?}");
        }
    }

    /// Stops the threads. Their records remain for the checks.
    pub(crate) fn stop(&mut self) {
        self.shared.stopped.store(true, Ordering::SeqCst);
        for thread in self.threads.drain(..) {
            if thread.join().is_err() {
                self.shared.report_violation("a user panicked".to_owned());
            }
        }
    }
}

impl Drop for Load {
    fn drop(&mut self) {
        self.stop();
    }
}

/// The batch framework's current address, according to the masters.
pub(crate) fn batch_address(client_runtime: &Runtime, masters: &[String]) -> Option<String> {
    let request = admin::ListRequest {
        kind: admin::Kind::Framework.into(),
        ..admin::ListRequest::default()
    };
    masters.iter().find_map(|master| {
        let (_, rows) = list(client_runtime, master, request.clone()).ok()?;
        rows.into_iter().find_map(|row| {
            let admin::object::Object::Framework(row) = row.object? else {
                return None;
            };
            (row.name == "batch").then_some(row.service_address)
        })
    })
}

/// Retries each queued submission under one key until it is acknowledged. Cancels endless jobs
/// later, also with retries.
fn submit(shared: &Shared, client_runtime: &Runtime) {
    let mut address = String::new();
    let mut endless: VecDeque<(Instant, String)> = VecDeque::new();
    while shared.is_running() {
        std::thread::sleep(PAUSE);
        if address.is_empty() {
            address = batch_address(client_runtime, &shared.masters).unwrap_or_default();
            continue;
        }
        let submission = shared.queue.lock().front().cloned();
        if let Some(submission) = submission {
            match submit_once(client_runtime, &address, &submission) {
                Ok(id) => on_submitted(
                    shared,
                    client_runtime,
                    &address,
                    &submission,
                    id,
                    &mut endless,
                ),
                Err(status) => on_error(shared, &status, &mut address),
            }
        }
        let due = endless
            .front()
            .filter(|(since, _)| since.elapsed().as_secs() >= 1);
        let Some((_, job)) = due.cloned() else {
            continue;
        };
        let request = batch::CancelRequest {
            jobs: vec![job.clone()],
            dry_run: false,
        };
        let answer = rpc(client_runtime, &address, async |channel| {
            BatchServiceClient::new(channel).cancel(request).await
        });
        match answer {
            Ok(answer) => {
                let codes = answer.jobs.iter().map(|verdict| verdict.code.as_str());
                let codes: Vec<&str> = codes.collect();
                // A retry finds that the job has already ended.
                if codes
                    .iter()
                    .all(|code| ["OK", "ALREADY_TERMINAL"].contains(code))
                {
                    shared.count("cancelled");
                    shared.cancelled.lock().insert(job);
                    endless.pop_front();
                } else {
                    shared.report_violation(format!("to cancel {job} was answered with {codes:?}"));
                }
            }
            Err(status) => on_error(shared, &status, &mut address),
        }
    }
}

fn submit_once(
    client_runtime: &Runtime,
    address: &str,
    submission: &Submission,
) -> Result<String, tonic::Status> {
    let request = batch::SubmitRequest {
        spec: Some(submission.spec.clone()),
        key: submission.key.clone(),
        dry_run: false,
        ..batch::SubmitRequest::default()
    };
    let answer = rpc(client_runtime, address, async |channel| {
        BatchServiceClient::new(channel).submit(request).await
    })?;
    Ok(answer.job)
}

fn on_submitted(
    shared: &Shared,
    client_runtime: &Runtime,
    address: &str,
    submission: &Submission,
    id: String,
    endless: &mut VecDeque<(Instant, String)>,
) {
    shared.count("submitted");
    // Repeating the request must return the same job.
    if let Ok(again) = submit_once(client_runtime, address, submission) {
        shared.count("submitted again");
        if again != id {
            shared.report_violation(format!(
                "key {} has made {id}, and then {again}",
                submission.key
            ));
        }
    }
    if submission.job.is_endless {
        endless.push_back((Instant::now(), id.clone()));
    }
    let job = Job {
        id,
        ..submission.job.clone()
    };
    shared.jobs.lock().push(job);
    shared.queue.lock().pop_front();
}

/// An error that no fault explains is a violation. Otherwise, batch may have moved.
fn on_error(shared: &Shared, status: &tonic::Status, address: &mut String) {
    use tonic::Code::{AlreadyExists, FailedPrecondition, InvalidArgument, NotFound};
    if [AlreadyExists, FailedPrecondition, InvalidArgument, NotFound].contains(&status.code()) {
        shared.report_violation(format!(
            "batch at {address} refused what is right: {status:?}"
        ));
    }
    shared.count("not answered by batch");
    address.clear();
}

/// Creates and lists roles. A list must contain every role acknowledged before it.
fn operate(shared: &Shared, client_runtime: &Runtime) {
    let mut number = 0_usize;
    while shared.is_running() {
        std::thread::sleep(PAUSE);
        let master = &shared.masters[number % shared.masters.len()];
        let role = format!("kept-{}", number % ROLES);
        let request = admin::SetRoleRequest {
            path: role.clone(),
            ..admin::SetRoleRequest::default()
        };
        let set = rpc(client_runtime, master, async |channel| {
            AdminServiceClient::new(channel).set_role(request).await
        });
        if set.is_ok() {
            shared.count("role set");
            shared.roles.lock().insert(role);
        }
        number += 1;
        let acknowledged = shared.roles.lock().clone();
        let reader = &shared.masters[(number / 2) % shared.masters.len()];
        if let Ok(present) = list_roles(client_runtime, reader) {
            shared.count("roles read");
            if let Err(lost) = promises::check("roles", &acknowledged, &present) {
                shared.report_violation(format!("read at {reader}: {lost}"));
            }
        }
    }
}

/// Lists the current roles through this master.
pub(crate) fn list_roles(
    client_runtime: &Runtime,
    master: &str,
) -> Result<BTreeSet<String>, tonic::Status> {
    let request = admin::ListRequest {
        kind: admin::Kind::Role.into(),
        ..admin::ListRequest::default()
    };
    let (_, rows) = list(client_runtime, master, request)?;
    let rows = rows.into_iter().filter_map(|row| row.object);
    Ok(rows
        .filter_map(|row| {
            let admin::object::Object::Role(role) = row else {
                return None;
            };
            Some(role.path)
        })
        .collect())
}

/// Fetches a job and all of its elements.
pub(crate) fn job(
    client_runtime: &Runtime,
    address: &str,
    id: &str,
) -> Result<(batch::JobRow, Vec<batch::Element>), tonic::Status> {
    let (mut token, mut elements) = (String::new(), Vec::new());
    loop {
        let request = batch::GetRequest {
            job: id.to_owned(),
            page_token: token,
            ..batch::GetRequest::default()
        };
        let answer = rpc(client_runtime, address, async |channel| {
            BatchServiceClient::new(channel).get(request).await
        })?;
        elements.extend(answer.elements);
        token = answer.next_page_token;
        if token.is_empty() {
            return Ok((answer.row.unwrap_or_default(), elements));
        }
    }
}
