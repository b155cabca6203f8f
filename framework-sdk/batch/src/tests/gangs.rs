//! Tests of gangs, whose elements run together or not at all.

use super::*;

fn gang(retries: u32) -> (Queue, String) {
    let spec = wire::JobSpec {
        gang: true,
        ..spec("0-2", retries)
    };
    queue_for(spec)
}

fn placements(count: usize) -> Vec<Attempt> {
    vec![Attempt::default(); count]
}

fn start(queue: &mut Queue, name: &str) -> Vec<RunId> {
    let starts = queue.start_gang(name, placements(3)).into_iter();
    starts.map(|start| start.run).collect()
}

#[test]
fn starts_all_or_nothing() {
    let (mut queue, name) = gang(0);
    assert_eq!(queue.take_demand(), [(name.clone(), 3)]);
    assert!(queue.start_gang(&name, placements(2)).is_empty());
    let runs = start(&mut queue, &name);
    assert_eq!(runs.len(), 3);
    assert!(start(&mut queue, &name).is_empty(), "it runs");
    for run in &runs {
        queue.update(&finished(run), NOW);
    }
    assert_eq!(state(&queue, &name), wire::JobState::Completed);
    assert!(queue.take_kills().is_empty());
}

#[test]
fn member_failure_kills_others() {
    let (mut queue, name) = gang(0);
    let runs = start(&mut queue, &name);
    queue.update(&exited(&runs[1], 3), NOW);
    let kills = queue.take_kills();
    assert_eq!(kills, [runs[0].clone(), runs[2].clone()]);
    for run in &kills {
        let killed = Some(Code::KilledByFramework);
        let signal = Some(Exit::Signal(15));
        queue.update(&ended(run, TaskPhase::Killed, killed, signal), NOW);
    }
    assert_eq!(state(&queue, &name), wire::JobState::Failed);
    let row = queue.find(&name).expect("the job").row();
    assert_eq!((row.exit_code, row.exit_signal), (3, 0));
}

#[test]
fn lost_node_restarts_gang() {
    let (mut queue, name) = gang(0);
    let runs = start(&mut queue, &name);
    queue.update(&finished(&runs[0]), NOW);
    let lost = ended(&runs[1], TaskPhase::Lost, Some(Code::AgentGone), None);
    queue.update(&lost, NOW);
    assert_eq!(queue.take_kills(), [runs[2].clone()]);
    assert!(start(&mut queue, &name).is_empty(), "one of it still runs");
    queue.update(&killed(&runs[2]), NOW);

    queue.tick(Timestamp(NOW.0 + 60_000));
    let again = start(&mut queue, &name);
    let attempts: Vec<u32> = again.iter().map(|run| run.attempt).collect();
    assert_eq!(attempts, [2, 2, 2], "{again:?}");
    for run in &again {
        queue.update(&finished(run), NOW);
    }
    assert_eq!(state(&queue, &name), wire::JobState::Completed);
}

/// Five elements of which three have to run.
fn elastic() -> (Queue, String) {
    let spec = wire::JobSpec {
        gang: true,
        gang_min: 3,
        ..spec("0-4", 0)
    };
    queue_for(spec)
}

fn join(queue: &mut Queue, name: &str, count: usize) -> Vec<(usize, u32)> {
    let starts = queue.start_gang(name, placements(count)).into_iter();
    starts
        .map(|start| (start.rank, start.run.attempt))
        .collect()
}

fn run_of(name: &str, rank: usize, attempt: u32) -> RunId {
    format!("{name}/{rank}#{attempt}").parse().expect("a run")
}

fn lose(queue: &mut Queue, run: &RunId, now: Timestamp) {
    let gone = Some(Code::AgentGone);
    queue.update(&ended(run, TaskPhase::Lost, gone, None), now);
}

#[test]
fn elastic_members_join_and_rejoin() {
    let (mut queue, name) = elastic();
    assert_eq!(queue.take_demand(), [(name.clone(), 5)]);
    assert_eq!(join(&mut queue, &name, 2), []);
    assert_eq!(join(&mut queue, &name, 3), [(0, 1), (1, 1), (2, 1)]);
    assert_eq!(join(&mut queue, &name, 1), [(3, 1)]);

    // Three are left: they go on, and the lost one may come back.
    lose(&mut queue, &run_of(&name, 1, 1), NOW);
    assert!(queue.take_kills().is_empty());
    let later = Timestamp(NOW.0 + 120_000);
    queue.tick(later);
    assert!(queue.take_kills().is_empty(), "it is whole");
    assert_eq!(join(&mut queue, &name, 1), [(1, 2)]);

    for (rank, attempt) in [(0, 1), (1, 2), (2, 1), (3, 1)] {
        queue.update(&finished(&run_of(&name, rank, attempt)), later);
    }
    assert_eq!(state(&queue, &name), wire::JobState::Completed);
    assert_eq!(queue.take_demand(), [(name, 0)]);
}

