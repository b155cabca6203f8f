//! The host layer on Linux: implements [`Host`] with the checkpoint, the runtimes and devices.
//!
//! It carries out the core's actions and translates runtime events into core events. It also
//! watches free disk space, hardware changes and grants that cannot be enforced.

mod admission;
pub mod adoption;
mod binding;
mod cgroups;
pub mod check;
mod collector;
mod container_socket;
mod disk_space;
mod disk_user;
mod ending;
mod foreign_pages;
mod hardware;
mod health;
mod hooks;
mod identity_socket;
mod instance;
mod inventory;
mod kubelet_node;
mod launch;
mod node_groups;
mod ports;
mod pressure;
mod private_state;
mod program;
mod reclaims;
mod run_devices;
mod runtimes;
mod start;
mod state_dir;
mod store;
mod stuck;
mod suspensions;
mod sweep;
mod telemetry;
mod topology;
mod user_fuse;

use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use mete_model::container::RUNTIME;
use mete_model::task::ExecFailure;
use mete_model::{Code, Exit, Span, Timestamp};
use mete_proto::node::v1::LogEnd;
use prost::Message;
use tokio::sync::watch;
use tokio::time::{Interval, MissedTickBehavior};

use crate::cgroup::Isolation;
use crate::checkpoint::records::to_entry;
use crate::contact::BootTime;
use crate::core::{
    Ending, Event, KillTask, PauseStep, ReclaimNotice, Record, ResizeTask, RunEnd, RunKey,
    StartTask,
};
use crate::cpu_list::format_list;
use crate::cri::RuntimeHealth;
use crate::device::Edits;
use crate::driver::Host;
use crate::final_status;
use crate::runtime::contact::{self, ContactFile};
use crate::runtime::logs::attachment::{ATTACHMENT_FILE, Attachment};
use crate::runtime::records::now_ms;
use crate::runtime::saved_exit::{EXIT_FILE, SavedExit};
use crate::runtime::stop_cause::StopCause;
use crate::runtime::view::scratch::KEPT_TMP;
use crate::runtime::{Events, Resize, RunName, Runtime, RuntimeEvent, Stop, notices};
use crate::task_dir::{COLLECTED_FILE, END_FILE, log_directory, run_name, task_directory};

pub use self::cgroups::remove_groups;
pub use self::inventory::{ReserveError, offered};
pub use self::start::{StartError, run};

use self::admission::RunAs;
use self::hardware::Hardware;
use self::health::{Health, Source};
use self::hooks::{Allocated, HookEvent, RunHooks};
use self::kubelet_node::{KubeletNode, SHARED_RUNTIME};
use self::reclaims::ReclaimFiles;
use self::run_devices::{DeviceEvent, RunDevices};
use self::runtimes::Runtimes;
use self::store::{SharedStore, Store};
use self::stuck::StuckRuns;
use self::suspensions::Suspensions;

const ISOLATION_CHECK_INTERVAL: Duration = Duration::from_secs(2);

/// The interval and number of checkpoint write retries on a full disk. Tasks keep running
/// meanwhile, and new requests wait.
const FULL_DISK_RETRY_INTERVAL: Duration = Duration::from_secs(1);
const FULL_DISK_TRIES: u32 = 300;

#[derive(Debug)]
struct NodeHost {
    store: SharedStore,
    /// Devices of runs.
    run_devices: RunDevices,
    hooks: RunHooks,
    suspensions: Suspensions,
    runtime: Runtimes,
    /// The container runtime's name and version, once it has answered.
    answering: watch::Receiver<Option<RuntimeHealth>>,
    kubelet: KubeletNode,
    events: Events,
    /// Events that did not come from the runtime.
    own_events: VecDeque<Event>,
    keys: BTreeMap<RunName, RunKey>,
    /// The latest resize of each run that still waits for its user, devices or prolog.
    early_resizes: BTreeMap<RunKey, Resize>,
    reclaims: ReclaimFiles,
    state_directory: PathBuf,
    isolation_checks: Interval,
    health: Arc<Health>,
    stuck: StuckRuns,
    /// The last [`Event::DiskPressure`].
    disk_problem: Option<String>,
    problems: watch::Receiver<Vec<String>>,
    hardware: Hardware,
    isolation: Arc<Isolation>,
    /// The last [`Event::BindingsWidened`].
    widened: BTreeMap<RunKey, String>,
    /// The node's launch defaults.
    defaults: launch::LaunchDefaults,
    /// Passes the time of the last leader contact to the shims.
    contact: ContactFile,
}

