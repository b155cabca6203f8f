//! The lifecycle of one run, from its start to the acknowledgement of its final status.

use mete_model::task::{KILL_GRACE, LAUNCH_TIMEOUT};
use mete_model::{Code, Span, Status, StatusDetails, StatusSource, TaskPhase, Timestamp, Usage};
use mete_proto::kubelet::is_pod;

use super::action::{Action, Record};
use super::ending::{RunEnd, final_status};
use super::event::{KillTask, StartTask};
use super::health::Health;
use super::updates::Updates;
use super::{AgentCore, ResizeTask, RunKey};

#[derive(Clone, Copy, Debug)]
pub(super) struct Kill {
    pub(super) grace: Span,
    pub(super) reason: Code,
}

/// A start that waits for a discarded run with the same key to end. The masters have forgotten the
/// discarded run, so they may reuse its key while it is still stopping.
#[derive(Debug)]
pub(super) struct QueuedStart {
    start: StartTask,
    kill: Option<KillTask>,
}

#[derive(Debug)]
pub(super) struct Task {
    pub(super) start: StartTask,
    pub(super) phase: TaskPhase,
    pub(super) updates: Updates,
    pub(super) kill: Option<Kill>,
    /// To be forgotten without a status once it ends.
    pub(super) discarded: bool,
    /// The run with the same key that starts when this discarded one is gone.
    pub(super) again: Option<Box<QueuedStart>>,
    /// Not passed to the runtime yet, because a stopping run still holds its cores or devices.
    pub(super) waiting: bool,
    /// The runtime has no records of it.
    pub(super) released: bool,
    /// Its gang barrier is open, so it starts as soon as it is prepared.
    pub(super) opened: bool,
    /// When the start was requested.
    pub(super) since: Timestamp,
    pub(super) quarantined: Option<String>,
    pub(super) health: Health,
    pub(super) resize: Option<Box<ResizeTask>>,
    /// A request to suspend or resume it.
    pub(super) request: Option<super::suspend::Request>,
    /// Why such a request has ended in its eviction.
    pub(super) pause_failure: Option<String>,
}

impl Task {
    pub(super) fn new(start: StartTask, since: Timestamp) -> Self {
        Self {
            start,
            phase: TaskPhase::Staging,
            updates: Updates::default(),
            kill: None,
            discarded: false,
            again: None,
            waiting: false,
            released: false,
            opened: false,
            since,
            quarantined: None,
            health: Health::default(),
            resize: None,
            request: None,
            pause_failure: None,
        }
    }

    pub(super) fn holds_resources(&self) -> bool {
        !self.phase.is_terminal()
    }

    /// See [`super::AgentCore::waits_on_time`]. A running task without unacknowledged statuses
    /// needs no timer here, because the runtime enforces its limits.
    pub(super) fn waits_on_time(&self) -> bool {
        self.waiting || self.phase == TaskPhase::Staging || !self.updates.is_settled()
    }

    pub(super) fn is_slow_to_start(&self, now: Timestamp, limit: Span) -> bool {
        // A held run reports `Starting` only when it is prepared; the gang barrier relies on that.
        let is_staging = self.phase == TaskPhase::Staging && !self.start.held;
        is_staging && !self.discarded && now.since(self.since) >= limit
    }

    /// Another `Running` status. Its message describes the task's faults, or else is `fallback`.
    pub(super) fn running_status(&self, fallback: &str, now: Timestamp) -> StatusDraft {
        let mut draft = StatusDraft::plain(TaskPhase::Running, now);
        draft.details.suspension = self.suspensions();
        let suspended = self.start.pause.times.is_suspended().then(|| {
            let text =
                "it is suspended for other work, and resumes when its CPUs and GPUs are free";
            (Code::Suspended, text.to_owned())
        });
        (draft.reason, draft.message) = match suspended.or_else(|| self.health.fault()) {
            Some((reason, message)) => (Some(reason), message),
            None => (None, fallback.to_owned()),
        };
        draft
    }

    fn spec_grace(&self) -> Span {
        self.start.spec.kill_grace.unwrap_or(KILL_GRACE)
    }
}

