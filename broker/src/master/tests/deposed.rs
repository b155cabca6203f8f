//! A deposed leader has a stale state, so it sends a refusal only after a quorum confirms it.

use std::collections::BTreeMap;

use mete_model::{Code, FrameworkId, RunId, TaskId};
use mete_state::{Caller, Command, State};
use tokio::sync::oneshot;
use uuid::Uuid;

use crate::config::Timing;
use crate::event::Event;
use crate::ids::SeededIds;
use crate::leader::{LeaderTerm, Now};
use crate::output::Output;
use crate::request::{FrameworkAction, Leader, Refusal, Reply, Request};

type Answer = Result<Reply, Refusal>;

fn state() -> State {
    State::founded(&BTreeMap::from([(1, "a:1".to_owned())]))
}

fn term(state: &State) -> LeaderTerm {
    let mint = Box::new(SeededIds::new(7));
    let advertised = "a:1".to_owned();
    LeaderTerm::begin(
        3,
        Timing::default(),
        mint,
        advertised,
        state,
        Now::default(),
    )
}

/// A call of a framework that this state does not know, and one about a run that it does not know.
fn requests() -> [Request; 3] {
    let caller = |call| Caller {
        framework: FrameworkId(Uuid::from_u128(9)),
        incarnation: 2,
        call,
        answered: 0,
    };
    let run = RunId::new(TaskId::new("t").unwrap(), 1);
    let items = vec![(run.clone(), 1)];
    [
        Request::Framework {
            caller: caller(0),
            action: FrameworkAction::Acknowledge { items },
        },
        Request::Framework {
            caller: caller(4),
            action: FrameworkAction::Read,
        },
        Request::operator(Command::KillByOperator {
            runs: vec![(FrameworkId(Uuid::from_u128(9)), run)],
            grace: None,
            reason: String::new(),
            actor: "ann".to_owned(),
        }),
    ]
}

fn send_request(
    leader: &mut LeaderTerm,
    state: &State,
    request: Request,
) -> oneshot::Receiver<Answer> {
    let (reply, answer) = oneshot::channel();
    leader.take(Event::Call { request, reply }, state, Now::default());
    answer
}

fn send_replies(outputs: Vec<Output>) {
    for output in outputs {
        let Output::Reply { to, answer } = output else {
            panic!("{output:?} answers no call");
        };
        to.send(answer).unwrap();
    }
}

#[test]
fn unlogged_answer_waits_for_quorum() {
    let state = state();
    for request in requests() {
        let mut leader = term(&state);
        let mut answer = send_request(&mut leader, &state, request.clone());
        let work = leader.take_work();
        assert!(work.commands.is_empty(), "{request:?} is logged");
        assert_eq!(work.reads.len(), 1, "{request:?}");
        send_replies(leader.take_outputs());
        assert!(
            answer.try_recv().is_err(),
            "{request:?} is answered at once"
        );

        leader.read_at(work.reads[0], state.revision(), &state, Now::default());

        send_replies(leader.take_outputs());
        let answer = answer.try_recv().unwrap();
        let is_final = answer.as_ref().is_err_and(|why| !why.code().is_retryable())
            || matches!(answer, Ok(Reply::Applied { .. }));
        assert!(is_final, "{request:?}: {answer:?}");
    }
}

#[test]
fn unconfirmed_leader_redirects_caller() {
    let state = state();
    let no_leader = Refusal::new(Code::NoLeader, "the leader changed");
    for request in requests() {
        let mut leader = term(&state);
        let mut answer = send_request(&mut leader, &state, request.clone());
        let read = leader.take_work().reads[0];
        leader.refused(read, &no_leader, &state, Now::default());
        send_replies(leader.take_outputs());
        assert_eq!(
            answer.try_recv().unwrap(),
            Err(no_leader.clone()),
            "{request:?}"
        );

        let mut leader = term(&state);
        let mut answer = send_request(&mut leader, &state, request.clone());
        let next = Leader {
            address: "b:1".to_owned(),
            term: 4,
        };
        send_replies(leader.end(next.clone()));
        let answer = answer.try_recv().unwrap().unwrap_err();
        assert_eq!(
            (answer.code(), answer.leader),
            (Code::NotLeader, Some(next))
        );
    }
}

/// A framework with a role, and its calls about a claim.
fn with_framework() -> (State, FrameworkId) {
    let mut state = state();
    let id = FrameworkId(Uuid::from_u128(9));
    let role = super::world::role("a");
    let settings = mete_state::command::FrameworkSettings {
        roles: vec![role.clone()],
        ..mete_state::command::FrameworkSettings::default()
    };
    let commands = [
        mete_state::Command::SetRole {
            path: role,
            weight_milli: None,
            actor: "ann".to_owned(),
        },
        mete_state::Command::Subscribe(mete_state::command::Subscribe {
            framework: id,
            principal: "local".to_owned(),
            name: "f".to_owned(),
            incarnation: 0,
            settings,
        }),
    ];
    for (index, command) in (1..).zip(commands) {
        let at = mete_model::Timestamp(index);
        let stamped = mete_state::Stamped { at, command };
        state.apply(index, &stamped).unwrap();
    }
    (state, id)
}

fn demand(framework: FrameworkId, call: u64, role: &str) -> Request {
    Request::Framework {
        caller: Caller {
            framework,
            incarnation: 1,
            call,
            answered: 0,
        },
        action: FrameworkAction::UpdateDemand {
            version: call,
            upsert: vec![super::world::claim("c", role, 100, 1)],
            remove: Vec::new(),
        },
    }
}

#[test]
fn unconfirmed_call_blocks_later_calls() {
    let (state, framework) = with_framework();
    let mut leader = term(&state);
    // The state refuses the call for its role, and no quorum confirms the leader.
    let first = demand(framework, 1, "of-another");
    let mut answer = send_request(&mut leader, &state, first.clone());
    let read = leader.take_work().reads[0];
    let no_leader = Refusal::new(Code::NoLeader, "nobody confirms");
    leader.refused(read, &no_leader, &state, Now::default());
    send_replies(leader.take_outputs());
    assert_eq!(
        answer.try_recv().unwrap().unwrap_err().code(),
        Code::NoLeader
    );

    let _second = send_request(&mut leader, &state, demand(framework, 2, "a"));
    let work = leader.take_work();
    assert!(work.commands.is_empty(), "it waits: {work:?}");

    let _first = send_request(&mut leader, &state, first);
    let work = leader.take_work();
    assert_eq!((work.reads.len(), work.commands.len()), (1, 1), "{work:?}");
}
