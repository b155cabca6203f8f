//! Equal environments are stored once, one user cannot fill the queue, and a full one is reported.

use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use mete_proto::batch::v1::JobSpec;
use tonic::Response;

use super::cluster::{self, Batch, call, cli_as, held, read, restart, run, wait_for_large_store};
use crate::support::{Rng, Site};

const DEFAULTS: &[&str] = &[];

fn random_text(rng: &mut Rng, bytes: usize) -> String {
    let words = (0..bytes / 16).map(|_| format!("{:016x}", rng.next_u64()));
    words.collect()
}

/// The masters' own figure.
fn store_bytes(site: &Site) -> u64 {
    let frameworks = site.json(&["framework", "list"]);
    frameworks.one()["store_bytes"].as_u64().expect("a number")
}

#[test]
fn environment_is_stored_once() {
    let (mut site, mut rng) = (cluster::start(DEFAULTS), Rng::from_env());
    wait_for_large_store(&site);
    run(&site, &["old"]);
    let large = random_text(&mut rng, 60_000);
    let script = format!(
        "#!/bin/sh\necho \"$OWN $LARGE\" > \"env$OWN\"; /bin/cat \"$0\" > script\n# {}\n",
        random_text(&mut rng, 4_000)
    );
    // Every hundredth job has a variable of its own.
    let request = |serial: u32| {
        let own = serial
            .is_multiple_of(100)
            .then(|| ("OWN".to_owned(), serial.to_string()));
        held(JobSpec {
            environment: own
                .into_iter()
                .chain([("LARGE".to_owned(), large.clone())])
                .collect(),
            script: script.clone().into(),
            command: vec!["job.sh".to_owned()],
            working_directory: site.arg("work"),
            ..cluster::spec("held")
        })
    };
    let submit_all = async |batch: Batch| {
        let submit = |serial| {
            let (mut batch, request) = (batch.clone(), request(serial));
            async move { batch.submit(request).await.map(|it| it.into_inner().job) }
        };
        let jobs = stream::iter(0..2_000).map(submit).buffered(16);
        jobs.try_collect::<Vec<_>>().await.map(Response::new)
    };
    let jobs = call(&site, submit_all).expect("all are accepted");
    let bytes = store_bytes(&site);
    assert!(bytes < 2 << 20, "{bytes} bytes");

    site.restart("master");
    site.wait_for_master();
    restart(&mut site);
    assert_eq!(cluster::status(&site).jobs, 2_000);
    for (serial, own) in [(1_999, ""), (1_900, "1900")] {
        site.mete(&["batch", "release", &jobs[serial]]).done();
        site.mete(&["batch", "wait", &jobs[serial]]).done();
        assert!(read(&site, &format!("env{own}")) == format!("{own} {large}\n"));
        assert_eq!(read(&site, "script"), script);
    }
    site.cli("submit --wait -d afterok:old-1 -- true").done();
}

#[test]
fn jobs_per_user() {
    let site = cluster::start(&["METE_QUEUE__MAX_JOBS=10"]);
    run(&site, &["old"]);
    let hold = |user| cli_as(&site, user, "submit --hold --timeout 3s -- true");
    let fill =
        |user| (0..5).for_each(|_| drop(cli_as(&site, user, "submit --hold -- true").done()));
    fill("first");
    hold("first")
        .stderr_has("error[POLICY]")
        .stderr_has("queue.max_jobs_per_user");
    run(&site, &["accepted"]);
    site.cli("status --check").done();

    fill("second");
    hold("third")
        .stderr_has("retrying for")
        .stderr_has("error[BUSY]")
        .stderr_has("the queue is full");
    site.cli("batch cancel --yes true-2").done();
    let status = site.cli("status --check");
    assert!(
        status.code != 0 && status.stdout.contains("full"),
        "{status}"
    );
    let old = site.cli("slurm sacct -nPX -j 1 -o jobname,state");
    assert_eq!(old.done(), "old|COMPLETED");

    site.cli("batch cancel --yes --user second").done();
    site.until_done(&["status", "--check"]);
    cli_as(&site, "third", "submit --wait -- true").done();
}

#[test]
fn bytes_per_user() {
    let (site, mut rng) = (cluster::start(DEFAULTS), Rng::from_env());
    wait_for_large_store(&site);
    run(&site, &["old"]);
    let mut request = |user: &str| {
        let environment = ["A", "B"].map(|it| (it.to_owned(), random_text(&mut rng, 100_000)));
        held(JobSpec {
            user: user.to_owned(),
            environment: environment.into(),
            ..cluster::spec("held")
        })
    };
    // Together they would exceed the whole store.
    let fill = async |mut batch: Batch| {
        for _ in 0..3_000 {
            batch.submit(request("first")).await?;
        }
        Ok(Response::new(()))
    };
    let refusal = call(&site, fill).expect_err("a refusal");
    assert!(
        refusal.message().contains("your unfinished jobs"),
        "{refusal}"
    );
    assert!(store_bytes(&site) < cluster::status(&site).max_store_bytes / 2);

    let second = async |mut batch: Batch| batch.submit(request("second")).await;
    call(&site, second).expect("another user's job is accepted");
    for user in ["first", "second"] {
        site.cli(&format!("batch cancel --yes --user {user}"))
            .done();
    }
    cli_as(&site, "first", "submit --wait -d afterok:old-1 -- true").done();
}
