//! Tests of the pure queue: storage, launches, retries, cancellation and recovery.

use std::collections::BTreeMap;

use mete_proto::batch::v1 as wire;
use mete_proto::types::v1 as types;
use mete_sdk::model::{StatusSource, Timestamp};
use mete_sdk::{AgentCondition, Code, Exit, Resources, RunId, RunInfo, TaskPhase, TaskUpdate};
use proptest::prelude::*;

use crate::job::Job;
use crate::job::element::{Attempt, State};
use crate::queue::{Queue, check_job};
use crate::records;

mod access;
mod capacity;
mod clock;
mod conditions;
mod costs;
mod details;
mod failed_starts;
mod gangs;
mod history;
mod mail;
mod names;
mod outages;
mod payloads;
mod policy;
mod restore;
mod sessions;
mod unreachable;
mod window;

const NOW: Timestamp = Timestamp(1_000);

fn spec(array: &str, retries: u32) -> wire::JobSpec {
    wire::JobSpec {
        name: "job".to_owned(),
        role: "batch".to_owned(),
        command: vec!["true".to_owned()],
        array: array.to_owned(),
        retries,
        ..wire::JobSpec::default()
    }
}

fn cpu_shape(cpu_milli: u64) -> Option<types::Shape> {
    Some(types::Shape {
        cpu_milli,
        ..types::Shape::default()
    })
}

/// Submits a job and returns its name.
fn add_job(queue: &mut Queue, spec: wire::JobSpec) -> String {
    queue.submit(spec, String::new(), NOW).expect("a job").name
}

/// A queue with one job, and that job's name.
fn queue_for(spec: wire::JobSpec) -> (Queue, String) {
    let mut queue = Queue::new();
    let name = add_job(&mut queue, spec);
    (queue, name)
}

pub(crate) fn queue_with(array: &str, retries: u32) -> (Queue, String) {
    queue_for(spec(array, retries))
}

/// A new process's queue, with jobs that were read from the store.
fn restored(jobs: records::Jobs) -> Queue {
    let mut queue = Queue::new();
    jobs.into_iter().for_each(|job| queue.insert(job));
    queue
}

fn state(queue: &Queue, name: &str) -> wire::JobState {
    queue.find(name).expect("the job").state()
}

fn ended(run: &RunId, phase: TaskPhase, reason: Option<Code>, exit: Option<Exit>) -> TaskUpdate {
    TaskUpdate {
        task: run.task.clone(),
        attempt: run.attempt,
        sequence: 2,
        phase,
        reason,
        message: String::new(),
        source: StatusSource::Agent,
        at: NOW,
        exit,
        usage: None,
        coalesced: false,
        agent: None,
        claim: None,
        details: Default::default(),
    }
}

fn finished(run: &RunId) -> TaskUpdate {
    ended(run, TaskPhase::Finished, None, Some(Exit::Code(0)))
}

fn exited(run: &RunId, code: u8) -> TaskUpdate {
    let exit = Some(Exit::Code(code));
    match code {
        0 => finished(run),
        _ => ended(run, TaskPhase::Failed, Some(Code::ExitCode), exit),
    }
}

fn began(run: &RunId) -> TaskUpdate {
    ended(run, TaskPhase::Running, None, None)
}

fn killed(run: &RunId) -> TaskUpdate {
    ended(run, TaskPhase::Killed, Some(Code::KilledByFramework), None)
}

fn evicted(run: &RunId) -> TaskUpdate {
    ended(run, TaskPhase::Killed, Some(Code::Evicted), None)
}

fn start(queue: &mut Queue, name: &str) -> Option<RunId> {
    queue
        .start_next(name, Attempt::default())
        .map(|start| start.run)
}

/// Stores the queue's changes and reloads it, as a restarted process would.
fn reloaded(stored: &mut BTreeMap<Vec<u8>, Vec<u8>>, queue: &mut Queue) -> Queue {
    store(stored, queue);
    let list: Vec<_> = stored.clone().into_iter().collect();
    let mut jobs = records::read(&list_of(&list, "job/")).expect("our own records");
    assert_eq!(
        records::read_ended(&mut jobs, &list_of(&list, "ended/")),
        []
    );
    restored(jobs)
}

