//! Tests usage accounting. Times are minutes since the epoch.

mod budgets;

use std::ops::Range;
use std::sync::Arc;

use crate::support::{
    Cluster, admit, agent_id, contain, device, framework_id, machine, new_framework, report,
    resize, resources, role, run_id, set_role, status, task, unnumbered,
};
use mete_model::task::USER_LABEL;
use mete_model::{Code, Resources, Span, TaskPhase, Timestamp};
use mete_state::accounting::{Account, Amounts, Changes, UsageRecord};
use mete_state::command::{HeldRun, Launch};
use mete_state::limits::USAGE_BUCKETS;
use mete_state::{ACCOUNTING_LEVEL, Command, Part, Stamped, State};

const DAY: u64 = 24 * 60;

fn time(minute: u64) -> Timestamp {
    Timestamp(minute * 60_000)
}

fn at(cluster: &mut Cluster, minute: u64, command: Command) {
    cluster.clock = time(minute);
    cluster.step(command).expect("a valid command");
}

fn cluster(level: u32) -> Cluster {
    let mut cluster = Cluster::default();
    for command in [
        Command::RaiseLevel { level },
        set_role("a"),
        Command::AdmitAgent(admit(1, machine("b"))),
        Command::Subscribe(new_framework(1, &["a"])),
    ] {
        at(&mut cluster, 0, command);
    }
    cluster
}

fn cpu(milli: u64) -> Resources {
    resources(milli, 0, "", vec![])
}

/// Launches a container for the user after whom the run is named. The label must not override it.
fn launch(run: &str, resources: Resources) -> Command {
    let mut task = task(run_id(run), None, resources);
    contain(&mut task);
    let spec = Arc::make_mut(&mut task.spec);
    spec.user = task.run.task.to_string();
    spec.labels
        .insert(USER_LABEL.to_owned(), "other".to_owned());
    Command::Launch(Launch {
        caller: unnumbered(framework_id(1), 1),
        role: role("a"),
        agent: agent_id(1),
        topology_epoch: 1,
        tasks: vec![task],
        each_alone: false,
    })
}

fn end(run: &str) -> Command {
    let status = status(run_id(run), 9, TaskPhase::Killed, None);
    report(agent_id(1), framework_id(1), status)
}

fn retain(days: u64) -> Command {
    Command::SetUsageRetention {
        retention: Span::days(days),
        actor: String::new(),
    }
}

/// Each user's amounts multiplied by minutes.
fn used(state: &State, period: Range<u64>, now: u64) -> Vec<(&str, [i128; 3])> {
    let report = state.usage(time(period.start)..time(period.end), time(now));
    let accounts = report.expect("a report").accounts.into_iter();
    accounts
        .map(|(account, sum)| (&*account.user, [0, 1, 2].map(|it| sum.0[it] / 60_000)))
        .collect()
}

#[test]
fn splits_runs_at_period_edges() {
    let cluster = &mut cluster(ACCOUNTING_LEVEL);
    let held = resources(2000, 100, "0-1", vec![device("g1", 250)]);
    at(cluster, 50, launch("ada#1", held));
    at(cluster, 70, launch("bob#1", cpu(500)));
    at(cluster, 200, end("ada#1"));
    // An agent repeats its statuses after a failover.
    at(cluster, 210, end("ada#1"));
    let ada = |minutes: i128| ("ada", [2000, 100, 250].map(|it| it * minutes));
    let bob = |minutes: i128| ("bob", [500 * minutes, 0, 0]);
    for (period, expected) in [
        (0..60, vec![ada(10)]),
        (60..120, vec![ada(60), bob(50)]),
        (90..150, vec![ada(60), bob(50)]),
        (120..180, vec![ada(60), bob(60)]),
        (180..240, vec![ada(20), bob(60)]),
        (240..DAY, vec![bob(70)]),
        (0..DAY, vec![ada(150), bob(240)]),
        (600..DAY, vec![]),
    ] {
        assert_eq!(
            used(&cluster.state, period.clone(), 310),
            expected,
            "{period:?}"
        );
    }
}

#[test]
fn charges_both_sizes_until_resize_confirmed() {
    let cluster = &mut cluster(ACCOUNTING_LEVEL);
    let running = |sequence, resized| {
        let mut status = status(run_id("ada#1"), sequence, TaskPhase::Running, None);
        status.resized = resized;
        report(agent_id(1), framework_id(1), status)
    };
    at(cluster, 0, launch("ada#1", cpu(1000)));
    at(cluster, 1, running(1, 0));
    for (minute, milli, sequence) in [(10, 3000, 2), (20, 500, 3)] {
        let caller = unnumbered(framework_id(1), 1);
        at(cluster, minute, resize(caller, run_id("ada#1"), cpu(milli)));
        at(cluster, minute + 5, running(sequence, cluster.revision));
    }
    at(cluster, 45, end("ada#1"));
    let expected = 1000 * 10 + 3000 * 15 + 500 * 20;
    assert_eq!(
        used(&cluster.state, 0..DAY, DAY),
        [("ada", [expected, 0, 0])]
    );
}

