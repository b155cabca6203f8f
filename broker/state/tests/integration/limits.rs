//! Tests the state's size limits, and that reaching one refuses a command instead of losing data.

use std::collections::BTreeMap;
use std::sync::Arc;

use crate::support::{
    admit, agent_id, claim, claim_id, framework_id, machine, new_framework, report, resources,
    role, run_id, set_role, status, task, unnumbered,
};
use mete_model::{Code, RunId, TaskPhase, Timestamp};
use mete_state::command::{HeldRun, Launch, StorePut};
use mete_state::{
    Caller, Command, Outcome, Part, Rejection, Stamped, State, StoreVerdict, Verdict, invariants,
    limits,
};

struct Small {
    state: State,
    revision: u64,
}

impl Small {
    /// One agent, one framework.
    fn new() -> Self {
        let mut small = Self {
            state: State::new(),
            revision: 0,
        };
        small.pass(set_role("batch"));
        small.pass(Command::AdmitAgent(admit(1, machine("b"))));
        small.subscribe(1);
        small
    }

    fn apply(&mut self, command: Command) -> Result<Outcome, Rejection> {
        self.revision += 1;
        let stamped = Stamped {
            at: Timestamp(self.revision),
            command,
        };
        self.state.apply(self.revision, &stamped)
    }

    fn pass(&mut self, command: Command) -> Verdict {
        self.apply(command).expect("a good command").verdict
    }

    fn subscribe(&mut self, number: u128) {
        self.pass(Command::Subscribe(new_framework(number, &["batch"])));
    }

    fn launch(&mut self, run: RunId, call: u64) -> Result<Outcome, Rejection> {
        self.apply(launch(1, run, call))
    }

    fn tell(&mut self, run: &RunId, sequence: u64, phase: TaskPhase) {
        let one = status(run.clone(), sequence, phase, None);
        self.pass(report(agent_id(1), framework_id(1), one));
    }

    fn whole_life(&mut self, run: RunId) {
        self.launch(run.clone(), 0).expect("there is room");
        self.tell(&run, 1, TaskPhase::Finished);
        self.pass(Command::Acknowledge {
            caller: unnumbered(framework_id(1), 1),
            items: vec![(run, 1)],
        });
    }

    fn put(&mut self, framework: u128, key: &str, length: usize) -> Verdict {
        self.pass(Command::WriteStore {
            caller: unnumbered(framework_id(framework), 1),
            puts: vec![StorePut {
                key: key.as_bytes().to_vec(),
                value: vec![0; length],
                expected: None,
            }],
            deletes: Vec::new(),
        })
    }
}

fn launch(agent: u128, run: RunId, call: u64) -> Command {
    Command::Launch(Launch {
        caller: Caller {
            call,
            ..unnumbered(framework_id(1), 1)
        },
        role: role("batch"),
        agent: agent_id(agent),
        topology_epoch: 1,
        tasks: vec![task(run, None, resources(1, 0, "", Vec::new()))],
        each_alone: false,
    })
}

fn numbered(number: usize) -> RunId {
    run_id(&format!("t{number}#1"))
}

#[test]
fn history_keeps_the_last_thousand_runs_and_the_names_of_older_ones() {
    let mut small = Small::new();
    let count = limits::HISTORY_OF_A_FRAMEWORK + 50;
    for number in 0..count {
        small.whole_life(numbered(number));
    }

    let kept = small.state.history_of(framework_id(1));
    assert_eq!(kept.count(), limits::HISTORY_OF_A_FRAMEWORK);
    let first = small.state.history().next().expect("a full history");
    assert_eq!(first.id, numbered(50));
    let ended = small.state.ended_run(framework_id(1), &numbered(0));
    assert_eq!(ended.map(|ended| ended.phase), Some(TaskPhase::Finished));
    let again = small.launch(numbered(0), 0).expect("a verdict");
    let Verdict::Launched(tasks) = again.verdict else {
        panic!("a launch is answered as one");
    };
    assert_eq!(tasks[0].code, Code::AlreadyExists);
    assert_eq!(invariants::check(&small.state), []);
}

#[test]
fn statuses_of_a_run_are_merged_when_nobody_acknowledges_them() {
    let mut small = Small::new();
    small.launch(numbered(1), 0).expect("there is room");
    for sequence in 1..=40 {
        small.tell(&numbered(1), sequence, TaskPhase::Running);
    }
    small.tell(&numbered(1), 41, TaskPhase::Finished);

    let run = small
        .state
        .run(framework_id(1), &numbered(1))
        .expect("not acknowledged");
    assert_eq!(run.statuses.len(), limits::STATUSES_OF_A_RUN);
    assert!(run.statuses[0].coalesced, "the merge is marked");
    let last = run.end().expect("an end is never merged away");
    assert_eq!((last.sequence, last.phase), (41, TaskPhase::Finished));
    assert_eq!(invariants::check(&small.state), []);
}

