//! `cargo xtask ci`: the tests and the lints, or any steps by name.

use anyhow::Result;
use clap::builder::PossibleValuesParser;

use crate::long;
use crate::steps::{self, Step, gate_steps, long_steps};
use crate::tally::Tally;

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Also run the long suite
    #[arg(long)]
    long: bool,
    /// Fail if a test or a lint is skipped
    #[arg(long, alias = "all")]
    no_skips: bool,
    /// Run only these steps, separated by commas
    #[arg(long, value_name = "STEP", value_delimiter = ',', value_parser = step_names())]
    only: Vec<String>,
    /// Leave out these steps, separated by commas
    #[arg(long, conflicts_with = "only", value_name = "STEP", value_delimiter = ',', value_parser = step_names())]
    skip: Vec<String>,
}

fn step_names() -> PossibleValuesParser {
    PossibleValuesParser::new(gate_steps().chain(long_steps()).map(|it| it.0))
}

pub(crate) fn run(args: &Args) -> Result<Tally> {
    let is_selected = |step: &&Step, by_default: bool| {
        let is_in = |names: &[String]| names.iter().any(|it| it == step.0);
        (by_default && args.only.is_empty() || is_in(&args.only)) && !is_in(&args.skip)
    };
    let gate = gate_steps().filter(|it| is_selected(it, true));
    let mut tally = steps::run(gate, args.no_skips);
    let steps = long_steps().filter(|it| is_selected(it, args.long));
    tally.add(long::run_only(steps)?);
    Ok(tally)
}
