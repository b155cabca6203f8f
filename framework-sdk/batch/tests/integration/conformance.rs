//! Runs the batch framework through the conformance fault scripts that need no `Runner`, and checks
//! the answers that its users get.

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use mete_batch::Config;
use mete_proto::batch::v1::batch_service_client::BatchServiceClient;
use mete_proto::batch::v1::{Conditions, JobSpec, ListRequest, SubmitRequest};
use mete_proto::dial::SharedDial;
use mete_proto::types::v1::Shape;
use mete_sdk::TaskPhase;
use mete_sdk::model::Span;
use mete_testing::conformance::{NAME, Script, conform_process_to};
use mete_testing::{
    Expect, NodeBuilder, Running, Tasks, TestBroker, broker, conformance_of, virtual_clock,
};
use tonic::Status;
use tonic::transport::Channel;
use tonic_types::StatusExt;

/// Counts the framework's processes. Each has its own address, and clients use the latest.
#[derive(Clone, Debug, Default)]
struct Site(Arc<AtomicU32>);

impl Site {
    /// The address of the latest process.
    fn address(&self) -> String {
        format!("batch-{}:7450", self.0.load(Ordering::SeqCst))
    }

    /// One process of the batch framework.
    fn start(&self, broker: &TestBroker) -> Running {
        self.0.fetch_add(1, Ordering::SeqCst);
        start_at(broker, &self.address())
    }

    async fn user(&self, dial: &SharedDial) -> Result<BatchServiceClient<Channel>, Status> {
        let dialed = dial.dial(&self.address()).await;
        let channel = dialed.map_err(|error| Status::unavailable(error.to_string()))?;
        Ok(BatchServiceClient::new(channel))
    }

    /// Retries a submission with the same key until it is accepted.
    async fn submit(&self, dial: &SharedDial, key: &str) -> String {
        loop {
            if let Ok(mut user) = self.user(dial).await
                && let Ok(answer) = user.submit(submission(key)).await
            {
                return answer.into_inner().job;
            }
            tokio::time::sleep(Duration::from_millis(200)).await;
        }
    }

    /// Starts a process and submits a job in the background.
    fn start_with_user(&self, broker: &TestBroker, key: &str) -> Running {
        let running = self.start(broker);
        let (site, dial, key) = (self.clone(), broker.dial(), key.to_owned());
        tokio::spawn(async move { site.submit(&dial, &key).await });
        running
    }

    async fn code_of(&self, dial: &SharedDial, key: &str) -> Result<String, (String, String)> {
        let mut user = self.user(dial).await.expect("it listens");
        match user.submit(submission(key)).await {
            Ok(answer) => Ok(answer.into_inner().job),
            Err(status) => {
                let code = status.get_details_error_info().map(|info| info.reason);
                Err((code.unwrap_or_default(), status.message().to_owned()))
            }
        }
    }

    async fn jobs(&self, dial: &SharedDial) -> Vec<String> {
        let mut user = self.user(dial).await.expect("it listens");
        let list = user.list(ListRequest::default()).await.expect("a list");
        let rows = list.into_inner().jobs.into_iter();
        rows.map(|row| row.job).collect()
    }
}

fn start_at(broker: &TestBroker, address: &str) -> Running {
    let mut config = Config::new(vec![broker::ADDRESS.to_owned()], vec!["dev".to_owned()]);
    NAME.clone_into(&mut config.session.name);
    config.session.dial = broker.dial();
    config.clock = virtual_clock;
    let (session, running) = mete_batch::open(config, broker.listen(address)).expect("good");
    Running::of(session, running)
}

async fn one_node() -> TestBroker {
    let builder = TestBroker::builder().nodes("n", 1, |node| node);
    builder.start().await
}

/// Waits until one of the broker's task counts has this value.
async fn until_count(broker: &TestBroker, what: &str, count: fn(&Tasks) -> usize, wanted: usize) {
    let is_reached = || count(&broker.tasks()) == wanted;
    broker.until(what, is_reached).await;
}

