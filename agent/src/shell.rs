//! The host layer on Linux: implements [`Host`] with the checkpoint, the runtimes and devices.
//!
//! It carries out the core's actions and translates runtime events into core events. It also
//! watches free disk space, hardware changes and grants that cannot be enforced.

pub(crate) mod binding;
mod ending;
mod equipment;
mod groups;
mod hardware;
pub(crate) mod home;
pub(crate) mod inventory;
mod launch;
mod layout;
mod memory;
pub(crate) mod place;
mod runtimes;
mod start;
mod strangers;
mod sweep;

use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use mete_model::container::RUNTIME;
use mete_model::{Code, Span, Timestamp};
use mete_proto::node::v1::LogEnd;
use prost::Message;
use tokio::sync::watch;
use tokio::time::{Interval, MissedTickBehavior};

use crate::contact::BootTime;
use crate::core::{Event, KillTask, Record, ResizeTask, RunEnd, RunKey, StartTask};
use crate::cri::Answering;
use crate::device::Edits;
use crate::discover::cpu::format_list;
use crate::driver::Host;
use crate::isolate::Isolation;
use crate::records::to_entry;
use crate::runtime::contact::{self, ContactFile};
use crate::runtime::records::now_ms;
use crate::runtime::{Events, Resize, RunName, Runtime, RuntimeEvent, Stop};

pub use self::groups::remove_groups;
pub use self::inventory::{ReserveError, offered};
pub use self::launch::{log_directory, run_name, task_directory};
pub use self::start::{StartError, run};

use self::equipment::{Equipment, Word};
use self::hardware::Hardware;
use self::memory::{Memory, SharedMemory};
use self::runtimes::Runtimes;

/// Below this, and below a tenth of the disk, new launches are refused.
const LEAST_FREE: u64 = 64 << 20;

/// How often the disk is looked at.
const DISK_CHECK: Duration = Duration::from_secs(2);

/// The interval and number of checkpoint write retries on a full disk. Tasks keep running
/// meanwhile, and new requests wait.
const FULL_DISK_PAUSE: Duration = Duration::from_secs(1);
const FULL_DISK_TRIES: u32 = 300;

/// Name of the file in a task's directory that says how its run ended.
pub(crate) const END_FILE: &str = "end";

#[derive(Debug)]
struct NodeHost {
    memory: SharedMemory,
    /// Devices of runs.
    equipment: Equipment,
    runtime: Runtimes,
    /// The container runtime's name and version, once it has answered.
    answering: watch::Receiver<Option<Answering>>,
    events: Events,
    /// Events that did not come from the runtime.
    own_events: VecDeque<Event>,
    keys: BTreeMap<RunName, RunKey>,
    state_directory: PathBuf,
    disk_checks: Interval,
    pressed: bool,
    hardware: Hardware,
    isolation: Arc<Isolation>,
    /// The last [`Event::BindingsWidened`].
    widened: BTreeMap<RunKey, String>,
    /// The node's launch defaults.
    usual: launch::Usual,
    /// Tells the shims when a leader was last heard.
    contact: ContactFile,
}

impl NodeHost {
    fn new(
        equipment: Equipment,
        (runtimes, events): (Runtimes, Events),
        (hardware, isolation): (Hardware, Arc<Isolation>),
        (state_directory, usual): (PathBuf, launch::Usual),
        contact: ContactFile,
    ) -> Self {
        let mut disk_checks = tokio::time::interval(DISK_CHECK);
        disk_checks.set_missed_tick_behavior(MissedTickBehavior::Skip);
        Self {
            memory: equipment.memory(),
            equipment,
            answering: runtimes.containers.answering(),
            runtime: runtimes,
            events,
            own_events: VecDeque::new(),
            keys: BTreeMap::new(),
            state_directory,
            disk_checks,
            pressed: false,
            hardware,
            isolation,
            widened: BTreeMap::new(),
            usual,
            contact,
        }
    }

    fn know(&mut self, key: &RunKey) -> RunName {
        let name = run_name(key);
        self.keys.insert(name.clone(), key.clone());
        name
    }

    fn read_event(&mut self, event: &RuntimeEvent) -> Option<Event> {
        let key = self.keys.get(event.run())?.clone();
        match event {
            RuntimeEvent::Prepared { .. } => Some(Event::Prepared(key)),
            RuntimeEvent::Stopping { .. } => None,
            RuntimeEvent::Resized { number, .. } => Some(Event::Resized {
                key,
                number: *number,
            }),
            RuntimeEvent::Started { at_ms, .. } => Some(Event::Started {
                key,
                at: Timestamp(*at_ms),
            }),
            RuntimeEvent::Stuck {
                processes, total, ..
            } => Some(Event::Stuck {
                key,
                message: ending::stuck(processes, *total),
            }),
            RuntimeEvent::Ended { run, ended } => {
                let end = ending::run_end(ended);
                self.write_end(run, &end, ended.log_bytes_dropped);
                self.equipment.ended(key, end)
            }
        }
    }