/// Records under a prefix, as the store lists them.
fn list_of(list: &[(Vec<u8>, Vec<u8>)], prefix: &str) -> Vec<(Vec<u8>, Vec<u8>)> {
    let under = |(key, _): &&(Vec<u8>, Vec<u8>)| key.starts_with(prefix.as_bytes());
    list.iter().filter(under).cloned().collect()
}

/// The user-visible form of the ended elements.
fn ended_elements(queue: &Queue, name: &str) -> Vec<wire::Element> {
    let job = queue.find(name).expect("the job");
    (0..job.elements.len())
        .filter(|at| job.elements.get(*at).is_some_and(|it| it.state.is_final()))
        .filter_map(|at| job.element(at, "f"))
        .collect()
}

fn store(stored: &mut BTreeMap<Vec<u8>, Vec<u8>>, queue: &mut Queue) {
    let writes = queue.take_writes();
    stored.extend(writes.puts);
    for key in writes.deletes {
        stored.remove(&key);
    }
}

fn running(run: &RunId) -> RunInfo {
    RunInfo {
        run: run.clone(),
        phase: TaskPhase::Running,
        role: None,
        claim: None,
        agent: None,
        node: "n1".to_owned(),
        node_address: String::new(),
        resources: Resources::default(),
        labels: BTreeMap::new(),
        agent_condition: AgentCondition::Ready,
        replaceable: None,
        replaces: None,
    }
}

#[test]
fn submit_is_idempotent() {
    let mut queue = Queue::new();
    let first = queue
        .submit(spec("", 0), "k".to_owned(), NOW)
        .expect("a job")
        .number;
    let again = queue
        .submit(spec("", 0), "k".to_owned(), NOW)
        .expect("the job")
        .number;
    assert_eq!(first, again);
    assert_eq!(queue.jobs().count(), 1);
}

#[test]
fn throttle_counts_running_elements() {
    let (mut queue, name) = queue_with("0-9%2", 0);
    let a = start(&mut queue, &name).expect("one");
    start(&mut queue, &name).expect("two");
    assert_eq!(start(&mut queue, &name), None);

    queue.update(&finished(&a), NOW);
    assert!(start(&mut queue, &name).is_some());
}

#[test]
fn retry_follows_backoff() {
    let (mut queue, name) = queue_with("", 1);
    let first = start(&mut queue, &name).expect("a run");
    queue.update(&exited(&first, 7), NOW);
    assert_eq!(start(&mut queue, &name), None, "not at once");
    let row = queue.find(&name).expect("the job").row();
    assert_eq!(row.state(), wire::JobState::Pending, "nothing of it runs");

    queue.tick(Timestamp(NOW.0 + 1_000));
    let second = start(&mut queue, &name).expect("again");
    assert_eq!((first.attempt, second.attempt), (1, 2));
    queue.update(&exited(&second, 7), NOW);
    let row = queue.find(&name).expect("the job").row();
    assert_eq!((row.state(), row.exit_code), (wire::JobState::Failed, 7));
}

#[test]
fn duplicate_status_is_ignored() {
    let (mut queue, name) = queue_with("0-1", 3);
    let run = start(&mut queue, &name).expect("a run");
    let failed = exited(&run, 1);
    queue.update(&failed, NOW);
    let before = queue.find(&name).expect("the job").row();
    queue.update(&failed, NOW);
    assert_eq!(queue.find(&name).expect("the job").row(), before);
}

#[test]
fn cancel_covers_pending_and_running() {
    let (mut queue, name) = queue_with("0-2", 0);
    let run = start(&mut queue, &name).expect("a run");
    let kills = queue.cancel(&name, false, NOW).expect("cancelled");
    assert_eq!(kills, std::slice::from_ref(&run));
    assert!(!queue.find(&name).expect("the job").is_over());

    queue.update(&killed(&run), NOW);
    let row = queue.find(&name).expect("the job").row();
    assert_eq!((row.state(), row.cancelled), (wire::JobState::Cancelled, 3));
    let error = queue.cancel(&name, false, NOW).expect_err("over");
    assert_eq!(error.code, Code::AlreadyTerminal);
}

