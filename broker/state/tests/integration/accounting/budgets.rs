//! Tests bills and budgets. Balances are in billed minutes.

use mete_model::JobTerms;
use mete_model::policy::{Key, Policy, Scope, ScopeKind, Value};
use mete_model::task::TaskSpec;
use mete_state::{AgentCondition, SILENCE_LEVEL, SITE_LEVEL, Verdict};

use super::*;
use crate::support::{claim, claim_id};

fn team() -> Scope {
    Scope::new(ScopeKind::Role, "a")
}

/// A budget of 100 minutes for the role, with these rules for the cluster.
fn policy(rules: &[(Key, Value)]) -> Command {
    let mut policy = Policy::default();
    policy
        .table(team())
        .set(Key::Budget, Value::Time(Span::minutes(100)));
    policy.table(Scope::CLUSTER).0.extend(rules.iter().cloned());
    Command::SetPolicy {
        policy: Arc::new(policy),
        expected_revision: None,
        is_whole: false,
        actor: String::new(),
    }
}

fn cpu_price(millionths: u64) -> (Key, Value) {
    (
        Key::Billing,
        Value::Limits([("cpu".parse().expect("a measure"), millionths)].into()),
    )
}

fn name(key: Key, text: &str) -> (Key, Value) {
    (key, Value::Name(text.to_owned()))
}

/// A cluster with a claim for jobs that have `min` tasks.
fn site(rules: &[(Key, Value)], min: u32) -> Cluster {
    let (mut cluster, mut claim) = (cluster(SITE_LEVEL), claim("job", "a", 1000, 99));
    let terms = mete_model::ClaimTerms {
        min,
        ..Default::default()
    };
    claim.terms = mete_model::Terms::from(terms).with_job(Some(JobTerms::default()));
    let caller = unnumbered(framework_id(1), 1);
    at(
        &mut cluster,
        0,
        Command::UpdateDemand {
            caller,
            version: 1,
            upsert: vec![claim],
            remove: Vec::new(),
        },
    );
    at(&mut cluster, 0, policy(rules));
    cluster
}

/// Launches tasks of one CPU with a time limit, in one command.
fn start(cluster: &mut Cluster, runs: &[&str], minutes: Option<u64>) -> Vec<Code> {
    start_as(cluster, runs, |spec| {
        spec.time_limit = minutes.map(Span::minutes)
    })
}

fn start_as(cluster: &mut Cluster, runs: &[&str], change: impl Fn(&mut TaskSpec)) -> Vec<Code> {
    let tasks = runs.iter().map(|run| {
        let mut task = task(run_id(run), Some(claim_id("job")), cpu(1000));
        change(Arc::make_mut(&mut task.spec));
        task
    });
    let launch = Launch {
        caller: unnumbered(framework_id(1), 1),
        role: role("a"),
        agent: agent_id(1),
        topology_epoch: 1,
        tasks: tasks.collect(),
        each_alone: true,
    };
    let Verdict::Launched(verdicts) = cluster
        .step(Command::Launch(launch))
        .expect("a launch")
        .verdict
    else {
        panic!("no verdicts");
    };
    verdicts.iter().map(|it| it.code).collect()
}

/// What is spent and set aside, which must survive a snapshot.
fn balance(cluster: &Cluster, minute: u64) -> [u64; 2] {
    let copy = State::from_parts(cluster.state.to_parts()).expect("its own parts");
    let [balance, of_copy] =
        [&cluster.state, &copy].map(|it| it.balance(&team(), time(minute)).expect("a budget"));
    assert_eq!(balance, of_copy);
    [balance.spent, balance.set_aside].map(|it| it / 60_000)
}

#[test]
fn last_hours_go_to_one_job() {
    let cluster = &mut site(&[(Key::DefaultTime, Value::Time(Span::minutes(1)))], 1);
    assert_eq!(start(cluster, &["a#1"], None), [Code::QuotaLimit]);
    assert_eq!(
        start(cluster, &["a#1", "b#1"], Some(60)),
        [Code::Ok, Code::QuotaLimit]
    );
    assert_eq!(balance(cluster, 25), [25, 35]);
    at(cluster, 40, end("a#1"));
    assert_eq!(start(cluster, &["b#1"], Some(61)), [Code::QuotaLimit]);
    assert_eq!(start(cluster, &["b#1"], Some(60)), [Code::Ok]);
}

