//! Asks the leader to check a job against its role's quota before the job is submitted.

use mete_model::Code;
use mete_proto::batch::v1::{JobSpec, SubmitResponse};

use crate::cli::support::client::Client;
use crate::client::preflight::check_claim;
use crate::error::{CliError, Outcome};

/// Whether a real submission is worth the two extra calls. A dry run is always checked.
pub(super) fn is_needed(spec: &JobSpec) -> bool {
    spec.gang || spec.band != 0
}

/// Prints the leader's warnings about the claim that a dry run of the job has returned.
///
/// # Errors
/// The job's band is not permitted, or the batch framework does not support bands.
pub(super) async fn check(client: &Client, spec: &JobSpec, trial: &SubmitResponse) -> Outcome {
    let Some(claim) = &trial.claim else {
        return Ok(());
    };
    if claim.terms.as_ref().map_or(0, |terms| terms.band) != spec.band {
        let sentence = "the batch framework is too old for --band; upgrade it";
        return Err(CliError::new(Code::Unsupported, sentence));
    }
    check_claim(&client.cluster, claim).await
}
