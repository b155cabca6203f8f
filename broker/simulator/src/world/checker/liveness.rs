//! Checks liveness: after the last fault the cluster must recover within a bound, and a short pause
//! of one follower must not cause an election.

use mete_agent::core::AgentCore;
use mete_model::{RunId, TaskPhase};
use mete_state::{DesiredMembership, State};

use crate::event_queue::{MILLISECOND, SECOND};
use crate::network::MAX_DUPLICATE_DELAY_MS;
use crate::world::World;
use crate::world::agents::ProcessState;
use crate::world::masters::address;

/// A framework requests its final task again if it has not launched within this time.
const RETRY_INTERVAL: u64 = 10 * SECOND;

impl World {
    /// Runs until the cluster has recovered, then makes the final checks.
    pub(crate) fn recover(&mut self) {
        let end = self.now() + Self::recovery_timeout();
        let mut unmet = vec!["the recovery check never ran".to_owned()];
        while self.checkers.violations.is_empty() && !unmet.is_empty() && self.now() < end {
            let next = self.now() + 200 * MILLISECOND;
            self.run_until(next);
            self.close_clients();
            unmet = self.unmet();
        }
        if !self.checkers.violations.is_empty() {
            return;
        }
        if !unmet.is_empty() {
            let bound = Self::recovery_timeout() / SECOND;
            let detail = format!("{bound} s after the last fault: {}", unmet.join("; "));
            self.violated("liveness", detail);
            return;
        }
        self.log(|| "the cluster has recovered".to_owned());
        self.check_follower_pause();
        if self.checkers.violations.is_empty() {
            self.final_checks();
        }
    }

    /// Makes the newest process of each framework request its final task.
    fn close_clients(&mut self) {
        let now = self.now();
        for framework in 0..self.plan.frameworks {
            let Some(client) = self.newest_client(framework) else {
                continue;
            };
            let (closing, keep) = match self.clients.get(client) {
                Some(process) => (process.closing, self.last_runs(client)),
                None => continue,
            };
            if !closing {
                self.close_client(client);
                self.operator.record_close(framework, now);
                continue;
            }
            self.kill_other_runs(client, &keep);
            let runs = self.clients.get(client).map(|it| &it.runs);
            let waits = keep
                .iter()
                .all(|run| runs.is_none_or(|runs| !runs.contains_key(run)));
            if waits && now > self.operator.closed_at(framework) + RETRY_INTERVAL {
                self.operator.record_close(framework, now);
                self.request_final_task(client);
            }
        }
    }

    fn newest_client(&self, framework: usize) -> Option<usize> {
        let clients = self.clients.iter().enumerate();
        let ready = clients.filter(|(_, it)| it.framework == framework && it.alive && it.ready);
        let newest = ready.max_by_key(|(_, it)| it.incarnation);
        newest.map(|(client, _)| client)
    }

    /// Runs that a closing process has launched since it began to close.
    fn last_runs(&self, client: usize) -> Vec<RunId> {
        let Some(process) = self.clients.get(client) else {
            return Vec::new();
        };
        let runs = process.runs.iter().filter(|(run, _)| process.is_last(run));
        // One is enough, so take the most advanced.
        let furthest = runs.max_by_key(|(_, seen)| seen.phase.min(TaskPhase::Running));
        furthest.map(|(run, _)| run.clone()).into_iter().collect()
    }

    /// The recovery conditions that are still unmet.
    fn unmet(&mut self) -> Vec<String> {
        let mut unmet = Vec::new();
        for (agent, process) in self.agents.iter().enumerate() {
            if !process.is_linked() {
                unmet.push(format!("agent {agent} has not reconnected"));
            }
        }
        if !self.operator.is_settled() {
            unmet.push("the operator has unfinished requests".to_owned());
        }
        for framework in 0..self.plan.frameworks {
            let served = self.newest_client(framework).is_some_and(|client| {
                let last = self.last_runs(client);
                let runs = &self.clients[client].runs;
                let is_up = |run: &RunId| {
                    runs.get(run)
                        .is_some_and(|it| it.phase == TaskPhase::Running)
                };
                self.clients[client].closing && last.iter().any(is_up)
            });
            if !served {
                unmet.push(format!(
                    "framework {framework} is not running its final task"
                ));
            }
        }
        match self.leader() {
            None => unmet.push(format!("no master leads: {}", self.replica_statuses())),
            Some(leader) => {
                self.unmet_membership(leader, &mut unmet);
                self.unmet_runs(leader, &mut unmet);
            }
        }
        unmet
    }

    /// How the Raft membership differs from the desired one, according to this leader.
    pub(crate) fn membership_mismatch(&self, leader: u64) -> Option<String> {
        let running = self.masters.get(&leader)?.running.as_ref()?;
        let members = running.master.replica().members();
        let nodes_with = |membership: DesiredMembership| {
            running.master.read_state(|state| {
                let masters = state
                    .masters()
                    .filter(|master| master.membership == membership);
                masters.map(|master| master.node).collect::<Vec<u64>>()
            })
        };
        let desired = (
            nodes_with(DesiredMembership::Voter),
            nodes_with(DesiredMembership::Learner),
        );
        let actual = (members.voters.clone(), members.learners.clone());
        let settled = !members.changing
            && desired == actual
            && nodes_with(DesiredMembership::Leaving).is_empty();
        (!settled).then(|| format!("the Raft members are {actual:?}, but should be {desired:?}"))
    }

