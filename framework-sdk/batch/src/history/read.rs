//! Reads jobs from the history database.
//!
//! Numbers are written into the statements, and users' text is always a parameter. `COLUMN + 0`
//! keeps both databases from choosing an index on that column.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::ops::RangeInclusive;
use std::time::Duration;

use mete_proto::batch::v1::{EndedRecord, JobState};
use prost::Message as _;
use tokio::sync::SemaphorePermit;

use super::connection::{Connection, Row, Value};
use super::{Error, History, integer, schema, text, within};
use crate::history::archived;
use crate::job::Job;

/// One read ends after this many rows or bytes.
const MAX_ROWS: usize = 2_000;
const MAX_BYTES: usize = 4 << 20;

/// One read tests no more rows than this for a name or a state, which have no index.
const MAX_SCANNED_ROWS: usize = 50_000;

/// Ids that one statement looks up.
const MAX_IDS: usize = 500;

/// Longer lists of names are left to the caller, who checks every job again.
const MAX_PARAMETERS: usize = 200;

/// Selects jobs. An empty or zero field matches all.
#[derive(Debug, Default)]
pub(crate) struct Filter<'a> {
    pub users: &'a [String],
    pub names: &'a [String],
    pub states: &'a [JobState],
    pub ended_after_ms: u64,
    pub submitted_before_ms: u64,
}

/// The jobs of one read, with the details that their own rows hold.
#[derive(Debug, Default)]
pub(crate) struct Found {
    pub jobs: BTreeMap<u64, Box<Job>>,
    /// The last number that the read covered, if it stopped early.
    pub stopped_at: Option<u64>,
}

/// A connection for the statements of one request.
pub(crate) struct Reader<'a> {
    connection: Connection,
    queue: i64,
    _permit: Option<SemaphorePermit<'a>>,
}

pub(super) fn state_name(state: JobState) -> String {
    state
        .as_str_name()
        .trim_start_matches("JOB_STATE_")
        .to_owned()
}

/// The conditions of a `WHERE` clause, and their parameters.
struct Conditions {
    sql: String,
    parameters: Vec<Value>,
}

impl Conditions {
    fn new(queue: i64) -> Self {
        Self {
            sql: format!("queue = {queue}"),
            parameters: Vec::new(),
        }
    }

    fn and(&mut self, condition: std::fmt::Arguments<'_>) {
        let _infallible = write!(self.sql, " AND {condition}");
    }

    fn any_of(&mut self, columns: &[&str], values: &[String]) {
        if !(1..=MAX_PARAMETERS).contains(&values.len()) {
            return;
        }
        let numbers = (1..=values.len()).map(|it| format!("${}", self.parameters.len() + it));
        let list = numbers.collect::<Vec<_>>().join(", ");
        let tests: Vec<_> = columns
            .iter()
            .map(|it| format!("{it} IN ({list})"))
            .collect();
        self.and(format_args!("({})", tests.join(" OR ")));
        self.parameters
            .extend(values.iter().map(|it| Value::Text(text(it))));
    }

    fn select(&self, columns: &str, rest: &str) -> String {
        format!("SELECT {columns} FROM jobs WHERE {} {rest}", self.sql)
    }
}

/// The operand of `IN`, which must not be empty. No job has the number 0.
pub(super) fn list(numbers: &[u64]) -> String {
    let numbers = numbers
        .iter()
        .chain([&0])
        .map(|it| integer(*it).to_string());
    numbers.collect::<Vec<_>>().join(", ")
}

/// The job in a row of `number, record`, with its details.
pub(super) fn decode(row: &Row) -> Result<Box<Job>, Error> {
    let (mut job, details) =
        archived::read(row.bytes(1)).map_err(|why| Error::Damaged(row.number(0), why))?;
    archived::add_details(&mut job, &details);
    Ok(job)
}

impl History {
    /// Passes on the latest that the database knows of these jobs, whether they have ended or not.
    pub(crate) async fn latest(
        &self,
        numbers: &[u64],
        limit: Duration,
        take: &(dyn Fn(&Job) + Sync),
    ) -> Result<(), Error> {
        let reading = async {
            let mut connection = self.database.connect().await?;
            schema::prepare(&mut connection).await?;
            for numbers in numbers.chunks(MAX_IDS) {
                let among = format!("queue = {} AND number IN ({})", self.queue(), list(numbers));
                // A job that has both rows was requeued after its end.
                let select = format!(
                    "SELECT number, record FROM unfinished_jobs WHERE {among} UNION ALL \
                     SELECT number, record FROM jobs WHERE {among} \
                     AND number NOT IN (SELECT number FROM unfinished_jobs WHERE {among})"
                );
                let mut pass_on = |row| decode(&row).map(|it| take(&it)).map(|()| true);
                connection.stream((&select, &[]), &mut pass_on).await?;
            }
            connection.close().await;
            Ok(())
        };
        within(limit, reading).await
    }

