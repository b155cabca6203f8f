//! Starts, signals and reaps the tasks of a step on one node.

#![expect(unsafe_code, reason = "a task is set up between fork and exec")]

use std::collections::HashMap;
use std::ffi::CString;
use std::io::{self, Write};
use std::os::fd::AsFd;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use mete_common::tmpdir;
use mete_jobs::step_helper::Sender;
use mete_jobs::submit::export::{Environment, environment};
use mete_model::task::StepState;
use mete_proto::exec::STEPS;
use rustix::fs::{Access, Mode, access};
use rustix::process::{self, Pid, Resource, Rlimit, Signal, WaitOptions};
use rustix::thread::sched_setaffinity;

use super::binding::is_gpu_variable;
use super::outcome::Outcome;
use super::streams::Streams;
use super::wire::{Event, Exit, Launch, Reply, Task};
use super::wrapper::Wrapper;
use super::{exec, strerror, wording, x11};
use crate::mpi;

/// The resource limits that tasks take from `srun`.
pub(super) const LIMITS: [Resource; 4] = [
    Resource::Stack,
    Resource::Core,
    Resource::Nofile,
    Resource::Fsize,
];

/// Dropping it kills all descendants of this process.
pub(super) struct Tasks {
    ranks: HashMap<Pid, u32>,
    replies: Sender,
    /// `None` once no process is left.
    launch: Option<Launch>,
    pub outcome: Outcome,
    pub streams: Streams,
    pub mpi: mpi::Server,
    pub x11: Option<x11::Proxy>,
}

impl Tasks {
    pub(super) fn start(mut launch: Launch, replies: &Sender) -> io::Result<Self> {
        process::set_child_subreaper(Some(process::getpid()))?;
        process::umask(Mode::from_raw_mode(launch.umask));
        set_limit(Resource::Nofile, None)?;
        if launch.is_remote_shell {
            launch.environment = environment();
        } else {
            std::env::set_current_dir(&launch.directory).map_err(|error| {
                io::Error::other(format!(
                    "couldn't chdir to `{}': {}",
                    launch.directory,
                    strerror(&error)
                ))
            })?;
            localize(&mut launch.environment, environment());
        }
        let proxy = |cookie| x11::Proxy::start(cookie, &mut launch.environment, replies.clone());
        let x11 = launch.x11.take().map(proxy).transpose()?;
        let hub = replies.clone();
        let to_hub = move |message| hub.send(&Reply::Event(Event::Mpi(message)));
        let mut tasks = Self {
            ranks: HashMap::new(),
            replies: replies.clone(),
            streams: Streams::new(replies.clone()),
            mpi: mpi::Server::start(&launch.mpi, launch.position, to_hub)?,
            x11,
            launch: None,
            outcome: Outcome::begin(&launch)?,
        };
        for (local, task) in launch.tasks.iter().enumerate() {
            tasks.spawn(&launch, local, task)?;
        }
        tasks.outcome.spawned()?;
        tasks.streams.start_input();
        tasks.launch = Some(launch);
        Ok(tasks)
    }

