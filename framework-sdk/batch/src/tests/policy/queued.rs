//! Caps on the jobs that have not ended.

use mete_client::Caller;

use super::*;

const CAP: &str = "cluster = { cap_per_user = { queued = 3 } }";
const FULL: &str = "cluster cap_per_user queued";

#[test]
fn elements_count_until_they_end() {
    let mut site = Site::new(CAP);
    assert_eq!(site.outcome(job!("", array: "0-3".into())), FULL);
    let name = site.submit(job!("", array: "0-2".into()));
    let run = start(&mut site.queue, &name).expect("a run");
    assert_eq!(site.outcome(job!("")), FULL);
    assert_eq!(site.outcome(job!("", user: "u2".into())), "ok");
    site.queue.update(&finished(&run), NOW);
    let other = site.submit(job!(""));
    let (anyone, first) = (Caller::default(), format!("{name}/0"));
    assert_eq!(site.alter(&anyone, &first, &Alteration::Requeue), FULL);
    site.queue.cancel(&other, false, NOW).expect("a job");
    assert_eq!(site.alter(&anyone, &first, &Alteration::Requeue), "ok");
    assert_eq!(site.alter(&anyone, &other, &Alteration::Requeue), FULL);
}

#[test]
fn queue_checks_atomically() {
    let mut site = Site::new(&CAP.replace('3', "1"));
    let mut submit = |key: &str| outcome(site.queue.submit(own(""), key.to_owned(), NOW));
    assert_eq!(["k", "k", "other"].map(&mut submit), ["ok", "ok", FULL]);
    site.queue.withdraw(1);
    assert_eq!(site.outcome(job!("")), "ok");
}

#[test]
fn new_cap_counts_earlier_jobs() {
    let mut site = Site::new("");
    site.submit(job!("", array: "0-2".into()));
    site.apply(CAP);
    assert_eq!(site.outcome(job!("")), FULL);
}

#[test]
fn gangs_and_executors() {
    let mut site = Site::new(CAP);
    assert_eq!(site.outcome(job!("", array: "0-3".into(), reuse: 1)), FULL);
    site.submit(job!("", array: "0-9".into(), gang: true));
    site.submit(job!("", array: "0".into(), reuse: 5));
    for (max, expected) in [(2, FULL), (1, "ok")] {
        let session = wire::Session {
            max,
            ..Default::default()
        };
        assert_eq!(site.outcome(job!("", session: Some(session))), expected);
    }
}

#[test]
fn full_partition_is_left_out() {
    let mut site = Site::new("partitions = { a = { cap = { queued = 1 } }, b = {} }");
    assert_eq!(
        [(); 2].map(|()| site.admitted(job!("a,b")).partition),
        ["a,b", "b"]
    );
}
