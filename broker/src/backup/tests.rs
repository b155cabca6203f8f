//! Tests that backups round-trip, that damage is detected, and that a restore starts a new cluster.

use mete_model::{MilliCpu, NodeKey, RolePath, Timestamp};
use mete_state::command::AdmitAgent;
use mete_state::restore::RESTORE_REVISIONS;
use mete_state::{Command, Stamped};
use proptest::prelude::*;

use super::*;
use crate::replica::Machine;

const CLUSTER: ClusterId = [5; 16];

/// A state with roles and agents, larger than one piece of the file.
fn state(roles: u32) -> State {
    let mut state = State::new();
    let mut apply = |command| {
        let revision = state.revision() + 1;
        let stamped = Stamped {
            at: Timestamp(1_000),
            command,
        };
        state.apply(revision, &stamped).expect("a good command");
    };
    for number in 0..roles {
        apply(Command::SetRole {
            path: RolePath::new(&format!("role-{number:0>50}")).expect("a role"),
            weight_milli: Some(number + 1),
            actor: String::new(),
        });
    }
    let mut inventory = mete_model::Inventory {
        boot_id: "b".to_owned(),
        ..mete_model::Inventory::default()
    };
    inventory.total.cpu = MilliCpu(4_000);
    apply(Command::AdmitAgent(AdmitAgent {
        agent: mete_model::AgentId(Uuid::from_u128(1)),
        node_key: NodeKey(Uuid::from_u128(2)),
        node_name: "n1".to_owned(),
        inventory,
        held: Vec::new(),
    }));
    state
}

fn head(index: u64) -> Head {
    Head {
        cluster: CLUSTER,
        index,
        term: 3,
        level: 0,
        release: RELEASE.to_owned(),
        taken: Timestamp(2_000),
        node: 2,
        led: true,
    }
}

/// The membership of masters 1 to 3, as a replica stores it.
fn membership() -> Vec<u8> {
    let directory = tempfile::tempdir().expect("a directory");
    let mut config = Config::single(Storage::Directory {
        path: directory.path().to_owned(),
        found: false,
    });
    config.founders = vec![1, 2, 3];
    config.masters = [(1, "a:1"), (2, "b:1"), (3, "c:1")]
        .map(|(node, address)| (node, address.to_owned()))
        .into();
    crate::server::bootstrap(&config, None).expect("founded");
    let store = SledStore::open(Settings::new(directory.path())).expect("founded");
    let opened = crate::server::open_on(&config, Box::new(store), Box::new(RandomIds));
    let opened = opened.expect("a store that was founded");
    let (_, at) = opened.replica().copy();
    at.membership
}

fn bytes_with(state: State, head: &Head, membership: Vec<u8>) -> Vec<u8> {
    let at = Applied {
        index: head.index,
        term: head.term,
        membership,
    };
    let mut bytes = Vec::new();
    write(&StateMachine::of(state).image(), &at, head, &mut bytes).expect("memory");
    bytes
}

/// Writes a backup whose digest differs from that of its state.
fn write_with(image: &StateImage, at: &Applied, head: &Head, digest: u64) -> Vec<u8> {
    let mut bytes = Vec::new();
    write_head(head, &mut bytes).expect("memory");
    let mut framed = Framed::begin(bytes, &head.cluster, at).expect("memory");
    image.write_to(&mut framed).expect("memory");
    framed.end(digest).expect("memory").0
}

fn bytes(state: State) -> Vec<u8> {
    let head = head(state.revision() + 4);
    bytes_with(state, &head, Vec::new())
}

/// Reads these bytes as a file.
fn read_bytes(bytes: &[u8]) -> Result<Backup, BackupError> {
    let file = tempfile::NamedTempFile::new().expect("a file");
    std::fs::write(file.path(), bytes).expect("written");
    read(file.path())
}

#[test]
fn backup_round_trips() {
    let state = state(20_000);
    let (content, index) = (state.digest(), state.revision() + 4);
    let bytes = bytes(state);
    assert!(bytes.len() > 1 << 20, "several pieces: {}", bytes.len());

    let backup = read_bytes(&bytes).expect("a whole backup");

    assert_eq!(backup.head, head(index));
    assert_eq!(backup.state.digest(), content);
    assert_eq!(
        backup.digest,
        crate::format::digest(backup.state.to_parts())
    );
    assert_eq!(backup.bytes, bytes.len() as u64);
    assert_eq!(backup.checksum, checksum(0, &bytes));
    assert_eq!(backup.state.roles().count(), 20_000);
}

