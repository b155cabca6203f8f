//! Where the history database is, and how to connect to it.

use std::fmt;
use std::os::unix::fs::{DirBuilderExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};
use std::str::FromStr;

use super::connection::Connection;
use super::{CONNECT_TIMEOUT, Error, postgres, within};

/// With less free space, SQLite cannot even open a database for reading.
const MIN_FREE_BYTES: u64 = 1 << 20;

/// The location of a history database. It is displayed without its password.
#[derive(Clone, PartialEq, Eq)]
#[non_exhaustive]
pub enum Database {
    /// A file, which is created if it is missing.
    Sqlite(PathBuf),
    /// A `postgresql://` URL.
    Postgres(String),
}

impl FromStr for Database {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        const EXPECTED: &str =
            "expected the path of an SQLite file, or postgresql://USER@HOST/NAME";
        let text = text.trim();
        let scheme = text.split_once(':').map(|it| it.0.to_ascii_lowercase());
        match scheme.as_deref() {
            Some("postgres" | "postgresql") if text.contains("://") => {
                postgres::check(text)?;
                Ok(Self::Postgres(text.to_owned()))
            }
            Some(scheme) if !scheme.contains('/') => Err(EXPECTED.to_owned()),
            // A connection string of `KEY=VALUE` pairs is no file name.
            _ if text.is_empty() || (text.contains('=') && !text.starts_with('/')) => {
                Err(EXPECTED.to_owned())
            }
            _ if text.ends_with('/') || text.starts_with('~') => Err(EXPECTED.to_owned()),
            _ => std::path::absolute(text)
                .map(Self::Sqlite)
                .map_err(|error| error.to_string()),
        }
    }
}

impl fmt::Display for Database {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Sqlite(path) => path.display().fmt(f),
            Self::Postgres(url) => f.write_str(&postgres::masked(url).ok_or(fmt::Error)?),
        }
    }
}

impl fmt::Debug for Database {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

/// Only the framework's user may read the file, because it has all users' commands.
fn create_private(path: &Path) -> std::io::Result<()> {
    // Closing any descriptor of the file would drop the locks of this process's connections.
    if path.exists() {
        return Ok(());
    }
    if let Some(directory) = path.parent() {
        std::fs::DirBuilder::new()
            .recursive(true)
            .mode(0o700)
            .create(directory)?;
    }
    let mut options = std::fs::File::options();
    options.append(true).create(true).mode(0o600);
    options.open(path).map(drop)
}

impl Database {
    /// Creates an SQLite file if it is missing.
    ///
    /// # Errors
    /// The file or its directory cannot be created.
    pub fn create(&self) -> std::io::Result<()> {
        match self {
            Self::Sqlite(path) => create_private(path),
            Self::Postgres(_) => Ok(()),
        }
    }

    pub(crate) fn kind(&self) -> &'static str {
        match self {
            Self::Sqlite(_) => "sqlite",
            Self::Postgres(_) => "postgresql",
        }
    }

    pub(super) async fn connect(&self) -> Result<Connection, Error> {
        let path = match self {
            Self::Sqlite(path) => path,
            Self::Postgres(url) => return Box::pin(postgres::connect(url)).await,
        };
        let connecting = async {
            let file = path.clone();
            let created = tokio::task::spawn_blocking(move || create_private(&file));
            created.await.map_err(std::io::Error::other)??;
            Connection::sqlite(path).await
        };
        within(CONNECT_TIMEOUT, connecting).await
    }

    /// Names a full disk, which SQLite mostly reports as an I/O error.
    pub(super) fn explained(&self, error: Error) -> Error {
        let (Self::Sqlite(path), Error::Sql(_) | Error::Io(_) | Error::Schema(..)) = (self, &error)
        else {
            return error;
        };
        let disk = path.ancestors().find_map(|it| rustix::fs::statvfs(it).ok());
        match disk.map(|it| it.f_bavail.saturating_mul(it.f_frsize)) {
            Some(..MIN_FREE_BYTES) => Error::DiskFull(path.clone()),
            Some(_) | None => error,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn password_is_hidden() {
        for url in [
            "postgresql://mete:secret@db/mete",
            "POSTGRES://db/mete?sslmode=require&password=secret",
        ] {
            let database: Database = url.parse().expect("a URL");
            let shown = format!("{database} {database:?}");
            assert!(
                shown.contains("***") && !shown.contains("secret"),
                "{shown}"
            );
        }
    }

    #[test]
    fn other_locations_are_refused() {
        for text in [
            "",
            "mysql://db/mete",
            "postgres:/db",
            "postgresql://mete:secret@db:port/mete",
            "postgresql://mete:secret@a,b/mete",
            "postgresql://db/mete?ssl_mode=verify-full",
            "postgresql://mete:secret@db/mete?sslmode=verify_full",
            "postgresql://db/mete?sslpassword=secret",
            "host=db dbname=mete",
            "~/history.db",
            "/var/lib/",
        ] {
            let fault = text.parse::<Database>().expect_err(text);
            assert!(!fault.contains("secret"), "{fault}");
        }
    }
}
