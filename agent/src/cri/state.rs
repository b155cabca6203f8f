//! The state of one run: its spec, its progress and its containers' states.
//!
//! Progress and states are recorded together, so that a restarted agent continues from them. States
//! are also published to watchers.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::{Arc, LazyLock};
use std::time::{Duration, SystemTime};

use mete_model::container::{Action, GroupEnd};
use mete_model::{Container, ContainerGroup, GroupSize};
use mete_proto::convert::{At, Faults, read_group, write_group_size};
use mete_proto::internal::v1::{ContainerBegun, ContainerProgress, ContainerRun, ContainerStep};
use mete_proto::node::v1::GroupState;
use mete_proto::types::v1::{ContainerPhase, ContainerState};
use prost::Message;
use rustix::process::Signal;

use super::actions::Target;
use super::api::ContainerStatus;
use super::context::RunContext;
use super::processes::{HeldProcess, Processes};
use super::record::{end_to_wire, pod_cgroup, shares_processes};
use super::status_cache::last_state;
use super::watchdog;
use crate::cgroup::{MemoryMeter, MemoryPeak};
use crate::runtime::logs::{Begin, CONTAINERS, LogReader};
use crate::runtime::records::now_ms;
use crate::runtime::{Ended, notices};

/// The runtime's reason for an out-of-memory kill.
pub(super) const OOM_KILLED: &str = "OOMKilled";
/// The runtime's reason for an exit that it did not observe.
pub(super) const EXIT_UNSEEN: &str = "Unknown";
/// containerd's exit code for such an exit. It does not always come with that reason.
const PLACEHOLDER_EXIT_CODE: i32 = 255;
/// The runtime's reason for a container that failed to start.
pub(super) const NOT_STARTED: &str = "StartError";
/// How much of the log stands in for a missing termination message.
const LAST_LINES: usize = 80;
const LAST_BYTES: usize = 2048;
/// The kubelet's exit code for an exit that was not observed.
const UNKNOWN_EXIT_CODE: i32 = 137;

pub(super) fn milliseconds(nanoseconds: i64) -> u64 {
    u64::try_from(nanoseconds / 1_000_000).unwrap_or(0)
}

fn waiting(name: &str, reason: &str) -> ContainerState {
    ContainerState {
        name: name.to_owned(),
        phase: ContainerPhase::Waiting.into(),
        reason: reason.to_owned(),
        ..ContainerState::default()
    }
}

/// The previous attempt, for the state that replaces `state`.
fn before(state: &mut ContainerState) -> Option<Box<ContainerState>> {
    let before = state.before.take();
    if state.phase() == ContainerPhase::Ended {
        Some(Box::new(state.clone()))
    } else {
        before
    }
}

/// A run's spec, its recorded progress, and the states of its containers.
pub(super) struct RunState {
    cx: Arc<RunContext>,
    spec: ContainerRun,
    /// The parsed group of `spec`.
    group: ContainerGroup,
    progress: ContainerProgress,
    states: BTreeMap<String, ContainerState>,
    /// Each running container's main process, which may exit while the runtime is unavailable.
    held: BTreeMap<String, HeldProcess>,
    awaits_supplies: bool,
    resize_fault: String,
    pub(super) memory: MemoryMeter,
}

/// The spec.
impl RunState {
    pub(super) fn new(
        cx: Arc<RunContext>,
        spec: ContainerRun,
        progress: ContainerProgress,
    ) -> Self {
        // It was validated before it was recorded. Records of older releases have no group.
        let group = group_of(&spec).unwrap_or_default();
        let states = progress
            .states
            .iter()
            .map(|it| (it.name.clone(), it.clone()));
        let mut memory = MemoryMeter::new(pod_cgroup(&spec).1.memory_bytes);
        memory.peak = MemoryPeak::resume(progress.max_held_bytes, progress.max_cache_bytes);
        Self {
            memory,
            states: states.collect(),
            held: BTreeMap::new(),
            awaits_supplies: group.awaits_supplies,
            resize_fault: String::new(),
            cx,
            spec,
            group,
            progress,
        }
    }

    pub(super) fn spec(&self) -> &ContainerRun {
        &self.spec
    }

