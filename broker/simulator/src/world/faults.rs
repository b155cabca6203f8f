//! Fault injection: crashes, pauses, partitions, disk faults, clock jumps and membership changes.
//! Most faults heal after a random time.

use mete_broker::store::FaultPlan;

use crate::event_queue::{MILLISECOND, SECOND, Time};
use crate::network::{Endpoint, LinkFaults};
use crate::plan::FaultKind;
use crate::variant::Variant;
use crate::world::agents::ProcessState;
use crate::world::masters::sync;
use crate::world::operator::OperatorGoal;
use crate::world::{SimEvent, World};

/// A scheduled step of a fault, usually its end.
#[derive(Clone, Debug)]
pub(crate) enum Fault {
    /// Restores these network links.
    HealLinks(Vec<(Endpoint, Endpoint)>),
    /// Ends packet loss and delay.
    ClearLinkFaults,
    /// Restores a disk's flush time.
    RestoreFlushTime { node: u64, flush: Time },
    /// Frees space on a full disk.
    FreeDiskSpace { node: u64 },
    /// A disk whose flushes lie makes everything durable.
    SyncDisks,
    /// Disconnects all frameworks, and soon afterwards crashes all masters.
    DisconnectFrameworks { duration: Time },
    /// Crashes all masters for this long.
    CrashAllMasters { duration: Time },
}

/// Possible offsets of a wall clock after a jump, in milliseconds.
const JUMPS: [i64; 5] = [-86_400_000, -5_000, 3_000, 3_600_000, 86_400_000];

impl World {
    pub(crate) fn choose_fault(&mut self) {
        if self.faults_ended {
            return;
        }
        let mut rng = self.rng.fork(&format!("fault at {}", self.now()));
        if self.variant == Some(Variant::AcknowledgeBeforeDurable) && rng.chance(300) {
            self.apply_fault(Fault::SyncDisks);
        }
        if let Some(kind) = self.plan.choose(&mut rng) {
            self.log(|| format!("fault: {kind:?}"));
            self.inject(kind);
        }
        let wait = self.rng.between(50_000, self.plan.max_fault_interval);
        self.queue.after(wait, SimEvent::ChooseFault);
    }

    /// Picks a running master, usually the leader.
    fn random_master(&mut self) -> Option<u64> {
        let leader = self.leader().filter(|_| self.rng.chance(550));
        let running = self.masters.iter().filter(|(_, it)| it.running.is_some());
        let running: Vec<u64> = running.map(|(node, _)| *node).collect();
        leader.or_else(|| self.rng.pick(&running))
    }

    fn random_agent(&mut self) -> usize {
        self.rng.index(self.agents.len())
    }

    fn random_client(&mut self) -> Option<usize> {
        let alive = self.clients.iter().enumerate().filter(|(_, it)| it.alive);
        let alive: Vec<usize> = alive.map(|(client, _)| client).collect();
        self.rng.pick(&alive)
    }

    fn inject(&mut self, kind: FaultKind) {
        match kind {
            FaultKind::MasterDies
            | FaultKind::MasterDiesAtWrite
            | FaultKind::MasterStandsStill
            | FaultKind::SlowDisk
            | FaultKind::DiskFull
            | FaultKind::ClockJumps
            | FaultKind::NewRelease
            | FaultKind::DiskLost => {
                if let Some(node) = self.random_master() {
                    self.inject_master_fault(node, kind);
                }
            }
            FaultKind::MasterCutOff
            | FaultKind::OneWayCut
            | FaultKind::Split
            | FaultKind::AgentCutOff
            | FaultKind::ClientCutOff
            | FaultKind::BadWeather => self.inject_network_fault(kind),
            FaultKind::SeatsChange => self.change_membership(),
            FaultKind::TransferLeadership => {
                self.operator.enqueue(OperatorGoal::TransferLeadership)
            }
            FaultKind::OperatorKills => self.operator.enqueue(OperatorGoal::Kill),
            FaultKind::AgentDies
            | FaultKind::AgentDiesAtRecord
            | FaultKind::AgentStandsStill
            | FaultKind::AgentClockJumps
            | FaultKind::MachineReboots
            | FaultKind::MachineWiped
            | FaultKind::MachineChanges => self.inject_agent_fault(kind),
            FaultKind::ClientReplaced | FaultKind::ClientStandsStill => {
                self.inject_client_fault(kind)
            }
        }
    }

