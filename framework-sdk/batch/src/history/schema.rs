//! Creates the tables, and checks their version. `docs/operate/history.md` describes them.

use sqlx::{AnyConnection, AssertSqlSafe, Connection as _};

use super::{Database, Error};

pub(super) const VERSION: i64 = 1;

const TABLES: &str = include_str!("schema.sql");

/// Fails unless the database has this release's schema.
pub(super) async fn check(connection: &mut AnyConnection) -> Result<(), Error> {
    let version = sqlx::query_scalar("SELECT version FROM schema_version");
    match version.fetch_one(connection).await? {
        VERSION => Ok(()),
        other => Err(Error::Version(other)),
    }
}

/// Like [`check`], but creates the schema in an empty database.
pub(super) async fn prepare(
    connection: &mut AnyConnection,
    database: &Database,
) -> Result<(), Error> {
    if let Database::Sqlite(_) = database {
        // Readers and backups then do not block the writer. A restored file may have another mode.
        let mode = sqlx::query("PRAGMA journal_mode = WAL");
        mode.execute(&mut *connection).await?;
    }
    let missing = match check(connection).await {
        Err(Error::Sql(error @ sqlx::Error::Database(_))) => error,
        checked => return checked,
    };
    if let Database::Postgres(_) = database {
        let encoding = sqlx::query_scalar("SELECT current_setting('server_encoding')");
        let encoding: String = encoding.fetch_one(&mut *connection).await?;
        if !matches!(encoding.as_str(), "UTF8" | "SQL_ASCII") {
            return Err(Error::Encoding(encoding));
        }
    }
    let created = create(connection, database).await;
    created.map_err(|error| Error::Schema(missing.into(), error.into()))
}

async fn create(connection: &mut AnyConnection, database: &Database) -> sqlx::Result<()> {
    let tables = match database {
        Database::Sqlite(_) => TABLES.replace("BYTEA", "BLOB"),
        Database::Postgres(_) => TABLES.to_owned(),
    };
    let mut transaction = connection.begin().await?;
    let tables = sqlx::raw_sql(AssertSqlSafe(tables));
    tables.execute(&mut *transaction).await?;
    transaction.commit().await
}
