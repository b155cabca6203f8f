//! `mete bench history`: `sacct` for one user's week in a long history, compared with a short one.
//!
//! Every week has the same jobs, so only the length of the history differs. The rows are copies of
//! a real job's, and are written straight into the SQLite file, which the page cache then holds.

use std::path::Path;
use std::time::Instant;

use clap::{Args, value_parser};
use jiff::Timestamp;
use mete_agent::fake::simulated_node;
use mete_cli::error::{CliError, Outcome};
use mete_cli::output::figures::Figures;
use mete_model::task::FakeTask;
use mete_model::{Code, Span};
use mete_proto::batch::v1::{ArchivedJob, GetQueueStatusRequest};
use prost::Message as _;
use sqlx::sqlite::SqliteConnectOptions;
use sqlx::{ConnectOptions as _, Connection as _, QueryBuilder, Sqlite};

use super::batch::history_file;
use super::pairs::compare;
use super::policy::until;
use super::site::{Site, check_count, output};
use super::{milliseconds_since, note, scatter, usage};

const HOUR_MS: u64 = 3_600_000;
const WEEK_MS: u64 = 7 * 24 * HOUR_MS;
const MAX_WAIT_MS: u64 = 4 * HOUR_MS;
const MAX_RUN_MS: u64 = 44 * HOUR_MS;

/// Keeps the oldest job after 1970.
const MAX_WEEKS: u64 = 2_000;

const ROWS_PER_STATEMENT: usize = 500;

/// The user whose week is listed.
const USER: &str = "u0";

/// `bench history`.
#[derive(Clone, Copy, Debug, Args)]
pub struct History {
    /// Number of ended jobs
    #[arg(long, value_name = "N", default_value_t = 5_000_000)]
    pub records: u64,
    /// Number of ended jobs in the baseline
    #[arg(long, value_name = "N", default_value_t = 500_000)]
    pub baseline_records: u64,
    /// Number of jobs that all users submit in a week
    #[arg(long, value_name = "N", default_value_t = 50_000, value_parser = value_parser!(u64).range(1..=10_000_000))]
    pub per_week: u64,
    /// Number of users
    #[arg(long, value_name = "N", default_value_t = 50, value_parser = value_parser!(u64).range(1..))]
    pub users: u64,
    /// Number of pairs of runs
    #[arg(long, value_name = "N", default_value_t = 9, value_parser = value_parser!(u32).range(1..))]
    pub pairs: u32,
}

/// A history whose last week ends at `end_ms`.
#[derive(Clone, Copy)]
struct Timeline {
    size: History,
    end_ms: u64,
}

struct Job {
    user: String,
    submitted_ms: u64,
    started_ms: u64,
    ended_ms: u64,
}

/// Runs the benchmark.
///
/// # Errors
/// An argument is out of range, a component failed, or `sacct` printed the wrong number of jobs.
pub async fn run(size: History) -> Outcome<Figures> {
    let records = [size.records, size.baseline_records];
    let weeks = records.map(|it| it / size.per_week);
    if !weeks.iter().all(|it| (3..=MAX_WEEKS).contains(it)) {
        return Err(usage(format!(
            "--records and --baseline-records must be 3 to {MAX_WEEKS} times --per-week"
        )));
    }
    let now_ms = Timestamp::now().as_second().unsigned_abs() * 1_000;
    let end_ms = now_ms - MAX_WAIT_MS - MAX_RUN_MS;
    let timeline = Timeline { size, end_ms };
    let sites = [
        site_with(timeline, records[0]).await?,
        site_with(timeline, records[1]).await?,
    ];
    let rows = timeline.jobs_in_a_week();
    let measure = async |is_baseline| {
        let side = usize::from(is_baseline);
        let middle_ms = end_ms - weeks[side] / 2 * WEEK_MS;
        Ok([
            sacct(&sites[side], middle_ms, rows).await?,
            sacct(&sites[side], end_ms, rows).await?,
        ])
    };
    // Waits for both frameworks.
    for is_baseline in [false, true] {
        measure(is_baseline).await?;
    }
    let mut figures = Figures::default();
    figures.put("records", size.records);
    figures.put("baseline_records", size.baseline_records);
    figures.put("rows", rows);
    figures.put("pairs", size.pairs);
    let file = history_file(&sites[0].masters).metadata();
    figures.put("database_mib", file.map_or(0, |it| it.len() >> 20));
    let names = ["middle_week", "last_week"];
    compare(&mut figures, size.pairs, (names, "ms"), measure).await?;
    Ok(figures)
}

impl Timeline {
    /// The job that is followed by `later` others.
    fn job(self, later: u64) -> Job {
        let History {
            per_week, users, ..
        } = self.size;
        let (week, slot) = (later / per_week, later % per_week);
        let submitted_ms = self.end_ms - week * WEEK_MS - (slot + 1) * WEEK_MS / per_week;
        let started_ms = submitted_ms + scatter(("wait", slot)) % MAX_WAIT_MS;
        Job {
            user: format!("u{}", slot % users),
            submitted_ms,
            started_ms,
            ended_ms: started_ms + scatter(("run", slot)) % MAX_RUN_MS,
        }
    }

