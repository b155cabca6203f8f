//! The shim's event loop: one `poll` over signals, pipes, connections and the run's timers.
//!
//! ```text
//! Setup -ready-> Gated -go-> Opening -execve-> Running -main ends-> Clearing -all gone-> end
//! ```
//!
//! A stop in the first two stages closes the gate, so the command never runs. `Clearing` ends the
//! processes that the main one left behind. The exit record is written only when none is left.

use std::fs::File;
use std::io::{self, Read, Write};
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use mete_common::clock::corrected_start;
use mete_common::notice_file::wall_time;
use mete_model::partition::SILENT_GRACE;
use mete_proto::internal::v1::{
    ExitRecord, LaunchFailure, RunRecord, ShimCgroups, ShimEvent, ShimGo, ShimRequest, ShimSpec,
    ShimStarted, ShimStop, ShimStopping, ShimStuck, shim_event, shim_request,
};
use prost::Message;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::process::{DumpableBehavior, Pid, Signal, kill_process, set_dumpable_behavior};

use super::child;
use super::control::{Connection, Control};
use super::ending::{Ending, MainEnd};
use super::init::{Blank, NamespaceInit};
use super::lease::LeaseTimer;
use super::log::LogWriter;
use super::processes::Processes;
use super::sessions::Sessions;
use super::steps::Steps;
use super::system::{self, Signals};
use crate::cgroup::{Isolation, OomClues};
use crate::runtime::identity::{ProcessStat, describe};
use crate::runtime::logs::line::{Stream, now_ns};
use crate::runtime::notices;
use crate::runtime::records::{RunDirectory, cgroup_from_wire, now_ms};
use crate::runtime::view::scratch;

/// What the main process left behind gets this long between SIGTERM and SIGKILL.
const REST_GRACE: u64 = 2000;
/// After this long under SIGKILL a process counts as stuck.
const STUCK_AFTER: Duration = Duration::from_secs(10);
/// The interval between kills and checks of the remaining processes.
const TICK: Duration = Duration::from_millis(20);
/// The same once something is stuck.
const SLOW_TICK: Duration = Duration::from_secs(1);
const MAX_NAMED: usize = 32;
/// A child that was not started yet gets this long to see that its gate is closed.
const GATE_GRACE: Duration = Duration::from_secs(1);
/// No deadline is further away: a year. Keeps arithmetic on clocks from overflowing.
const MAX_DELAY: Duration = Duration::from_secs(366 * 86_400);

mod freezing;
mod memory;
mod requests;
mod shutdown;
mod start;
mod steps;
mod stop_notice;

use self::freezing::Frozen;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Stage {
    Setup,
    Gated,
    Opening,
    Running,
    Clearing,
}

/// One run and everything the shim holds for it.
#[derive(Debug)]
pub(super) struct Supervisor {
    spec: ShimSpec,
    directory: RunDirectory,
    processes: Processes,
    init: Option<NamespaceInit>,
    signals: Signals,
    control: Control,
    log: Option<LogWriter>,
    /// The pipes are not read, so that the task waits for its client.
    is_held: bool,
    /// The write end of the task's stdin, or the master side of its terminal.
    stdin: Option<File>,
    stdout: Option<File>,
    stderr: Option<File>,
    /// The socket on which the child sends its terminal.
    terminal_socket: Option<OwnedFd>,
    gate: Option<File>,
    report: Option<File>,
    reported: Vec<u8>,
    main: Option<Pid>,
    stage: Stage,
    go: Option<ShimGo>,
    ending: Ending,
    /// When all processes get SIGKILL.
    force_at: Option<Instant>,
    forced_since: Option<Instant>,
    time_limit_at: Option<Instant>,
    started_at: Option<Instant>,
    frozen: Option<Frozen>,
    /// The length of its past suspensions.
    paused: Duration,
    /// When the main process exited.
    exited_at: Option<Instant>,
    lease: Option<LeaseTimer>,
    tick_at: Option<Instant>,
    stuck: Vec<u32>,
    sessions: Sessions,
    steps: Option<Steps>,
    /// The events to replay to an agent that connects.
    history: Vec<ShimEvent>,
}