    fn spawn(&mut self, launch: &Launch, local: usize, task: &Task) -> io::Result<()> {
        let (program, arguments) = task
            .command
            .split_first()
            .ok_or(io::ErrorKind::InvalidInput)?;
        let mut words = launch
            .wrapper
            .as_ref()
            .map_or_else(Vec::new, Wrapper::prefix);
        words.push(
            if launch.wrapper.as_ref().is_some_and(Wrapper::has_container) {
                program.clone()
            } else {
                find(program, &launch.environment).display().to_string()
            },
        );
        let cpus = launch.binding.cpus(&launch.share, local)?;
        let [stdin, stdout, mut stderr] = self.streams.open(launch, task)?;
        let ranks = [
            ("SLURM_PROCID", task.rank.to_string()),
            ("SLURM_LOCALID", local.to_string()),
        ];
        let mut command = Command::new(&words[0]);
        command
            .args(&words[1..])
            .args(arguments)
            .env_clear()
            .envs(&launch.environment)
            .envs(
                launch
                    .binding
                    .gpu_variables(&launch.share, local, &launch.environment)?,
            )
            .env(
                tmpdir::VARIABLE,
                usable_tmpdir(&launch.environment, &stderr)?,
            )
            .envs(ranks.into_iter().filter(|_| !launch.is_remote_shell))
            .stdin(stdin)
            .stdout(stdout)
            .stderr(stderr.try_clone()?);
        if !launch.binding.selects_gpus
            && launch
                .environment
                .contains_key(mete_jobs::step_helper::IMPLICIT_GPUS)
        {
            // Slurm does not list unrequested GPUs. A selection that the script made stays.
            command
                .env_remove("SLURM_GPUS_ON_NODE")
                .env_remove("SLURM_STEP_GPUS");
            for (name, list) in &launch.environment {
                if is_gpu_variable(name)
                    && list.split_terminator(',').count() == launch.binding.job_gpus.max(1)
                {
                    command.env_remove(name);
                }
            }
        }
        let (limits, has_terminal) = (launch.limits.clone(), task.terminal.is_some());
        let set_up = move || {
            process::set_parent_process_death_signal(Some(Signal::KILL))?;
            process::setsid()?;
            if has_terminal {
                process::ioctl_tiocsctty(rustix::stdio::stdin())?;
            }
            if let Some(cpus) = &cpus {
                sched_setaffinity(None, cpus)?;
            }
            LIMITS
                .into_iter()
                .zip(&limits)
                .try_for_each(|(resource, soft)| set_limit(resource, *soft))
        };
        // SAFETY: the closure only makes system calls; it neither allocates nor locks.
        unsafe { command.pre_exec(set_up) };
        self.mpi.prepare(task.rank, &mut command)?;
        match exec::spawn(command, !launch.is_remote_shell) {
            Ok(child) => {
                self.ranks.insert(Pid::from_child(&child), task.rank);
            }
            Err(error) => {
                let text = format!("execve(): {program:.500}: {}\n", strerror(&error));
                let line = wording::error(&text);
                drop(stderr.write_all(line.as_bytes()));
                self.report(task.rank, Exit::Code(error.raw_os_error().unwrap_or(1)));
            }
        }
        Ok(())
    }

    fn report(&mut self, rank: u32, exit: Exit) {
        self.outcome.exit = self.outcome.exit.max(Some(exit));
        self.mpi.exited(rank, exit.code());
        self.replies
            .send(&Reply::Event(Event::Exited { rank, exit }));
    }

    /// Reports ended tasks. After the last one, it kills the processes that they left, unless the
    /// step waits for those, or the job is stopping and they keep their grace period.
    pub(super) fn reap(&mut self, is_stopping: bool) {
        if is_stopping {
            self.outcome.stop.get_or_insert(StepState::Cancelled);
        }
        while let Some(waits) = self.launch.as_ref().map(|it| it.waits_for_children) {
            match process::wait(WaitOptions::NOHANG) {
                Ok(Some((pid, status))) => {
                    if let Some(rank) = self.ranks.remove(&pid) {
                        let code = Exit::Code(status.exit_status().unwrap_or(1));
                        self.report(rank, status.terminating_signal().map_or(code, Exit::Signal));
                    }
                }
                Ok(None) if self.ranks.is_empty() && !is_stopping && !waits => {
                    return signal_descendants(Signal::KILL);
                }
                Ok(None) => return,
                Err(_no_children) => self.finish(),
            }
        }
    }

    pub(super) fn have_ended(&self) -> bool {
        self.launch.is_none()
    }

    /// Reports [`Event::Finished`] after the remaining output and the epilogs.
    fn finish(&mut self) {
        self.outcome.end(&self.replies);
        let (launch, replies, drained) = (
            self.launch.take(),
            self.replies.clone(),
            self.streams.drained(),
        );
        mete_client::spawn(async move {
            drained.await;
            if let Some((wrapper, launch)) =
                launch.and_then(|mut it| Some((it.wrapper.take()?, it)))
                && let Ok(Err(error)) =
                    tokio::task::spawn_blocking(move || wrapper.finish(&launch)).await
            {
                return replies.send(&Reply::Failed(error.to_string()));
            }
            replies.send(&Reply::Event(Event::Finished));
        });
    }

    /// Signals each task once. Signals that kill, stop or continue also reach their descendants.
    pub(super) fn signal(&self, number: i32) {
        if !(1..=64).contains(&number) {
            return;
        }
        // SAFETY: the number is a valid signal, and is only sent to other processes.
        let signal = unsafe { Signal::from_raw_unchecked(number) };
        if [Signal::KILL, Signal::STOP, Signal::CONT].contains(&signal) {
            return signal_descendants(signal);
        }
        for pid in self.ranks.keys() {
            let _gone = process::kill_process(*pid, signal);
        }
    }
}

