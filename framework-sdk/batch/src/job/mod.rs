//! A job: its spec, its elements, and the state and counts derived from them.
//!
//! The submodules hold a job's parts, and what every part of the queue works on: the [`table`] of all
//! jobs, their [`pending`] elements, and the [`outbox`] of effects.

pub(crate) mod attempts;
pub(crate) mod details;
pub(crate) mod element;
pub(crate) mod holds;
pub(crate) mod input;
pub(crate) mod outbox;
pub(crate) mod partitions;
pub(crate) mod payload;
pub(crate) mod pending;
pub(crate) mod prices;
pub(crate) mod retry;
pub(crate) mod table;

use std::borrow::Cow;
use std::collections::BTreeSet;
use std::ops::RangeInclusive;
use std::sync::Arc;

use mete_client::security::{CREDENTIALS_VARIABLE, RUN_VARIABLE};
use mete_jobs::array::Array;
use mete_jobs::dependency::Dependency;
use mete_proto::batch::v1 as wire;
use mete_proto::convert::write_status_details;
use mete_proto::types::v1 as types;
use mete_sdk::model::policy::Policy;
use mete_sdk::model::{RolePath, Span, Timestamp, Usage};
use mete_sdk::{Code, Exit, PreemptionCost, RunId, TaskId};

use self::attempts::Attempts;
use self::details::{Details, Kind};
use self::element::{Element, Elements, State};
use self::holds::Holds;
use self::input::Input;
use self::payload::SharedParts;
use crate::refused::Refused;

const MAX_FULL_NAME_BYTES: usize = 1024;

pub(crate) fn check_full_name(name: &str) -> Result<(), Refused> {
    if name.len() > MAX_FULL_NAME_BYTES || name.contains(char::is_control) {
        let detail =
            format!("a job name has at most {MAX_FULL_NAME_BYTES} bytes and no control characters");
        return Err(Refused::field("spec.full_name", detail));
    }
    Ok(())
}

/// A long queue consists mostly of these, and their spec alone takes 2 kB. So rare parts are boxed: above
/// 2,560 bytes, mimalloc would round each job up to 3,072.
#[derive(Clone, Debug)]
pub(crate) struct Job {
    /// Counts from 1; never used twice.
    pub number: u64,
    /// `name-number`.
    pub name: String,
    /// Without what is in `shared`; see [`Job::full_spec`].
    pub spec: wire::JobSpec,
    pub shared: SharedParts,
    /// `spec.role`, if it is valid.
    pub role: Option<RolePath>,
    pub ownership: Ownership,
    /// The current site policy.
    pub policy: Arc<Policy>,
    pub admitted: Admitted,
    /// The submit's idempotency key.
    pub key: String,
    pub submitted: Timestamp,
    /// When its first element was launched.
    pub started: Option<Timestamp>,
    /// When its last element ended.
    pub ended: Option<Timestamp>,
    /// The array index of each element, ascending. An element's *position* is its offset here.
    pub indices: Vec<u32>,
    /// In the order of the indices.
    pub elements: Elements,
    /// Elements that may run at a time; 0 = all.
    pub throttle: u32,
    /// Which ended elements still have their details.
    pub details: Box<Details>,
    pub depends: Dependency,
    /// Why no element may be launched at present.
    pub blocked: Option<Box<Blocked>>,
    pub attempts: Attempts,
    pub holds: Holds,
    /// The prices of its attempts, oldest first.
    pub prices: Vec<wire::PriceRecord>,
    /// The mail events that have been sent, of those that the job gets only once.
    pub mailed: Vec<i32>,
    /// Set in the result of [`Job::components`].
    pub component: Option<u32>,
    /// For a session job, the input of each task.
    pub input: Input,
    /// For a session job, the size of each stored record of answers.
    pub answers: Vec<u32>,
    /// The total size of its answers, including those not stored yet.
    pub answered: usize,
    /// It has come from the history database, so it lacks its environment and script.
    pub is_recalled: bool,
    /// The size of its record and input when it was added.
    pub stored_bytes: u64,
    /// It counts against the limits on unfinished jobs.
    pub is_charged: bool,
    pub wait: Wait,
    counts: Counts,
}

