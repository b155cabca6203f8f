//! Tests of the state machine without a driver or host.

use std::collections::BTreeMap;
use std::sync::Arc;

use mete_model::task::ExecFailure;
use mete_model::{
    AgentId, Code, CpuSet, Exit, FrameworkId, Inventory, MilliCpu, Resources, RunId, Span, Status,
    TaskId, TaskPhase, TaskSpec, Timestamp,
};
use proptest::prelude::*;
use uuid::Uuid;

use super::*;

mod abandoned;
mod health;
mod pods;
mod resize;

const NOW: Timestamp = Timestamp(1_000);

fn key(task: &str) -> RunKey {
    let task = TaskId::new(task).expect("a good task id");
    RunKey {
        framework: FrameworkId(Uuid::from_u128(7)),
        run: RunId::new(task, 1),
    }
}

fn start_on(task: &str, cores: &str) -> StartTask {
    let cores: CpuSet = cores.parse().expect("a set");
    StartTask {
        resources: Resources {
            cpu: MilliCpu(1000),
            cores,
            ..Resources::default()
        },
        spec: Arc::new(TaskSpec {
            command: vec!["true".to_owned()],
            ..TaskSpec::default()
        }),
        ..StartTask::bare(key(task))
    }
}

fn agent() -> AgentCore {
    let cores: CpuSet = "0-3".parse().expect("a set");
    let total = Resources {
        cpu: MilliCpu(4000),
        cores,
        ..Resources::default()
    };
    let mut core = AgentCore::new(Inventory {
        total,
        ..Inventory::default()
    });
    core.step(welcome(), NOW);
    core
}

/// An agent on which these tasks have started, each with its cores.
fn running(tasks: &[(&str, &str)]) -> AgentCore {
    let mut core = agent();
    for (task, cores) in tasks {
        core.step(launch(task, cores), NOW);
        core.step(started(task), NOW);
    }
    core
}

fn adoptable(task: &str, start: Option<StartTask>) -> Found {
    let (key, state) = (key(task), FoundState::Adoptable);
    Found { key, start, state }
}

fn launch(task: &str, cores: &str) -> Event {
    Event::Start(Box::new(start_on(task, cores)))
}

fn forget(task: &str, sequence: u64) -> Event {
    let key = key(task);
    Event::Forget { key, sequence }
}

fn welcome() -> Event {
    Event::Welcome {
        agent: AgentId(Uuid::from_u128(1)),
        discard: Vec::new(),
    }
}

fn started(task: &str) -> Event {
    Event::Started {
        key: key(task),
        at: NOW,
    }
}

fn ended(task: &str, ending: Ending, stop_asked: bool) -> Event {
    let mut end = RunEnd::bare(ending);
    end.stop_asked = stop_asked;
    Event::Ended {
        key: key(task),
        end,
    }
}

fn kill(task: &str, grace: Option<u64>) -> Event {
    Event::Kill(KillTask {
        key: key(task),
        grace: grace.map(Span),
        reason: Code::KilledByFramework,
    })
}

fn sent(actions: &[Action]) -> Vec<Status> {
    let mut statuses = Vec::new();
    for action in actions {
        if let Action::Send(list) = action {
            statuses.extend(list.iter().map(|(_, status)| status.clone()));
        }
    }
    statuses
}

#[test]
fn device_failure_and_recovery_are_reported() {
    let mut core = agent();
    core.step(launch("a", "1"), NOW);
    let gpu = mete_model::DeviceId::new("gpu/0").expect("an id");
    let mut failed = |devices: &[&mete_model::DeviceId], then: Option<Event>| {
        let devices = devices.iter().map(|id| (*id).clone()).collect();
        let key = key("a");
        let mut statuses = sent(&core.step(Event::DevicesFailed { key, devices }, NOW));
        let then = then.map(|event| core.step(event, NOW));
        statuses.extend(then.iter().flat_map(|actions| sent(actions)));
        let statuses = statuses.into_iter();
        statuses
            .map(|status| (status.sequence, status.phase, status.reason))
            .collect::<Vec<_>>()
    };
    let device_gone = Some(Code::DeviceGone);
    assert_eq!(
        failed(&[&gpu], Some(started("a"))),
        [
            (1, TaskPhase::Running, None),
            (2, TaskPhase::Running, device_gone)
        ],
        "before it runs there is nobody to choose"
    );
    assert_eq!(failed(&[&gpu], None), []);
    assert_eq!(failed(&[], None), [(3, TaskPhase::Running, None)]);
    let killed = failed(&[], Some(kill("a", None)));
    assert_eq!(killed, [(4, TaskPhase::Finishing, None)]);
    assert_eq!(failed(&[&gpu], None), [], "it is being ended");
}

