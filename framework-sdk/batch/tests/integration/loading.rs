//! Tests what the framework answers while it loads its queue from a slow store.

use std::time::Duration;

use mete_batch::Config;
use mete_proto::batch::v1::batch_service_client::BatchServiceClient;
use mete_proto::batch::v1::{
    Conditions, EstimateStartsRequest, GetRequest, GetResponse, JobSpec, JobState, ListRequest,
    PartitionsRequest, QueriedJob, QueryRequest, SubmitRequest,
};
use mete_proto::types::v1::{FakeTask, Shape};
use mete_testing::{Method, Running, TestBroker, broker, virtual_clock};
use tokio::task::JoinSet;
use tokio::time::Instant;
use tonic::transport::Channel;
use tonic::{Code, Status};

type Client = BatchServiceClient<Channel>;

/// A preview needs one list for each job, and loading needs seven.
const LIST_DELAY: Duration = Duration::from_millis(1_500);

const HOUR_MS: u64 = 3_600_000;

pub(crate) async fn start(broker: &TestBroker, address: &str) -> (Running, Client) {
    let mut config = Config::new(vec![broker::ADDRESS.to_owned()], Vec::new());
    (config.session.dial, config.clock) = (broker.dial(), virtual_clock);
    config.limits.depth = 2;
    let (session, running) = mete_batch::open(config, broker.listen(address)).expect("a session");
    let running = Running::of(session, running);
    let channel = broker.dial().dial(address).await.expect("a listener");
    (running, BatchServiceClient::new(channel))
}

pub(crate) fn job(run_ms: u64, exit_code: i32, dependency: &str) -> JobSpec {
    JobSpec {
        name: "job".to_owned(),
        user: "u1".to_owned(),
        command: vec!["work".to_owned()],
        environment: [("LARGE".to_owned(), "x".repeat(10_000))].into(),
        shape: Some(Shape {
            cpu_milli: 1000,
            ..Shape::default()
        }),
        fake: Some(FakeTask { run_ms, exit_code }),
        conditions: Some(Conditions {
            dependency: dependency.to_owned(),
            keep_unmet: true,
            ..Conditions::default()
        }),
        ..JobSpec::default()
    }
}

fn submission(spec: JobSpec) -> SubmitRequest {
    SubmitRequest {
        spec: Some(spec),
        ..SubmitRequest::default()
    }
}

async fn describe(
    mut client: Client,
    number: u64,
) -> Result<(Vec<QueriedJob>, GetResponse), Status> {
    let query = QueryRequest {
        ids: vec![number],
        ..QueryRequest::default()
    };
    let get = GetRequest {
        job: format!("job-{number}"),
        ..GetRequest::default()
    };
    let mut other = client.clone();
    let (page, job) = tokio::try_join!(client.query(query), other.get(get))?;
    Ok((page.into_inner().jobs, job.into_inner()))
}

/// Submits jobs on a node with one CPU, and restarts the framework with a slow store.
async fn restarted(jobs: Vec<JobSpec>) -> (TestBroker, Running, Client) {
    let broker = TestBroker::builder().role("batch");
    let broker = broker.node("n1", |it| it.cpus(1)).start().await;
    let (first, mut client) = start(&broker, "first:7450").await;
    for spec in jobs {
        client.submit(submission(spec)).await.expect("a job");
        broker.advance(Duration::from_secs(2)).await;
    }
    first.crash();
    broker.faults().delay(Method::StoreList, LIST_DELAY);
    let (second, client) = start(&broker, "second:7450").await;
    (broker, second, client)
}

#[tokio::test(start_paused = true)]
async fn preview_equals_loaded_job() {
    let mut held = job(HOUR_MS, 0, "");
    held.conditions.get_or_insert_default().held = true;
    let jobs = vec![
        job(10, 3, ""),
        job(HOUR_MS, 0, ""),
        job(HOUR_MS, 0, ""),
        job(HOUR_MS, 0, ""),
        job(HOUR_MS, 0, ""),
        job(HOUR_MS, 0, "afterok:1"),
        job(HOUR_MS, 0, "afterany:2"),
        held,
    ];
    let (broker, _framework, mut client) = restarted(jobs).await;
    let names = client.partitions(PartitionsRequest {}).await;
    names.expect("squeue asks for them first");
    let calls = (1..=8).map(|number| {
        let client = client.clone();
        async move { (number, describe(client, number).await.expect("a preview")) }
    });
    let mut previews = JoinSet::from_iter(calls).join_all().await;
    previews.sort_by_key(|it| it.0);
    let refused = client.submit(submission(job(10, 0, ""))).await;
    let refused = refused.expect_err("the queue is not loaded yet");
    assert_eq!(refused.code(), Code::ResourceExhausted, "{refused}");
    assert!(refused.message().contains("still loading"), "{refused}");

    let rows = previews.iter().flat_map(|it| &it.1.0[0].row);
    let states: Vec<_> = rows.map(|it| (it.state(), it.waits.as_str())).collect();
    let pending = |why| (JobState::Pending, why);
    let expected = [
        (JobState::Failed, ""),
        (JobState::Running, ""),
        pending(""),
        pending(""),
        pending("ORDER"),
        pending("DEPENDENCY"),
        pending("DEPENDENCY"),
        pending("HELD"),
    ];
    assert_eq!(states, expected);
    broker.heal();
    client.list(ListRequest::default()).await.expect("a list");
    for (number, preview) in previews {
        let loaded = describe(client.clone(), number).await.expect("the job");
        assert_eq!(preview, loaded, "job {number}");
    }
}

#[tokio::test(start_paused = true)]
async fn other_calls_wait_for_a_slow_load() {
    let jobs = vec![job(HOUR_MS, 0, ""), job(HOUR_MS, 0, "singleton")];
    let (_broker, _framework, mut client) = restarted(jobs).await;
    let estimates = client.estimate_starts(EstimateStartsRequest::default());
    assert!(estimates.await.expect("an answer").into_inner().partial);
    let began = Instant::now();
    let (singleton, unknown, list) = tokio::join!(
        describe(client.clone(), 2),
        describe(client.clone(), 3),
        client.list(ListRequest::default()),
    );
    assert!(began.elapsed() > 4 * LIST_DELAY);
    let row = singleton.expect("the job").1.row.expect("its row");
    assert_eq!(row.waits, "DEPENDENCY");
    assert_eq!(unknown.expect_err("no such job").code(), Code::NotFound);
    assert_eq!(list.expect("a list").into_inner().jobs.len(), 2);
}
