//! The agent's async task for one process run, from launch or adoption to its end.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use mete_common::Backoff;
use mete_proto::internal::v1::{
    ShimEvent, ShimGo, ShimRequest, ShimSignal, ShimStop, shim_event, shim_request,
};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::UnixStream;
use tokio::time::{Instant, sleep, sleep_until};

use super::frame::{self, Incoming};
use super::handle::ProcessHandle;
use super::identity::{blocked, open_same};
use super::launch::{self, LaunchError, StartedShim};
use super::leftovers::{Left, Search};
use super::mailbox::Mailbox;
use super::process::Shared;
use super::records::{RunDirectory, cgroup_from_wire, ended_from_wire};
use super::shim_pool::Shim;
use super::{
    Ended, Ending, FoundState, Launch, RunName, RuntimeEvent, Stop, found, hang, reconcile,
};
use crate::cgroup::TaskCgroup;

const REMOVE_TIMEOUT: Duration = Duration::from_secs(60);
/// A shim that ignores a stop is killed after this long.
const STOP_TIMEOUT: Duration = Duration::from_secs(20);
/// The remaining processes of a lost run are reported as stuck after this long.
const STUCK_AFTER: Duration = Duration::from_secs(10);
/// A set-up that is blocked at this many checks in a row is stopped, so that it can run elsewhere.
const MAX_BLOCKED_CHECKS: u32 = 2;
const MAX_DELAY: Duration = Duration::from_secs(366 * 86_400);

struct Run {
    shared: Arc<Shared>,
    mailbox: Arc<Mailbox>,
    name: RunName,
    directory: RunDirectory,
    shim: Option<Shim>,
    /// `None` if it has to be read from the spec.
    cgroup: Option<TaskCgroup>,
    /// When it must be ready.
    ready_by: Option<Instant>,
    /// When a shim that ignores a stop is killed.
    kill_shim_at: Option<Instant>,
    timed_out: bool,
    /// When to check whether the start hangs; `None` once it is over.
    check_start_at: Option<Instant>,
    /// How many checks in a row have found the set-up blocked.
    blocked_checks: u32,
    /// The shim's pid, which an adopted run that is not prepared has only from its socket.
    peer_pid: Option<u32>,
    /// The shim has reported processes that survive SIGKILL.
    unkillable: bool,
    /// Whether `Prepared`, `Started` and `Stopping` were sent; the shim replays them on reconnect.
    reported: [bool; 3],
    /// Why the shim could not start.
    broken: Option<String>,
    /// Whether directory and cgroup are this run's: not after a launch that was refused.
    own: bool,
    /// Prepared by an earlier agent process.
    adopted: bool,
}

#[expect(
    clippy::large_enum_variant,
    reason = "it is returned once and not stored"
)]
enum ConnectionEnd {
    Ended(Ended),
    Closed,
}

pub(crate) async fn launched(shared: Arc<Shared>, mailbox: Arc<Mailbox>, launch: Launch) {
    let mut run = Run::new(shared, mailbox, launch.run.clone());
    let timeout = Duration::from_millis(launch.prepare_timeout_ms).min(MAX_DELAY);
    run.ready_by = Some(Instant::now() + timeout);
    let (name, events) = (run.name.clone(), run.shared.events.clone());
    let begin = async {
        let prepared = run.shared.head_starts.finish(&run.name).await;
        let begun = run.begin(launch, prepared.is_some()).await;
        (prepared, begun)
    };
    let report = events.send(hang::event(name, hang::CREATING_FILES));
    let (prepared, begun) = hang::watch(Box::pin(begin), report).await;
    let ended = match begun {
        Ok(started) => {
            run.shim = Some(started.shim);
            run.cgroup = Some(started.cgroup);
            match UnixStream::from_std(started.connection) {
                Ok(stream) => run.follow(Some(stream)).await,
                Err(_) => run.follow(None).await,
            }
        }
        Err(mut ended) => {
            // The failed launch cleaned up after itself, and an existing directory belongs to
            // another run.
            run.own = false;
            run.remove_unused(prepared).await;
            ended.stop_asked = run.mailbox.is_stopped();
            ended
        }
    };
    run.end(ended).await;
}