/// How a job waits for a claim. It is not stored.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Wait {
    /// Since when it could start.
    pub since: Option<Timestamp>,
    /// A hold, a dependency or the like has kept it from starting.
    pub was_blocked: bool,
    /// It has no claim, because too many jobs are ahead of it.
    pub is_backlog: bool,
    /// No node could run it when it last had a claim.
    pub is_infeasible: bool,
    /// How long it had waited when it got its claim.
    pub credit: Span,
    /// `since` as of then. Unlike `credit`, it keeps its meaning however long the call takes.
    pub claimed_since: Option<Timestamp>,
}

/// Which parts of a policy existed when a job was admitted. Without partitions or QOS, the job's
/// names for them were only recorded, and a later policy gives them no meaning.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Admitted {
    pub policy: bool,
    pub partitions: bool,
    pub qos: bool,
}

/// How far a job's `spec.user` is trusted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Ownership {
    /// The cluster is open, and tasks run as the agent's user.
    Open,
    /// The job was submitted before the cluster was secured. It starts nothing until confirmed.
    Claimed,
    /// Tasks run as that user.
    Verified,
}

/// Why a job may not launch elements.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Blocked {
    /// Such as `HELD`, `BEGIN_TIME`, `DEPENDENCY` or `POLICY`.
    pub code: Code,
    pub detail: String,
    /// The job's dependency can never be met.
    pub never_met: bool,
    /// The condition of its dependency that blocks it.
    pub unmet: Option<String>,
    /// The positions of the conditions that are not met yet.
    pub open: Vec<u32>,
    /// The positions of the conditions that can never be met.
    pub failed: Vec<u32>,
    /// An admin has blocked the job's owner.
    pub owner_blocked: bool,
}

impl Blocked {
    pub(crate) fn new(code: Code, detail: String) -> Self {
        Self {
            code,
            detail,
            never_met: false,
            unmet: None,
            open: Vec::new(),
            failed: Vec::new(),
            owner_blocked: false,
        }
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct BadSpec {
    pub field: &'static str,
    pub fault: String,
}

/// The number of elements in each state.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Counts {
    pub pending: u32,
    /// Launched and not ended, including those being cancelled.
    pub running: u32,
    pub completed: u32,
    /// Ended in any other way than completion or cancellation.
    pub failed: u32,
    pub cancelled: u32,
}

impl Counts {
    fn slot(&mut self, state: State) -> &mut u32 {
        match state {
            State::Pending => &mut self.pending,
            State::Running | State::Cancelling => &mut self.running,
            State::Completed => &mut self.completed,
            State::Failed
            | State::Timeout
            | State::NodeFail
            | State::OutOfMemory
            | State::Deadline
            | State::Evicted => &mut self.failed,
            State::Cancelled => &mut self.cancelled,
        }
    }
}

impl Job {
    /// Creates a job whose elements are all pending.
    ///
    /// # Errors
    /// The array or dependency spec is invalid.
    pub(crate) fn new(
        number: u64,
        spec: wire::JobSpec,
        key: String,
        submitted: Timestamp,
    ) -> Result<Self, BadSpec> {
        let array = if spec.array.is_empty() {
            Array {
                indices: vec![0],
                throttle: 0,
            }
        } else {
            let read: Result<Array, _> = spec.array.parse();
            read.map_err(|bad| BadSpec {
                field: "spec.array",
                fault: bad.to_string(),
            })?
        };
        let conditions = spec.conditions.as_ref();
        let depends = conditions.map_or("", |conditions| &conditions.dependency);
        let depends: Result<Dependency, _> = depends.parse();
        let depends = depends.map_err(|bad| BadSpec {
            field: "spec.conditions.dependency",
            fault: bad.to_string(),
        })?;
        let elements = Elements::new(array.indices.len());
        let throttle = if spec.throttle > 0 {
            spec.throttle
        } else {
            array.throttle
        };
        let mut job = Self {
            number,
            name: format!("{}-{number}", spec.name),
            role: RolePath::new(&spec.role).ok(),
            spec,
            shared: SharedParts::default(),
            ownership: Ownership::Open,
            policy: Arc::default(),
            admitted: Admitted::default(),
            key,
            submitted,
            started: None,
            ended: None,
            indices: array.indices,
            elements,
            throttle,
            details: Box::default(),
            depends,
            blocked: None,
            attempts: Attempts::default(),
            holds: Holds::default(),
            prices: Vec::new(),
            mailed: Vec::new(),
            component: None,
            input: Input::default(),
            answers: Vec::new(),
            answered: 0,
            is_recalled: false,
            stored_bytes: 0,
            is_charged: false,
            wait: Wait::default(),
            counts: Counts::default(),
        };
        job.recount();
        Ok(job)
    }