#[test]
fn selects_by_index_and_range() {
    let (mut queue, name) = queue_with("5,7,9", 0);
    queue
        .cancel(&format!("{name}/7-9"), false, NOW)
        .expect("two of them");
    let row = queue.find(&name).expect("the job").row();
    assert_eq!((row.cancelled, row.pending), (2, 1));
    let error = queue
        .cancel(&format!("{name}/6"), false, NOW)
        .expect_err("no such element");
    assert_eq!(error.code, Code::NotFound);
    queue
        .cancel(&format!("{name}_5"), false, NOW)
        .expect("in the other spelling");
}

#[test]
fn submit_applies_launch_validation() {
    let fault = |change: fn(&mut wire::JobSpec)| {
        let mut spec = spec("", 0);
        change(&mut spec);
        let job = check_job(spec, String::new(), 1, NOW).expect("its own rules hold");
        crate::launch::task_spec::check_task(&job).expect_err("the launch's rules do not")
    };
    assert!(fault(|spec| spec.command = vec![String::new()]).contains("command"));
    assert!(fault(|spec| spec.command = vec!["a\0b".to_owned()]).contains("command"));
    assert!(
        fault(|spec| {
            spec.environment.insert("A=B".to_owned(), String::new());
        })
        .contains("environment")
    );
    assert!(fault(|spec| spec.time_limit_ms = u64::MAX).contains("time_limit_ms"));
    let of_image = |spec: &mut wire::JobSpec, image: &str| {
        let container = types::Container {
            name: "main".to_owned(),
            image: image.to_owned(),
            ..types::Container::default()
        };
        spec.containers.get_or_insert_default().containers = vec![container];
    };
    let unnamed = fault(|spec| spec.containers = Some(types::ContainerGroup::default()));
    assert!(unnamed.contains("at least one container"), "{unnamed}");

    let mut spec = spec("", 0);
    of_image(&mut spec, "example/tool:1");
    spec.shape = cpu_shape(1000);
    let words = spec.command.clone();
    let job = check_job(spec, String::new(), 1, NOW).expect("a job");
    crate::launch::task_spec::check_task(&job).expect("a task");
    let task = crate::launch::task_spec::task_spec(&job);
    let group = task.containers.expect("containers");
    assert!(task.command.is_empty(), "{:?}", task.command);
    assert_eq!(group.containers[0].arguments, words);
    let claim = crate::launch::demand::claim(&job, 1).expect("a claim");
    assert!(
        format!("{claim:?}").contains("container-runtime"),
        "{claim:?}"
    );
}

#[test]
fn rejected_writes_merge_with_newer() {
    let (mut queue, name) = queue_with("", 0);
    let run = start(&mut queue, &name).expect("a run");
    let mut refused = queue.take_writes();
    queue.update(&finished(&run), NOW);
    refused.merge(queue.take_writes());

    let keys: std::collections::BTreeSet<_> = refused.puts.iter().map(|(key, _)| key).collect();
    assert_eq!(
        keys.len(),
        refused.puts.len(),
        "a key twice is refused whole"
    );
    let again = restored(records::read(&list_of(&refused.puts, "job/")).expect("our own records"));
    let row = again.find(&name).expect("the job").row();
    assert_eq!(row.state(), wire::JobState::Completed);
}

#[test]
fn job_is_stored_atomically() {
    let (mut queue, name) = queue_with("0-5000", 0);
    let number = queue.find(&name).expect("the job").number;
    let mut writes = queue.take_writes();
    assert_eq!(writes.puts.len(), 1, "one record, so one step");
    assert!(writes.has_job(number));
    let again = restored(records::read(&writes.puts).expect("our own records"));
    let row = again.find(&name).expect("the job").row();
    assert_eq!((row.elements, row.pending), (5001, 5001));

    writes.withdraw(number);
    queue.withdraw(number);
    assert!(writes.is_empty() && queue.take_writes().is_empty());
}