/// Supervises a run of an earlier agent process.
pub(crate) async fn adopted(shared: Arc<Shared>, mailbox: Arc<Mailbox>, name: RunName) {
    let mut run = Run::new(shared, mailbox, name);
    run.adopted = true;
    // Its start may have hung for long, and its node must not pass for healthy meanwhile.
    run.check_start_at = Some(Instant::now() + Duration::from_secs(1));
    let (directory, name) = (run.directory.clone(), run.name.clone());
    let shared = Arc::clone(&run.shared);
    let state = run
        .blocking(move || {
            reconcile::register(&shared, &name);
            found::inspect(&directory, name, &shared.context.boot_id).state
        })
        .await;
    let ended = match state {
        Some(FoundState::Alive) => {
            run.shim = run.open_shim().await.map(|process| Shim {
                process,
                channel: None,
            });
            run.follow(None).await
        }
        Some(FoundState::Ended(ended)) => ended,
        Some(FoundState::NeverStarted) => run.lost().await,
        Some(FoundState::Lost(Ending::Rebooted)) => Ended::bare(Ending::Rebooted),
        Some(FoundState::Lost(ending)) => run.end_leftovers(ending).await,
        None => Ended::bare(Ending::Unknown),
    };
    run.end(ended).await;
}

/// Removes what is left on disk of a run that is over.
pub(crate) async fn forgotten(shared: Arc<Shared>, name: RunName) {
    let mut run = Run::new(shared, Arc::new(Mailbox::default()), name);
    let prepared = run.shared.head_starts.finish(&run.name).await;
    run.remove_unused(prepared).await;
    run.clean_up().await;
}

pub(crate) fn cgroup(directory: &RunDirectory) -> TaskCgroup {
    let spec = directory.spec().ok();
    spec.and_then(|spec| spec.cgroups)
        .map(|wire| cgroup_from_wire(&wire))
        .unwrap_or_default()
}

impl Run {
    fn new(shared: Arc<Shared>, mailbox: Arc<Mailbox>, name: RunName) -> Self {
        Self {
            directory: shared.directory(&name),
            shared,
            mailbox,
            name,
            shim: None,
            cgroup: None,
            ready_by: None,
            kill_shim_at: None,
            timed_out: false,
            check_start_at: Some(Instant::now() + hang::AFTER),
            blocked_checks: 0,
            peer_pid: None,
            unkillable: false,
            reported: [false; 3],
            broken: None,
            own: true,
            adopted: false,
        }
    }

    /// Runs blocking file I/O. Returns `None` only if the async runtime is shutting down.
    async fn blocking<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Option<T> {
        let _permit = self.shared.blocking.acquire().await.ok()?;
        tokio::task::spawn_blocking(work).await.ok()
    }

    /// A handle on the living shim of an earlier agent process, if it is the one in the record.
    async fn open_shim(&self) -> Option<ProcessHandle> {
        let (directory, shared) = (self.directory.clone(), Arc::clone(&self.shared));
        self.blocking(move || {
            let record = directory.run_record().ok()??;
            open_same(&shared.procfs, record.shim_pid, record.shim_start_ticks).ok()?
        })
        .await?
    }

    async fn emit(&self, event: RuntimeEvent) {
        // The agent is shutting down; the shim keeps running.
        let _stopping = self.shared.events.send(event).await;
    }

    /// Runs the blocking part of the launch. If a stop or the deadline comes before the shim
    /// starts, waits for the clean-up, because the grant is not free until then.
    #[expect(clippy::result_large_err, reason = "a run ends only once")]
    async fn begin(&mut self, launch: Launch, has_directory: bool) -> Result<StartedShim, Ended> {
        let shared = Arc::clone(&self.shared);
        let permit = self.unless_cancelled(shared.blocking.acquire()).await?;
        let (inside, mailbox) = (Arc::clone(&self.shared), Arc::clone(&self.mailbox));
        let mut work = tokio::task::spawn_blocking(move || {
            launch::begin(
                &inside.context,
                &inside.isolation,
                (&launch, has_directory),
                &mailbox,
            )
        });
        let outcome = match self.unless_cancelled(&mut work).await {
            Ok(outcome) => outcome.ok(),
            Err(cancelled) => {
                self.until_removed(work).await;
                return Err(cancelled);
            }
        };
        drop(permit);
        // The wait may have consumed the notification of a request, so raise it again.
        self.mailbox.repeat();
        match outcome {
            Some(Ok(started)) => Ok(started),
            Some(Err(LaunchError::Stopped)) | None => Err(Ended::bare(Ending::NeverStarted)),
            Some(Err(LaunchError::Failed(stage, text))) => {
                Err(Ended::bare(Ending::PrepareFailed {
                    stage: stage.into(),
                    text,
                }))
            }
            Some(Err(LaunchError::NotACommand(text))) => Err(Ended::bare(Ending::ExecFailed {
                stage: "check the command".into(),
                errno: 0,
                text,
            })),
            Some(Err(LaunchError::MemoryTooSmall(text))) => {
                Err(Ended::bare(Ending::MemoryTooSmall { text }))
            }
        }
    }

