//! Random steps for tickets and drains, mostly valid and sometimes stale.

use mete_model::quota::{Cause, TicketId};
use mete_model::{Code, FrameworkId, Resources, RunId, Span, fit::fit};
use mete_state::command::{OpenTicket, PlacePlan};
use mete_state::{AnswerKind, Claimant, Command, State};

use super::{CallerSeed, Step, caller, run};
use crate::support::agent_id;

pub(super) fn command(state: &State, step: &Step) -> Option<Command> {
    let actor = "ops".to_owned();
    Some(match *step {
        Step::OpenTicket(cause, agent, runs) => return open(state, cause, agent, runs),
        Step::AnswerReclaim(framework, answer, what) => {
            let caller = caller(
                state,
                CallerSeed {
                    framework,
                    old: 7,
                    call: 0,
                },
            );
            let mut against = state.tickets_against(caller.framework).into_iter();
            Command::AnswerReclaim {
                caller,
                ticket: against.next().unwrap_or(TicketId(1)),
                response: match answer {
                    0 => AnswerKind::Decline(Code::Busy.to_string()),
                    1 => AnswerKind::Accept(Vec::new()),
                    2 | 3 => {
                        let live = state.runs(caller.framework);
                        let live = live.filter(|run| !run.phase.is_terminal());
                        let own: Vec<RunId> = live.map(|run| run.id.clone()).collect();
                        let some = own.into_iter().skip(usize::from(what % 3));
                        AnswerKind::Accept(some.chain((what == 11).then(|| run(what))).collect())
                    }
                    _ => AnswerKind::Counter(vec![agent_id((what % 4).into())]),
                },
            }
        }
        Step::CancelTicket(number) => Command::CancelTicket {
            ticket: state
                .open_tickets()
                .nth(usize::from(number))
                .map_or(TicketId(number.into()), |ticket| ticket.id),
            keep: 0,
            reason: String::new(),
            actor,
        },
        Step::Drain(agent, true) => Command::EndDrain {
            agent: agent_id(agent.into()),
            actor,
        },
        Step::Drain(agent, false) => Command::DrainAgent {
            agent: agent_id(agent.into()),
            within: Span::minutes(u64::from(agent) * 60),
            kill_grace: Span::seconds(10),
            actor,
        },
        _ => return None,
    })
}

/// Opens a ticket against an agent's first runs, for a waiting claim or a lowered limit.
fn open(state: &State, cause: u8, agent: u8, runs: u8) -> Option<Command> {
    let agent = agent_id(agent.into());
    let live = state.runs_on(agent).take(usize::from(runs) + 1);
    let live: Vec<_> = live.collect();
    let mut pool = state.available(agent)?;
    for run in &live {
        pool.add(&run.resources);
    }
    let victims: Vec<(FrameworkId, RunId)> = live
        .iter()
        .map(|run| (run.framework, run.id.clone()))
        .collect();
    let role = live.first()?.role.clone();
    let claims = state.frameworks().flat_map(|it| state.claims(it.id));
    let waiting = claims.filter(|record| record.remaining() > 0);
    let record = (cause > 0)
        .then(|| waiting.last())
        .flatten()
        .filter(|record| !record.claim.shape.is_zero());
    let slots: Vec<Resources> = record
        .and_then(|record| fit(&record.claim.shape, &pool).ok())
        .into_iter()
        .collect();
    let record = record.filter(|_| !slots.is_empty());
    Some(Command::OpenTicket(OpenTicket {
        cause: record.map_or(Cause::Limit, |_| Cause::R1),
        claimant: record.map(|record| Claimant {
            framework: record.framework,
            claim: record.claim.id.clone(),
        }),
        role: Some(record.map_or(role, |record| record.claim.role.clone())),
        places: vec![PlacePlan {
            agent,
            slots,
            victims,
        }],
        frees_quota: mete_state::QuotaKinds::default(),
        deadline: state.clock().after(Span::seconds(30)),
        kill_grace: Span::seconds(10),
        targets: 0,
    }))
}
