//! Property tests on random command sequences, including invalid commands.
//!
//! After each command, `crate::support::Cluster::step` checks that the invariants hold, `check`
//! predicted `apply`, a rejection changed nothing, two replicas agree and a snapshot round-trips.
//! The tests also check convergence: carrying out everything that is owed leaves nothing owed.

#![expect(
    clippy::wildcard_enum_match_arm,
    reason = "a step that is of no use somewhere is passed"
)]

use std::collections::BTreeSet;

use crate::steps::{Step, command, gang_step, partition_step, step};
use crate::support::{
    Cluster, admit, agent_id, framework_id, licences, machine, new_framework, report, role,
    set_role, settings, split, status, unnumbered,
};
use mete_model::quota::{Kind, RootPatch};
use mete_model::{Code, Span, TaskPhase, Timestamp};
use mete_state::command::Subscribe;
use mete_state::{
    AgentCondition, ChangeRoles, ClaimRecord, Command, Effect, LEVEL, Outcome, Rejection, Stamped,
    State, StoreVerdict, Verdict,
};
use proptest::prelude::*;
use proptest::strategy::ValueTree;
use proptest::test_runner::TestRunner;

/// A cluster with roles, agents and frameworks, so that launches often succeed.
fn initial_cluster() -> Cluster {
    let mut cluster = Cluster::default();
    let raise = Command::RaiseLevel { level: LEVEL };
    cluster.step(raise).expect("a level that is known");
    let three = licences(3);
    let three = three.iter();
    let counted = three.map(|(name, count)| (Kind::Counted(name.clone()), Some(count)));
    let root = RootPatch {
        counted: counted.collect(),
        ..RootPatch::default()
    };
    let change = ChangeRoles {
        root,
        ..ChangeRoles::default()
    };
    let change = cluster.step(Command::ChangeRoles(change));
    change.expect("three licences");
    for path in ["a", "a/b"] {
        cluster.step(set_role(path)).expect("a new role");
    }
    for number in 0..3 {
        let admit = admit(number, split(machine("b0"), number == 1));
        cluster
            .step(Command::AdmitAgent(admit))
            .expect("a new agent");
    }
    for number in 0..3_u8 {
        let subscribe = new_framework(number.into(), &["a", "a/b"]);
        cluster
            .step(Command::Subscribe(subscribe))
            .expect("a new framework");
    }
    cluster
}

/// Agent 1 has a device and a part of it, see [`split`].
fn check_partition_excludes_device(state: &State) {
    let runs = state.runs_on(agent_id(1));
    let held = runs.flat_map(|run| run.resources.devices.iter());
    let held: BTreeSet<&str> = held.map(|share| share.id.as_str()).collect();
    assert!(held.len() < 2, "{held:?} are held at once");
}

fn take(cluster: &mut Cluster, step: &Step, last: &mut Option<Command>) {
    match step {
        Step::Wait(hours) => {
            let hours = u64::from(*hours);
            cluster.clock = cluster
                .clock
                .after(Span::minutes(hours * hours * hours * 60));
        }
        Step::Due => {
            for due in cluster.state.due(cluster.clock) {
                cluster.step(due).expect("what is due passes");
            }
            let next = cluster.state.next_due();
            assert!(
                next.is_none_or(|next| next > cluster.clock),
                "due again at once"
            );
        }
        Step::Repeat => {
            if let Some(command) = last.clone() {
                // Whatever the result, `step` checks that a repeat has no effect.
                let _answer = cluster.step(command);
            }
        }
        _ => {
            if let Some(command) = command(&cluster.state, step)
                && cluster.step(command.clone()).is_ok()
            {
                *last = Some(command);
            }
        }
    }
    check_partition_excludes_device(&cluster.state);
    check_usage_matches_grants(&cluster.state);
}