#[test]
fn elastic_gang_restarts_below_minimum() {
    let (mut queue, name) = elastic();
    assert_eq!(join(&mut queue, &name, 3).len(), 3);
    lose(&mut queue, &run_of(&name, 0, 1), NOW);
    let soon = Timestamp(NOW.0 + 30_000);
    queue.tick(soon);
    assert!(queue.take_kills().is_empty());
    assert_eq!(join(&mut queue, &name, 1), [(0, 2)]);
    queue.tick(Timestamp(NOW.0 + 61_000));
    assert!(queue.take_kills().is_empty(), "it was repaired");

    lose(&mut queue, &run_of(&name, 0, 2), soon);
    queue.tick(Timestamp(soon.0 + 61_000));
    let left = [run_of(&name, 1, 1), run_of(&name, 2, 1)];
    assert_eq!(queue.take_kills(), left);
    assert_eq!(join(&mut queue, &name, 5), [], "what is left ends first");
    for run in &left {
        queue.update(&killed(run), soon);
    }
    queue.tick(Timestamp(soon.0 + 200_000));
    assert_eq!(join(&mut queue, &name, 5).len(), 5);
}

#[test]
fn node_loss_undoes_uncancelled_failure() {
    for (is_cancelled, attempts) in [(false, &[2, 2, 2][..]), (true, &[])] {
        let (mut queue, name) = gang(0);
        let runs = start(&mut queue, &name);
        queue.update(&exited(&runs[0], 1), NOW);
        queue.update(&killed(&runs[1]), NOW);
        // The node is lost after a restart of the framework.
        let mut queue = reloaded(&mut [].into(), &mut queue);
        queue.recover(&[running(&runs[2])], |_| None, NOW);
        if is_cancelled {
            queue.cancel(&name, false, NOW).expect("one is left");
        }
        queue.mark_lost(&runs[2..], NOW, NOW);
        assert_eq!(queue.take_kills(), runs[2..]);
        queue.tick(Timestamp(NOW.0 + 60_000));
        let again: Vec<u32> = start(&mut queue, &name)
            .iter()
            .map(|run| run.attempt)
            .collect();
        assert_eq!(again, attempts);
    }
}

/// One member is already pending again when the others are evicted.
#[test]
fn partly_pending_gang_survives_eviction() {
    let (mut queue, name) = gang(0);
    let runs = start(&mut queue, &name);
    lose(&mut queue, &runs[2], NOW);
    assert_eq!(queue.take_kills(), runs[..2]);
    runs.iter().for_each(|run| queue.update(&evicted(run), NOW));
    queue.tick(Timestamp(NOW.0 + 60_000));
    assert_eq!(join(&mut queue, &name, 3), [(0, 2), (1, 2), (2, 2)]);
}

/// A throttled array asks for a backfill reservation only until its first launch, and always
/// declares its time limit.
#[test]
fn array_reserves_until_first_launch() {
    let (mut queue, name) = queue_for(wire::JobSpec {
        time_limit_ms: 60_000,
        ..spec("0-99%4", 0)
    });
    for (wanted, reserve_after) in [(4, Some(0)), (3, None)] {
        assert_eq!(queue.take_demand(), [(name.clone(), wanted)]);
        let claim = crate::launch::demand::wire_claim(queue.find(&name).expect("the job"), wanted);
        assert_eq!(claim.expected_runtime_ms, 60_000);
        assert_eq!(
            claim.terms.and_then(|it| it.reserve_after_ms),
            reserve_after
        );
        let run = super::start(&mut queue, &name).expect("an element");
        queue.launched(&run, NOW);
        queue.touch_demand(&name);
    }
}

#[test]
fn cancelling_member_cancels_pending_gang() {
    let (mut queue, name) = gang(0);
    queue
        .cancel(&format!("{name}/1"), false, NOW)
        .expect("it waits");
    assert_eq!(state(&queue, &name), wire::JobState::Cancelled);
}

#[test]
fn members_time_out_together() {
    let (mut queue, name) = gang(0);
    let runs = start(&mut queue, &name);
    let late = |run: &RunId| ended(run, TaskPhase::Failed, Some(Code::TimeLimit), None);
    for end in [late(&runs[1]), late(&runs[0]), killed(&runs[2])] {
        queue.update(&end, NOW);
    }
    let job = queue.find(&name).expect("the job");
    assert!(job.elements.iter().all(|it| it.state == State::Timeout));
}
