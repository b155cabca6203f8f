//! Which mail is sent, and what it says.

use mete_proto::batch::v1::MailEvent::{self, Begin, End, Fail, InvalidDepend, Requeue};
use mete_sdk::model::Span;

use super::*;
use crate::is_address;
use crate::queue::mail::message::admit;

fn mailing(array: &str, events: &[MailEvent]) -> wire::JobSpec {
    wire::JobSpec {
        user: "ada".to_owned(),
        mail: Some(wire::Mail {
            events: events.iter().map(|it| i32::from(*it)).collect(),
            recipients: "ada".to_owned(),
            per_element: false,
        }),
        ..spec(array, 0)
    }
}

fn mailing_queue(spec: wire::JobSpec) -> (Queue, String) {
    let (mut queue, name) = queue_for(spec);
    queue.mails.set_enabled(true);
    (queue, name)
}

fn subjects(queue: &mut Queue) -> Vec<String> {
    let all = std::iter::from_fn(|| queue.mails.spool.take_next());
    all.map(|(_, it)| it.subject.replace("Slurm ", ""))
        .collect()
}

fn begin(queue: &mut Queue, name: &str) -> RunId {
    let run = start(queue, name).expect("a run");
    queue.update(&began(&run), NOW);
    run
}

fn restarted(queue: &mut Queue, runs: &[RunInfo], now: Timestamp) -> Queue {
    let mut queue = reloaded(&mut BTreeMap::new(), queue);
    queue.mails.set_enabled(true);
    queue.recover(runs, |_| Some(NOW), now);
    queue.tick(now);
    queue
}

#[test]
fn end_follows_outcome() {
    for (events, code, expected) in [
        (
            &[End, Fail][..],
            0,
            Some("Ended, Run time 00:00:00, COMPLETED, ExitCode 0"),
        ),
        (
            &[End, Fail],
            3,
            Some("Failed, Run time 00:00:00, FAILED, ExitCode 3"),
        ),
        (
            &[End],
            3,
            Some("Ended, Run time 00:00:00, FAILED, ExitCode 3"),
        ),
        (&[Fail], 0, None),
    ] {
        let (mut queue, name) = mailing_queue(mailing("", events));
        let run = begin(&mut queue, &name);
        queue.update(&exited(&run, code), NOW);
        queue.update(&exited(&run, code), NOW);
        let expected = expected.map(|it| format!("Job_id=1 Name=job {it}"));
        assert_eq!(subjects(&mut queue), Vec::from_iter(expected));
    }
}

#[test]
fn array_is_summarized() {
    let (mut queue, name) = mailing_queue(mailing("0-1", &[Begin, End]));
    for code in [0, 2] {
        let run = begin(&mut queue, &name);
        queue.update(&exited(&run, code), NOW);
    }
    let expected = ["Began", "Ended, Mixed, ExitCode [0-2]"];
    let expected = expected.map(|it| format!("Array Summary Job_id=1_* (1) Name=job {it}"));
    assert_eq!(subjects(&mut queue), expected);
}

#[test]
fn eviction_reports_requeue() {
    let (mut queue, name) = mailing_queue(mailing("", &[Requeue, End]));
    let run = begin(&mut queue, &name);
    queue.update(&evicted(&run), NOW);
    let expected = "Job_id=1 Name=job Requeued, Run time 00:00:00";
    assert_eq!(subjects(&mut queue), [expected]);
}

#[test]
fn restart_repeats_nothing() {
    let (mut queue, name) = mailing_queue(wire::JobSpec {
        time_limit_ms: 100_000,
        ..mailing("", &[Begin, MailEvent::TimeLimit50, MailEvent::TimeLimit80])
    });
    let run = begin(&mut queue, &name);
    queue.tick(NOW.after(Span::seconds(50)));
    assert_eq!(subjects(&mut queue).len(), 2);
    let mut queue = restarted(&mut queue, &[running(&run)], NOW.after(Span::seconds(60)));
    queue.update(&began(&run), NOW);
    queue.tick(NOW.after(Span::seconds(80)));
    let expected = "Job_id=1 Name=job Reached 80% of time limit, Run time 00:01:20";
    assert_eq!(subjects(&mut queue), [expected]);
}

#[test]
fn invalid_dependency_once() {
    let (mut queue, parent) = mailing_queue(spec("", 0));
    let mut child = mailing("", &[InvalidDepend]);
    child.conditions = Some(wire::Conditions {
        dependency: format!("afterok:{parent}"),
        keep_unmet: true,
        ..wire::Conditions::default()
    });
    add_job(&mut queue, child);
    queue.cancel(&parent, false, NOW).expect("cancelled");
    queue.tick(NOW);
    assert_eq!(
        subjects(&mut queue),
        ["Job_id=2 Name=job Invalid dependency"]
    );
    assert!(subjects(&mut restarted(&mut queue, &[], NOW)).is_empty());
}

#[test]
fn flood_spares_others() {
    let mut flood = mailing("1-1500", &[End]);
    flood.mail.get_or_insert_default().per_element = true;
    let (mut queue, flood) = mailing_queue(flood);
    let mut other = mailing("", &[End]);
    other.user = "bob".to_owned();
    for name in [format!("{flood}/1-750"), flood, add_job(&mut queue, other)] {
        queue.cancel(&name, false, NOW).expect("cancelled");
    }
    let sent = subjects(&mut queue);
    assert_eq!((sent.len(), queue.mails.spool.take_dropped()), (1_001, 500));
    assert!(sent[0].starts_with("Array Task Job_id=1_1 ") && sent[1].starts_with("Job_id=2 "));
}

#[test]
fn only_addresses_remain() {
    for text in [
        "-f", "|cat", "/tmp/x", "+box", "a b", "a\nBcc:b", "$USER@x", "",
    ] {
        assert!(!is_address(text), "{text}");
    }
    let mut spec = mailing("", &[End]);
    spec.mail.get_or_insert_default().recipients = "a.b+c@d.org, -x,bob".to_owned();
    assert!(admit(&mut spec).is_some_and(|it| it.contains("'-x'")));
    assert_eq!(spec.mail.expect("mail").recipients, "a.b+c@d.org,bob");
    let mut spec = mailing("", &[End]);
    (spec.user, spec.mail.get_or_insert_default().recipients) = ("|x".to_owned(), String::new());
    assert!(admit(&mut spec).is_some() && spec.mail.is_none());
}

#[test]
fn idle_gpus_mail_once() {
    for (user, count) in [("u1", 1), ("-f/etc/passwd", 0)] {
        let (mut queue, name) = mailing_queue(wire::JobSpec {
            user: user.to_owned(),
            ..spec("", 0)
        });
        let mut warning = began(&begin(&mut queue, &name));
        warning.reason = Some(mete_sdk::Code::GpuIdle);
        queue.update(&warning, NOW);
        queue.update(&warning, NOW);
        let subjects = subjects(&mut queue);
        assert_eq!(subjects.len(), count);
        assert!(subjects.iter().all(|it| it.contains("Holds idle GPUs")));
    }
}