/// Whatever changes a grant must also change its account.
fn check_usage_matches_grants(state: &State) {
    let total = |now| {
        let report = state.usage(Timestamp(0)..now, now).expect("a report");
        [0, 1, 2].map(|kind| report.accounts.values().map(|it| it.0[kind]).sum::<i128>())
    };
    let (before, after) = (total(state.clock()), total(state.clock().after(Span(1))));
    for (index, kind) in ["cpu", "mem", "gpu"].into_iter().enumerate() {
        let granted = state.used_in_all().get(&kind.parse().expect("a kind"));
        assert_eq!(after[index] - before[index], i128::from(granted), "{kind}");
    }
}

/// Records the names of the outcomes that a step covered.
fn reached(cluster: &Cluster, result: &Result<Outcome, Rejection>, seen: &mut BTreeSet<String>) {
    let outcome = match result {
        Ok(outcome) => outcome,
        Err(rejection) => {
            seen.insert(format!("rejected {}", rejection.code));
            return;
        }
    };
    match &outcome.verdict {
        Verdict::Launched(tasks) => {
            seen.extend(tasks.iter().map(|task| format!("launch {}", task.code)));
        }
        Verdict::Killed(items) => {
            seen.extend(items.iter().map(|item| format!("kill {}", item.code)));
        }
        Verdict::Acknowledged(items) => {
            seen.extend(
                items
                    .iter()
                    .map(|item| format!("acknowledge {}", item.code)),
            );
        }
        Verdict::StoreWritten(StoreVerdict::Conflict(_)) => {
            seen.insert("store conflict".to_owned());
        }
        Verdict::TornDown(left) if !left.is_empty() => {
            seen.insert("torn down with runs".to_owned());
        }
        Verdict::Admitted { discard, .. } if !discard.is_empty() => {
            seen.insert("discard".to_owned());
        }
        _ => {}
    }
    if outcome.revision < cluster.revision {
        seen.insert("repeat".to_owned());
    }
    for run in cluster.state.all_runs().chain(cluster.state.history()) {
        seen.extend(run.reasons().map(|reason| format!("end {reason}")));
    }
    reached_replacements(&cluster.state, seen);
    let tickets = cluster.state.open_tickets();
    for ticket in tickets.chain(cluster.state.closed_tickets()) {
        seen.insert(format!("ticket {}", ticket.phase.word()));
        let victims = ticket.victims();
        seen.extend(victims.map(|(_, victim)| format!("victim {}", victim.end.word())));
    }
    let claims = cluster.state.frameworks();
    let mut claims = claims.flat_map(|of| cluster.state.claims(of.id));
    let agents = |of: &ClaimRecord| {
        Some(
            cluster
                .state
                .members_by_agent(of.framework, &of.claim.id)?
                .len(),
        )
    };
    if claims.any(|record| record.claim.terms.is_gang() && agents(record) > Some(1)) {
        seen.insert("a gang on two agents".to_owned());
    }
    for (what, is_reached) in [
        ("history", cluster.state.history().next().is_some()),
        ("tombstone", cluster.state.tombstones().next().is_some()),
        (
            "shrunk",
            cluster.state.agents().any(|agent| {
                let granted = cluster.state.granted(agent.id).expect("its holdings");
                granted.cpu > agent.inventory.total.cpu && agent.condition != AgentCondition::Gone
            }),
        ),
    ] {
        if is_reached {
            seen.insert(what.to_owned());
        }
    }
}

fn reached_replacements(state: &State, seen: &mut BTreeSet<String>) {
    for run in state.all_runs() {
        let links = run.replacement.places();
        if links.replaceable.is_some() {
            seen.insert("replaceable".to_owned());
        }
        if links.replaced_by.is_some() {
            seen.insert("replaced".to_owned());
        }
        let ending = run.kill.as_ref();
        if ending.is_some_and(|kill| kill.by == Code::Replaced) {
            let survivor = match links.replaced_by {
                Some(_) => "the newest stays",
                None => "the oldest stays",
            };
            seen.insert(survivor.to_owned());
        }
    }
}

/// Favours tickets and expiring deadlines, which are too rare in the general mix.
fn step_overdue() -> impl Strategy<Value = Step> {
    prop_oneof![
        8 => step(),
        2 => (1..3_u8, 0..2_u8).prop_map(|(agent, runs)| Step::OpenTicket(1, agent, runs)),
        1 => Just(Step::Wait(1)),
        2 => Just(Step::Due),
    ]
}

