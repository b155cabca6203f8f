//! Tests how the framework follows the masters' site policy, and starts jobs in partitions.

use std::time::Duration;

use mete_batch::Config;
use mete_proto::admin::v1::SetPolicyRequest;
use mete_proto::batch::v1::batch_service_client::BatchServiceClient;
use mete_proto::batch::v1::{GetRequest, JobSpec, JobState, SubmitRequest};
use mete_proto::convert::policy::write_policy;
use mete_proto::types::v1::{FakeTask, Shape};
use mete_testing::{Running, TestBroker, virtual_clock};
use tonic::transport::Channel;
use tonic::{Code, Status};
use tonic_types::StatusExt as _;

/// The test broker's master, without the proxy that serves only the framework API.
const MASTER: &str = "master:7443";

const TWO: &str = "partitions = { a = { nodes = 'n1' }, b = { nodes = 'n2' } }";

/// The nodes `n1` and `n2` with two CPUs each.
struct Site {
    broker: TestBroker,
    batch: Option<(Running, BatchServiceClient<Channel>)>,
    starts: u32,
}

fn job(partition: &str, array: &str) -> JobSpec {
    JobSpec {
        name: "job".to_owned(),
        user: "u1".to_owned(),
        command: vec!["work".to_owned()],
        partition: partition.to_owned(),
        array: array.to_owned(),
        shape: Some(Shape {
            cpu_milli: 1000,
            ..Shape::default()
        }),
        fake: Some(FakeTask {
            run_ms: 3_600_000,
            exit_code: 0,
        }),
        ..JobSpec::default()
    }
}

impl Site {
    async fn new(policy: &str) -> Self {
        let broker = TestBroker::builder().role("batch");
        let broker = broker
            .node("n1", |it| it.cpus(2))
            .node("n2", |it| it.cpus(2));
        let mut site = Self {
            broker: broker.start().await,
            batch: None,
            starts: 0,
        };
        site.apply(policy).await;
        site.start().await;
        site
    }

    async fn start(&mut self) {
        self.starts += 1;
        let address = format!("batch{}:7450", self.starts);
        let mut config = Config::new(vec![MASTER.to_owned()], Vec::new());
        (config.session.dial, config.clock) = (self.broker.dial(), virtual_clock);
        let opened = mete_batch::open(config, self.broker.listen(&address));
        let (session, running) = opened.expect("a session");
        let running = Running::of(session, running);
        let channel = self.broker.dial().dial(&address).await.expect("a listener");
        self.batch = Some((running, BatchServiceClient::new(channel)));
    }

    fn crash(&mut self) {
        self.batch.take().expect("a framework").0.crash();
    }

    fn client(&self) -> BatchServiceClient<Channel> {
        self.batch.as_ref().expect("a framework").1.clone()
    }

    async fn apply(&self, policy: &str) {
        let policy = mete_client::policy::parse(policy).expect("a policy").policy;
        let request = SetPolicyRequest {
            policy: Some(write_policy(&policy)),
            ..SetPolicyRequest::default()
        };
        let mut service =
            mete_client::policy::service(self.broker.channel().await.expect("a master"));
        service.set_policy(request).await.expect("it is set");
    }

    async fn submit(&self, spec: JobSpec, key: &str) -> Result<String, Status> {
        let request = SubmitRequest {
            spec: Some(spec),
            key: key.to_owned(),
            ..SubmitRequest::default()
        };
        Ok(self.client().submit(request).await?.into_inner().job)
    }

    /// Waits until a job's running elements are in these places, each `partition:node`.
    async fn until_running(&self, job: &str, expected: &[&str]) {
        let mut places = Vec::new();
        for _ in 0..100 {
            self.broker.advance(Duration::from_millis(100)).await;
            let request = GetRequest {
                job: job.to_owned(),
                ..GetRequest::default()
            };
            let elements = self
                .client()
                .get(request)
                .await
                .expect("the job")
                .into_inner()
                .elements;
            let running = elements
                .iter()
                .filter(|it| it.state() == JobState::Running && it.started_ms > 0);
            places = running
                .map(|it| format!("{}:{}", it.partition, it.node))
                .collect();
            places.sort();
            if places == expected {
                return;
            }
        }
        panic!("{job} runs in {places:?}, not in {expected:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn submit_sees_new_policy() {
    let site = Site::new(TWO).await;
    let first = site.submit(job("a", ""), "key").await.expect("a job");
    site.apply("partitions.a = { cap_per_user = { queued = 1 } }")
        .await;
    let refused = site.submit(job("a", ""), "").await.expect_err("a cap");
    assert_eq!(refused.code(), Code::FailedPrecondition);
    let info = refused.get_details_error_info().expect("details");
    let facts = ["table", "name", "rule", "measure"].map(|it| &info.metadata[it]);
    assert_eq!(facts, ["partition", "a", "cap_per_user", "queued"]);
    site.apply("partitions.other = {}").await;
    assert_eq!(
        site.submit(job("a", ""), "key").await.expect("a repeat"),
        first
    );
}

#[tokio::test(start_paused = true)]
async fn job_starts_once() {
    let site = Site::new(TWO).await;
    for expected in ["b:n2", "b:n2", "a:n1"] {
        let name = site.submit(job("b,a", ""), "").await.expect("a job");
        site.until_running(&name, &[expected]).await;
    }
    let name = site.submit(job("a", ""), "").await.expect("a job");
    site.until_running(&name, &["a:n1"]).await;
    assert_eq!(site.broker.running_on_nodes().await, 4);
}

#[tokio::test(start_paused = true)]
async fn array_spans_partitions() {
    let mut site = Site::new(TWO).await;
    let name = site.submit(job("a,b", "0-9"), "").await.expect("a job");
    let all = ["a:n1", "a:n1", "b:n2", "b:n2"];
    site.until_running(&name, &all).await;
    site.crash();
    site.start().await;
    site.until_running(&name, &all).await;
}

#[tokio::test(start_paused = true)]
async fn gang_stays_in_one_partition() {
    let site = Site::new(TWO).await;
    let first = site.submit(job("a", ""), "").await.expect("a job");
    site.until_running(&first, &["a:n1"]).await;
    let gang = JobSpec {
        gang: true,
        ..job("a,b", "0-1")
    };
    let name = site.submit(gang, "").await.expect("a job");
    site.until_running(&name, &["b:n2", "b:n2"]).await;
}

#[tokio::test(start_paused = true)]
async fn waiting_job_follows_partition() {
    let mut site = Site::new("partitions.a = { nodes = 'absent' }").await;
    let name = site.submit(job("a", "0-3"), "").await.expect("a job");
    site.apply(TWO).await;
    site.until_running(&name, &["a:n1", "a:n1"]).await;
    site.crash();
    site.apply("partitions.a = {}").await;
    site.start().await;
    site.until_running(&name, &["a:n1", "a:n1", "a:n2", "a:n2"])
        .await;
}