#[test]
fn recording_starts_at_feature_level() {
    let level = ACCOUNTING_LEVEL;
    let cluster = &mut cluster(level - 1);
    at(cluster, 0, launch("ada#1", cpu(1000)));
    at(cluster, 0, launch("bob#1", cpu(1000)));
    at(cluster, 5, end("bob#1"));
    assert_eq!(
        cluster.step(retain(1)).expect_err("a rejection").code,
        Code::Unsupported
    );
    let is_usage = |part| matches!(part, Part::Usage(_) | Part::UsageWindow(_));
    assert!(!cluster.state.to_parts().any(is_usage));
    at(cluster, 90, Command::RaiseLevel { level });
    at(cluster, 100, end("ada#1"));
    assert_eq!(used(&cluster.state, 0..DAY, DAY), [("ada", [10_000, 0, 0])]);
}

#[test]
fn expiry_keeps_charging_live_runs() {
    let cluster = &mut cluster(ACCOUNTING_LEVEL);
    at(cluster, 0, launch("ada#1", cpu(1000)));
    at(cluster, 0, launch("bob#1", cpu(1000)));
    at(cluster, 90, end("bob#1"));
    for days in [0, 3654] {
        assert_eq!(
            cluster.step(retain(days)).expect_err("a rejection").code,
            Code::Invalid
        );
    }
    at(cluster, 5 * DAY + 10, retain(1));
    let retained = used(&cluster.state, 0..9 * DAY, 0);
    assert_eq!(retained, [("ada", [1000 * 1450, 0, 0])]);
    at(cluster, 6 * DAY, end("ada#1"));
    at(cluster, 8 * DAY, Command::Tick);
    assert!(
        !cluster
            .state
            .to_parts()
            .any(|it| matches!(it, Part::Usage(_)))
    );
}

#[test]
fn restore_charges_only_surviving_runs() {
    let cluster = &mut cluster(ACCOUNTING_LEVEL);
    at(cluster, 0, launch("ada#1", cpu(1000)));
    at(cluster, 0, launch("bob#1", cpu(1000)));
    at(cluster, 30, Command::Tick);
    cluster.clock = time(500);
    cluster.restore();
    let mut agent = admit(1, machine("b"));
    agent.held.push(HeldRun {
        framework: framework_id(1),
        run: run_id("ada#1"),
        phase: TaskPhase::Running,
        last_sequence: 1,
    });
    at(cluster, 510, Command::AdmitAgent(agent));
    let expected = [("ada", [600_000, 0, 0]), ("bob", [30_000, 0, 0])];
    assert_eq!(used(&cluster.state, 0..DAY, 600), expected);
}

#[test]
fn size_limit_merges_before_deleting() {
    // 1,000 users each use one unit in each of 240 hours, or days.
    for (step, first_day, retained) in [(60, 0, 240), (DAY, 40, 200)] {
        let records = (0..240_000).map(|index| {
            Part::Usage(UsageRecord {
                bucket: Some(time(index / 1000 * step)),
                account: Account::new(format!("{:03}", index % 1000).into(), role("a")),
                changes: Changes {
                    idle_gpu_ms: 0,
                    net: Amounts::default(),
                    weighted: Amounts([-60_000; 5]),
                },
            })
        });
        let empty = cluster(ACCOUNTING_LEVEL).state;
        let mut state = State::from_parts(empty.to_parts().chain(records)).expect("valid parts");
        let (at, command) = (time(300 * DAY), Command::Tick);
        state.apply(9, &Stamped { at, command }).expect("a tick");

        let records = state.to_parts().filter(|it| matches!(it, Part::Usage(_)));
        assert!(records.count() <= USAGE_BUCKETS);
        let report = state.usage(time(120)..at, at).expect("a report");
        assert_eq!(report.period, time(first_day * DAY)..at);
        let sums: Vec<_> = report.accounts.into_values().collect();
        assert_eq!(sums, [Amounts([retained * 60_000; 5]); 1000]);
        assert_eq!(
            State::from_parts(state.to_parts())
                .expect("valid parts")
                .digest(),
            state.digest()
        );
    }
}

#[test]
fn user_usage_starts_from_reports() {
    let cluster = &mut cluster(mete_state::POLICY_LEVEL - 1);
    at(cluster, 0, launch("u1#1", cpu(2000)));
    at(cluster, 0, launch("u2#1", cpu(500)));
    at(cluster, 600, end("u1#1"));
    assert_eq!(cluster.state.user_usage(time(600)).count(), 0);
    let level = mete_state::POLICY_LEVEL;
    at(cluster, 600, Command::RaiseLevel { level });
    let means = |state: &State, minute| -> Vec<u64> {
        let users = state.user_usage(time(minute));
        users
            .map(|it| it.1.rounded().get(&mete_model::quota::Kind::Cpu))
            .collect()
    };
    let [u1, u2] = means(&cluster.state, 600)[..] else {
        panic!("two users");
    };
    // The reports have no decay, so recent use counts a little less.
    assert!(
        (1400..=2000).contains(&u1) && u1.abs_diff(4 * u2) < 5,
        "{u1} {u2}"
    );
    let later = means(&cluster.state, 30 * DAY);
    assert!(later[0] < 10 && later[1] > 490, "{later:?}");
}
