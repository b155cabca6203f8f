//! The scripted operator: creates roles, requests membership changes and kills, and starts a
//! process for every master that the state lists.

use std::collections::{BTreeMap, VecDeque};

use mete_broker::request::{Refusal, Reply, Request};
use mete_model::RunId;
use mete_model::quota::{Kind, RolePatch, RootPatch};
use mete_state::DesiredMembership::{Learner, Leaving, Voter};
use mete_state::command::{AddMaster, SetMaster};
use mete_state::{ChangeRoles, Command};

use crate::event_queue::{MILLISECOND, Time};
use crate::network::Endpoint;
use crate::random::Rng;
use crate::world::clients::role;
use crate::world::masters::address;
use crate::world::workload::licences;
use crate::world::{Answer, SimEvent, World};

/// An operation that the operator is to perform.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum OperatorGoal {
    /// Create this framework's role.
    Role(usize),
    /// Set the guarantee of the first framework's role.
    Guarantee,
    /// Replace this master.
    Replace(u64),
    /// Add a voter.
    Add,
    /// Add a learner.
    AddLearner,
    /// Promote the master that was added last.
    PromoteLast,
    /// Remove this master.
    Remove(u64),
    TransferLeadership,
    /// Kill a random run.
    Kill,
}

/// The operator's queue of operations.
#[derive(Debug)]
pub(crate) struct Operator {
    rng: Rng,
    goals: VecDeque<OperatorGoal>,
    /// The pending call and its deadline.
    call: Option<(u64, Time)>,
    /// The request for the current operation, kept so that a retry is identical.
    action: Option<Request>,
    last_added: u64,
    /// When each framework last requested its final task.
    closed: BTreeMap<usize, Time>,
}

impl Operator {
    pub(crate) fn new(rng: Rng) -> Self {
        Self {
            rng,
            goals: VecDeque::from([
                OperatorGoal::Role(0),
                OperatorGoal::Role(1),
                OperatorGoal::Guarantee,
            ]),
            call: None,
            action: None,
            last_added: 0,
            closed: BTreeMap::new(),
        }
    }

    pub(crate) fn record_close(&mut self, framework: usize, at: Time) {
        self.closed.insert(framework, at);
    }

    pub(crate) fn closed_at(&self, framework: usize) -> Time {
        self.closed.get(&framework).copied().unwrap_or(0)
    }

    pub(crate) fn enqueue(&mut self, goal: OperatorGoal) {
        if self.goals.len() < 8 {
            self.goals.push_back(goal);
        }
    }

    /// Whether no operation is queued.
    pub(crate) fn is_settled(&self) -> bool {
        self.goals.is_empty()
    }
}

impl World {
    pub(crate) fn operator_tick(&mut self) {
        self.queue.after(100 * MILLISECOND, SimEvent::OperatorTick);
        self.start_missing_masters();
        let now = self.now();
        if self.operator.call.is_some_and(|(_, until)| now < until) {
            return;
        }
        self.operator.call = None;
        let Some(goal) = self.operator.goals.front().copied() else {
            return;
        };
        let Some(leader) = self.leader() else { return };
        let action = match self.operator.action.clone() {
            Some(action) => Some(action),
            None => self.action_of(goal, leader),
        };
        let Some(action) = action else {
            self.operator.goals.pop_front();
            return;
        };
        self.operator.action = Some(action.clone());
        let call = self.send_call(Endpoint::Operator, leader, action);
        self.operator.call = Some((call, now + 2_000 * MILLISECOND));
    }

