//! Kills the master with SIGKILL at random moments under load and checks that no acknowledged
//! change is lost.
//!
//! Jobs are submitted and records written continuously, and each one that was acknowledged must be
//! intact after the restart. There are 20 kills, or 100 with `METE_LONG=1`.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use crate::support::framework::runtime;
use crate::support::{Rng, Site};
use mete_proto::batch::v1::batch_service_client::BatchServiceClient;
use mete_proto::batch::v1::{JobSpec, SubmitRequest};
use mete_proto::types::v1::Shape;
use mete_sdk::store::{Store, Write};
use mete_sdk::{Session, SessionConfig};
use parking_lot::Mutex;

/// The acknowledged writes.
#[derive(Debug, Default)]
struct Acknowledged {
    jobs: Mutex<BTreeSet<String>>,
    records: Mutex<BTreeSet<(String, String)>>,
    /// A refusal that no restart explains.
    refused: Mutex<Option<tonic::Status>>,
    stopped: AtomicBool,
}

impl Acknowledged {
    fn is_running(&self) -> bool {
        !self.stopped.load(Ordering::Relaxed)
    }

    fn check_refusals(&self) {
        let refused = self.refused.lock().clone();
        assert!(refused.is_none(), "a good job was refused: {refused:?}");
    }

    fn counts(&self) -> (usize, usize) {
        let jobs = self.jobs.lock().len();
        (jobs, self.records.lock().len())
    }
}

fn rounds() -> u32 {
    let is_long = mete_test_support::is_long();
    if is_long { 100 } else { 20 }
}

/// Submits jobs until stopped. A failed submission counts as unacknowledged.
async fn submit(address: String, name: String, acknowledged: Arc<Acknowledged>) {
    let endpoint = tonic::transport::Endpoint::from_shared(format!("http://{address}"));
    let channel = endpoint.expect("an address").connect_lazy();
    let mut batch = BatchServiceClient::new(channel);
    let mut number = 0_u64;
    while acknowledged.is_running() {
        number += 1;
        let spec = JobSpec {
            name: name.clone(),
            command: vec!["true".to_owned()],
            shape: Some(Shape {
                cpu_milli: 100,
                ..Shape::default()
            }),
            user: "tester".to_owned(),
            ..JobSpec::default()
        };
        let request = SubmitRequest {
            spec: Some(spec),
            key: format!("{name}-{number}"),
            dry_run: false,
            ..SubmitRequest::default()
        };
        match tokio::time::timeout(Duration::from_secs(5), batch.submit(request)).await {
            Ok(Ok(answer)) => {
                let job = answer.into_inner().job;
                assert!(job.starts_with(&name), "{job} for {name}");
                let fresh = acknowledged.jobs.lock().insert(job.clone());
                assert!(fresh, "{job} was given to two submits");
            }
            Ok(Err(status)) if status.code() == tonic::Code::InvalidArgument => {
                acknowledged.refused.lock().replace(status);
            }
            Ok(Err(_)) | Err(_) => tokio::time::sleep(Duration::from_millis(20)).await,
        }
    }
}

/// Writes records until stopped.
async fn write(store: Store, name: String, acknowledged: Arc<Acknowledged>) {
    let mut number = 0_u64;
    while acknowledged.is_running() {
        number += 1;
        let (key, value) = (
            format!("{name}/{number}"),
            format!("value {number} of {name}"),
        );
        let write = Write::new().put(key.as_bytes(), value.as_bytes());
        if let Ok(Ok(revision)) =
            tokio::time::timeout(Duration::from_secs(20), store.write(write)).await
        {
            assert!(revision > 0, "a stored record has a revision");
            acknowledged.records.lock().insert((key, value));
        }
    }
}

async fn check_records(store: &Store, acknowledged: &Acknowledged) {
    // Copy first: records that are acknowledged later may be missing from the list.
    let expected = acknowledged.records.lock().clone();
    let records = store
        .list(b"".as_slice())
        .await
        .expect("the store can be read");
    let text = |bytes: Vec<u8>| String::from_utf8(bytes).expect("as it was written");
    let stored: BTreeSet<(String, String)> = records
        .into_iter()
        .map(|record| (text(record.key), text(record.value)))
        .collect();
    let lost: Vec<_> = expected.difference(&stored).collect();
    assert!(
        lost.is_empty(),
        "{} acknowledged records are lost: {lost:?}",
        lost.len()
    );
}

/// Restarts the batch framework, so that its job list comes from the broker's store.
fn check_jobs(site: &mut Site, acknowledged: &Acknowledged) {
    site.restart("batch");
    site.wait_for_batch();
    // Copy first: jobs that are acknowledged later may be missing from the list.
    let expected = acknowledged.jobs.lock().clone();
    let list = site.json(&["batch", "list", "-A"]);
    let stored: BTreeSet<&str> = list.texts("job").into_iter().collect();
    let lost: Vec<_> = expected
        .iter()
        .filter(|job| !stored.contains(job.as_str()))
        .collect();
    assert!(
        lost.is_empty(),
        "{} acknowledged jobs are lost: {lost:?}",
        lost.len()
    );
    assert_eq!(stored.len(), list.items().len(), "no job is there twice");
}

#[test]
fn acknowledged_writes_survive_master_crashes() {
    let mut rng = Rng::from_env();
    let mut site = Site::with_master();
    // A fixed address, so that clients find it after a restart.
    let serving = format!("127.0.0.1:{}", crate::support::free_port());
    site.spawn(
        "batch",
        &["batch", "start", "--role", "batch", "--listen", &serving],
    );
    site.wait_for_batch();
    let acknowledged = Arc::new(Acknowledged::default());
    let runtime = runtime();
    let (session, mut events) = {
        let _inside = runtime.enter();
        let config = SessionConfig::new(vec![site.address().to_owned()], "keeper", "dev");
        Session::open(config).expect("a good configuration")
    };
    runtime.spawn(async move { while events.next().await.is_some() {} });
    let store = session.store();
    for number in 0..2 {
        let name = format!("job{number}");
        runtime.spawn(submit(serving.clone(), name, Arc::clone(&acknowledged)));
        let name = format!("record{number}");
        runtime.spawn(write(store.clone(), name, Arc::clone(&acknowledged)));
    }

    let mut before = (0, 0);
    for round in 1..=rounds() {
        // Make sure that some writes succeed between two kills.
        crate::support::until("something to be acknowledged", || {
            acknowledged.check_refusals();
            let now = acknowledged.counts();
            crate::support::holds(now.0 > before.0 && now.1 > before.1, || {
                format!("{before:?} {now:?}")
            })
        });
        std::thread::sleep(Duration::from_micros(rng.below(300_000)));
        site.kill("master");
        before = acknowledged.counts();
        site.restart("master");
        site.wait_for_master();
        runtime.block_on(check_records(&store, &acknowledged));
        if round % 10 == 0 {
            check_jobs(&mut site, &acknowledged);
        }
    }
    acknowledged.stopped.store(true, Ordering::Relaxed);
    runtime.block_on(check_records(&store, &acknowledged));
    check_jobs(&mut site, &acknowledged);
    let (jobs, records) = acknowledged.counts();
    eprintln!(
        "{} kills, {jobs} jobs and {records} records acknowledged, none lost",
        rounds()
    );
}