fn submission(key: &str) -> SubmitRequest {
    SubmitRequest {
        spec: Some(JobSpec {
            name: "job".to_owned(),
            role: "dev".to_owned(),
            command: vec!["true".to_owned()],
            array: "0-2".to_owned(),
            shape: Some(Shape {
                cpu_milli: 1_000,
                ..Shape::default()
            }),
            ..JobSpec::default()
        }),
        key: key.to_owned(),
        ..SubmitRequest::default()
    }
}

#[tokio::test(start_paused = true)]
async fn batch_survives_every_fault_script() {
    let site = Site::default();
    let start = |broker: &TestBroker| site.start_with_user(broker, "the only job");
    conformance_of(start, Expect::until_finished(3)).await;
}

#[tokio::test(start_paused = true)]
async fn duplicate_job_is_detected() {
    let site = Site::default();
    let start = |broker: &TestBroker| site.start_with_user(broker, &site.address());
    let expect = Expect::until_finished(3);
    let why = conform_process_to(Script::ProcessDiesRunning, start, expect)
        .await
        .expect_err("six elements ran");
    assert!(why.contains("6 tasks were launched, expected 3"), "{why}");
}

#[tokio::test(start_paused = true)]
async fn full_disk_rejects_submit_cleanly() {
    let broker = one_node().await;
    let site = Site::default();
    let running = site.start(&broker);
    let dial = broker.dial();
    let first = site.submit(&dial, "first").await;
    broker.fill_disk();

    let began = tokio::time::Instant::now();
    // Two concurrent submissions with one key are both rejected.
    let (one, other) = tokio::join!(site.code_of(&dial, "second"), site.code_of(&dial, "second"));
    let (code, detail) = one.expect_err("refused");
    assert_eq!(code, "DISK_FULL", "{detail}");
    assert_eq!(other.expect_err("refused").0, "DISK_FULL");
    // An accepted job stays, even while its updates cannot be stored.
    let again = site.code_of(&dial, "first").await;
    assert_eq!(again.as_ref(), Ok(&first));
    assert!(detail.contains("free space there"), "{detail}");
    assert!(
        began.elapsed() < Duration::from_secs(20),
        "{:?}",
        began.elapsed()
    );
    assert_eq!(site.jobs(&dial).await, std::slice::from_ref(&first));

    // Another process does not find it either, and the same key is a new job.
    broker.empty_disk();
    running.crash();
    let _running = site.start(&broker);
    let second = site.submit(&dial, "second").await;
    assert_eq!(site.jobs(&dial).await, [second, first]);
    until_count(&broker, "both to finish", Tasks::finished, 6).await;
    assert_eq!(broker.tasks().launched(), 6);
}

#[tokio::test(start_paused = true)]
async fn unanswered_submit_is_idempotent() {
    let broker = one_node().await;
    let site = Site::default();
    let _running = site.start(&broker);
    let dial = broker.dial();
    site.submit(&dial, "first").await;
    let faults = broker.faults();
    faults.lose_replies(mete_testing::Method::StoreWrite, u32::MAX);

    let began = tokio::time::Instant::now();
    let (code, detail) = site.code_of(&dial, "second").await.expect_err("no answer");
    assert_eq!(code, "UNKNOWN", "{detail}");
    assert!(
        began.elapsed() < Duration::from_secs(15),
        "{:?}",
        began.elapsed()
    );

    faults.heal();
    let second = site.submit(&dial, "second").await;
    let third = site.submit(&dial, "second").await;
    assert_eq!(second, third);
    assert_eq!(site.jobs(&dial).await.len(), 2);
    until_count(&broker, "both to finish", Tasks::finished, 6).await;
    assert_eq!(broker.tasks().launched(), 6);
}

/// Two nodes that fit two elements each. Tasks run for a minute, and take ten seconds to start on
/// the second node.
async fn two_nodes() -> TestBroker {
    let node = |node: NodeBuilder| node.cpus(2).tasks_run(Duration::from_secs(60), 0);
    TestBroker::builder()
        .node("n1", node)
        .node("n2", |slow| node(slow).start_delay(Duration::from_secs(10)))
        .start()
        .await
}

