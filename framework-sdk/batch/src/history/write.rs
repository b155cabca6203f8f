//! Writes jobs, each batch in one transaction. Writing a job twice changes nothing.

use std::collections::BTreeSet;

use mete_proto::batch::v1::JobState;
use mete_sdk::Code;
use mete_sdk::model::Timestamp;

use super::connection::{Connection, Row, Value};
use super::read::{decode, list, state_name};
use super::{Error, History, WRITE_TIMEOUT, schema, text, within};
use crate::history::archived::{Batch, JobRow};
use crate::job::element::State;

/// Lost jobs that are decoded at a time.
const LOST_PER_READ: usize = 200;

const UNKNOWN_FATE: &str = "it is unknown whether it ran and how it ended: the job was lost when the masters \
                            were restored or the batch framework was removed";

/// The columns of `jobs`. The first two are its key.
const COLUMNS: [&str; 15] = [
    "queue",
    "number",
    "name",
    "full_name",
    "user_name",
    "role",
    "partition_name",
    "qos",
    "state",
    "exit_code",
    "elements",
    "submitted_ms",
    "started_ms",
    "ended_ms",
    "record",
];

/// The outcome of a committed transaction.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Receipt {
    /// How many transactions the database has had from this queue.
    writes: u64,
    /// The database lacks earlier transactions, so the batch was left out.
    pub has_lost_writes: bool,
}

impl History {
    /// `last` is the receipt of this process's previous write.
    pub(crate) async fn write(&self, batch: &Batch, last: Receipt) -> Result<Receipt, Error> {
        let writing = async {
            let mut connection = self.database.connect().await?;
            schema::prepare(&mut connection).await?;
            connection.script("BEGIN").await?;
            let receipt = self.write_rows(&mut connection, batch, last).await?;
            connection.script("COMMIT").await?;
            connection.close().await;
            Ok(receipt)
        };
        within(WRITE_TIMEOUT, writing)
            .await
            .map_err(|it| self.database.explained(it))
    }

    async fn write_rows(
        &self,
        connection: &mut Connection,
        batch: &Batch,
        last: Receipt,
    ) -> Result<Receipt, Error> {
        let (queue, removed_until) = (self.queue(), batch.removed_until.0);
        let count = "INSERT INTO queues VALUES ($1, $2, 1, 0, 0) \
                     ON CONFLICT (queue) DO UPDATE SET writes = queues.writes + 1 \
                     RETURNING writes, archived_until_ms, longest_ms";
        let counted = connection
            .row(
                count,
                &[Value::Integer(queue), Value::Text(text(&self.framework))],
            )
            .await?;
        let [writes, mut until, mut longest] = [0, 1, 2].map(|it| counted.number(it));
        if removed_until > until {
            let gap = Row(vec![
                Value::Integer(queue),
                until.into(),
                removed_until.into(),
            ]);
            connection.insert("gaps", vec![gap], "").await?;
            until = removed_until;
        }
        let has_lost_writes = writes <= last.writes;
        if !has_lost_writes {
            longest = longest.max(insert_ended(connection, queue, &batch.jobs).await?);
            until = batch
                .jobs
                .iter()
                .map(|it| it.summary.ended_ms)
                .fold(until, u64::max);
            let details = batch.details.iter().map(|(_, it)| {
                let key = [it.number, it.position.into(), it.attempt.into()];
                record_row(queue, &key, &it.record)
            });
            connection
                .insert(
                    "element_details",
                    details.collect(),
                    "ON CONFLICT DO NOTHING",
                )
                .await?;
            let answers = batch.jobs.iter().flat_map(|job| {
                let parts = (0..).zip(&job.answers);
                parts.map(|(part, record)| record_row(queue, &[job.number, part], record))
            });
            connection
                .insert("answers", answers.collect(), "ON CONFLICT DO NOTHING")
                .await?;
            let copies = batch
                .unfinished
                .iter()
                .map(|it| record_row(queue, &[it.number], &it.record));
            let replace = "ON CONFLICT (queue, number) DO UPDATE SET record = excluded.record \
                           WHERE excluded.record <> unfinished_jobs.record";
            connection
                .insert("unfinished_jobs", copies.collect(), replace)
                .await?;
            if let Some((queued, now)) = &batch.queued {
                longest = longest.max(write_off_lost(connection, queue, queued, *now).await?);
            }
        }
        let update = "UPDATE queues SET archived_until_ms = $1, longest_ms = $2 WHERE queue = $3";
        connection
            .rows(
                update,
                &[until.into(), longest.into(), Value::Integer(queue)],
            )
            .await?;
        Ok(Receipt {
            writes,
            has_lost_writes,
        })
    }
}

