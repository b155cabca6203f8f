//! Reads and changes a history database with the tools that an operator would use.

use std::path::PathBuf;
use std::process::Command;

use crate::support::postgres::{Postgres, output};
use crate::support::until;

const SQLITE_QUERY: &str = "for row in db.execute(sys.argv[2]): print(*row, sep='|')";

#[derive(Debug)]
pub(super) enum Database {
    Sqlite(tempfile::TempDir),
    Postgres(Postgres),
}

impl Database {
    pub(super) fn sqlite() -> Self {
        Self::Sqlite(tempfile::tempdir().expect("a temporary directory"))
    }

    pub(super) fn postgres() -> Option<Self> {
        Postgres::new().map(Self::Postgres)
    }

    /// The variable that makes a framework use it. SQLite's file has the default name.
    pub(super) fn setting(&self) -> String {
        match self {
            Self::Sqlite(home) => format!("XDG_STATE_HOME={}", home.path().display()),
            Self::Postgres(server) => format!("METE_HISTORY__DATABASE={}", server.url()),
        }
    }

    /// As `history.database` would name it.
    pub(super) fn location(&self) -> String {
        match self {
            Self::Sqlite(home) => file(home).display().to_string(),
            Self::Postgres(server) => server.url(),
        }
    }

    pub(super) fn server(&mut self) -> &mut Postgres {
        match self {
            Self::Sqlite(_) => panic!("SQLite has no server"),
            Self::Postgres(server) => server,
        }
    }

    /// Runs one statement. Returns a line for each row, with `|` between the columns.
    fn try_sql(&self, sql: &str) -> Result<String, String> {
        match self {
            Self::Sqlite(home) => python(home, SQLITE_QUERY, sql),
            Self::Postgres(server) => server.psql("mete", sql),
        }
    }

    pub(super) fn sql(&self, sql: &str) -> String {
        self.try_sql(sql).expect(sql)
    }

    /// Waits until the table has exactly the jobs with these names, in this order.
    pub(super) fn wait_for(&self, names: &[&str]) {
        self.wait_for_rows("SELECT name FROM jobs ORDER BY number", names);
    }

    /// Waits until a query returns exactly these rows.
    pub(super) fn wait_for_rows(&self, query: &str, expected: &[&str]) {
        until(&format!("the database to have {expected:?}"), || {
            let rows = self.try_sql(query)?;
            rows.lines()
                .eq(expected.iter().copied())
                .then_some(())
                .ok_or(rows)
        });
    }

    /// The whole database as a script.
    pub(super) fn dump(&self) -> String {
        match self {
            Self::Sqlite(home) => python(home, "print(*db.iterdump())", "").expect("a dump"),
            Self::Postgres(server) => server.dump(),
        }
    }

    /// Returns what [`Self::restore`] takes: a file name, or a script.
    pub(super) fn back_up(&self) -> String {
        match self {
            Self::Sqlite(home) => {
                let backup = home.path().join("backup").display().to_string();
                self.sql(&format!("VACUUM INTO '{backup}'"));
                backup
            }
            Self::Postgres(server) => server.dump(),
        }
    }

    /// Replaces it with an empty one.
    pub(super) fn clear(&self) {
        match self {
            Self::Sqlite(home) => std::fs::remove_dir_all(home.path().join("mete")).expect("files"),
            Self::Postgres(server) => {
                let script = "DROP DATABASE mete WITH (FORCE); CREATE DATABASE mete";
                server.psql("postgres", script).expect(script);
            }
        }
    }

    pub(super) fn restore(&self, backup: &str) {
        self.clear();
        match self {
            Self::Sqlite(home) => {
                let file = file(home);
                std::fs::create_dir_all(file.parent().expect("a parent")).expect("a directory");
                std::fs::copy(backup, file).expect("a copy");
            }
            Self::Postgres(_) => drop(self.sql(backup)),
        }
    }
}

fn file(home: &tempfile::TempDir) -> PathBuf {
    home.path().join("mete/framework/batch/history.db")
}

/// Runs Python code in which `db` is the open file. It does not create a missing file.
fn python(home: &tempfile::TempDir, code: &str, argument: &str) -> Result<String, String> {
    let code = format!(
        "import sqlite3, sys\n\
         db = sqlite3.connect(sys.argv[1], uri=True, timeout=60, isolation_level=None)\n{code}"
    );
    let uri = format!("file:{}?mode=rw", file(home).display());
    output(Command::new("python3").args(["-c", &code, &uri, argument]))
}
