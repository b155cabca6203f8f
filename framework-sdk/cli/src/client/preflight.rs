//! Asks the leader to check a claim against its role's quota before the claim is made.

use mete_model::Code;
use mete_proto::explain::v1::CheckClaimRequest;
use mete_proto::types::v1::Claim;

use super::{Cluster, explain};
use crate::error::Outcome;
use crate::output::display::band_name;
use crate::output::note;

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
        // Missing advice must not block a submission.
        Err(_) => Ok(()),
    }
}
