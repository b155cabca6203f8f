//! Runs a step from `srun`: forwards signals, enforces its limits and reports how tasks end.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::{CStr, c_char, c_int};
use std::sync::Arc;
use std::time::Duration;

use mete_jobs::step_helper::Sender;
use mete_jobs::submit::export::Environment;
use rustix::process::Signal;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::{Mutex, Semaphore, mpsc};
use tokio::time::{Instant, sleep_until, timeout};

use super::launch::{Step, window_size};
use super::link::{Failure, Link};
use super::wire::{Endpoint, Event, Exit, Launch, Request, WINDOW};
use super::wording::{self, Cause};
use super::{join, relay, strerror};
use crate::mpi;

/// The time between SIGTERM and SIGKILL, and the longest wait for a node after that.
const KILL_WAIT: Duration = Duration::from_secs(30);

/// When a job is stopped, `srun` gets SIGTERM like its tasks, and must leave them their grace
/// period. It waits this long for [`Event::Stopping`] before it takes the signal as its own.
const STOPPING_TIMEOUT: Duration = Duration::from_secs(1);

/// Tasks that fail within this time are reported in one line.
const REPORT_DELAY: Duration = Duration::from_millis(100);

const SECOND_INTERRUPT: Duration = Duration::from_secs(1);

const HANDLED: [Signal; 8] = [
    Signal::INT,
    Signal::TERM,
    Signal::HUP,
    Signal::QUIT,
    Signal::USR1,
    Signal::USR2,
    Signal::ALARM,
    Signal::WINCH,
];

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Timer {
    Report,
    TimeLimit,
    Wait,
    Terminated,
    Stop,
    Kill,
    GiveUp,
}

/// How a step ended.
#[derive(Debug)]
pub struct End {
    /// The step's number in its job.
    pub id: u32,
    /// The exit code of `srun`.
    pub code: u8,
    /// The positions of the nodes whose helpers were lost while the job ran.
    pub lost: Vec<usize>,
}

struct Supervisor {
    step: Step,
    /// By position in the job.
    helpers: BTreeMap<usize, Sender>,
    unfinished: BTreeSet<usize>,
    lost: Vec<usize>,
    hub: mpi::Hub,
    timers: BTreeMap<Timer, Instant>,
    unreported: BTreeMap<(usize, Exit), Vec<u32>>,
    worst: Exit,
    /// An exit code that overrides those of the tasks.
    aborted: Option<u8>,
    interrupted: Option<Instant>,
    job_is_stopping: bool,
}

impl Step {
    /// Runs the tasks between `--prolog` and `--epilog`. `first` is the link that created the
    /// step, and `others` lead to [`Step::other_nodes`].
    ///
    /// # Errors
    /// No task was started, for example because a file cannot be opened.
    pub async fn run(self, first: Link, others: Vec<Link>) -> Result<End, String> {
        let links: Vec<_> = std::iter::once((0, first))
            .chain(self.other_nodes().zip(others))
            .collect();
        let plan = self.mpi_plan();
        let launches = self.launches(&plan)?;
        let hook = |name| {
            Some((
                name,
                self.settings().hook(name)?,
                launches.first()?.environment.clone(),
            ))
        };
        let (prolog, epilog) = (hook("prolog"), hook("epilog"));
        run_hook(prolog).await?;
        let end = self.supervise(links, launches, &plan).await?;
        run_hook(epilog).await.map(|()| end)
    }

