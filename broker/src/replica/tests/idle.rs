//! What an idle replica does with its log.

use crate::replica::snapshot::IDLE_CHECK_TICKS;
use crate::replica::tests::net::{CLUSTER, TestMachine};
use crate::replica::{Config, Encoding, Input, Proposal, Replica};
use crate::store::{Settings, SledStore};

const ENTRY_BYTES: usize = 48 << 10;

fn open(store: SledStore) -> Replica<TestMachine> {
    let config = Config {
        encoding: Encoding::Inline,
        ..Config::shipped(vec![7])
    };
    Replica::open(config, Box::new(store), TestMachine::default()).expect("a sound store")
}

/// Runs for two checks, with a proposal in each tick if `is_busy`.
fn run(replica: &mut Replica<TestMachine>, is_busy: bool) {
    for token in 0..2 * IDLE_CHECK_TICKS {
        let proposal = is_busy.then(|| Proposal {
            token,
            command: vec![7; ENTRY_BYTES],
        });
        let input = Input {
            tick: true,
            proposals: Vec::from_iter(proposal),
            ..Input::default()
        };
        replica.step(input, &mut |_| {}).expect("a sound disk");
    }
}

#[test]
fn idle_master_drops_its_log() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let settings = Settings {
        reserve_bytes: 1 << 20,
        ..Settings::new(&dir.path().join("store"))
    };
    let store = SledStore::bootstrap(settings.clone(), CLUSTER, 7).expect("an empty disk");
    let mut replica = open(store);

    run(&mut replica, true);
    assert_eq!(replica.first_index(), 2, "no snapshot is due under load");
    run(&mut replica, false);
    assert_eq!(replica.first_index(), replica.last_index() + 1);

    // As after a crash.
    let before = replica.machine().clone();
    drop(replica);
    let store = SledStore::open(settings).expect("a sound store");
    assert!(store.file_bytes() < 2 << 20, "{}", store.file_bytes());
    assert!(*open(store).machine() == before);
}
