//! `mete kube`: runs the Kubernetes framework, prints the manifests that it needs, and checks that
//! they are applied.

use std::time::Duration;

use clap::{Args, Subcommand};
use mete_client::security::Credentials;
use mete_client::security::wire::{MemberKind, Rights};
use mete_kubernetes::{check, manifests};
use mete_model::Code;
use schemars::JsonSchema;
use serde_json::Value;

use super::service::with_role_hint;
use super::{bind, stop_signal};
use crate::config::Daemon as _;
use crate::config::flags::Flags;
use crate::config::kube::Kube;
use crate::config::sources::{load, load_local};
use crate::error::{CliError, Outcome, exit};
use crate::globals::Globals;
use crate::output::checks::{Check, Found, any_fails, listing};
use crate::output::{Style, View, note, view};

const RETRY_INTERVAL: Duration = Duration::from_secs(1);
const MAINTENANCE_INTERVAL: Duration = Duration::from_secs(60);

/// `kube …`.
#[derive(Clone, Debug, Subcommand)]
pub enum Command {
    /// Run the Kubernetes framework in the foreground; its pods keep running when it stops
    Start(Flags<Kube>),
    /// Print the Kubernetes objects or scheduler configuration that the framework needs
    Manifests(KubeManifests),
    /// Check that a Kubernetes cluster is set up for the framework
    Check(Flags<Kube>),
}

/// `kube manifests`.
#[derive(Clone, Debug, Args)]
pub struct KubeManifests {
    /// What to print
    #[arg(value_enum, value_name = "WHICH", default_value_t = Manifests::Objects)]
    pub which: Manifests,
    /// URL at which kube-scheduler reaches the framework; by default 127.0.0.1:7446, with HTTPS in
    /// a secure cluster
    #[arg(long, value_name = "URL")]
    pub extender: Option<String>,
    /// Path of the scheduler's kubeconfig on the scheduler's host
    #[arg(
        long,
        value_name = "FILE",
        default_value = "/etc/kubernetes/scheduler.conf"
    )]
    pub scheduler_kubeconfig: String,
    /// Path of the scheduler's Kubernetes client certificate on its host, for a secure cluster
    #[arg(long, value_name = "FILE", requires = "scheduler_key")]
    pub scheduler_certificate: Option<String>,
    /// Path of that certificate's private key
    #[arg(long, value_name = "FILE", requires = "scheduler_certificate")]
    pub scheduler_key: Option<String>,
}

/// What `kube manifests` prints.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub enum Manifests {
    /// The framework's account and permissions, for `kubectl apply`
    Objects,
    /// The file for kube-scheduler's --config flag
    Scheduler,
}