impl NodeHost {
    fn new(
        (run_devices, hooks): (RunDevices, RunHooks),
        (runtimes, events): (Runtimes, Events),
        (hardware, isolation): (Hardware, Arc<Isolation>),
        (state_directory, defaults): (PathBuf, launch::LaunchDefaults),
        contact: ContactFile,
        health: Arc<Health>,
        kubelet: KubeletNode,
    ) -> Self {
        let mut isolation_checks = tokio::time::interval(ISOLATION_CHECK_INTERVAL);
        isolation_checks.set_missed_tick_behavior(MissedTickBehavior::Skip);
        let mut problems = health.subscribe();
        problems.mark_changed();
        Self {
            store: run_devices.store(),
            run_devices,
            hooks,
            answering: runtimes.containers.answering(),
            runtime: runtimes,
            kubelet,
            events,
            own_events: VecDeque::new(),
            keys: BTreeMap::new(),
            early_resizes: BTreeMap::new(),
            suspensions: Suspensions::default(),
            reclaims: ReclaimFiles::new(state_directory.clone()),
            state_directory,
            isolation_checks,
            problems,
            stuck: StuckRuns::new(Arc::clone(&health)),
            health,
            disk_problem: None,
            hardware,
            isolation,
            widened: BTreeMap::new(),
            defaults,
            contact,
        }
    }

    /// Whether another run has this one's name. A framework can craft such a task id.
    fn collides(&self, key: &RunKey) -> bool {
        self.keys
            .get(&run_name(key))
            .is_some_and(|known| known != key)
    }

    fn fail(&mut self, key: RunKey, ending: Ending) {
        let end = RunEnd::bare(ending);
        telemetry::task_ended(&key, &end);
        let ended = self.finish(key, end);
        self.own_events.extend(ended);
    }

    /// Ends a run that never reached a runtime, and records that for the readers of its log.
    fn abort(&mut self, key: RunKey, ending: Ending) {
        self.write_end(&run_name(&key), &RunEnd::bare(ending.clone()), 0);
        self.fail(key, ending);
    }

    /// Returns a run's end event, or defers it until its epilog and its devices' clean-up are done.
    fn finish(&mut self, key: RunKey, mut end: RunEnd) -> Option<Event> {
        end.gpu_usage = self.run_devices.gpu_usage(&key).map(Box::new);
        if !self.collides(&key) {
            end = self.hooks.epilog(&key, end)?;
        }
        self.run_devices.ended(key, end)
    }

    fn register(&mut self, key: &RunKey) -> RunName {
        let name = run_name(key);
        self.keys.insert(name.clone(), key.clone());
        name
    }

    fn read_event(&mut self, event: &RuntimeEvent) -> Option<Event> {
        let key = self.keys.get(event.run())?.clone();
        if matches!(
            event,
            RuntimeEvent::Prepared { .. }
                | RuntimeEvent::Started { .. }
                | RuntimeEvent::Ended { .. }
        ) {
            self.stuck.remove(&key);
        }
        match event {
            RuntimeEvent::Prepared { run, .. } => {
                self.reclaims.write(run, &key);
                Some(Event::Prepared(key))
            }
            RuntimeEvent::Stopping { .. } => None,
            RuntimeEvent::Resized { number, .. } => Some(Event::Resized {
                key,
                number: *number,
            }),
            RuntimeEvent::Started { at_ms, .. } => {
                telemetry::task_span(&key).in_scope(|| tracing::info!("task is running"));
                self.run_devices.started(&key);
                Some(Event::Started {
                    key,
                    at: Timestamp(*at_ms),
                })
            }
            RuntimeEvent::Stuck {
                processes,
                total,
                step,
                ..
            } => {
                let is_user_fault = user_fuse::explains(processes);
                Some(
                    self.stuck
                        .insert(key, processes, *total, *step, is_user_fault),
                )
            }
            RuntimeEvent::Ended { run, ended } => {
                let mut end = ending::run_end(ended);
                if matches!(
                    end.ending,
                    Ending::SupervisorLost | Ending::Unknown | Ending::Rebooted
                ) {
                    end = self.saved_end(&key).unwrap_or(end);
                }
                let tmp = task_directory(&self.state_directory, run).join(KEPT_TMP);
                ending::note_kept_tmp(&mut end, &tmp);
                telemetry::task_ended(&key, &end);
                self.write_end(run, &end, ended.log_bytes_dropped);
                self.finish(key, end)
            }
        }
    }

