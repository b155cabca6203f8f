//! Tests of the limits on the queue's size.

use super::*;
use crate::queue::Limits;

fn submit(queue: &mut Queue, user: &str, script_bytes: usize) -> Result<String, Code> {
    let spec = wire::JobSpec {
        user: user.to_owned(),
        script: (queue.table().last_number().to_string() + &"#".repeat(script_bytes)).into(),
        ..spec("", 0)
    };
    let submitted = queue.submit(spec, String::new(), NOW);
    submitted.map(|it| it.name).map_err(|it| it.code)
}

#[test]
fn one_user_gets_half_the_jobs() {
    let mut queue = Queue::new();
    queue.set_limits(Limits {
        max_jobs: 4,
        ..Limits::default()
    });
    let outcomes = ["u1", "u1", "u1", "u2", "u3", "u4"].map(|it| submit(&mut queue, it, 0).err());
    let expected = [None, None, Some(Code::Policy), None, None, Some(Code::Busy)];
    assert_eq!(outcomes, expected);

    queue.cancel("job-1", false, NOW).expect("cancelled");
    assert!(submit(&mut queue, "u1", 0).is_ok());
    assert!(queue.find("job-1").is_ok(), "history makes no room");
}

#[test]
fn one_user_gets_half_the_bytes() {
    let mut queue = Queue::new();
    queue.set_store_bytes((0, 1_000_000));
    let mut fill = |user| {
        let names = std::iter::from_fn(|| submit(&mut queue, user, 100_000).ok());
        names.collect::<Vec<_>>()
    };
    let names = ["u1", "u2", "u3"].map(&mut fill);
    assert_eq!(names.each_ref().map(Vec::len), [3, 3, 0]);
    assert_eq!(submit(&mut queue, "u1", 100_000), Err(Code::StoreFull));

    for name in names.concat() {
        queue.cancel(&name, false, NOW).expect("cancelled");
    }
    assert_eq!((queue.status().jobs, queue.status().job_bytes), (0, 0));
    assert!(queue.owners().is_empty() && queue.roles().is_empty());
}

#[test]
fn crowded_store_sheds_oldest() {
    let mut queue = Queue::new();
    queue.set_store_bytes((0, 1_000_000));
    for _ in 0..8 {
        let name = submit(&mut queue, "u1", 100_000).expect("a job");
        queue.cancel(&name, false, NOW).expect("cancelled");
    }
    assert_eq!(submit(&mut queue, "u1", 100_000), Err(Code::StoreFull));
    queue.prune(NOW);
    assert_eq!(queue.jobs().next().map(|it| it.number), Some(2));
    assert!(submit(&mut queue, "u1", 100_000).is_ok());
}

#[test]
fn job_fits_its_size_class() {
    assert!(size_of::<crate::job::Job>() <= 2_560);
}
