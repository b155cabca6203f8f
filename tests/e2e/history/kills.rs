//! No record is lost or doubled when the framework and the database are killed under load.

use std::time::Duration;

use mete_proto::batch::v1::{JobSpec, SubmitRequest};
use tonic::transport::Endpoint;

use super::cluster::{self, Batch, keeping, restart, sacct, wait_for_status};
use super::database::Database;
use crate::support::framework::runtime;
use crate::support::{Rng, free_port, until};

on_each_database!(lose_nothing);

const KILLS: u32 = 50;
const JOBS_PER_KILL: u32 = 4;

/// Slows each commit, so that many kills fall between the commit's start and its acknowledgement.
const SLOW_COMMITS: &str = "
    CREATE FUNCTION pause() RETURNS trigger LANGUAGE plpgsql
        AS 'BEGIN PERFORM pg_sleep(0.15); RETURN NULL; END';
    CREATE CONSTRAINT TRIGGER pause AFTER UPDATE ON queues INITIALLY DEFERRED
        FOR EACH ROW EXECUTE FUNCTION pause()";

/// An acknowledged job.
struct Job {
    id: String,
    elements: u32,
}

/// Repeats a submission with the same key until it is acknowledged.
fn submit(endpoint: &Endpoint, serial: u32) -> Job {
    let name = format!("j{serial}");
    let request = SubmitRequest {
        spec: Some(JobSpec {
            array: if serial % 4 == 1 { "0-2" } else { "" }.to_owned(),
            ..cluster::spec(&name)
        }),
        key: name,
        ..SubmitRequest::default()
    };
    let runtime = runtime();
    let response = until("a submission to be acknowledged", || {
        let submit = async {
            Batch::new(endpoint.connect_lazy())
                .submit(request.clone())
                .await
        };
        runtime.block_on(submit).map_err(|it| it.to_string())
    });
    let response = response.into_inner();
    Job {
        id: response.job,
        elements: response.elements,
    }
}

/// The lines that `sacct` must print for a job.
fn allocations(job: &Job) -> Vec<String> {
    let (name, number) = job.id.split_once('-').expect("NAME-NUMBER");
    let line = |index| match job.elements {
        1 => format!("{name}|{number}|COMPLETED"),
        _ => format!("{name}|{number}_{index}|COMPLETED"),
    };
    (0..job.elements).map(line).collect()
}

fn lose_nothing(mut database: Database) {
    let mut rng = Rng::from_env();
    let mut site = cluster::start(&keeping(3, &database));
    let listen = format!("--listen=127.0.0.1:{}", free_port());
    site.daemon("batch").args.push(listen);
    restart(&mut site);
    database.wait_for(&[]);
    let has_server = matches!(database, Database::Postgres(_));
    if has_server {
        database.sql(SLOW_COMMITS);
    }

    let (endpoint, mut jobs) = (cluster::endpoint(&site), Vec::new());
    for kill in 0..KILLS {
        // The earlier jobs end, are written and leave the store in about a second.
        std::thread::sleep(Duration::from_millis(rng.below(1_500)));
        std::thread::scope(|scope| {
            let serials = kill * JOBS_PER_KILL..(kill + 1) * JOBS_PER_KILL;
            let load = scope.spawn(|| serials.map(|it| submit(&endpoint, it)).collect::<Vec<_>>());
            std::thread::sleep(Duration::from_millis(rng.below(40)));
            let (framework, server) = match rng.below(4) {
                0 if has_server => (false, true),
                1 if has_server => (true, true),
                _ => (true, false),
            };
            if framework {
                site.daemon("batch").alive().expect("its log");
                site.kill("batch");
            }
            if server {
                database.server().kill();
                database.server().start();
            }
            if framework {
                restart(&mut site);
            }
            jobs.extend(load.join().expect("no panic"));
        });
    }

    wait_for_status(&site, "all jobs to be written", |it| {
        it.jobs == 0 && it.unarchived == 0
    });
    let rows = jobs.iter().map(|it| format!("{}|{}", it.id, it.elements));
    let table = database.sql("SELECT name || '-' || number, elements FROM jobs ORDER BY number");
    assert_eq!(table, rows.collect::<Vec<_>>().join("\n"));
    let lines: Vec<String> = jobs.iter().flat_map(allocations).collect();
    let report = sacct(&site, "jobname,jobid,state");
    assert_eq!(report.done(), lines.join("\n"));
    assert_eq!(report.stderr, "");
    until("the jobs to leave the store", || {
        let stored = cluster::stored(&site).len();
        (stored == 3).then_some(()).ok_or(stored.to_string())
    });
}