fn prepares(actions: &[Action]) -> usize {
    actions
        .iter()
        .filter(|action| matches!(action, Action::Prepare(_)))
        .count()
}

#[test]
fn start_is_recorded_first_and_idempotent() {
    let mut core = agent();

    let actions = core.step(launch("t", ""), NOW);
    assert!(
        matches!(actions[0], Action::Record(Record::Run { .. })),
        "{actions:?}"
    );
    assert!(matches!(actions[1], Action::Prepare(_)), "{actions:?}");

    assert_eq!(core.step(launch("t", ""), NOW), []);
}

#[test]
fn welcome_resends_unconfirmed_statuses() {
    let mut core = running(&[("t", "")]);
    core.step(ended("t", Ending::Code(7), false), NOW);
    core.step(Event::LinkLost, NOW);

    let again = sent(&core.step(welcome(), NOW));
    let history: Vec<_> = again
        .iter()
        .map(|s| (s.sequence, s.phase, s.reason, s.exit))
        .collect();
    assert_eq!(
        history,
        [
            (1, TaskPhase::Running, None, None),
            (
                2,
                TaskPhase::Failed,
                Some(Code::ExitCode),
                Some(Exit::Code(7))
            ),
        ]
    );

    core.step(forget("t", 2), NOW);
    assert_eq!(core.held(), []);
    assert_eq!(sent(&core.step(welcome(), NOW)), []);
}

#[test]
fn unconfirmed_status_is_resent() {
    let mut core = running(&[("t", "")]);

    let soon = NOW.after(Span::seconds(20));
    assert_eq!(sent(&core.step(Event::Tick, soon)), []);
    let later = NOW.after(Span::seconds(31));
    assert_eq!(sent(&core.step(Event::Tick, later)).len(), 1);
    assert_eq!(
        sent(&core.step(Event::Tick, later.after(Span(500)))),
        [],
        "not at every tick"
    );
    core.step(forget("t", 1), later);
    let much_later = later.after(Span::minutes(5));
    assert_eq!(sent(&core.step(Event::Tick, much_later)), []);
}

#[test]
fn kill_before_start_is_final() {
    let mut core = agent();

    let statuses = sent(&core.step(kill("t", None), NOW));
    assert_eq!(
        (statuses[0].phase, statuses[0].reason),
        (TaskPhase::Killed, Some(Code::KilledByFramework))
    );

    let actions = core.step(launch("t", ""), NOW);
    assert_eq!(prepares(&actions), 0, "a killed run must never start");
}

#[test]
fn later_kill_only_shortens_grace() {
    let mut core = running(&[("t", "")]);

    let first = core.step(kill("t", Some(5_000)), NOW);
    assert!(first.contains(&Action::Stop {
        key: key("t"),
        grace: Span(5_000)
    }));
    assert_eq!(core.step(kill("t", Some(9_000)), NOW), []);
    let shorter = core.step(kill("t", Some(100)), NOW);
    assert!(shorter.contains(&Action::Stop {
        key: key("t"),
        grace: Span(100)
    }));

    let statuses = sent(&core.step(ended("t", Ending::Signal(15), true), NOW));
    assert_eq!(statuses[0].phase, TaskPhase::Killed);
}

#[test]
fn exit_before_kill_keeps_status() {
    let mut core = running(&[("t", "")]);
    core.step(kill("t", None), NOW);
    let statuses = sent(&core.step(ended("t", Ending::Code(0), false), NOW));
    assert_eq!(statuses[0].phase, TaskPhase::Finished);
}

#[test]
fn start_waits_for_discarded_core_holder() {
    let mut core = running(&[("old", "2")]);
    core.step(Event::Discard(key("old")), NOW);

    let actions = core.step(launch("new", "1-2"), NOW);
    assert_eq!(prepares(&actions), 0, "core 2 is still in use: {actions:?}");

    let actions = core.step(ended("old", Ending::Signal(15), true), NOW);
    assert_eq!(prepares(&actions), 1, "core 2 is free now: {actions:?}");
    assert_eq!(sent(&actions), [], "nobody hears of a discarded run");
}

