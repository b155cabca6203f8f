//! Tests the reclaiming of lent quota between two frameworks: batch, whose elements run until they
//! are suspended or requeued, and a service pool, which yields at once.

use std::collections::BTreeMap;
use std::time::Duration;

use mete_batch::Config;
use mete_proto::batch::v1::batch_service_client::BatchServiceClient;
use mete_proto::batch::v1::{JobRow, JobSpec, ListRequest, SubmitRequest};
use mete_proto::types::v1::{FakeTask, Shape};
use mete_sdk::model::quota::{Kind, RolePatch};
use mete_sdk::model::{RolePath, Span};
use mete_sdk::{Claim, PoolHandle, Runner, TaskPhase, TaskPool, TaskSpec, Wanted};
use mete_testing::{Running, TestBroker, broker, virtual_clock};
use tokio::time::Instant;
use tonic::transport::Channel;

/// The batch framework's address.
const BATCH: &str = "batch:7450";

/// The grace period before a borrower is evicted.
const GRACE: Duration = Duration::from_secs(30);

/// One node, shared by the roles `science` of the batch framework and `web` of the services.
struct Site {
    broker: TestBroker,
    _batch: Running,
    services: PoolHandle,
}

impl Site {
    /// A node with `cpus` CPUs, of which the two roles are guaranteed `science` and `web`.
    async fn new(cpus: u32, science: u64, web: u64) -> Self {
        let broker = TestBroker::builder();
        let broker = broker
            .node("n", |node| node.cpus(cpus).tasks_run(Duration::ZERO, 0))
            .start()
            .await;
        for (role, owns) in [("science", science), ("web", web)] {
            let patch = RolePatch {
                guarantee: BTreeMap::from([(Kind::Cpu, Some(owns * 1000))]),
                grace: Some(Span::seconds(GRACE.as_secs())),
                ..RolePatch::default()
            };
            broker.change_role(role, &patch).await;
        }
        let masters = || vec![broker::ADDRESS.to_owned()];
        let mut config = Config::new(masters(), vec!["science".to_owned(), "web".to_owned()]);
        config.session.dial = broker.dial();
        config.clock = virtual_clock;
        config.limits.depth = 4;
        let (session, running) = mete_batch::open(config, broker.listen(BATCH)).expect("good");
        let pool = TaskPool::new();
        let services = pool.handle();
        let runner = Runner::new(masters()).name("services").role("web");
        let runner = runner.tick(Duration::from_secs(1)).dial(broker.dial());
        let spawned = runner.spawn(pool, std::future::pending());
        spawned.expect("a permitted name");
        Self {
            _batch: Running::of(session, running),
            broker,
            services,
        }
    }

    async fn user(&self) -> BatchServiceClient<Channel> {
        let channel = self.broker.dial().dial(BATCH).await;
        BatchServiceClient::new(channel.expect("it listens"))
    }

    /// Submits an array of elements of one CPU each.
    async fn submit(&self, name: &str, elements: u32, runs: Duration, gang: bool) {
        self.submit_in("science", name, elements, runs, gang).await;
    }

    async fn submit_in(&self, role: &str, name: &str, elements: u32, runs: Duration, gang: bool) {
        let spec = JobSpec {
            name: name.to_owned(),
            role: role.to_owned(),
            command: vec!["work".to_owned()],
            array: format!("0-{}", elements - 1),
            shape: Some(Shape {
                cpu_milli: 1000,
                ..Shape::default()
            }),
            fake: Some(FakeTask {
                run_ms: u64::try_from(runs.as_millis()).expect("not that long"),
                exit_code: 0,
            }),
            gang,
            ..JobSpec::default()
        };
        let request = SubmitRequest {
            spec: Some(spec),
            key: name.to_owned(),
            dry_run: false,
            ..SubmitRequest::default()
        };
        // The framework rejects submissions until it has read its store.
        while self.user().await.submit(request.clone()).await.is_err() {
            self.broker.advance(Duration::from_millis(100)).await;
        }
    }

    async fn job(&self, name: &str) -> JobRow {
        let list = self.user().await.list(ListRequest::default()).await;
        let mut jobs = list.expect("a list").into_inner().jobs.into_iter();
        jobs.find(|row| row.job.starts_with(name)).expect("the job")
    }

    fn want(&self, services: u32) {
        let claim = Claim::cpus(1);
        let wanted = Wanted::new(services, claim, TaskSpec::command("web", ["serve"]));
        self.services.set("web", wanted).expect("a permitted name");
    }

    /// CPUs that are granted to the two roles.
    async fn used(&self) -> (u64, u64) {
        let Some(master) = self.broker.master().await else {
            return (0, 0);
        };
        let of = |role: &str| {
            let role = RolePath::new(role).expect("a role");
            master.state().used_by_role(&role).get(&Kind::Cpu) / 1000
        };
        (of("science"), of("web"))
    }

    /// Waits until the roles use these numbers of CPUs, and returns the elapsed time.
    async fn until_used(&self, science: u64, web: u64) -> Duration {
        let began = Instant::now();
        while self.used().await != (science, web) {
            let used = self.used().await;
            let waited = began.elapsed();
            assert!(
                waited < Duration::from_secs(120),
                "{used:?}, not {:?}",
                (science, web)
            );
            self.broker.advance(Duration::from_millis(100)).await;
        }
        began.elapsed()
    }

