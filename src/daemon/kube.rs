//! `mete kube`: runs the Kubernetes framework, prints the manifests that it needs, and checks that
//! they are applied.

mod check;
mod manifests;
mod sidecar;

use std::time::Duration;

use clap::Subcommand;
use mete_cli::error::{CliError, Outcome};
use mete_cli::globals::Globals;
use mete_cli::output::{Style, note};
use mete_cli::signals::stop_signal;
use mete_client::security::Credentials;
use mete_client::security::wire::{MemberKind, Rights};
use mete_common::shell::quote;
use mete_model::Code;

pub(crate) use self::manifests::ManifestsView;
use super::bind;
use super::service::with_role_hint;
use crate::config::flags::Flags;
use crate::config::kube::Kube;
use crate::config::sources::{load, load_local};

const RETRY_INTERVAL: Duration = Duration::from_secs(1);
const MAINTENANCE_INTERVAL: Duration = Duration::from_secs(60);

/// `kube …`.
#[derive(Clone, Debug, Subcommand)]
pub enum Command {
    /// Run the Kubernetes framework in the foreground; its pods keep running when it stops
    Start(Flags<Kube>),
    /// Print the Kubernetes objects or scheduler configuration that the framework needs
    Manifests(Box<manifests::KubeManifests>),
    /// Check that a Kubernetes cluster is set up for the framework; in kubelet mode, also schedule a probe pod
    Check(Flags<Kube>),
    /// Wait for SIGINT or SIGTERM, as the program of a placeholder pod
    Pause,
}

/// `mete kube …`.
///
/// # Errors
/// The framework cannot start, or the check cannot run.
pub async fn run(flags: Command, globals: &Globals, style: &Style) -> Outcome<u8> {
    match flags {
        Command::Start(flags) => {
            let local = load_local(&flags)?.settings;
            if local.sidecar {
                let running = Box::pin(sidecar::start(local.clone()));
                return super::supervised("kube", local.metrics.as_deref(), running)
                    .await
                    .map(|()| 0);
            }
            let resolved = load(&flags, globals)?;
            super::supervised(
                "kube",
                resolved.settings.metrics.as_deref(),
                Box::pin(start(&resolved.settings)),
            )
            .await
            .map(|()| 0)
        }
        Command::Manifests(flags) => Box::pin(manifests::print(&flags, globals, style))
            .await
            .map(|()| 0),
        Command::Check(flags) => Box::pin(check::run(&flags, globals, style)).await,
        Command::Pause => {
            stop_signal().await;
            Ok(0)
        }
    }
}

/// Runs the Kubernetes framework until SIGINT or SIGTERM. Its pods keep running.
///
/// # Errors
/// The API server is unreachable, the framework is not enrolled as privileged, or its session ended.
pub async fn start(settings: &Kube) -> Outcome {
    let Some(credentials) = Credentials::of_process() else {
        return Box::pin(serve(settings, "http")).await;
    };
    tokio::select! {
        rights = Box::pin(wait_for_rights(&credentials, &settings.masters)) => {
            require_privileged(&rights?, &settings.name)?;
        }
        () = stop_signal() => return Ok(()),
    }
    tokio::select! {
        served = Box::pin(serve(settings, "https")) => served,
        never = Box::pin(credentials.maintain(MAINTENANCE_INTERVAL)) => never,
    }
}

/// Asks the stored and the configured masters for the framework's rights until one answers.
async fn wait_for_rights(credentials: &Credentials, configured: &[String]) -> Outcome<Rights> {
    let mut stored = credentials.masters();
    stored.retain(|it| !configured.contains(it));
    credentials.learn_masters(&[configured, stored.as_slice()].concat());
    loop {
        match credentials.rights().await.map_err(CliError::from) {
            Err(error) if error.is_transient() || error.is(Code::Internal) => {
                let causes = error.facts.join("; ");
                tracing::warn!(%error, causes, "cannot confirm the enrolment; retrying");
            }
            answer => return answer,
        }
        tokio::time::sleep(RETRY_INTERVAL).await;
    }
}