    /// Marks the owner as verified. Each task gets its own credentials from its agent.
    pub(crate) fn verify(&mut self) {
        self.ownership = Ownership::Verified;
        self.unset(CREDENTIALS_VARIABLE);
        self.unset(RUN_VARIABLE);
    }

    /// Removes a variable from its environment.
    pub(crate) fn unset(&mut self, name: &str) {
        self.spec.environment.remove(name);
        if !self.shared.payloads.is_empty() {
            self.shared.unset.push(name.to_owned());
        }
    }

    /// The spec with its whole environment and script.
    pub(crate) fn full_spec(&self) -> Cow<'_, wire::JobSpec> {
        self.shared.complete(&self.spec)
    }

    /// Its number, and the ids of its elements or components.
    pub(crate) fn ids(&self) -> RangeInclusive<u64> {
        let others = self.spec.components.len().saturating_sub(1) as u64;
        let last = self.id(self.elements.len().saturating_sub(1));
        self.number..=last.saturating_add(others)
    }

    /// Whether an element is held by itself, and not with its job.
    pub(crate) fn is_element_held(&self, at: usize) -> bool {
        (self.indices.get(at)).is_some_and(|it| self.holds.contains(*it))
    }

    /// The reason code and text of why it has no claim.
    fn waits(&self) -> (&str, &str) {
        match &self.blocked {
            Some(blocked) => (blocked.code.as_str(), &blocked.detail),
            None if self.wait.is_backlog && self.wait.is_infeasible && !self.is_over() => (
                Code::Infeasible.as_str(),
                "no node could run it when the masters last considered it; it is now beyond queue.depth",
            ),
            None if self.wait.is_backlog && !self.is_over() => (
                Code::Order.as_str(),
                "more jobs wait than queue.depth, and this one is behind others of the same user",
            ),
            None => ("", ""),
        }
    }

    /// Whether these changes would confirm the job's owner.
    pub(crate) fn is_confirmed_by(&self, changes: &wire::Changes) -> bool {
        self.ownership == Ownership::Claimed && changes.held == Some(false)
    }

    /// Recomputes the counts after the elements were read from the store.
    pub(crate) fn recount(&mut self) {
        self.counts = Counts::default();
        let (state, rest) = self.elements.rest();
        *self.counts.slot(state) = u32::try_from(rest.len()).unwrap_or(u32::MAX);
        for element in self.elements.touched() {
            let slot = self.counts.slot(element.state);
            *slot = slot.saturating_add(1);
        }
    }

    /// The name as the user gave it.
    pub(crate) fn full_name(&self) -> &str {
        match self.spec.full_name.as_str() {
            "" => &self.spec.name,
            full => full,
        }
    }

    /// Whether the job was submitted with an array spec.
    pub(crate) fn is_array(&self) -> bool {
        !self.spec.array.is_empty()
    }

    /// The minimum number of elements that must run together; 1 unless the job is a gang.
    pub(crate) fn min_size(&self) -> usize {
        let all = self.elements.len();
        match usize::try_from(self.spec.gang_min).unwrap_or(all) {
            _ if !self.spec.gang => 1,
            0 => all,
            min => min.min(all),
        }
    }

