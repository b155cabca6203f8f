//! Opens exec and attach sessions on a task's agent, and relays them to the terminal.

pub mod relay;
pub mod terminal;

use std::time::Duration;

use mete_model::Code;
use mete_sdk::Error;
use mete_sdk::node::NodeClient;

use crate::command::Client;
use crate::error::{CliError, Outcome};
use crate::logs::Source;

/// Delay before retrying a busy agent.
pub const RETRY_INTERVAL: Duration = Duration::from_millis(200);

/// Long enough to survive a busy machine, because dropping a session kills its command.
const AGENT_TIMEOUT: Duration = Duration::from_secs(60);

/// The agent of a task.
pub fn agent(source: &Source) -> NodeClient {
    let dialer = mete_client::Dialer::default().keepalive_timeout(AGENT_TIMEOUT);
    NodeClient::new(dialer.shared(), &source.node_address)
}

/// Opens a session. Retries until the request timeout while the agent answers `BUSY`, as it does
/// for a task that is still starting.
pub async fn open<T, F>(
    client: &Client,
    source: &Source,
    open: impl Fn(NodeClient) -> F,
) -> Outcome<T>
where
    F: Future<Output = mete_sdk::Result<T>>,
{
    let until = tokio::time::Instant::now() + client.cluster.timeout();
    loop {
        let error = match open(agent(source)).await {
            Ok(opened) => return Ok(opened),
            Err(error) => error,
        };
        let is_transient = error.code() == Some(Code::Busy);
        if !is_transient || tokio::time::Instant::now() >= until {
            return Err(refused(source, &error));
        }
        tokio::time::sleep(RETRY_INTERVAL).await;
    }
}

/// Converts an SDK error.
pub fn refused(source: &Source, error: &Error) -> CliError {
    let code = error.code();
    let label = &source.label;
    let message = match (error, code) {
        (Error::Refused(reason) | Error::Unavailable(reason), Some(_)) => {
            format!("{label}: {}", reason.detail)
        }
        (Error::Unavailable(_), None) => {
            format!("{label}: the node's agent does not answer")
        }
        (other, _) => format!("{label}: {other}"),
    };
    let error = CliError::new(code.unwrap_or(Code::Unreachable), message).with_cause_of(error);
    if error.is(Code::Unreachable) {
        return error.detail(format!("agent address: {}", source.node_address));
    }
    error
}