#[test]
fn a_store_that_is_full_takes_only_what_makes_room() {
    let mut small = Small::new();
    let value = limits::STORE_VALUE_BYTES;
    let most = usize::try_from(limits::STORE_BYTES).expect("64 MiB") / value;
    for number in 0..most - 1 {
        let written = small.put(1, &format!("k{number}"), value);
        assert_eq!(written, Verdict::StoreWritten(StoreVerdict::Written));
    }
    let used = small.state.store_bytes(framework_id(1));

    let refused = small.put(1, "one-more", value);
    let Verdict::StoreWritten(StoreVerdict::Full {
        used: said,
        wanted,
        limit,
    }) = refused
    else {
        // The keys count too, so the last value does not fit.
        panic!("must be full: {refused:?}");
    };
    assert_eq!((said, limit), (used, limits::STORE_BYTES));
    assert!(wanted > limit);
    let smaller = small.put(1, "k0", 10);
    assert_eq!(smaller, Verdict::StoreWritten(StoreVerdict::Written));
    assert!(small.state.store_bytes(framework_id(1)) < used);
    assert_eq!(
        small.state.store_bytes_in_all(),
        small.state.store_bytes(framework_id(1))
    );
    assert_eq!(invariants::check(&small.state), []);
}

#[test]
fn a_framework_has_ten_thousand_claims_and_no_more() {
    let mut small = Small::new();
    let claims = |range: std::ops::Range<usize>| {
        range
            .map(|at| claim(&format!("c{at}"), "batch", 10, 1))
            .collect::<Vec<_>>()
    };
    let demand = |version, upsert, remove: &[&str]| Command::UpdateDemand {
        caller: unnumbered(framework_id(1), 1),
        version,
        upsert,
        remove: remove.iter().map(|id| claim_id(id)).collect(),
    };
    let most = limits::CLAIMS_OF_A_FRAMEWORK;
    small.pass(demand(1, claims(0..most), &[]));

    let refused = small
        .apply(demand(2, claims(most..most + 1), &[]))
        .expect_err("too many");
    assert_eq!(
        (refused.code, refused.fields[0].field.as_str()),
        (Code::Invalid, "upsert")
    );
    small.pass(demand(2, claims(most..most + 1), &["c0"]));
    assert_eq!(small.state.claims(framework_id(1)).count(), most);
}

#[test]
fn verdicts_of_unanswered_calls_are_kept_up_to_the_window_and_then_the_framework_must_wait() {
    let mut small = Small::new();
    for call in 1..=limits::UNANSWERED_CALLS {
        small
            .launch(run_id(&format!("t{call}#1")), call)
            .expect("within the window");
    }

    let refused = small
        .launch(run_id("more#1"), limits::UNANSWERED_CALLS + 1)
        .expect_err("beyond the window");
    assert_eq!(refused.code, Code::Busy);
    let first = small
        .launch(run_id("t1#1"), 1)
        .expect("a repeat is always answered");
    assert!(first.revision < small.revision && first.effects.is_empty());
    assert_eq!(invariants::check(&small.state), []);
}

#[test]
fn a_cluster_that_runs_for_long_grows_with_what_lives_only() {
    let mut small = Small::new();
    let parts = |state: &State| state.to_parts().count();
    let mut after_first_round = 0;
    for round in 0..6_u64 {
        for number in 0..60 {
            let framework = 100 + u128::from(round) * 100 + number;
            small.subscribe(framework);
            small.put(framework, "key", 10);
            small.pass(Command::AdmitAgent(admit(framework, machine("b"))));
            small.pass(Command::RemoveFramework {
                framework: framework_id(framework),
                actor: "ops".to_owned(),
            });
            small.pass(Command::RemoveAgent {
                agent: agent_id(framework),
                actor: "ops".to_owned(),
            });
            small.whole_life(run_id(&format!("r{round}-{number}#1")));
        }
        // Fifteen days pass.
        small.revision += 15 * 24 * 3_600_000;
        while let Some(due) = small.state.due(Timestamp(small.revision)).pop() {
            small.pass(due);
        }
        if round == 0 {
            after_first_round = parts(&small.state);
        }
    }

    assert_eq!(parts(&small.state), after_first_round);
    assert_eq!(small.state.tombstones().count(), 0);
    assert_eq!(small.state.agents().count(), 1);
    assert_eq!(small.state.history().count(), 0);
    assert_eq!(invariants::check(&small.state), []);
}