    /// The init containers, then the main containers.
    pub(super) fn steps(&self) -> impl Iterator<Item = &ContainerStep> {
        self.spec.init.iter().chain(&self.spec.containers)
    }

    pub(super) fn group(&self) -> &ContainerGroup {
        &self.group
    }

    /// Reloads the spec from its record, and returns the containers whose image changed.
    pub(super) async fn reload(&mut self) -> Vec<String> {
        let (record, mut changed) = (self.cx.record.clone(), Vec::new());
        let Some(Ok(spec)) = self.cx.shared.blocking(move || record.spec()).await else {
            return changed;
        };
        if let Some(group) = group_of(&spec) {
            let now = spec.init.iter().chain(&spec.containers);
            let steps = self.steps().zip(now);
            let steps = steps.filter(|(before, now)| before.image != now.image);
            changed.extend(steps.map(|(_, now)| now.name.clone()));
            (self.group, self.spec) = (group, spec);
            self.publish_deadline().await;
        }
        self.publish();
        changed
    }

    pub(super) fn is_ephemeral(&self, name: &str) -> bool {
        self.spec.guests.iter().any(|step| step.name == name)
    }

    /// The container's spec.
    pub(super) fn container(&self, name: &str) -> Container {
        let found = self.group.all().find(|container| container.name == name);
        found.cloned().unwrap_or_default()
    }

    /// Whether the run is a pod: a container that fails to start is retried and ends nothing.
    pub(super) fn is_pod(&self) -> bool {
        self.group.end == GroupEnd::All
    }

    /// The container that starts first. Its state shows what the whole group waits for.
    pub(super) fn first_container(&self) -> String {
        let first = self.steps().next();
        first.map(|step| step.name.clone()).unwrap_or_default()
    }

    /// Where a container's log is; that of the first is the task's.
    pub(super) fn log_directory(&self, container: &str) -> PathBuf {
        let directory = PathBuf::from(&self.spec.log_directory);
        let first = self.spec.containers.first().map(|first| &*first.name);
        if Some(container) == first {
            directory
        } else {
            directory.join(CONTAINERS).join(container)
        }
    }
}

/// The recorded progress.
impl RunState {
    pub(super) fn progress(&self) -> &ContainerProgress {
        &self.progress
    }

    /// The runtime's id of a container's latest attempt.
    pub(super) fn id_of(&self, name: &str) -> Option<String> {
        self.latest_attempt(name).map(|created| created.id.clone())
    }

    /// The latest attempt of a container, if one was created.
    pub(super) fn latest_attempt(&self, name: &str) -> Option<&ContainerBegun> {
        self.progress
            .begun
            .iter()
            .find(|created| created.name == name)
    }

    /// A container's preStop hook.
    pub(super) fn hook_before_stop(&self, id: &str) -> Option<Action> {
        let mut created = self.progress.begun.iter();
        let created = created.find(|created| created.id == id)?;
        self.container(&created.name).hooks.pre_stop
    }

    pub(super) fn target(&self, id: &str) -> Target {
        let address = self.progress.addresses.first().cloned();
        Target {
            client: self.cx.client.clone(),
            container: id.to_owned(),
            address: address.unwrap_or_else(|| "127.0.0.1".to_owned()),
        }
    }

    pub(super) fn processes_of(&self, container: &str) -> Processes {
        Processes::of(&self.cx.pod_cgroup, container, shares_processes(&self.spec))
    }

    /// Writes the progress record; returns whether that succeeded. The next save repairs a failure.
    pub(super) async fn save(&self) -> bool {
        let (record, mut progress) = (self.cx.record.clone(), self.progress.clone());
        progress.states = self.states.values().cloned().collect();
        let write = move || record.write_progress(&progress);
        match self.cx.shared.blocking(write).await {
            Some(Ok(())) => true,
            Some(Err(error)) => {
                tracing::warn!(run = %self.cx.name, %error, "cannot record the run's progress");
                false
            }
            None => false,
        }
    }

