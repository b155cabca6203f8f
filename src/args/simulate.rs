//! Arguments of `mete simulate`.

use clap::Args;

/// `simulate`.
#[derive(Clone, Debug, Args)]
#[command(
    after_help = "A seed gives the same history on every machine. To replay a failure, use --seed \
                  N --trace."
)]
pub struct Simulate {
    /// Number of consecutive seeds to run
    #[arg(long, value_name = "N", default_value_t = 100, conflicts_with = "seed",
          value_parser = clap::value_parser!(u64).range(1..))]
    pub seeds: u64,
    /// First seed
    #[arg(
        long,
        value_name = "SEED",
        default_value_t = 1,
        conflicts_with = "seed"
    )]
    pub from: u64,
    /// Run only this seed
    #[arg(long, value_name = "SEED")]
    pub seed: Option<u64>,
    /// Print the seed's events with their virtual times in milliseconds
    #[arg(long, requires = "seed")]
    pub trace: bool,
}