    /// The end that a run's supervisor saved in the task's directory, which also ends the run's log.
    fn saved_end(&self, key: &RunKey) -> Option<RunEnd> {
        let run = run_name(key);
        // With a final status, the record is that of an earlier run with this name.
        if final_status::find(&self.state_directory, key).is_some() {
            return None;
        }
        let ended = SavedExit::beside(log_directory(&self.state_directory, &run)).read()?;
        let end = ending::run_end(&ended);
        self.write_end(&run, &end, ended.log_bytes_dropped);
        Some(end)
    }

    /// Writes how a run ended next to its logs, for readers that come after the run is forgotten.
    fn write_end(&self, run: &RunName, end: &RunEnd, dropped_bytes: u64) {
        let exit = end.ending.exit();
        let reason = match exit {
            Some(Exit::Code(code)) => format!("exit {code}"),
            Some(Exit::Signal(_)) | None => end.ending.to_string(),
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
            start_discarded: false,
        };
        let path = task_directory(&self.state_directory, run).join(END_FILE);
        if let Err(error) = crate::private_dir::write(&path, &record.encode_to_vec()) {
            tracing::debug!(path = %path.display(), %error, "cannot write the file that records how a task ended");
            drop(sweep::backdate(&task_directory(&self.state_directory, run)));
        }
    }

    fn launch(&mut self, start: &StartTask, run_as: RunAs, edits: Edits) {
        let home = &self.state_directory;
        let mut launch = launch::launch(home, start, &self.defaults, run_as.user, edits);
        let devices = self.run_devices.devices();
        let is_pod = mete_proto::kubelet::is_pod(&start.spec);
        if !is_pod && launch.containers.is_some() && self.kubelet.shares_runtime() {
            return self.fail(
                start.key.clone(),
                Ending::PrepareFailed(SHARED_RUNTIME.to_owned()),
            );
        }
        if !is_pod && let Err(text) = devices.finish_launch(&start.resources.devices, &mut launch) {
            return self.fail(start.key.clone(), Ending::PrepareFailed(text));
        }
        if let Some(admitted) = run_as.admitted {
            if let Err(error) = private_state::create_task(home, start, admitted.account.uid) {
                let text = format!("cannot create the task's directory: {error}");
                return self.fail(start.key.clone(), Ending::PrepareFailed(text));
            }
            admitted.apply(&start.key, &mut launch);
        }
        // An earlier run with this name may have left these.
        for file in [
            END_FILE,
            EXIT_FILE,
            COLLECTED_FILE,
            final_status::DISCARDED_FILE,
            final_status::WARNED_FILE,
            mete_proto::exec::STOP_CAUSE,
            ATTACHMENT_FILE,
        ] {
            let _none = std::fs::remove_file(task_directory(home, &launch.run).join(file));
        }
        let _none = crate::removal::remove_all(&task_directory(home, &launch.run).join(KEPT_TMP));
        if launch
            .environment
            .remove(mete_proto::exec::ATTACHED)
            .is_some()
            && let Err(error) = Attachment::beside(&launch.log_directory).create()
        {
            let text = format!("cannot write to the task's directory: {error}");
            return self.fail(start.key.clone(), Ending::PrepareFailed(text));
        }
        let _none = notices::directory(&launch).map(std::fs::remove_dir_all);
        self.runtime.prepare(launch);
        if let Some(resize) = self.early_resizes.remove(&start.key) {
            self.runtime.resize(resize);
        }
    }

    fn launch_after_prolog(&mut self, start: StartTask, run_as: RunAs, edits: Edits) {
        let allocated = Allocated {
            start,
            run_as,
            edits,
        };
        if let Some(it) = self.hooks.prolog(allocated, self.run_devices.devices()) {
            self.launch(&it.start, it.run_as, it.edits);
        }
    }

    fn handle_hook_event(&mut self, event: HookEvent) {
        match event {
            HookEvent::Prolog(it, Ok(())) => self.launch(&it.start, it.run_as, it.edits),
            HookEvent::Prolog(it, Err(ending)) => self.abort(it.start.key, ending),
            HookEvent::Epilog(key, end) => {
                self.own_events.extend(self.run_devices.ended(key, *end))
            }
        }
    }

    fn handle_device_event(&mut self, update: DeviceEvent) {
        match update {
            DeviceEvent::Allocated(start, allocated) => {
                self.stuck.remove(&start.key);
                match allocated {
                    Ok((user, edits)) => self.launch_after_prolog(*start, user, edits),
                    Err(ending) => self.abort(start.key, ending),
                }
            }
            DeviceEvent::LookupHangs(key) => {
                if self.run_devices.is_allocating(&key) {
                    let step = Some("looking up its user and groups");
                    let stuck = self.stuck.insert(key, &[], 0, step, false);
                    self.own_events.push_back(stuck);
                }
            }
            DeviceEvent::Core(event) => self.own_events.push_back(event),
            DeviceEvent::Listed(devices) => {
                self.hardware.set_devices(devices);
                self.own_events.extend(self.run_devices.failed());
            }
        }
    }

