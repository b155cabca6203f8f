//! `mete batch start`: runs the batch framework.

use std::pin::pin;

use mete_batch::standby::stand_by;
use mete_cli::error::{CliError, Outcome};
use mete_cli::output::note;
use mete_cli::signals::stop_signal;
use mete_client::security::Credentials;
use mete_client::security::wire::MemberKind;
use mete_model::Code;
use mete_sdk::Error;
use tokio::net::TcpListener;

use super::{address_of, announced, bind, publish, with_published};
use crate::config::batch::Batch;
use crate::config::listener_at;

/// Runs the batch framework until SIGINT or SIGTERM. Its tasks keep running.
///
/// # Errors
/// The listener cannot be bound, or the framework's session ended.
pub async fn start(settings: &Batch) -> Outcome {
    if let Some(credentials) = Credentials::of_process() {
        super::check_enrolled(&credentials, MemberKind::Framework)?;
    }
    // The queue keeps running without its hook, which may be on a file system that comes up later.
    if let Some(fault) = settings.hook.fault() {
        note(&format!(
            "warning: {fault}; every submission fails until it can"
        ));
    }
    if settings.standby && settings.history.is_none() {
        note(
            "warning: each host has its own history database, so a takeover on another host leaves \
             gaps in the history; set history.database to a PostgreSQL URL",
        );
    }
    let mut config = settings.config();
    config.history = config.history.filter(|_| has_database(settings));
    config.credentials = Credentials::of_process();
    let mut stop = pin!(stop_signal());
    loop {
        if settings.standby {
            // Report an unusable address now, not at the takeover.
            drop(bind_free_port(settings).await?);
            note("batch stands by: it takes over when no other process with its name is active");
            tokio::select! {
                vacant = Box::pin(stand_by(&mut config)) => vacant.map_err(|it| from_sdk(&it))?,
                () = &mut stop => return Ok(()),
            }
            tracing::info!(target: "mete::event", framework = settings.name, "taking over as the active process");
        }
        let listener = listen(settings).await?;
        let address = address_of(&listener);
        let published = publish(&listener, settings.advertise.as_deref(), &settings.masters).await;
        let text = with_published(format!("batch listens on {address}"), &address, &published);
        config.session.service_address = published;
        let mut ended = Ok(());
        let running = async {
            ended = mete_batch::run(config.clone(), listener, &mut stop).await;
            Ok(())
        };
        announced(&address, text, Box::pin(running)).await?;
        let stands_by = settings.standby && matches!(ended, Err(Error::Superseded | Error::Closed));
        if !stands_by && !is_restored(&ended) {
            return ended.map_err(|error| from_sdk(&error));
        }
    }
}

/// A framework needs no writable directory. Without one, it has only the history in its queue. Any
/// other fault counts as an outage of the database.
fn has_database(settings: &Batch) -> bool {
    use std::io::ErrorKind::{NotADirectory, PermissionDenied, ReadOnlyFilesystem};
    let database = settings.database();
    let Some(Err(error)) = settings.history.is_none().then(|| database.create()) else {
        return true;
    };
    if ![NotADirectory, PermissionDenied, ReadOnlyFilesystem].contains(&error.kind()) {
        return true;
    }
    note(&format!(
        "warning: cannot create {database}: {error}; ended jobs are forgotten when they leave the \
         queue, unless you set history.database"
    ));
    false
}

/// Binds the API's listener. Clients get its address from the masters, so a free port can replace
/// the default one, or the one that a standby's hung predecessor holds.
async fn listen(settings: &Batch) -> Outcome<TcpListener> {
    let may_move = settings.advertise.is_none() && (settings.standby || settings.listen.is_none());
    if may_move && settings.listen.is_none() && settings.name != Batch::default().name {
        return bind_free_port(settings).await;
    }
    match bind(settings.address(), settings.insecure).await {
        Err(error) if may_move && error.is(Code::AddressInUse) => {
            note(&format!("warning: {}; using a free port", error.message));
            bind_free_port(settings).await
        }
        bound => bound,
    }
}

async fn bind_free_port(settings: &Batch) -> Outcome<TcpListener> {
    let mut address = listener_at(settings.address(), true)?;
    address.set_port(0);
    bind(&address.to_string(), settings.insecure).await
}

/// Returns whether a framework ended because its cluster was restored, and reports it if so.
pub fn is_restored(ended: &Result<(), Error>) -> bool {
    let restored = matches!(ended, Err(Error::Restored));
    if restored {
        note("the cluster was restored from a backup: restarting from the restored state");
    }
    restored
}

/// Converts an SDK error to a command-line error.
#[must_use]
pub fn from_sdk(error: &Error) -> CliError {
    let code = error.code().unwrap_or(Code::Internal);
    CliError::new(code, error.to_string()).with_cause_of(error)
}