#[test]
fn an_agent_that_was_taken_in_under_older_rules_comes_back_with_its_runs() {
    let mut small = Small::new();
    let run = run_id("t#1");
    small.launch(run.clone(), 0).expect("there is room");
    small.tell(&run, 1, TaskPhase::Running);
    // An earlier release took labels that are refused now.
    let labels = BTreeMap::from([("note".to_owned(), "x".repeat(limits::LABEL_BYTES))]);
    let parts = small.state.to_parts().map(|mut part| {
        if let Part::Agent(agent) = &mut part {
            Arc::make_mut(&mut agent.inventory).labels = labels.clone();
        }
        part
    });
    small.state = State::from_parts(parts.collect::<Vec<_>>()).expect("its own parts");
    let comes = |number, version: &str| {
        let mut admit = admit(number, machine("b"));
        admit.inventory.labels = labels.clone();
        admit.inventory.version = version.to_owned();
        admit.held = vec![HeldRun {
            framework: framework_id(1),
            run: run.clone(),
            phase: TaskPhase::Running,
            last_sequence: 1,
        }];
        admit
    };

    let back = small.pass(Command::AdmitAgent(comes(1, "a newer one")));
    let Verdict::Admitted { agent, discard } = back else {
        panic!("{back:?}");
    };
    assert_eq!((agent, discard), (agent_id(1), Vec::new()));
    let known = small.state.agent(agent).expect("it is known");
    assert_eq!(known.inventory.version, "a newer one");
    assert!(
        known
            .outdated()
            .is_some_and(|why| why.contains("inventory.labels"))
    );
    let phase = small.state.run(framework_id(1), &run).map(|run| run.phase);
    assert_eq!(phase, Some(TaskPhase::Running));

    // The rule holds for whoever is new, and for what else is at fault.
    let refused = small.apply(Command::AdmitAgent(comes(2, "")));
    assert_eq!(refused.map_err(|why| why.code).err(), Some(Code::Invalid));
    let refused = small.apply(Command::AdmitAgent(comes(1, &"v".repeat(300))));
    let fields = refused
        .map_err(|why| why.fields)
        .expect_err("it is refused");
    assert_eq!(fields.len(), 1);
    assert_eq!(fields[0].field, "inventory.version");
    assert_eq!(invariants::check(&small.state), []);
}

/// It comes, runs one task to its end, and goes for good.
fn whole_life_of_an_agent(agent: u128, run: &RunId) -> [Command; 6] {
    let of_it = |sequence, phase| {
        report(
            agent_id(agent),
            framework_id(1),
            status(run.clone(), sequence, phase, None),
        )
    };

    let acknowledge = Command::Acknowledge {
        caller: unnumbered(framework_id(1), 1),
        items: vec![(run.clone(), 2)],
    };
    let remove = Command::RemoveAgent {
        agent: agent_id(agent),
        actor: "ops".to_owned(),
    };
    let ended = of_it(2, TaskPhase::Finished);
    let admit = Command::AdmitAgent(admit(agent, machine("b")));
    [
        admit,
        launch(agent, run.clone(), 0),
        of_it(1, TaskPhase::Running),
        ended,
        acknowledge,
        remove,
    ]
}

/// Case 115. Indexes and ids pass what fits 32 bits on the way.
#[test]
fn thirty_days_of_agents_that_come_and_go_leave_no_more_than_fifteen() {
    const AGENTS: u64 = 50_000;
    const PAUSE: u64 = 30 * 24 * 3_600_000 / AGENTS;
    let mut small = Small::new();
    let mut clock = small.revision;
    small.revision = u64::from(u32::MAX) - 100_000;
    let mut sizes = Vec::new();
    let apply = |small: &mut Small, clock: u64, command| {
        small.revision += 1;
        let stamped = Stamped {
            at: Timestamp(clock),
            command,
        };
        small
            .state
            .apply(small.revision, &stamped)
            .expect("a good command");
    };
    for number in 0..AGENTS {
        clock += PAUSE;
        let agent = 1_000 + u128::from(number);
        for command in whole_life_of_an_agent(agent, &run_id(&format!("t{number}#1"))) {
            apply(&mut small, clock, command);
        }
        if number % 500 == 0 {
            for due in small.state.due(Timestamp(clock)) {
                apply(&mut small, clock, due);
            }
        }
        if (number + 1) % (AGENTS / 30) == 0 {
            sizes.push(small.state.to_parts().count());
        }
    }

    assert!(small.revision > u64::from(u32::MAX) + 100_000);
    let (half, end) = (sizes[14], sizes[29]);
    assert!(end <= half + half / 50, "it grows: {sizes:?}");
    assert!(end < 70_000, "{sizes:?}");
    assert!(small.state.history().count() <= limits::HISTORY_OF_A_FRAMEWORK);
    assert_eq!(invariants::check(&small.state), []);
    let again = State::from_parts(small.state.to_parts()).expect("its own parts");
    assert_eq!(again.digest(), small.state.digest());
}
