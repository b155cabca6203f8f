//! Lists and signals the running steps of a job, through the run on its first node.

use mete_sdk::node::NodeClient;
use mete_sdk::{Code, Error, Reason, RunId};

use super::link::{Link, UNEXPECTED};
use super::registry::StepInfo;
use super::wire::{Reply, Request};

/// Which processes of a job get a signal.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Target {
    Main,
    /// The tasks of one step, or of all.
    Steps(Option<u32>),
}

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
    ask(link.map_err(|error| error.to_string())?, &Request::List).await
}

/// Signals the tasks of one step, or of all steps.
pub(crate) async fn signal(link: Link, step: Option<u32>, signal: u8) -> Result<(), Error> {
    let refused = |code, detail: String| Err(Error::Refused(Reason::new(code, detail)));
    match (
        ask(link, &Request::SignalSteps { step, signal }).await,
        step,
    ) {
        (Ok(steps), Some(step)) if steps.is_empty() => {
            refused(Code::NotFound, format!("step {step} is not running"))
        }
        (Ok(_), _) => Ok(()),
        (Err(detail), _) => refused(Code::Unreachable, detail),
    }
}

async fn ask(mut link: Link, request: &Request) -> Result<Vec<StepInfo>, String> {
    let Reply::Steps(steps) = link.call(request).await? else {
        return Err(UNEXPECTED.to_owned());
    };
    Ok(steps)
}