#[test]
fn foreign_file_is_not_reported_damaged() {
    let valid = bytes(state(3));
    let code = |bytes: &[u8]| read_bytes(bytes).expect_err("no good").code();
    for foreign in [&b""[..], b"metebku", b"schema: mete.cli/v1\nkind: Error\n"] {
        assert_eq!(code(foreign), Code::SnapshotForeign, "{foreign:?}");
    }
    let inner = valid
        .windows(8)
        .position(|window| window == b"metesnap")
        .expect("the snapshot inside");
    assert_eq!(
        code(&valid[inner..]),
        Code::SnapshotForeign,
        "a snapshot of a store"
    );
    for (part, at) in [("backup", MAGIC.len()), ("snapshot", inner + 8)] {
        let mut newer = valid.clone();
        newer[at] += 1;
        assert_eq!(
            code(&newer),
            Code::SnapshotForeign,
            "a newer form of the {part}"
        );
    }
    let mut newer = head(9);
    newer.level = LEVEL + 1;
    let newer = read_bytes(&bytes_with(state(3), &newer, Vec::new())).expect_err("too new");
    assert_eq!(newer.code(), Code::SnapshotForeign);
    let release = format!("release {RELEASE}");
    assert!(newer.to_string().contains(&release), "{newer}");
    // The checksums match but the digest does not. That is not corruption if another release wrote
    // the file, since its records may have more fields.
    let wrong = |release: &str| {
        let at = Applied {
            index: 9,
            term: 3,
            membership: Vec::new(),
        };
        let mut head = head(at.index);
        release.clone_into(&mut head.release);
        let image = StateMachine::of(state(3)).image();
        let bytes = write_with(&image, &at, &head, image.digest() ^ 1);
        read_bytes(&bytes).expect_err("another digest")
    };
    assert_eq!(wrong(RELEASE).code(), Code::SnapshotDamaged);
    let other = wrong("999.0.0");
    assert_eq!(other.code(), Code::SnapshotForeign);
    assert!(other.to_string().contains("release 999.0.0"), "{other}");

    let mut longer = valid.clone();
    longer.push(0);
    assert_eq!(code(&longer), Code::SnapshotDamaged, "something follows");
    let mut other = head(state(3).revision() + 4);
    other.cluster = [6; 16];
    let swapped = bytes_with(state(3), &other, Vec::new());
    let start = swapped
        .windows(8)
        .position(|window| window == b"metesnap")
        .expect("the snapshot inside");
    let mixed = [&swapped[..start], &valid[inner..]].concat();
    assert_eq!(
        code(&mixed),
        Code::SnapshotDamaged,
        "head and content of two backups"
    );
    let missing = read(Path::new("/nowhere/at/all")).expect_err("not there");
    assert_eq!(missing.code(), Code::File);
}

#[test]
fn truncation_is_detected() {
    let valid = bytes(state(3));
    for length in 0..valid.len() {
        let code = read_bytes(&valid[..length]).expect_err("cut").code();
        let short = length < MAGIC.len();
        let expected = [Code::SnapshotDamaged, Code::SnapshotForeign][usize::from(short)];
        assert_eq!(code, expected, "cut after {length} of {}", valid.len());
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(256))]

    #[test]
    fn corruption_is_detected(
        changes in prop::collection::vec((any::<prop::sample::Index>(), 1_u8..), 1..4),
    ) {
        let valid = bytes(state(40));
        let mut bad = valid.clone();
        for (at, flip) in &changes {
            bad[at.index(valid.len())] ^= flip;
        }
        prop_assume!(bad != valid);
        let code = read_bytes(&bad).expect_err("damaged").code();
        prop_assert!(matches!(code, Code::SnapshotDamaged | Code::SnapshotForeign), "{}", code);
    }

    #[test]
    fn arbitrary_bytes_are_rejected(
        tail in prop::collection::vec(any::<u8>(), 0..300),
    ) {
        let bytes = [&MAGIC[..], &[VERSION], &tail].concat();
        prop_assert!(read_bytes(&bytes).is_err());
    }
}

#[test]
fn restore_starts_new_single_master_cluster() {
    let before = state(3);
    let (index, now) = (before.revision() + 4, before.clock());
    let file = bytes_with(before, &head(index), membership());
    let backup = read_bytes(&file).expect("a whole backup");
    let directory = tempfile::tempdir().expect("a directory");

    let founded = restore(backup, directory.path(), now).expect("restored");

    assert_eq!(
        (founded.node, founded.index),
        (4, index + RESTORE_REVISIONS)
    );
    assert_ne!(
        founded.cluster.into_bytes(),
        CLUSTER,
        "a cluster of its own"
    );
    let mut config = Config::single(Storage::Directory {
        path: directory.path().to_owned(),
        found: false,
    });
    config.founders = Vec::new();
    let store = SledStore::open(Settings::new(directory.path())).expect("founded");
    let opened = crate::server::open_on(&config, Box::new(store), Box::new(RandomIds));
    let opened = opened.expect("a state that can be read");
    let replica = opened.replica();
    assert!(replica.status().ready, "alone, it leads");
    assert!(replica.status().term > RESTORE_TERMS);
    assert!(replica.applied_index() >= founded.index);
    assert_eq!(replica.members().voters, [4]);
    let state = opened.handle().shared_state();
    let state = state.read();
    assert_eq!(state.roles().count(), 3);
    assert_eq!(
        state.restored().map(|restored| restored.cluster),
        Some(CLUSTER)
    );
    drop(opened.close());

    let reread = read_bytes(&file).expect("a whole backup");
    let refused = restore(reread, directory.path(), Timestamp(5_000)).expect_err("not empty");
    assert_eq!(refused.code, Code::StateDirectory);
}
