//! Tests that every kill request gets a reply.

use mete_model::{Code, TaskPhase};
use mete_state::{Command, Verdict};

use super::world::*;
use crate::request::{FrameworkAction, Reply};

#[test]
fn recovering_ended_and_unknown_runs_get_verdicts() {
    let mut world = World::new();
    let (agent, mut framework) = world.running();
    world.demand(&mut framework, vec![claim("d", "a", 1000, 1)]);
    let offer = framework.offers()[0].0;
    world.accept(&mut framework, &[offer], vec![launch("over", "d", 1000)]);
    world.report(&agent, framework.id, "over", TaskPhase::Finished);

    let mut world = world.restart();
    let mut framework = world.framework("f", &["a"]);
    let kill = FrameworkAction::Kill {
        runs: ["t", "over", "never"].map(run).into(),
        grace: None,
        reason: String::new(),
    };
    let by_operator = Command::KillByOperator {
        runs: ["t", "over", "never"]
            .map(|name| (framework.id, run(name)))
            .into(),
        grace: None,
        reason: String::new(),
        actor: actor(),
    };
    let answers = [
        world.call(&mut framework, kill.clone()),
        world.call(&mut framework, kill),
        world.operate(by_operator),
    ];
    for answer in answers {
        let Ok(Reply::Applied {
            verdict: Verdict::Killed(items),
            ..
        }) = answer
        else {
            panic!("a verdict for each run: {answer:?}");
        };
        let codes: Vec<Code> = items.iter().map(|item| item.code).collect();
        assert_eq!(codes, [Code::Ok, Code::AlreadyTerminal, Code::NotFound]);
        assert!(
            items[0].detail.contains("n1' has not reconnected"),
            "{items:?}"
        );
    }
    world.reconnect_agent(agent, 8000, Vec::new());
}