pub(super) struct StatusDraft {
    phase: TaskPhase,
    reason: Option<Code>,
    message: String,
    exit: Option<mete_model::Exit>,
    usage: Option<Usage>,
    at: Timestamp,
    pub(super) resized: u64,
    pub(super) details: StatusDetails,
}

impl StatusDraft {
    fn plain(phase: TaskPhase, at: Timestamp) -> Self {
        Self {
            phase,
            reason: None,
            message: String::new(),
            exit: None,
            usage: None,
            details: StatusDetails::default(),
            at,
            resized: 0,
        }
    }
}

impl AgentCore {
    pub(super) fn start(&mut self, start: StartTask, now: Timestamp, actions: &mut Vec<Action>) {
        if let Some(task) = self.tasks.get_mut(&start.key) {
            if task.discarded && task.again.is_none() {
                task.again = Some(Box::new(QueuedStart { start, kill: None }));
            }
            return;
        }
        let key = start.key.clone();
        let refusal = self.refusal(&start);
        let waits = self.exclusive_holder(&start.resources).is_some();
        let mut task = Task::new(start, now);
        task.waiting = waits && refusal.is_none();
        actions.push(Action::Record(Record::Run {
            start: Box::new(task.start.clone()),
            phase: task.phase,
            next_sequence: 1,
        }));
        if refusal.is_none() && !task.waiting {
            actions.push(Action::Prepare(Box::new(task.start.clone())));
        }
        task.released = refusal.is_some();
        self.tasks.insert(key.clone(), task);
        if let Some((reason, message)) = refusal {
            let mut draft = StatusDraft::plain(TaskPhase::Refused, now);
            draft.reason = Some(reason);
            draft.message = message;
            self.advance_phase(&key, draft, actions);
        }
    }

    /// Why a launch cannot even be tried here.
    fn refusal(&self, start: &StartTask) -> Option<(Code, String)> {
        // A kubelet's pod keeps nothing on the agent's disk, and may be running already.
        if let Some(pressure) = self.disk_pressure.as_ref().filter(|_| !is_pod(&start.spec)) {
            return Some((Code::DiskPressure, pressure.clone()));
        }
        self.missing_names(&start.resources).map(|missing| {
            (
                Code::DeviceGone,
                format!("this node no longer has {missing}"),
            )
        })
    }

    pub(super) fn kill(&mut self, kill: KillTask, now: Timestamp, actions: &mut Vec<Action>) {
        let Some(task) = self.tasks.get_mut(&kill.key) else {
            self.kill_unknown(kill, now, actions);
            return;
        };
        if let Some(again) = &mut task.again {
            again.kill = Some(kill);
            return;
        }
        if task.phase.is_terminal() || task.discarded {
            return;
        }
        let grace = kill.grace.unwrap_or_else(|| task.spec_grace());
        // The pod outlives its framework, so there is nothing to wait for.
        if kill.reason == Code::KilledByTeardown && is_pod(&task.start.spec) {
            task.kill = Some(Kill {
                grace,
                reason: kill.reason,
            });
            return self.ended(
                &kill.key,
                &RunEnd::bare(super::Ending::Unknown),
                now,
                actions,
            );
        }
        // A later stop may shorten the grace, never lengthen it.
        let already = task.kill.map(|kill| kill.grace);
        if already.is_some_and(|already| already <= grace) {
            return;
        }
        let reason = task.kill.map_or(kill.reason, |kill| kill.reason);
        task.kill = Some(Kill { grace, reason });
        let waiting = task.waiting;
        let key = kill.key;
        actions.push(Action::Record(Record::Kill {
            key: key.clone(),
            grace,
            reason,
            discard: false,
        }));
        if waiting {
            let end = RunEnd::bare(super::Ending::NeverStarted);
            self.ended(&key, &end, now, actions);
            return;
        }
        if already.is_none() {
            self.advance_phase(&key, StatusDraft::plain(TaskPhase::Finishing, now), actions);
        }
        actions.push(Action::Stop { key, grace });
    }

