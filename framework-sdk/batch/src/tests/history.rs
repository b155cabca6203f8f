//! Tests of the way from the queue into an SQLite database, and back.

use std::collections::BTreeSet;

use super::*;
use crate::history::{Database, Filter, History, Receipt};
use crate::job::details::{MAX_PER_KIND, PAGE};
use crate::queue::{Alteration, Limits};

/// A queue that keeps no ended job longer than it must.
struct Site {
    queue: Queue,
    history: History,
    receipt: Receipt,
    directory: tempfile::TempDir,
}

impl Site {
    fn new() -> Self {
        let (mut queue, directory) = (Queue::new(), tempfile::tempdir().expect("a directory"));
        queue.set_history(true, Timestamp(0));
        queue.set_store_bytes((0, 512 << 20));
        queue.set_limits(Limits {
            recent_jobs: 0,
            ..Limits::default()
        });
        let file = directory.path().join("a ?%# ü/history.db");
        Self {
            queue,
            history: History::new(Database::Sqlite(file), "batch".to_owned()),
            receipt: Receipt::default(),
            directory,
        }
    }

    fn run(&mut self, spec: wire::JobSpec) -> String {
        let name = add_job(&mut self.queue, spec);
        while let Some(run) = start(&mut self.queue, &name) {
            self.queue.update(&finished(&run), NOW);
        }
        name
    }

    async fn archive(&mut self) {
        let batch = self.queue.history_batch(&BTreeSet::new());
        self.receipt = self
            .history
            .write(&batch, self.receipt)
            .await
            .expect("written");
        self.queue.archived(&batch);
    }

    async fn archived(&self, filter: &Filter<'_>) -> records::Jobs {
        let mut reader = self.history.reader().await.expect("a database");
        let found = reader.range(filter, 0..=u64::MAX, None).await;
        found.expect("jobs").jobs.into_values().collect()
    }
}

#[test]
fn inherited_jobs_are_copied_slowly_but_all() {
    let mut queue = Site::new().queue;
    (0..600).for_each(|_| drop(add_job(&mut queue, spec("", 0))));
    queue.recover(&[], |_| None, NOW);
    add_job(&mut queue, spec("", 0));
    let mut batches = Vec::new();
    while queue.has_history_work() {
        let batch = queue.history_batch(&BTreeSet::new());
        assert!(!batch.has_more);
        queue.archived(&batch);
        batches.push(Vec::from_iter(batch.unfinished.iter().map(|it| it.number)));
    }
    assert_eq!(
        batches,
        [Vec::from_iter(102..=601), Vec::from_iter(1..=101)]
    );
}

#[tokio::test]
async fn job_leaves_only_after_commit() {
    let mut site = Site::new();
    let name = site.run(spec("0-3", 0));
    let before = ended_elements(&site.queue, &name);
    site.queue.history_batch(&BTreeSet::new());
    site.queue.prune(NOW);
    site.queue.forget_oldest();
    assert!(site.queue.find(&name).is_ok());

    site.archive().await;
    site.queue.prune(NOW);
    assert!(site.queue.find(&name).is_err());
    assert!(site.queue.ended_jobs.has_moved_since(0) && !site.queue.ended_jobs.has_moved_since(1));
    let archived = Queue::of_archived(site.archived(&Filter::default()).await);
    assert_eq!(ended_elements(&archived, &name), before);
}

#[tokio::test]
async fn requeue_during_write_is_archived_again() {
    let mut site = Site::new();
    let name = site.run(spec("", 0));
    let stale = site.queue.history_batch(&BTreeSet::new());
    let later = Timestamp(NOW.0 + 1);
    for what in [Alteration::Requeue, Alteration::Cancel] {
        site.queue.alter(&name, &what, false, later).expect("done");
    }
    site.queue.archived(&stale);
    site.queue.prune(later);
    assert!(site.queue.find(&name).is_ok());

    site.archive().await;
    site.history
        .write(&stale, site.receipt)
        .await
        .expect("written");
    let jobs = site.archived(&Filter::default()).await;
    let states: Vec<_> = jobs.iter().map(|it| it.state()).collect();
    assert_eq!(states, [wire::JobState::Cancelled]);
}

#[tokio::test]
async fn evicted_details_are_kept() {
    let (mut site, mut stored) = (Site::new(), BTreeMap::new());
    let count = MAX_PER_KIND + 3 * PAGE;
    site.run(spec(&format!("1-{count}"), 0));
    site.archive().await;
    site.queue.prune(NOW);
    store(&mut stored, &mut site.queue);
    assert_eq!(stored.len(), 0);

    let mut job = site.archived(&Filter::default()).await.remove(0);
    let with_details = |job: &Job| {
        job.elements
            .iter()
            .filter(|it| it.current.is_some())
            .count()
    };
    assert!(with_details(&job) < count);
    let mut reader = site.history.reader().await.expect("a database");
    reader.complete(&mut job).await.expect("details");
    assert_eq!(with_details(&job), count);
}

#[tokio::test]
async fn replaced_database_has_gap() {
    let mut site = Site::new();
    site.run(spec("", 0));
    site.archive().await;
    site.queue.prune(NOW);
    std::fs::remove_dir_all(site.directory.path()).expect("removed");

    site.archive().await;
    assert!(site.receipt.has_lost_writes);
    let mut reader = site.history.reader().await.expect("a database");
    assert_eq!(reader.gaps(NOW.0).await.expect("gaps"), [(0, NOW.0)]);
}

#[tokio::test]
async fn names_stay_text() {
    let mut site = Site::new();
    let users = ["u1", "' OR ''='", "nul\0", "$2"].map(str::to_owned);
    for user in users.clone() {
        site.run(wire::JobSpec {
            user,
            ..spec("", 0)
        });
    }
    site.archive().await;
    for users in users.chunks(1) {
        let filter = Filter {
            users,
            ..Filter::default()
        };
        let jobs = site.archived(&filter).await;
        let found: Vec<_> = jobs.into_iter().map(|it| it.spec.user).collect();
        assert_eq!(found, users);
    }
}

#[tokio::test]
async fn recalled_parent_outlasts_restart() {
    let (mut site, mut stored) = (Site::new(), BTreeMap::new());
    let parent = site.run(spec("", 0));
    site.archive().await;
    site.queue.prune(NOW);

    let job = site.archived(&Filter::default()).await.remove(0);
    site.queue.recall_job(job, NOW);
    let mut child = spec("", 0);
    child.conditions.get_or_insert_default().dependency = format!("afterok:{parent}");
    let child = add_job(&mut site.queue, child);
    site.queue.prune(NOW);
    let mut queue = reloaded(&mut stored, &mut site.queue);
    queue.tick(NOW);
    assert!(start(&mut queue, &child).is_some());
    let requeued = queue.alter(&parent, &Alteration::Requeue, false, NOW);
    assert_eq!(requeued.map_err(|it| it.code), Err(Code::AlreadyTerminal));
}

#[tokio::test]
async fn pinned_parent_is_not_pruned() {
    for dependency in ["afterok:1", "afterok:1/0"] {
        let mut site = Site::new();
        let parent = site.run(spec("0-3", 0));
        site.archive().await;
        let pinned = site.queue.ended_jobs.pin_parents(dependency);
        site.queue.prune(NOW);
        assert!(site.queue.find(&parent).is_ok(), "{dependency}");

        drop(pinned);
        site.queue.prune(NOW);
        assert!(site.queue.find(&parent).is_err(), "{dependency}");
    }
}
