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

struct Fixture {
    state: State,
    revision: u64,
}

impl Fixture {
    /// One agent, one framework.
    fn new() -> Self {
        let mut fixture = Self {
            state: State::new(),
            revision: 0,
        };
        fixture.pass(set_role("batch"));
        fixture.pass(Command::AdmitAgent(admit(1, machine("b"))));
        fixture.subscribe(1);
        fixture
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

    fn report_status(&mut self, run: &RunId, sequence: u64, phase: TaskPhase) {
        let one = status(run.clone(), sequence, phase, None);
        self.pass(report(agent_id(1), framework_id(1), one));
    }

    fn run_to_end(&mut self, run: RunId) {
        self.launch(run.clone(), 0).expect("there is room");
        self.report_status(&run, 1, TaskPhase::Finished);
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
fn history_reduces_old_runs_to_ids() {
    let mut fixture = Fixture::new();
    let count = limits::HISTORY_OF_A_FRAMEWORK + 50;
    for number in 0..count {
        fixture.run_to_end(numbered(number));
    }

    let retained = fixture.state.history_of(framework_id(1));
    assert_eq!(retained.count(), limits::HISTORY_OF_A_FRAMEWORK);
    let first = fixture.state.history().next().expect("a full history");
    assert_eq!(first.id, numbered(50));
    let ended = fixture.state.ended_run(framework_id(1), &numbered(0));
    assert_eq!(ended.map(|ended| ended.phase), Some(TaskPhase::Finished));
    let again = fixture.launch(numbered(0), 0).expect("a verdict");
    let Verdict::Launched(tasks) = again.verdict else {
        panic!("a launch is answered as one");
    };
    assert_eq!(tasks[0].code, Code::AlreadyExists);
    assert_eq!(invariants::check(&fixture.state), []);
}

#[test]
fn unacknowledged_statuses_are_coalesced() {
    let mut fixture = Fixture::new();
    fixture.launch(numbered(1), 0).expect("there is room");
    for sequence in 1..=40 {
        fixture.report_status(&numbered(1), sequence, TaskPhase::Running);
    }
    fixture.report_status(&numbered(1), 41, TaskPhase::Finished);

    let run = fixture
        .state
        .run(framework_id(1), &numbered(1))
        .expect("not acknowledged");
    assert_eq!(run.statuses.len(), limits::STATUSES_OF_A_RUN);
    assert!(run.statuses[0].coalesced, "the merge is marked");
    let last = run.end().expect("an end is never merged away");
    assert_eq!((last.sequence, last.phase), (41, TaskPhase::Finished));
    assert_eq!(invariants::check(&fixture.state), []);
}

#[test]
fn full_store_accepts_only_shrinking_writes() {
    let mut fixture = Fixture::new();
    let value = limits::STORE_VALUE_BYTES;
    let max = usize::try_from(limits::STORE_BYTES).expect("64 MiB") / value;
    for number in 0..max - 1 {
        let written = fixture.put(1, &format!("k{number}"), value);
        assert_eq!(written, Verdict::StoreWritten(StoreVerdict::Written));
    }
    let used = fixture.state.store_bytes(framework_id(1));

    let refused = fixture.put(1, "one-more", value);
    let Verdict::StoreWritten(StoreVerdict::Full {
        used: reported,
        wanted,
        limit,
    }) = refused
    else {
        // The keys count too, so the last value does not fit.
        panic!("must be full: {refused:?}");
    };
    assert_eq!((reported, limit), (used, limits::STORE_BYTES));
    assert!(wanted > limit);
    let smaller = fixture.put(1, "k0", 10);
    assert_eq!(smaller, Verdict::StoreWritten(StoreVerdict::Written));
    assert!(fixture.state.store_bytes(framework_id(1)) < used);
    assert_eq!(
        fixture.state.store_bytes_in_all(),
        fixture.state.store_bytes(framework_id(1))
    );
    assert_eq!(invariants::check(&fixture.state), []);
}

#[test]
fn claims_per_framework_are_limited() {
    let mut fixture = Fixture::new();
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
    let max = limits::CLAIMS_OF_A_FRAMEWORK;
    fixture.pass(demand(1, claims(0..max), &[]));

    let refused = fixture
        .apply(demand(2, claims(max..max + 1), &[]))
        .expect_err("too many");
    assert_eq!(
        (refused.code, refused.fields[0].field.as_str()),
        (Code::Invalid, "upsert")
    );
    fixture.pass(demand(2, claims(max..max + 1), &["c0"]));
    assert_eq!(fixture.state.claims(framework_id(1)).count(), max);
}

#[test]
fn unanswered_calls_are_limited() {
    let mut fixture = Fixture::new();
    for call in 1..=limits::UNANSWERED_CALLS {
        fixture
            .launch(run_id(&format!("t{call}#1")), call)
            .expect("within the window");
    }

    let refused = fixture
        .launch(run_id("more#1"), limits::UNANSWERED_CALLS + 1)
        .expect_err("beyond the window");
    assert_eq!(refused.code, Code::Busy);
    let first = fixture
        .launch(run_id("t1#1"), 1)
        .expect("a repeat is always answered");
    assert!(first.revision < fixture.revision && first.effects.is_empty());
    assert_eq!(invariants::check(&fixture.state), []);
}

#[test]
fn framework_churn_does_not_grow_state() {
    let mut fixture = Fixture::new();
    let parts = |state: &State| state.to_parts().count();
    let mut after_first_round = 0;
    for round in 0..6_u64 {
        for number in 0..60 {
            let framework = 100 + u128::from(round) * 100 + number;
            fixture.subscribe(framework);
            fixture.put(framework, "key", 10);
            fixture.pass(Command::AdmitAgent(admit(framework, machine("b"))));
            fixture.pass(Command::RemoveFramework {
                framework: framework_id(framework),
                actor: "ops".to_owned(),
            });
            fixture.pass(Command::RemoveAgent {
                agent: agent_id(framework),
                actor: "ops".to_owned(),
            });
            fixture.run_to_end(run_id(&format!("r{round}-{number}#1")));
        }
        // Fifteen days pass.
        fixture.revision += 15 * 24 * 3_600_000;
        while let Some(due) = fixture.state.due(Timestamp(fixture.revision)).pop() {
            fixture.pass(due);
        }
        if round == 0 {
            after_first_round = parts(&fixture.state);
        }
    }

    assert_eq!(parts(&fixture.state), after_first_round);
    assert_eq!(fixture.state.tombstones().count(), 0);
    assert_eq!(fixture.state.agents().count(), 1);
    assert_eq!(fixture.state.history().count(), 0);
    assert_eq!(invariants::check(&fixture.state), []);
}

#[test]
fn agent_admitted_under_old_rules_reconnects() {
    let mut fixture = Fixture::new();
    let run = run_id("t#1");
    fixture.launch(run.clone(), 0).expect("there is room");
    fixture.report_status(&run, 1, TaskPhase::Running);
    // An earlier release accepted labels that are now invalid.
    let labels = BTreeMap::from([("note".to_owned(), "x".repeat(limits::LABEL_BYTES))]);
    let parts = fixture.state.to_parts().map(|mut part| {
        if let Part::Agent(agent) = &mut part {
            Arc::make_mut(&mut agent.inventory).labels = labels.clone();
        }
        part
    });
    fixture.state = State::from_parts(parts.collect::<Vec<_>>()).expect("its own parts");
    let registration = |number, version: &str| {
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

    let verdict = fixture.pass(Command::AdmitAgent(registration(1, "a newer one")));
    let Verdict::Admitted { agent, discard } = verdict else {
        panic!("{verdict:?}");
    };
    assert_eq!((agent, discard), (agent_id(1), Vec::new()));
    let known = fixture.state.agent(agent).expect("it is known");
    assert_eq!(known.inventory.version, "a newer one");
    assert!(
        known
            .outdated()
            .is_some_and(|why| why.contains("inventory.labels"))
    );
    let phase = fixture
        .state
        .run(framework_id(1), &run)
        .map(|run| run.phase);
    assert_eq!(phase, Some(TaskPhase::Running));

    // The rule still applies to new agents and to other invalid fields.
    let refused = fixture.apply(Command::AdmitAgent(registration(2, "")));
    assert_eq!(refused.map_err(|why| why.code).err(), Some(Code::Invalid));
    let refused = fixture.apply(Command::AdmitAgent(registration(1, &"v".repeat(300))));
    let fields = refused
        .map_err(|why| why.fields)
        .expect_err("it is refused");
    assert_eq!(fields.len(), 1);
    assert_eq!(fields[0].field, "inventory.version");
    assert_eq!(invariants::check(&fixture.state), []);
}

/// An agent registers, runs one task to its end, and is removed.
fn agent_lifecycle(agent: u128, run: &RunId) -> [Command; 6] {
    let status_of = |sequence, phase| {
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
    let ended = status_of(2, TaskPhase::Finished);
    let admit = Command::AdmitAgent(admit(agent, machine("b")));
    [
        admit,
        launch(agent, run.clone(), 0),
        status_of(1, TaskPhase::Running),
        ended,
        acknowledge,
        remove,
    ]
}

/// The state is no larger after thirty days than after fifteen. Indexes and ids exceed 32 bits on
/// the way.
#[test]
fn agent_churn_does_not_grow_state() {
    const AGENTS: u64 = 50_000;
    const PAUSE: u64 = 30 * 24 * 3_600_000 / AGENTS;
    let mut fixture = Fixture::new();
    let mut clock = fixture.revision;
    fixture.revision = u64::from(u32::MAX) - 100_000;
    let mut sizes = Vec::new();
    let apply = |fixture: &mut Fixture, clock: u64, command| {
        fixture.revision += 1;
        let stamped = Stamped {
            at: Timestamp(clock),
            command,
        };
        fixture
            .state
            .apply(fixture.revision, &stamped)
            .expect("a good command");
    };
    for number in 0..AGENTS {
        clock += PAUSE;
        let agent = 1_000 + u128::from(number);
        for command in agent_lifecycle(agent, &run_id(&format!("t{number}#1"))) {
            apply(&mut fixture, clock, command);
        }
        if number % 500 == 0 {
            for due in fixture.state.due(Timestamp(clock)) {
                apply(&mut fixture, clock, due);
            }
        }
        if (number + 1) % (AGENTS / 30) == 0 {
            sizes.push(fixture.state.to_parts().count());
        }
    }

    assert!(fixture.revision > u64::from(u32::MAX) + 100_000);
    let (half, end) = (sizes[14], sizes[29]);
    assert!(end <= half + half / 50, "it grows: {sizes:?}");
    assert!(end < 70_000, "{sizes:?}");
    assert!(fixture.state.history().count() <= limits::HISTORY_OF_A_FRAMEWORK);
    assert_eq!(invariants::check(&fixture.state), []);
    let again = State::from_parts(fixture.state.to_parts()).expect("its own parts");
    assert_eq!(again.digest(), fixture.state.digest());
}

#[test]
fn store_grows_with_level() {
    let limit = |level| {
        let mut fixture = Fixture::new();
        fixture.pass(Command::RaiseLevel { level });
        fixture.state.store_limit(framework_id(1))
    };
    let level = mete_state::LARGE_QUEUE_LEVEL;
    assert_eq!((limit(level - 1), limit(level)), (64 << 20, 512 << 20));
}
