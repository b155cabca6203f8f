//! Tests of a secure cluster: permissions, redaction, and jobs from before it was secured.

use mete_client::Caller;
use mete_client::security::wire::{Grant, Profile, Rank, Rights};

use super::*;
use crate::launch::task_spec::task_spec;
use crate::queue::Alteration;
use crate::service::redact;
use crate::shared::access::Access;

pub(super) fn person(user: &str, rank: Rank) -> Caller {
    let role = if rank == Rank::Admin { "" } else { "batch" };
    Caller::with_rights(Rights {
        user: user.to_owned(),
        grants: vec![Grant {
            rank: rank.into(),
            role: role.to_owned(),
            ..Grant::default()
        }],
        ..Rights::default()
    })
}

fn owned(user: &str) -> wire::JobSpec {
    wire::JobSpec {
        user: user.to_owned(),
        ..spec("0-1", 0)
    }
}

/// A secure framework's queue with the stored job records of `old`.
fn secured(old: &Queue) -> Queue {
    let mut queue = Queue::new();
    queue.set_secure(true);
    let stored: Vec<_> = old.jobs().map(records::job).collect();
    for job in records::read(&stored).expect("our own records") {
        queue.insert(job);
    }
    queue.tick(NOW);
    queue
}

fn check<T>(queue: &Queue, caller: &Caller, action: impl FnOnce(Access<'_>) -> T) -> T {
    let profile = Profile {
        run_as: ["ada", "bob", "root"].map(str::to_owned).into(),
        ..Profile::default()
    };
    action(Access {
        caller,
        profile: Some(&profile),
        queue,
    })
}

fn release(queue: &mut Queue, caller: &Caller, job: &str, owner: Option<&str>) -> Code {
    let what = Alteration::Change(wire::Changes {
        held: Some(false),
        owner: owner.map(str::to_owned),
        ..wire::Changes::default()
    });
    let allowed = check(queue, caller, |it| it.alter(job, &what));
    let done = allowed.and_then(|()| queue.alter(job, &what, false, NOW));
    queue.tick(NOW);
    done.map_or_else(|refused| refused.code, |_| Code::Ok)
}

#[test]
fn submit_checks_permissions() {
    type Change = fn(&mut wire::JobSpec);
    let mut queue = secured(&Queue::new());
    add_job(&mut queue, owned("ada"));
    let cases: [(&str, Rank, Change, bool); 8] = [
        ("ada", Rank::User, |_| (), true),
        ("eve", Rank::User, |_| (), false),
        ("root", Rank::Admin, |_| (), false),
        ("ada", Rank::User, |it| it.role.push('2'), false),
        ("ada", Rank::User, |it| it.priority = 1, false),
        ("ada", Rank::Operator, |it| it.priority = 1, true),
        ("ada", Rank::User, |it| it.in_session.push('1'), true),
        ("bob", Rank::Admin, |it| it.in_session.push('1'), false),
    ];
    for (user, rank, change, expected) in cases {
        let mut spec = owned(user);
        change(&mut spec);
        let answer = check(&queue, &person(user, rank), |it| {
            it.submit(&spec, spec.priority)
        });
        assert_eq!(answer.is_ok(), expected, "{spec:?}");
    }
}

#[test]
fn only_hook_raises_priority() {
    let (queue, user) = (secured(&Queue::new()), person("ada", Rank::User));
    for (asked, priority, expected) in [(0, 5, true), (5, 0, true), (3, 5, false)] {
        let spec = wire::JobSpec {
            priority,
            ..owned("ada")
        };
        let answer = check(&queue, &user, |it| it.submit(&spec, asked));
        assert_eq!(answer.is_ok(), expected, "{asked} to {priority}");
    }
}

#[test]
fn idempotency_keys_are_per_owner() {
    let mut queue = secured(&Queue::new());
    let submit = |user| queue.submit(owned(user), "k".to_owned(), NOW);
    let jobs = ["ada", "bob", "ada"].map(submit);
    assert_eq!(jobs.map(|it| it.expect("a job").number), [1, 2, 1]);
}

#[test]
fn permission_follows_name_resolution() {
    let mut queue = secured(&Queue::new());
    add_job(&mut queue, owned("bob"));
    add_job(
        &mut queue,
        wire::JobSpec {
            name: "1_0".to_owned(),
            ..owned("ada")
        },
    );
    let bob = person("bob", Rank::User);
    assert!(check(&queue, &bob, |it| it.alter("1_0", &Alteration::Cancel)).is_ok());
    assert!(check(&queue, &bob, |it| it.signal("2/0")).is_err());
    assert_eq!(release(&mut queue, &bob, "1_0", None), Code::Denied);
    let operator = person("bob", Rank::Operator);
    assert_eq!(release(&mut queue, &operator, "1_0", None), Code::Ok);
}

#[test]
fn unverified_job_awaits_confirmation() {
    let (mut open, name) = queue_for(owned("ada"));
    assert_eq!(task_spec(open.find(&name).expect("the job")).user, "");
    let first = start(&mut open, &name).expect("an element");
    let mut queue = secured(&open);
    assert!(queue.recover(&[running(&first)], |_| None, NOW).is_empty());
    queue.update(&finished(&first), NOW);
    assert_eq!(start(&mut queue, &name), None);
    assert_eq!(queue.find(&name).expect("the job").row().waits, "HELD");

    let (ada, operator) = (person("ada", Rank::User), person("bob", Rank::Operator));
    assert_eq!(release(&mut queue, &operator, &name, None), Code::Denied);
    assert_eq!(release(&mut queue, &ada, &name, Some("bob")), Code::Denied);
    assert_eq!(release(&mut queue, &ada, "job", None), Code::Ambiguous);
    assert_eq!(release(&mut queue, &ada, &name, None), Code::Ok);
    assert!(start(&mut queue, &name).is_some_and(|run| run != first));
    assert_eq!(start(&mut queue, &name), None);
    assert_eq!(
        task_spec(secured(&queue).find(&name).expect("the job")).user,
        "ada"
    );
}

#[test]
fn admin_reassigns_root_job_once() {
    let (open, name) = queue_for(wire::JobSpec {
        reuse: 1,
        ..owned("root")
    });
    let (mut queue, admin) = (secured(&open), person("root", Rank::Admin));
    let answers =
        [None, Some("ada"), Some("bob")].map(|owner| release(&mut queue, &admin, &name, owner));
    assert_eq!(answers, [Code::Denied, Code::Ok, Code::Invalid]);
    assert!(queue.jobs().all(|job| task_spec(job).user == "ada"));
    assert!(start(&mut queue, "job-executors-1").is_some());
}

#[test]
fn executor_reports_only_own_session() {
    let mut queue = secured(&Queue::new());
    for user in ["ada", "bob"] {
        add_job(
            &mut queue,
            wire::JobSpec {
                reuse: 1,
                ..owned(user)
            },
        );
    }
    let executor = start(&mut queue, "job-executors-1").expect("an executor");
    for (job, is_own) in [("job-4", false), ("job-2", true)] {
        let task = format!("{job}/0");
        let work = crate::job::run_id(&task, 1);
        assert_eq!(queue.attach(&executor, work, 0, NOW).is_ok(), is_own);
        let result = wire::TaskResult {
            work: Some(wire::Assigned { task, attempt: 1 }),
            outcome: wire::Outcome::Ok.into(),
            ..wire::TaskResult::default()
        };
        queue.result(&executor, &result, NOW);
        let counts = queue.find(job).expect("the job").counts();
        assert_eq!(counts.completed, u32::from(is_own));
    }
}

#[test]
fn other_users_see_redacted_job() {
    let marker = || "MARKER".to_owned();
    let (mut queue, name) = queue_for(wire::JobSpec {
        command: vec![marker()],
        environment: [(marker(), marker())].into(),
        script: marker().into(),
        working_directory: marker(),
        ..owned("ada")
    });
    queue.fail_waiting(&name, (Code::Denied, "MARKER"), NOW);
    let job = queue.find(&name).expect("the job");
    let full = wire::GetResponse {
        row: Some(job.row()),
        spec: Some(job.spec.clone()),
        elements: ended_elements(&queue, &name),
        files: Some(wire::OutputFiles {
            output: marker(),
            ..wire::OutputFiles::default()
        }),
        ..wire::GetResponse::default()
    };
    let seen = |user, rank| redact::get(&person(user, rank), full.clone());
    assert_eq!(seen("ada", Rank::User), full);
    assert_eq!(seen("bob", Rank::Admin), full);
    assert!(!format!("{:?}", seen("bob", Rank::Operator)).contains("MARKER"));
}