    async fn supervise(
        self,
        links: Vec<(usize, Link)>,
        launches: Vec<Launch>,
        plan: &mpi::Plan,
    ) -> Result<End, String> {
        let mut launches: BTreeMap<_, _> =
            launches.into_iter().map(|it| (it.share.node, it)).collect();
        let input = self.open_input().map_err(|error| error.to_string())?;
        let outputs = self
            .parts
            .iter()
            .map(|part| Ok((part.group, self.open_outputs(part)?)));
        let outputs: std::io::Result<_> = outputs.collect();
        let outputs = outputs.map_err(|error| error.to_string())?;
        let mut signals = listen().map_err(|error| error.to_string())?;
        let outputs = Arc::new(Mutex::new(outputs));
        let (reports, mut events) = mpsc::channel(WINDOW);
        let (mut helpers, mut readers) = (BTreeMap::new(), Vec::new());
        for (node, link) in links {
            let window = Arc::new(Semaphore::new(WINDOW));
            if let Some(launch) = launches.remove(&node) {
                if launch
                    .tasks
                    .iter()
                    .any(|task| task.streams[0] == Endpoint::Srun)
                {
                    readers.push((link.requests.clone(), Arc::clone(&window)));
                }
                link.requests.send(&Request::Launch(Box::new(launch)));
            }
            helpers.insert(node, link.requests.clone());
            mete_client::spawn(relay::replies(
                node,
                link,
                (Arc::clone(&outputs), self.part_on(node).group),
                window,
                reports.clone(),
                self.settings().x11.clone(),
            ));
        }
        drop(reports);
        if let Some(input) = input {
            relay::input(input, readers).map_err(|error| error.to_string())?;
        }
        let limit = self
            .settings()
            .time_limit
            .and_then(|limit| Instant::now().checked_add(limit));
        let mut supervisor = Supervisor {
            helpers,
            lost: Vec::new(),
            unfinished: self.shares.iter().map(|share| share.node).collect(),
            hub: mpi::Hub::new(plan),
            timers: limit.map(|at| (Timer::TimeLimit, at)).into_iter().collect(),
            unreported: BTreeMap::new(),
            worst: Exit::Code(0),
            aborted: None,
            interrupted: None,
            job_is_stopping: false,
            step: self,
        };
        while !supervisor.unfinished.is_empty() {
            let next = supervisor
                .timers
                .iter()
                .map(|(timer, at)| (*at, *timer))
                .min();
            let due = async {
                let (at, timer) = next?;
                sleep_until(at).await;
                Some(timer)
            };
            tokio::select! {
                Some((node, event)) = events.recv() => supervisor.on_event(node, event),
                Some(signal) = signals.recv() => supervisor.on_signal(signal),
                Some(timer) = due => supervisor.on_timer(timer),
            }
        }
        supervisor.report();
        // The next step must find the resources free.
        supervisor.broadcast(&Request::Close);
        let _late = timeout(KILL_WAIT, async { while events.recv().await.is_some() {} }).await;
        Ok(End {
            id: supervisor.step.id,
            code: supervisor.aborted.unwrap_or(supervisor.worst.code()),
            lost: if supervisor.job_is_stopping {
                Vec::new()
            } else {
                supervisor.lost
            },
        })
    }
}

/// As in Slurm, its exit code does not count.
async fn run_hook(hook: Option<(&str, std::process::Command, Environment)>) -> Result<(), String> {
    let Some((option, command, variables)) = hook else {
        return Ok(());
    };
    let status = tokio::process::Command::from(command)
        .envs(variables)
        .status()
        .await;
    status
        .map(drop)
        .map_err(|error| format!("cannot run --{option}: {}", strerror(&error)))
}

fn listen() -> std::io::Result<mpsc::Receiver<Signal>> {
    let (sender, receiver) = mpsc::channel(HANDLED.len());
    for handled in HANDLED {
        let (mut stream, sender) = (
            signal(SignalKind::from_raw(handled.as_raw()))?,
            sender.clone(),
        );
        mete_client::spawn(async move {
            while stream.recv().await.is_some() && sender.send(handled).await.is_ok() {}
        });
    }
    Ok(receiver)
}