    /// Whether the job is a gang that may run with fewer than all its elements.
    pub(crate) fn is_elastic(&self) -> bool {
        self.spec.gang && self.min_size() < self.elements.len()
    }

    /// What preempting one of its elements costs.
    pub(crate) fn preemption_cost(&self) -> PreemptionCost {
        let is_final = self.spec.ends.as_ref().is_some_and(|it| it.no_requeue);
        let mut cost = PreemptionCost::default()
            .protected(is_final)
            .priority(self.spec.priority)
            .suspendable(self.is_suspendable())
            .checkpoint(mete_jobs::checkpoint::of(&self.spec));
        // A member's final end cancels its gang, even above the minimum that the masters know.
        cost.group = (is_final && self.is_elastic()).then(|| self.name.clone());
        cost
    }

    /// The number of elements in each state.
    pub(crate) fn counts(&self) -> Counts {
        self.counts
    }

    /// Whether all elements have ended.
    pub(crate) fn is_over(&self) -> bool {
        self.counts.pending == 0 && self.counts.running == 0
    }

    /// Moves an element to another state.
    pub(crate) fn set(&mut self, at: usize, state: State) {
        let Some(element) = self.elements.get_mut(at) else {
            return;
        };
        let old = std::mem::replace(&mut element.state, state);
        let slot = self.counts.slot(old);
        *slot = slot.saturating_sub(1);
        let slot = self.counts.slot(state);
        *slot = slot.saturating_add(1);
    }

    /// Ends the unfinished elements of a job that has lost its queue. It is then fit only for the
    /// history.
    pub(crate) fn write_off(&mut self, state: State, (code, why): (Code, &str), now: Timestamp) {
        let mut is_explained = false;
        for at in 0..self.elements.touched().len().max(1) {
            let Some(element) = self.elements.get_mut(at).filter(|it| !it.state.is_final()) else {
                continue;
            };
            let was_launched = std::mem::replace(&mut element.state, state) != State::Pending;
            element.current.take_if(|_| !was_launched);
            element.attempts = element.attempts.saturating_add(was_launched.into());
            if was_launched || !std::mem::replace(&mut is_explained, true) {
                let current = element.current.get_or_insert_default();
                (current.attempt, current.ended) = (element.attempts.into(), now);
                (current.reason, current.message) = (code.to_string(), why.to_owned());
                self.details
                    .push(Kind::of(state), u32::try_from(at).unwrap_or(u32::MAX), 0);
            }
        }
        if matches!(self.elements.rest(), (State::Pending, rest) if !rest.is_empty()) {
            self.elements.set_rest(state);
        }
        self.recount();
        (self.started, self.ended) = (self.started.or(Some(now)), Some(now));
    }

    /// The task id of an element.
    pub(crate) fn task(&self, at: usize) -> String {
        match self.indices.get(at) {
            Some(index) if self.is_array() => format!("{}/{index}", self.name),
            _ => self.name.clone(),
        }
    }

    /// The position of an index.
    pub(crate) fn position(&self, index: u32) -> Option<usize> {
        self.indices.binary_search(&index).ok()
    }

    /// How many elements the throttle allows to be launched.
    pub(crate) fn wanted(&self) -> u32 {
        if self.throttle == 0 {
            return self.counts.pending;
        }
        self.counts
            .pending
            .min(self.throttle.saturating_sub(self.counts.running))
    }

    /// The job's end time: the latest end of any element, or `last` if that is later. It may be
    /// long before the framework learned of it.
    pub(crate) fn over_since(&self, last: Timestamp) -> Timestamp {
        let ended = self
            .elements
            .distinct()
            .filter_map(|it| it.current.as_ref());
        let latest = ended.map(|current| current.ended).chain([last]).max();
        latest.max(self.started).unwrap_or(last)
    }

