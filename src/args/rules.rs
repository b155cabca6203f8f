//! Job options for scheduling, retries, output files and placement. Each is both a flag and a
//! job-file key.

use clap::Args;
use mete_model::{Span, signal};
use serde::Deserialize;

use super::moments::Moment;
use super::values;

/// When a job runs.
#[derive(Clone, Debug, Default, PartialEq, Eq, Args, Deserialize)]
#[serde(deny_unknown_fields, default)]
#[command(next_help_heading = "When it runs")]
pub struct When {
    /// Other jobs that go before it: afterok:train-41,afterany:prep-3/0-4 waits for both, with ? in
    /// place of the comma for either. Also after, afternotok, aftercorr and singleton
    #[arg(short = 'd', long, value_name = "SPEC", value_parser = values::some_text)]
    pub dependency: Option<String>,
    /// A job that goes before it: JOB or JOB:ok, JOB:notok, JOB:any, JOB:begun, JOB:each; may be
    /// repeated
    #[arg(long, value_name = "JOB[:HOW]", value_parser = values::after)]
    pub after: Vec<After>,
    /// Wait on when other jobs have ended so that it can never run; else it is cancelled
    #[arg(long)]
    pub keep_unmet: bool,
    /// Wait until it is released
    #[arg(long)]
    pub hold: bool,
    /// Not before: now+2h, 16:00 or 2026-07-01T08:00
    #[arg(long, value_name = "WHEN")]
    pub begin: Option<Moment>,
    /// Over by then, or not at all
    #[arg(long, value_name = "WHEN")]
    pub deadline: Option<Moment>,
}

/// How a job ends and when it is retried.
#[derive(Clone, Debug, Default, PartialEq, Eq, Args, Deserialize)]
#[serde(deny_unknown_fields, default)]
#[command(next_help_heading = "How it ends")]
pub struct Ends {
    /// Send the command a signal some time before its time limit, and before it is evicted:
    /// USR1@60s
    #[arg(long, value_name = "SIGNAL@SPAN")]
    pub signal: Option<SignalAhead>,
    /// Only these failures are tried again: exit codes, signals such as SIGKILL, reasons such as
    /// OUT_OF_MEMORY or TIME_LIMIT
    #[arg(long, value_name = "LIST", value_delimiter = ',', value_parser = values::some_text)]
    pub retry_on: Vec<String>,
    /// Exit codes that are a success, beside 0
    #[arg(long, value_name = "LIST", value_delimiter = ',')]
    pub success_codes: Vec<u8>,
    /// Do not run it again when its node is lost or its resources are taken back
    #[arg(long)]
    pub no_requeue: bool,
    /// End an attempt when a device of it fails, as if its node were lost; else it goes on
    #[arg(long)]
    pub end_with_device: bool,
}

/// Where output goes.
#[derive(Clone, Debug, Default, PartialEq, Eq, Args, Deserialize)]
#[serde(deny_unknown_fields, default)]
#[command(next_help_heading = "Its output")]
pub struct Files {
    /// A file on the node in place of its log, such as %x-%j.out: %x name, %j number, %A and %a
    /// array and index, %N node, %u user, %t rank
    #[arg(long, value_name = "PATTERN", value_parser = values::some_text)]
    pub out: Option<String>,
    /// Another file for what is written to stderr
    #[arg(long, value_name = "PATTERN", value_parser = values::some_text)]
    pub err: Option<String>,
    /// Write behind what the files hold
    #[arg(long)]
    pub append: bool,
}

/// Where a job may run.
#[derive(Clone, Debug, Default, PartialEq, Eq, Args, Deserialize)]
#[serde(deny_unknown_fields, default)]
#[command(next_help_heading = "Where it runs")]
pub struct Places {
    /// Only on nodes, or with devices, of which this is so: gpu=a100, zone!=a|b, rack, !old,
    /// node=n1|n2, dev/gpu:memory_gib>=40; may be repeated
    #[arg(long, value_name = "TEST", value_delimiter = ',', value_parser = values::some_text)]
    pub constraint: Vec<String>,
    /// All of it where one label has one value, such as rack; rack? where that is only preferred
    #[arg(long, value_name = "LABEL", value_parser = values::some_text)]
    pub together: Vec<String>,
    /// Spread over the values of a label: zone evenly, node:2 two at a node at the most
    #[arg(long, value_name = "LABEL[:MOST]", value_parser = values::some_text)]
    pub spread: Option<String>,
    /// A taint that does not matter; may be repeated
    #[arg(long, value_name = "TAINT", value_parser = values::some_text)]
    pub tolerate: Vec<String>,
}

/// A dependency in Slurm's syntax, converted from `JOB:HOW`.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
#[serde(try_from = "String")]
pub struct After(pub String);

impl TryFrom<String> for After {
    type Error = String;

    fn try_from(text: String) -> Result<Self, String> {
        values::after(&text)
    }
}

/// A signal that is sent some time before a task is stopped.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
#[serde(try_from = "String")]
pub struct SignalAhead {
    /// Its number.
    pub signal: u8,
    /// How long before.
    pub before: Span,
}

impl TryFrom<String> for SignalAhead {
    type Error = String;

    fn try_from(text: String) -> Result<Self, String> {
        text.parse()
    }
}

impl std::str::FromStr for SignalAhead {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let (signal, before) = text.split_once('@').unwrap_or((text, "60s"));
        Ok(Self {
            signal: signal_number(signal)?,
            before: values::some_time(before)?,
        })
    }
}

/// `USR1`, `SIGUSR1` or `10`.
pub fn signal_number(text: &str) -> Result<u8, String> {
    let upper = text.to_uppercase();
    let name = upper.strip_prefix("SIG").unwrap_or(&upper);
    let named = signal::number_of(&format!("SIG{name}"));
    let number = named.or_else(|| name.parse().ok().filter(|number| (1..=64).contains(number)));
    number.ok_or_else(|| format!("'{text}' is no signal; use a name such as USR1, or a number"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn signals_have_names_and_numbers() {
        for text in ["USR1", "sigusr1", "10"] {
            assert_eq!(signal_number(text), Ok(10));
        }
        assert_eq!(signal_number("TERM"), Ok(15));
        assert_eq!(signal_number("SYS"), Ok(31));
        for bad in ["", "0", "65", "USR9"] {
            assert!(signal_number(bad).is_err(), "{bad}");
        }
        let ahead: SignalAhead = "USR2@5m".parse().expect("a signal");
        assert_eq!((ahead.signal, ahead.before), (12, Span::minutes(5)));
        assert!("USR2@soon".parse::<SignalAhead>().is_err());
    }
}