    /// Waits for `work`, unless the run is stopped or times out before its shim starts.
    #[expect(clippy::result_large_err, reason = "a run ends only once")]
    async fn unless_cancelled<T>(&mut self, work: impl Future<Output = T>) -> Result<T, Ended> {
        tokio::pin!(work);
        let ready_by = self.ready_by.unwrap_or_else(|| Instant::now() + MAX_DELAY);
        loop {
            tokio::select! {
                done = &mut work => return Ok(done),
                () = sleep_until(ready_by), if !self.timed_out => {
                    self.timed_out = true;
                    if !self.mailbox.close() {
                        return Err(self.timeout("create the cgroup and directories"));
                    }
                }
                () = self.mailbox.changed() => {
                    if self.mailbox.is_stopped() && !self.mailbox.close() {
                        return Err(Ended::bare(Ending::NeverStarted));
                    }
                }
            }
        }
    }

    /// Waits for a cancelled launch to clean up, and reports it as stuck if that takes long.
    async fn until_removed(&self, mut work: impl Future + Unpin) {
        if tokio::time::timeout(STUCK_AFTER, &mut work).await.is_err() {
            let (run, processes) = (self.name.clone(), Vec::new());
            let total = 0;
            self.emit(RuntimeEvent::Stuck {
                run,
                processes,
                total,
                step: None,
            })
            .await;
            work.await;
        }
    }

    fn timeout(&self, stage: &str) -> Ended {
        Ended::bare(Ending::PrepareTimeout {
            stage: stage.into(),
        })
    }

    /// Talks to the shim until the run is over, over as many connections as it takes.
    async fn follow(&mut self, mut stream: Option<UnixStream>) -> Ended {
        let mut pause = Duration::from_millis(1);
        loop {
            if let Some(stream) = stream.take()
                && let ConnectionEnd::Ended(ended) = self.serve_connection(stream).await
            {
                return self.apply_timeout(ended);
            }
            let directory = self.directory.clone();
            // Check the lock first: an exiting shim writes its record before releasing it.
            let inspected = self
                .blocking(move || {
                    let is_alive = directory.is_shim_alive();
                    let connected = match is_alive {
                        Ok(true) => directory.connect().ok(),
                        Ok(false) | Err(_) => None,
                    };
                    (is_alive, connected, directory.exit_record())
                })
                .await;
            let Some((is_alive, connected, record)) = inspected else {
                return Ended::bare(Ending::Unknown);
            };
            if let Ok(Some(record)) = record {
                return self.apply_timeout(ended_from_wire(&record));
            }
            if matches!(is_alive, Ok(false)) {
                let ended = self.lost().await;
                return self.apply_timeout(ended);
            }
            stream = connected.and_then(|stream| {
                stream.set_nonblocking(true).ok()?;
                UnixStream::from_std(stream).ok()
            });
            if stream.is_none() {
                // It is alive but not listening yet, or its lock is unreadable. Retry with a
                // backoff.
                self.deadlines().await;
                sleep(pause).await;
                // Back off gently: most shims listen within tens of milliseconds, and any overshoot
                // delays the `Running` status.
                pause = (pause + pause / 4).min(Duration::from_millis(500));
            }
            self.mailbox.repeat();
        }
    }