    /// The job's state, derived from its elements.
    pub(crate) fn state(&self) -> wire::JobState {
        let counts = self.counts;
        let is_open = self.spec.session.is_some() && !self.is_over();
        if counts.running > 0 || is_open {
            return wire::JobState::Running;
        }
        if counts.pending > 0 {
            return wire::JobState::Pending;
        }
        if let Some(launcher) = self.elements.get(0).filter(|_| self.spec.launcher) {
            return wire_state(launcher.state);
        }
        // A gang whose other members were cancelled because one failed counts as failed.
        let has_failed = self.spec.gang && counts.failed > 0;
        if counts.cancelled > 0 && !has_failed && !self.cancelled_only_unneeded() {
            return wire::JobState::Cancelled;
        }
        let has = |state| {
            self.elements
                .distinct()
                .any(|element| element.state == state)
        };
        if counts.failed == 0 {
            wire::JobState::Completed
        } else if has(State::Failed) {
            wire::JobState::Failed
        } else if has(State::Timeout) {
            wire::JobState::Timeout
        } else if has(State::OutOfMemory) {
            wire::JobState::OutOfMemory
        } else if has(State::Deadline) {
            wire::JobState::Deadline
        } else if has(State::Evicted) {
            wire::JobState::Evicted
        } else {
            wire::JobState::NodeFail
        }
    }

    /// Whether the cancelled elements are only executors or elastic gang members that were not
    /// needed.
    fn cancelled_only_unneeded(&self) -> bool {
        let cancelled = |element: &&Element| element.state == State::Cancelled;
        let mut cancelled = self.elements.distinct().filter(cancelled);
        let never_counted = |element: &Element| element.attempts == element.requeues;
        let is_drained = self.spec.session.is_some_and(|it| it.closing);
        (self.is_elastic() || is_drained)
            && self.counts.completed > 0
            && cancelled.all(never_counted)
    }

    /// The highest exit code, and a signal if any element ended by one.
    pub(crate) fn exits(&self) -> (u32, u32) {
        let mut worst = (0, 0);
        if self.counts.failed == 0 && self.counts.cancelled == 0 {
            return worst;
        }
        for element in self
            .elements
            .touched()
            .iter()
            .filter(|element| element.state.is_final())
            // Gang members that were killed because of another do not count.
            .filter(|element| !self.spec.gang || element.state != State::Cancelled)
            // Nor do exit codes that the user declared a success.
            .filter(|element| element.state != State::Completed)
        {
            match element.exit {
                Some(Exit::Code(code)) => worst.0 = worst.0.max(u32::from(code)),
                Some(Exit::Signal(signal)) => worst.1 = worst.1.max(u32::from(signal)),
                None => {}
            }
        }
        worst
    }

