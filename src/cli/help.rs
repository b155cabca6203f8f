//! `mete help`: prints command help, the embedded reason-code pages and the output schema.

use clap::Args;
use mete_cli::client::completions;
use mete_cli::error::{CliError, Outcome};
use mete_cli::output::{Listing, Style, Table, nearest, out, view};
use mete_model::Code;

use super::Cli;

macro_rules! pages {
    ($($code:ident)*) => {
        /// Each reason code and its page.
        const PAGES: &[(&str, &str)] = &[$((
            stringify!($code),
            include_str!(concat!("../../docs/errors/", stringify!($code), ".md")),
        ),)*];
    };
}

pages! {
    ADDRESS_IN_USE AGENT_DRAINING AGENT_GONE AGENT_UNAVAILABLE AGENT_WIPED ALREADY_EXISTS
    BOOKING CAPPED GPU_IDLE HISTORY_UNAVAILABLE HOOK_FAILED KEPT_FOR_GPUS MAINTENANCE POLICY
    STARTS_FAILING SUSPENDED
    ALREADY_TERMINAL AMBIGUOUS BEGIN_TIME BUNDLE_SPLIT BUSY CALL_GAP CHECK_FAILED COMPACTED CONFLICT
    CONSTRAINED CORES_SHORT CPU_SHORT DEADLINE DECLINED DENIED DEPENDENCY DEVICE_GONE DEVICE_SHORT
    DISK_FULL DISK_PRESSURE DISK_SHORT DUPLICATE_AGENT EARMARKED ENDING EVICTED EXEC_FAILED
    EXIT_CODE EXIT_UNKNOWN FAIR_WAIT FILE FRAMEWORK_AWAY GANG_BELOW_MINIMUM GONE_BY_OPERATOR HELD
    HUGE_PAGES_EXHAUSTED INFEASIBLE INTERNAL INVALID IN_USE KILLED_BY_FRAMEWORK KILLED_BY_OPERATOR
    KILLED_BY_TEARDOWN LAUNCH_TIMEOUT LOG_INCOMPLETE LUMP_BLOCKED MASTER_REMOVED MEMORY_SHORT
    NAMES_OFFERED NAMES_TAKEN NEVER_STARTED NODE_DECLINED NODE_OUT_OF_MEMORY NODE_REBOOTED
    NODE_UNREACHABLE NOTHING_WAITS NOT_ALIGNED NOT_ALONE NOT_DECIDED NOT_ENOUGH NOT_FOUND NOT_LEADER
    NOT_LOOPBACK NOT_OFFERED NOT_ON_NODE NOT_READY NOT_REPLACEABLE NO_AGENTS NO_CAPACITY NO_CONTEXT
    NO_DEVICE NO_LEADER NO_SHAPE OFFERED OFFER_EXPIRED OFFER_RESCINDED OK ORDER OUT_OF_CONTACT
    OUT_OF_MEMORY PAGES_SHORT PART_TAKEN PORTS_SHORT PREPARE_FAILED QUEUE_HELD QUORUM_LOSS
    QUOTA_BORROW_EXHAUSTED QUOTA_LIMIT RECLAIMING REPLACED RESTORED SIGNAL SNAPSHOT_DAMAGED
    SNAPSHOT_FOREIGN STALE_DEMAND STALE_EPOCH STALE_INCARNATION STATE_BROKEN STATE_DIRECTORY
    STATE_LOCKED STORE_DAMAGED STORE_FULL SUPERVISOR_LOST TAINTED TASK_STUCK THROTTLED TIMED_OUT
    TIME_LIMIT TOO_SMALL TORN_DOWN UNKNOWN UNREACHABLE UNSUPPORTED USAGE
}

/// `help`.
#[derive(Clone, Debug, Args)]
pub struct Help {
    /// A command such as `batch run`, a reason code such as NO_CAPACITY, `codes` to list all reason
    /// codes, or `schema` for the JSON Schema of the output
    #[arg(value_name = "CODE|TOPIC", add = completions::codes())]
    pub topic: Vec<String>,
}

/// Prints the help that was asked for.
///
/// # Errors
/// `NOT_FOUND` with the nearest code or command.
pub fn help(topic: &[String], style: &Style) -> Outcome {
    match topic {
        [word] if word == "codes" => codes().print(style),
        #[cfg(feature = "full")]
        [word] if word == "schema" => out(&super::schema::document()),
        #[cfg(not(feature = "full"))]
        [word] if word == "schema" => Err(crate::demo_build::lacks("the schema")),
        [word] if word.contains('_') || *word == word.to_uppercase() => page(word),
        words => command(words),
    }
}

view! {
    struct CodeView as "CodeList" { name: String, about: String }
}

/// One line for each code.
fn codes() -> Listing {
    let about = |page: &'static str| {
        let mut lines = page.lines().skip(1);
        lines.find(|line| !line.is_empty()).unwrap_or_default()
    };
    Table::new("CodeList", PAGES, |&(code, page)| {
        CodeView::new(code, about(page))
    })
    .column("CODE", |&(code, _)| code)
    .column("ABOUT", |&(_, page)| about(page))
    .finish(None)
}

fn page(word: &str) -> Outcome {
    let code = word.to_uppercase();
    if let Some((_, page)) = PAGES.iter().find(|(known, _)| *known == code) {
        return out(page);
    }
    let known: Vec<&str> = PAGES.iter().map(|(code, _)| *code).collect();
    let near =
        nearest(&code, &known).map_or_else(String::new, |near| format!("; did you mean '{near}'?"));
    Err(CliError::new(
        Code::NotFound,
        format!("unknown reason code '{code}'{near}"),
    )
    .next("mete help codes", "list all reason codes"))
}

fn command(words: &[String]) -> Outcome {
    #[cfg(not(feature = "full"))]
    crate::demo_build::check_command(&words.join(" "))?;
    let root = Cli::documented();
    let mut command = &root;
    for word in words {
        command = command.find_subcommand(word).ok_or_else(|| {
            let known: Vec<&str> = command
                .get_subcommands()
                .map(clap::Command::get_name)
                .collect();
            let near = nearest(word, &known)
                .map_or_else(String::new, |near| format!("; did you mean '{near}'?"));
            let message = format!("unknown command '{}'{near}", words.join(" "));
            CliError::new(Code::NotFound, message)
                .next("mete help", "list all commands")
                .next("mete help codes", "list all reason codes")
        })?;
    }
    out(&command.clone().render_long_help().to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn codes_and_pages_match() {
        for code in Code::ALL {
            let found = PAGES.iter().any(|(known, _)| *known == code.as_str());
            assert!(found, "{code} has no page in src/cli/help.rs");
        }
        for (known, page) in PAGES {
            assert!(known.parse::<Code>().is_ok(), "{known} is no code");
            assert!(
                page.starts_with(&format!("# {known}\n")),
                "{known}: another code's page"
            );
        }
    }

    #[test]
    fn unknown_topic_suggests_nearest() {
        let error = help(&["NO_CAPACTY".to_owned()], &Style::default()).expect_err("unknown");
        assert!(error.message.contains("NO_CAPACITY"), "{error}");
        let error =
            help(&["node".to_owned(), "lst".to_owned()], &Style::default()).expect_err("unknown");
        assert!(error.message.contains("did you mean 'list'"), "{error}");
        assert_eq!(error.exit, 3);
    }
}