    /// Samples the run's memory. The peak is recorded, so it survives an agent restart.
    pub(super) async fn sample_memory(&mut self) {
        // A resize changes the limit.
        let limit = self.spec.held.as_ref().and_then(|it| it.memory_bytes);
        let mut memory = std::mem::replace(&mut self.memory, MemoryMeter::new(limit));
        memory.limit = limit;
        let begun = self.progress.begun.iter();
        let containers: Vec<_> = begun.map(|it| self.processes_of(&it.id)).collect();
        let cx = Arc::clone(&self.cx);
        let sample = move || {
            if memory.sample(&cx.shared.isolation, &cx.pod_cgroup.cgroup, Vec::new) {
                containers.iter().for_each(|it| it.signal(Signal::KILL));
            }
            memory
        };
        let Some(memory) = self.cx.shared.blocking(sample).await else {
            return;
        };
        let peak = (memory.peak.bytes(), memory.peak.mapped);
        self.memory = memory;
        if peak != (self.progress.max_held_bytes, self.progress.max_cache_bytes) {
            (self.progress.max_held_bytes, self.progress.max_cache_bytes) = peak;
            self.save().await;
        }
    }

    pub(super) async fn record_sandbox_attempt(&mut self, after: u32) -> bool {
        self.progress.sandbox = self.progress.sandbox.max(after).saturating_add(1);
        self.save().await
    }

    pub(super) async fn record_sandbox(&mut self, addresses: Vec<String>) {
        (self.progress.addresses, self.progress.sandbox_ms) = (addresses, now_ms());
        self.save().await;
    }

    /// Records that the start gate is open, which starts the time limit.
    pub(super) async fn record_open(&mut self, environment: BTreeMap<String, String>) {
        self.progress.opened_ms = watchdog::now(&self.spec);
        self.progress.environment = environment;
        self.save().await;
        self.publish_deadline().await;
    }

    /// Updates the task's deadline file.
    pub(super) async fn publish_deadline(&self) {
        let [limit, _] = watchdog::deadlines(&self.spec, &self.progress, None);
        let left = limit.map(|at| at.saturating_sub(watchdog::now(&self.spec)));
        let deadline = left.map(|left| SystemTime::now() + Duration::from_millis(left));
        let file = self.spec.deadline_file.clone();
        let write = move || notices::set_deadline(&file, deadline);
        if let Some(Err(error)) = self.cx.shared.blocking(write).await {
            tracing::debug!(run = %self.cx.name, %error, "cannot update the deadline file; will retry");
        }
    }

    pub(super) async fn record_container(&mut self, created: ContainerBegun) -> bool {
        self.progress.begun.retain(|old| old.name != created.name);
        self.progress.begun.push(created);
        self.save().await
    }

    /// Records the task's start time unless it has one, and returns it.
    pub(super) async fn record_started(&mut self) -> u64 {
        if self.progress.started_ms == 0 {
            self.progress.started_ms = now_ms();
            self.save().await;
        }
        self.progress.started_ms
    }

    pub(super) async fn record_end(&mut self, ended: &Ended) {
        self.progress.end = Some(end_to_wire(ended));
        self.save().await;
    }

    /// Marks a container's next exit as a requested restart, and returns its id.
    pub(super) fn mark_restart(&mut self, name: &str) -> Option<String> {
        let created = self.progress.begun.iter_mut().find(|it| it.name == name)?;
        created.begins_anew = true;
        Some(created.id.clone())
    }

    /// Marks the run as stopping since `now`, unless it already is.
    pub(super) fn mark_stop(&mut self, now: u64, force_at_ms: u64) {
        self.progress.force_at_ms = force_at_ms;
        if self.progress.stop_ms == 0 {
            self.progress.stop_ms = now;
        }
    }

    /// Marks the time limit as the cause of the stop, or else `stop_if_silent`.
    pub(super) fn mark_expired(&mut self, is_time_limit: bool) {
        self.progress.time_limit |= is_time_limit;
        self.progress.out_of_contact |= !is_time_limit;
    }
}

/// The published container states.
impl RunState {
    /// A container's state, which is "waiting" until something is known.
    pub(super) fn of(&self, name: &str) -> &ContainerState {
        static NEW: LazyLock<ContainerState> = LazyLock::new(|| waiting("", "ContainerCreating"));
        self.states.get(name).unwrap_or(&NEW)
    }

    pub(super) fn has_oom_kill(&self) -> bool {
        self.states.values().any(|state| state.reason == OOM_KILLED)
    }