/// The outcomes that random sequences must cover.
const REACHED: &[&str] = &[
    "launch OK",
    "launch NOT_ALONE",
    "launch NAMES_TAKEN",
    "launch NOT_ENOUGH",
    "launch STALE_EPOCH",
    "launch NOT_OFFERED",
    "launch ALREADY_EXISTS",
    "launch AGENT_UNAVAILABLE",
    "launch NOT_REPLACEABLE",
    "launch GANG_BELOW_MINIMUM",
    "a gang on two agents",
    "kill OK",
    "kill ALREADY_TERMINAL",
    "kill NOT_FOUND",
    "acknowledge OK",
    "acknowledge INVALID",
    "acknowledge NOT_FOUND",
    "store conflict",
    "rejected STALE_INCARNATION",
    "rejected TORN_DOWN",
    "rejected INVALID",
    "rejected DENIED",
    "rejected STALE_DEMAND",
    "rejected IN_USE",
    "rejected NOT_FOUND",
    "end NODE_REBOOTED",
    "end NOT_ON_NODE",
    "end AGENT_WIPED",
    "end GONE_BY_OPERATOR",
    "end KILLED_BY_FRAMEWORK",
    "end EXIT_CODE",
    "the newest stays",
    "replaceable",
    "replaced",
    "the oldest stays",
    "torn down with runs",
    "discard",
    "repeat",
    "history",
    "tombstone",
    "shrunk",
    "end EVICTED",
    "ticket consumed",
    "ticket cancelled",
    "ticket expired",
    "ticket earmarked",
    "victim handed back",
    "victim evicted",
    "victim spared",
    "launch AGENT_DRAINING",
];

#[test]
fn random_sequences_cover_all_outcomes() {
    let mut runner = TestRunner::deterministic();
    let mut seen = BTreeSet::new();
    let missing = |seen: &BTreeSet<String>| REACHED.iter().any(|wanted| !seen.contains(*wanted));
    for sequence in 0..1500 {
        if !missing(&seen) {
            break;
        }
        let kind = match sequence % 4 {
            0 => step().boxed(),
            1 => partition_step().boxed(),
            2 => step_overdue().boxed(),
            _ => gang_step().boxed(),
        };
        let steps = prop::collection::vec(kind, 60..80);
        let steps = steps.new_tree(&mut runner).expect("steps").current();
        let (mut cluster, mut last) = (initial_cluster(), None);
        for step in &steps {
            match command(&cluster.state, step) {
                Some(command) => {
                    let result = cluster.step(command.clone());
                    reached(&cluster, &result, &mut seen);
                    if result.is_ok() {
                        last = Some(command);
                    }
                }
                None => match last.clone().filter(|_| matches!(step, Step::Repeat)) {
                    Some(command) => {
                        let result = cluster.step(command);
                        reached(&cluster, &result, &mut seen);
                    }
                    None => take(&mut cluster, step, &mut last),
                },
            }
        }
    }
    for wanted in REACHED {
        assert!(
            seen.contains(*wanted),
            "never reached: {wanted}; seen {seen:?}"
        );
    }
}

/// Carries out the pending effects as agents and frameworks would.
fn settle(cluster: &mut Cluster) {
    for number in 0..9 {
        let ready = Command::SetAgentCondition {
            agent: agent_id(number),
            condition: AgentCondition::Ready,
        };
        let _unknown_or_gone = cluster.step(ready);
    }
    for _round in 0..3 {
        let owed: Vec<Effect> = crate::support::owed(&cluster.state);
        for effect in owed {
            carry_out(cluster, effect);
        }
    }
}