    /// The user's jobs that are submitted in a week, or last into it.
    fn jobs_in_a_week(self) -> usize {
        let jobs = (0..2 * self.size.per_week).map(|it| self.job(it));
        jobs.filter(|it| it.user == USER && it.ended_ms >= self.end_ms - WEEK_MS)
            .count()
    }
}

/// Runs one job, and adds copies of it to the history.
async fn site_with(timeline: Timeline, records: u64) -> Outcome<Site> {
    note(&format!("writing {records} records"));
    let task = FakeTask {
        run: Span(1),
        exit_code: 0,
    };
    let mut site = Site::start(1, simulated_node, task).await?;
    let mut sbatch = site.command("sbatch")?;
    sbatch.args([
        "--wait",
        "-c4",
        "--mem=8G",
        "--time=2-0",
        "--wrap=./simulate",
    ]);
    output(sbatch.env("USER", "first")).await?;
    let batch = site.masters.client().batch().await?;
    let is_archived = async || {
        let status = batch
            .clone()
            .get_queue_status(GetQueueStatusRequest {})
            .await?;
        Ok(status.get_ref().unarchived == 0)
    };
    until("the job did not reach the history database", is_archived).await?;
    site.stop().await?;
    let copied = copy_job(&history_file(&site.masters), timeline, records).await;
    let failed = |error| format!("cannot fill the history database: {error}");
    copied.map_err(|error| CliError::new(Code::Internal, failed(error)))?;
    site.resume().await?;
    Ok(site)
}

async fn copy_job(file: &Path, timeline: Timeline, records: u64) -> sqlx::Result<()> {
    let options = SqliteConnectOptions::new().filename(file);
    let mut database = options.disable_statement_logging().connect().await?;
    let fast =
        "PRAGMA journal_mode = OFF; PRAGMA synchronous = OFF; PRAGMA cache_size = -262144; BEGIN";
    sqlx::raw_sql(fast).execute(&mut database).await?;
    let template = sqlx::query_scalar("SELECT record FROM jobs WHERE number = 1");
    let template: Vec<u8> = template.fetch_one(&mut database).await?;
    let mut record =
        ArchivedJob::decode(&*template).map_err(|error| sqlx::Error::Decode(error.into()))?;
    let mut jobs = (2..).zip((0..records).rev()).peekable();
    while jobs.peek().is_some() {
        let mut insert = QueryBuilder::<Sqlite>::new(
            "INSERT INTO jobs SELECT queue, column1, name, full_name, column2, role, partition_name, \
             qos, state, exit_code, elements, column3, column4, column5, column6 \
             FROM (SELECT * FROM jobs WHERE number = 1 AND queue = (SELECT queue FROM queues)), (",
        );
        let rows = jobs.by_ref().take(ROWS_PER_STATEMENT);
        insert.push_values(rows, |mut row, (number, later): (u64, u64)| {
            let job = timeline.job(later);
            rewrite(&mut record, number, &job);
            row.push_bind(number.cast_signed()).push_bind(job.user);
            for time in [job.submitted_ms, job.started_ms, job.ended_ms] {
                row.push_bind(time.cast_signed());
            }
            row.push_bind(record.encode_to_vec());
        });
        insert.push(")").build().execute(&mut database).await?;
    }
    // The real job ended last, so `archived_until_ms` stays.
    let finish = "UPDATE queues SET longest_ms = (SELECT MAX(ended_ms - submitted_ms) FROM jobs); \
                  COMMIT; PRAGMA journal_mode = WAL";
    sqlx::raw_sql(finish).execute(&mut database).await?;
    database.close().await?;
    // Otherwise the kernel would write the file during the measurement.
    Ok(std::fs::File::open(file)?.sync_all()?)
}

fn rewrite(archived: &mut ArchivedJob, number: u64, job: &Job) {
    let record = archived.job.get_or_insert_default();
    record
        .spec
        .get_or_insert_default()
        .user
        .clone_from(&job.user);
    (record.number, record.submitted_ms) = (number, job.submitted_ms);
    (record.started_ms, record.ended_ms) = (job.started_ms, job.ended_ms);
    for element in archived.details.iter_mut().flat_map(|it| &mut it.elements) {
        (element.started_ms, element.ended_ms) = (job.started_ms, job.ended_ms);
    }
}

/// The time of `sacct` for the week before `end_ms`, in milliseconds.
async fn sacct(site: &Site, end_ms: u64, jobs: usize) -> Outcome<f64> {
    let mut sacct = site.command("sacct")?;
    sacct.env("TZ", "UTC0").args(["-n", "-u", USER]);
    // The period includes its last second.
    for (flag, ms) in [("-S", end_ms - WEEK_MS), ("-E", end_ms - 1_000)] {
        let time = Timestamp::from_millisecond(ms.cast_signed()).unwrap_or_default();
        sacct.args([flag, time.to_string().trim_end_matches('Z')]);
    }
    let begun = Instant::now();
    let text = output(&mut sacct).await?;
    let time = milliseconds_since(begun);
    // The ids of steps have a dot.
    let ids = text.lines().filter_map(|it| it.split_whitespace().next());
    check_count("sacct", ids.filter(|it| !it.contains('.')).count(), jobs)?;
    Ok(time)
}
