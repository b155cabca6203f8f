//! Creates the tables, and checks their version. `docs/reference/batch-rules.md` describes them.

use super::Error;
use super::connection::Connection;

pub(super) const VERSION: u64 = 1;

const TABLES: &str = include_str!("schema.sql");

/// The names and columns of the tables that older releases ignore, and that are therefore added to
/// their databases under the same version.
const ADDED_TABLES: [(&str, &str); 2] = [
    (
        "unfinished_jobs",
        "queue BIGINT NOT NULL, number BIGINT NOT NULL, record BYTEA NOT NULL,
         PRIMARY KEY (queue, number)",
    ),
    (
        "answers",
        "queue BIGINT NOT NULL, number BIGINT NOT NULL, part BIGINT NOT NULL, record BYTEA NOT NULL,
         PRIMARY KEY (queue, number, part)",
    ),
];

/// Fails unless the database has this release's schema.
pub(super) async fn check(connection: &mut Connection) -> Result<(), Error> {
    match connection
        .row("SELECT version FROM schema_version", &[])
        .await?
        .number(0)
    {
        VERSION => Ok(()),
        other => Err(Error::Version(other)),
    }
}

/// Like [`check`], but creates the tables that are missing.
pub(super) async fn prepare(connection: &mut Connection) -> Result<(), Error> {
    if let Connection::Sqlite(_) = connection {
        // Readers and backups then do not block the writer. A restored file may have another mode.
        connection.script("PRAGMA journal_mode = WAL").await?;
    }
    match check(connection).await {
        Err(Error::Sql(missing)) => {
            check_encoding(connection).await?;
            create(connection, TABLES, missing).await?;
        }
        checked => checked?,
    }
    for (table, columns) in ADDED_TABLES {
        let probe = format!("SELECT number FROM {table} LIMIT 1");
        match connection.row(&probe, &[]).await {
            Err(Error::Sql(missing)) => {
                let definition = format!("CREATE TABLE {table} ({columns});");
                create(connection, &definition, missing).await?;
            }
            found => drop(found?),
        }
    }
    Ok(())
}

async fn check_encoding(connection: &mut Connection) -> Result<(), Error> {
    if let Connection::Sqlite(_) = connection {
        return Ok(());
    }
    match connection
        .row("SELECT current_setting('server_encoding')", &[])
        .await?
        .bytes(0)
    {
        b"UTF8" | b"SQL_ASCII" => Ok(()),
        other => Err(Error::Encoding(String::from_utf8_lossy(other).into_owned())),
    }
}

/// `missing` is why the tables could not be read.
async fn create(connection: &mut Connection, tables: &str, missing: String) -> Result<(), Error> {
    let tables = match connection {
        Connection::Sqlite(_) => tables.replace("BYTEA", "BLOB"),
        Connection::Postgres(..) => tables.to_owned(),
    };
    let created = connection.script(&format!("BEGIN; {tables} COMMIT;")).await;
    created.map_err(|error| Error::Schema(missing, error.to_string()))
}