/// Pods may run as root and use the host's namespaces, which only a privileged framework may ask for.
fn require_privileged(rights: &Rights, name: &str) -> Outcome {
    let profile = rights.daemon.as_ref();
    if profile
        .is_some_and(|it| it.kind() == MemberKind::Framework && it.name == name && it.privileged)
    {
        return Ok(());
    }
    let identity = &rights.identity;
    let text = format!("{identity} is not enrolled as the privileged framework '{name}'");
    Err(CliError::new(Code::Denied, text)
        .next(token_command(name), "as an admin, issue a token")
        .next("mete join TOKEN", "enrol the framework on this machine"))
}

fn token_command(name: &str) -> String {
    format!(
        "mete token create framework --name {} --privileged",
        quote(&name)
    )
}

async fn serve(settings: &Kube, scheme: &str) -> Outcome {
    let config = settings.config();
    let mut listen = settings.listen.clone();
    loop {
        let listener = tokio::select! {
            listener = Box::pin(wait_until_active(settings, &listen)) => listener?,
            () = stop_signal() => return Ok(()),
        };
        let address = listener.local_addr().map(|address| address.to_string());
        listen = address.unwrap_or(listen);
        let ready = || {
            note(&format!(
                "kube serves the kube-scheduler on {scheme}://{listen}"
            ))
        };
        let running = mete_kubernetes::run(config.clone(), listener, ready, stop_signal());
        match Box::pin(running).await {
            Ok(()) => return Ok(()),
            Err(mete_kubernetes::Error::Session(mete_sdk::Error::Restored)) => {
                note("the cluster was restored from a backup: restarting from the restored state");
            }
            Err(error) if settings.standby && error.code() == Code::StaleIncarnation => {}
            Err(error) => return Err(advised(&error, &settings.role)),
        }
    }
}

/// Waits until this process is the active one, then binds the listener. A standby does not listen,
/// so a single address, local or behind a load balancer, always reaches the active process.
async fn wait_until_active(settings: &Kube, listen: &str) -> Outcome<tokio::net::TcpListener> {
    let any_address = settings.insecure || Credentials::of_process().is_some();
    let failed = |error| advised(&error, &settings.role);
    loop {
        if settings.standby {
            let _ready = mete_common::metrics::readiness(|| Ok(()));
            note("kube stands by: it takes over when no other process with its name is active");
            mete_kubernetes::stand_by(&settings.config())
                .await
                .map_err(failed)?;
        }
        match bind(listen, any_address).await {
            Err(error) if settings.standby && error.is(Code::AddressInUse) => {}
            bound => return bound,
        }
        // The previous process hangs and still holds the address. Until it exits, no new pods are
        // scheduled, but everything else works.
        let temporary = bind("127.0.0.1:0", false).await?;
        let ready = || {
            note(&format!(
                "kube manages nodes and pods but cannot schedule; stop the process that listens \
                 on {listen}"
            ))
        };
        let meanwhile =
            mete_kubernetes::run(settings.config(), temporary, ready, std::future::pending());
        let freed = async {
            loop {
                tokio::time::sleep(RETRY_INTERVAL).await;
                if let Ok(listener) = bind(listen, any_address).await {
                    return listener;
                }
            }
        };
        tokio::select! {
            listener = freed => return Ok(listener),
            Err(error) = Box::pin(meanwhile) => if error.code() != Code::StaleIncarnation {
                return Err(failed(error));
            },
        }
    }
}

fn advised(error: &mete_kubernetes::Error, role: &str) -> CliError {
    let converted = CliError::new(error.code(), error.to_string());
    if matches!(error, mete_kubernetes::Error::Credentials(_)) {
        converted.next(
            "--kubeconfig FILE",
            "specify a kubeconfig with credentials for the API server",
        )
    } else if let mete_kubernetes::Error::Session(error) = error {
        with_role_hint(converted.with_cause_of(error), role)
    } else {
        converted
    }
}

#[cfg(test)]
mod tests {
    use mete_client::security::wire::Profile;

    use super::*;

    #[test]
    fn requires_privileged_enrolment() {
        let rights = |privileged| Rights {
            daemon: Some(Profile {
                kind: MemberKind::Framework.into(),
                name: "pods".to_owned(),
                privileged,
                ..Profile::default()
            }),
            ..Rights::default()
        };
        assert!(require_privileged(&rights(true), "pods").is_ok());
        for (rights, name) in [
            (rights(true), "other"),
            (rights(false), "pods"),
            (Rights::default(), "pods"),
        ] {
            assert!(require_privileged(&rights, name).is_err_and(|it| it.is(Code::Denied)));
        }
    }
}