fn event(what: shim_event::What) -> ShimEvent {
    ShimEvent { what: Some(what) }
}

/// Protects this process from the OOM killer and keeps it off exclusive cores.
pub(super) fn configure_shim(spec: &ShimSpec) {
    static IS_DONE: AtomicBool = AtomicBool::new(false);
    if IS_DONE.swap(true, Ordering::Relaxed) {
        return;
    }
    // The OOM killer should pick the shim last. This needs root.
    let _refused = std::fs::write("/proc/self/oom_score_adj", "-999");
    let shim_cgroup = cgroup_from_wire(&ShimCgroups {
        v2_directory: String::new(),
        v1: spec.shim_cgroups.clone(),
    });
    if let Err(error) = Isolation::detached().enter_v1(&shim_cgroup) {
        // It then runs where the agent does, maybe on a task's own core.
        super::log_error(&format!("cannot enter the shims' cpuset: {error}"));
    }
}

impl Supervisor {
    /// Becomes a subreaper and opens the control socket.
    pub(super) fn new(
        directory: RunDirectory,
        spec: ShimSpec,
        agent: Option<UnixStream>,
    ) -> io::Result<Self> {
        let control = Control::open(&directory, agent)?;
        let lease = LeaseTimer::of(&spec)?;
        rustix::process::set_child_subreaper(Some(rustix::process::getpid()))?;
        let signals = Signals::open()?;
        configure_shim(&spec);
        let cgroup = spec
            .cgroups
            .as_ref()
            .map(cgroup_from_wire)
            .unwrap_or_default();
        let memory_limit = spec.held.as_ref().and_then(|it| it.memory_bytes);
        Ok(Self {
            spec,
            directory,
            processes: Processes::new(cgroup, memory_limit),
            init: None,
            signals,
            control,
            log: None,
            is_held: false,
            stdin: None,
            stdout: None,
            stderr: None,
            terminal_socket: None,
            gate: None,
            report: None,
            reported: Vec::new(),
            main: None,
            stage: Stage::Setup,
            go: None,
            ending: Ending::default(),
            force_at: None,
            forced_since: None,
            time_limit_at: None,
            started_at: None,
            frozen: None,
            paused: Duration::ZERO,
            exited_at: None,
            lease,
            tick_at: None,
            stuck: Vec::new(),
            sessions: Sessions::default(),
            steps: None,
            history: Vec::new(),
        })
    }

    /// Starts the child and supervises it until the run ends.
    pub(super) fn run(mut self, blank: Option<Blank>) -> io::Result<()> {
        if self.spec.go_at_once {
            self.go = Some(ShimGo::default());
        }
        if let Err((stage, error)) = self.make_child(blank) {
            self.fail(&stage, &error);
            self.stage = Stage::Clearing;
        }
        loop {
            self.step();
            if self.stage == Stage::Clearing && self.is_over() && self.write_last_output() {
                let Some(until) = self.awaits_shutdown() else {
                    break;
                };
                self.tick_at = Some(until);
            }
            self.wait()?;
        }
        self.finish()
    }

    fn fail(&mut self, stage: &str, error: &io::Error) {
        let errno = error.raw_os_error().unwrap_or(0);
        let failure = LaunchFailure {
            stage: stage.to_owned(),
            errno,
            text: error.to_string(),
        };
        self.ending.failure.get_or_insert(failure);
    }

    fn broadcast(&mut self, what: shim_event::What) {
        let event = event(what);
        self.control.broadcast(&event);
        self.history.push(event);
    }

