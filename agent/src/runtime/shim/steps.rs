//! Supervises the job steps of a run. Each has a cgroup and a record here, and needs no agent.
//!
//! A step's helper runs as the task's user and connects to a socket in the run's step directory.
//! The shim moves it into the step's cgroup while it starts the tasks, and then out again, so that
//! it survives them. When its connection closes, the shim kills whatever is left of the step.

mod step;

use std::fs::{File, Permissions};
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::fs::PermissionsExt;
use std::os::unix::net::UnixListener;
use std::time::{Duration, Instant};

use mete_model::task::{StepRecord, StepState, Steps as Records};
use mete_proto::convert::read_step;
use mete_proto::exec::STEP_SOCKET;
use mete_proto::internal::v1::{ShimSpec, StepReply, StepRequest, step_request::What};
use rustix::event::{PollFd, PollFlags};

use self::step::Step;
use super::control::Connection;
use crate::cgroup::{CgroupStats, Controller, Isolation, OomClues, TaskCgroup};

/// Further helpers are turned away, and their steps have no cgroup or record.
const MAX_CLIENTS: usize = 512;

/// How often the cgroup of an ended step is checked until it is empty.
const REMOVAL_INTERVAL: Duration = Duration::from_millis(20);

/// What a request asks of the run.
#[derive(Debug)]
pub(super) enum Action {
    /// Signal the script and its children. The helper with this pid must be able to answer.
    SignalScript { signal: u32, helper: u32 },
    /// The job depends on a step that is gone, so the run must end.
    Lose,
    /// A step has lost processes for lack of memory, which may be the fault of the node.
    CheckMemory,
}

#[derive(Debug)]
struct Client {
    connection: Connection,
    pid: u32,
    step: Option<Step>,
}

#[derive(Debug)]
pub(super) struct Steps {
    listener: UnixListener,
    isolation: Isolation,
    run: TaskCgroup,
    /// The cgroup of the processes that belong to no step.
    pub(super) main: TaskCgroup,
    clients: Vec<Client>,
    ended: Records,
    /// The cgroups of ended steps, until they are empty.
    leftovers: Vec<TaskCgroup>,
    /// Names the cgroups, because the ids come from the user.
    count: u64,
    /// The sums of the memory events of ended steps, and their highest peak.
    events: CgroupStats,
    /// The shim is killing the run, because it measured more than the limit.
    pub(super) is_run_over_limit: bool,
}

impl Steps {
    /// `None` if the run has no steps. Call it before the run's first process exists.
    pub(super) fn open(spec: &ShimSpec, run: &TaskCgroup) -> io::Result<Option<Self>> {
        if spec.step_directory.is_empty() {
            return Ok(None);
        }
        // The path of a socket is limited to 107 bytes.
        let directory = File::open(&spec.step_directory)?;
        let path = format!("/proc/self/fd/{}/{STEP_SOCKET}", directory.as_raw_fd());
        let listener = UnixListener::bind(&path)?;
        listener.set_nonblocking(true)?;
        std::fs::set_permissions(&path, Permissions::from_mode(0o600))?;
        // Only now, so that the user cannot replace the socket before it is set up.
        if let Some(user) = &spec.user {
            std::os::unix::fs::lchown(&path, Some(user.uid), Some(user.gid))?;
            std::os::unix::fs::fchown(&directory, Some(user.uid), Some(user.gid))?;
        }
        let isolation = Isolation::detached();
        Ok(Some(Self {
            listener,
            main: isolation.subdivide(run).map_err(io::Error::other)?,
            isolation,
            run: run.clone(),
            clients: Vec::new(),
            ended: Records::default(),
            leftovers: Vec::new(),
            count: 0,
            events: CgroupStats::default(),
            is_run_over_limit: false,
        }))
    }

    /// Serves the helpers once. `is_ending` says that the run is being stopped or has finished.
    pub(super) fn poll(&mut self, is_ending: bool) -> Vec<Action> {
        self.accept();
        let mut actions = Vec::new();
        for mut client in std::mem::take(&mut self.clients) {
            let mut requests: Vec<StepRequest> = Vec::new();
            client.connection.read_without_descriptors(&mut requests);
            for what in requests.into_iter().filter_map(|it| it.what) {
                let reply = self.answer(&mut client, what, is_ending, &mut actions);
                client.connection.send(&reply);
            }
            client.connection.write();
            if !client.connection.is_closed() {
                self.clients.push(client);
            } else if let Some(step) = client.step {
                self.abandon(step, is_ending);
            }
        }
        self.leftovers.retain(|cgroup| {
            let _next_pass = self.isolation.kill(cgroup);
            self.isolation.remove_step(cgroup).is_err()
        });
        actions
    }

    fn accept(&mut self) {
        while let Ok((stream, _)) = self.listener.accept() {
            let peer = rustix::net::sockopt::socket_peercred(&stream);
            match (peer, Connection::new(stream)) {
                (Ok(peer), Ok(connection)) if self.clients.len() < MAX_CLIENTS => {
                    self.clients.push(Client {
                        connection,
                        pid: peer.pid.as_raw_nonzero().get().unsigned_abs(),
                        step: None,
                    });
                }
                _ => self.ended.omitted = self.ended.omitted.saturating_add(1),
            }
        }
    }