async fn submit_gang(site: &Site, dial: &SharedDial, min: u32) {
    let mut request = submission("gang");
    if let Some(spec) = &mut request.spec {
        "0-3".clone_into(&mut spec.array);
        spec.gang = true;
        spec.gang_min = min;
    }
    let mut user = site.user(dial).await.expect("it listens");
    user.submit(request).await.expect("it is taken");
}

#[tokio::test(start_paused = true)]
async fn gang_waits_for_slowest_node() {
    let broker = two_nodes().await;
    let site = Site::default();
    let running = site.start(&broker);
    submit_gang(&site, &broker.dial(), 0).await;
    until_count(&broker, "all to be launched", Tasks::launched, 4).await;
    broker.advance(Duration::from_secs(5)).await;
    assert_eq!(broker.tasks().running(), 0);
    // The gang starts even while the framework is down.
    running.crash();
    broker.advance(Duration::from_secs(10)).await;
    let _running = site.start(&broker);
    until_count(&broker, "all to run", Tasks::running, 4).await;
    broker.advance(Duration::from_secs(60)).await;
    until_count(&broker, "all to finish", Tasks::finished, 4).await;
    assert_eq!(broker.tasks().launched(), 4);
}

#[tokio::test(start_paused = true)]
async fn elastic_gang_survives_node_loss() {
    let broker = two_nodes().await;
    let site = Site::default();
    let _running = site.start(&broker);
    submit_gang(&site, &broker.dial(), 2).await;
    until_count(&broker, "all to run", Tasks::running, 4).await;
    broker.lose_node("n2").await;
    broker.return_node("n2").await;
    broker
        .until("the lost ones to run again", || {
            broker.tasks().launched() == 6 && broker.tasks().running() == 4
        })
        .await;
    assert_eq!(broker.tasks().in_phase(TaskPhase::Killed), 0);
}

#[tokio::test(start_paused = true)]
async fn gang_restarts_after_node_timeout() {
    let node = |node: NodeBuilder| node.cpus(2).tasks_run(Duration::from_secs(900), 0);
    let broker = TestBroker::builder()
        .node("n1", node)
        .node("n2", node)
        .start()
        .await;
    let site = Site::default();
    let _running = site.start(&broker);
    submit_gang(&site, &broker.dial(), 0).await;
    until_count(&broker, "all to run", Tasks::running, 4).await;
    let slow = node(NodeBuilder::default()).start_delay(Duration::from_secs(10));
    broker.add_node("n3", slow).await;
    broker.lose_node("n2").await;
    broker.advance(Duration::from_secs(295)).await;
    assert_eq!(broker.tasks().running(), 4, "it may come back");
    until_count(&broker, "all to be launched again", Tasks::launched, 8).await;
    broker.advance(Duration::from_secs(5)).await;
    // The two tasks on the lost node still count as running.
    assert_eq!(
        broker.tasks().running(),
        2,
        "none begins before all are ready"
    );
    until_count(&broker, "all to run again", Tasks::running, 6).await;
}

#[tokio::test(start_paused = true)]
async fn begin_follows_cluster_time() {
    let (broker, site) = (one_node().await, Site::default());
    let mut config = Config::new(vec![broker::ADDRESS.to_owned()], vec!["dev".to_owned()]);
    config.session.dial = broker.dial();
    config.clock = || virtual_clock().after(Span::days(1));
    let address = site.address();
    let (session, running) = mete_batch::open(config, broker.listen(&address)).expect("good");
    let _batch = Running::of(session.clone(), running);
    broker.advance(Duration::from_secs(5)).await;

    let now = session.cluster_time().expect("it has subscribed");
    let mut request = submission("later");
    request.spec.as_mut().expect("a spec").conditions = Some(Conditions {
        begin_ms: now.after(Span::seconds(30)).0,
        deadline_ms: now.after(Span::minutes(30)).0,
        ..Conditions::default()
    });
    let mut user = site.user(&broker.dial()).await.expect("it listens");
    user.submit(request).await.expect("it is accepted");
    for has_started in [false, true] {
        broker.advance(Duration::from_secs(20)).await;
        let list = user.list(ListRequest::default()).await.expect("a list");
        assert_eq!(list.into_inner().jobs[0].started_ms > 0, has_started);
    }
}