    /// Handles a kill that arrived before its start. The final status is kept until the masters
    /// acknowledge it, so that a late start finds the run already over.
    fn kill_unknown(&mut self, kill: KillTask, now: Timestamp, actions: &mut Vec<Action>) {
        let mut task = Task::new(StartTask::bare(kill.key.clone()), now);
        task.released = true;
        actions.push(Action::Record(Record::Run {
            start: Box::new(task.start.clone()),
            phase: task.phase,
            next_sequence: 1,
        }));
        self.tasks.insert(kill.key.clone(), task);
        let mut draft = StatusDraft::plain(TaskPhase::Killed, now);
        draft.reason = Some(kill.reason);
        draft.message = "killed before it started".to_owned();
        self.advance_phase(&kill.key, draft, actions);
    }

    /// Reports the end of a dropped run again. Like an early kill, it blocks a start of the run.
    pub(super) fn recall(
        &mut self,
        key: &RunKey,
        sequence: u64,
        status: Option<Status>,
        now: Timestamp,
        actions: &mut Vec<Action>,
    ) {
        let next_sequence = sequence.saturating_add(1);
        let status = status.unwrap_or_else(|| Status {
            run: key.run.clone(),
            sequence: 0,
            phase: TaskPhase::Lost,
            reason: Some(Code::NotOnNode),
            message: "its agent has no record of it".to_owned(),
            source: StatusSource::Agent,
            at: now,
            exit: None,
            usage: None,
            coalesced: false,
            resized: 0,
            details: Default::default(),
        });
        let mut task = Task::new(StartTask::bare(key.clone()), now);
        (task.phase, task.released) = (status.phase, true);
        task.updates = Updates::restored(next_sequence, Vec::new());
        let status = task.updates.number(status);
        actions.push(Action::Send(vec![(key.framework, status)]));
        // It needs no checkpoint, because the next welcome would recall it again.
        self.tasks.entry(key.clone()).or_insert(task);
    }

    pub(super) fn discard(&mut self, key: &RunKey, now: Timestamp, actions: &mut Vec<Action>) {
        let Some(task) = self.tasks.get_mut(key) else {
            return;
        };
        if task.discarded {
            task.again = None;
            return;
        }
        task.discarded = true;
        if task.phase.is_terminal() || task.waiting {
            self.drop_task(key, actions);
            return;
        }
        // Nothing will stop the pod.
        if is_pod(&task.start.spec) {
            return self.ended(key, &RunEnd::bare(super::Ending::Unknown), now, actions);
        }
        let grace = task.spec_grace();
        actions.push(Action::Record(Record::Kill {
            key: key.clone(),
            grace,
            reason: Code::KilledByOperator,
            discard: true,
        }));
        actions.push(Action::Stop {
            key: key.clone(),
            grace,
        });
        tracing::debug!(run = %key, at = now.0, "discarding a run that the master does not know");
    }

    pub(super) fn forget(
        &mut self,
        key: &RunKey,
        sequence: u64,
        now: Timestamp,
        actions: &mut Vec<Action>,
    ) {
        let Some(task) = self.tasks.get_mut(key) else {
            return;
        };
        let again = task.updates.confirm(sequence);
        let settled = task.phase.is_terminal() && task.updates.is_settled();
        if settled {
            self.drop_task(key, actions);
            return;
        }
        actions.push(Action::Record(Record::Confirmed {
            key: key.clone(),
            sequence,
        }));
        let Some(status) = again else { return };
        tracing::info!(
            run = %key,
            sequence,
            at = now.0,
            "resending a status with a sequence number above the one the master acknowledged"
        );
        actions.push(Action::Record(Record::Update {
            framework: key.framework,
            status: Box::new(status.clone()),
        }));
        actions.push(Action::Send(vec![(key.framework, status)]));
    }

    /// Reports that a held run is prepared. The leader opens its gate when enough of its gang are.
    pub(super) fn prepared(&mut self, key: &RunKey, now: Timestamp, actions: &mut Vec<Action>) {
        let Some(task) = self.tasks.get(key) else {
            return;
        };
        if task.start.held && !task.discarded {
            // After a restart it may be prepared again with its gate already open.
            if task.opened {
                actions.push(Action::Open(key.clone()));
            }
            let mut draft = StatusDraft::plain(TaskPhase::Starting, now);
            "prepared; waiting for the rest of its gang".clone_into(&mut draft.message);
            self.advance_phase(key, draft, actions);
        }
    }

