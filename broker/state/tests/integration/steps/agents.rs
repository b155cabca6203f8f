//! Random steps for agent registration and reachability.

use mete_model::{Code, TaskPhase};
use mete_state::command::HeldRun;
use mete_state::{AgentCondition, Command, State};

use super::{Step, framework_of, run};
use crate::support::{admit, agent_id, framework_id, machine, node_key, split, status};

pub(super) fn command(state: &State, step: &Step) -> Option<Command> {
    Some(match *step {
        Step::Admit {
            agent,
            key,
            boot,
            cpu,
            held,
        } => admission(state, agent, key, boot, cpu, held),
        Step::Condition { agent, lost } => Command::SetAgentCondition {
            agent: agent_id(agent.into()),
            condition: match lost {
                0 | 1 => AgentCondition::Unreachable,
                2 => AgentCondition::Ready,
                _ => AgentCondition::Gone,
            },
        },
        Step::Statuses { agent, items } => statuses(state, agent, items),
        Step::MarkReplaceable(agent) => Command::MarkReplaceable {
            // Usually an agent whose timeout has expired.
            agent: state
                .replaceable_agents(state.clock())
                .next()
                .unwrap_or(agent_id(agent.into())),
        },
        _ => return None,
    })
}

fn admission(state: &State, agent: u8, key: u8, boot: u8, cpu: u8, held: u8) -> Command {
    let mut inventory = machine(&format!("b{boot}"));
    if cpu > 4 {
        inventory.total.cpu.0 = u64::from(cpu - 4) * 1000;
        inventory.total.cores = "0-1".parse().expect("cores");
        inventory.total.devices.truncate(1);
        inventory.topology_epoch = 2;
    }
    let mut admit = admit(agent.into(), split(inventory, agent == 1 || key == 4));
    // Mostly its own key.
    if key == 4 {
        admit.node_key = node_key(90 + u128::from(boot));
    }
    let known = state.agent_of_key(admit.node_key).map(|agent| agent.id);
    let runs = known.into_iter().flat_map(|id| state.runs_on(id));
    for (at, run) in runs.enumerate() {
        if held & (1 << (at % 8)) == 0 {
            admit.held.push(HeldRun {
                framework: run.framework,
                run: run.id.clone(),
                phase: if at == 3 {
                    TaskPhase::Finished
                } else {
                    run.phase
                },
                last_sequence: run.sequence,
            });
        }
    }
    if held == 3 {
        admit.held.push(HeldRun {
            framework: framework_id(77),
            run: run(3),
            phase: TaskPhase::Running,
            last_sequence: 2,
        });
    }
    Command::AdmitAgent(admit)
}

fn statuses(state: &State, agent: u8, items: [(u8, u8, u8, u8); 2]) -> Command {
    let agent = agent_id(agent.into());
    let live: Vec<_> = state.runs_on(agent).collect();
    let one = |(framework, number, sequence, phase): (u8, u8, u8, u8)| {
        // Mostly one of its own.
        let own = live.get(usize::from(number) % live.len().max(1));
        let (framework, run) = match own.filter(|_| number < 10) {
            Some(run) => (run.framework, run.id.clone()),
            None => (framework_of(state, framework), run(number)),
        };
        let run_known = state.run(framework, &run);
        let known = run_known.map_or(0, |run| run.sequence);
        let is_killed = run_known.is_some_and(|run| run.kill.is_some());
        let phase = match TaskPhase::ALL[usize::from(phase)] {
            // A killed run rarely ends in another phase.
            phase if phase.is_terminal() && is_killed && number % 3 != 0 => TaskPhase::Killed,
            phase => phase,
        };
        let reason = (phase == TaskPhase::Failed).then_some(Code::ExitCode);
        // Around the next one: repeated, next, with a gap.
        let sequence = match sequence {
            0 => known.saturating_sub(1),
            1 => known,
            5 => known + 2,
            _ => known + 1,
        };
        (framework, status(run, sequence, phase, reason))
    };
    Command::RecordStatuses {
        agent,
        statuses: items.into_iter().map(one).collect(),
    }
}