    /// Opens a handle for a container's main process.
    pub(super) async fn hold_main(&mut self, name: &str, id: &str) {
        let processes = self.processes_of(id);
        let main = self.cx.shared.blocking(move || processes.main()).await;
        match main.flatten() {
            Some(main) => self.held.insert(name.to_owned(), main),
            None => self.held.remove(name),
        };
    }

    /// A container's exit code according to the kernel.
    pub(super) fn exit_code_of(&self, name: &str) -> Option<u8> {
        self.held.get(name).and_then(HeldProcess::exit_code)
    }

    /// Whether the runtime made up the exit code in `status`. containerd does so when it is asked
    /// to stop a container that it has lost, which is after [`Self::set_ended`] recorded the exit.
    pub(super) fn is_exit_unseen(&self, name: &str, status: &ContainerStatus) -> bool {
        let recorded = self.of(name);
        let is_recorded = recorded.phase() == ContainerPhase::Ended && recorded.id == status.id;
        status.reason == EXIT_UNSEEN || is_recorded && recorded.exit_code != status.exit_code
    }

    pub(super) fn set_started(&mut self, name: &str, is_ready: bool) {
        self.state(name).started = true;
        self.set_ready(name, is_ready);
    }

    pub(super) fn set_ready(&mut self, name: &str, is_ready: bool) {
        self.state(name).ready = is_ready;
    }

    pub(super) fn set_supplied(&mut self) {
        self.awaits_supplies = false;
    }

    pub(super) fn set_resize_fault(&mut self, fault: String) {
        self.resize_fault = fault;
    }

    fn state(&mut self, name: &str) -> &mut ContainerState {
        let new = || waiting(name, "ContainerCreating");
        self.states.entry(name.to_owned()).or_insert_with(new)
    }

    /// Whether this attempt is recorded as running or ended.
    pub(super) fn is_recorded(&self, name: &str, id: &str) -> bool {
        let state = self.of(name);
        let is_now = state.id == id && state.phase() != ContainerPhase::Waiting;
        is_now || state.before.as_ref().is_some_and(|before| before.id == id)
    }

    pub(super) async fn set_waiting(&mut self, name: &str, reason: &str, text: &str) {
        let state = self.state(name);
        *state = ContainerState {
            message: text.to_owned(),
            before: before(state),
            image_id: std::mem::take(&mut state.image_id),
            restarts: state.restarts,
            ..waiting(name, reason)
        };
        self.commit().await;
    }

    /// Clears the reason why a container waits, if it is this one.
    pub(super) async fn stop_waiting_for(&mut self, name: &str, reason: &str) {
        if self.states.get(name).is_some_and(|it| it.reason == reason) {
            self.set_waiting(name, "ContainerCreating", "").await;
        }
    }

    pub(super) async fn set_running(
        &mut self,
        container: &Container,
        created: &ContainerBegun,
        status: &ContainerStatus,
    ) {
        let state = self.state(&container.name);
        let before = before(state);
        let started = container.probes.startup.is_none();
        *state = ContainerState {
            name: container.name.clone(),
            phase: ContainerPhase::Running.into(),
            started_ms: milliseconds(status.started_at).max(1),
            id: created.id.clone(),
            image_id: status.image_ref.clone(),
            restarts: match before {
                Some(_) => state.restarts.saturating_add(1),
                None => 0,
            },
            started,
            ready: started && container.probes.readiness.is_none(),
            before,
            ..ContainerState::default()
        };
        self.commit().await;
    }

