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
    Heals(Vec<(Endpoint, Endpoint)>),
    /// Ends packet loss and delay.
    Clears,
    /// Restores a disk's flush time.
    Fast { node: u64, flush: Time },
    /// Frees space on a full disk.
    Room { node: u64 },
    /// A disk whose flushes lie makes everything durable.
    Syncs,
    /// Disconnects all frameworks, and soon afterwards crashes all masters.
    Alone { lasts: Time },
    /// Crashes all masters for this long.
    Dark { lasts: Time },
}

/// How wrong a wall clock is after it was set, in milliseconds.
const JUMPS: [i64; 5] = [-86_400_000, -5_000, 3_000, 3_600_000, 86_400_000];

impl World {
    pub(crate) fn choose_fault(&mut self) {
        if self.quiet {
            return;
        }
        let mut rng = self.rng.fork(&format!("fault at {}", self.now()));
        if self.variant == Some(Variant::AcknowledgeBeforeDurable) && rng.chance(300) {
            self.goes(Fault::Syncs);
        }
        if let Some(wrong) = self.plan.choose(&mut rng) {
            self.say(|| format!("fault: {wrong:?}"));
            self.go_wrong(wrong);
        }
        let wait = self.rng.between(50_000, self.plan.pace);
        self.agenda.after(wait, SimEvent::ChooseFault);
    }

    /// Any master with a process, the leader more often than not.
    fn some_master(&mut self) -> Option<u64> {
        let leader = self.leader().filter(|_| self.rng.chance(550));
        let running = self.masters.iter().filter(|(_, it)| it.running.is_some());
        let running: Vec<u64> = running.map(|(node, _)| *node).collect();
        leader.or_else(|| self.rng.pick(&running))
    }

    fn some_agent(&mut self) -> usize {
        self.rng.index(self.agents.len())
    }

    fn some_client(&mut self) -> Option<usize> {
        let alive = self.clients.iter().enumerate().filter(|(_, it)| it.alive);
        let alive: Vec<usize> = alive.map(|(client, _)| client).collect();
        self.rng.pick(&alive)
    }

    fn go_wrong(&mut self, wrong: FaultKind) {
        match wrong {
            FaultKind::MasterDies
            | FaultKind::MasterDiesAtWrite
            | FaultKind::MasterStandsStill
            | FaultKind::SlowDisk
            | FaultKind::DiskFull
            | FaultKind::ClockJumps
            | FaultKind::NewRelease
            | FaultKind::DiskLost => {
                if let Some(node) = self.some_master() {
                    self.trouble_master(node, wrong);
                }
            }
            FaultKind::MasterCutOff
            | FaultKind::OneWayCut
            | FaultKind::Split
            | FaultKind::AgentCutOff
            | FaultKind::ClientCutOff
            | FaultKind::BadWeather => self.trouble_network(wrong),
            FaultKind::SeatsChange => self.wish_for_seats(),
            FaultKind::TransferLeadership => self.operator.wish(OperatorGoal::TransferLeadership),
            FaultKind::OperatorKills => self.operator.wish(OperatorGoal::Kill),
            FaultKind::AgentDies
            | FaultKind::AgentDiesAtRecord
            | FaultKind::AgentStandsStill
            | FaultKind::AgentClockJumps
            | FaultKind::MachineReboots
            | FaultKind::MachineWiped
            | FaultKind::MachineChanges => self.trouble_agent(wrong),
            FaultKind::ClientReplaced | FaultKind::ClientStandsStill => self.trouble_client(wrong),
        }
    }

