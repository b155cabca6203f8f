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

/// How long one question may take.
const ANSWER: Duration = Duration::from_secs(3);

/// How long a connection may take to come about.
const CONNECT: Duration = Duration::from_secs(1);

/// Between two things that one user does.
const PAUSE: Duration = Duration::from_millis(150);

/// Elements of an array on parts of CPUs, and of one on CPUs of their own.
const ELEMENTS: [u32; 2] = [24, 6];

/// Elements of a job that is cancelled.
const ENDLESS: u32 = 2;

/// Roles that are made; more would not fit on one page of a list.
const ROLES: usize = 600;

/// Asks at this address.
pub(crate) fn ask<T>(
    asking: &Runtime,
    address: &str,
    call: impl AsyncFnOnce(Channel) -> Result<tonic::Response<T>, tonic::Status>,
) -> Result<T, tonic::Status> {
    asking.block_on(async {
        let endpoint = Endpoint::from_shared(format!("http://{address}"));
        let endpoint = endpoint.map_err(|_| tonic::Status::unavailable("no address"))?;
        let channel = endpoint.connect_timeout(CONNECT).connect_lazy();
        let answer = tokio::time::timeout(ANSWER, call(channel)).await;
        let answer = answer.map_err(|_| tonic::Status::deadline_exceeded("no answer in time"))?;
        Ok(answer?.into_inner())
    })
}