    /// Records an exit; returns the exit code and the run time.
    pub(super) async fn set_ended(
        &mut self,
        name: &str,
        status: &ContainerStatus,
        fault: Option<String>,
    ) -> (i32, Duration) {
        let seen = self.exit_code_of(name);
        let may_be_placeholder = status.exit_code == PLACEHOLDER_EXIT_CODE && seen.is_some();
        let is_seen = status.reason != EXIT_UNSEEN && status.finished_at > 0 && !may_be_placeholder;
        let code = match (is_seen, seen) {
            (true, _) => status.exit_code,
            (false, Some(code)) => code.into(),
            (false, None) => UNKNOWN_EXIT_CODE,
        };
        let reason = match code {
            _ if status.reason == OOM_KILLED => OOM_KILLED,
            _ if !is_seen && seen.is_none() => "ContainerStatusUnknown",
            _ if status.reason == "StartError" => "StartError",
            0 => "Completed",
            _ => "Error",
        };
        let mut message = self
            .termination_message(name, code, status.created_at)
            .await;
        if message.is_empty() {
            message = fault.unwrap_or_else(|| status.message.clone());
        }
        let started_ms = milliseconds(status.started_at);
        let ended_ms = match milliseconds(status.finished_at) {
            0 => now_ms(),
            ended => ended,
        };
        let state = self.state(name);
        let (image_id, restarts) = (std::mem::take(&mut state.image_id), state.restarts);
        *state = ContainerState {
            name: name.to_owned(),
            phase: ContainerPhase::Ended.into(),
            reason: reason.to_owned(),
            message,
            started_ms,
            ended_ms,
            exit_code: code,
            id: status.id.clone(),
            image_id: match status.image_ref.is_empty() {
                true => image_id,
                false => status.image_ref.clone(),
            },
            restarts,
            before: state.before.take(),
            ..ContainerState::default()
        };
        self.commit().await;
        let ran = if started_ms == 0 {
            0
        } else {
            ended_ms.saturating_sub(started_ms)
        };
        (code, Duration::from_millis(ran))
    }

    /// A container's termination message, from its file or from the end of its log.
    async fn termination_message(&self, name: &str, code: i32, created_ns: i64) -> String {
        let container = self.group.all().find(|container| container.name == name);
        let Some(policy) = container.map(|container| container.last_word.clone()) else {
            return String::new();
        };
        let (files, name) = (self.cx.files.clone(), name.to_owned());
        let log = self.log_directory(&name);
        let read = move || {
            let message = files.termination_message(&name);
            if !message.is_empty() || code == 0 || !policy.or_output {
                return message;
            }
            let end = Begin {
                tail: Some(LAST_LINES),
                since_ns: u64::try_from(created_ns).ok(),
            };
            let lines = LogReader::open(&log, end).and_then(|mut reader| reader.read());
            let mut text = Vec::new();
            for line in lines.unwrap_or_default() {
                text.extend(line.content);
                text.extend(line.whole.then_some(b'\n'));
            }
            let from = text.len().saturating_sub(LAST_BYTES);
            text.drain(..from);
            String::from_utf8_lossy(&text).into_owned()
        };
        self.cx.shared.blocking(read).await.unwrap_or_default()
    }

    fn group_state(&self) -> GroupState {
        let all = self.steps().chain(&self.spec.guests);
        let state = |name: &String| {
            let known = self.states.get(name).cloned();
            known.unwrap_or_else(|| waiting(name, "ContainerCreating"))
        };
        GroupState {
            run: None,
            health: self.cx.shared.drivers.health(self.cx.name.as_str()),
            addresses: self.progress.addresses.clone(),
            containers: all.map(|step| state(&step.name)).collect(),
            ready_ms: self.progress.sandbox_ms,
            awaits_supplies: self.awaits_supplies,
            takes_partial_supplies: !self.awaits_supplies,
            over: self.progress.end.is_some(),
            size: Some(write_group_size(&GroupSize::of(&self.group))),
            resize_fault: self.resize_fault.clone(),
        }
    }

    /// Records a change of the containers' states, and then publishes it. In this order, a restart
    /// of the agent takes back nothing that a watcher has seen.
    pub(super) async fn commit(&self) {
        self.save().await;
        self.publish();
    }

    /// Publishes the current state to watchers. After a change, use [`Self::commit`].
    pub(super) fn publish(&self) {
        let status_cache = &self.cx.shared.status_cache;
        status_cache.put(&self.cx.name, &self.cx.reference, self.group_state());
    }

    /// Publishes the final state and stores it beside the logs.
    pub(super) async fn publish_last(&self) {
        self.publish();
        let (path, state) = (
            last_state(self.spec.log_directory.as_ref()),
            self.group_state(),
        );
        let write = move || std::fs::write(path, state.encode_to_vec());
        if let Some(Err(error)) = self.cx.shared.blocking(write).await {
            tracing::warn!(run = %self.cx.name, %error, "cannot store the final container states");
        }
    }
}

fn group_of(spec: &ContainerRun) -> Option<ContainerGroup> {
    let wire = spec.group.clone().unwrap_or_default();
    read_group(wire, At::root("group"), &mut Faults::new())
}