    fn killed(&self) -> usize {
        self.broker.tasks().in_phase(TaskPhase::Killed)
    }
}

/// After the grace period, only as many elements as the owner needs are evicted. They run again
/// when the owner's demand ends, and none fails.
#[tokio::test(start_paused = true)]
async fn batch_borrows_until_reclaimed() {
    let site = Site::new(20, 10, 10).await;
    site.submit("simulation", 15, Duration::from_secs(600), false)
        .await;
    site.until_used(15, 0).await;

    site.want(8);
    assert!(
        site.until_used(15, 5).await < Duration::from_secs(3),
        "5 are idle"
    );
    let took = site.until_used(12, 8).await;
    assert!(took > GRACE - Duration::from_secs(4), "{took:?}");
    assert!(took < GRACE + Duration::from_secs(12), "{took:?}");
    let job = site.job("simulation").await;
    assert_eq!((job.running, job.suspended, job.pending), (15, 3, 0));

    // Demand beyond the guarantee preempts nothing.
    site.want(15);
    site.until_used(10, 10).await;
    site.broker.advance(Duration::from_secs(120)).await;
    assert_eq!((site.used().await, site.killed()), ((10, 10), 0));
    assert_eq!(site.job("simulation").await.suspended, 5);

    site.services.remove("web");
    assert!(site.until_used(15, 0).await < Duration::from_secs(15));
    site.broker.advance(Duration::from_secs(900)).await;
    let job = site.job("simulation").await;
    assert_eq!((job.completed, job.failed), (15, 0));
}

/// A service pool yields without waiting for the deadline.
#[tokio::test(start_paused = true)]
async fn services_yield_immediately() {
    let site = Site::new(20, 10, 10).await;
    site.want(18);
    site.until_used(0, 18).await;

    site.submit("training", 10, Duration::from_secs(60), false)
        .await;

    assert!(site.until_used(10, 10).await < Duration::from_secs(5));
    assert_eq!(site.killed(), 8);
    site.broker.advance(Duration::from_secs(30)).await;
    assert_eq!((site.used().await, site.killed()), ((10, 10), 8));
    site.until_used(0, 18).await;
    assert_eq!(site.job("training").await.completed, 10);
}

/// A gang is taken whole, never in part, and starts again whole.
#[tokio::test(start_paused = true)]
async fn gang_is_evicted_whole() {
    let site = Site::new(8, 0, 3).await;
    site.submit("gang", 6, Duration::from_secs(900), true).await;
    site.until_used(6, 0).await;
    site.submit("singles", 2, Duration::from_secs(900), false)
        .await;
    site.until_used(8, 0).await;

    site.want(3);

    site.until_used(2, 3).await;
    let (gang, singles) = (site.job("gang").await, site.job("singles").await);
    assert_eq!((gang.running, gang.pending, gang.failed), (0, 6, 0));
    assert_eq!(singles.running, 2);
    site.services.remove("web");
    site.until_used(8, 0).await;
}

/// A failover during the grace period neither shortens it nor repeats an eviction.
#[tokio::test(start_paused = true)]
async fn failover_preserves_grace_period() {
    let site = Site::new(20, 10, 10).await;
    site.submit("simulation", 15, Duration::from_secs(600), false)
        .await;
    site.until_used(15, 0).await;
    site.want(8);
    site.until_used(15, 5).await;
    site.broker.advance(Duration::from_secs(5)).await;

    site.broker.kill_leader().await;

    let took = site.until_used(12, 8).await;
    assert!(took > GRACE - Duration::from_secs(9), "{took:?}");
    site.broker.advance(Duration::from_secs(60)).await;
    assert_eq!((site.used().await, site.killed()), ((12, 8), 0));
    assert_eq!(site.job("simulation").await.suspended, 3);
}

#[tokio::test(start_paused = true)]
async fn backlog_reclaims_in_one_grace_period() {
    let site = Site::new(32, 32, 0).await;
    site.submit_in("web", "borrower", 32, Duration::from_secs(3_600), false)
        .await;
    site.until_used(0, 32).await;
    for job in 0..40 {
        site.submit(&format!("job{job}"), 1, Duration::from_secs(3_600), false)
            .await;
    }
    let waited = site.until_used(32, 0).await;
    assert!(waited < 2 * GRACE, "{waited:?}");
    assert_eq!(site.job("job31-").await.running, 1);
    assert_eq!(site.job("job39-").await.waits, "ORDER");
}

#[tokio::test(start_paused = true)]
async fn jobs_show_what_is_owned() {
    let site = Site::new(8, 3, 4).await;
    site.submit("array", 5, Duration::from_secs(3600), false)
        .await;
    site.until_used(5, 0).await;
    site.broker.advance(Duration::from_secs(3)).await;
    let row = site.job("array").await;
    assert_eq!((row.owned, row.borrowed), (3, 2));

    let patch = RolePatch {
        guarantee: BTreeMap::from([(Kind::Cpu, Some(4000))]),
        ..RolePatch::default()
    };
    site.broker.change_role("science", &patch).await;
    site.broker.advance(Duration::from_secs(3)).await;
    let row = site.job("array").await;
    assert_eq!((row.owned, row.borrowed), (4, 1));
}