    /// The job's summary.
    pub(crate) fn row(&self) -> wire::JobRow {
        let (exit_code, exit_signal) = self.exits();
        let touched = self.elements.touched();
        let reason = (touched.iter().filter_map(Element::unreachable))
            .chain(touched.iter().filter_map(|it| it.current.as_deref()))
            .map(|current| current.reason.as_str())
            .find(|reason| !reason.is_empty());
        let ms = |at: Option<Timestamp>| at.map_or(0, |at| at.0);
        // A session has elements for all executors that it may ever start.
        let unused = if self.spec.session.is_some() {
            self.counts.pending
        } else {
            0
        };
        let needless = if self.spec.session.is_some() && self.counts.cancelled > 0 {
            let all = self.elements.iter().enumerate();
            let needless =
                all.filter(|(at, it)| it.state == State::Cancelled && !self.is_listed(*at));
            u32::try_from(needless.count()).unwrap_or(u32::MAX)
        } else {
            0
        };
        let elements = u32::try_from(self.elements.len()).unwrap_or(u32::MAX);
        let marks = || {
            let running = touched.iter().filter(|it| it.state == State::Running);
            running.filter_map(|it| it.current.as_deref()?.ownership.as_ref())
        };
        let marked = |is_owned| {
            let count = marks().filter(|it| it.is_owned() == is_owned).count();
            u32::try_from(count).unwrap_or(u32::MAX)
        };
        let mut owners = marks().filter_map(|it| it.owner.as_ref());
        let ancestor = owners.find(|it| it.as_str() != self.spec.role);
        let since = if elements == 1 {
            self.suspended_since_ms(0)
        } else {
            0
        };
        wire::JobRow {
            owned: marked(true),
            borrowed: marked(false),
            owned_by: ancestor.map(ToString::to_string).unwrap_or_default(),
            job: self.name.clone(),
            state: self.state().into(),
            user: self.spec.user.clone(),
            role: self.spec.role.clone(),
            submitted_ms: self.submitted.0,
            started_ms: ms(self.started),
            ended_ms: ms(self.ended),
            elements: elements.saturating_sub(unused).saturating_sub(needless),
            pending: self.counts.pending.saturating_sub(unused),
            running: self.counts.running,
            completed: self.counts.completed,
            failed: self.counts.failed,
            cancelled: self.counts.cancelled.saturating_sub(needless),
            exit_code,
            exit_signal,
            reason: reason.unwrap_or_default().to_owned(),
            command: self.shown_command(),
            array: self.is_array(),
            throttle: self.throttle,
            is_session: self.spec.session.is_some(),
            in_session: self.spec.in_session.clone(),
            waits: self.waits().0.to_owned(),
            waits_detail: self.waits().1.to_owned(),
            dependency_never_met: Some(self.blocked.as_ref().is_some_and(|it| it.never_met)),
            unmet_dependency: Some(
                self.blocked
                    .as_ref()
                    .and_then(|it| it.unmet.clone())
                    .unwrap_or_default(),
            ),
            open_dependencies: self
                .blocked
                .as_ref()
                .map_or_else(Vec::new, |it| it.open.clone()),
            failed_dependencies: self
                .blocked
                .as_ref()
                .map_or_else(Vec::new, |it| it.failed.clone()),
            owner_blocked: self.blocked.as_ref().is_some_and(|it| it.owner_blocked),
            partition: self.spec.partition.clone(),
            qos: self.spec.qos.clone(),
            held_by_operator: self.spec.decisions.is_some_and(|it| it.held),
            suspended: self.suspended_count(),
            suspended_since_ms: since,
            suspended_ms: if elements == 1 {
                self.suspended_ms(0, Timestamp(since))
            } else {
                0
            },
            avoids: if self.attempts.avoided.is_empty() {
                String::new()
            } else {
                self.attempts.avoids.to_string()
            },
            held_elements: self.holds.to_string(),
            losses: self.attempts.losses,
            lost_ms: self.attempts.lost_ms,
            redacted: false,
            time_limit_ms: self.time_limit_at(0),
            full_name: self.spec.full_name.clone(),
            ..wire::JobRow::default()
        }
    }

    /// The distinct nodes of the running elements, or those of an ended single job or gang.
    pub(crate) fn nodes(&self) -> Vec<String> {
        let shows_ended = self.is_over() && (!self.is_array() || self.spec.gang);
        let shown = if shows_ended {
            usize::MAX
        } else {
            self.counts.running as usize
        };
        let elements = self.elements.touched().iter().rev();
        let elements = elements
            .filter(|it| shows_ended || matches!(it.state, State::Running | State::Cancelling));
        let attempts = elements.take(shown).filter_map(|it| it.current.as_deref());
        let names = attempts.flat_map(|it| it.nodes.iter().map(|it| &it.node).chain([&it.node]));
        let names: BTreeSet<&String> = names.filter(|it| !it.is_empty()).collect();
        names.into_iter().cloned().collect()
    }

    /// The command to display, preceded by the image for a container.
    fn shown_command(&self) -> Vec<String> {
        let group = self.spec.containers.as_ref();
        let task = group.and_then(|group| group.containers.first());
        let image = task.map(|task| task.image.clone());
        image.into_iter().chain(self.spec.command.clone()).collect()
    }

    /// Whether an element is shown to users. A session hides the executors that it never started.
    pub(crate) fn is_listed(&self, at: usize) -> bool {
        let was_launched =
            |it: &Element| it.attempts > 0 || it.current.as_ref().is_some_and(|it| it.attempt > 0);
        self.spec.session.is_none() || self.elements.get(at).is_some_and(was_launched)
    }

