//! Writes ended jobs, each batch in one transaction. Writing a job twice changes nothing.

use sqlx::{AnyConnection, AssertSqlSafe, Connection as _};

use super::read::state_name;
use super::{Error, History, WRITE_TIMEOUT, integer, schema, text, within};
use crate::history::archived::{Batch, JobRow};

/// SQLite takes quadratic time to prepare numbered parameters.
const ROWS_PER_STATEMENT: usize = 32;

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
    writes: i64,
    /// The database lacks earlier transactions, so the batch was left out.
    pub has_lost_writes: bool,
}

impl History {
    /// `last` is the receipt of this process's previous write.
    pub(crate) async fn write(&self, batch: &Batch, last: Receipt) -> Result<Receipt, Error> {
        let writing = async {
            let mut connection = self.database.connect().await?;
            schema::prepare(&mut connection, &self.database).await?;
            let mut transaction = connection.begin().await?;
            let receipt = self.write_rows(&mut transaction, batch, last).await?;
            transaction.commit().await?;
            drop(connection.close().await);
            Ok(receipt)
        };
        within(WRITE_TIMEOUT, writing).await
    }

    async fn write_rows(
        &self,
        connection: &mut AnyConnection,
        batch: &Batch,
        last: Receipt,
    ) -> sqlx::Result<Receipt> {
        let (queue, removed_until) = (self.queue(), integer(batch.removed_until.0));
        let counted = sqlx::query_as(
            "INSERT INTO queues VALUES ($1, $2, 1, 0, 0) \
             ON CONFLICT (queue) DO UPDATE SET writes = queues.writes + 1 \
             RETURNING writes, archived_until_ms, longest_ms",
        );
        let counted = counted.bind(queue).bind(text(&self.framework));
        let (writes, mut until, mut longest): (i64, i64, i64) =
            counted.fetch_one(&mut *connection).await?;
        if removed_until > until {
            let gap = sqlx::query("INSERT INTO gaps VALUES ($1, $2, $3)");
            let gap = gap.bind(queue).bind(until).bind(removed_until);
            gap.execute(&mut *connection).await?;
            until = removed_until;
        }
        let has_lost_writes = writes <= last.writes;
        if !has_lost_writes {
            for rows in batch.jobs.chunks(ROWS_PER_STATEMENT) {
                insert_jobs(connection, queue, rows).await?;
            }
            for job in batch.jobs.iter().map(|it| &it.summary) {
                until = until.max(integer(job.ended_ms));
                longest = longest.max(integer(job.ended_ms.saturating_sub(job.submitted_ms)));
            }
            for (_, row) in &batch.details {
                sqlx::query("INSERT INTO element_details VALUES ($1, $2, $3, $4, $5) ON CONFLICT DO NOTHING")
                    .bind(queue)
                    .bind(integer(row.number))
                    .bind(i64::from(row.position))
                    .bind(i64::from(row.attempt))
                    .bind(row.record.clone())
                    .execute(&mut *connection)
                    .await?;
            }
        }
        sqlx::query("UPDATE queues SET archived_until_ms = $1, longest_ms = $2 WHERE queue = $3")
            .bind(until)
            .bind(longest)
            .bind(queue)
            .execute(connection)
            .await?;
        Ok(Receipt {
            writes,
            has_lost_writes,
        })
    }
}

/// A requeued job replaces its row. A process that has been superseded cannot undo that.
async fn insert_jobs(
    connection: &mut AnyConnection,
    queue: i64,
    rows: &[JobRow],
) -> sqlx::Result<()> {
    let values = (0..rows.len()).map(|row| {
        let numbers = (1..=COLUMNS.len()).map(|it| format!("${}", row * COLUMNS.len() + it));
        format!("({})", numbers.collect::<Vec<_>>().join(", "))
    });
    let updates = COLUMNS.iter().skip(2);
    let updates = updates.map(|it| format!("{it} = excluded.{it}"));
    let mut insert = sqlx::query(AssertSqlSafe(format!(
        "INSERT INTO jobs ({}) VALUES {} ON CONFLICT (queue, number) DO UPDATE SET {} \
         WHERE excluded.ended_ms >= jobs.ended_ms AND excluded.record <> jobs.record",
        COLUMNS.join(", "),
        values.collect::<Vec<_>>().join(", "),
        updates.collect::<Vec<_>>().join(", "),
    )));
    for row in rows {
        let job = &row.summary;
        insert = insert.bind(queue).bind(integer(row.number));
        for value in [
            &row.name,
            &row.full_name,
            &job.user,
            &job.role,
            &job.partition,
            &job.qos,
        ] {
            insert = insert.bind(text(value));
        }
        insert = insert.bind(state_name(job.state()));
        for value in [
            job.exit_code.into(),
            job.elements.into(),
            job.submitted_ms,
            job.started_ms,
            job.ended_ms,
        ] {
            insert = insert.bind(integer(value));
        }
        insert = insert.bind(row.record.clone());
    }
    insert.execute(connection).await.map(drop)
}
