//! Lease confirmation: a possibly deposed leader does not acknowledge agents.

use mete_proto::agent::v1::master_message::Message;

use super::pair::{Pair, Stream, at};

/// The heartbeat numbers that these messages acknowledge.
fn acknowledged(messages: &[Message]) -> Vec<Option<u64>> {
    let mut acknowledged = Vec::new();
    for message in messages {
        if let Message::Beacon(beacon) = message {
            acknowledged.push(beacon.heard);
        }
    }
    acknowledged
}

fn is_welcomed(messages: &[Message]) -> bool {
    let mut messages = messages.iter();
    messages.any(|message| matches!(message, Message::Welcome(_)))
}

#[test]
fn only_confirmed_heartbeats_are_acknowledged() {
    let mut pair = Pair::new();
    let stream = Stream::new(1);
    pair.take(stream.hello(), at(0));
    pair.commit(at(0));
    assert!(is_welcomed(&stream.receive()));

    pair.take(stream.beacon(1), at(1000));
    pair.pass(at(2000));
    // This heartbeat arrives after the round started, so the round does not cover it.
    pair.take(stream.beacon(2), at(2001));
    pair.confirm(at(2002));
    pair.pass(at(3000));
    assert_eq!(acknowledged(&stream.receive()), [Some(1)]);

    // Without confirmation the leader may be deposed, so it acknowledges nothing new.
    for second in 4..=10 {
        let now = at(second * 1000);
        pair.take(stream.beacon(second), now);
        pair.pass(now);
        pair.leave_unconfirmed(now);
    }
    let silent = acknowledged(&stream.receive());
    assert!(silent.len() > 1, "beacons go on: {silent:?}");
    assert!(
        silent.iter().all(|acknowledged| *acknowledged == Some(1)),
        "{silent:?}"
    );

    pair.pass(at(11_000));
    pair.confirm(at(11_001));
    pair.pass(at(13_000));
    assert_eq!(acknowledged(&stream.receive()), [Some(10)]);
}

#[test]
fn unlogged_welcome_waits_for_quorum() {
    let mut pair = Pair::new();
    pair.take(Stream::new(1).hello(), at(0));
    pair.commit(at(0));
    pair.next_term(at(1000));

    let (early, late) = (Stream::new(2), Stream::new(3));
    pair.take(early.hello(), at(1001));
    assert!(!is_welcomed(&early.receive()), "by its word alone");
    // The round in flight does not cover this hello.
    pair.take(late.hello(), at(1002));
    pair.confirm(at(1003));
    assert!(is_welcomed(&early.receive()));
    assert!(
        !is_welcomed(&late.receive()),
        "by a poll from before it came"
    );
    pair.confirm(at(1004));
    assert!(is_welcomed(&late.receive()));
    assert!(pair.commit(at(1005)).is_empty(), "nothing was logged");
}

#[test]
fn failed_round_is_retried() {
    let mut pair = Pair::new();
    pair.take(Stream::new(1).hello(), at(0));
    pair.commit(at(0));
    pair.next_term(at(1000));
    let stream = Stream::new(2);
    pair.take(stream.hello(), at(1001));
    pair.leave_unconfirmed(at(1002));
    pair.pass(at(2000));
    pair.confirm(at(2001));
    assert!(is_welcomed(&stream.receive()));
}