    /// Builds the request for an operation from the leader's state; `None` if it does not apply.
    fn action_of(&mut self, goal: OperatorGoal, leader: u64) -> Option<Request> {
        let running = self.running(leader)?;
        let (voters, last) = running.master.read_state(|state| {
            let voters = state.masters().filter(|master| master.membership == Voter);
            (
                voters.map(|it| it.node).collect::<Vec<_>>(),
                state.last_master(),
            )
        });
        let next = last + 1;
        let mut runs = Vec::new();
        if goal == OperatorGoal::Kill {
            running.master.read_state(|state| {
                let live = state.all_runs().filter(|run| !run.phase.is_terminal());
                runs.extend(live.map(|run| (run.framework, run.id.clone())));
            });
        }
        let actor = || "operator".to_owned();
        let add = |membership, replaces| {
            Command::AddMaster(AddMaster {
                address: address(next),
                membership,
                replaces,
                above: 0,
                actor: actor(),
            })
        };
        let set =
            |node, membership| Command::SetMaster(SetMaster::membership(node, membership, actor()));
        let command = match goal {
            OperatorGoal::Role(framework) => Command::SetRole {
                path: role(framework),
                weight_milli: None,
                actor: actor(),
            },
            OperatorGoal::Guarantee => Command::ChangeRoles(self.guarantee(actor())?),
            OperatorGoal::Replace(node) if voters.contains(&node) => {
                self.operator.last_added = next;
                add(Voter, node)
            }
            OperatorGoal::Add if voters.len() < 6 => {
                self.operator.last_added = next;
                add(Voter, 0)
            }
            OperatorGoal::AddLearner if voters.len() < 6 => {
                self.operator.last_added = next;
                add(Learner, 0)
            }
            OperatorGoal::PromoteLast => set(self.operator.last_added, Voter),
            OperatorGoal::Remove(node) if voters.len() > 3 && voters.contains(&node) => {
                set(node, Leaving)
            }
            OperatorGoal::TransferLeadership => {
                let (to, dry_run) = (None, false);
                return Some(Request::TransferLeadership { to, dry_run });
            }
            OperatorGoal::Kill => {
                let (framework, run): (_, RunId) = self.operator.rng.pick(&runs)?;
                self.checkers.status.kill_requested(framework, &run);
                Command::KillByOperator {
                    runs: vec![(framework, run)],
                    grace: None,
                    reason: "the operator says so".to_owned(),
                    actor: actor(),
                }
            }
            OperatorGoal::Replace(_)
            | OperatorGoal::Add
            | OperatorGoal::AddLearner
            | OperatorGoal::Remove(_) => return None,
        };
        Some(Request::operator(command))
    }

    fn guarantee(&self, actor: String) -> Option<ChangeRoles> {
        let (milli, grace) = self.plan.guarantee?;
        let patch = RolePatch {
            guarantee: BTreeMap::from([(Kind::Cpu, Some(milli))]),
            grace: Some(grace),
            ..RolePatch::default()
        };
        Some(ChangeRoles {
            roles: BTreeMap::from([(role(0), Some(patch))]),
            root: RootPatch {
                overcommit: Some(true),
                counted: licences(2)
                    .iter()
                    .map(|(name, count)| (Kind::Counted(name.clone()), Some(count)))
                    .collect(),
                sharing: Default::default(),
            },
            actor,
            ..ChangeRoles::default()
        })
    }

    pub(crate) fn operator_answered(&mut self, call: u64, answer: Result<Answer, Refusal>) {
        let is_ours = self
            .operator
            .call
            .is_some_and(|(pending, _)| pending == call);
        if !is_ours {
            return;
        }
        match answer {
            Ok(answer) => {
                self.log(|| format!("the operator completed {:?}", self.operator.action));
                if let Reply::Applied { revision, verdict } = &answer.reply {
                    let history = &mut self.checkers.history;
                    history.acknowledged((None, 0, 0), *revision, Some(verdict));
                }
                self.operator.goals.pop_front();
                self.operator.action = None;
                self.operator.call = None;
            }
            Err(refusal) if refusal.code().is_retryable() => {
                let retry_at = self.queue.now() + 200 * MILLISECOND;
                self.operator.call = Some((0, retry_at));
            }
            Err(refusal) => {
                self.log(|| format!("the operator's request was rejected: {refusal}"));
                self.operator.goals.pop_front();
                self.operator.action = None;
                self.operator.call = None;
            }
        }
    }

    /// Starts each newly added master on an empty disk.
    fn start_missing_masters(&mut self) {
        let Some(leader) = self.leader() else { return };
        let Some(running) = self.running(leader) else {
            return;
        };
        let named: Vec<u64> = running.master.read_state(|state| {
            let masters = state.masters().filter(|it| it.membership != Leaving);
            masters.map(|master| master.node).collect()
        });
        for node in named {
            if !self.masters.contains_key(&node) {
                self.log(|| format!("master {node} joins"));
                self.create_master(node, Vec::new());
            }
        }
    }
}
