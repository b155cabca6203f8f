//! Tests how long jobs wait for a node that does not answer at all.

use std::time::Duration;

use mete_proto::batch::v1::{GetRequest, JobSpec, SubmitRequest};
use mete_testing::TestBroker;

use crate::loading::{job, start};

#[tokio::test(start_paused = true)]
async fn only_gang_gives_up_silent_node() {
    let broker = TestBroker::builder().role("batch");
    let broker = broker.node("n1", |it| it.cpus(3)).start().await;
    let (_framework, mut client) = start(&broker, "batch:7450").await;
    let single = JobSpec {
        time_limit_ms: 60_000,
        ..job(3_600_000, 0, "")
    };
    let gang = JobSpec {
        gang: true,
        array: "0-1".to_owned(),
        ..job(3_600_000, 0, "")
    };
    for spec in [single, gang] {
        let request = SubmitRequest {
            spec: Some(spec),
            ..SubmitRequest::default()
        };
        client.submit(request).await.expect("a job");
    }
    broker.advance(Duration::from_secs(10)).await;
    broker.lose_node("n1").await;

    for (seconds, expected) in [(300, [1, 2]), (30, [1, 0]), (600, [1, 0])] {
        broker.advance(Duration::from_secs(seconds)).await;
        for (job, running) in ["job-1", "job-2"].into_iter().zip(expected) {
            let request = GetRequest {
                job: job.to_owned(),
                ..GetRequest::default()
            };
            let row = client.get(request).await.expect("the job").into_inner().row;
            assert_eq!(
                row.expect("a row").running,
                running,
                "{job} after {seconds} s more"
            );
        }
    }
    let master = broker.master().await.expect("a master");
    let state = master.state();
    let killed = state.all_runs().filter(|it| it.kill.is_some());
    assert_eq!(Vec::from_iter(killed.map(|it| it.kill_grace().0)), [0, 0]);
}
