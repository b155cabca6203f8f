//! Tests that maintenance fails cleanly on a full disk, is reported, and succeeds later.

use mete_test_support::SmallDisk;

use crate::replica::tests::net::{CLUSTER, TestMachine};
use crate::replica::{Config, Encoding, Input, Proposal, Replica, Role};
use crate::store::{FaultPlan, LogStore, MemoryDisk, MemoryStore, Settings, SledStore};

/// Longer than any wait after failures.
const TICKS: u64 = 3_001;

fn open(store: Box<dyn LogStore>, encoding: Encoding) -> Replica<TestMachine> {
    let settings = Config {
        encoding,
        snapshot_entries: 20,
        snapshot_bytes: 4 << 20,
        tail_bytes: 1 << 20,
        ..Config::shipped(vec![7])
    };
    Replica::open(settings, store, TestMachine::default()).expect("a store of our own")
}

fn propose(replica: &mut Replica<TestMachine>, bytes: usize) {
    let input = Input {
        tick: true,
        proposals: vec![Proposal {
            token: replica.last_index(),
            command: vec![7; bytes],
        }],
        ..Input::default()
    };
    let (progress, _) = replica.step(input, &mut |_| {}).expect("the log goes on");
    assert_eq!(progress.applied.len(), 1, "{progress:?}");
}

fn tick(replica: &mut Replica<TestMachine>) {
    let input = Input {
        tick: true,
        ..Input::default()
    };
    replica.step(input, &mut |_| {}).expect("the log goes on");
}

fn live(replica: &Replica<TestMachine>) -> u64 {
    replica.live_snapshot().map_or(0, |live| live.at.index)
}

#[test]
fn failed_snapshot_retries_with_backoff() {
    let disk = MemoryDisk::new();
    let store = MemoryStore::bootstrap(&disk, CLUSTER, 7).expect("an empty disk");
    let mut replica = open(Box::new(store), Encoding::Inline);
    disk.set_faults(FaultPlan {
        no_snapshots: true,
        ..FaultPlan::default()
    });
    let before = live(&replica);
    for _ in 0..100 {
        propose(&mut replica, 10);
    }

    assert_eq!(live(&replica), before);
    let [failure] = &replica.maintenance_failures()[..] else {
        panic!("{:?}", replica.maintenance_failures());
    };
    assert_eq!(failure.failures, 1, "{failure:?}");
    assert!(
        failure.why.contains("injected snapshot failure"),
        "{failure:?}"
    );
    for _ in 0..1_000 {
        tick(&mut replica);
    }
    let failures = replica.maintenance_failures()[0].failures;
    assert!((2..=4).contains(&failures), "{failures} attempts in 20 s");

    disk.set_faults(FaultPlan::default());
    for _ in 0..TICKS {
        tick(&mut replica);
    }
    assert_eq!(live(&replica), replica.applied_index());
    assert_eq!(replica.maintenance_failures(), []);
}

#[test]
fn log_survives_failed_maintenance() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let Some(disk) = SmallDisk::mount(dir.path(), 96 << 10) else {
        return;
    };
    let settings = Settings {
        reserve_bytes: 1 << 20,
        rotate_above_bytes: 4 << 20,
        rotate_above_live_factor: 1,
        ..Settings::new(&disk.path().join("store"))
    };
    let store = SledStore::bootstrap(settings.clone(), CLUSTER, 7).expect("an empty disk");
    let mut replica = open(Box::new(store), Encoding::Thread);
    let deadline = std::time::Instant::now() + std::time::Duration::from_secs(60);
    let until = |replica: &mut Replica<TestMachine>,
                 condition: &dyn Fn(&Replica<TestMachine>) -> bool| {
        while !condition(replica) {
            tick(replica);
            std::thread::yield_now();
            assert!(
                std::time::Instant::now() < deadline,
                "{:?}",
                replica.maintenance_failures()
            );
        }
    };
    for _ in 0..12 {
        propose(&mut replica, 512 << 10);
    }
    until(&mut replica, &|replica| live(replica) > 1);
    // sled returns space in the background, which can leave room for a snapshot after all.
    let mut fillers = Vec::new();
    let before = loop {
        let (before, filler) = (live(&replica), format!("filler-{}", fillers.len()));
        disk.take_all_but(4 << 20, &filler);
        fillers.push(filler);
        for _ in 0..40 {
            propose(&mut replica, 1_000);
        }
        until(&mut replica, &|replica| {
            live(replica) > before || !replica.maintenance_failures().is_empty()
        });
        if live(&replica) == before {
            break before;
        }
    };
    let failures = replica.maintenance_failures();
    let errors = failures.iter().map(|failure| &failure.why);
    assert!(
        errors
            .clone()
            .all(|why| why.contains("bytes are free there")),
        "{failures:?}"
    );
    let kinds: Vec<_> = failures.iter().map(|failure| failure.task).collect();
    assert!(kinds.contains(&"write a snapshot"), "{failures:?}");
    assert_eq!(live(&replica), before);
    propose(&mut replica, 1_000);

    fillers.iter().for_each(|it| disk.give_back(it));
    until(&mut replica, &|replica| {
        live(replica) > before && replica.maintenance_failures().is_empty()
    });
    assert_eq!(replica.status().role, Role::Leader);
    let lines = replica.machine().lines.len();
    replica.close().expect("room");
    let reopened = SledStore::open(settings).expect("a sound store");
    let reopened = open(Box::new(reopened), Encoding::Thread);
    assert_eq!(reopened.machine().lines.len(), lines);
}