    #[expect(
        clippy::wildcard_enum_match_arm,
        reason = "called with faults of its kind only; the last arm is one of them"
    )]
    fn inject_master_fault(&mut self, node: u64, kind: FaultKind) {
        let (now, restart) = (self.now(), self.random_delay(20, 2_000));
        let until = self.random_delay(100, 2_000);
        let draw = self.rng.between(1, 6);
        let Some(process) = self.masters.get_mut(&node) else {
            return;
        };
        match kind {
            FaultKind::MasterDiesAtWrite => {
                let (writes, flushes) = process.disk.operations();
                match self.rng.below(3) {
                    0 => process.faults.fail_writes = vec![writes + draw],
                    1 => process.faults.fail_flushes = vec![flushes + draw],
                    // Also in the middle of a snapshot, or between it and its record.
                    _ => process.faults.power_loss_at = Some(process.disk.steps() + draw),
                }
                process.disk.set_faults(process.faults.clone());
            }
            FaultKind::MasterStandsStill => self.pause_master(node, now + until),
            FaultKind::SlowDisk => {
                let flush = process.flush;
                process.set_flush(self.rng.between(10, 300) * MILLISECOND);
                self.queue.after(
                    until,
                    SimEvent::Fault(Fault::RestoreFlushTime { node, flush }),
                );
            }
            FaultKind::DiskFull => {
                process.faults.space_low = true;
                process.faults.no_snapshots = true;
                process.faults.no_space = until.is_multiple_of(2);
                process.disk.set_faults(process.faults.clone());
                self.queue
                    .after(until, SimEvent::Fault(Fault::FreeDiskSpace { node }));
            }
            FaultKind::ClockJumps => {
                process.clock_offset = self.rng.pick(&JUMPS).unwrap_or(0);
            }
            FaultKind::NewRelease => {
                process.level = mete_state::LEVEL;
                self.crash_master(node);
                self.queue.after(restart, SimEvent::MasterStarts { node });
            }
            FaultKind::DiskLost => self.lose_disk(node),
            _ => {
                self.crash_master(node);
                self.queue.after(restart, SimEvent::MasterStarts { node });
            }
        }
    }

    /// Destroys a master's disk. The operator replaces that master with one that has a new id.
    fn lose_disk(&mut self, node: u64) {
        // Losing a second disk before the first master is replaced could destroy the quorum.
        let Some(leader) = self.leader() else { return };
        if !self.operator.is_settled() || self.membership_mismatch(leader).is_some() {
            return;
        }
        let Some(running) = self.running(leader) else {
            return;
        };
        let members = running.master.replica().members().clone();
        let spare = members.voters.iter().filter(|voter| **voter != node);
        let voters = members.voters.len();
        let up = spare.filter(|voter| {
            let process = self.masters.get(voter);
            process.is_some_and(|process| process.running.is_some())
        });
        if up.count() <= voters / 2 || members.changing || !members.voters.contains(&node) {
            return;
        }
        self.crash_master(node);
        if self.variant == Some(Variant::NodeIdReused) {
            self.recreate_store(node);
            return;
        }
        if self.is_store_known(node) && self.rng.chance(500) {
            self.log(|| format!("master {node} restarts on an empty disk under its old id"));
            self.recreate_store(node);
            self.stats.reused_ids += 1;
            self.operator.enqueue(OperatorGoal::Replace(node));
            return;
        }
        self.log(|| format!("the disk of master {node} is lost"));
        self.retire(node);
        self.operator.enqueue(OperatorGoal::Replace(node));
    }

    /// Creates an empty store under the same node id.
    fn recreate_store(&mut self, node: u64) {
        let before = self.masters.get(&node);
        let (founders, generation) = before.map_or_else(Default::default, |before| {
            (before.founders.clone(), before.generation)
        });
        self.create_master(node, founders);
        if let Some(process) = self.masters.get_mut(&node) {
            process.generation = generation;
        }
    }

    /// Whether all other masters know this master's store, so that they would reject another.
    fn is_store_known(&self, node: u64) -> bool {
        let mut others = self
            .masters
            .iter()
            .filter(|(id, it)| **id != node && !it.retired);
        others.all(|(_, other)| {
            let running = other.running.as_ref();
            running.is_some_and(|running| {
                running
                    .master
                    .read_state(|state| state.is_other_store(node, u64::MAX))
            })
        })
    }

    fn change_membership(&mut self) {
        // As long as a disk is lost, one voter fewer could be one too few.
        let Some(leader) = self.leader() else { return };
        if !self.operator.is_settled() || self.membership_mismatch(leader).is_some() {
            return;
        }
        let Some(node) = self.random_master() else {
            return;
        };
        match self.rng.below(3) {
            0 => self.operator.enqueue(OperatorGoal::Replace(node)),
            1 => {
                self.operator.enqueue(OperatorGoal::Add);
                self.operator.enqueue(OperatorGoal::Remove(node));
            }
            _ => {
                self.operator.enqueue(OperatorGoal::AddLearner);
                self.operator.enqueue(OperatorGoal::PromoteLast);
                self.operator.enqueue(OperatorGoal::Remove(node));
            }
        }
    }

    #[expect(
        clippy::wildcard_enum_match_arm,
        reason = "called with faults of its kind only; the last arm is one of them"
    )]
    fn inject_network_fault(&mut self, kind: FaultKind) {
        let until = self.random_delay(100, 2_500);
        let endpoints = self.endpoints();
        let mut links = Vec::new();
        match kind {
            FaultKind::BadWeather => {
                self.network.faults = LinkFaults {
                    lost: self.rng.below(200),
                    duplicated: self.rng.below(150),
                    reordered: self.rng.below(150),
                    delay: self.rng.below(80) * MILLISECOND,
                };
                self.queue
                    .after(until, SimEvent::Fault(Fault::ClearLinkFaults));
                return;
            }
            FaultKind::MasterCutOff => {
                let Some(node) = self.random_master() else {
                    return;
                };
                let from = Endpoint::Master(node);
                let masters_only = self.rng.chance(500);
                for other in endpoints {
                    if !masters_only || matches!(other, Endpoint::Master(_)) {
                        links.extend([(from, other), (other, from)]);
                    }
                }
            }
            FaultKind::Split => links = self.partition_links(&endpoints),
            FaultKind::OneWayCut => {
                let Some(node) = self.random_master() else {
                    return;
                };
                let from = Endpoint::Master(node);
                let outward = self.rng.chance(500);
                let all = self.rng.chance(300);
                for other in endpoints {
                    if all || self.rng.chance(400) {
                        links.push(if outward {
                            (from, other)
                        } else {
                            (other, from)
                        });
                    }
                }
            }
            _ => {
                let endpoint = if kind == FaultKind::AgentCutOff {
                    Endpoint::Agent(self.random_agent())
                } else {
                    let Some(client) = self.random_client() else {
                        return;
                    };
                    Endpoint::Client(client)
                };
                for other in endpoints {
                    links.extend([(endpoint, other), (other, endpoint)]);
                }
            }
        }
        for (from, to) in &links {
            self.network.cut(*from, *to);
        }
        self.queue
            .after(until, SimEvent::Fault(Fault::HealLinks(links)));
    }

    /// All links between two random halves.
    fn partition_links(&mut self, endpoints: &[Endpoint]) -> Vec<(Endpoint, Endpoint)> {
        let sides: Vec<bool> = endpoints.iter().map(|_| self.rng.chance(500)).collect();
        let mut links = Vec::new();
        for (a, first) in endpoints.iter().zip(&sides) {
            for (b, second) in endpoints.iter().zip(&sides) {
                if first != second {
                    links.push((*a, *b));
                }
            }
        }
        links
    }

    fn endpoints(&self) -> Vec<Endpoint> {
        let masters = self.masters.keys().map(|node| Endpoint::Master(*node));
        let agents = (0..self.agents.len()).map(Endpoint::Agent);
        let clients = (0..self.clients.len()).map(Endpoint::Client);
        let operator = [Endpoint::Operator];
        masters
            .chain(agents)
            .chain(clients)
            .chain(operator)
            .collect()
    }

    #[expect(
        clippy::wildcard_enum_match_arm,
        reason = "called with faults of its kind only; the last arm is one of them"
    )]
    fn inject_agent_fault(&mut self, kind: FaultKind) {
        let agent = self.random_agent();
        let (now, restart) = (self.now(), self.random_delay(20, 3_000));
        match kind {
            FaultKind::AgentDiesAtRecord => {
                let at = (self.rng.between(1, 4), self.rng.chance(500));
                if let Some(process) = self.agents.get_mut(agent) {
                    process.die_at_record = Some(at);
                }
                return;
            }
            FaultKind::AgentStandsStill => {
                let until = now + self.random_delay(200, 7_000);
                self.pause_agent(agent, until);
                return;
            }
            FaultKind::MachineChanges => {
                let cores = self.rng.between(2, 6);
                self.change_inventory(agent, cores);
                return;
            }
            FaultKind::AgentClockJumps => {
                let jump = self.rng.pick(&JUMPS).unwrap_or(0);
                if let Some(process) = self.agents.get_mut(agent) {
                    process.clock_offset = jump;
                    self.stats.agent_clocks += 1;
                }
                return;
            }
            FaultKind::MachineReboots => self.reboot_agent(agent, false),
            FaultKind::MachineWiped => self.reboot_agent(agent, true),
            _ => {
                // Runs that were still being prepared may be lost in the crash.
                let loses_preparing = self.rng.chance(300);
                self.crash_agent(agent);
                if let Some(process) = self.agents.get_mut(agent)
                    && loses_preparing
                {
                    let began =
                        |run: &crate::world::agents::Process| run.state != ProcessState::Preparing;
                    process.processes.retain(|_, run| began(run));
                }
            }
        }
        self.queue.after(restart, SimEvent::AgentStarts { agent });
    }

    fn inject_client_fault(&mut self, kind: FaultKind) {
        let Some(client) = self.random_client() else {
            return;
        };
        let until = self.now() + self.random_delay(200, 6_000);
        if kind == FaultKind::ClientStandsStill {
            self.pause_client(client, until);
            return;
        }
        let Some(framework) = self.clients.get(client).map(|it| it.framework) else {
            return;
        };
        // A process that is only presumed dead keeps running until it is fenced.
        if self.rng.chance(500) {
            self.end_client(client);
        }
        self.start_client(framework);
    }

    pub(crate) fn apply_fault(&mut self, fault: Fault) {
        match fault {
            Fault::HealLinks(links) => {
                for (from, to) in links {
                    self.network.heal(from, to);
                }
            }
            Fault::ClearLinkFaults => self.network.faults = LinkFaults::default(),
            Fault::RestoreFlushTime { node, flush } => {
                if let Some(process) = self.masters.get_mut(&node) {
                    process.set_flush(flush);
                }
            }
            Fault::FreeDiskSpace { node } => {
                if let Some(process) = self.masters.get_mut(&node) {
                    process.faults.space_low = false;
                    process.faults.no_snapshots = false;
                    process.faults.no_space = false;
                    process.disk.set_faults(process.faults.clone());
                }
            }
            Fault::DisconnectFrameworks { duration } => self.disconnect_frameworks(duration),
            Fault::CrashAllMasters { duration } => self.crash_all_masters(duration),
            Fault::SyncDisks => {
                for process in self.masters.values() {
                    sync(&process.disk, &process.faults);
                }
            }
        }
    }

    /// Keeps frameworks disconnected for a while, so that their failover timeouts run.
    fn disconnect_frameworks(&mut self, duration: Time) {
        if self.faults_ended {
            return;
        }
        self.log(|| "fault: frameworks lose their streams, then all masters crash".to_owned());
        let until = self.now() + duration;
        for client in 0..self.clients.len() {
            if let Some(stream) = self.clients.get(client).and_then(|it| it.stream) {
                self.hang_up(stream);
                self.client_lost_stream(client, stream);
            }
            self.pause_client(client, until);
        }
        let soon = self.random_delay(50, 700);
        let outage = SimEvent::Fault(Fault::CrashAllMasters { duration });
        self.queue.after(soon, outage);
    }

    fn crash_all_masters(&mut self, duration: Time) {
        if self.faults_ended {
            return;
        }
        let running = self.masters.iter().filter(|(_, it)| it.running.is_some());
        let running: Vec<u64> = running.map(|(node, _)| *node).collect();
        for node in running {
            self.crash_master(node);
            let back = duration + self.random_delay(0, 300);
            self.queue.after(back, SimEvent::MasterStarts { node });
        }
    }

    /// Stops injecting faults and restarts everything that can restart.
    pub(crate) fn stop_faults(&mut self) {
        self.faults_ended = true;
        self.log(|| "fault injection ends".to_owned());
        self.network.heal_all();
        let lies = self.variant == Some(Variant::AcknowledgeBeforeDurable);
        for (node, process) in &mut self.masters {
            process.faults = FaultPlan {
                skip_flushes: lies,
                skip_snapshot_syncs: process.faults.skip_snapshot_syncs,
                ..FaultPlan::default()
            };
            process.disk.set_faults(process.faults.clone());
            process.flush = process.flush.min(MILLISECOND);
            self.queue
                .after(10_000, SimEvent::MasterStarts { node: *node });
        }
        for agent in 0..self.agents.len() {
            if let Some(process) = self.agents.get_mut(agent) {
                process.die_at_record = None;
            }
            self.queue.after(10_000, SimEvent::AgentStarts { agent });
        }
        // Each framework needs a live process.
        for framework in 0..self.plan.frameworks {
            let clients = self.clients.iter().enumerate();
            let alive = clients.filter(|(_, it)| it.framework == framework && it.alive);
            if alive.count() == 0 {
                self.start_client(framework);
            }
        }
    }

    /// The time allowed for recovery after the last fault.
    pub(crate) fn recovery_timeout() -> Time {
        60 * SECOND
    }
}