#[test]
fn persons_framework_pays_for_real_limits() {
    let cluster = &mut site(&[(Key::DefaultTime, Value::Time(Span::minutes(10)))], 1);
    let (mut person, mut gang) = (new_framework(2, &["a"]), claim("job", "a", 1000, 2));
    person.principal = "user:u1".to_owned();
    at(cluster, 0, Command::Subscribe(person));
    gang.terms = mete_model::ClaimTerms {
        min: 2,
        ..Default::default()
    }
    .into();
    gang.expected_runtime = Some(Span::minutes(1));
    let caller = unnumbered(framework_id(2), 1);
    at(
        cluster,
        0,
        Command::UpdateDemand {
            caller,
            version: 1,
            upsert: vec![gang],
            remove: Vec::new(),
        },
    );
    let tasks = [("a#1", None), ("b#1", Some(Span::minutes(50)))].map(|(run, limit)| {
        let mut task = task(run_id(run), Some(claim_id("job")), cpu(1000));
        let spec = Arc::make_mut(&mut task.spec);
        (spec.time_limit, spec.kill_grace) = (limit, Some(Span::minutes(50)));
        task
    });
    let launch = Launch {
        caller,
        role: role("a"),
        agent: agent_id(1),
        topology_epoch: 1,
        tasks: tasks.into(),
        each_alone: true,
    };
    at(cluster, 0, Command::Launch(launch));
    assert_eq!(balance(cluster, 0), [0, 60]);
    let shorten = Command::RecordTimeLimit {
        caller,
        runs: vec![run_id("b#1")],
        limit: Some(Span::minutes(1)),
        labels: [].into(),
    };
    assert_eq!(
        cluster.step(shorten).expect_err("a budget").code,
        Code::Policy
    );
}

#[test]
fn price_is_fixed_until_a_resize() {
    let cluster = &mut site(&[], 1);
    at(cluster, 0, launch("pod#1", cpu(500)));
    at(
        cluster,
        0,
        report(
            agent_id(1),
            framework_id(1),
            status(run_id("pod#1"), 1, TaskPhase::Running, None),
        ),
    );
    at(cluster, 10, policy(&[cpu_price(1_200_000)]));
    assert_eq!(balance(cluster, 20), [10, 30]);
    let grow = |milli| resize(unnumbered(framework_id(1), 1), run_id("pod#1"), cpu(milli));
    assert_eq!(
        cluster.step(grow(2000)).expect_err("too dear").code,
        Code::QuotaLimit
    );
    at(cluster, 20, grow(1000));
    at(cluster, 30, end("pod#1"));
    assert_eq!(balance(cluster, DAY), [22, 0]);
}

#[test]
fn expired_records_still_count() {
    let cluster = &mut site(&[], 1);
    start(cluster, &["a#1"], Some(90));
    at(cluster, 70, end("a#1"));
    at(cluster, 9 * DAY, retain(1));
    at(cluster, 9 * DAY, policy(&[name(Key::BudgetPeriod, "year")]));
    assert_eq!(used(&cluster.state, 0..9 * DAY, 0), []);
    assert_eq!(balance(cluster, 0), [70, 0]);
}

#[test]
fn periods_and_resets() {
    for (period, day) in [
        ("day", 41),
        ("week", 46),
        ("month", 59),
        ("quarter", 90),
        ("year", 365),
    ] {
        let (cluster, renewal) = (&mut site(&[name(Key::BudgetPeriod, period)], 1), day * DAY);
        at(cluster, 40 * DAY, Command::Tick);
        assert_eq!(cluster.state.next_due(), Some(time(renewal)), "{period}");
        cluster.clock = time(renewal - 30);
        start(cluster, &["a#1"], Some(90));
        at(cluster, renewal + 5, Command::Tick);
        assert_eq!(balance(cluster, 0), [5, 55]);
    }
    let cluster = &mut site(&[], 1);
    start(cluster, &["a#1"], Some(90));
    at(
        cluster,
        20,
        policy(&[name(Key::BudgetSince, "1970-01-01T01:20:00+01:00")]),
    );
    assert_eq!(balance(cluster, 30), [10, 60]);
    at(cluster, 30, policy(&[]));
    assert_eq!(balance(cluster, 30), [30, 60]);
}

