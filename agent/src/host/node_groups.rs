//! Tracks the runs that share `/dev/shm`, IPC objects and GPUs on this node.
//!
//! A member gets only GPUs that were granted to runs of its own framework and user. Since it can open
//! them as long as it lives, no member's end is reported, and no GPU released, before all have ended.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use mete_model::{Code, DeviceShare, FrameworkId};
use tokio::sync::watch;
use tokio::time::{Instant, timeout_at};

use crate::core::{Ending, Found, FoundState, KillTask, RunEnd, RunKey, StartTask};
use crate::runtime::view::shared_memory::SharedMemory;

/// The GPUs of each member that has acquired its devices.
type Ready = watch::Sender<BTreeMap<RunKey, Vec<DeviceShare>>>;

#[derive(Debug)]
struct Group {
    memory: SharedMemory,
    ready: Ready,
    live: BTreeSet<RunKey>,
    /// In the order of their ends.
    ended: Vec<(RunKey, RunEnd)>,
}

#[derive(Debug)]
pub(super) struct NodeGroups {
    directory: PathBuf,
    /// By framework, user and name.
    groups: BTreeMap<(FrameworkId, String, String), Group>,
}

#[derive(Debug)]
pub(super) struct Membership {
    size: usize,
    memory: SharedMemory,
    ready: Ready,
}

impl NodeGroups {
    /// Restores the groups of the `found` runs, and removes what other groups have left.
    pub(super) fn recover(home: &Path, found: &[Found]) -> Self {
        let mut all = Self {
            directory: home.join("groups"),
            groups: BTreeMap::new(),
        };
        let started = found.iter().filter(|it| it.state == FoundState::Adoptable);
        for start in started.filter_map(|it| it.start.as_ref()) {
            if let Some(membership) = all.join(start) {
                membership.add_gpus(start);
            }
        }
        for entry in std::fs::read_dir(&all.directory)
            .into_iter()
            .flatten()
            .flatten()
        {
            let memory = SharedMemory(entry.path());
            if all.groups.values().all(|it| it.memory != memory) {
                memory.remove();
            }
        }
        all
    }

    /// Adds a run to the group that it names, if any.
    pub(super) fn join(&mut self, start: &StartTask) -> Option<Membership> {
        let wanted = start.spec.node_group.as_ref()?;
        let key = (
            start.key.framework,
            start.spec.user.clone(),
            wanted.name.clone(),
        );
        let group = self
            .groups
            .entry(key)
            .or_insert_with_key(|(framework, user, name)| {
                let user: String = user.bytes().map(|it| format!("{it:02x}")).collect();
                Group {
                    memory: SharedMemory(self.directory.join(format!("{framework}-{user}-{name}"))),
                    ready: Ready::default(),
                    live: BTreeSet::new(),
                    ended: Vec::new(),
                }
            });
        group.live.insert(start.key.clone());
        Some(Membership {
            size: wanted.size as usize,
            memory: group.memory.clone(),
            ready: group.ready.clone(),
        })
    }

    pub(super) fn contains(&self, run: &RunKey) -> bool {
        self.groups.values().any(|it| it.live.contains(run))
    }

    /// Removes a member. Returns the members to stop because it has failed, and the ends to report.
    pub(super) fn leave(
        &mut self,
        run: &RunKey,
        end: Option<RunEnd>,
    ) -> (Vec<KillTask>, Vec<(RunKey, RunEnd)>) {
        let Some(group) = self.groups.values_mut().find(|it| it.live.contains(run)) else {
            return Default::default();
        };
        if end
            .as_ref()
            .is_some_and(|it| it.ending == Ending::Abandoned)
        {
            // It never started, and the core prepares it again.
            return (Vec::new(), Vec::from_iter(end.map(|it| (run.clone(), it))));
        }
        group.live.remove(run);
        let has_failed = end.as_ref().is_none_or(|it| it.ending != Ending::Code(0));
        let others = group.live.iter().filter(|_| has_failed).cloned();
        let kills = others
            .map(|key| KillTask {
                key,
                grace: None,
                reason: Code::KilledByFramework,
            })
            .collect();
        match end {
            Some(end) => group.ended.push((run.clone(), end)),
            None => group.ready.send_modify(|it| _ = it.remove(run)),
        }
        if !group.live.is_empty() {
            return (kills, Vec::new());
        }
        let (memory, ends) = (group.memory.clone(), std::mem::take(&mut group.ended));
        // Freeing a large tmpfs takes seconds.
        tokio::task::spawn_blocking(move || memory.remove());
        self.groups.retain(|_, it| !it.live.is_empty());
        (kills, ends)
    }
}

impl Membership {
    fn add_gpus(&self, start: &StartTask) {
        let devices = start.resources.devices.iter();
        let gpus = devices.filter(|it| it.class.is_gpu());
        self.ready
            .send_modify(|it| _ = it.insert(start.key.clone(), gpus.cloned().collect()));
    }

    /// Waits for the other members. Returns the run's devices with their GPUs, and the shared memory
    /// if this agent may create it.
    pub(super) async fn assemble(
        self,
        start: &StartTask,
        until: Instant,
    ) -> Result<(Vec<DeviceShare>, Option<SharedMemory>), Ending> {
        self.add_gpus(start);
        let mut ready = self.ready.subscribe();
        if timeout_at(until, ready.wait_for(|it| it.len() >= self.size))
            .await
            .is_err()
        {
            return Err(Ending::LaunchTimeout(
                "waiting for the tasks that share its node".to_owned(),
            ));
        }
        let mut shares = start.resources.devices.clone();
        shares.extend(ready.borrow().values().flatten().cloned());
        shares.sort();
        shares.dedup_by(|one, other| one.id == other.id);
        let created = tokio::task::spawn_blocking(move || self.memory.create()).await;
        let memory = created.unwrap_or_else(|error| Err(error.into()));
        let failed =
            |error| Ending::PrepareFailed(format!("cannot create the shared /dev/shm: {error}"));
        Ok((shares, memory.map_err(failed)?))
    }
}