    /// Writes how a run ended next to its logs, for readers that come after the run is forgotten.
    fn write_end(&self, run: &RunName, end: &RunEnd, dropped_bytes: u64) {
        let (reason, exit) = match &end.ending {
            crate::core::Ending::Code(code) => {
                (format!("exit {code}"), Some(mete_model::Exit::Code(*code)))
            }
            crate::core::Ending::Signal(signal) => {
                let exit = mete_model::Exit::Signal(*signal);
                (format!("signal {signal}"), Some(exit))
            }
            other @ (crate::core::Ending::ExecFailed(_)
            | crate::core::Ending::MemoryTooSmall(_)
            | crate::core::Ending::PrepareFailed(_)
            | crate::core::Ending::LaunchTimeout(_)
            | crate::core::Ending::NeverStarted
            | crate::core::Ending::Abandoned
            | crate::core::Ending::SupervisorLost
            | crate::core::Ending::Unknown
            | crate::core::Ending::Rebooted) => (other.to_string(), None),
        };
        let record = LogEnd {
            reason,
            phase: 0,
            exit: exit.map(mete_proto::convert::write_exit),
            incomplete: match dropped_bytes {
                0 => String::new(),
                bytes => format!("{bytes} bytes were dropped because the node's disk was full"),
            },
            log_bytes: crate::runtime::logs::size(&log_directory(&self.state_directory, run)),
        };
        let path = task_directory(&self.state_directory, run).join(END_FILE);
        if let Err(error) = std::fs::write(&path, record.encode_to_vec()) {
            tracing::debug!(path = %path.display(), %error, "cannot write a task's end file");
        }
    }

    fn launch(&mut self, start: StartTask, edits: Edits) {
        match launch::launch(&self.state_directory, &start, &self.usual, edits) {
            Ok(launch) => {
                // Remove the end file of an earlier run with this name.
                let end = task_directory(&self.state_directory, &launch.run).join(END_FILE);
                let _none = std::fs::remove_file(end);
                self.runtime.prepare(launch);
            }
            Err(why) => {
                let end = RunEnd::bare(crate::core::Ending::ExecFailed(why));
                self.write_end(&run_name(&start.key), &end, 0);
                let ended = self.equipment.ended(start.key, end);
                self.own_events.extend(ended);
            }
        }
    }

    /// Handles an event from device allocation.
    fn read_word(&mut self, word: Word) {
        match word {
            Word::Equipped(start, Ok(edits)) => self.launch(*start, edits),
            Word::Equipped(start, Err(ending)) => {
                let ended = self.equipment.ended(start.key, RunEnd::bare(ending));
                self.own_events.extend(ended);
            }
            Word::Happened(event) => self.own_events.push_back(event),
            Word::Listed(devices) => {
                self.hardware.equip(devices);
                self.own_events.extend(self.equipment.failed());
            }
        }
    }

    /// Labels the node once its container runtime is usable.
    fn label_containers(&mut self) {
        let Some(answering) = self.answering.borrow_and_update().clone() else {
            return;
        };
        let Answering {
            name,
            version,
            unfit,
        } = answering;
        match unfit {
            None => {
                tracing::info!(name, version, "connected to the container runtime");
                self.hardware.label(RUNTIME, name);
                self.hardware.suggest("arch", std::env::consts::ARCH);
            }
            Some(why) => tracing::warn!(name, version, why, "this node cannot run containers"),
        }
    }

    /// Ends the runs that have no CPU left, and reports changes of NUMA bindings.
    fn check_isolation(&mut self) {
        let faults = self.isolation.faults();
        let key_of = |leaf: &str| {
            let run = RunName::parse(leaf.split('/').next()?)?;
            self.keys.get(&run).cloned()
        };
        for key in faults.without_cpu.iter().filter_map(|leaf| key_of(leaf)) {
            // No grace period: it would spend it on the cores of other tasks.
            self.own_events.push_back(Event::Kill(KillTask {
                key,
                grace: Some(Span(0)),
                reason: Code::DeviceGone,
            }));
        }
        let widened = faults.widened.iter();
        let widened = widened.filter_map(|(leaf, nodes)| Some((key_of(leaf)?, format_list(nodes))));
        let widened: BTreeMap<RunKey, String> = widened.collect();
        if widened != self.widened {
            self.widened.clone_from(&widened);
            self.own_events.push_back(Event::BindingsWidened(widened));
        }
    }