    /// Reports a stop that the launch timeout or a blocked set-up caused as that failure.
    fn apply_timeout(&self, mut ended: Ended) -> Ended {
        if ended.started_ms != 0 || ended.ending != Ending::NeverStarted {
            return ended;
        }
        if self.blocked_checks >= MAX_BLOCKED_CHECKS {
            ended.ending = Ending::PrepareFailed {
                stage: "open its mounts, working directory or output files".into(),
                text: "a file system or driver is not responding".to_owned(),
            };
        } else if self.timed_out {
            return self.timeout("set up the process");
        }
        ended
    }

    async fn serve_connection(&mut self, mut stream: UnixStream) -> ConnectionEnd {
        let peer = stream.peer_cred().ok().filter(|_| self.adopted);
        self.peer_pid = peer.and_then(|it| it.pid()?.try_into().ok());
        let mut incoming = Incoming::default();
        let mut bytes = vec![0_u8; 4096];
        loop {
            let next = self.next_deadline();
            tokio::select! {
                read = stream.read(&mut bytes) => {
                    let Ok(read @ 1..) = read else { return ConnectionEnd::Closed };
                    incoming.push(bytes.get(..read).unwrap_or_default());
                    loop {
                        match incoming.take::<ShimEvent>() {
                            Ok(Some(event)) => {
                                if let Some(ended) = self.handle_event(event).await {
                                    return ConnectionEnd::Ended(ended);
                                }
                            }
                            Ok(None) => break,
                            Err(error) => {
                                let program = self.shared.context.shims.fork_server.program().display();
                                self.broken = Some(format!("{program}: {error}"));
                                return ConnectionEnd::Closed;
                            }
                        }
                    }
                }
                () = self.mailbox.changed() => {
                    if self.forward_requests(&mut stream).await.is_err() {
                        return ConnectionEnd::Closed;
                    }
                }
                () = sleep_until(next) => self.deadlines().await,
            }
        }
    }

    fn next_deadline(&self) -> Instant {
        let latest = Instant::now() + MAX_DELAY;
        let ready_by = self
            .ready_by
            .filter(|_| !self.reported[0] && !self.timed_out);
        [ready_by, self.kill_shim_at, self.check_start_at]
            .into_iter()
            .flatten()
            .min()
            .unwrap_or(latest)
    }

    /// Reports a start whose processes are blocked in the kernel.
    async fn check_start(&self) -> Option<()> {
        let shim = self
            .shim
            .as_ref()
            .map(|it| it.process.pid())
            .or(self.peer_pid)?;
        let shared = Arc::clone(&self.shared);
        let processes = self.blocking(move || blocked(&shared.procfs, shim)).await?;
        let total = u32::try_from(processes.len()).ok().filter(|it| *it > 0)?;
        let step = Some(if self.reported[0] {
            "loading its program"
        } else {
            "opening its mounts, working directory or output files"
        });
        let run = self.name.clone();
        self.emit(RuntimeEvent::Stuck {
            run,
            processes,
            total,
            step,
        })
        .await;
        Some(())
    }

    /// Handles a blocked start, the launch timeout and the deadline for an unresponsive shim.
    async fn deadlines(&mut self) {
        let now = Instant::now();
        if self.check_start_at.is_some_and(|at| at <= now) {
            self.check_start_at = Some(now + hang::AFTER);
            // Once the run is prepared, its shim cannot tell whether a killed command had begun.
            let is_blocked = self.check_start().await.is_some() && !self.reported[0];
            self.blocked_checks = if is_blocked {
                self.blocked_checks + 1
            } else {
                0
            };
            if self.blocked_checks == MAX_BLOCKED_CHECKS {
                self.abort_start(now);
            }
        }
        let late = !self.reported[0] && self.ready_by.is_some_and(|at| at <= now);
        if late && !self.timed_out {
            self.timed_out = true;
            self.abort_start(now);
        }
        if self.kill_shim_at.is_some_and(|at| at <= now) {
            self.kill_shim_at = None;
            if let Some(shim) = self.shim.as_ref().filter(|_| !self.unkillable) {
                // Its child dies with it, and what is left is found by the rules for lost runs.
                shim.process.signal(rustix::process::Signal::KILL);
            }
        }
    }

    fn abort_start(&mut self, now: Instant) {
        self.kill_shim_at = Some(now + STOP_TIMEOUT);
        self.mailbox.stop(Stop {
            grace_ms: 0,
            signal: 0,
        });
    }

