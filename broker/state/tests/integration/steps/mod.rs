//! Generates the steps of random command sequences, and turns each into a command for the current
//! state.

#![expect(
    clippy::wildcard_enum_match_arm,
    reason = "each function handles one family of steps"
)]

use mete_model::{ClaimTerms, RunId, Span, Terms};
use mete_state::command::{AddMaster, Launch, SetMaster, StoreDelete, StorePut, Subscribe};
use mete_state::{Caller, Command, DesiredMembership, State};
use proptest::prelude::*;

mod agents;
mod partitions;
mod sizes;
mod tickets;

pub(crate) use partitions::{gang_step, partition_step};

use crate::support::{agent_id, claim, claim_id, framework_id, role, run_id, settings};

/// One step. Its small numbers are interpreted against the current state.
#[derive(Clone, Debug)]
pub(crate) enum Step {
    Admit {
        agent: u8,
        key: u8,
        boot: u8,
        cpu: u8,
        held: u8,
    },
    Condition {
        agent: u8,
        lost: u8,
    },
    RemoveAgent(u8),
    Deactivate {
        agent: u8,
        pause: u8,
    },
    Reactivate(u8),
    MarkReplaceable(u8),
    Replace(u8),
    Gang(u8),
    Subscribe {
        framework: u8,
        name: u8,
        old: u8,
        roles: u8,
        suppressed: u8,
        timeout: u8,
    },
    Disconnect {
        framework: u8,
        old: u8,
    },
    Update {
        caller: CallerSeed,
        roles: u8,
        suppressed: u8,
    },
    Demand {
        caller: CallerSeed,
        version: u8,
        claim: u8,
        count: u8,
        remove: u8,
        cpu: u8,
    },
    Suppress {
        caller: CallerSeed,
        role: u8,
        on: bool,
    },
    SuppressByOperator {
        framework: u8,
        suppress: u8,
        revive: u8,
    },
    Launch {
        caller: CallerSeed,
        agent: u8,
        tasks: [Task; 3],
        count: u8,
        each: bool,
        claim: u8,
        role: u8,
    },
    Kill {
        caller: CallerSeed,
        run: u8,
        grace: u8,
    },
    KillByOperator {
        framework: u8,
        run: u8,
        grace: u8,
    },
    Statuses {
        agent: u8,
        items: [(u8, u8, u8, u8); 2],
    },
    Acknowledge {
        caller: CallerSeed,
        items: [(u8, u8); 2],
    },
    Store {
        caller: CallerSeed,
        key: u8,
        value: u8,
        expected: u8,
        delete: bool,
    },
    Teardown(CallerSeed),
    RemoveFramework(u8),
    ExpireFramework(u8, u8),
    SetRole {
        role: u8,
        weight: u8,
    },
    RemoveRole(u8),
    AddMaster {
        address: u8,
        replaces: u8,
        above: u8,
    },
    SetMaster {
        node: u8,
        address: u8,
        membership: u8,
        replaces: u8,
    },
    RemoveMaster(u8),
    RaiseLevel(u8),
    /// The cause, the agent and the number of victims.
    OpenTicket(u8, u8, u8),
    /// The framework, the kind of answer, and the run or agent that it names.
    AnswerReclaim(u8, u8, u8),
    CancelTicket(u8),
    /// The run and its new size.
    Resize(Task),
    /// Agent, and whether it ends.
    Drain(u8, bool),
    Tick,
    /// Minutes, and whether it is an outage.
    MoveClock(i8, bool),
    Wait(u8),
    Due,
    Repeat,
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct CallerSeed {
    pub(crate) framework: u8,
    pub(crate) old: u8,
    pub(crate) call: u8,
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct Task {
    pub(crate) run: u8,
    pub(crate) cpu: u8,
    pub(crate) cores: u8,
    pub(crate) device: u8,
    /// Which policy it has.
    pub(crate) policy: u8,
    /// The run that it replaces, usually none.
    pub(crate) replaces: u8,
}

fn caller_seed() -> impl Strategy<Value = CallerSeed> {
    (0..3_u8, 0..8_u8, 0..40_u8).prop_map(|(framework, old, call)| CallerSeed {
        framework,
        old,
        call,
    })
}

fn any_task() -> impl Strategy<Value = Task> {
    let held = (0..8_u8, 0..16_u8, 0..8_u8);
    (0..12_u8, held, 0..6_u8, 0..6_u8).prop_map(|(run, held, policy, replaces)| Task {
        run,
        cpu: held.0,
        cores: held.1,
        device: held.2,
        policy,
        replaces,
    })
}

/// Framework, run, sequence, phase.
fn any_status() -> impl Strategy<Value = (u8, u8, u8, u8)> {
    (0..3_u8, 0..12_u8, 0..6_u8, 0..9_u8)
}

fn boot() -> impl Strategy<Value = u8> {
    prop_oneof![5 => Just(0_u8), 1 => 1..3_u8]
}

pub(crate) fn step() -> impl Strategy<Value = Step> {
    let n = || 0..8_u8;
    prop_oneof![
        3 => (0..4_u8, 0..5_u8, boot(), n(), any::<u8>()).prop_map(|(agent, key, boot, cpu, held)| {
            Step::Admit { agent, key, boot, cpu, held }
        }),
        2 => (0..4_u8, 0..4_u8).prop_map(|(agent, lost)| Step::Condition { agent, lost }),
        1 => (0..8_u8).prop_map(Step::RemoveAgent),
        // Only one agent, so that the others keep getting tasks.
        1 => (3..5_u8, n()).prop_map(|(agent, pause)| Step::Deactivate { agent, pause }),
        1 => (3..5_u8).prop_map(Step::Reactivate),
        3 => (0..4_u8).prop_map(Step::MarkReplaceable),
        4 => (0..4_u8).prop_map(Step::Replace),
        3 => (0..5_u8, 0..3_u8, n(), n(), n(), n()).prop_map(
            |(framework, name, old, roles, suppressed, timeout)| Step::Subscribe {
                framework, name, old, roles, suppressed, timeout,
            }
        ),
        1 => (0..3_u8, n()).prop_map(|(framework, old)| Step::Disconnect { framework, old }),
        1 => (caller_seed(), n(), n()).prop_map(|(caller, roles, suppressed)| {
            Step::Update { caller, roles, suppressed }
        }),
        4 => (caller_seed(), 0..6_u8, 0..3_u8, n(), 0..6_u8, 0..3_u8).prop_map(
            |(caller, version, claim, count, remove, cpu)| {
                Step::Demand { caller, version, claim, count, remove, cpu }
            }
        ),
        1 => (caller_seed(), 0..4_u8, any::<bool>()).prop_map(|(caller, role, on)| {
            Step::Suppress { caller, role, on }
        }),
        1 => (0..3_u8, n(), n()).prop_map(|(framework, suppress, revive)| {
            Step::SuppressByOperator { framework, suppress, revive }
        }),
        12 => (caller_seed(), 0..4_u8, [any_task(), any_task(), any_task()],
            1..4_u8, any::<bool>(), n(), n())
            .prop_map(|(caller, agent, tasks, count, each, claim, role)| {
                Step::Launch { caller, agent, tasks, count, each, claim, role }
            }),
        3 => (caller_seed(), 0..12_u8, n()).prop_map(|(caller, run, grace)| {
            Step::Kill { caller, run, grace }
        }),
        1 => (0..3_u8, 0..12_u8, n()).prop_map(|(framework, run, grace)| {
            Step::KillByOperator { framework, run, grace }
        }),
        12 => (0..4_u8, [any_status(), any_status()])
            .prop_map(|(agent, items)| Step::Statuses { agent, items }),
        6 => (caller_seed(), [(0..12_u8, 0..6_u8), (0..12_u8, 0..6_u8)])
            .prop_map(|(caller, items)| Step::Acknowledge { caller, items }),
        3 => (caller_seed(), 0..4_u8, n(), n(), any::<bool>()).prop_map(
            |(caller, key, value, expected, delete)| {
                Step::Store { caller, key, value, expected, delete }
            }
        ),
        1 => caller_seed().prop_map(Step::Teardown),
        1 => (0..6_u8).prop_map(Step::RemoveFramework),
        1 => (0..6_u8, n()).prop_map(|(number, old)| Step::ExpireFramework(number, old)),
        2 => (0..4_u8, 0..3_u8).prop_map(|(role, weight)| Step::SetRole { role, weight }),
        1 => (0..4_u8).prop_map(Step::RemoveRole),
        1 => (0..6_u8, 0..6_u8, 0..4_u8).prop_map(
            |(address, replaces, above)| Step::AddMaster { address, replaces, above }
        ),
        1 => (0..6_u8, 0..7_u8, 0..4_u8, 0..7_u8).prop_map(
            |(node, address, membership, replaces)|
                Step::SetMaster { node, address, membership, replaces }
        ),
        1 => (0..6_u8).prop_map(Step::RemoveMaster),
        1 => (0..3_u8).prop_map(Step::RaiseLevel),
        6 => (0..4_u8, 0..4_u8, 0..4_u8)
            .prop_map(|(cause, agent, runs)| Step::OpenTicket(cause, agent, runs)),
        3 => (0..3_u8, 0..6_u8, 0..12_u8)
            .prop_map(|(framework, answer, what)| Step::AnswerReclaim(framework, answer, what)),
        1 => (0..4_u8).prop_map(Step::CancelTicket),
        1 => (0..4_u8, any::<bool>()).prop_map(|(agent, ends)| Step::Drain(agent, ends)),
        8 => any_task().prop_map(Step::Resize),
        1 => any::<(i8, bool)>().prop_map(|(by, outage)| Step::MoveClock(by, outage)),
        1 => Just(Step::Tick),
        1 => (0..8_u8).prop_map(Step::Wait),
        2 => Just(Step::Due),
        2 => Just(Step::Repeat),
    ]
}

const ROLES: [&str; 4] = ["a", "a/b", "a/b/c", "z"];

/// The framework that has this name now, or an id that never had one.
fn framework_of(state: &State, number: u8) -> mete_model::FrameworkId {
    let name = format!("f{number}");
    let known = state.framework_of_name("p", &name);
    let dead = state.tombstones().next().map(|dead| dead.framework);
    known
        .map(|framework| framework.id)
        .or(dead)
        .unwrap_or_else(|| framework_id(77))
}

fn caller(state: &State, caller_seed: CallerSeed) -> Caller {
    let framework = framework_of(state, caller_seed.framework);
    let known = state.framework(framework);
    let present = known.map_or(1, |known| known.incarnation);
    let answered = known.map_or(0, |known| known.answered);
    let call = match caller_seed.call {
        0..20 => 0,
        call => u64::from(call) - 19 + answered.saturating_sub(2),
    };
    Caller {
        framework,
        incarnation: match caller_seed.old {
            0 => present.saturating_sub(1),
            1 => present + 1,
            _ => present,
        },
        call,
        answered: if caller_seed.call.is_multiple_of(3) {
            call.saturating_sub(2)
        } else {
            0
        },
    }
}

fn run(number: u8) -> RunId {
    run_id(&format!("t{}#{}", number % 6, number / 6 + 1))
}

/// Bits choose roles.
fn roles(bits: u8) -> Vec<mete_model::RolePath> {
    let chosen = ROLES.iter().enumerate();
    let chosen = chosen.filter(|(at, _)| *at == 0 || bits & (1 << (at - 1)) != 0);
    chosen.map(|(_, path)| role(path)).collect()
}

fn grace(number: u8) -> Option<Span> {
    (number > 2).then(|| Span::seconds(u64::from(number) * 3))
}

/// The step's command in the current state, if it has one.
pub(crate) fn command(state: &State, step: &Step) -> Option<Command> {
    agents::command(state, step)
        .or_else(|| operator_command(state, step))
        .or_else(|| connection_command(state, step))
        .or_else(|| settings_call(state, step))
        .or_else(|| store_call(state, step))
        .or_else(|| run_call(state, step))
        .or_else(|| tickets::command(state, step))
        .or_else(|| sizes::command(state, step))
        .or_else(|| matches!(step, Step::Tick).then_some(Command::Tick))
}

/// Operator commands.
fn operator_command(state: &State, step: &Step) -> Option<Command> {
    let actor = "ops".to_owned();
    Some(match *step {
        Step::RemoveAgent(agent) => Command::RemoveAgent {
            agent: agent_id(agent.into()),
            actor,
        },
        Step::Deactivate { agent, pause } => Command::DeactivateAgent {
            agent: agent_id(agent.into()),
            pause: grace(pause),
            reason: format!("pause {pause}"),
            actor,
        },
        Step::Reactivate(agent) => Command::ReactivateAgent {
            agent: agent_id(agent.into()),
            actor,
        },
        Step::SuppressByOperator {
            framework,
            suppress,
            revive,
        } => Command::SuppressByOperator {
            framework: framework_of(state, framework),
            suppress: roles(suppress & 3)[1..].to_vec(),
            revive: roles(revive & 3).into_iter().take(1).collect(),
            persists: suppress & 4 == 0,
            actor,
        },
        Step::KillByOperator {
            framework,
            run: number,
            grace: grace_seed,
        } => Command::KillByOperator {
            runs: vec![(framework_of(state, framework), run(number))],
            grace: grace(grace_seed),
            reason: String::new(),
            actor,
        },
        Step::RemoveFramework(number) => Command::RemoveFramework {
            framework: framework_of(state, number),
            actor,
        },
        Step::SetRole { role: at, weight } => Command::SetRole {
            path: role(ROLES[usize::from(at)]),
            weight_milli: (weight > 0).then_some(u32::from(weight) * 1000),
            actor,
        },
        Step::RemoveRole(at) => Command::RemoveRole {
            path: role(ROLES[usize::from(at)]),
            actor,
        },
        Step::AddMaster {
            address,
            replaces,
            above,
        } => Command::AddMaster(AddMaster {
            address: format!("m{address}:7443"),
            membership: DesiredMembership::Voter,
            replaces: u64::from(replaces),
            above: u64::from(above),
            actor,
        }),
        Step::SetMaster {
            node,
            address,
            membership,
            replaces,
        } => Command::SetMaster(SetMaster {
            node: u64::from(node),
            // The last of each range leaves it as it is.
            address: (address < 6).then(|| format!("m{address}:7443")),
            membership: [
                DesiredMembership::Learner,
                DesiredMembership::Voter,
                DesiredMembership::Leaving,
            ]
            .get(usize::from(membership))
            .copied(),
            replaces: (replaces < 6).then_some(u64::from(replaces)),
            store_id: (replaces > 3).then_some(u64::from(address)),
            actor,
        }),
        Step::RemoveMaster(node) => Command::RemoveMaster {
            node: u64::from(node),
            actor,
        },
        Step::MoveClock(minutes, outage) => Command::MoveClock {
            by: i64::from(minutes) * 60_000,
            outage,
            actor,
        },
        Step::RaiseLevel(level) => Command::RaiseLevel {
            level: u32::from(level),
        },
        _ => return None,
    })
}

/// Subscriptions and disconnections.
fn connection_command(state: &State, step: &Step) -> Option<Command> {
    Some(match *step {
        Step::Subscribe {
            framework,
            name,
            old,
            roles: bits,
            suppressed,
            timeout,
        } => {
            let mut settings = settings(&[]);
            settings.roles = roles(bits);
            settings.suppressed = roles(bits & suppressed);
            settings.failover_timeout = (timeout > 3).then(|| Span::minutes(timeout.into()));
            Command::Subscribe(Subscribe {
                framework: framework_id(framework.into()),
                principal: "p".to_owned(),
                name: format!("f{name}"),
                incarnation: if old < 4 { 0 } else { u64::from(old) - 3 },
                settings,
            })
        }
        Step::ExpireFramework(framework, old) => {
            let caller_seed = CallerSeed {
                framework,
                old,
                call: 0,
            };
            let caller = caller(state, caller_seed);
            Command::ExpireFramework {
                framework: caller.framework,
                incarnation: caller.incarnation,
            }
        }
        Step::Disconnect { framework, old } => {
            let caller_seed = CallerSeed {
                framework,
                old,
                call: 0,
            };
            let caller = caller(state, caller_seed);
            Command::Disconnect {
                framework: caller.framework,
                incarnation: caller.incarnation,
            }
        }
        _ => return None,
    })
}

/// A framework's calls about its settings and claims.
fn settings_call(state: &State, step: &Step) -> Option<Command> {
    Some(match *step {
        Step::Update {
            caller: caller_seed,
            roles: bits,
            suppressed,
        } => {
            let mut settings = settings(&[]);
            settings.roles = roles(bits);
            settings.suppressed = roles(suppressed);
            Command::UpdateFramework {
                caller: caller(state, caller_seed),
                settings,
            }
        }
        Step::Demand {
            caller: caller_seed,
            version,
            claim: id,
            count,
            remove,
            cpu,
        } => {
            let caller = caller(state, caller_seed);
            let known = state.framework(caller.framework);
            let stored = known.map_or(0, |known| known.demand_version);
            let path = ROLES[usize::from(count % 2)];
            let cpu = u64::from(cpu) * 500;
            let mut claim = claim(&format!("c{id}"), path, cpu, count.into());
            if state.level() > 0 && remove > 2 {
                claim.terms = Terms::from(ClaimTerms {
                    min: u32::from(count.clamp(1, 2)),
                    ..ClaimTerms::default()
                });
            }
            Command::UpdateDemand {
                caller,
                version: (stored + u64::from(version)).saturating_sub(1),
                upsert: vec![claim],
                remove: (remove < 3)
                    .then(|| claim_id(&format!("c{remove}")))
                    .into_iter()
                    .collect(),
            }
        }
        Step::Suppress {
            caller: caller_seed,
            role: at,
            on,
        } => Command::Suppress {
            caller: caller(state, caller_seed),
            roles: ROLES
                .get(usize::from(at))
                .map(|path| role(path))
                .into_iter()
                .collect(),
            suppressed: on,
        },
        _ => return None,
    })
}

/// A framework's store writes and teardown.
fn store_call(state: &State, step: &Step) -> Option<Command> {
    Some(match *step {
        Step::Store {
            caller: caller_seed,
            key,
            value,
            expected,
            delete,
        } => {
            let caller = caller(state, caller_seed);
            let key = vec![b'k', key];
            let present = state.store_get(caller.framework, &key);
            let present = present.map_or(0, |record| record.revision);
            let expected = (expected > 3).then(|| present + u64::from(expected == 7));
            let mut write = (Vec::new(), Vec::new());
            if delete {
                write.1.push(StoreDelete { key, expected });
            } else {
                let value = vec![value; value.into()];
                write.0.push(StorePut {
                    key,
                    value,
                    expected,
                });
            }
            Command::WriteStore {
                caller,
                puts: write.0,
                deletes: write.1,
            }
        }
        Step::Teardown(caller_seed) => Command::Teardown {
            caller: caller(state, caller_seed),
        },
        _ => return None,
    })
}

/// Calls of a framework about its runs.
fn run_call(state: &State, step: &Step) -> Option<Command> {
    Some(match *step {
        Step::Launch {
            caller: caller_seed,
            agent,
            tasks,
            count,
            each,
            claim,
            role: at,
        } => {
            let claim = (claim < 3).then(|| claim_id(&format!("c{claim}")));
            let tasks = tasks.iter().take(count.into());
            let caller = caller(state, caller_seed);
            let launch = Launch {
                caller,
                role: role(ROLES[usize::from(at % 2)]),
                agent: agent_id(agent.into()),
                topology_epoch: 1,
                tasks: tasks
                    .map(|one| partitions::launched(state, caller.framework, *one, claim.clone()))
                    .collect(),
                each_alone: each,
            };
            partitions::maybe_together(launch, at)
        }
        Step::Replace(number) => return partitions::replacement(state, number),
        Step::Gang(number) => return partitions::gang(state, number),
        Step::Kill {
            caller: caller_seed,
            run: number,
            grace: grace_seed,
        } => {
            let caller = caller(state, caller_seed);
            // Usually a live run.
            let runs = state.runs(caller.framework);
            let mut live = runs.filter(|run| !run.phase.is_terminal());
            let one = live.nth(usize::from(number / 3));
            let run = one.map_or_else(|| run(number), |run| run.id.clone());
            Command::Kill {
                caller,
                runs: vec![run.clone(), run],
                grace: grace(grace_seed),
                reason: String::new(),
            }
        }
        Step::Acknowledge {
            caller: caller_seed,
            items,
        } => Command::Acknowledge {
            caller: caller(state, caller_seed),
            items: items
                .iter()
                .map(|(number, upto)| (run(*number), (*upto).into()))
                .collect(),
        },
        _ => return None,
    })
}