#[test]
fn node_fault_refunds_the_whole_gang() {
    for (reason, spent) in [(Code::NodeRebooted, 0), (Code::SupervisorLost, 30)] {
        let cluster = &mut site(&[cpu_price(1_600_000)], 2);
        start(cluster, &["a#1", "b#1"], Some(30));
        assert_eq!(balance(cluster, 10), [30, 60]);
        at(
            cluster,
            10,
            report(
                agent_id(1),
                framework_id(1),
                status(run_id("a#1"), 9, TaskPhase::Lost, Some(reason)),
            ),
        );
        at(cluster, 10, end("b#1"));
        assert_eq!(balance(cluster, 50), [spent, 0]);
        assert_eq!(used(&cluster.state, 0..DAY, DAY), [("", [20_000, 0, 0])]);
    }
}

#[test]
fn gang_on_unreachable_node_is_refunded_when_killed() {
    let cluster = &mut site(&[], 2);
    at(
        cluster,
        0,
        Command::RaiseLevel {
            level: SILENCE_LEVEL,
        },
    );
    let verdicts = start_as(cluster, &["a#1", "b#1"], |spec| {
        spec.time_limit = Some(Span::minutes(30));
        spec.partition.replace_after = Some(Span::minutes(5));
    });
    assert_eq!(verdicts, [Code::Ok; 2]);
    let (agent, condition) = (agent_id(1), AgentCondition::Unreachable);
    at(cluster, 1, Command::SetAgentCondition { agent, condition });
    at(cluster, 10, Command::MarkReplaceable { agent });
    assert_eq!(balance(cluster, 10)[0], 20);
    let kill = Command::Kill {
        caller: unnumbered(framework_id(1), 1),
        runs: vec![run_id("b#1")],
        grace: None,
        reason: String::new(),
    };
    at(cluster, 20, kill);
    assert_eq!(balance(cluster, 20)[0], 0);
}

#[test]
fn restore_and_clock_step_keep_the_balance() {
    let cluster = &mut site(&[], 1);
    start(cluster, &["a#1", "b#1"], Some(50));
    at(
        cluster,
        10,
        Command::MoveClock {
            by: 6_000_000,
            outage: false,
            actor: String::new(),
        },
    );
    assert_eq!(balance(cluster, 110), [20, 80]);
    cluster.clock = time(130);
    cluster.restore();
    let mut agent = admit(1, machine("b"));
    agent.held.push(HeldRun {
        framework: framework_id(1),
        run: run_id("a#1"),
        phase: TaskPhase::Running,
        last_sequence: 1,
    });
    at(cluster, 135, Command::AdmitAgent(agent));
    assert_eq!(balance(cluster, 135), [35 + 10, 15]);
}

#[test]
fn older_runs_are_billed_from_the_upgrade() {
    let cluster = &mut cluster(SITE_LEVEL - 1);
    at(cluster, 0, launch("pod#1", cpu(1000)));
    at(cluster, 30, Command::RaiseLevel { level: SITE_LEVEL });
    at(cluster, 40, policy(&[]));
    at(cluster, 50, end("pod#1"));
    assert_eq!(balance(cluster, DAY), [20, 0]);
}

#[test]
fn run_lost_from_older_backup_is_not_billed() {
    let cluster = &mut cluster(SITE_LEVEL - 1);
    at(cluster, 0, launch("pod#1", cpu(1000)));
    at(cluster, 30, Command::Tick);
    cluster.clock = time(500);
    cluster.restore();
    at(cluster, 500, Command::RaiseLevel { level: SITE_LEVEL });
    at(cluster, 510, Command::AdmitAgent(admit(1, machine("b"))));
    let report = cluster
        .state
        .usage(time(0)..time(DAY), time(DAY))
        .expect("a report");
    assert_eq!(
        Vec::from_iter(report.accounts.into_values()),
        [Amounts([30_000 * 60_000, 0, 0, 0, 0])]
    );
}