#[test]
fn eviction_requeues_without_backoff() {
    let (mut queue, name) = queue_with("", 0);
    for _ in 0..8 {
        queue.tick(NOW);
        let run = start(&mut queue, &name).expect("a run");
        queue.update(&evicted(&run), NOW);
    }
    queue.tick(NOW);
    assert_eq!(queue.take_demand(), [(name, 1)]);
}

#[test]
fn repeated_setup_failure_ends_job() {
    // With a device, the failure may be due to the job's request.
    let mut shape = cpu_shape(1000);
    shape.get_or_insert_default().devices = vec![types::DeviceWant {
        class: "fpga".to_owned(),
        count: 1,
        milli: 0,
    }];
    let (mut queue, name) = queue_for(wire::JobSpec {
        shape,
        ..spec("", 5)
    });
    let mut now = NOW;
    let mut attempts = 0;
    while !queue.find(&name).expect("the job").is_over() {
        attempts += 1;
        assert!(attempts < 10, "for ever");
        now = Timestamp(now.0 + 70_000);
        queue.tick(now);
        let attempt = Attempt {
            node: "n1".to_owned(),
            ..Attempt::default()
        };
        let run = queue.start_next(&name, attempt).expect("a start").run;
        let reason = Some(Code::PrepareFailed);
        queue.update(&ended(&run, TaskPhase::Failed, reason, None), now);
    }
    assert_eq!(attempts, 6);
    let job = queue.find(&name).expect("the job");
    assert_eq!(job.row().reason, "PREPARE_FAILED");
    let element = job.element(0, "f").expect("the element");
    assert!(
        element.message.contains("gave up after 6 attempts"),
        "{}",
        element.message
    );
    assert!(element.message.contains("n1"), "{}", element.message);
}

#[test]
fn full_store_purges_ended_jobs() {
    let (mut queue, old) = queue_with("", 0);
    let run = start(&mut queue, &old).expect("a run");
    queue.update(&finished(&run), NOW);
    let new = add_job(&mut queue, spec("", 0));
    queue.forget_oldest();
    assert!(queue.find(&old).is_err());
    assert!(queue.find(&new).is_ok(), "what waits or runs is kept");
    assert!(!queue.take_writes().deletes.is_empty());
}

#[test]
fn empty_name_is_invalid() {
    let (mut queue, _) = queue_with("", 0);
    let error = queue.cancel("", false, NOW).expect_err("no name");
    assert_eq!(error.code, Code::Invalid);
}

#[test]
fn refused_launch_costs_no_attempt() {
    let (mut queue, name) = queue_with("", 0);
    let run = start(&mut queue, &name).expect("a run");
    queue.refused(&run, NOW);
    queue.tick(Timestamp(NOW.0 + 100));
    assert_eq!(start(&mut queue, &name), Some(run));
}

#[test]
fn recovery_adopts_running_elements() {
    let (mut queue, name) = queue_with("0-3", 0);
    let mut stored = BTreeMap::new();
    store(&mut stored, &mut queue);
    let a = start(&mut queue, &name).expect("a run");
    let b = start(&mut queue, &name).expect("a run");
    queue.update(&finished(&a), NOW);

    let mut again = reloaded(&mut stored, &mut queue);
    let kills = again.recover(&[running(&b)], |_| None, NOW);
    assert_eq!(kills, []);
    let mut started = Vec::new();
    while let Some(run) = start(&mut again, &name) {
        started.push(run.to_string());
    }
    assert_eq!(started, [format!("{name}/2#1"), format!("{name}/3#1")]);
}

#[test]
fn cancel_survives_restart() {
    let (mut queue, name) = queue_with("", 0);
    let run = start(&mut queue, &name).expect("a run");
    queue.cancel(&name, false, NOW).expect("cancelled");
    let mut stored = BTreeMap::new();

    let mut again = reloaded(&mut stored, &mut queue);
    assert_eq!(again.recover(&[running(&run)], |_| None, NOW), [run]);
}

