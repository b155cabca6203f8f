//! Sends edits of the site policy, for `mete policy`, `sacctmgr` and `scontrol`.

use mete_client::policy::{edit, service};
use mete_model::policy::Edit;
use mete_proto::admin::v1::{EditPolicyRequest, EditPolicyResponse};

use crate::command::Client;
use crate::error::Outcome;
use crate::people;

/// Makes all the edits or none.
///
/// # Errors
/// The call fails or is refused.
pub async fn send(client: &Client, edits: &[Edit], dry_run: bool) -> Outcome<EditPolicyResponse> {
    let request = EditPolicyRequest {
        edits: edits.iter().map(edit::write).collect(),
        dry_run,
    };
    let call = |channel| async { service(channel).edit_policy(request.clone()).await };
    let mut answer = Box::pin(client.cluster.call(call)).await?;
    answer.warnings.extend(people::unknown_in_edits(edits));
    Ok(answer)
}