/// All objects of a kind as one master lists them, and the revision at which they were read.
pub(crate) fn list(
    asking: &Runtime,
    address: &str,
    request: admin::ListRequest,
) -> Result<(u64, Vec<admin::Object>), tonic::Status> {
    let (mut request, mut objects, mut revision) = (request, Vec::new(), 0);
    loop {
        let page = request.clone();
        let page = ask(asking, address, async |channel| {
            AdminServiceClient::new(channel).list(page).await
        })?;
        // A watch that goes on from the first page's misses nothing.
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
    /// Its id.
    pub(crate) id: String,
    /// How many elements it has.
    pub(crate) elements: u32,
    /// Where its elements write, without their indices.
    pub(crate) files: PathBuf,
    /// It goes on until it is cancelled.
    pub(crate) is_endless: bool,
}

/// What a user wants.
#[derive(Clone, Debug)]
struct Wish {
    spec: batch::JobSpec,
    key: String,
    job: Job,
}

/// Shared by the users and the judge.
#[derive(Debug, Default)]
pub(crate) struct Shared {
    /// Addresses of the masters.
    pub(crate) masters: Vec<String>,
    wishes: Mutex<VecDeque<Wish>>,
    jobs: Mutex<Vec<Job>>,
    cancelled: Mutex<BTreeSet<String>>,
    roles: Mutex<BTreeSet<String>>,
    wrong: Mutex<Option<String>>,
    over: AtomicBool,
    /// How often something was done, by what it was.
    counts: Mutex<BTreeMap<&'static str, u64>>,
}

impl Shared {
    /// Whether to go on.
    pub(crate) fn goes_on(&self) -> bool {
        !self.over.load(Ordering::SeqCst)
    }

    /// Something must not be as it is; the first such thing is kept.
    pub(crate) fn wrong(&self, what: String) {
        self.wrong.lock().get_or_insert(what);
    }

    /// One more of these.
    pub(crate) fn count(&self, what: &'static str) {
        *self.counts.lock().entry(what).or_default() += 1;
    }

    /// Fails once something was wrong.
    pub(crate) fn check(&self) {
        let wrong = self.wrong.lock().clone();
        assert!(
            wrong.is_none(),
            "seen from outside: {}",
            wrong.unwrap_or_default()
        );
    }
}

/// The users, and those who look.
#[derive(Debug)]
pub(crate) struct Load {
    /// What they share.
    pub(crate) shared: Arc<Shared>,
    threads: Vec<JoinHandle<()>>,
    work: PathBuf,
    has_cores: bool,
}

impl Load {
    /// Begins.
    pub(crate) fn start(cluster: &Cluster) -> Self {
        let shared = Arc::new(Shared {
            masters: cluster.trio.dialled.values().cloned().collect(),
            ..Shared::default()
        });
        let users = [
            submit,
            operate,
            super::observer::phases,
            super::observer::grants,
        ];
        let threads = users.map(|user| {
            let (shared, asking) = (Arc::clone(&shared), cluster.asking());
            std::thread::spawn(move || user(&shared, &asking))
        });
        Self {
            shared,
            threads: threads.into(),
            work: cluster.trio.site.path("work"),
            has_cores: cluster.has_cores(),
        }
    }

    /// Wants what a round wants.
    pub(crate) fn want(&self, round: u64) {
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
            self.shared.wishes.lock().push_back(Wish { spec, key, job });
        }
    }

    /// Everything that was wanted has been acknowledged, and what was to be cancelled is.
    pub(crate) fn is_served(&self) -> Result<(), String> {
        self.shared.check();
        let waiting = self.shared.wishes.lock().len();
        let jobs = self.shared.jobs.lock();
        let cancelled = self.shared.cancelled.lock();
        let left = jobs
            .iter()
            .filter(|job| job.is_endless && !cancelled.contains(&job.id));
        match (waiting, left.count()) {
            (0, 0) => Ok(()),
            (waiting, left) => Err(format!("{waiting} to submit, {left} to cancel")),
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

    /// Nothing may have been wrong, and everything must have been done at least once.
    pub(crate) fn judge(&self) {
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

    /// Nobody does anything any more; what was acknowledged stays to be judged.
    pub(crate) fn stop(&mut self) {
        self.shared.over.store(true, Ordering::SeqCst);
        for thread in self.threads.drain(..) {
            if thread.join().is_err() {
                self.shared.wrong("a user panicked".to_owned());
            }
        }
    }
}

impl Drop for Load {
    fn drop(&mut self) {
        self.stop();
    }
}

/// Where batch serves now, as the masters say it.
pub(crate) fn batch_address(asking: &Runtime, masters: &[String]) -> Option<String> {
    let request = admin::ListRequest {
        kind: admin::Kind::Framework.into(),
        ..admin::ListRequest::default()
    };
    masters.iter().find_map(|master| {
        let (_, rows) = list(asking, master, request.clone()).ok()?;
        rows.into_iter().find_map(|row| {
            let admin::object::Object::Framework(row) = row.object? else {
                return None;
            };
            (row.name == "batch").then_some(row.service_address)
        })
    })
}

/// Submits what is wanted, again and again under one key until it is acknowledged; what is endless
/// is cancelled some time later, again and again too.
fn submit(shared: &Shared, asking: &Runtime) {
    let mut at = String::new();
    let mut endless: VecDeque<(Instant, String)> = VecDeque::new();
    while shared.goes_on() {
        std::thread::sleep(PAUSE);
        if at.is_empty() {
            at = batch_address(asking, &shared.masters).unwrap_or_default();
            continue;
        }
        let wish = shared.wishes.lock().front().cloned();
        if let Some(wish) = wish {
            match submit_once(asking, &at, &wish) {
                Ok(id) => submitted(shared, asking, &at, &wish, id, &mut endless),
                Err(status) => refused(shared, &status, &mut at),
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
        let answer = ask(asking, &at, async |channel| {
            BatchServiceClient::new(channel).cancel(request).await
        });
        match answer {
            Ok(answer) => {
                let codes = answer.jobs.iter().map(|verdict| verdict.code.as_str());
                let codes: Vec<&str> = codes.collect();
                // One that was repeated finds the job over.
                if codes
                    .iter()
                    .all(|code| ["OK", "ALREADY_TERMINAL"].contains(code))
                {
                    shared.count("cancelled");
                    shared.cancelled.lock().insert(job);
                    endless.pop_front();
                } else {
                    shared.wrong(format!("to cancel {job} was answered with {codes:?}"));
                }
            }
            Err(status) => refused(shared, &status, &mut at),
        }
    }
}

fn submit_once(asking: &Runtime, at: &str, wish: &Wish) -> Result<String, tonic::Status> {
    let request = batch::SubmitRequest {
        spec: Some(wish.spec.clone()),
        key: wish.key.clone(),
        dry_run: false,
        ..batch::SubmitRequest::default()
    };
    let answer = ask(asking, at, async |channel| {
        BatchServiceClient::new(channel).submit(request).await
    })?;
    Ok(answer.job)
}

fn submitted(
    shared: &Shared,
    asking: &Runtime,
    at: &str,
    wish: &Wish,
    id: String,
    endless: &mut VecDeque<(Instant, String)>,
) {
    shared.count("submitted");
    // Said again, it is the same job and not another one.
    if let Ok(again) = submit_once(asking, at, wish) {
        shared.count("submitted again");
        if again != id {
            shared.wrong(format!("key {} has made {id}, and then {again}", wish.key));
        }
    }
    if wish.job.is_endless {
        endless.push_back((Instant::now(), id.clone()));
    }
    let job = Job {
        id,
        ..wish.job.clone()
    };
    shared.jobs.lock().push(job);
    shared.wishes.lock().pop_front();
}

/// A refusal that no fault explains is wrong; else batch may be somewhere else now.
fn refused(shared: &Shared, status: &tonic::Status, at: &mut String) {
    use tonic::Code::{AlreadyExists, FailedPrecondition, InvalidArgument, NotFound};
    if [AlreadyExists, FailedPrecondition, InvalidArgument, NotFound].contains(&status.code()) {
        shared.wrong(format!("batch at {at} refused what is right: {status:?}"));
    }
    shared.count("not answered by batch");
    at.clear();
}

/// Makes roles, and reads them: what was acknowledged before a read must be in it.
fn operate(shared: &Shared, asking: &Runtime) {
    let mut number = 0_usize;
    while shared.goes_on() {
        std::thread::sleep(PAUSE);
        let master = &shared.masters[number % shared.masters.len()];
        let role = format!("kept-{}", number % ROLES);
        let request = admin::SetRoleRequest {
            path: role.clone(),
            ..admin::SetRoleRequest::default()
        };
        let set = ask(asking, master, async |channel| {
            AdminServiceClient::new(channel).set_role(request).await
        });
        if set.is_ok() {
            shared.count("role set");
            shared.roles.lock().insert(role);
        }
        number += 1;
        let acknowledged = shared.roles.lock().clone();
        let reader = &shared.masters[(number / 2) % shared.masters.len()];
        if let Ok(there) = roles_there(asking, reader) {
            shared.count("roles read");
            if let Err(lost) = promises::check("roles", &acknowledged, &there) {
                shared.wrong(format!("read at {reader}: {lost}"));
            }
        }
    }
}

/// The roles as they are now, asked at this master.
pub(crate) fn roles_there(
    asking: &Runtime,
    master: &str,
) -> Result<BTreeSet<String>, tonic::Status> {
    let request = admin::ListRequest {
        kind: admin::Kind::Role.into(),
        ..admin::ListRequest::default()
    };
    let (_, rows) = list(asking, master, request)?;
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

/// A job and all of its elements, as batch says it.
pub(crate) fn job(
    asking: &Runtime,
    at: &str,
    id: &str,
) -> Result<(batch::JobRow, Vec<batch::Element>), tonic::Status> {
    let (mut token, mut elements) = (String::new(), Vec::new());
    loop {
        let request = batch::GetRequest {
            job: id.to_owned(),
            page_token: token,
            ..batch::GetRequest::default()
        };
        let answer = ask(asking, at, async |channel| {
            BatchServiceClient::new(channel).get(request).await
        })?;
        elements.extend(answer.elements);
        token = answer.next_page_token;
        if token.is_empty() {
            return Ok((answer.row.unwrap_or_default(), elements));
        }
    }
}