#[test]
fn inventory_change_follows_welcome() {
    let mut core = AgentCore::new(Inventory::default());
    let grown = Inventory {
        topology_epoch: 2,
        ..Inventory::default()
    };
    // The hello is in flight with the old inventory.
    let done = core.step(Event::Inventory(Box::new(grown.clone())), NOW);
    assert!(
        done.contains(&Action::Record(Record::Epoch(2))),
        "durable before it is told"
    );

    let actions = core.step(welcome(), NOW);

    let expected = Action::SendInventory(Box::new(grown));
    assert!(actions.contains(&expected), "{actions:?}");
    assert!(
        !core.step(welcome(), NOW).contains(&expected),
        "once is enough"
    );
}

#[test]
fn silence_ends_waiting_start() {
    let mut core = running(&[("old", "2")]);
    core.step(Event::Discard(key("old")), NOW);
    let mut start = start_on("new", "2");
    Arc::make_mut(&mut start.spec).partition.stop_if_silent = Some(Span::seconds(30));
    core.step(Event::Start(Box::new(start)), NOW);

    assert_eq!(core.step(Event::Silent(Span(29_999)), NOW), []);
    let statuses = sent(&core.step(Event::Silent(Span::seconds(30)), NOW));
    assert_eq!(
        (statuses[0].phase, statuses[0].reason),
        (TaskPhase::Killed, Some(Code::OutOfContact))
    );
    let actions = core.step(ended("old", Ending::Signal(15), true), NOW);
    assert_eq!(
        prepares(&actions),
        0,
        "its names are free too late: {actions:?}"
    );
}

#[test]
fn out_of_contact_overrides_exit() {
    for ending in [Ending::Code(0), Ending::Code(1), Ending::Signal(15)] {
        let mut core = running(&[("a", "")]);
        let mut end = RunEnd::bare(ending);
        (end.stop_asked, end.out_of_contact) = (true, true);
        let statuses = sent(&core.step(Event::Ended { key: key("a"), end }, NOW));
        assert_eq!(
            (statuses[0].phase, statuses[0].reason),
            (TaskPhase::Killed, Some(Code::OutOfContact))
        );
    }
}

#[test]
fn reused_key_waits_for_discarded_run() {
    let again = || {
        let mut core = running(&[("t", "2")]);
        core.step(Event::Discard(key("t")), NOW);
        let actions = core.step(launch("t", "2"), NOW);
        assert_eq!(
            prepares(&actions),
            0,
            "the old one still has the name: {actions:?}"
        );
        core
    };
    let mut core = again();
    let actions = core.step(ended("t", Ending::Signal(15), true), NOW);
    assert_eq!(prepares(&actions), 1, "{actions:?}");
    assert_eq!(sent(&actions), [], "nobody hears of the old one");
    assert_eq!(sent(&core.step(started("t"), NOW))[0].sequence, 1);

    // A kill meanwhile is for the new one.
    let mut core = again();
    core.step(kill("t", None), NOW);
    core.step(ended("t", Ending::Signal(15), true), NOW);
    let statuses = sent(&core.step(ended("t", Ending::NeverStarted, true), NOW));
    assert_eq!(statuses[0].phase, TaskPhase::Killed);

    // And so is a discard.
    let mut core = again();
    core.step(Event::Discard(key("t")), NOW);
    let actions = core.step(ended("t", Ending::Signal(15), true), NOW);
    assert_eq!(prepares(&actions), 0, "{actions:?}");
    assert_eq!(core.live_runs(), 0);

    // After a long silence it does not start; the master resends it on reconnect.
    let mut core = running(&[("t", "")]);
    core.step(Event::Discard(key("t")), NOW);
    let mut second = start_on("t", "");
    Arc::make_mut(&mut second.spec).partition.stop_if_silent = Some(Span::seconds(30));
    core.step(Event::Start(Box::new(second)), NOW);
    core.step(Event::Silent(Span::seconds(30)), NOW);
    let actions = core.step(ended("t", Ending::Signal(15), true), NOW);
    assert_eq!(prepares(&actions), 0, "{actions:?}");
}

#[test]
fn disk_pressure_refuses_only_launches() {
    let mut core = running(&[("a", "")]);
    core.step(Event::DiskPressure(Some("3 MiB left".to_owned())), NOW);

    let statuses = sent(&core.step(launch("b", ""), NOW));
    assert_eq!(
        (statuses[0].phase, statuses[0].reason),
        (TaskPhase::Refused, Some(Code::DiskPressure))
    );
    assert_eq!(core.live_runs(), 1);

    core.step(Event::DiskPressure(None), NOW);
    let actions = core.step(launch("c", ""), NOW);
    assert_eq!(prepares(&actions), 1);
}