    async fn forward_requests(&mut self, stream: &mut UnixStream) -> io::Result<()> {
        let orders = self.mailbox.take();
        let mut requests = Vec::new();
        if let Some(environment) = orders.go {
            let environment = environment.into_iter().collect();
            requests.push(shim_request::What::Go(ShimGo { environment }));
        }
        for signal in orders.signals {
            requests.push(shim_request::What::Signal(ShimSignal { signal }));
        }
        if let Some(Stop { grace_ms, signal }) = orders.stop {
            let kill_after = Duration::from_millis(grace_ms).min(MAX_DELAY) + STOP_TIMEOUT;
            self.kill_shim_at = Some(Instant::now() + kill_after);
            requests.push(shim_request::What::Stop(ShimStop { grace_ms, signal }));
        }
        for what in requests {
            match frame::encode(&ShimRequest { what: Some(what) }) {
                Ok(bytes) => stream.write_all(&bytes).await?,
                Err(error) => {
                    // The start's environment is too large for a frame.
                    self.broken = Some(error.to_string());
                    self.mailbox.stop(Stop {
                        grace_ms: 0,
                        signal: 0,
                    });
                }
            }
        }
        for session in orders.sessions {
            session.send(stream).await?;
        }
        Ok(())
    }

    /// Forwards an event. The end is returned instead, to be reported after the clean-up.
    async fn handle_event(&mut self, event: ShimEvent) -> Option<Ended> {
        let run = self.name.clone();
        match event.what? {
            shim_event::What::Prepared(record) => {
                if !std::mem::replace(&mut self.reported[0], true) {
                    self.emit(RuntimeEvent::Prepared {
                        run,
                        pid: record.pid,
                    })
                    .await;
                }
            }
            shim_event::What::Started(started) => {
                self.check_start_at = None;
                if !std::mem::replace(&mut self.reported[1], true) {
                    self.emit(RuntimeEvent::Started {
                        run,
                        at_ms: started.at_ms,
                    })
                    .await;
                }
            }
            shim_event::What::Stopping(stopping) => {
                if !std::mem::replace(&mut self.reported[2], true) {
                    let force_at_ms = stopping.force_at_ms;
                    self.emit(RuntimeEvent::Stopping { run, force_at_ms }).await;
                }
            }
            shim_event::What::Stuck(stuck) => {
                // The shim is responsive; it is the kernel that cannot end the processes.
                (self.unkillable, self.check_start_at) = (true, None);
                self.emit(RuntimeEvent::Stuck {
                    run,
                    processes: stuck.processes,
                    total: stuck.total,
                    step: None,
                })
                .await;
            }
            shim_event::What::Ended(record) => return Some(ended_from_wire(&record)),
        }
        None
    }

    /// The shim is gone and left no exit record.
    async fn lost(&mut self) -> Ended {
        let directory = self.directory.clone();
        let inspected = self
            .blocking(move || (directory.run_record(), directory.errors()))
            .await;
        match inspected {
            Some((Ok(None), errors)) => {
                if self.timed_out {
                    return self.timeout("start the shim");
                }
                // A shim that waits for a hanging mount reads no stop, and is killed instead.
                if self.mailbox.is_stopped() && self.broken.is_none() && errors.is_empty() {
                    let mut ended = Ended::bare(Ending::NeverStarted);
                    ended.stop_asked = true;
                    return ended;
                }
                let text = match (self.broken.take(), errors) {
                    (Some(broken), errors) if errors.is_empty() => broken,
                    (Some(broken), errors) => format!("{broken}: {errors}"),
                    // An older agent's queued fork request holds the run's lock too, and the
                    // resulting shim exits when that agent is gone.
                    (None, errors) if errors.is_empty() && self.adopted => {
                        return Ended::bare(Ending::Abandoned);
                    }
                    (None, errors) if errors.is_empty() => {
                        "the shim exited without reporting an error; see the kernel log".to_owned()
                    }
                    (None, errors) => errors,
                };
                Ended::bare(Ending::PrepareFailed {
                    stage: "run the shim".into(),
                    text,
                })
            }
            Some(_) => self.end_leftovers(Ending::SupervisorLost).await,
            None => Ended::bare(Ending::Unknown),
        }
    }