    /// Waits for its turn and connects. Use it within [`Self::reading`].
    pub(crate) async fn reader(&self) -> Result<Reader<'_>, Error> {
        let permit = self.readers.acquire().await.ok();
        let mut connection = self.database.connect().await?;
        schema::check(&mut connection).await?;
        Ok(Reader {
            connection,
            queue: self.queue(),
            _permit: permit,
        })
    }
}

impl Reader<'_> {
    pub(crate) async fn close(self) {
        self.connection.close().await;
    }

    /// The lowest and highest number of the jobs in the filter's period. It reads only an index.
    pub(crate) async fn numbers(
        &mut self,
        filter: &Filter<'_>,
    ) -> Result<Option<RangeInclusive<u64>>, Error> {
        let mut conditions = Conditions::new(self.queue);
        conditions.any_of(&["user_name"], filter.users);
        conditions.and(format_args!(
            "ended_ms >= {}",
            integer(filter.ended_after_ms)
        ));
        if filter.submitted_before_ms > 0 {
            let before = integer(filter.submitted_before_ms);
            let latest_end = before.saturating_add(integer(self.progress().await?.1));
            conditions.and(format_args!(
                "ended_ms <= {latest_end} AND submitted_ms <= {before}"
            ));
        }
        let bounds = "COALESCE(MIN(number + 0), 0), COALESCE(MAX(number + 0), 0)";
        let row = self
            .connection
            .row(&conditions.select(bounds, ""), &conditions.parameters)
            .await?;
        Ok((row.number(1) > 0).then(|| row.number(0)..=row.number(1)))
    }

    /// The first jobs in a range of numbers, or the last ones.
    pub(crate) async fn range(
        &mut self,
        filter: &Filter<'_>,
        numbers: RangeInclusive<u64>,
        newest: Option<usize>,
    ) -> Result<Found, Error> {
        let mut conditions = Conditions::new(self.queue);
        let (first, last) = (integer(*numbers.start()), integer(*numbers.end()));
        conditions.and(format_args!("number BETWEEN {first} AND {last}"));
        conditions.any_of(&["user_name"], filter.users);
        let (order, up_to) = match newest {
            Some(_) => ("DESC", ">="),
            None => ("ASC", "<="),
        };
        let mut bound = None;
        if !filter.names.is_empty() || !filter.states.is_empty() {
            let rest = format!("ORDER BY number {order} LIMIT 1 OFFSET {MAX_SCANNED_ROWS}");
            let row = self
                .connection
                .row(&conditions.select("number", &rest), &conditions.parameters)
                .await?;
            bound = Some(row.number(0)).filter(|it| *it > 0);
        }
        if let Some(bound) = bound {
            conditions.and(format_args!("number {up_to} {bound}"));
        }
        conditions.any_of(&["name", "full_name"], filter.names);
        let states: Vec<String> = filter.states.iter().map(|it| state_name(*it)).collect();
        conditions.any_of(&["state"], &states);
        conditions.and(format_args!(
            "ended_ms + 0 >= {}",
            integer(filter.ended_after_ms)
        ));
        if filter.submitted_before_ms > 0 {
            let before = integer(filter.submitted_before_ms);
            conditions.and(format_args!("submitted_ms + 0 <= {before}"));
        }
        let limit = newest.unwrap_or(MAX_ROWS);
        let mut found = self.jobs(&conditions, order, limit).await?;
        found.stopped_at = found.stopped_at.or(bound);
        Ok(found)
    }

    /// The jobs that these ascending ids of jobs or elements may belong to.
    pub(crate) async fn by_ids(&mut self, ids: &[u64]) -> Result<Found, Error> {
        let (ids, rest) = ids.split_at(ids.len().min(MAX_IDS));
        let queue = self.queue;
        let lookups = ids.iter().map(|id| {
            let id = integer(*id);
            format!("(SELECT MAX(number) FROM jobs WHERE queue = {queue} AND number <= {id})")
        });
        let lookups: Vec<_> = lookups.chain(["0".to_owned()]).collect();
        let mut conditions = Conditions::new(queue);
        conditions.and(format_args!("number IN ({})", lookups.join(", ")));
        let mut found = self.jobs(&conditions, "ASC", MAX_ROWS).await?;
        let last = ids.last().copied().filter(|_| !rest.is_empty());
        // The first row is that of the first id, whatever its number.
        found.stopped_at = found
            .stopped_at
            .max(found.stopped_at.and(ids.first().copied()))
            .or(last);
        found
            .jobs
            .retain(|_, job| ids.iter().any(|id| job.ids().contains(id)));
        Ok(found)
    }

    async fn jobs(
        &mut self,
        conditions: &Conditions,
        order: &str,
        limit: usize,
    ) -> Result<Found, Error> {
        let limit = limit.min(MAX_ROWS);
        let select = conditions.select(
            "number, record",
            &format!("ORDER BY number {order} LIMIT {limit}"),
        );
        let (mut found, mut bytes) = (Found::default(), 0);
        let mut add = |row: Row| {
            let (number, job) = (row.number(0), decode(&row)?);
            if !job.is_over() {
                return Err(Error::Damaged(number, "the job has not ended".to_owned()));
            }
            bytes += row.bytes(1).len();
            found.jobs.insert(job.number, job);
            found.stopped_at = (found.jobs.len() >= limit || bytes >= MAX_BYTES).then_some(number);
            Ok(found.stopped_at.is_none())
        };
        self.connection
            .stream((&select, &conditions.parameters), &mut add)
            .await?;
        Ok(found)
    }

    /// At most `limit` of a job's records of answers, from the one numbered `from`.
    pub(crate) async fn answers(
        &mut self,
        number: u64,
        from: usize,
        limit: usize,
    ) -> Result<Vec<Vec<u8>>, Error> {
        let (queue, number, from) = (self.queue, integer(number), integer(from as u64));
        let select = format!(
            "SELECT record FROM answers WHERE queue = {queue} AND number = {number} AND part >= {from} \
             ORDER BY part LIMIT {limit}"
        );
        let rows = self.connection.rows(&select, &[]).await?;
        Ok(rows.iter().map(|row| row.bytes(0).to_vec()).collect())
    }

    /// Gives a job all the details that the database has of it.
    pub(crate) async fn complete(&mut self, job: &mut Job) -> Result<(), Error> {
        let (queue, number) = (self.queue, integer(job.number));
        let mut details = Vec::new();
        for table in ["element_details", "jobs"] {
            let select = format!(
                "SELECT number, record FROM {table} WHERE queue = {queue} AND number = {number}"
            );
            for row in self.connection.rows(&select, &[]).await? {
                let record = row.bytes(1);
                let read = match table {
                    "jobs" => archived::read(record).map(|it| it.1),
                    _ => EndedRecord::decode(record)
                        .map(|it| vec![it])
                        .map_err(|it| it.to_string()),
                };
                details.extend(read.map_err(|why| Error::Damaged(job.number, why))?);
            }
        }
        archived::add_details(job, &details);
        Ok(())
    }

    /// The latest end of any job, and the longest time from a submission to an end.
    async fn progress(&mut self) -> Result<(u64, u64), Error> {
        let select = "SELECT archived_until_ms, longest_ms FROM queues WHERE queue = $1";
        let row = self
            .connection
            .row(select, &[Value::Integer(self.queue)])
            .await?;
        Ok((row.number(0), row.number(1)))
    }

    /// The periods in which jobs ended that the database lacks. `removed_until` must be from before
    /// this call.
    pub(crate) async fn gaps(&mut self, removed_until: u64) -> Result<Vec<(u64, u64)>, Error> {
        let (archived_until, _) = self.progress().await?;
        let select = "SELECT from_ms, until_ms FROM gaps WHERE queue = $1 ORDER BY from_ms";
        let rows = self
            .connection
            .rows(select, &[Value::Integer(self.queue)])
            .await?;
        let mut gaps: Vec<(u64, u64)> =
            rows.iter().map(|it| (it.number(0), it.number(1))).collect();
        // The next write records this one.
        gaps.extend(Some((archived_until, removed_until)).filter(|it| it.0 < it.1));
        gaps.dedup();
        Ok(gaps)
    }
}