impl Supervisor {
    fn on_event(&mut self, node: usize, event: Result<(Event, Vec<u8>), Failure>) {
        // Only the first node knows the cause. A shell ignores SIGTERM, so its user needs this line.
        if let (0, Ok((Event::Stopping, cause))) = (node, &event)
            && !self.step.settings().is_remote_shell
        {
            self.report_cancel(Cause::Stop(&String::from_utf8_lossy(cause)));
        }
        match event.map(|it| it.0) {
            Ok(Event::Exited { rank, exit }) => self.on_exit(node, rank, exit),
            Ok(Event::Finished) => {
                self.unfinished.remove(&node);
            }
            Ok(Event::Signalled(number)) if i32::from(number) == Signal::KILL.as_raw() => {
                self.report_cancel(Cause::Killed);
                self.kill();
            }
            Ok(Event::Signalled(number)) => self.broadcast(&Request::Signal(number.into())),
            Ok(Event::OutOfMemory) => {
                // Its tasks' own statuses would only mislead.
                let shares = self.step.shares.iter().filter(|it| it.node == node);
                let ranks = shares.flat_map(|it| it.ranks.clone()).collect();
                self.unreported.retain(|key, _| key.0 != node);
                self.report_tasks(node, ranks, "Out Of Memory");
                self.aborted.get_or_insert(1);
            }
            Ok(Event::Stopping) => {
                self.job_is_stopping = true;
                // The other runs may be stopped only after the first, too late for a checkpoint.
                if node == 0 {
                    self.start(Timer::Stop, STOPPING_TIMEOUT);
                }
            }
            Ok(Event::Mpi(message)) => {
                let position = self.step.shares.partition_point(|share| share.node < node);
                match self.hub.receive(position, message) {
                    Some(mpi::Action::Broadcast(message)) => self.broadcast(&Request::Mpi(message)),
                    Some(mpi::Action::Abort { code, reason }) if !self.is_ending() => {
                        self.abort(code, &reason)
                    }
                    Some(mpi::Action::Abort { .. }) | None => {}
                }
            }
            // The first node holds the reservation even if it has no task.
            Err(error)
                if self.unfinished.contains(&node) || (node == 0 && !self.job_is_stopping) =>
            {
                self.unfinished.remove(&node);
                if self.job_is_stopping {
                    self.worst = self.worst.max(Exit::Signal(Signal::KILL.as_raw()));
                } else {
                    self.lost
                        .extend(matches!(error, Failure::Lost(_)).then_some(node));
                    self.abort(
                        1,
                        &format!("{}: {}", self.step.node_name(node), String::from(error)),
                    );
                }
            }
            Err(_) => {}
        }
    }

    fn on_exit(&mut self, node: usize, rank: u32, exit: Exit) {
        self.worst = self.worst.max(exit);
        if let Some(wait) = self.step.parts[0].settings.wait.take() {
            self.start(Timer::Wait, wait);
        }
        if exit == Exit::Code(0) {
            return;
        }
        self.unreported.entry((node, exit)).or_default().push(rank);
        self.start(Timer::Report, REPORT_DELAY);
        if self.step.settings().is_on("kill-on-bad-exit") && !self.is_ending() {
            self.report();
            self.step
                .settings()
                .info(&format!("Terminating StepId={}", self.step.full_id()));
            self.report_cancel(Cause::TaskFailure);
            self.terminate();
        }
    }

    fn on_signal(&mut self, signal: Signal) {
        let settings = self.step.settings();
        match signal {
            Signal::WINCH => self.broadcast(&Request::Resize(window_size())),
            Signal::TERM => self.start(Timer::Terminated, STOPPING_TIMEOUT),
            Signal::HUP | Signal::QUIT => self.force(),
            Signal::INT if !settings.is_on("disable-status") => {
                let last = self.interrupted.replace(Instant::now());
                if settings.is_on("quit-on-interrupt")
                    || last.is_some_and(|at| at.elapsed() < SECOND_INTERRUPT)
                {
                    settings.info(&format!("sending Ctrl-C to StepId={}", self.step.full_id()));
                    self.broadcast(&Request::Signal(signal.as_raw()));
                    self.start(Timer::Kill, SECOND_INTERRUPT);
                } else {
                    settings.info("interrupt (one more within 1 sec to abort)");
                }
            }
            _ => self.broadcast(&Request::Signal(signal.as_raw())),
        }
    }

