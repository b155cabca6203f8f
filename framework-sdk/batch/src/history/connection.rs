//! One connection to either kind of database.
//!
//! Both get the same SQL, with parameters `$1`, `$2` and so on. PostgreSQL gets each statement unnamed
//! and in one round trip, so a pooler may pass each transaction to another of its connections.

use std::path::Path;
use std::pin::pin;

use sqlx::sqlite::{SqliteConnectOptions, SqliteRow};
use sqlx::{AssertSqlSafe, ConnectOptions as _, Connection as _, Row as _, SqliteConnection};
use tokio::task::JoinSet;
use tokio_postgres::types::{ToSql, Type};
use tokio_stream::StreamExt as _;

use super::Error;

/// The value of a parameter or a column.
#[derive(Clone, Debug)]
pub(super) enum Value {
    Integer(i64),
    Text(String),
    Bytes(Vec<u8>),
}

impl From<u64> for Value {
    fn from(value: u64) -> Self {
        Self::Integer(super::integer(value))
    }
}

#[derive(Debug, Default)]
pub(super) struct Row(pub Vec<Value>);

impl Row {
    /// 0 if the row has no such number, as when there is no row.
    pub(super) fn number(&self, column: usize) -> u64 {
        match self.0.get(column) {
            Some(Value::Integer(value)) => value.unsigned_abs(),
            Some(Value::Text(_) | Value::Bytes(_)) | None => 0,
        }
    }

    pub(super) fn bytes(&self, column: usize) -> &[u8] {
        match self.0.get(column) {
            Some(Value::Bytes(bytes)) => bytes,
            Some(Value::Text(text)) => text.as_bytes(),
            Some(Value::Integer(_)) | None => &[],
        }
    }

    fn of_sqlite(row: &SqliteRow) -> sqlx::Result<Self> {
        let value = |at| {
            (row.try_get(at).map(Value::Integer))
                .or_else(|_| row.try_get(at).map(Value::Text))
                .or_else(|_| row.try_get(at).map(Value::Bytes))
        };
        (0..row.len())
            .map(value)
            .collect::<Result<_, _>>()
            .map(Self)
    }

    fn of_postgres(row: &tokio_postgres::Row) -> Result<Self, tokio_postgres::Error> {
        let values = row
            .columns()
            .iter()
            .enumerate()
            .map(|(at, it)| match *it.type_() {
                Type::INT8 => row.try_get(at).map(Value::Integer),
                Type::BYTEA => row.try_get(at).map(Value::Bytes),
                _ => row.try_get(at).map(Value::Text),
            });
        values.collect::<Result<_, _>>().map(Self)
    }
}

/// Dropping it rolls back an open transaction.
pub(super) enum Connection {
    Sqlite(SqliteConnection),
    /// With the task that does the client's I/O.
    Postgres(tokio_postgres::Client, JoinSet<()>),
}

impl Connection {
    pub(super) async fn sqlite(path: &Path) -> Result<Self, Error> {
        let options = SqliteConnectOptions::new()
            .filename(path)
            .disable_statement_logging();
        Ok(Self::Sqlite(options.connect().await?))
    }

    pub(super) async fn close(self) {
        match self {
            Self::Sqlite(connection) => drop(connection.close().await),
            Self::Postgres(client, task) => {
                drop(client);
                task.join_all().await;
            }
        }
    }

    /// Runs statements that have no parameters.
    pub(super) async fn script(&mut self, sql: &str) -> Result<(), Error> {
        match self {
            Self::Sqlite(connection) => {
                sqlx::raw_sql(AssertSqlSafe(sql.to_owned()))
                    .execute(connection)
                    .await?;
            }
            Self::Postgres(client, _) => client.batch_execute(sql).await?,
        }
        Ok(())
    }

    /// Runs a statement, and passes on its rows for as long as `wants_more` returns true.
    pub(super) async fn stream(
        &mut self,
        (sql, parameters): (&str, &[Value]),
        wants_more: &mut (dyn FnMut(Row) -> Result<bool, Error> + Send),
    ) -> Result<(), Error> {
        match self {
            Self::Sqlite(connection) => {
                let query = sqlx::query(AssertSqlSafe(sql.to_owned()));
                let query = parameters.iter().fold(query, |query, it| match it {
                    Value::Integer(value) => query.bind(value),
                    Value::Text(value) => query.bind(value),
                    Value::Bytes(value) => query.bind(value),
                });
                let mut rows = query.fetch(connection);
                while let Some(row) = rows.try_next().await?
                    && wants_more(Row::of_sqlite(&row)?)?
                {}
            }
            Self::Postgres(client, _) => {
                let mut typed: Vec<(&(dyn ToSql + Sync), Type)> = Vec::new();
                for parameter in parameters {
                    typed.push(match parameter {
                        Value::Integer(value) => (value, Type::INT8),
                        Value::Text(value) => (value, Type::TEXT),
                        Value::Bytes(value) => (value, Type::BYTEA),
                    });
                }
                let mut rows = pin!(client.query_typed_raw(sql, typed).await?);
                while let Some(row) = rows.try_next().await?
                    && wants_more(Row::of_postgres(&row)?)?
                {}
            }
        }
        Ok(())
    }

    /// Runs a statement, and returns all its rows.
    pub(super) async fn rows(
        &mut self,
        sql: &str,
        parameters: &[Value],
    ) -> Result<Vec<Row>, Error> {
        let mut rows = Vec::new();
        let mut keep = |row| {
            rows.push(row);
            Ok(true)
        };
        Box::pin(self.stream((sql, parameters), &mut keep)).await?;
        Ok(rows)
    }

    /// Runs a statement that has at most one row. Without one, the result is empty.
    pub(super) async fn row(&mut self, sql: &str, parameters: &[Value]) -> Result<Row, Error> {
        Ok(self.rows(sql, parameters).await?.pop().unwrap_or_default())
    }

    /// Inserts whole rows. `conflict` is the statement's `ON CONFLICT` clause, if any.
    pub(super) async fn insert(
        &mut self,
        table: &str,
        rows: Vec<Row>,
        conflict: &str,
    ) -> Result<(), Error> {
        // SQLite takes quadratic time to prepare numbered parameters.
        const ROWS_PER_STATEMENT: usize = 32;
        let mut rows = rows.into_iter().peekable();
        while rows.peek().is_some() {
            let (mut lists, mut parameters) = (Vec::new(), Vec::new());
            for Row(values) in rows.by_ref().take(ROWS_PER_STATEMENT) {
                let numbers = (1..=values.len()).map(|it| format!("${}", parameters.len() + it));
                lists.push(format!("({})", numbers.collect::<Vec<_>>().join(", ")));
                parameters.extend(values);
            }
            let sql = format!("INSERT INTO {table} VALUES {} {conflict}", lists.join(", "));
            self.rows(&sql, &parameters).await?;
        }
        Ok(())
    }
}
