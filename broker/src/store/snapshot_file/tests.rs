//! Tests that snapshot files round-trip and that damage is detected.

use proptest::prelude::*;

use super::*;

const CLUSTER: ClusterId = [3; 16];

fn at() -> Applied {
    Applied {
        index: 88_213,
        term: 4,
        membership: b"one, two, three".to_vec(),
    }
}

fn written(dir: &Path, content: &[u8]) -> Manifest {
    let mut writer =
        FileWriter::create(dir, &CLUSTER, &at(), Origin::Made).expect("an empty directory");
    writer.write_all(content).expect("room on the disk");
    Box::new(writer)
        .finish(0x00d1_6e57)
        .expect("room on the disk")
}

fn content(bytes: usize) -> Vec<u8> {
    (0..bytes).map(|at| at.to_le_bytes()[at % 3]).collect()
}

#[test]
fn snapshot_round_trips() {
    for bytes in [0, 1, PIECE_BYTES - 1, PIECE_BYTES, 2 * PIECE_BYTES + 17] {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let manifest = written(dir.path(), &content(bytes));
        let path = dir.path().join(&manifest.file);

        let mut read = Vec::new();
        let mut reader = SnapshotReader::open(&path).expect("a whole file");
        reader.read_to_end(&mut read).expect("a whole file");

        assert_eq!(read, content(bytes));
        assert_eq!(reader.digest(), Some(manifest.digest));
        assert_eq!(inspect(&path).expect("a whole file"), (CLUSTER, manifest));
        assert_eq!(
            std::fs::read_dir(dir.path()).expect("it is there").count(),
            1
        );
    }
}

#[test]
fn unfinished_file_has_temporary_name() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let mut writer =
        FileWriter::create(dir.path(), &CLUSTER, &at(), Origin::Made).expect("a directory");
    writer
        .write_all(&content(3 * PIECE_BYTES))
        .expect("room on the disk");
    let names = || -> Vec<_> {
        std::fs::read_dir(dir.path())
            .expect("it is there")
            .map(|entry| entry.expect("it is there").file_name())
            .collect()
    };
    assert_eq!(names(), ["snap-0000088213.new"]);

    // An interrupted or abandoned file is deleted without waiting for a restart.
    drop(writer);
    assert!(names().is_empty(), "{:?}", names());
}

fn receiving(dir: &Path, at: &Applied, digest: u64) -> (FileWriter, u64) {
    let mut writer = FileWriter::create(dir, &CLUSTER, at, Origin::Received).expect("a directory");
    let bytes = writer
        .resume(4 * PIECE_BYTES as u64, digest)
        .expect("a directory");
    (writer, bytes)
}

fn files(dir: &Path) -> Vec<PathBuf> {
    let entries = std::fs::read_dir(dir).expect("it is there");
    entries
        .map(|entry| entry.expect("it is there").path())
        .collect()
}

#[test]
fn resume_keeps_complete_pieces() {
    const PIECE: u64 = PIECE_BYTES as u64;
    let dir = tempfile::tempdir().expect("a temporary directory");
    let all = content(4 * PIECE_BYTES);
    let (mut writer, received) = receiving(dir.path(), &at(), 9);
    assert_eq!(received, 0);
    writer.write_all(&all[..3 * PIECE_BYTES + 5]).expect("room");
    drop(writer);

    // A start keeps it, as long as nothing newer is there.
    layout::clean(dir.path(), 1, Some("snap-0000088212")).expect("a directory");
    let (writer, received) = receiving(dir.path(), &at(), 9);
    assert_eq!(received, 3 * PIECE);
    drop(writer);

    // A corrupt piece and those after it are transferred again.
    let part = files(dir.path()).remove(0);
    let mut bytes = std::fs::read(&part).expect("it is there");
    bytes[PIECE_BYTES + 500] ^= 1;
    std::fs::write(&part, bytes).expect("room");
    let (mut writer, received) = receiving(dir.path(), &at(), 9);
    assert_eq!(received, PIECE);
    writer.write_all(&all[PIECE_BYTES..]).expect("room");
    let manifest = Box::new(writer).finish(9).expect("room");
    let mut read = Vec::new();
    let complete = dir.path().join(&manifest.file);
    let mut reader = SnapshotReader::open(&complete).expect("a whole file");
    reader.read_to_end(&mut read).expect("a whole file");
    assert!(read == all, "it is not what was sent");
    assert_eq!(files(dir.path()), [complete]);
}

#[test]
fn obsolete_partial_files_are_deleted() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let later = Applied { term: 5, ..at() };
    for (at, digest) in [(at(), 9), (at(), 8), (later, 8)] {
        let (mut writer, received) = receiving(dir.path(), &at, digest);
        assert_eq!((received, files(dir.path()).len()), (0, 1));
        writer
            .write_all(&content(2 * PIECE_BYTES))
            .expect("room on the disk");
    }
    layout::clean(dir.path(), 1, Some("snap-0000088213")).expect("a directory");
    assert!(files(dir.path()).is_empty(), "{:?}", files(dir.path()));
}

#[test]
fn low_space_aborts_and_cleans_up() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let writer = FileWriter::create(dir.path(), &CLUSTER, &at(), Origin::Made).expect("room");
    let mut writer = writer.leaving_free(u64::MAX);

    let error = writer
        .write_all(&content(2 * PIECE_BYTES))
        .expect_err("no room");
    drop(writer);

    assert_eq!(error.kind(), io::ErrorKind::StorageFull, "{error}");
    assert_eq!(
        std::fs::read_dir(dir.path()).expect("it is there").count(),
        0
    );
}

#[test]
fn truncated_or_extended_file_is_refused() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let manifest = written(dir.path(), &content(500));
    let complete = std::fs::read(dir.path().join(&manifest.file)).expect("just written");

    for length in 0..complete.len() {
        assert!(read_all(&complete[..length]).is_err(), "cut at {length}");
    }
    assert!(read_all(&[complete.as_slice(), b"x"].concat()).is_err());
    assert_eq!(read_all(&complete).expect("the whole one"), content(500));
}

fn read_all(bytes: &[u8]) -> io::Result<Vec<u8>> {
    let mut out = Vec::new();
    SnapshotReader::new(bytes)?.read_to_end(&mut out)?;
    Ok(out)
}

proptest! {
    #[test]
    fn bit_flip_is_detected(at in any::<prop::sample::Index>(), bit in 0..8_u8) {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let manifest = written(dir.path(), &content(900));
        let mut bytes = std::fs::read(dir.path().join(&manifest.file)).expect("just written");
        let at = at.index(bytes.len());
        bytes[at] ^= 1 << bit;

        prop_assert!(read_all(&bytes).is_err(), "bit {} of byte {}", bit, at);
    }

    #[test]
    fn arbitrary_bytes_never_panic(bytes in prop::collection::vec(any::<u8>(), 0..300)) {
        let with_magic = [MAGIC.as_slice(), &[VERSION], &bytes].concat();
        prop_assert!(read_all(&bytes).is_err());
        prop_assert!(read_all(&with_magic).is_err());
    }
}
