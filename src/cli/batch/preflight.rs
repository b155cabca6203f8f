//! Asks the leader to check a job against its role's quota before the job is submitted.

use mete_model::Code;
use mete_proto::batch::v1::{JobSpec, SubmitResponse};
use mete_proto::explain::v1::CheckClaimRequest;
use mete_proto::types::v1::Claim;

use super::show::band_name;
use crate::cli::support::client::{Client, Cluster, explain};
use crate::cli::support::error::{CliError, Outcome};
use crate::cli::support::print::note;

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

/// Prints the leader's warnings about a claim.
///
/// # Errors
/// The claim's band is not permitted.
pub async fn check_claim(cluster: &Cluster, claim: &Claim) -> Outcome {
    let band = claim
        .terms
        .as_ref()
        .map_or("", |terms| band_name(terms.band()));
    let checked = cluster.read(|channel| {
        let request = CheckClaimRequest {
            claim: Some(claim.clone()),
        };
        async move { explain(channel).check_claim(request).await }
    });
    match checked.await {
        Ok(response) => {
            for warning in response.warnings {
                note(&format!("warning: {warning}"));
            }
            Ok(())
        }
        Err(error) if error.is(Code::Invalid) && !band.is_empty() => {
            let command = format!("mete quota set {} --max-band {band}", claim.role);
            Err(error.next(command, "permit the band, as an administrator"))
        }
        // An older master lacks this call, and missing advice must not block a submission.
        Err(_) => Ok(()),
    }
}
