//! Tests submissions that are repeated with the same idempotency key.

use std::time::Duration;

use mete_proto::batch::v1::SubmitRequest;
use mete_sdk::Code;
use mete_testing::{Method, TestBroker};

use crate::loading::{job, start};

#[tokio::test(start_paused = true)]
async fn repeat_of_an_unstored_job_can_be_retried() {
    let broker = TestBroker::builder().role("batch");
    let broker = broker.node("n1", |it| it.cpus(1)).start().await;
    let (_framework, mut client) = start(&broker, "batch:7450").await;
    broker.advance(Duration::from_secs(2)).await;
    let request = SubmitRequest {
        spec: Some(job(10, 0, "")),
        key: "once".to_owned(),
        ..SubmitRequest::default()
    };
    let faults = broker.faults();
    faults.delay(Method::StoreWrite, Duration::from_secs(2));
    faults.refuse(Method::StoreWrite, Code::DiskFull, 100);
    let mut other = client.clone();
    let (first, repeat) = tokio::join!(client.submit(request.clone()), async {
        broker.advance(Duration::from_secs(1)).await;
        other.submit(request.clone()).await
    });
    first.expect_err("the disk is full");
    let refused = repeat.expect_err("the first was not stored");
    assert_eq!(refused.code(), tonic::Code::ResourceExhausted, "{refused}");
    assert!(refused.message().contains("this key"), "{refused}");
    broker.heal();
    client.submit(request).await.expect("a job");
}