    /// Reports the result of a suspension, once the devices that it lends are cleaned up.
    fn paused(&mut self, (key, step, result): (RunKey, PauseStep, Result<(), String>)) {
        if let Err(failure) = &result {
            telemetry::task_span(&key)
                .in_scope(|| tracing::warn!(failure, ?step, "evicting the task"));
        }
        let has_lent = step == PauseStep::Suspend && result.is_ok();
        let mut event = Some(Event::Paused {
            key: key.clone(),
            result,
        });
        if has_lent && let Some(hold) = self.run_devices.lend(&key) {
            event = event.and_then(|it| self.run_devices.clean_up(hold, it));
        }
        self.own_events.extend(event);
    }

    /// Labels the node once its container runtime is usable.
    fn label_containers(&mut self) {
        let Some(answering) = self.answering.borrow_and_update().clone() else {
            return;
        };
        let RuntimeHealth {
            name,
            version,
            problem,
        } = answering;
        match self
            .kubelet
            .shares_runtime()
            .then(|| SHARED_RUNTIME.to_owned())
            .or(problem)
        {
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
        let Some(faults) = self.isolation.faults() else {
            return;
        };
        let key_of = |cgroup: &str| {
            let run = RunName::parse(cgroup.split('/').next()?)?;
            self.keys.get(&run).cloned()
        };
        for key in faults
            .without_cpu
            .iter()
            .filter_map(|cgroup| key_of(cgroup))
        {
            // No grace period: it would spend it on the cores of other tasks.
            self.own_events.push_back(Event::Kill(KillTask {
                key,
                grace: Some(Span(0)),
                reason: Code::DeviceGone,
            }));
        }
        let widened = faults.widened.iter();
        let widened =
            widened.filter_map(|(cgroup, nodes)| Some((key_of(cgroup)?, format_list(nodes))));
        let widened: BTreeMap<RunKey, String> = widened.collect();
        if widened != self.widened {
            self.widened.clone_from(&widened);
            self.own_events.push_back(Event::BindingsWidened(widened));
        }
    }

    fn check_disk(&mut self) -> Option<Event> {
        let problem = self.health.get(Source::StateDisk);
        let previous = std::mem::replace(&mut self.disk_problem, problem.clone());
        (previous != problem).then_some(Event::DiskPressure(problem))
    }
}

impl Host for NodeHost {
    async fn record(&mut self, records: Vec<Record>) -> io::Result<()> {
        let stored: Vec<_> = records
            .iter()
            .map(|record| to_entry(record).to_record())
            .collect();
        let mut written = self.store.with(move |store| store.keep(&stored)).await?;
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
            tokio::time::sleep(FULL_DISK_RETRY_INTERVAL).await;
            written = self.store.with(Store::compact).await?;
        }
        written?;
        for record in &records {
            if let Record::Update { framework, status } = record
                && status.phase.is_terminal()
            {
                let _lost_in_a_restore =
                    final_status::keep(&self.state_directory, *framework, status);
            } else if let Record::Kill {
                key, discard: true, ..
            } = record
            {
                let _may_run_again = final_status::keep_discarded(&self.state_directory, key);
            } else if let Record::Kill { key, reason, .. } = record
                && *reason == Code::Evicted
            {
                let directory = task_directory(&self.state_directory, &run_name(key));
                let _not_prepared = StopCause::Preemption.write(&directory);
            }
        }
        Ok(())
    }

    fn expect(&mut self, start: &StartTask) {
        let run = run_name(&start.key);
        if start.spec.containers.is_none() && !self.keys.contains_key(&run) {
            let own = task_directory(&self.state_directory, &run);
            let limits = launch::limits(start, &self.defaults, &own);
            self.runtime
                .processes
                .expect(run, limits, start.spec.exec.slurm);
        }
    }

    fn prepare(&mut self, start: StartTask) {
        telemetry::task_span(&start.key).in_scope(|| tracing::info!("starting task"));
        if self.collides(&start.key) {
            let text = "another run has the same directory name; choose another task id";
            return self.fail(
                start.key,
                Ending::ExecFailed(ExecFailure::NotExecutable, text.to_owned()),
            );
        }
        if let Err(text) = self.hardware.update_ports(|ports| ports.acquire(&start)) {
            return self.fail(start.key, Ending::PrepareFailed(text));
        }
        self.register(&start.key);
        // An earlier run of this name may have left one.
        self.early_resizes.remove(&start.key);
        if let Some(start) = self.run_devices.allocate(start) {
            self.launch_after_prolog(start, RunAs::default(), Edits::default());
        }
    }

