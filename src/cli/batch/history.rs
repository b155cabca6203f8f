//! `mete batch history`: lists ended jobs, from the queue and the history database.

use clap::Args;
use mete_cli::command::Client;
use mete_cli::error::{CliError, Outcome};
use mete_cli::jobs::list::{self, ENDED_STATES, Listed, Selection};
use mete_model::Code;
use mete_proto::batch::v1::JobState;

use super::list::{List, print};
use crate::cli::accounting::parse_exact_time;

const DEFAULT_LIMIT: usize = 10_000;

/// `history`.
#[derive(Clone, Debug, Args)]
#[command(mut_arg("limit", |it| it.help(format!("List only the newest N jobs [default: {DEFAULT_LIMIT}]"))))]
pub struct History {
    #[command(flatten)]
    list: List,
    /// Only jobs submitted since then: 2026-03, 2026-03-01T08:00, today, yesterday, or 7d for so
    /// long ago
    #[arg(long, value_name = "TIME", value_parser = parse_exact_time)]
    since: Option<u64>,
    /// Only jobs submitted before then
    #[arg(long, value_name = "TIME", value_parser = parse_exact_time)]
    until: Option<u64>,
}

/// Runs the command.
///
/// # Errors
/// `USAGE` for an unknown state or an empty period; the request or the history database failed.
pub async fn history(client: &Client, flags: History) -> Outcome {
    let since_ms = flags.since.unwrap_or(0);
    if flags.until.is_some_and(|until| until <= since_ms) {
        let message = "the period is empty: --since must be before --until";
        return Err(CliError::new(Code::Usage, message));
    }
    let given = flags.list.selection(client).await?;
    let is_limit_given = given.limit.is_some();
    let selection = Selection {
        states: ended_states(&given.states),
        history: true,
        since_ms,
        until_ms: flags.until,
        limit: given.limit.or(Some(DEFAULT_LIMIT)),
        ..given
    };
    let listed = if selection.states.is_empty() {
        Listed::default()
    } else {
        list::list(client, &selection).await?
    };
    let mut warnings = listed.missing.warnings();
    if listed.older.is_some() && !is_limit_given {
        warnings.push(format!(
            "only the newest {DEFAULT_LIMIT} jobs are listed; for others, use --until or --limit"
        ));
    }
    print(client, &listed.jobs, warnings).await?;
    // A script must not take a partial answer for the whole.
    if listed.missing.is_temporary() {
        let message = "the list has only the jobs that are still in the queue";
        return Err(CliError::new(Code::HistoryUnavailable, message));
    }
    Ok(())
}

/// Those of `given` in which a job has ended; all such states if none is given.
fn ended_states(given: &[JobState]) -> Vec<JobState> {
    let is_wanted = |it: &JobState| given.is_empty() || given.contains(it);
    ENDED_STATES.into_iter().filter(is_wanted).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn selects_ended_states() {
        use JobState::{Failed, Running};
        assert_eq!(ended_states(&[]), ENDED_STATES);
        assert_eq!(ended_states(&[Running, Failed]), [Failed]);
        assert!(ended_states(&[Running]).is_empty());
    }
}
