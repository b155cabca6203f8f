//! Tracks the state of a run's containers, records it, and publishes it to watchers.

use std::time::Duration;

use mete_model::{Container, GroupSize};
use mete_proto::convert::write_group_size;
use mete_proto::internal::v1::ContainerBegun;
use mete_proto::node::v1::GroupState;
use mete_proto::types::v1::{ContainerPhase, ContainerState};
use prost::Message;

use super::api::ContainerStatus;
use super::finish::{EXIT_UNSEEN, OOM_KILLED};
use super::processes::HeldProcess;
use super::run::Run;
use super::status_cache::last_state;
use crate::runtime::logs::{Begin, LogReader};
use crate::runtime::records::now_ms;

/// How much of the log stands in for a missing termination message.
const LAST_LINES: usize = 80;
const LAST_BYTES: usize = 2048;
/// The kubelet's exit code for an exit that was not observed.
const UNKNOWN_EXIT_CODE: i32 = 137;

fn milliseconds(nanoseconds: i64) -> u64 {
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

impl Run {
    /// The state of a container; it waits if nothing is known of it.
    pub(super) fn state(&mut self, name: &str) -> &mut ContainerState {
        let new = || waiting(name, "ContainerCreating");
        self.states.entry(name.to_owned()).or_insert_with(new)
    }

    /// Whether this attempt is recorded as running or ended.
    pub(super) fn is_recorded(&mut self, name: &str, id: &str) -> bool {
        let state = self.state(name);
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
        self.publish();
        self.save().await;
    }

    /// Clears the reason why a container waits, if it is this one.
    pub(super) async fn stop_waiting_for(&mut self, name: &str, reason: &str) {
        if self.states.get(name).is_some_and(|it| it.reason == reason) {
            self.set_waiting(name, "ContainerCreating", "").await;
        }
    }

    /// The container that starts first. Its state shows what the whole group waits for.
    pub(super) fn first_container(&self) -> String {
        let mut all = self.asked.init.iter().chain(&self.asked.containers);
        all.next().map(|step| step.name.clone()).unwrap_or_default()
    }

    pub(super) async fn set_running(
        &mut self,
        container: &Container,
        begun: &ContainerBegun,
        status: &ContainerStatus,
    ) {
        let state = self.state(&container.name);
        let before = before(state);
        let started = container.probes.startup.is_none();
        *state = ContainerState {
            name: container.name.clone(),
            phase: ContainerPhase::Running.into(),
            started_ms: milliseconds(status.started_at).max(1),
            id: begun.id.clone(),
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
        self.publish();
        self.save().await;
    }

    /// Records an exit; returns the exit code and the run time.
    pub(super) async fn set_ended(
        &mut self,
        name: &str,
        status: &ContainerStatus,
        fault: Option<String>,
    ) -> (i32, Duration) {
        let seen = self.held.get(name).and_then(HeldProcess::exit_code);
        let is_seen = status.reason != EXIT_UNSEEN && status.finished_at > 0;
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
        self.publish();
        self.save().await;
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
        let Some(word) = container.map(|container| container.last_word.clone()) else {
            return String::new();
        };
        let (files, name) = (self.files.clone(), name.to_owned());
        let log = self.log_directory(&name);
        let read = move || {
            let said = files.termination_message(&name);
            if !said.is_empty() || code == 0 || !word.or_output {
                return said;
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
        self.shared.blocking(read).await.unwrap_or_default()
    }

    fn group_state(&self) -> GroupState {
        let own = self.asked.init.iter().chain(&self.asked.containers);
        let all = own.chain(&self.asked.guests);
        let state = |name: &String| {
            let known = self.states.get(name).cloned();
            known.unwrap_or_else(|| waiting(name, "ContainerCreating"))
        };
        GroupState {
            run: None,
            health: self.shared.drivers.health(self.name.as_str()),
            addresses: self.progress.addresses.clone(),
            containers: all.map(|step| state(&step.name)).collect(),
            ready_ms: self.progress.sandbox_ms,
            awaits_supplies: self.awaits_supplies,
            takes_partial_supplies: !self.awaits_supplies,
            over: self.progress.end.is_some(),
            size: Some(write_group_size(&GroupSize::of(&self.group))),
            resize_fault: self
                .stalled
                .as_ref()
                .map(|it| it.why.clone())
                .unwrap_or_default(),
        }
    }

    /// Publishes the current state to watchers.
    pub(super) fn publish(&self) {
        let board = &self.shared.board;
        board.put(&self.name, &self.reference, self.group_state());
    }

    /// Publishes the final state and stores it beside the logs.
    pub(super) async fn publish_last(&self) {
        self.publish();
        let (path, state) = (
            last_state(self.asked.log_directory.as_ref()),
            self.group_state(),
        );
        let write = move || std::fs::write(path, state.encode_to_vec());
        if let Some(Err(error)) = self.shared.blocking(write).await {
            tracing::warn!(run = %self.name, %error, "cannot store the final container states");
        }
    }
}