fn carry_out(cluster: &mut Cluster, effect: Effect) {
    match effect {
        Effect::StartTask {
            agent,
            framework,
            run,
        }
        | Effect::ResizeTask {
            agent,
            framework,
            run,
        }
        | Effect::SuspendTask {
            agent,
            framework,
            run,
        }
        | Effect::OpenGate {
            agent,
            framework,
            run,
        }
        | Effect::KillTask {
            agent,
            framework,
            run,
        } => {
            let live = cluster.state.run(framework, &run).expect("it is owed");
            let ended = status(run, live.sequence + 1, TaskPhase::Killed, None);
            let record = report(agent, framework, ended);
            cluster.step(record).expect("a known agent's status");
        }
        Effect::NotifyStatus {
            framework,
            run,
            sequence,
        } => {
            let known = cluster
                .state
                .framework(framework)
                .expect("only live ones are told");
            let stored = cluster.state.status(framework, &run, sequence);
            assert!(stored.is_some() || cluster.state.past_run(framework, &run).is_some());
            let acknowledge = Command::Acknowledge {
                caller: unnumbered(framework, known.incarnation),
                items: vec![(run, sequence)],
            };
            let outcome = cluster.step(acknowledge).expect("its own status");
            let taken = matches!(&outcome.verdict, Verdict::Acknowledged(items)
                if items[0].code == Code::Ok);
            assert!(taken, "{outcome:?}");
        }
        Effect::NotifyTicket { framework, ticket } => {
            let known = cluster.state.ticket(ticket).expect("it is owed");
            let own = known.live().filter(|(_, it)| it.framework == framework);
            let runs = own.map(|(_, victim)| victim.run.clone()).collect();
            let incarnation = cluster.state.framework(framework);
            let kill = Command::Kill {
                caller: unnumbered(framework, incarnation.map_or(1, |known| known.incarnation)),
                runs,
                grace: None,
                reason: String::new(),
            };
            cluster.step(kill).expect("its own runs");
        }
        Effect::DiscardTask { .. }
        | Effect::ForgetStatuses { .. }
        | Effect::NotifyAgent { .. }
        | Effect::NotifyReplaceable { .. }
        | Effect::Fence { .. }
        | Effect::EndStreams { .. } => panic!("not owed for long: {effect:?}"),
    }
}

proptest! {
    #![proptest_config(ProptestConfig {
        cases: 96,
        failure_persistence: None,
        ..ProptestConfig::default()
    })]

    #[test]
    fn random_sequences_keep_invariants(
        steps in prop_oneof![
            2 => prop::collection::vec(step(), 1..80),
            1 => prop::collection::vec(partition_step(), 1..80),
            1 => prop::collection::vec(gang_step(), 1..80),
            1 => prop::collection::vec(step_overdue(), 1..80),
        ],
    ) {
        let mut cluster = initial_cluster();
        let mut last = None;
        for step in &steps {
            take(&mut cluster, step, &mut last);
        }

        settle(&mut cluster);

        let owed: Vec<Effect> = crate::support::owed(&cluster.state);
        prop_assert!(owed.is_empty(), "still owed: {:?}", owed);
    }

    #[test]
    fn clock_is_monotonic(
        stamps in prop::collection::vec(0..1000_u64, 2..20),
    ) {
        let mut state = State::new();
        let mut latest = 0;
        for (revision, at) in (1..).zip(&stamps) {
            latest = latest.max(*at);
            let command = Command::SetRole {
                path: role("a"),
                weight_milli: Some(u32::try_from(revision).expect("few")),
                actor: String::new(),
            };
            let stamped = Stamped { at: mete_model::Timestamp(*at), command };
            state.apply(revision, &stamped).expect("a weight");
            prop_assert_eq!(state.clock().0, latest);
        }
    }
}

/// A change of a framework's roles or suppression, as bit sets over `ROLES`.
#[derive(Clone, Debug)]
enum SuppressionStep {
    Subscribe(u8, u8),
    Settings(u8, u8),
    Suppress(u8, bool),
    ByOperator(u8, u8),
}

const ROLES: [&str; 4] = ["a", "b", "c", "d"];