#[test]
fn corrupt_record_is_named() {
    let key = b"job/0000000000000001".to_vec();
    let error = records::read(&[(key, vec![0xff, 0xff])]).expect_err("no record");
    assert!(error.contains("job/0000000000000001"), "{error}");
}

proptest! {
    /// For any order of launches, ends, refusals, cancels and restarts, every element gets exactly
    /// one final state, no run id starts twice, and counts agree with states.
    #[test]
    fn each_element_ends_once(
        steps in prop::collection::vec((0_u8..7, any::<prop::sample::Index>()), 1..120),
        retries in 0_u32..3,
    ) {
        let (mut queue, name) = queue_with("0-4", retries);
        let mut stored = BTreeMap::new();
        store(&mut stored, &mut queue);
        let mut live: Vec<RunId> = Vec::new();
        let mut ever: Vec<RunId> = Vec::new();
        let mut now = NOW;
        for (step, which) in steps {
            now = Timestamp(now.0 + 40_000);
            queue.tick(now);
            let pick = |live: &Vec<RunId>| (!live.is_empty()).then(|| which.index(live.len()));
            match step {
                0 | 1 => if let Some(run) = start(&mut queue, &name) {
                    prop_assert!(!ever.contains(&run), "{run} started twice");
                    ever.push(run.clone());
                    queue.launched(&run, now);
                    live.push(run);
                },
                2 => if let Some(at) = pick(&live) {
                    queue.update(&finished(&live.remove(at)), now);
                },
                3 => if let Some(at) = pick(&live) {
                    queue.update(&exited(&live.remove(at), 3), now);
                },
                4 => if let Some(at) = pick(&live) {
                    let run = live.remove(at);
                    queue.update(&ended(&run, TaskPhase::Lost, Some(Code::AgentGone), None), now);
                },
                5 => {
                    let element = which.index(5);
                    let _over = queue.cancel(&format!("{name}/{element}"), false, now);
                }
                _ => {
                    let seen = ended_elements(&queue, &name);
                    queue = reloaded(&mut stored, &mut queue);
                    prop_assert_eq!(ended_elements(&queue, &name), seen);
                    let infos: Vec<RunInfo> = live.iter().map(running).collect();
                    queue.recover(&infos, |_| None, now);
                }
            }
            store(&mut stored, &mut queue);
        }
        // Then everything ends.
        for _ in 0..200 {
            now = Timestamp(now.0 + 70_000);
            queue.tick(now);
            while let Some(run) = start(&mut queue, &name) {
                prop_assert!(!ever.contains(&run), "{run} started twice");
                ever.push(run.clone());
                live.push(run);
            }
            for run in live.drain(..) {
                queue.update(&finished(&run), now);
            }
        }
        let job = queue.find(&name).expect("the job");
        prop_assert!(job.is_over());
        prop_assert!(job.elements.iter().all(|element| element.state.is_final()));
        let counts = job.counts();
        prop_assert_eq!(counts.completed + counts.failed + counts.cancelled, 5);
        let completed = job.elements.iter().filter(|e| e.state == State::Completed).count();
        prop_assert_eq!(usize::try_from(counts.completed).unwrap_or(0), completed);
    }
}

#[test]
fn validates_name_and_retries() {
    let long = "x".repeat(100_000);
    for name in ["", ".", "..", "-x", ".x", "a b", "a/b", long.as_str()] {
        let spec = wire::JobSpec {
            name: name.to_owned(),
            ..spec("", 0)
        };
        let refused = check_job(spec, String::new(), 1, NOW).expect_err("no job name");
        assert_eq!((refused.code, refused.field), (Code::Invalid, "spec.name"));
        assert!(refused.detail.len() < 300, "{}", refused.detail.len());
    }
    let refused = check_job(spec("", 101), String::new(), 1, NOW).expect_err("too many");
    assert_eq!(refused.field, "spec.retries");
    for name in ["a", "9", "_x", "a.b-c"] {
        let spec = wire::JobSpec {
            name: name.to_owned(),
            ..spec("", 100)
        };
        check_job(spec, String::new(), 1, NOW).expect("a job name");
    }
}
