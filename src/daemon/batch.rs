//! `mete batch start`: runs the batch framework.

use mete_client::security::Credentials;
use mete_client::security::wire::MemberKind;
use tokio::net::TcpListener;

use super::{address_of, announced, bind, publish, stop_signal, with_published};
use crate::config::batch::Batch;
use crate::error::{CliError, Outcome};
use crate::output::note;

/// Runs the batch framework until SIGINT or SIGTERM. Its tasks keep running.
///
/// # Errors
/// The listener cannot be bound, or the framework's session ended.
pub async fn start(settings: &Batch) -> Outcome {
    if let Some(credentials) = Credentials::of_process() {
        super::check_enrolled(&credentials, MemberKind::Framework)?;
    }
    let listener = bind(&settings.listen, settings.insecure).await?;
    let address = address_of(&listener);
    let published = publish(&listener, settings.advertise.as_deref(), &settings.masters).await;
    let running = Box::pin(serve(settings, listener, &address, &published));
    let text = with_published(format!("batch listens on {address}"), &address, &published);
    announced(&address, text, running).await
}

/// Runs the framework, and restarts it with empty memory after the cluster is restored.
async fn serve(
    settings: &Batch,
    mut listener: TcpListener,
    address: &str,
    published: &str,
) -> Outcome {
    let mut config = settings.config();
    config.credentials = Credentials::of_process();
    published.clone_into(&mut config.session.service_address);
    loop {
        let ended = mete_batch::run(config.clone(), listener, stop_signal()).await;
        if !is_restored(&ended) {
            return ended.map_err(|error| from_sdk(&error));
        }
        listener = bind(address, settings.insecure).await?;
    }
}

/// Returns whether a framework ended because its cluster was restored, and reports it if so.
pub fn is_restored(ended: &Result<(), mete_sdk::Error>) -> bool {
    let restored = matches!(ended, Err(mete_sdk::Error::Restored));
    if restored {
        note("the cluster was restored from a backup: restarting from the restored state");
    }
    restored
}

/// Converts an SDK error to a command-line error.
#[must_use]
pub fn from_sdk(error: &mete_sdk::Error) -> CliError {
    let code = error.code().unwrap_or(mete_model::Code::Internal);
    CliError::new(code, error.to_string())
}
