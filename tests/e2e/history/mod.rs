//! A large queue, and ended jobs in the history database.

/// Runs `fn NAME(Database)` as the tests `NAME::sqlite` and `NAME::postgres`.
macro_rules! on_each_database {
    ($($name:ident),+) => {$(
        mod $name {
            use crate::history::database::Database;

            #[test]
            fn sqlite() {
                super::$name(Database::sqlite());
            }

            #[test]
            fn postgres() {
                if let Some(database) = Database::postgres() {
                    super::$name(database);
                }
            }
        }
    )+};
}

mod backlog;
pub(crate) mod cluster;
mod connections;
mod database;
mod kills;
mod limits;
mod lost;
mod outage;
mod reports;
mod restore;
mod upgrade;
mod upkeep;
