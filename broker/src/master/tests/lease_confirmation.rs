//! Lease confirmation: a possibly deposed leader does not acknowledge agents.

use mete_proto::agent::v1::master_message::Message;

use super::pair::{Pair, Stream, at};

/// What the beacons among these messages say was heard.
fn heard(messages: &[Message]) -> Vec<Option<u64>> {
    let mut heard = Vec::new();
    for message in messages {
        if let Message::Beacon(beacon) = message {
            heard.push(beacon.heard);
        }
    }
    heard
}

fn is_welcomed(messages: &[Message]) -> bool {
    let mut messages = messages.iter();
    messages.any(|message| matches!(message, Message::Welcome(_)))
}

#[test]
fn a_beacon_names_what_was_heard_before_a_majority_confirmed_the_leader() {
    let mut pair = Pair::new();
    let stream = Stream::new(1);
    pair.take(stream.hello(), at(0));
    pair.commit(at(0));
    assert!(is_welcomed(&stream.hears()));

    pair.take(stream.beacon(1), at(1000));
    pair.pass(at(2000));
    // On its way when the poll was asked already: the poll says nothing of it.
    pair.take(stream.beacon(2), at(2001));
    pair.confirm(at(2002));
    pair.pass(at(3000));
    assert_eq!(heard(&stream.hears()), [Some(1)]);

    // From here on nobody confirms it: it may have been followed, and says nothing new.
    for second in 4..=10 {
        let now = at(second * 1000);
        pair.take(stream.beacon(second), now);
        pair.pass(now);
        pair.leave_unconfirmed(now);
    }
    let silent = heard(&stream.hears());
    assert!(silent.len() > 1, "beacons go on: {silent:?}");
    assert!(silent.iter().all(|heard| *heard == Some(1)), "{silent:?}");

    pair.pass(at(11_000));
    pair.confirm(at(11_001));
    pair.pass(at(13_000));
    assert_eq!(heard(&stream.hears()), [Some(10)]);
}

#[test]
fn a_hello_that_changes_nothing_is_welcomed_once_a_majority_has_confirmed_the_leader() {
    let mut pair = Pair::new();
    pair.take(Stream::new(1).hello(), at(0));
    pair.commit(at(0));
    pair.next_term(at(1000));

    let (early, late) = (Stream::new(2), Stream::new(3));
    pair.take(early.hello(), at(1001));
    assert!(!is_welcomed(&early.hears()), "by its word alone");
    // The poll is on its way: it does not cover this one.
    pair.take(late.hello(), at(1002));
    pair.confirm(at(1003));
    assert!(is_welcomed(&early.hears()));
    assert!(!is_welcomed(&late.hears()), "by a poll from before it came");
    pair.confirm(at(1004));
    assert!(is_welcomed(&late.hears()));
    assert!(pair.commit(at(1005)).is_empty(), "nothing was logged");
}

#[test]
fn a_poll_that_nobody_answers_is_asked_again() {
    let mut pair = Pair::new();
    pair.take(Stream::new(1).hello(), at(0));
    pair.commit(at(0));
    pair.next_term(at(1000));
    let stream = Stream::new(2);
    pair.take(stream.hello(), at(1001));
    pair.leave_unconfirmed(at(1002));
    pair.pass(at(2000));
    pair.confirm(at(2001));
    assert!(is_welcomed(&stream.hears()));
}
