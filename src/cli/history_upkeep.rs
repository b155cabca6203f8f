//! `mete admin history`: prunes the job history, and copies it to another database.

use clap::Subcommand;
use mete_batch::{Database, HistoryError};
use mete_cli::confirm::confirm_locally;
use mete_cli::error::{CliError, Outcome};
use mete_cli::globals::Globals;
use mete_cli::output::{View, display, note, view};
use mete_model::Code;

use super::accounting::parse_exact_time;

/// `admin history …`. The databases are parsed later, because clap's errors would show a password.
#[derive(Clone, Debug, Subcommand)]
pub enum Command {
    /// Delete the jobs that ended before a time; the batch framework may keep running
    Prune {
        /// The database, as in history.database: a SQLite file or a PostgreSQL URL
        #[arg(value_name = "DATABASE")]
        database: String,
        /// A time such as 2026-03-01, or 365d for so long ago
        #[arg(long, value_name = "TIME", value_parser = parse_exact_time)]
        before: u64,
    },
    /// Copy the history to an empty database, such as from SQLite to PostgreSQL
    Copy {
        /// The database with the history
        #[arg(value_name = "FROM")]
        from: String,
        /// The empty database
        #[arg(value_name = "TO")]
        to: String,
    },
}

view! {
    struct HistoryUpkeepView as "HistoryPruned" | "HistoryCopied" { name: String, jobs: u64, dry_run: bool }
}

/// Runs the subcommand.
///
/// # Errors
/// A database cannot be used.
pub(super) async fn run(globals: &Globals, command: Command) -> Outcome {
    match command {
        Command::Prune { database, before } => prune(globals, &parse(&database)?, before).await,
        Command::Copy { from, to } => copy(globals, &parse(&from)?, &parse(&to)?).await,
    }
}

fn parse(text: &str) -> Outcome<Database> {
    text.parse()
        .map_err(|why: String| CliError::new(Code::Usage, why))
}

fn failed(database: &Database, error: &HistoryError) -> CliError {
    CliError::new(Code::File, format!("cannot use {database}: {error}"))
}

async fn prune(globals: &Globals, database: &Database, before_ms: u64) -> Outcome {
    // `now` is parsed as the end of time.
    let now = display::now().0;
    let before_ms = if before_ms == u64::MAX {
        now
    } else {
        before_ms
    };
    if before_ms > now {
        return Err(CliError::new(Code::Usage, "--before must be in the past"));
    }
    let run = async |dry_run| {
        database
            .prune(before_ms, dry_run)
            .await
            .map_err(|it| failed(database, &it))
    };
    let mut jobs = run(true).await?;
    if jobs > 0 && !globals.dry_run {
        note(&format!(
            "{} will be deleted from {database}",
            display::count(jobs, "job")
        ));
        confirm_locally(globals)?;
        jobs = run(false).await?;
    }
    let verb = if globals.dry_run {
        "would delete"
    } else {
        "deleted"
    };
    let text = format!("{verb} {} from {database}", display::count(jobs, "job"));
    HistoryUpkeepView::new(database.to_string(), jobs, globals.dry_run).print(
        &globals.style(),
        None,
        &text,
    )
}

async fn copy(globals: &Globals, from: &Database, to: &Database) -> Outcome {
    let copied = from.copy_to(to, globals.dry_run).await;
    let jobs = copied.map_err(|(database, error)| failed(database, &error))?;
    let verb = if globals.dry_run {
        "would copy"
    } else {
        "copied"
    };
    let text = format!("{verb} {} to {to}", display::count(jobs, "job"));
    let view = HistoryUpkeepView::new(to.to_string(), jobs, globals.dry_run);
    view.print_as("HistoryCopied", &globals.style(), None, &text)
}
