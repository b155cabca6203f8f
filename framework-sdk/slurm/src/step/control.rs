//! Lists the running steps of a job, through the run on its first node.

use mete_jobs::step_helper::UNEXPECTED;
use mete_sdk::RunId;
use mete_sdk::node::NodeClient;

use super::link::Link;
use super::registry::StepInfo;
use super::wire::{Reply, Request};

/// The running steps, by id.
///
/// # Errors
/// The run cannot be reached, or is another user's.
pub async fn list(
    node: &NodeClient,
    framework: &str,
    run: &RunId,
) -> Result<Vec<StepInfo>, String> {
    let link = Link::remote(node, framework, run).await;
    let mut link = link.map_err(|error| error.to_string())?;
    let Reply::Steps(steps) = link.call(&Request::List).await? else {
        return Err(UNEXPECTED.to_owned());
    };
    Ok(steps)
}
