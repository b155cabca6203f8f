//! What an operator does to a whole history database: deleting old jobs, and copying it to another.
//! Both take one transaction, and the framework may keep running.

use super::connection::{Connection, Row, Value};
use super::{Database, Error, integer, schema};

/// The tables with data, and their keys.
const TABLES: [(&str, &str); 6] = [
    ("queues", "queue"),
    ("gaps", "queue, from_ms, until_ms"),
    ("jobs", "queue, number"),
    ("unfinished_jobs", "queue, number"),
    ("answers", "queue, number, part"),
    (
        "element_details",
        "queue, number, first_position, first_attempt",
    ),
];

/// Rows that are copied at a time.
const PAGE: usize = 500;

impl Database {
    /// Connects to a database that a framework has written. It creates no file.
    async fn existing(&self) -> Result<Connection, Error> {
        let mut connection = match self {
            Self::Sqlite(path) => Connection::sqlite(path).await?,
            Self::Postgres(_) => self.connect().await?,
        };
        schema::check(&mut connection).await?;
        Ok(connection)
    }

    /// Deletes the jobs that ended before a time, and records that period as missing. Returns how
    /// many there were. A dry run only counts them.
    ///
    /// # Errors
    /// The database cannot be used, and is unchanged.
    pub async fn prune(&self, before_ms: u64, dry_run: bool) -> Result<u64, Error> {
        let pruning = async {
            let (mut connection, before) = (self.existing().await?, integer(before_ms));
            let old = format!("FROM jobs WHERE ended_ms < {before}");
            let count = connection
                .row(&format!("SELECT COUNT(*) {old}"), &[])
                .await?
                .number(0);
            if !dry_run && count > 0 {
                schema::prepare(&mut connection).await?;
                let script = format!(
                    "BEGIN;
                     DELETE FROM gaps WHERE until_ms <= {before} AND queue IN (SELECT queue {old});
                     INSERT INTO gaps SELECT DISTINCT queue, 0, {before} {old};
                     DELETE FROM element_details WHERE (queue, number) IN (SELECT queue, number {old});
                     DELETE FROM answers WHERE (queue, number) IN (SELECT queue, number {old});
                     DELETE {old};
                     COMMIT;"
                );
                connection.script(&script).await?;
            }
            connection.close().await;
            Ok(count)
        };
        Box::pin(pruning).await.map_err(|it| self.explained(it))
    }

    /// Copies everything to a database that has no data, and returns the number of ended jobs. A dry
    /// run only creates the target's tables.
    ///
    /// # Errors
    /// The database that cannot be used, and why. The target then has no data.
    pub async fn copy_to<'a>(
        &'a self,
        target: &'a Self,
        dry_run: bool,
    ) -> Result<u64, (&'a Self, Error)> {
        let (reading, writing) = (|it| (self, it), |it| (target, target.explained(it)));
        let mut from = self.existing().await.map_err(reading)?;
        // Its framework may have been of a release with fewer tables.
        schema::prepare(&mut from).await.map_err(reading)?;
        // All pages are read from one snapshot.
        let begin = match self {
            Self::Sqlite(_) => "BEGIN",
            Self::Postgres(_) => "BEGIN ISOLATION LEVEL REPEATABLE READ",
        };
        from.script(begin).await.map_err(reading)?;
        let count = from
            .row("SELECT COUNT(*) FROM jobs", &[])
            .await
            .map_err(reading)?
            .number(0);
        let mut to = Box::pin(target.begin_empty()).await.map_err(writing)?;
        for (table, key) in TABLES.into_iter().filter(|_| !dry_run) {
            let mut after = Vec::new();
            loop {
                let rows = page(&mut from, (table, key), &after)
                    .await
                    .map_err(reading)?;
                let Some(Row(last)) = rows.last() else { break };
                after = last.iter().take(key.split(',').count()).cloned().collect();
                to.insert(table, rows, "").await.map_err(writing)?;
            }
        }
        to.script("COMMIT").await.map_err(writing)?;
        from.close().await;
        to.close().await;
        Ok(count)
    }

    async fn begin_empty(&self) -> Result<Connection, Error> {
        let mut connection = self.connect().await?;
        schema::prepare(&mut connection).await?;
        connection.script("BEGIN").await?;
        match connection
            .row("SELECT COUNT(*) FROM queues", &[])
            .await?
            .number(0)
        {
            0 => Ok(connection),
            _ => Err(Error::NotEmpty),
        }
    }
}

/// The rows of a table whose key follows `after`. The key's columns come first.
async fn page(
    connection: &mut Connection,
    (table, key): (&str, &str),
    after: &[Value],
) -> Result<Vec<Row>, Error> {
    let numbers: Vec<String> = (1..=after.len()).map(|it| format!("${it}")).collect();
    let condition = match after {
        [] => String::new(),
        _ => format!("WHERE ({key}) > ({})", numbers.join(", ")),
    };
    connection
        .rows(
            &format!("SELECT * FROM {table} {condition} ORDER BY {key} LIMIT {PAGE}"),
            after,
        )
        .await
}