    /// Polls everything once. Only writing the log or a stop notice can block.
    fn step(&mut self) {
        self.control.accept(&self.history);
        let requests = self.control.poll();
        for (request, descriptors) in requests {
            self.handle_request(request, descriptors);
        }
        if let Some(sender) = self.signals.take() {
            self.terminate(sender);
        }
        // Before the gate, so that an expired run never starts.
        self.check_lease();
        self.read_report();
        self.open_gate();
        self.read_output(16);
        self.reap();
        self.poll_sessions();
        self.poll_steps();
        self.timers();
    }

    fn handle_request(&mut self, request: ShimRequest, descriptors: Vec<OwnedFd>) {
        let gated = matches!(self.stage, Stage::Setup | Stage::Gated) && !self.ending.stop_asked;
        match request.what {
            Some(shim_request::What::Go(go)) if gated => {
                self.go.get_or_insert(go);
            }
            // Open already, or closed for good.
            Some(shim_request::What::Go(_)) => {}
            Some(shim_request::What::Stop(stop)) => self.stop(&stop),
            Some(shim_request::What::Signal(signal)) => self.signal_main(signal.signal),
            Some(shim_request::What::Session(session)) => self.open_session(session, descriptors),
            // Ignore unknown requests from a newer agent.
            None => {}
        }
    }

    fn signal_main(&self, number: u32) {
        let running = matches!(self.stage, Stage::Opening | Stage::Running);
        let signal = i32::try_from(number).ok().and_then(Signal::from_named_raw);
        if let (true, Some(main), Some(signal)) = (running, self.main, signal) {
            // It has not been reaped, so its pid cannot have been reused.
            let _gone = kill_process(main, signal);
        }
    }

    fn stop(&mut self, stop: &ShimStop) {
        self.log.iter_mut().for_each(LogWriter::stop_waiting);
        let stays_frozen = !self.thaw_for_stop();
        let grace = match self.stage {
            _ if stays_frozen => Duration::ZERO,
            Stage::Setup | Stage::Gated => {
                self.gate = None;
                self.go = None;
                Duration::from_millis(stop.grace_ms).min(GATE_GRACE)
            }
            Stage::Opening | Stage::Running => Duration::from_millis(stop.grace_ms).min(MAX_DELAY),
            Stage::Clearing if self.ending.stop_asked => {
                Duration::from_millis(stop.grace_ms).min(MAX_DELAY)
            }
            // What is left is being ended already; a shorter grace still counts.
            Stage::Clearing => Duration::from_millis(stop.grace_ms).min(self.rest_grace()),
        };
        let force_at = Instant::now() + grace;
        // A later stop may shorten the grace, never lengthen it.
        if self.force_at.is_some_and(|earlier| earlier <= force_at) {
            return;
        }
        self.force_at = Some(force_at);
        if self.stage == Stage::Clearing {
            return;
        }
        let first = !self.ending.stop_asked;
        self.ending.stop_asked = true;
        if first && !stays_frozen && matches!(self.stage, Stage::Opening | Stage::Running) {
            let signal = i32::try_from(stop.signal)
                .ok()
                .and_then(Signal::from_named_raw);
            if let Err(error) = self.write_stop_notice(grace) {
                super::log_error(&format!("cannot write the stop notice: {error}"));
            }
            self.sessions.stop_commands();
            self.processes.signal(signal.unwrap_or(Signal::TERM));
            // A suspended process would not see the signal before its grace ends.
            self.processes.signal(Signal::CONT);
        }
        let grace_ms = u64::try_from(grace.as_millis()).unwrap_or(u64::MAX);
        let force_at_ms = now_ms().saturating_add(grace_ms);
        self.broadcast(shim_event::What::Stopping(ShimStopping { force_at_ms }));
    }

