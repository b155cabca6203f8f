//! `mete kube start` in a pod of `mete kube manifests kubelet`: enrols, stands by, and runs the
//! framework while the scheduler in the same pod leads.

use std::time::Duration;

use futures_util::FutureExt as _;
use mete_cli::error::{CliError, Outcome};
use mete_cli::output::note;
use mete_cli::signals::stop_signal;
use mete_client::admin::Cluster;
use mete_client::security::Credentials;
use mete_client::security::rights::is_within;
use mete_common::metrics::readiness;
use mete_common::shell::quote;
use mete_kubernetes::check::missing_role;
use mete_kubernetes::sidecar::{Election, EnrolError, StoredCredentials};
use mete_kubernetes::{Config, Error, webhook};
use mete_model::Code;
use tokio::task::JoinSet;

use super::{
    MAINTENANCE_INTERVAL, RETRY_INTERVAL, advised, require_privileged, token_command,
    wait_for_rights,
};
use crate::config::kube::Kube;
use crate::daemon::bind;

const MASTER_TIMEOUT: Duration = Duration::from_secs(5);

pub(super) async fn start(mut settings: Kube) -> Outcome {
    let stop = stop_signal().shared();
    let client = settings.config().client().await;
    let client = client.map_err(|error| advised(&error, &settings.role))?;
    // Every pod has this tmpfs. An emptyDir would make `kubectl drain` refuse the node.
    let memory = std::path::Path::new("/dev/shm");
    let home =
        tempfile::tempdir_in(memory).map_err(|error| CliError::file("write", memory, &error))?;
    let stored = StoredCredentials::new(&client, home.path());
    // It runs in both pods, and does not depend on the masters.
    let mut webhook = JoinSet::new();
    if settings.webhook {
        let listener = bind(&format!("0.0.0.0:{}", webhook::PORT), true).await?;
        let (client, config) = (client.clone(), settings.config());
        webhook.spawn(async move { Box::pin(webhook::serve(&client, &config, listener)).await });
    }
    let cluster = tokio::select! {
        cluster = Box::pin(connect(&mut settings, &stored)) => cluster?,
        () = stop.clone() => return Ok(()),
    };
    let election = Election::new(&client, &settings.config());
    let renew = async {
        match Credentials::of_process() {
            Some(credentials) => credentials.maintain(MAINTENANCE_INTERVAL).await,
            None => std::future::pending().await,
        }
    };
    tokio::select! {
        ended = Box::pin(follow(&settings, &election, &cluster, &stored, stop)) => ended,
        never = Box::pin(renew) => never,
    }
}

/// Waits until the framework could subscribe. The pod is not ready before, so a rollout with bad
/// settings leaves the old pods in place.
async fn connect(settings: &mut Kube, stored: &StoredCredentials) -> Outcome<Cluster> {
    let config = settings.config();
    let credentials = Box::pin(enrol(stored, &config)).await?;
    Credentials::set_for_process(credentials.clone());
    if let Some(credentials) = credentials {
        let rights = Box::pin(wait_for_rights(&credentials, &settings.masters)).await;
        let rights = rights.map_err(|error| with_token_hint(error, &settings.name))?;
        require_privileged(&rights, &settings.name)?;
        let allowed = rights.daemon.unwrap_or_default().roles;
        let is_allowed =
            |role: &str| allowed.is_empty() || allowed.iter().any(|it| is_within(role, it));
        if let Some(role) = config.session.roles.iter().find(|it| !is_allowed(it)) {
            let error = CliError::new(
                Code::Denied,
                format!("the framework is not enrolled for role {role}"),
            );
            return Err(with_token_hint(error, &settings.name));
        }
        credentials.add_masters(&settings.masters);
        settings.masters = credentials.masters();
    }
    let cluster = Cluster::new(settings.masters.clone(), MASTER_TIMEOUT);
    loop {
        match missing_role(&cluster, &config).await {
            Ok(None) => return Ok(cluster),
            Ok(Some(role)) => {
                tracing::warn!(role, "waiting for the role; create it with mete quota set")
            }
            Err(error) => tracing::warn!(%error, "cannot read the roles; retrying"),
        }
        tokio::time::sleep(RETRY_INTERVAL).await;
    }
}

async fn enrol(stored: &StoredCredentials, config: &Config) -> Outcome<Option<Credentials>> {
    loop {
        let error = match stored.load(config).await {
            Ok(credentials) => return Ok(credentials),
            Err(EnrolError::Join(error)) => error.into(),
            Err(EnrolError::Token(why)) => CliError::new(Code::Denied, why),
            Err(error) => CliError::new(Code::File, error.to_string()),
        };
        if error.is(Code::Denied) {
            return Err(with_token_hint(error, &config.session.name));
        }
        tracing::warn!(%error, "cannot enrol yet; retrying");
        tokio::time::sleep(RETRY_INTERVAL).await;
    }
}

fn with_token_hint(error: CliError, name: &str) -> CliError {
    error
        .next(
            format!("mete access rm framework:{}", quote(&name)),
            "revoke the old credentials, if any",
        )
        .next(token_command(name), "issue a token")
        .next(
            "mete kube manifests kubelet --token TOKEN | kubectl apply -f -",
            "install it",
        )
}

/// Alternates between standby and active, as the scheduler's Lease moves.
async fn follow(
    settings: &Kube,
    election: &Election,
    cluster: &Cluster,
    stored: &StoredCredentials,
    stop: impl Future<Output = ()> + Clone,
) -> Outcome {
    let pod = rustix::system::uname()
        .nodename()
        .to_string_lossy()
        .into_owned();
    loop {
        note("kube stands by: it takes over when the scheduler in this pod leads");
        let standby = readiness(|| Ok(()));
        tokio::select! {
            () = election.until(|leader| leader == pod) => drop(standby),
            never = election.replace_disconnected_leader(cluster) => never,
            () = stop.clone() => return Ok(()),
        }
        let listener = bind(&settings.listen, false).await?;
        let ready = || note("kube serves the kube-scheduler in this pod");
        let deposed = async {
            tokio::select! {
                () = election.until(|leader| leader != pod) => {}
                never = stored.maintain(MAINTENANCE_INTERVAL) => never,
                () = stop.clone() => {}
            }
        };
        let mut config = settings.config();
        // The masters may have been replaced while this pod stood by.
        if let Some(credentials) = Credentials::of_process() {
            credentials.add_masters(&settings.masters);
            config.session.masters = credentials.masters();
        }
        match Box::pin(mete_kubernetes::run(config, listener, ready, deposed)).await {
            Ok(()) | Err(Error::Session(mete_sdk::Error::Restored)) => {}
            Err(error) if error.code() == Code::StaleIncarnation => {}
            Err(error) => return Err(advised(&error, &settings.role)),
        }
    }
}
