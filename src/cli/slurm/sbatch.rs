//! `sbatch`.

use crate::error::Outcome;
use crate::globals::Globals;

pub(super) async fn run(_globals: &Globals, _words: &[String]) -> Outcome<u8> {
    Err(super::usage("not implemented"))
}