fn record_row(queue: i64, key: &[u64], record: &[u8]) -> Row {
    let key = key.iter().map(|it| Value::from(*it));
    Row([Value::Integer(queue)]
        .into_iter()
        .chain(key)
        .chain([Value::Bytes(record.to_vec())])
        .collect())
}

/// Writes ended jobs and deletes their copies. Returns the longest time from a submission to an end.
async fn insert_ended(
    connection: &mut Connection,
    queue: i64,
    jobs: &[JobRow],
) -> Result<u64, Error> {
    let rows = jobs.iter().map(|row| {
        let job = &row.summary;
        let texts = [
            &row.name,
            &row.full_name,
            &job.user,
            &job.role,
            &job.partition,
            &job.qos,
            &state_name(job.state()),
        ];
        let numbers = [
            job.exit_code.into(),
            job.elements.into(),
            job.submitted_ms,
            job.started_ms,
            job.ended_ms,
        ];
        let mut values = vec![Value::Integer(queue), row.number.into()];
        values.extend(texts.map(|it| Value::Text(text(it))));
        values.extend(numbers.map(Value::from));
        values.push(Value::Bytes(row.record.clone()));
        Row(values)
    });
    // A requeued job replaces its row, and a process that has been superseded cannot undo that. The
    // result that a lost node brings back may be older than the loss.
    let updates: Vec<_> = COLUMNS
        .iter()
        .skip(2)
        .map(|it| format!("{it} = excluded.{it}"))
        .collect();
    let replace = format!(
        "ON CONFLICT (queue, number) DO UPDATE SET {} \
         WHERE (excluded.ended_ms >= jobs.ended_ms OR jobs.state = '{}') AND excluded.record <> jobs.record",
        updates.join(", "),
        state_name(JobState::NodeFail)
    );
    connection
        .insert(
            &format!("jobs ({})", COLUMNS.join(", ")),
            rows.collect(),
            &replace,
        )
        .await?;
    delete_copies(
        connection,
        queue,
        &Vec::from_iter(jobs.iter().map(|it| it.number)),
    )
    .await?;
    let times = jobs
        .iter()
        .map(|it| it.summary.ended_ms.saturating_sub(it.summary.submitted_ms));
    Ok(times.max().unwrap_or(0))
}

async fn delete_copies(
    connection: &mut Connection,
    queue: i64,
    numbers: &[u64],
) -> Result<(), Error> {
    let numbers = list(numbers);
    connection
        .script(&format!(
            "DELETE FROM unfinished_jobs WHERE queue = {queue} AND number IN ({numbers})"
        ))
        .await
}

/// Ends the jobs of which only a copy is left, after a restore or the framework's removal. Returns
/// as [`insert_ended`].
async fn write_off_lost(
    connection: &mut Connection,
    queue: i64,
    queued: &BTreeSet<u64>,
    now: Timestamp,
) -> Result<u64, Error> {
    let copies = format!("FROM unfinished_jobs AS copy WHERE queue = {queue}");
    let all = connection
        .rows(&format!("SELECT number {copies}"), &[])
        .await?;
    let lost: Vec<u64> = all
        .iter()
        .map(|it| it.number(0))
        .filter(|it| !queued.contains(it))
        .collect();
    let mut longest = 0;
    for numbers in lost.chunks(LOST_PER_READ) {
        // A release that keeps no copies may have written the job's real end.
        let select = format!(
            "SELECT number, record {copies} AND number IN ({}) AND NOT EXISTS \
             (SELECT number FROM jobs WHERE queue = {queue} AND number = copy.number)",
            list(numbers)
        );
        let mut jobs = Vec::new();
        // One damaged copy must not block all later writes.
        for mut job in connection
            .rows(&select, &[])
            .await?
            .iter()
            .filter_map(|it| decode(it).ok())
        {
            job.write_off(State::NodeFail, (Code::ExitUnknown, UNKNOWN_FATE), now);
            jobs.push(JobRow::of(&job));
        }
        longest = longest.max(insert_ended(connection, queue, &jobs).await?);
        delete_copies(connection, queue, numbers).await?;
    }
    Ok(longest)
}