    fn open(&mut self, key: &RunKey) {
        if self.collides(key) {
            return;
        }
        let run = self.register(key);
        self.runtime.start(&run, BTreeMap::new());
    }

    fn stop(&mut self, key: &RunKey, grace: Span) {
        if self.collides(key) || self.hooks.stop(key) {
            return;
        }
        self.suspensions.cancel(key);
        if self.run_devices.cancel(key) {
            self.stuck.remove(key);
            let end = RunEnd::bare(Ending::NeverStarted);
            let key = key.clone();
            self.own_events.push_back(Event::Ended { key, end });
            return;
        }
        let run = self.register(key);
        self.runtime.stop(
            &run,
            Stop {
                grace_ms: grace.0,
                signal: 0,
            },
        );
    }

    fn resize(&mut self, resize: ResizeTask, start: &StartTask) {
        if self.collides(&start.key) {
            return;
        }
        // A resize uses neither the user nor the device edits.
        let (home, edits) = (&self.state_directory, Edits::default());
        let resize = Resize {
            number: resize.number,
            restart: resize.size.restart,
            launch: launch::launch(home, start, &self.defaults, None, edits),
        };
        if self.run_devices.is_allocating(&start.key) || self.hooks.is_in_prolog(&start.key) {
            self.early_resizes.insert(start.key.clone(), resize);
        } else {
            self.runtime.resize(resize);
        }
    }

    fn pause(&mut self, start: StartTask, step: PauseStep) {
        if step == PauseStep::Adopt {
            self.runtime
                .processes
                .lend_cores(&run_name(&start.key), true);
            self.run_devices.lend(&start.key);
            return;
        }
        let program = self.hooks.gpu_program(
            &start,
            self.run_devices.devices(),
            step == PauseStep::Suspend,
        );
        let acquired = self.run_devices.take_back(&start);
        let devices = async move { acquired.await.and(program) };
        self.suspensions
            .begin(self.runtime.processes.clone(), (&start, step), devices);
    }

    fn set_reclaims(&mut self, notices: Vec<ReclaimNotice>) {
        self.reclaims.replace(notices, &self.keys);
    }

    fn adopt(&mut self, key: &RunKey) {
        let run = self.register(key);
        self.runtime.adopt(&run);
    }

    fn release(&mut self, key: &RunKey) {
        if self.collides(key) {
            return;
        }
        // A pod's run can be released without a stop.
        self.run_devices.cancel(key);
        self.run_devices.forget(key);
        self.stuck.remove(key);
        self.hardware.update_ports(|ports| ports.release(key));
        self.early_resizes.remove(key);
        self.suspensions.cancel(key);
        self.reclaims.forget(key);
        let run = run_name(key);
        self.keys.remove(&run);
        self.hooks.release(&run);
        self.runtime.forget(&run);
    }

    fn final_status(&self, key: &RunKey) -> Option<mete_model::Status> {
        final_status::find(&self.state_directory, key)
    }

    async fn next(&mut self) -> Event {
        loop {
            if self.hardware.is_stale() {
                // Without the checkpoint the agent ends at its next record.
                let granted = self.store.with(|store| store.pages()).await;
                if let Some(inventory) = self.hardware.next_inventory(&granted.unwrap_or_default())
                {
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
                machine = self.hardware.changed() => self.hardware.update_machine(machine),
                update = self.run_devices.next() => self.handle_device_event(update),
                event = self.hooks.next() => self.handle_hook_event(event),
                done = self.suspensions.next() => self.paused(done),
                // Never completes without a container runtime.
                Ok(()) = self.answering.changed() => self.label_containers(),
                Ok(()) = self.kubelet.sharing.changed() => {
                    self.kubelet.label(&mut self.hardware);
                    self.label_containers();
                }
                _ = self.isolation_checks.tick() => {
                    self.check_isolation();
                    self.own_events.extend(self.stuck.repeat());
                    self.reclaims.refresh(&self.keys);
                    self.hardware.update_ports(ports::Ports::scan);
                }
                Ok(()) = self.problems.changed() => {
                    if let Some(event) = self.check_disk() {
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

    fn last_contact(&self) -> Option<BootTime> {
        self.contact.read()
    }

    fn record_contact(&mut self, at: BootTime) {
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
