//! The global flags. `cli::support::guard` lists the commands that each applies to.

use clap::{ArgAction, Args};
use mete_common::values;
use mete_model::Span;

use crate::client::completions;
use crate::output::{Color, Format, Style, progress};

/// The global flags.
#[derive(Clone, Debug, Default, Args)]
#[command(next_help_heading = "Global options")]
pub struct Globals {
    /// Name of the cluster in the configuration file
    #[arg(
        long, global = true, value_name = "NAME", env = "METE_CONTEXT", hide_env_values = true,
        add = completions::contexts()
    )]
    pub context: Option<String>,
    /// Address of a master; may be repeated or comma-separated
    #[arg(
        long = "master", global = true, value_name = "HOST:PORT", env = "METE_MASTER",
        hide_env_values = true, value_delimiter = ',', value_parser = values::host_port
    )]
    pub masters: Vec<String>,
    /// Output format
    #[arg(short, long, global = true, value_name = "FORMAT", value_enum)]
    pub output: Option<Format>,
    /// Print only names (same as -o name)
    #[arg(short, long, global = true, conflicts_with = "output")]
    pub quiet: bool,
    /// Log more detail to stderr; repeat for more
    #[arg(short, long, global = true, action = ArgAction::Count)]
    pub verbose: u8,
    /// Read one master's own state, which may be stale; works without a leader
    #[arg(long, global = true)]
    pub local: bool,
    /// Request timeout (30s by default); for `wait` commands and `node drain --wait`, the total time
    #[arg(long, global = true, value_name = "SPAN", value_parser = values::some_time)]
    pub timeout: Option<Span>,
    /// Refresh until Ctrl-C: every SECS, or by default on each change or every 2 seconds
    #[arg(
        long, global = true, value_name = "SECS", num_args = 0..=1, require_equals = true,
        default_missing_value = "0", value_parser = values::pause
    )]
    pub watch: Option<Span>,
    /// Exit with code 9 if anything shown is unhealthy, such as not ready, disconnected or waiting
    #[arg(long, global = true)]
    pub check: bool,
    /// How to report progress on stderr
    #[arg(long, global = true, value_name = "HOW", value_enum, default_value_t)]
    pub progress: progress::Mode,
    /// Do not ask for confirmation
    #[arg(short = 'y', long, global = true)]
    pub yes: bool,
    /// Show what would be done without doing it
    #[arg(long, global = true)]
    pub dry_run: bool,
    /// When to use colour
    #[arg(long, global = true, value_name = "WHEN", value_enum, default_value_t)]
    pub color: Color,
    /// Print only these fields, in this order; use dots for nested fields, as in labels.rack
    #[arg(long, global = true, value_name = "A,B", value_delimiter = ',')]
    pub fields: Vec<String>,
    /// Print only rows whose field has this value; may be repeated
    #[arg(long, global = true, value_name = "FIELD=VALUE", value_parser = values::key_value)]
    pub filter: Vec<(String, String)>,
    /// Sort rows by this field
    #[arg(long, global = true, value_name = "FIELD")]
    pub sort: Option<String>,
    /// The command changes something, and this is not a dry run.
    #[arg(skip)]
    pub is_change: bool,
}

impl Globals {
    /// The output style that these flags select.
    #[must_use]
    pub fn style(&self) -> Style {
        let quiet = if self.quiet {
            Format::Name
        } else {
            Format::default()
        };
        let mut format = self.output.unwrap_or(quiet);
        if self.watch.is_some() && matches!(format, Format::Json | Format::Yaml) {
            // A watch never ends, so it prints one line per item instead of an envelope.
            format = Format::Jsonl;
        }
        Style {
            format,
            fields: self.fields.clone(),
            filter: self.filter.clone(),
            sort: self.sort.clone(),
            check: self.check,
            is_change: self.is_change,
        }
    }
}