    fn answer(
        &mut self,
        client: &mut Client,
        what: What,
        is_ending: bool,
        actions: &mut Vec<Action>,
    ) -> StepReply {
        let mut reply = StepReply::default();
        let outcome = match (what, client.step.take()) {
            (What::Begin(begin), None) => {
                let step = self.begin(read_step(&begin), client.pid);
                step.map(|step| client.step = Some(step))
            }
            (What::Spawned(_), Some(step)) => {
                client.step = Some(step);
                self.move_process(client.pid, &self.main)
            }
            (What::End(reported), Some(step)) => {
                reply.oom_kills = self.end(step, &read_step(&reported));
                actions.extend((reply.oom_kills > 0).then_some(Action::CheckMemory));
                Ok(())
            }
            (What::SignalScript(signal), None) => {
                let helper = client.pid;
                actions.push(Action::SignalScript { signal, helper });
                Ok(())
            }
            (What::Lost(_), None) => {
                actions.extend((!is_ending).then_some(Action::Lose));
                Ok(())
            }
            (_, step) => {
                client.step = step;
                Err("the request is out of order".to_owned())
            }
        };
        reply.error = outcome.err().unwrap_or_default();
        reply
    }

    fn begin(&mut self, record: StepRecord, pid: u32) -> Result<Step, String> {
        self.count += 1;
        let limit = Some(record.memory_bytes).filter(|bytes| *bytes > 0);
        let cgroup = self.isolation.create_step(&self.run, self.count, limit);
        let cgroup = cgroup.map_err(|error| error.to_string())?;
        if let Err(error) = self.move_process(pid, &cgroup) {
            self.leftovers.push(cgroup);
            return Err(error);
        }
        Ok(Step::new(record, cgroup, pid, self.oom_kills()))
    }

    /// Moves only the run's own processes: another of the user's would leave its limits.
    fn move_process(&self, pid: u32, to: &TaskCgroup) -> Result<(), String> {
        let members = self.isolation.processes(&self.run);
        let moved = members.and_then(|members| match members {
            Some(members) if !members.contains(&pid) => Ok(false),
            Some(_) | None => self.isolation.move_process(pid, to).map(|()| true),
        });
        match moved.map_err(|error| error.to_string())? {
            true => Ok(()),
            false => Err("the caller is not a process of this job".to_owned()),
        }
    }

    /// The kills so far in the run, apart from those that v1 counts only in running steps.
    fn oom_kills(&self) -> u64 {
        let mut stats = self.isolation.stats(&self.run);
        self.complete(&mut stats);
        stats.oom_kills
    }

    /// The kills that no ended step has reported.
    pub(super) fn oom_kills_outside(&self) -> u64 {
        self.oom_kills().saturating_sub(self.events.oom_kills)
    }

    /// Records a step's end, and returns the number of its processes that the kernel killed.
    fn end(&mut self, step: Step, reported: &StepRecord) -> u64 {
        let (record, stats, cgroup) = step.end(&self.isolation, reported);
        self.events.oom_kills += stats.oom_kills;
        self.events.memory_limit_hits += stats.memory_limit_hits;
        self.events.memory_peak_bytes = self.events.memory_peak_bytes.max(stats.memory_peak_bytes);
        self.leftovers.push(cgroup);
        self.ended.insert(record);
        self.ended.trim();
        stats.oom_kills
    }

    /// Ends a step whose helper has died.
    fn abandon(&mut self, step: Step, is_ending: bool) {
        let mut reported = StepRecord::default();
        reported.exit = Some(mete_model::Exit::Signal(9));
        reported.state = if self.is_run_over_limit {
            StepState::OutOfMemory
        } else if is_ending {
            StepState::Cancelled
        } else if self.oom_kills() > step.earlier_oom_kills {
            StepState::OutOfMemory
        } else {
            StepState::Lost
        };
        self.end(step, &reported);
    }

    /// Takes the samples that are due.
    pub(super) fn sample_memory(&mut self, now: Instant) {
        let steps = self.clients.iter_mut().filter_map(|it| it.step.as_mut());
        for step in steps.filter(|it| it.memory.due <= now) {
            step.sample_memory(&self.isolation);
        }
    }

    pub(super) fn next_sample(&self) -> Option<Instant> {
        let steps = self.clients.iter().filter_map(|it| it.step.as_ref());
        steps.map(|it| it.memory.due).min()
    }

    /// All records, with the present usage of the running steps.
    pub(super) fn records(&mut self) -> Records {
        let mut records = self.ended.clone();
        for step in self.clients.iter_mut().filter_map(|it| it.step.as_mut()) {
            step.sample_memory(&self.isolation);
            records.insert(step.measure(&self.isolation, OomClues::default()).0);
        }
        records.trim();
        records
    }

    /// Adds the memory events and peaks of ended steps to the run's.
    pub(super) fn complete(&self, stats: &mut CgroupStats) {
        // On v1, a cgroup counts only its own events.
        let is_v1 = self.run.v1.contains_key(&Controller::Memory);
        let combine = |run: u64, steps: u64| if is_v1 { run + steps } else { run.max(steps) };
        stats.oom_kills = combine(stats.oom_kills, self.events.oom_kills);
        stats.memory_limit_hits = combine(stats.memory_limit_hits, self.events.memory_limit_hits);
        stats.memory_peak_bytes = stats.memory_peak_bytes.max(self.events.memory_peak_bytes);
    }

    /// The next timer deadline.
    pub(super) fn next(&self) -> Option<Instant> {
        (!self.leftovers.is_empty()).then(|| Instant::now() + REMOVAL_INTERVAL)
    }

    pub(super) fn watched(&self) -> impl Iterator<Item = PollFd<'_>> {
        let clients = self.clients.iter().map(|it| it.connection.watched());
        clients.chain([PollFd::new(&self.listener, PollFlags::IN)])
    }
}