#[test]
fn missing_cores_are_refused() {
    let mut core = agent();
    let statuses = sent(&core.step(launch("t", "9"), NOW));
    assert_eq!(statuses[0].phase, TaskPhase::Refused);
    assert!(
        statuses[0].message.contains("cores 9"),
        "{}",
        statuses[0].message
    );
}

#[test]
fn lost_checkpoint_renumbers_statuses() {
    let mut core = AgentCore::new(Inventory::default());
    let orphan = adoptable("t", Some(start_on("t", "")));
    core.restore(Vec::new(), vec![orphan], false, NOW);
    core.step(welcome(), NOW);
    let statuses = sent(&core.step(ended("t", Ending::Code(0), false), NOW));
    assert_eq!(statuses[0].phase, TaskPhase::Finished);
    assert!(statuses[0].sequence >= NOW.0, "{}", statuses[0].sequence);

    // Its clock may be wrong.
    let seen = NOW.0 + 1000;
    let statuses = sent(&core.step(forget("t", seen), NOW));
    assert_eq!(
        (statuses[0].sequence, statuses[0].phase),
        (seen + 1, TaskPhase::Finished)
    );
}

fn recorded(phase: TaskPhase, kill: Option<Record>) -> RecordedRun {
    RecordedRun {
        start: start_on("t", ""),
        phase,
        next_sequence: 1,
        unconfirmed: Vec::new(),
        kill,
    }
}

#[test]
fn restart_adopts_silently() {
    let mut core = AgentCore::new(Inventory::default());
    let found = adoptable("t", None);
    let run = recorded(TaskPhase::Running, None);
    let actions = core.restore(vec![run], vec![found], false, NOW);
    assert_eq!(actions, [Action::Adopt(key("t"))]);
}

#[test]
fn restart_prepares_only_unstarted_runs() {
    let mut core = AgentCore::new(Inventory::default());
    let run = recorded(TaskPhase::Staging, None);
    let staged = core.restore(vec![run], Vec::new(), false, NOW);
    assert_eq!(prepares(&staged), 1);

    let mut core = AgentCore::new(Inventory::default());
    let run = recorded(TaskPhase::Running, None);
    let ran = core.restore(vec![run], Vec::new(), false, NOW);
    assert_eq!(prepares(&ran), 0, "it may have run: {ran:?}");
    assert_eq!(core.held()[0].phase, TaskPhase::Failed);
}

#[test]
fn start_waits_for_adopted_cores() {
    let mut core = agent();
    let mut holder = recorded(TaskPhase::Running, None);
    holder.start = start_on("old", "1");
    let mut waiter = recorded(TaskPhase::Staging, None);
    waiter.start = start_on("new", "0-1");
    let found = adoptable("old", None);

    // The one that waits is first in the order of the checkpoint.
    let actions = core.restore(vec![waiter, holder], vec![found], false, NOW);
    assert_eq!(prepares(&actions), 0, "core 1 is in use: {actions:?}");

    let actions = core.step(ended("old", Ending::Code(0), false), NOW);
    assert_eq!(prepares(&actions), 1, "core 1 is free now: {actions:?}");
}

#[test]
fn reboot_loses_every_run() {
    let mut core = AgentCore::new(Inventory::default());
    let run = recorded(TaskPhase::Running, None);
    let actions = core.restore(vec![run], Vec::new(), true, NOW);
    assert_eq!(prepares(&actions), 0);
    assert!(!actions.contains(&Action::Adopt(key("t"))));
    assert_eq!(core.held()[0].phase, TaskPhase::Lost);
}

fn any_event() -> impl Strategy<Value = Event> {
    let task = prop::sample::select(vec!["a", "b", "c"]);
    (task, 0_u8..9, 0_u64..6).prop_map(|(task, kind, number)| match kind {
        0 => welcome(),
        1 => Event::LinkLost,
        2 => launch(task, if number > 2 { "1" } else { "" }),
        3 => kill(task, Some(number)),
        4 => Event::Discard(key(task)),
        5 => forget(task, number),
        6 => started(task),
        7 => ended(
            task,
            Ending::Code(u8::try_from(number).unwrap_or(0)),
            number > 3,
        ),
        _ => Event::Tick,
    })
}