    /// Reads the child's report. End of file without a failure means that `execve` succeeded.
    fn read_report(&mut self) {
        let Some(report) = &mut self.report else {
            return;
        };
        let mut bytes = [0_u8; 512];
        let ended = loop {
            match report.read(&mut bytes) {
                Ok(0) => break true,
                Ok(read) => self.reported.extend(bytes.get(..read).unwrap_or_default()),
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(_would_block) => break false,
            }
        };
        if self.stage == Stage::Setup && self.reported.first() == Some(&child::READY) {
            self.reported.remove(0);
            self.take_terminal();
            self.stage = Stage::Gated;
            self.record_run();
        }
        if !ended {
            return;
        }
        self.report = None;
        // A child that changed its user cleared this flag on the memory that it shared until now.
        // Without it, opening an init process's namespaces would take `CAP_SYS_PTRACE`.
        let _unchanged = set_dumpable_behavior(DumpableBehavior::Dumpable);
        if let Some(failure) = child::failure(&self.reported, &self.spec.command) {
            self.ending.failure.get_or_insert(failure);
        } else if self.stage == Stage::Opening {
            self.started();
        }
    }

    fn started(&mut self) {
        self.stage = Stage::Running;
        self.ending.started_ms = now_ms();
        self.started_at = Some(Instant::now());
        self.processes.memory.begin();
        self.set_time_limit(self.spec.time_limit_ms);
        self.broadcast(shim_event::What::Started(ShimStarted {
            at_ms: self.ending.started_ms,
        }));
    }

    /// The limit counts from the start, without suspensions; 0 = none.
    fn set_time_limit(&mut self, limit_ms: u64) {
        self.spec.time_limit_ms = limit_ms;
        let started_at = self
            .started_at
            .filter(|_| limit_ms > 0 && self.frozen.is_none());
        self.time_limit_at =
            started_at.map(|at| at + self.paused + Duration::from_millis(limit_ms).min(MAX_DELAY));
    }

    /// Updates the task's deadline file. Before the start, the limit counts from now.
    fn publish_deadline(&self) {
        let limit = Duration::from_millis(self.spec.time_limit_ms).min(MAX_DELAY);
        let started_at = self.started_at.unwrap_or_else(Instant::now);
        let deadline = (!limit.is_zero()).then(|| wall_time(started_at + self.paused + limit));
        let _retried = notices::set_deadline(&self.spec.deadline_file, deadline);
    }

    /// The run record: written before the gate may open, so that whatever runs can be found.
    fn record_run(&mut self) {
        let Some(main) = self.main else { return };
        let pid = main.as_raw_nonzero().get().unsigned_abs();
        let procfs = std::path::Path::new("/proc");
        let start = |pid| ProcessStat::read(procfs, pid).map_or(0, |stat| stat.start_ticks);
        let namespace = std::fs::metadata(format!("/proc/{pid}/ns/pid"));
        let record = RunRecord {
            version: 1,
            run: self.spec.run.clone(),
            reference: self.spec.reference.clone(),
            pid,
            start_ticks: start(pid),
            boot_id: self.spec.boot_id.clone(),
            pid_namespace: namespace.map_or(0, |found| std::os::unix::fs::MetadataExt::ino(&found)),
            cgroups: self.spec.cgroups.clone(),
            shim_pid: std::process::id(),
            shim_start_ticks: start(std::process::id()),
            prepared_ms: now_ms(),
        };
        match self.directory.write("run", &record) {
            // Without the reference, which the agent gave and which may be larger than a frame.
            Ok(()) => self.broadcast(shim_event::What::Prepared(RunRecord {
                reference: prost::bytes::Bytes::new(),
                ..record
            })),
            Err(error) => {
                // Without the record, no agent could find the running command.
                self.fail("write the run record", &error);
                self.gate = None;
                self.go = None;
            }
        }
    }

    fn open_gate(&mut self) {
        if self.stage != Stage::Gated {
            return;
        }
        let Some(go) = self.go.take() else { return };
        let Some(mut gate) = self.gate.take() else {
            return;
        };
        self.publish_deadline();
        let mut bytes = vec![1];
        bytes.extend(go.encode_to_vec());
        // At most one frame, which is less than a pipe holds.
        match gate.write_all(&bytes) {
            Ok(()) => {
                self.stage = Stage::Opening;
                // Exec commands inherit these too.
                self.spec.environment.extend(go.environment);
            }
            Err(error) => self.fail("send the start signal", &error),
        }
    }