    /// Ends what a lost shim left running: until nothing is left, however long it takes.
    async fn end_leftovers(&mut self, ending: Ending) -> Ended {
        let since = Instant::now();
        let mut last_report: Option<Left> = None;
        loop {
            let (directory, shared) = (self.directory.clone(), Arc::clone(&self.shared));
            let name = self.name.clone();
            let left = self
                .blocking(move || {
                    let record = directory.run_record().ok().flatten().unwrap_or_default();
                    let search = Search {
                        procfs: &shared.procfs,
                        isolation: &shared.isolation,
                        run: &name,
                        cgroup: &cgroup(&directory),
                        record: &record,
                    };
                    search.kill()
                })
                .await
                .unwrap_or_default();
            if left.is_over() {
                let mut ended = Ended::bare(ending);
                ended.ended_ms = super::records::now_ms();
                ended.stop_asked = self.mailbox.is_stopped();
                return ended;
            }
            let stuck = since.elapsed() >= STUCK_AFTER;
            if stuck && last_report.as_ref() != Some(&left) {
                let (run, processes) = (self.name.clone(), left.processes.clone());
                self.emit(RuntimeEvent::Stuck {
                    run,
                    processes,
                    total: left.total,
                    step: None,
                })
                .await;
                last_report = Some(left);
            }
            sleep(Duration::from_millis(if stuck { 1000 } else { 20 })).await;
        }
    }

    /// Removes the empty cgroup, reports the end and releases the shim.
    async fn end(mut self, mut ended: Ended) {
        self.mailbox.end();
        if self.own {
            ended.cgroup_left = self.remove_cgroup().await;
        }
        self.shared.mailboxes.remove(&self.name);
        let run = self.name.clone();
        self.emit(RuntimeEvent::Ended { run, ended }).await;
        if let Some(shim) = self.shim.take() {
            self.shared.context.shims.release(shim).await;
        }
        if self.own && self.mailbox.is_forgotten() {
            self.clean_up().await;
        }
    }

    /// Removes what was prepared for a run that has got no shim.
    async fn remove_unused(&mut self, prepared: Option<TaskCgroup>) {
        if prepared.is_some() {
            self.cgroup = prepared;
            let _reported_as_an_orphan = self.remove_cgroup().await;
            self.clean_up().await;
        }
    }

    /// What could not be removed, if anything.
    async fn remove_cgroup(&self) -> Option<String> {
        let until = Instant::now() + REMOVE_TIMEOUT;
        let mut backoff = Backoff::new(Duration::from_millis(2), Duration::from_millis(500));
        loop {
            let (directory, shared) = (self.directory.clone(), Arc::clone(&self.shared));
            let known = self.cgroup.clone();
            let removed = self
                .blocking(move || {
                    shared
                        .isolation
                        .remove(&known.unwrap_or_else(|| cgroup(&directory)))
                })
                .await;
            match removed {
                Some(Ok(())) | None => return None,
                // The kernel may still be releasing the just-emptied cgroup.
                Some(Err(error)) if error.is_busy() && Instant::now() < until => {
                    sleep(backoff.next_delay()).await;
                }
                Some(Err(error)) => {
                    self.shared
                        .isolation
                        .release_cores(&cgroup(&self.directory));
                    return Some(error.to_string());
                }
            }
        }
    }

    /// Removes the records, once the shim is gone.
    async fn clean_up(&mut self) {
        for _ in 0..200 {
            let (directory, shared) = (self.directory.clone(), Arc::clone(&self.shared));
            let done = self
                .blocking(move || {
                    let over = !directory.is_shim_alive().unwrap_or(true);
                    if over {
                        let spec = directory.spec().ok();
                        if let Some(wire) = spec.as_ref().and_then(|spec| spec.cgroups.as_ref()) {
                            // An empty one that was left earlier; a populated one refuses.
                            let _left = shared.isolation.remove(&cgroup_from_wire(wire));
                        }
                        launch::clear(spec.as_ref());
                        if let Err(error) = directory.remove() {
                            let path = directory.path().display();
                            tracing::warn!(%path, %error, "cannot remove a run's records");
                        }
                    }
                    // A live shim without an exit record must keep its directory.
                    over || !matches!(directory.exit_record(), Ok(Some(_)))
                })
                .await;
            if done != Some(false) {
                return;
            }
            sleep(Duration::from_millis(25)).await;
        }
    }
}