proptest! {
    /// For any sequence of events, phases only advance, sequence numbers only rise, nothing follows
    /// a run's end, and no two runs hold the same core.
    #[test]
    fn invariants_hold_for_any_history(events in prop::collection::vec(any_event(), 1..60)) {
        let mut core = agent();
        let mut last: BTreeMap<String, (u64, TaskPhase)> = BTreeMap::new();
        let mut now = NOW;
        for event in events {
            now = now.after(Span(700));
            let repeats =
                matches!(event, Event::Welcome { .. } | Event::Forget { .. } | Event::Tick);
            let dropped = if let Event::Forget { key, .. }
            | Event::Discard(key)
            | Event::Ended { key, .. } = &event
            {
                Some(key.run.to_string())
            } else {
                None
            };
            if !core.waits_on_time() {
                for timer in [Event::Tick, Event::Silent(Span::seconds(3600))] {
                    let timer_actions = core.step(timer, now.after(Span::seconds(3600)));
                    prop_assert_eq!(timer_actions, vec![], "nobody would have looked at the time");
                }
            }
            let actions = core.step(event, now);
            for status in sent(&actions) {
                let run = status.run.to_string();
                let (sequence, phase) = last.get(&run).copied().unwrap_or((0, TaskPhase::Staging));
                if status.sequence > sequence {
                    prop_assert!(
                        phase.may_become(status.phase) || (repeats && phase == status.phase),
                        "{run}: {phase} -> {}", status.phase
                    );
                    last.insert(run, (status.sequence, status.phase));
                } else {
                    prop_assert!(repeats, "{run} repeats number {}", status.sequence);
                }
            }
            let holds = |run: &str| core.held().iter().any(|h| h.key.run.to_string() == run);
            if let Some(run) = dropped && !holds(&run) {
                last.remove(&run);
            }
            let mut cores = CpuSet::new();
            for row in core.ledger() {
                let waits = core.tasks[&row.key].waiting;
                if !row.phase.is_terminal() && !waits {
                    let twice = cores.intersection(&row.resources.cores);
                    prop_assert!(twice.is_empty(), "cores {twice} are with two runs");
                    cores = cores.union(&row.resources.cores);
                }
            }
        }
    }
}

#[test]
fn task_and_node_faults_differ() {
    let status_of = |end: RunEnd| {
        let mut core = agent();
        let mut start = start_on("a", "");
        start.resources.memory = mete_model::Bytes(1 << 20);
        core.step(Event::Start(Box::new(start)), NOW);
        let event = Event::Ended { key: key("a"), end };
        let status = sent(&core.step(event, NOW)).remove(0);
        assert_eq!(status.phase, TaskPhase::Failed);
        (status.reason, status.message)
    };
    let text = "what happened".to_owned();
    let status_for = |ending: Ending| status_of(RunEnd::bare(ending));
    assert_eq!(
        status_for(Ending::MemoryTooSmall(text.clone())),
        (Some(Code::OutOfMemory), text.clone())
    );
    assert_eq!(
        status_for(Ending::ExecFailed(ExecFailure::NotFound, text.clone())),
        (Some(Code::ExecFailed), text.clone())
    );
    let prepare = Ending::PrepareFailed(text.clone());
    assert_eq!(
        status_for(prepare.clone()),
        (Some(Code::PrepareFailed), text)
    );
    // An OOM kill during preparation is attributed to the limit, with the figures.
    let mut end = RunEnd::bare(prepare);
    end.out_of_memory = Some(true);
    end.usage = Some(mete_model::Usage {
        memory_peak: mete_model::Bytes(1 << 20),
        ..mete_model::Usage::default()
    });
    let (reason, message) = status_of(end);
    assert_eq!(reason, Some(Code::OutOfMemory));
    assert_eq!(
        message,
        "exceeded its memory limit of 1 MiB; peak usage was 1 MiB"
    );
}

#[test]
fn held_run_waits_for_gate() {
    let mut core = agent();
    core.step(welcome(), NOW);
    let mut start = start_on("t", "");
    start.held = true;
    let actions = core.step(Event::Start(Box::new(start)), NOW);
    assert_eq!(prepares(&actions), 1);
    let late = Timestamp(NOW.0 + 5_000);
    assert!(
        sent(&core.step(Event::Tick, late)).is_empty(),
        "it is not ready"
    );
    assert!(core.step(Event::Open(key("t")), late).is_empty());

    let statuses = sent(&core.step(Event::Prepared(key("t")), late));
    let phases: Vec<TaskPhase> = statuses.iter().map(|status| status.phase).collect();
    assert_eq!(phases, [TaskPhase::Starting]);
    let opened = [Action::Open(key("t"))];
    assert_eq!(core.step(Event::Open(key("t")), late), opened);
    assert_eq!(
        core.step(Event::Open(key("t")), late),
        opened,
        "it may be told twice"
    );

    // Prepared again after a restart, with the gate already open.
    assert_eq!(core.step(Event::Prepared(key("t")), late), opened);
}
