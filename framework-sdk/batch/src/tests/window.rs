//! Tests of which waiting jobs get a claim.

use std::collections::BTreeSet;

use mete_sdk::model::Span;

use super::*;
use crate::queue::{Limits, Outlook};

/// A queue, and the jobs whose claims the masters would have.
struct Site {
    queue: Queue,
    claims: BTreeSet<u64>,
}

impl Site {
    fn new(depth: usize) -> Self {
        let mut queue = Queue::new();
        queue.set_limits(Limits {
            depth,
            ..Limits::default()
        });
        queue.tick(NOW);
        let claims = BTreeSet::new();
        Self { queue, claims }
    }

    fn submit(&mut self, count: usize, change: impl Fn(&mut wire::JobSpec)) {
        let mut spec = spec("", 0);
        spec.shape = cpu_shape(8_000);
        change(&mut spec);
        (0..count).for_each(|_| drop(add_job(&mut self.queue, spec.clone())));
    }

    fn claims(&mut self) -> Vec<u64> {
        for (name, wanted) in self.queue.take_demand() {
            let number = self.queue.find(&name).expect("the job").number;
            self.claims.remove(&number);
            self.claims.extend((wanted > 0).then_some(number));
        }
        self.claims.iter().copied().collect()
    }
}

#[test]
fn restart_explains_all_waits_and_resends_only_claims() {
    let mut site = Site::new(4);
    site.submit(100, |_| ());
    site.submit(1, |it| it.conditions.get_or_insert_default().held = true);
    let mut queue = reloaded(&mut BTreeMap::new(), &mut site.queue);
    queue.set_limits(Limits {
        depth: 4,
        ..Limits::default()
    });
    queue.recover(&[], |_| None, NOW);
    queue.resume(&BTreeSet::from(["job-1", "job-50"].map(str::to_owned)), NOW);

    let waits = ["1", "5", "101"].map(|it| queue.find(it).expect("a job").row().waits);
    assert_eq!(waits, ["", "ORDER", "HELD"]);
    let expected = [(1, 1), (2, 1), (3, 1), (4, 1), (50, 0), (101, 0)];
    let expected = expected.map(|(number, wanted)| (format!("job-{number}"), wanted));
    assert_eq!(queue.take_changed_specs().len(), expected.len());
    assert_eq!(queue.take_demand(), expected);
}

#[test]
fn backlog_moves_up_with_its_age() {
    let mut site = Site::new(4);
    site.submit(100, |_| ());
    assert_eq!(site.claims(), [1, 2, 3, 4]);
    assert_eq!(site.queue.find("5").expect("a job").row().waits, "ORDER");
    assert_eq!(site.queue.status().backlog, 96);

    site.queue.tick(NOW.after(Span::minutes(1)));
    start(&mut site.queue, "job-1");
    site.queue.touch_demand("job-1");
    assert_eq!(site.queue.take_demand().len(), 2, "work follows changes");
    let job = site.queue.find("5").expect("a job");
    let claim = crate::launch::demand::claim(job, 1).expect("a claim");
    assert_eq!(
        claim.terms.job().map(|it| (it.waited, it.waiting_since)),
        Some((Span::minutes(1), Some(NOW)))
    );
    assert_eq!(job.row().waits, "");
}

#[test]
fn different_job_is_not_hidden() {
    let changes: [fn(&mut wire::JobSpec); 7] = [
        |it| it.user = "u2".to_owned(),
        |it| it.role = "other".to_owned(),
        |it| it.partition = "gpu".to_owned(),
        |it| it.qos = "urgent".to_owned(),
        |it| it.priority = 1,
        |it| it.shape = cpu_shape(1_000),
        |it| it.time_limit_ms = 60_000,
    ];
    for change in changes {
        let mut site = Site::new(4);
        site.submit(100, |_| ());
        site.claims();
        site.submit(1, change);
        assert_eq!(site.claims(), [1, 2, 3, 101]);
    }
}

#[test]
fn smallest_job_is_not_hidden() {
    let mut site = Site::new(8);
    for shift in 0..20 {
        for cpu_milli in [8_000, 4_000] {
            site.submit(1, |it| {
                (it.shape, it.time_limit_ms) = (cpu_shape(cpu_milli), 1_000 << shift);
            });
        }
    }
    site.submit(2, |it| it.shape = cpu_shape(1_000));
    assert!(site.claims().contains(&41));
    site.queue.cancel("job-41", false, NOW).expect("it waits");
    assert!(site.claims().contains(&42));
}

#[test]
fn roles_share_equally() {
    let mut site = Site::new(40);
    for user in 0..10 {
        site.submit(10, |it| it.user = user.to_string());
    }
    site.submit(100, |it| it.role = "owner".to_owned());
    let claims = site.claims();
    assert_eq!(claims.iter().filter(|it| **it > 100).count(), 20);
    assert_eq!(claims.len(), 40);
}

#[test]
fn stuck_claims_make_room() {
    for (outlook, expected) in [
        (Outlook::Reclaiming, &[1, 2, 3, 4, 5, 6, 7, 8][..]),
        (Outlook::Infeasible, &[1, 2, 5, 6]),
    ] {
        let mut site = Site::new(4);
        site.submit(100, |_| ());
        for number in site.claims() {
            site.queue.set_outlook(&format!("job-{number}"), outlook);
        }
        assert_eq!(site.claims(), expected);
    }
}

proptest! {
    /// Whatever comes and goes, each user's first job has a claim, and a short queue has no backlog.
    #[test]
    fn first_jobs_have_claims(steps in prop::collection::vec((0_u64..4, 0_u32..4, any::<bool>()), 1..80)) {
        const DEPTH: usize = 8;
        let mut site = Site::new(DEPTH);
        for (user, size, is_cancel) in steps {
            let own = |it: &&Job| !it.is_over() && it.spec.user == user.to_string();
            let victim = site.queue.jobs().filter(own).nth(size as usize).map(|it| it.name.clone());
            match victim.filter(|_| is_cancel) {
                Some(name) => drop(site.queue.cancel(&name, false, NOW)),
                None => site.submit(1, |it| (it.user, it.shape) = (user.to_string(), cpu_shape(1_000 << size))),
            }
            let (claims, mut users) = (site.claims(), BTreeSet::new());
            let waiting: Vec<&Job> = site.queue.jobs().filter(|it| !it.is_over()).collect();
            prop_assert!(claims.len() <= DEPTH && (waiting.len() > DEPTH || claims.len() == waiting.len()));
            for job in waiting {
                let has_claim = claims.contains(&job.number);
                prop_assert!(!users.insert(&job.spec.user) || has_claim);
                prop_assert_eq!(job.row().waits.is_empty(), has_claim);
            }
        }
    }
}