    /// Reads each stream at most `max_reads` times, so that a flood in one cannot starve the other.
    fn read_output(&mut self, max_reads: u32) {
        let Some(log) = &mut self.log else { return };
        if self.stage == Stage::Clearing {
            log.lift_window();
        }
        self.is_held = log.is_behind();
        if self.is_held {
            return;
        }
        let streams = [
            (&mut self.stdout, Stream::Stdout),
            (&mut self.stderr, Stream::Stderr),
        ];
        for (pipe, stream) in streams {
            let mut bytes = [0_u8; 16 << 10];
            let mut left = max_reads;
            while let (Some(file), true) = (pipe.as_mut(), left > 0) {
                left -= 1;
                match file.read(&mut bytes) {
                    Ok(0) => *pipe = None,
                    Ok(read) => {
                        let read = bytes.get(..read).unwrap_or_default();
                        log.write(stream, read, now_ns());
                        self.sessions
                            .forward_output(stream, read, self.spec.terminal);
                    }
                    Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                    // The terminal's other side is closed.
                    Err(error) if error.raw_os_error() == Some(libc::EIO) => *pipe = None,
                    Err(_would_block) => break,
                }
            }
        }
    }

    /// Returns false while the disk has no room for output that a client waits for.
    fn write_last_output(&mut self) -> bool {
        // The pipes have no writers left, so the bound is only a safeguard.
        self.read_output(1 << 20);
        if let Some(log) = self.log.as_mut().filter(|_| !self.is_held) {
            log.finish(now_ns());
            self.is_held = log.is_behind();
        }
        if self.is_held {
            // No process is left to kill, and these timers would end every wait at once.
            (self.force_at, self.tick_at) = (None, None);
        }
        !self.is_held
    }

    fn reap(&mut self) {
        while let Some((pid, status)) = system::reap(&mut self.ending.usage) {
            let end = MainEnd::of(status);
            if Some(pid) != self.main {
                self.sessions.ended(pid, end);
                continue;
            }
            // Its report may still be in the pipe, and shows whether `execve` succeeded.
            self.read_report();
            self.main = None;
            self.ending.ended_ms = now_ms();
            if let Some(started_at) = self.started_at {
                let elapsed = u64::try_from(started_at.elapsed().as_millis()).unwrap_or(0);
                self.ending.started_ms =
                    corrected_start(self.ending.started_ms, self.ending.ended_ms, elapsed);
            }
            self.ending.main = end;
            self.exited_at = Some(Instant::now());
            if let Err(error) = self.write_memory_notice() {
                super::log_error(&format!("cannot write the out-of-memory notice: {error}"));
            }
            if self.stage == Stage::Opening && self.ending.failure.is_none() {
                // Killed between the gate and the report: whether it executed is unknown.
                self.started();
            }
            let before = matches!(self.stage, Stage::Setup | Stage::Gated);
            if before && !self.ending.stop_asked {
                // Its own report came first if it had one; the counters of its cgroup say whether
                // it was for lack of memory.
                let how = self
                    .ending
                    .main
                    .map_or_else(String::new, |end| format!(": {end}"));
                let text = format!("the process exited before it could execute the command{how}");
                self.fail("set up the process", &io::Error::other(text));
            }
            self.begin_clearing();
        }
    }

    /// The grace period of leftover processes.
    fn rest_grace(&self) -> Duration {
        let grace = match self.spec.rest_grace_ms {
            0 => REST_GRACE,
            configured => configured,
        };
        Duration::from_millis(grace).min(MAX_DELAY)
    }