    /// One element in protobuf form.
    pub(crate) fn element(&self, at: usize, framework: &str) -> Option<wire::Element> {
        let element = self.elements.get(at)?;
        let current = element.current.as_deref().cloned().unwrap_or_default();
        let state = wire_state(element.state);
        let launched = current.attempt > 0;
        let attempt = if launched {
            current.attempt
        } else {
            u32::from(element.attempts).max(1)
        };
        let known = launched || element.attempts > 0;
        let details_dropped = known && !launched && element.state.is_final();
        Some(wire::Element {
            index: self.indices.get(at).copied().unwrap_or(0),
            state: state.into(),
            attempt: if known { attempt } else { 0 },
            node: current.node,
            agent_id: current.agent,
            node_address: current.node_address,
            // While the element runs, `exit` belongs to the previous attempt.
            exit: element
                .exit
                .filter(|_| state != wire::JobState::Running)
                .map(wire_exit),
            reason: current.reason,
            message: current.message,
            details: write_status_details(&current.details),
            started_ms: current.started.0,
            ended_ms: current.ended.0,
            run: known.then(|| types::RunRef {
                framework_id: framework.to_owned(),
                run: Some(types::Run {
                    task: self.task(at),
                    attempt,
                }),
            }),
            usage: current.usage.map(wire_usage),
            details_dropped,
            partition: current.partition,
            nodes: self.allocated_nodes(at),
        })
    }

    /// Whether its elements are tasks that run in a session's executors.
    pub(crate) fn is_in_session(&self) -> bool {
        !self.spec.in_session.is_empty()
    }

    /// Whether this is the private session of a `--reuse` array.
    pub(crate) fn spawns(&self) -> bool {
        self.spec.session.is_some_and(|it| it.spawns)
    }

    /// The run of an element's current or next attempt.
    pub(crate) fn run(&self, at: usize) -> Option<RunId> {
        run_id(&self.task(at), self.elements.get(at)?.attempt())
    }

    /// The positions of the elements in `state`.
    pub(crate) fn positions(&self, state: State) -> Vec<usize> {
        let elements = self.elements.iter().enumerate();
        elements
            .filter_map(|(at, it)| (it.state == state).then_some(at))
            .collect()
    }

    /// The runs of the elements in state `Running`.
    pub(crate) fn running(&self) -> impl Iterator<Item = RunId> {
        let positions = self.positions(State::Running).into_iter();
        positions.filter_map(|at| self.run(at))
    }

    /// Whether the job keeps waiting for a dependency that can never be met.
    pub(crate) fn keeps_unmet(&self) -> bool {
        self.spec
            .conditions
            .as_ref()
            .is_some_and(|it| it.keep_unmet)
    }
}

/// The user-visible form of a state.
pub(crate) fn wire_state(state: State) -> wire::JobState {
    match state {
        State::Pending => wire::JobState::Pending,
        State::Running | State::Cancelling => wire::JobState::Running,
        State::Completed => wire::JobState::Completed,
        State::Failed => wire::JobState::Failed,
        State::Timeout => wire::JobState::Timeout,
        State::Cancelled => wire::JobState::Cancelled,
        State::NodeFail => wire::JobState::NodeFail,
        State::OutOfMemory => wire::JobState::OutOfMemory,
        State::Deadline => wire::JobState::Deadline,
        State::Evicted => wire::JobState::Evicted,
    }
}

pub(crate) fn wire_exit(exit: Exit) -> types::Exit {
    let how = match exit {
        Exit::Code(code) => types::exit::How::Code(code.into()),
        Exit::Signal(signal) => types::exit::How::Signal(signal.into()),
    };
    types::Exit { how: Some(how) }
}

pub(crate) fn wire_usage(usage: Usage) -> types::Usage {
    types::Usage {
        cpu_ms: usage.cpu_ms,
        memory_peak_bytes: usage.memory_peak.0,
        wall_ms: usage.wall_ms,
    }
}

/// Builds a run id; `None` if the task id is invalid.
pub(crate) fn run_id(task: &str, attempt: u32) -> Option<RunId> {
    Some(RunId::new(TaskId::new(task).ok()?, attempt))
}