    fn on_timer(&mut self, timer: Timer) {
        self.timers.remove(&timer);
        match timer {
            Timer::Report => self.report(),
            Timer::TimeLimit => {
                self.report_cancel(Cause::Stop(" DUE TO TIME LIMIT"));
                for helper in self.helpers.values() {
                    helper.send(&Request::TimedOut);
                }
                self.terminate();
            }
            Timer::Wait => {
                let settings = self.step.settings();
                settings.info(&format!(
                    "First task exited {}s ago",
                    settings.options.get("wait").unwrap_or_default()
                ));
                self.kill();
            }
            Timer::Terminated if self.job_is_stopping => {}
            Timer::Terminated => self.force(),
            Timer::Stop => self.broadcast(&Request::Stop),
            Timer::Kill => self.kill(),
            Timer::GiveUp => {
                self.abort(1, "Timed out waiting for job step to complete");
                self.unfinished.clear();
            }
        }
    }

    fn is_ending(&self) -> bool {
        self.job_is_stopping
            || [Timer::Kill, Timer::GiveUp]
                .iter()
                .any(|it| self.timers.contains_key(it))
    }

    /// Starts a timer, unless it is already due earlier.
    fn start(&mut self, timer: Timer, delay: Duration) {
        let at = Instant::now() + delay;
        self.timers
            .entry(timer)
            .and_modify(|due| *due = at.min(*due))
            .or_insert(at);
    }

    fn broadcast(&self, request: &Request) {
        self.helpers
            .values()
            .for_each(|helper| helper.send(request));
    }

    fn terminate(&mut self) {
        self.broadcast(&Request::Signal(Signal::TERM.as_raw()));
        self.start(Timer::Kill, KILL_WAIT);
    }

    fn kill(&mut self) {
        self.broadcast(&Request::Signal(Signal::KILL.as_raw()));
        self.start(Timer::GiveUp, KILL_WAIT);
    }

    fn force(&mut self) {
        self.kill();
        self.step.settings().info("forcing job termination");
    }

    fn abort(&mut self, code: u8, reason: &str) {
        self.kill();
        self.aborted.get_or_insert(code);
        self.step
            .settings()
            .print(&format!("srun: error: {reason}"));
    }

    fn report_cancel(&self, cause: Cause<'_>) {
        let (id, settings) = (self.step.full_id(), self.step.settings());
        let node = self
            .step
            .node_name(self.step.shares.first().map_or(0, |it| it.node));
        settings.print(&wording::cancelled(&id, node, cause));
    }

    fn report(&mut self) {
        for ((node, exit), ranks) in std::mem::take(&mut self.unreported) {
            let how = match exit {
                Exit::Code(code) => format!("Exited with exit code {code}"),
                Exit::Signal(number) => describe(number),
            };
            self.report_tasks(node, ranks, &how);
        }
    }

    fn report_tasks(&self, node: usize, mut ranks: Vec<u32>, how: &str) {
        ranks.sort_unstable();
        let list = join(ranks.chunk_by(|a, b| a + 1 == *b).map(|run| match run {
            [first, .., last] => format!("{first}-{last}"),
            _ => join(run),
        }));
        let (node, settings) = (self.step.node_name(node), self.step.settings());
        let tasks = if ranks.len() == 1 { "task" } else { "tasks" };
        if !settings.is_remote_shell {
            settings.print(&format!("srun: error: {node}: {tasks} {list}: {how}"));
        }
    }
}

#[expect(unsafe_code, reason = "the C library has the descriptions of signals")]
fn describe(signal: c_int) -> String {
    unsafe extern "C" {
        fn strsignal(signal: c_int) -> *const c_char;
    }
    // SAFETY: glibc and musl return a string for any number, valid until this thread's next call.
    unsafe { CStr::from_ptr(strsignal(signal)) }
        .to_string_lossy()
        .into_owned()
}