    fn begin_clearing(&mut self) {
        self.stage = Stage::Clearing;
        self.gate = None;
        self.time_limit_at = None;
        if self.ending.stop_asked {
            // The others have had their signal, and keep the whole grace to save their work. Only a
            // silent leader still shortens it.
            self.sessions.stop_commands();
            self.tick_at = Some(Instant::now() + TICK);
            return;
        }
        self.lease = None;
        self.sessions.end_commands();
        if self.processes.any_left() {
            self.processes.signal(Signal::TERM);
            let rest = Instant::now() + self.rest_grace();
            self.force_at = Some(self.force_at.map_or(rest, |at| at.min(rest)));
            self.tick_at = Some(Instant::now() + TICK);
        }
    }

    /// Stops the run if its `stop_if_silent` lease has expired.
    fn check_lease(&mut self) {
        if self.lease.as_mut().is_some_and(LeaseTimer::is_over) {
            self.lease = None;
            self.ending.out_of_contact = !self.ending.stop_asked;
            // Cap the grace period: the run must end before a replacement can start.
            let grace_ms = self.spec.kill_grace_ms.min(SILENT_GRACE.0);
            self.stop(&ShimStop {
                grace_ms,
                signal: 0,
            });
        }
    }

    fn timers(&mut self) {
        let now = Instant::now();
        if let Some(log) = &mut self.log
            && log.partial_at().is_some_and(|at| at <= now)
        {
            log.write_partial(now_ns());
        }
        self.sample_memory(now);
        if self.time_limit_at.is_some_and(|at| at <= now) {
            self.time_limit_at = None;
            if !self.ending.stop_asked {
                self.ending.time_limit = true;
                let grace_ms = self.spec.kill_grace_ms;
                self.stop(&ShimStop {
                    grace_ms,
                    signal: 0,
                });
            }
        }
        if self.force_at.is_some_and(|at| at <= now) && self.tick_at.is_none_or(|at| at <= now) {
            self.force(now);
        } else if self.tick_at.is_some_and(|at| at <= now) {
            self.tick_at = Some(now + TICK);
        }
    }

    /// Sends one round of SIGKILL, and reports processes that survive ten seconds of them.
    fn force(&mut self, now: Instant) {
        // The last child may just have been reaped.
        if self.main.is_none() && !self.processes.any_left() {
            return;
        }
        if self.main.is_some() {
            self.ending.forced = true;
        }
        self.processes.kill();
        let since = *self.forced_since.get_or_insert(now);
        let stuck = now.duration_since(since) >= STUCK_AFTER;
        self.tick_at = Some(now + if stuck { SLOW_TICK } else { TICK });
        if !stuck {
            return;
        }
        let left: Vec<u32> = self.processes.ids().into_iter().collect();
        if left == self.stuck || left.is_empty() {
            return;
        }
        let procfs = std::path::Path::new("/proc");
        let processes = left
            .iter()
            .take(MAX_NAMED)
            .filter_map(|pid| describe(procfs, *pid))
            .collect();
        let total = u32::try_from(left.len()).unwrap_or(u32::MAX);
        self.stuck = left;
        self.history
            .retain(|event| !matches!(event.what, Some(shim_event::What::Stuck(_))));
        self.broadcast(shim_event::What::Stuck(ShimStuck { processes, total }));
    }

    fn is_over(&self) -> bool {
        self.main.is_none() && !self.processes.any_left()
    }