    pub(super) fn open(&mut self, key: RunKey, actions: &mut Vec<Action>) {
        let task = self.tasks.get_mut(&key);
        let held = |task: &&mut Task| task.start.held && task.phase == TaskPhase::Starting;
        let Some(task) = task.filter(held) else {
            return;
        };
        task.opened = true;
        if !task.waiting {
            actions.push(Action::Open(key));
        }
    }

    pub(super) fn started(
        &mut self,
        key: &RunKey,
        at: Timestamp,
        now: Timestamp,
        actions: &mut Vec<Action>,
    ) {
        let Some(task) = self.tasks.get(key) else {
            return;
        };
        if task.phase.may_become(TaskPhase::Running) && !task.discarded {
            let at = if at.0 == 0 { now } else { at };
            let fault = task.health.fault().map(|_| task.running_status("", now));
            self.advance_phase(key, StatusDraft::plain(TaskPhase::Running, at), actions);
            if let Some(fault) = fault {
                self.send_status(key, fault, actions);
            }
        }
    }

    pub(super) fn report_starting(
        &mut self,
        key: &RunKey,
        now: Timestamp,
        actions: &mut Vec<Action>,
    ) {
        let waits = self.tasks.get(key).is_some_and(|task| task.waiting);
        let mut draft = StatusDraft::plain(TaskPhase::Starting, now);
        if waits {
            "waiting for a stopping task to release its cores or devices"
                .clone_into(&mut draft.message);
        }
        self.advance_phase(key, draft, actions);
    }

    pub(super) fn stuck(
        &mut self,
        key: &RunKey,
        message: String,
        starting: bool,
        now: Timestamp,
        actions: &mut Vec<Action>,
    ) {
        let Some(task) = self.tasks.get_mut(key) else {
            return;
        };
        let mut draft = StatusDraft::plain(task.phase, now);
        if !starting {
            task.quarantined = Some(message.clone());
            draft.phase = TaskPhase::Finishing;
        }
        if !task.phase.is_terminal() && !task.discarded {
            (draft.reason, draft.message) = (Some(Code::TaskStuck), message);
            self.send_status(key, draft, actions);
        }
    }

    pub(super) fn ended(
        &mut self,
        key: &RunKey,
        end: &RunEnd,
        now: Timestamp,
        actions: &mut Vec<Action>,
    ) {
        let Some(task) = self.tasks.get_mut(key) else {
            return;
        };
        if task.phase.is_terminal() {
            return;
        }
        task.waiting = false;
        task.quarantined = None;
        if task.discarded {
            let again = task.again.take();
            self.drop_task(key, actions);
            self.retry_waiting(now, actions);
            if let Some(QueuedStart { start, kill }) = again.map(|again| *again) {
                self.start(start, now, actions);
                if let Some(kill) = kill {
                    self.kill(kill, now, actions);
                }
            }
            return;
        }
        let (mut end, mut killed) = (end.clone(), task.kill.map(|kill| kill.reason));
        // A task can die of the site's program, as when its memory cannot hold the state of its GPUs.
        if task.moves_devices() && killed.is_none() && end.ending != super::Ending::Code(0) {
            (end.stop_asked, killed) = (true, Some(Code::Evicted));
            end.note = "it ended while its GPUs were being released or restored".to_owned();
        }
        end.note = task.pause_failure.take().unwrap_or(end.note);
        let mut verdict = final_status(&end, killed, &task.start);
        task.start.pause.times.set(false, end.at.unwrap_or(now));
        verdict.details.suspension = task.suspensions();
        let lost = &task.health.lost_cores;
        let has_no_core = !lost.is_empty() && *lost == task.start.resources.cores;
        if has_no_core && verdict.reason == Some(Code::DeviceGone) {
            verdict.message = format!("exclusive CPU {lost} went offline, and no CPU is shared");
        }
        let draft = StatusDraft {
            phase: verdict.phase,
            reason: verdict.reason,
            message: verdict.message,
            exit: verdict.exit,
            usage: end.usage,
            details: verdict.details,
            at: end.at.unwrap_or(now),
            resized: 0,
        };
        self.advance_phase(key, draft, actions);
        // This iteration checkpoints the end, so the runtime's own record can go.
        actions.push(Action::Release(key.clone()));
        if let Some(task) = self.tasks.get_mut(key) {
            task.released = true;
        }
        self.retry_waiting(now, actions);
    }

