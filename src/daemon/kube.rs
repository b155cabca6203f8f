//! `mete kube`: runs the Kubernetes framework, prints the manifests that it needs, and checks that
//! they are applied.

use clap::{Args, Subcommand};
use mete_kubernetes::{check, manifests};
use mete_model::Code;
use schemars::JsonSchema;
use serde_json::Value;

use super::service::with_role_hint;
use super::{bind, stop_signal};
use crate::config::flags::Flags;
use crate::config::kube::Kube;
use crate::config::sources::{load, load_local};
use crate::error::{CliError, Outcome, exit};
use crate::globals::Globals;
use crate::output::checks::{Check, Found, any_fails, listing};
use crate::output::{Style, View, note, view};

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
    /// URL at which kube-scheduler reaches the framework
    #[arg(long, value_name = "URL", default_value = "http://127.0.0.1:7446")]
    pub extender: String,
    /// Path of the scheduler's kubeconfig on the scheduler's host
    #[arg(
        long,
        value_name = "FILE",
        default_value = "/etc/kubernetes/scheduler.conf"
    )]
    pub scheduler_kubeconfig: String,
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
            start(&told.settings).await.map(|()| 0)
        }
        Command::Manifests(flags) => manifests(&flags, style).map(|()| 0),
        Command::Check(flags) => check(&load_local(&flags)?.settings, style).await,
    }
}

/// Runs the Kubernetes framework until SIGINT or SIGTERM. Its pods keep running.
///
/// # Errors
/// The API server is unreachable, or the framework's session ended.
pub async fn start(settings: &Kube) -> Outcome {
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
                "kube serves the kube-scheduler on http://{listen}"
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
    let failed = |error| advised(&error, &settings.role);
    loop {
        if settings.standby {
            note("kube stands by: it takes over when no other process with its name is active");
            mete_kubernetes::stand_by(&settings.config())
                .await
                .map_err(failed)?;
        }
        match bind(listen, settings.insecure).await {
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
                tokio::time::sleep(std::time::Duration::from_secs(1)).await;
                if let Ok(listener) = bind(listen, settings.insecure).await {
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
/// Stdout cannot be written.
pub fn manifests(flags: &KubeManifests, style: &Style) -> Outcome {
    let kubeconfig = &flags.scheduler_kubeconfig;
    let objects = match flags.which {
        Manifests::Objects => manifests::objects(),
        Manifests::Scheduler => vec![manifests::scheduler(&flags.extender, kubeconfig)],
    };
    let texts: Result<Vec<String>, _> = objects.iter().map(serde_saphyr::to_string).collect();
    let texts = texts.map_err(|error| CliError::new(Code::Internal, error.to_string()))?;
    ManifestsView::new("manifests", objects).print(style, None, &texts.join("---\n"))
}

/// Checks the Kubernetes cluster's setup. The exit code is 0 if the framework can work there.
///
/// # Errors
/// The API server cannot be reached, or stdout cannot be written.
pub async fn check(settings: &Kube, style: &Style) -> Outcome<u8> {
    let failed = |error: mete_kubernetes::Error| advised(&error, &settings.role);
    let client = settings.config().client().await.map_err(failed)?;
    let findings = check::all(&client).await.map_err(failed)?;
    let checks = findings.into_iter().map(|finding| match finding.fault {
        None => Check::new(finding.what, Found::Ok, "", ""),
        Some(fault) => {
            let fix = "mete kube manifests | kubectl apply -f -";
            Check::new(finding.what, Found::Fail, fault, fix)
        }
    });
    let checks: Vec<Check> = checks.collect();
    listing("KubeCheck", &checks).print(style)?;
    Ok(if any_fails(&checks) { exit::FAILED } else { 0 })
}