    fn wait(&mut self) -> io::Result<()> {
        let timers = [
            self.time_limit_at,
            self.tick_at,
            self.force_at.filter(|_| self.tick_at.is_none()),
            self.sessions.next(),
            self.is_held.then(|| Instant::now() + TICK),
            self.log.as_ref().and_then(LogWriter::partial_at),
            self.steps.as_ref().and_then(Steps::next),
            self.next_sample(),
        ];
        let next = timers.into_iter().flatten().min();
        let timeout = next.map(|at| at.saturating_duration_since(Instant::now()));
        let timeout = timeout.map(|wait| Timespec {
            tv_sec: i64::try_from(wait.as_secs()).unwrap_or(i64::MAX),
            tv_nsec: wait.subsec_nanos().into(),
        });
        let mut fds = vec![
            PollFd::new(&self.signals.file, PollFlags::IN),
            PollFd::new(&self.control.listener, PollFlags::IN),
        ];
        if let Some(lease) = &self.lease {
            fds.push(PollFd::new(&lease.timer, PollFlags::IN));
        }
        let output = self.stdout.iter().chain(&self.stderr);
        for pipe in output.filter(|_| !self.is_held).chain(&self.report) {
            fds.push(PollFd::new(pipe, PollFlags::IN));
        }
        fds.extend(self.control.connections.iter().map(Connection::watched));
        fds.extend(self.sessions.watched());
        fds.extend(self.steps.iter().flat_map(Steps::watched));
        match poll(&mut fds, timeout.as_ref()) {
            Ok(_) | Err(rustix::io::Errno::INTR) => Ok(()),
            Err(errno) => Err(errno.into()),
        }
    }

    /// Writes the exit record and sends the final event, once no process is left.
    fn finish(mut self) -> io::Result<()> {
        let dropped = self.log.as_ref().map_or(0, LogWriter::dropped_total);
        self.sessions.end(self.ending.main);
        // A script can succeed although a step or a user of its huge pages has failed.
        let may_have_failed = self.ending.main != Some(MainEnd::Code(0))
            || self.steps.is_some()
            || (self.spec.held.as_ref()).is_some_and(|it| !it.pages.is_empty());
        let clues = OomClues {
            was_killed: self.ending.main.is_some_and(MainEnd::is_kill) && !self.ending.stop_asked,
            is_reported: false,
        };
        self.processes.add_exited(self.ending.usage.memory_bytes);
        let mut stats = self.processes.stats(may_have_failed, clues);
        if let Some(mut steps) = self.steps.take() {
            // The helpers are gone, but their connections may not have been read.
            drop(steps.poll(true));
            steps.complete(&mut stats);
            self.ending.steps = Some(steps.records()).filter(|it| *it != Default::default());
        }
        let record = std::mem::take(&mut self.ending).record(&self.spec, stats, dropped);
        if let Some(init) = self.init.take() {
            init.end();
        }
        self.spec.view.iter().for_each(scratch::keep_tmp);
        self.save_exit(&record);
        let mut written = self.directory.write("exit", &record);
        // As with the run record: the reference is in the file only.
        self.broadcast(shim_event::What::Ended(ExitRecord {
            reference: prost::bytes::Bytes::new(),
            ..record.clone()
        }));
        self.flush(Instant::now() + Duration::from_secs(1))?;
        // An expired timer would end every wait at once.
        (self.time_limit_at, self.lease) = (None, None);
        while let Err(error) = written {
            if error.kind() == io::ErrorKind::NotFound {
                // The socket was removed with the directory, so no agent can connect.
                return Err(error);
            }
            // Exiting now would lose the run's end, which an agent that connects can still receive.
            super::log_error(&format!("cannot write the exit record: {error}"));
            written = self.try_again(&record)?;
        }
        Ok(())
    }

    fn try_again(&mut self, record: &ExitRecord) -> io::Result<io::Result<()>> {
        self.tick_at = Some(Instant::now() + SLOW_TICK);
        self.wait()?;
        let _already_ended = self.signals.take();
        self.control.accept(&self.history);
        // Requests for an ended run need no action.
        drop(self.control.poll());
        Ok(self.directory.write("exit", record))
    }

    fn flush(&mut self, until: Instant) -> io::Result<()> {
        while self.control.connections.iter().any(Connection::has_unsent) && Instant::now() < until
        {
            self.tick_at = Some(Instant::now() + TICK);
            self.wait()?;
            drop(self.control.poll());
        }
        Ok(())
    }
}