    fn look_at_disk(&mut self) -> Option<Event> {
        let disk = match crate::discover::disk::read(&self.state_directory) {
            Ok(disk) => disk,
            Err(error) => {
                tracing::warn!(%error, "cannot read the free disk space");
                return None;
            }
        };
        let least = LEAST_FREE.min(disk.total_bytes / 10);
        let pressed = disk.available_bytes < least;
        if pressed == self.pressed {
            return None;
        }
        self.pressed = pressed;
        let why = format!(
            "only {} is free on the disk of {}, and {} is needed; free some space",
            mete_model::Bytes(disk.available_bytes),
            self.state_directory.display(),
            mete_model::Bytes(least)
        );
        Some(Event::DiskPressure(pressed.then_some(why)))
    }
}

impl Host for NodeHost {
    async fn record(&mut self, records: Vec<Record>) -> io::Result<()> {
        let stored: Vec<_> = records
            .iter()
            .map(|record| to_entry(record).to_record())
            .collect();
        let mut written = self.memory.with(move |memory| memory.keep(&stored)).await?;
        let mut waited = 0;
        while let Err(error) = &written
            && error.kind() == io::ErrorKind::StorageFull
            && waited < FULL_DISK_TRIES
        {
            if waited == 0 {
                let at = self.state_directory.display();
                tracing::warn!(%error, "the disk of {at} is full; retrying the checkpoint write");
            }
            waited += 1;
            tokio::time::sleep(FULL_DISK_PAUSE).await;
            written = self.memory.with(Memory::keep_again).await?;
        }
        written
    }

    fn prepare(&mut self, start: StartTask) {
        self.know(&start.key);
        if let Some(start) = self.equipment.equip(start) {
            self.launch(start, Edits::default());
        }
    }

    fn open(&mut self, key: &RunKey) {
        let run = self.know(key);
        self.runtime.start(&run, BTreeMap::new());
    }

    fn stop(&mut self, key: &RunKey, grace: Span) {
        if self.equipment.give_up(key) {
            let end = RunEnd::bare(crate::core::Ending::NeverStarted);
            let key = key.clone();
            self.own_events.push_back(Event::Ended { key, end });
            return;
        }
        let run = self.know(key);
        self.runtime.stop(
            &run,
            Stop {
                grace_ms: grace.0,
                signal: 0,
            },
        );
    }

    fn resize(&mut self, resize: ResizeTask, start: &StartTask) {
        match launch::launch(&self.state_directory, start, &self.usual, Edits::default()) {
            Ok(launch) => self.runtime.containers.resize(Resize {
                number: resize.number,
                restart: resize.size.restart,
                launch,
            }),
            Err(why) => tracing::warn!(run = %start.key, why, "cannot resize a run"),
        }
    }

    fn adopt(&mut self, key: &RunKey) {
        let run = self.know(key);
        self.runtime.adopt(&run);
    }

    fn release(&mut self, key: &RunKey) {
        self.equipment.forget(key);
        let run = run_name(key);
        self.keys.remove(&run);
        self.runtime.forget(&run);
    }

    async fn next(&mut self) -> Event {
        loop {
            if self.hardware.has_news() {
                // Without the checkpoint the agent ends at its next record.
                let granted = self.memory.with(|memory| memory.pages()).await;
                if let Some(inventory) = self.hardware.tell(&granted.unwrap_or_default()) {
                    self.hardware.configure(&self.isolation);
                    // Tasks may have lost or regained CPUs. The periodic pass logs what fails.
                    let isolation = Arc::clone(&self.isolation);
                    tokio::task::spawn_blocking(move || isolation.reconcile());
                    return Event::Inventory(Box::new(inventory));
                }
            }
            if let Some(event) = self.own_events.pop_front() {
                return event;
            }
            tokio::select! {
                event = self.events.recv() => {
                    let Some(event) = event else {
                        // The runtime lives as long as this host; without it only time passes.
                        return std::future::pending().await;
                    };
                    if let Some(event) = self.read_event(&event) {
                        return event;
                    }
                }
                machine = self.hardware.changed() => self.hardware.see(machine),
                word = self.equipment.next() => self.read_word(word),
                // Without a container runtime nobody ever answers.
                Ok(()) = self.answering.changed() => self.label_containers(),
                _ = self.disk_checks.tick() => {
                    self.check_isolation();
                    if let Some(event) = self.look_at_disk() {
                        return event;
                    }
                }
            }
        }
    }

    fn ready(&mut self) -> Option<Event> {
        if let Some(event) = self.own_events.pop_front() {
            return Some(event);
        }
        while let Ok(event) = self.events.try_recv() {
            if let Some(event) = self.read_event(&event) {
                return Some(event);
            }
        }
        None
    }

    fn now(&self) -> Timestamp {
        Timestamp(now_ms())
    }

    fn boot_time(&self) -> BootTime {
        contact::now()
    }

    fn last_word(&self) -> Option<BootTime> {
        self.contact.read()
    }

    fn word(&mut self, at: BootTime) {
        if let Err(error) = self.contact.write(at) {
            let path = self.contact.path();
            tracing::warn!(
                path = %path.display(),
                %error,
                "cannot write the contact file; tasks with stop_if_silent will be stopped"
            );
        }
    }
}