    /// Sends a status if it advances the run's phase.
    fn advance_phase(&mut self, key: &RunKey, draft: StatusDraft, actions: &mut Vec<Action>) {
        let task = self.tasks.get(key);
        if task.is_some_and(|task| task.phase.may_become(draft.phase)) {
            self.send_status(key, draft, actions);
        }
    }

    /// Numbers a status, records it, sends it.
    pub(super) fn send_status(
        &mut self,
        key: &RunKey,
        draft: StatusDraft,
        actions: &mut Vec<Action>,
    ) {
        let Some(task) = self.tasks.get_mut(key) else {
            return;
        };
        task.phase = draft.phase;
        let status = task.updates.number(Status {
            run: key.run.clone(),
            sequence: 0,
            phase: draft.phase,
            reason: draft.reason,
            message: draft.message,
            source: StatusSource::Agent,
            at: draft.at,
            exit: draft.exit,
            usage: draft.usage,
            coalesced: false,
            resized: draft.resized,
            details: draft.details,
        });
        actions.push(Action::Record(Record::Update {
            framework: key.framework,
            status: Box::new(status.clone()),
        }));
        if self.linked {
            actions.push(Action::Send(vec![(key.framework, status)]));
        }
    }

    fn drop_task(&mut self, key: &RunKey, actions: &mut Vec<Action>) {
        if let Some(task) = self.tasks.remove(key) {
            actions.push(Action::Record(Record::Forget(key.clone())));
            if !task.released && !task.waiting {
                actions.push(Action::Release(key.clone()));
            }
        }
    }

    /// Starts the waiting runs whose cores and devices have become free.
    pub(super) fn retry_waiting(&mut self, now: Timestamp, actions: &mut Vec<Action>) {
        self.retry_resumes(actions);
        let waiting: Vec<RunKey> = self
            .tasks
            .iter()
            .filter(|(_, task)| task.waiting)
            .map(|(key, _)| key.clone())
            .collect();
        for key in waiting {
            let Some(task) = self.tasks.get(&key) else {
                continue;
            };
            if self.exclusive_holder(&task.start.resources).is_some() {
                continue;
            }
            if let Some(task) = self.tasks.get_mut(&key) {
                task.waiting = false;
                task.since = now;
                actions.push(Action::Prepare(Box::new(task.start.clone())));
            }
        }
    }

    /// Ends waiting runs whose `stop_if_silent` has expired. The runtime enforces it for the
    /// others, even while the agent is down.
    pub(super) fn end_silent(&mut self, silence: Span, now: Timestamp, actions: &mut Vec<Action>) {
        for task in self.tasks.values_mut() {
            // No status was sent for it, so the leader resends the start when the agent reconnects.
            task.again.take_if(|again| {
                let limit = again.start.spec.partition.stop_if_silent;
                limit.is_some_and(|limit| limit <= silence)
            });
        }
        let over = |task: &Task| {
            let limit = task.start.spec.partition.stop_if_silent;
            task.waiting && limit.is_some_and(|limit| limit <= silence)
        };
        let over: Vec<RunKey> = self
            .tasks
            .iter()
            .filter(|(_, task)| over(task))
            .map(|(key, _)| key.clone())
            .collect();
        for key in over {
            let mut end = RunEnd::bare(super::Ending::NeverStarted);
            end.out_of_contact = true;
            self.ended(&key, &end, now, actions);
        }
    }

    /// Ends the runs that have waited for cores or devices beyond their launch timeout.
    pub(super) fn expire_waiting(&mut self, now: Timestamp, actions: &mut Vec<Action>) {
        let late: Vec<RunKey> = self
            .tasks
            .iter()
            .filter(|(_, task)| {
                let limit = task.start.spec.launch_timeout.unwrap_or(LAUNCH_TIMEOUT);
                task.waiting && now.since(task.since) >= limit
            })
            .map(|(key, _)| key.clone())
            .collect();
        for key in late {
            let stage = "waiting for its cores or devices".to_owned();
            let end = RunEnd::bare(super::Ending::LaunchTimeout(stage));
            self.ended(&key, &end, now, actions);
        }
    }
}