impl Drop for Tasks {
    fn drop(&mut self) {
        // Orphans become children of this process, so none is left when `wait` fails.
        while let Ok(reaped) = process::wait(WaitOptions::NOHANG) {
            if reaped.is_none() {
                signal_descendants(Signal::KILL);
                let _any = process::wait(WaitOptions::empty());
            }
        }
        if self.launch.is_some() {
            self.outcome.exit = Some(Exit::Signal(Signal::KILL.as_raw()));
        }
        self.outcome.end(&self.replies);
    }
}

/// The step's `TMPDIR`, which is created if this node lacks it, or else the default.
fn usable_tmpdir(variables: &Environment, stderr: impl AsFd) -> io::Result<&str> {
    if let Some(name) = variables.get(tmpdir::VARIABLE) {
        let path = CString::new(name.as_str())?;
        if tmpdir::ensure(&path) {
            return Ok(name);
        }
        tmpdir::warn(stderr, &path);
    }
    Ok(tmpdir::DEFAULT)
}

/// Sets a soft limit, at most to the hard one. `None` is unlimited.
fn set_limit(resource: Resource, soft: Option<u64>) -> io::Result<()> {
    let maximum = process::getrlimit(resource).maximum;
    let current = soft.into_iter().chain(maximum).min();
    Ok(process::setrlimit(resource, Rlimit { current, maximum })?)
}

/// Replaces the variables that describe the run of `srun` with those of this run.
fn localize(variables: &mut Environment, mut own: Environment) {
    let bin = |of: &Environment| {
        Some(
            Path::new(of.get(STEPS)?)
                .with_file_name("bin")
                .display()
                .to_string(),
        )
    };
    if let (Some(ours), Some(path)) = (bin(&own), variables.get("PATH").or(own.get("PATH"))) {
        let mut path =
            bin(variables).map_or_else(|| path.clone(), |theirs| path.replace(&theirs, &ours));
        if !path.contains(&ours) {
            path = format!("{ours}:{path}");
        }
        variables.insert("PATH".to_owned(), path);
    }
    // The run's own address and credentials select the cluster.
    variables.remove("METE_CONTEXT");
    // The shell of `salloc` has the variables of a script instead of those of a step.
    if !variables.contains_key("SLURM_STEP_ID") {
        variables.extend(own.remove_entry("SLURM_JOB_GPUS"));
    }
    variables.extend(
        own.into_iter()
            .filter(|(name, _)| name.starts_with("METE_") || is_gpu_variable(name)),
    );
}

/// Looks a program up in `PATH`, and then in the working directory.
fn find(program: &str, variables: &Environment) -> PathBuf {
    let path = variables.get("PATH").filter(|_| !program.contains('/'));
    let directories = path
        .into_iter()
        .flat_map(|path| path.split(':').chain(["."]));
    let mut files = directories.map(|directory| Path::new(directory).join(program));
    let found = files.find(|file| file.is_file() && access(file, Access::EXEC_OK).is_ok());
    found.unwrap_or_else(|| {
        if program.contains('/') {
            program.into()
        } else {
            Path::new(".").join(program)
        }
    })
}

pub(super) fn signal_descendants(signal: Signal) {
    let parent_and_pid = |entry: std::fs::DirEntry| {
        let pid = Pid::from_raw(entry.file_name().to_str()?.parse().ok()?)?;
        let stat = std::fs::read(entry.path().join("stat")).ok()?;
        let stat = String::from_utf8_lossy(&stat);
        let parent = stat.rsplit(')').next()?.split_whitespace().nth(1)?;
        Some((Pid::from_raw(parent.parse().ok()?)?, pid))
    };
    let mut children: HashMap<Pid, Vec<Pid>> = HashMap::new();
    let entries = std::fs::read_dir("/proc").into_iter().flatten().flatten();
    for (parent, pid) in entries.filter_map(parent_and_pid) {
        children.entry(parent).or_default().push(pid);
    }
    let mut pending = children.remove(&process::getpid()).unwrap_or_default();
    while let Some(pid) = pending.pop() {
        let _gone = process::kill_process(pid, signal);
        pending.extend(children.remove(&pid).unwrap_or_default());
    }
}