/// `mete kube …`.
///
/// # Errors
/// The framework cannot start, or the check cannot run.
pub async fn run(flags: Command, globals: &Globals, style: &Style) -> Outcome<u8> {
    match flags {
        Command::Start(flags) => {
            let told = load(&flags, globals)?;
            super::supervised(
                "kube",
                told.settings.metrics.as_deref(),
                Box::pin(start(&told.settings)),
            )
            .await
            .map(|()| 0)
        }
        Command::Manifests(flags) => manifests(&flags, globals, style).await.map(|()| 0),
        Command::Check(flags) => {
            Box::pin(check(&load_local(&flags)?.settings, globals, style)).await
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
        never = Box::pin(credentials.maintain(MAINTENANCE_INTERVAL)) => match never {},
    }
}

/// Asks the stored and the configured masters for the framework's rights until one answers.
async fn wait_for_rights(credentials: &Credentials, configured: &[String]) -> Outcome<Rights> {
    let mut stored = credentials.masters();
    stored.retain(|it| !configured.contains(it));
    credentials.learn_masters(&[configured, stored.as_slice()].concat());
    loop {
        match credentials.rights().await.map_err(CliError::from) {
            Err(error)
                if error.is_transient() || error.is(Code::TimedOut) || error.is(Code::Internal) =>
            {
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
    format!("mete token create framework --name {name} --privileged")
}

async fn serve(settings: &Kube, scheme: &str) -> Outcome {
    let config = settings.config();
    let mut listen = settings.listen.clone();
    loop {
        let listener = tokio::select! {
            listener = Box::pin(turn(settings, &listen)) => listener?,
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
async fn turn(settings: &Kube, listen: &str) -> Outcome<tokio::net::TcpListener> {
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
        let aside = bind("127.0.0.1:0", false).await?;
        let ready = || {
            note(&format!(
                "kube manages nodes and pods but cannot schedule; stop the process that listens \
                 on {listen}"
            ))
        };
        let meanwhile =
            mete_kubernetes::run(settings.config(), aside, ready, std::future::pending());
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
    let said = CliError::new(error.code(), error.to_string());
    if matches!(error, mete_kubernetes::Error::Credentials(_)) {
        said.next(
            "--kubeconfig FILE",
            "specify a kubeconfig with credentials for the API server",
        )
    } else {
        with_role_hint(said, role)
    }
}

view! {
    struct ManifestsView as "KubeManifests" {
        name: String,
        #[schemars(with = "Vec<ManifestView>")]
        objects: Vec<Value>,
    }
}

/// The fields that every Kubernetes object has.
#[derive(JsonSchema)]
#[schemars(rename_all = "camelCase", extend("x-more" = true))]
#[allow(dead_code, reason = "only its schema is used")]
struct ManifestView {
    api_version: String,
    kind: String,
}

/// Prints the Kubernetes manifests or the kube-scheduler's configuration.
///
/// # Errors
/// A secure cluster's certificates are missing, or stdout cannot be written.
pub async fn manifests(flags: &KubeManifests, globals: &Globals, style: &Style) -> Outcome {
    let objects = match flags.which {
        Manifests::Objects => manifests::objects(),
        Manifests::Scheduler => vec![scheduler(flags, globals).await?],
    };
    let texts: Result<Vec<String>, _> = objects.iter().map(serde_saphyr::to_string).collect();
    let texts = texts.map_err(|error| CliError::new(Code::Internal, error.to_string()))?;
    ManifestsView::new("manifests", objects).print(style, None, &texts.join("---\n"))
}

async fn scheduler(flags: &KubeManifests, globals: &Globals) -> Outcome<Value> {
    let defaults = Kube::default();
    let credentials = defaults.credentials(&globals.masters);
    let scheme = credentials.as_ref().map_or("http", |_| "https");
    let url = flags
        .extender
        .clone()
        .unwrap_or_else(|| format!("{scheme}://{}", defaults.listen));
    let mut configuration = manifests::scheduler(&url, &flags.scheduler_kubeconfig);
    let files = flags
        .scheduler_certificate
        .as_ref()
        .zip(flags.scheduler_key.as_ref());
    let (flag, fault) = match (credentials, files) {
        (None, None) => return Ok(configuration),
        (None, Some(_)) => (
            "--scheduler-certificate",
            "needs a secure cluster's credentials; run mete join, or set METE_CREDENTIALS",
        ),
        (Some(_), None) => (
            "--scheduler-certificate",
            "is required in a secure cluster, with --scheduler-key",
        ),
        (Some(_), Some(_)) if !url.starts_with("https://") => {
            ("--extender", "must start with https:// in a secure cluster")
        }
        (Some(credentials), Some((certificate, key))) => {
            let bundle = credentials.bundle().await;
            let bundle = bundle.map_err(|error| CliError::new(Code::File, error.to_string()))?;
            manifests::add_tls(&mut configuration, &bundle.authority, certificate, key);
            return Ok(configuration);
        }
    };
    Err(CliError::flag(flag, fault))
}

/// Checks the Kubernetes cluster's setup. The exit code is 0 if the framework can work there.
///
/// # Errors
/// The API server cannot be reached, or stdout cannot be written.
pub async fn check(settings: &Kube, globals: &Globals, style: &Style) -> Outcome<u8> {
    let failed = |error: mete_kubernetes::Error| advised(&error, &settings.role);
    let client = settings.config().client().await.map_err(failed)?;
    let findings = check::all(&client).await.map_err(failed)?;
    let row = |what: &str, fault: Option<String>, fix: &str| match fault {
        None => Check::new(what, Found::Ok, "", ""),
        Some(fault) => Check::new(what, Found::Fail, fault, fix),
    };
    let fix = "mete kube manifests | kubectl apply -f -";
    let checks = findings.into_iter().map(|it| row(&it.what, it.fault, fix));
    let mut checks: Vec<Check> = checks.collect();
    let masters = if globals.masters.is_empty() {
        &settings.masters
    } else {
        &globals.masters
    };
    if let Some(credentials) = settings.credentials(masters) {
        let rights = Box::pin(credentials.rights()).await?;
        let fault = require_privileged(&rights, &settings.name)
            .err()
            .map(|it| it.message);
        checks.push(row(
            "enrolled as privileged",
            fault,
            &token_command(&settings.name),
        ));
        let checked = Box::pin(settings.extender_tls(credentials).check(&client)).await;
        let fault = checked.err().map(|error| error.to_string());
        checks.push(row("extender TLS", fault, "set nodes.client_authority"));
    }
    listing("KubeCheck", &checks).print(style)?;
    Ok(if any_fails(&checks) { exit::FAILED } else { 0 })
}

#[cfg(test)]
mod tests {
    use mete_client::security::wire::Profile;

    use super::*;

    #[test]
    fn only_the_privileged_framework_of_that_name_starts() {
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
