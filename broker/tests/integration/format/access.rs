//! The stored bytes of a secure cluster's access records.

use mete_state::access::{AccessRecord, AccessWrite};

use super::*;

/// Creates, replaces and deletes a record.
pub(super) fn command() -> Command {
    let write = |(key, old, new): (&str, &str, &str)| AccessWrite {
        key: key.to_owned(),
        old: old.into(),
        new: new.into(),
    };
    let writes = [("x", "", "n"), ("y", "o", "n"), ("z", "o", "")];
    Command::WriteAccess(writes.map(write).into())
}

pub(super) fn record() -> Part {
    Part::Access(AccessRecord {
        key: "k".to_owned(),
        value: vec![0xff],
    })
}

#[test]
fn log_encoding_is_stable() {
    const BYTES: &[u8] = b"\x08\x01\x10\x01\xea\x03\x1b\
        \x0a\x06\x0a\x01x\x1a\x01n\
        \x0a\x09\x0a\x01y\x12\x01o\x1a\x01n\
        \x0a\x06\x0a\x01z\x12\x01o";
    let stamped = Stamped {
        at: Timestamp(1),
        command: command(),
    };
    assert_eq!(encode_command(&stamped), BYTES);
    assert_eq!(decode_command(BYTES).unwrap(), stamped);
}

#[test]
fn snapshot_encoding_is_stable() {
    const BYTES: &[u8] = b"\x0e\x00\x00\x00\x08\x01\x12\x08\x7a\x06\x0a\x01k\x12\x01\xff\x20\x01";
    assert_eq!(written(&[record()]), BYTES);
    assert_eq!(read(BYTES).unwrap(), [record()]);
}