    #[expect(
        clippy::wildcard_enum_match_arm,
        reason = "called with faults of its kind only; the last arm is one of them"
    )]
    fn trouble_master(&mut self, node: u64, wrong: FaultKind) {
        let (now, restart) = (self.now(), self.some_time(20, 2_000));
        let until = self.some_time(100, 2_000);
        let draw = self.rng.between(1, 6);
        let Some(process) = self.masters.get_mut(&node) else {
            return;
        };
        match wrong {
            FaultKind::MasterDiesAtWrite => {
                let (writes, flushes) = process.disk.operations();
                match self.rng.below(3) {
                    0 => process.faults.fail_writes = vec![writes + draw],
                    1 => process.faults.fail_flushes = vec![flushes + draw],
                    // Also in the middle of a snapshot, or between it and its record.
                    _ => process.faults.gone_at = Some(process.disk.steps() + draw),
                }
                process.disk.set_faults(process.faults.clone());
            }
            FaultKind::MasterStandsStill => self.pause_master(node, now + until),
            FaultKind::SlowDisk => {
                let flush = process.flush;
                process.set_flush(self.rng.between(10, 300) * MILLISECOND);
                self.agenda
                    .after(until, SimEvent::Goes(Fault::Fast { node, flush }));
            }
            FaultKind::DiskFull => {
                process.faults.space_low = true;
                process.faults.no_snapshots = true;
                process.faults.no_room = until.is_multiple_of(2);
                process.disk.set_faults(process.faults.clone());
                self.agenda
                    .after(until, SimEvent::Goes(Fault::Room { node }));
            }
            FaultKind::ClockJumps => {
                process.clock_error = self.rng.pick(&JUMPS).unwrap_or(0);
            }
            FaultKind::NewRelease => {
                process.level = 1;
                self.crash_master(node);
                self.agenda.after(restart, SimEvent::MasterStarts { node });
            }
            FaultKind::DiskLost => self.lose_disk(node),
            _ => {
                self.crash_master(node);
                self.agenda.after(restart, SimEvent::MasterStarts { node });
            }
        }
    }

    /// Destroys a master's disk. The operator replaces that master with one that has a new id.
    fn lose_disk(&mut self, node: u64) {
        // Losing a second disk before the first master is replaced could destroy the quorum.
        let Some(leader) = self.leader() else { return };
        if !self.operator.is_settled() || self.unsettled_seats(leader).is_some() {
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
            self.begin_again(node);
            return;
        }
        if self.is_birth_known(node) && self.rng.chance(500) {
            self.say(|| format!("master {node} restarts on an empty disk under its old id"));
            self.begin_again(node);
            self.facts.impostors += 1;
            self.operator.wish(OperatorGoal::Replace(node));
            return;
        }
        self.say(|| format!("the disk of master {node} is lost"));
        self.retire(node);
        self.operator.wish(OperatorGoal::Replace(node));
    }

    /// Another store under the same node id.
    fn begin_again(&mut self, node: u64) {
        let before = self.masters.get(&node);
        let (founders, life) = before.map_or_else(Default::default, |before| {
            (before.founders.clone(), before.life)
        });
        self.found_master(node, founders);
        if let Some(process) = self.masters.get_mut(&node) {
            process.life = life;
        }
    }

    /// Whether all other masters know this master's store, so that they would reject another.
    fn is_birth_known(&self, node: u64) -> bool {
        let mut others = self
            .masters
            .iter()
            .filter(|(id, it)| **id != node && !it.retired);
        others.all(|(_, other)| {
            let running = other.running.as_ref();
            running.is_some_and(|running| {
                running
                    .master
                    .read_state(|state| state.is_another_life(node, u64::MAX))
            })
        })
    }

    fn wish_for_seats(&mut self) {
        // As long as a disk is lost, one voter fewer could be one too few.
        let Some(leader) = self.leader() else { return };
        if !self.operator.is_settled() || self.unsettled_seats(leader).is_some() {
            return;
        }
        let Some(node) = self.some_master() else {
            return;
        };
        match self.rng.below(3) {
            0 => self.operator.wish(OperatorGoal::Replace(node)),
            1 => {
                self.operator.wish(OperatorGoal::Add);
                self.operator.wish(OperatorGoal::Remove(node));
            }
            _ => {
                self.operator.wish(OperatorGoal::AddLearner);
                self.operator.wish(OperatorGoal::PromoteLast);
                self.operator.wish(OperatorGoal::Remove(node));
            }
        }
    }

    #[expect(
        clippy::wildcard_enum_match_arm,
        reason = "called with faults of its kind only; the last arm is one of them"
    )]
    fn trouble_network(&mut self, wrong: FaultKind) {
        let until = self.some_time(100, 2_500);
        let everybody = self.everybody();
        let mut ways = Vec::new();
        match wrong {
            FaultKind::BadWeather => {
                self.network.weather = LinkFaults {
                    lost: self.rng.below(200),
                    twice: self.rng.below(150),
                    overtaken: self.rng.below(150),
                    delay: self.rng.below(80) * MILLISECOND,
                };
                self.agenda.after(until, SimEvent::Goes(Fault::Clears));
                return;
            }
            FaultKind::MasterCutOff => {
                let Some(node) = self.some_master() else {
                    return;
                };
                let from = Endpoint::Master(node);
                let masters_only = self.rng.chance(500);
                for other in everybody {
                    if !masters_only || matches!(other, Endpoint::Master(_)) {
                        ways.extend([(from, other), (other, from)]);
                    }
                }
            }
            FaultKind::Split => ways = self.two_sides(&everybody),
            FaultKind::OneWayCut => {
                let Some(node) = self.some_master() else {
                    return;
                };
                let from = Endpoint::Master(node);
                let outward = self.rng.chance(500);
                let all = self.rng.chance(300);
                for other in everybody {
                    if all || self.rng.chance(400) {
                        ways.push(if outward {
                            (from, other)
                        } else {
                            (other, from)
                        });
                    }
                }
            }
            _ => {
                let place = if wrong == FaultKind::AgentCutOff {
                    Endpoint::Agent(self.some_agent())
                } else {
                    let Some(client) = self.some_client() else {
                        return;
                    };
                    Endpoint::Client(client)
                };
                for other in everybody {
                    ways.extend([(place, other), (other, place)]);
                }
            }
        }
        for (from, to) in &ways {
            self.network.cut(*from, *to);
        }
        self.agenda.after(until, SimEvent::Goes(Fault::Heals(ways)));
    }

    /// Every way between two halves.
    fn two_sides(&mut self, everybody: &[Endpoint]) -> Vec<(Endpoint, Endpoint)> {
        let sides: Vec<bool> = everybody.iter().map(|_| self.rng.chance(500)).collect();
        let mut ways = Vec::new();
        for (a, first) in everybody.iter().zip(&sides) {
            for (b, second) in everybody.iter().zip(&sides) {
                if first != second {
                    ways.push((*a, *b));
                }
            }
        }
        ways
    }

    fn everybody(&self) -> Vec<Endpoint> {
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
    fn trouble_agent(&mut self, wrong: FaultKind) {
        let agent = self.some_agent();
        let (now, restart) = (self.now(), self.some_time(20, 3_000));
        match wrong {
            FaultKind::AgentDiesAtRecord => {
                let at = (self.rng.between(1, 4), self.rng.chance(500));
                if let Some(process) = self.agents.get_mut(agent) {
                    process.die_at_record = Some(at);
                }
                return;
            }
            FaultKind::AgentStandsStill => {
                let until = now + self.some_time(200, 7_000);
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
                    process.clock_error = jump;
                    self.facts.agent_clocks += 1;
                }
                return;
            }
            FaultKind::MachineReboots => self.reboot_agent(agent, false),
            FaultKind::MachineWiped => self.reboot_agent(agent, true),
            _ => {
                // What was handed over and had not begun may have come to nothing.
                let nothing_came = self.rng.chance(300);
                self.crash_agent(agent);
                if let Some(process) = self.agents.get_mut(agent)
                    && nothing_came
                {
                    let began =
                        |run: &crate::world::agents::Process| run.state != ProcessState::Preparing;
                    process.processes.retain(|_, run| began(run));
                }
            }
        }
        self.agenda.after(restart, SimEvent::AgentStarts { agent });
    }

    fn trouble_client(&mut self, wrong: FaultKind) {
        let Some(client) = self.some_client() else {
            return;
        };
        let until = self.now() + self.some_time(200, 6_000);
        if wrong == FaultKind::ClientStandsStill {
            self.pause_client(client, until);
            return;
        }
        let Some(framework) = self.clients.get(client).map(|it| it.framework) else {
            return;
        };
        // One that is only thought to be dead goes on until it is told.
        if self.rng.chance(500) {
            self.end_client(client);
        }
        self.start_client(framework);
    }

    pub(crate) fn goes(&mut self, fault: Fault) {
        match fault {
            Fault::Heals(ways) => {
                for (from, to) in ways {
                    self.network.heal(from, to);
                }
            }
            Fault::Clears => self.network.weather = LinkFaults::default(),
            Fault::Fast { node, flush } => {
                if let Some(process) = self.masters.get_mut(&node) {
                    process.set_flush(flush);
                }
            }
            Fault::Room { node } => {
                if let Some(process) = self.masters.get_mut(&node) {
                    process.faults.space_low = false;
                    process.faults.no_snapshots = false;
                    process.faults.no_room = false;
                    process.disk.set_faults(process.faults.clone());
                }
            }
            Fault::Alone { lasts } => self.leave_alone(lasts),
            Fault::Dark { lasts } => self.go_dark(lasts),
            Fault::Syncs => {
                for process in self.masters.values() {
                    sync(&process.disk, &process.faults);
                }
            }
        }
    }

    /// Keeps frameworks disconnected for a while, so that their failover timeouts run.
    fn leave_alone(&mut self, lasts: Time) {
        if self.quiet {
            return;
        }
        self.say(|| "fault: frameworks lose their streams, then all masters crash".to_owned());
        let until = self.now() + lasts;
        for client in 0..self.clients.len() {
            if let Some(stream) = self.clients.get(client).and_then(|it| it.stream) {
                self.hang_up(stream);
                self.client_lost_stream(client, stream);
            }
            self.pause_client(client, until);
        }
        let soon = self.some_time(50, 700);
        let dark = SimEvent::Goes(Fault::Dark { lasts });
        self.agenda.after(soon, dark);
    }

    fn go_dark(&mut self, lasts: Time) {
        if self.quiet {
            return;
        }
        let running = self.masters.iter().filter(|(_, it)| it.running.is_some());
        let running: Vec<u64> = running.map(|(node, _)| *node).collect();
        for node in running {
            self.crash_master(node);
            let back = lasts + self.some_time(0, 300);
            self.agenda.after(back, SimEvent::MasterStarts { node });
        }
    }

    /// Stops injecting faults and restarts everything that can restart.
    pub(crate) fn calm_down(&mut self) {
        self.quiet = true;
        self.say(|| "fault injection ends".to_owned());
        self.network.heal_all();
        let lies = self.variant == Some(Variant::AcknowledgeBeforeDurable);
        for (node, process) in &mut self.masters {
            process.faults = FaultPlan {
                flushes_lie: lies,
                snapshots_lie: process.faults.snapshots_lie,
                ..FaultPlan::default()
            };
            process.disk.set_faults(process.faults.clone());
            process.flush = process.flush.min(MILLISECOND);
            self.agenda
                .after(10_000, SimEvent::MasterStarts { node: *node });
        }
        for agent in 0..self.agents.len() {
            if let Some(process) = self.agents.get_mut(agent) {
                process.die_at_record = None;
            }
            self.agenda.after(10_000, SimEvent::AgentStarts { agent });
        }
        // Of each framework the newest process is the one that counts.
        for framework in 0..self.plan.frameworks {
            let mine = self.clients.iter().enumerate();
            let alive = mine.filter(|(_, it)| it.framework == framework && it.alive);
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
