//! The site policy for clients: its file in TOML, and the call that fetches it.

pub mod budgets;
pub mod edit;
mod parse;
mod render;
#[cfg(test)]
mod tests;
mod values;

use mete_model::policy::Policy;
use mete_proto::admin::v1::GetPolicyRequest;
use mete_proto::admin::v1::policy_service_client::PolicyServiceClient;
use mete_proto::convert::policy::read_policy;
use mete_proto::convert::{At, Faults};
use tonic::Status;
use tonic::transport::Channel;

pub use self::parse::{PolicyFile, parse};
pub use self::render::{measure_name, render, render_value, render_weight};
use crate::admin::{Cluster, Error};

/// Maximum size of an answer. The history can hold several versions of a large policy.
const MAX_MESSAGE_BYTES: usize = 64 << 20;

/// The policy service on a channel.
#[must_use]
pub fn service(channel: Channel) -> PolicyServiceClient<Channel> {
    PolicyServiceClient::new(channel).max_decoding_message_size(MAX_MESSAGE_BYTES)
}

/// The revision of the policy's last change, and the policy.
///
/// # Errors
/// `UNIMPLEMENTED` if it has a rule of a later release; as [`Cluster::read`].
pub async fn fetch(cluster: &Cluster) -> Result<(u64, Policy), Error> {
    let call = |channel| async {
        let request = GetPolicyRequest::default();
        service(channel).get_policy(request).await
    };
    let response = cluster.read(call).await?;
    let mut faults = Faults::new();
    let policy = read_policy(response.policy.unwrap_or_default(), At::ROOT, &mut faults);
    let policy = faults.finish(policy).map_err(|faults| {
        Status::unimplemented(format!("upgrade this program to read the policy: {faults}"))
    })?;
    Ok((response.revision, policy))
}