fn suppression_step() -> impl Strategy<Value = SuppressionStep> {
    let set = || 0..16_u8;
    prop_oneof![
        1 => (1..16_u8, set()).prop_map(|(roles, suppressed)| SuppressionStep::Subscribe(roles, suppressed)),
        3 => (1..16_u8, set()).prop_map(|(roles, suppressed)| SuppressionStep::Settings(roles, suppressed)),
        3 => (set(), any::<bool>()).prop_map(|(roles, suppress)| SuppressionStep::Suppress(roles, suppress)),
        2 => (set(), set()).prop_map(|(suppress, revive)| SuppressionStep::ByOperator(suppress, revive)),
    ]
}

impl SuppressionStep {
    /// The roles and suppressed roles after this step; `None` if it must be refused.
    fn after(&self, (roles, suppressed): (u8, u8)) -> Option<(u8, u8)> {
        let (next, is_valid) = match *self {
            Self::Subscribe(roles, suppressed) | Self::Settings(roles, suppressed) => {
                ((roles, suppressed), suppressed & !roles == 0)
            }
            Self::Suppress(0, suppress) => ((roles, if suppress { roles } else { 0 }), true),
            Self::Suppress(some, true) => ((roles, suppressed | some), some & !roles == 0),
            Self::Suppress(some, false) => ((roles, suppressed & !some), some & !roles == 0),
            Self::ByOperator(suppress, revive) => {
                let is_valid = suppress & revive == 0 && (suppress | revive) & !roles == 0;
                ((roles, suppressed & !revive | suppress), is_valid)
            }
        };
        is_valid.then_some(next)
    }

    fn command(&self, incarnation: u64) -> Command {
        let set = |bits: u8| {
            let all = ROLES.iter().enumerate();
            let named = all.filter(|(at, _)| bits >> at & 1 == 1);
            named.map(|(_, path)| role(path)).collect::<Vec<_>>()
        };
        let settings = |roles, suppressed| mete_state::command::FrameworkSettings {
            roles: set(roles),
            suppressed: set(suppressed),
            ..settings(&[])
        };
        let framework = framework_id(7);
        let caller = unnumbered(framework, incarnation);
        match *self {
            Self::Subscribe(roles, suppressed) => Command::Subscribe(Subscribe {
                framework,
                principal: "p".to_owned(),
                name: "f".to_owned(),
                incarnation: 0,
                settings: settings(roles, suppressed),
            }),
            Self::Settings(roles, suppressed) => Command::UpdateFramework {
                caller,
                settings: settings(roles, suppressed),
            },
            Self::Suppress(roles, suppressed) => Command::Suppress {
                caller,
                roles: set(roles),
                suppressed,
            },
            Self::ByOperator(suppress, revive) => Command::SuppressByOperator {
                framework,
                suppress: set(suppress),
                revive: set(revive),
                persists: false,
                actor: String::new(),
            },
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig {
        cases: 64,
        failure_persistence: None,
        ..ProptestConfig::default()
    })]

    #[test]
    fn suppression_matches_model(
        all in prop::collection::vec(suppression_step(), 1..40),
    ) {
        let mut cluster = Cluster::default();
        for path in ROLES {
            cluster.step(set_role(path)).expect("a new role");
        }
        cluster.step(SuppressionStep::Subscribe(1, 0).command(0)).expect("a new framework");
        let (mut model, mut incarnation) = ((1, 0), 1);
        for suppression_step in all {
            let result = cluster.step(suppression_step.command(incarnation));
            let next = suppression_step.after(model);
            prop_assert_eq!(
                result.is_ok(),
                next.is_some(), "{:?} at {:?}", suppression_step, model
            );
            model = next.unwrap_or(model);
            let known = cluster.state.framework(framework_id(7)).expect("it is there");
            incarnation = known.incarnation;
            let bits = |roles: &[mete_model::RolePath]| {
                let held = |path: &&str| roles.contains(&role(path));
                let all = ROLES.iter().enumerate().filter(|(_, path)| held(path));
                all.fold(0_u8, |bits, (at, _)| bits | 1 << at)
            };
            let settings = &known.settings;
            prop_assert_eq!((bits(&settings.roles), bits(&settings.suppressed)), model);
        }
    }
}
