use mete_model::TaskId;
use mete_proto::types::v1::Status;

use super::*;

fn run(name: &str) -> RunId {
    RunId::new(TaskId::new(name).expect("a good id"), 1)
}

fn status(sequence: u64) -> Event {
    Event {
        revision: sequence,
        waiting: Vec::new(),
        ownership: Vec::new(),
        event: Some(event::Event::Status(Status {
            sequence,
            message: "m".repeat(100),
            ..Status::default()
        })),
    }
}

fn offer(number: u64) -> (Offers, Vec<OfferId>) {
    let id = OfferId { term: 1, number };
    let offer = mete_proto::framework::v1::Offer {
        node: "n".repeat(100),
        ..Default::default()
    };
    (
        Offers {
            offers: vec![offer],
        },
        vec![id],
    )
}

/// Events from the last to the first, with a step between each two.
#[derive(Debug)]
struct Slow(Vec<Event>);

impl Source for Slow {
    fn step(&mut self) -> Step {
        match self.0.pop() {
            Some(event) if event.revision == 0 => Step::Working,
            Some(event) => Step::Event(Box::new(event)),
            None => Step::Done,
        }
    }
}

fn drain(queue: &mut FrameworkQueue) -> Vec<Event> {
    let mut events = Vec::new();
    loop {
        match queue.pop() {
            Popped::Item(Ok(event)) => events.push(event),
            Popped::Soon => {}
            Popped::Item(Err(_)) | Popped::Empty | Popped::End => return events,
        }
    }
}

#[test]
fn sources_precede_queued_events() {
    let mut queue = FrameworkQueue::new(1 << 20);
    let event = |revision| Event {
        revision,
        waiting: Vec::new(),
        ownership: Vec::new(),
        event: None,
    };
    assert!(queue.push_durable(status(9), None).queued);
    queue.open(Box::new(Slow(vec![event(2), event(0), event(1)])));
    queue.open(Box::new(Slow(vec![event(3)])));
    let revisions: Vec<u64> = drain(&mut queue).iter().map(|it| it.revision).collect();
    assert_eq!(revisions, [1, 2, 3, 9]);

    queue.open(Box::new(Slow(vec![event(4)])));
    queue.end(Moved::default());
    let last = drain(&mut queue);
    assert!(
        matches!(
            last[..],
            [Event {
                revision: 0,
                event: Some(event::Event::Moved(_)),
                ..
            }]
        ),
        "{last:?}"
    );
    assert!(matches!(queue.pop(), Popped::End));
}

#[test]
fn offers_overtake_statuses_but_not_snapshot() {
    let mut queue = FrameworkQueue::new(1 << 20);
    queue.open(Box::new(Slow(vec![Event {
        revision: 9,
        waiting: Vec::new(),
        ownership: Vec::new(),
        event: Some(event::Event::SnapshotEnd(Default::default())),
    }])));
    for sequence in 1..=5 {
        assert!(queue.push_durable(status(sequence), Some(run("t"))).queued);
    }
    let (offers, ids) = offer(1);
    assert!(queue.push_offers(offers, ids).queued);

    let events = drain(&mut queue);

    assert!(matches!(
        events[0].event,
        Some(event::Event::SnapshotEnd(_))
    ));
    assert!(matches!(events[1].event, Some(event::Event::Offers(_))));
    let revisions: Vec<u64> = events[2..].iter().map(|event| event.revision).collect();
    assert_eq!(revisions, [1, 2, 3, 4, 5]);
    assert_eq!(queue.bytes(), 0);
}

#[test]
fn overflow_merges_statuses_then_drops_offers() {
    let mut queue = FrameworkQueue::new(1000);
    let (offers, ids) = offer(7);
    assert!(queue.push_offers(offers, ids).queued);
    // The non-terminal statuses of one run merge, so any number of them fits.
    for sequence in 1..=50 {
        let put = queue.push_durable(status(sequence), Some(run("a")));
        assert_eq!(put, Put::queued(), "{sequence}");
    }
    // Terminal statuses do not merge. They displace the offer, and further ones await a resend.
    let mut dropped = Vec::new();
    let mut terminal = 0;
    for sequence in 51..=70 {
        let put = queue.push_durable(status(sequence), None);
        dropped.extend(put.dropped_offers);
        if !put.queued {
            break;
        }
        terminal += 1;
    }
    assert_eq!(dropped, [OfferId { term: 1, number: 7 }]);
    assert!((4..12).contains(&terminal), "{terminal} ends found room");
    assert!(queue.bytes() <= 1000);

    let events = drain(&mut queue);

    let Some(event::Event::Status(merged)) = &events[0].event else {
        panic!("a status");
    };
    assert!(merged.coalesced);
    assert!(queue.take_drained(), "what was dropped can be sent again");
    assert_eq!(queue.bytes(), 0);
    let early = queue.push_durable(status(71), None);
    assert!(!early.queued, "what was dropped goes first");
    queue.caught_up();
    assert!(queue.push_durable(status(71), None).queued);
}

#[test]
fn heartbeats_are_coalesced() {
    let mut queue = FrameworkQueue::new(1000);
    for revision in 1..=100 {
        queue.push_heartbeat(Heartbeat {
            revision,
            ..Heartbeat::default()
        });
    }

    let events = drain(&mut queue);

    assert_eq!(events.len(), 1);
    let Some(event::Event::Heartbeat(heartbeat)) = &events[0].event else {
        panic!("a heartbeat");
    };
    assert_eq!(heartbeat.revision, 100);
}

#[test]
fn end_is_last_event() {
    let mut queue = FrameworkQueue::new(1000);
    queue.push_durable(status(1), None);
    queue.end(Moved {
        code: "STALE_INCARNATION".to_owned(),
        ..Moved::default()
    });
    assert!(!queue.push_durable(status(2), None).queued);

    assert_eq!(drain(&mut queue).len(), 1);
    assert!(matches!(queue.pop(), Popped::End));
}