    /// Each replica's status, for a message.
    fn replica_statuses(&self) -> String {
        let running = self.masters.iter().filter_map(|(node, process)| {
            let replica = process.running.as_ref()?.master.replica();
            let status = replica.status();
            let (first, last) = (replica.applied_index(), replica.last_index());
            let members = replica.members();
            let (role, term) = (status.role, status.term);
            Some(format!(
                "master {node} is {role:?} in term {term}, applied {first} of {last}, {members:?}"
            ))
        });
        running.collect::<Vec<String>>().join(", ")
    }

    fn unmet_membership(&self, leader: u64, unmet: &mut Vec<String>) {
        let Some(running) = self.masters.get(&leader).and_then(|it| it.running.as_ref()) else {
            return;
        };
        unmet.extend(self.membership_mismatch(leader));
        let replica = running.master.replica();
        let members = replica.members();
        let index = replica.applied_index();
        for node in members.voters.iter().chain(&members.learners) {
            let process = self.masters.get(node).and_then(|it| it.running.as_ref());
            let applied = process.map_or(0, |it| it.master.replica().applied_index());
            if applied != index {
                unmet.push(format!(
                    "master {node} has applied index {applied}, but the leader is at {index}"
                ));
            }
        }
    }

    fn unmet_runs(&self, leader: u64, unmet: &mut Vec<String>) {
        let Some(running) = self.masters.get(&leader).and_then(|it| it.running.as_ref()) else {
            return;
        };
        let (live, open) = running.master.read_state(|state| {
            let live = state.all_runs().filter(|run| !run.phase.is_terminal());
            let open = state
                .all_runs()
                .filter(|run| run.phase.is_terminal() || run.unacknowledged().next().is_some());
            (live.count(), open.count())
        });
        let alive = |run: &crate::world::agents::Process| run.state == ProcessState::Alive;
        let processes = self
            .agents
            .iter()
            .flat_map(|agent| agent.processes.values());
        let alive = processes.filter(|run| alive(run)).count();
        let held: usize = self
            .agents
            .iter()
            .filter_map(|agent| agent.core.as_ref())
            .map(|core: &AgentCore| core.held().len())
            .sum();
        let last = self.plan.frameworks;
        if (live, alive, held, open) != (last, last, last, 0) {
            unmet.push(format!(
                "expected {last} live runs: the state has {live}, machines have {alive}, agents \
                 hold {held}, and {open} runs have unacknowledged statuses"
            ));
        }
    }

    /// Pauses a follower briefly. It must not start an election, and the leader must not change.
    fn check_follower_pause(&mut self) {
        // A late duplicate of an operator's call may still transfer the leadership.
        self.run_until(self.now() + (MAX_DUPLICATE_DELAY_MS + 500) * MILLISECOND);
        let Some(leader) = self.leader() else { return };
        let term = |world: &mut Self| {
            let running = world.running(leader)?;
            let status = running.master.replica().status();
            status.ready.then_some(status.term)
        };
        let before = term(self);
        let members = self.running(leader).map(|running| {
            let members = running.master.replica().members();
            members.voters.clone()
        });
        let others = members.unwrap_or_default();
        let others: Vec<u64> = others.into_iter().filter(|node| *node != leader).collect();
        let Some(node) = self.rng.pick(&others) else {
            return;
        };
        if let Some(running) = self.running(node) {
            running.was_candidate = false;
        }
        let until = self.now() + self.random_delay(800, 1_600);
        self.pause_master(node, until);
        self.run_until(until + 500 * MILLISECOND);
        let was_candidate = self
            .running(node)
            .is_some_and(|running| running.was_candidate);
        if was_candidate {
            let detail = format!("master {node} started an election after a short pause");
            self.violated("liveness", detail);
        }
        if self.checkers.violations.is_empty() && term(self) != before {
            let detail =
                format!("master {leader} lost its leadership because master {node} paused");
            self.violated("liveness", detail);
        }
    }

    /// Checks the invariants of every replica's state.
    pub(crate) fn check_invariants(&mut self) {
        let mut violations = Vec::new();
        for (node, process) in &self.masters {
            let Some(running) = &process.running else {
                continue;
            };
            running.master.read_state(|state| {
                for violation in mete_state::invariants::check(state) {
                    violations.push(format!("master {node}: {violation}"));
                }
            });
        }
        for detail in violations {
            self.violated("ledger", detail);
        }
    }

    fn final_checks(&mut self) {
        self.check_invariants();
        let Some(leader) = self.leader() else {
            self.violated("liveness", "no master leads at the end".to_owned());
            return;
        };
        let Some(running) = self.running(leader) else {
            return;
        };
        let state = running.master.read_state(State::clone);
        let founders: Vec<u64> = (1..=self.plan.masters).collect();
        let founders = founders.into_iter().map(|node| (node, address(node)));
        let initial = State::founded(&founders.collect());
        for detail in self.checkers.history.finish(initial, &state) {
            self.violated("history", detail);
        }
        for detail in self.checkers.status.finish(&state) {
            self.violated("status", detail);
        }
        for detail in self.checkers.linear.finish() {
            self.violated("linear", detail);
        }
        self.digest.add(state.digest());
    }
}
