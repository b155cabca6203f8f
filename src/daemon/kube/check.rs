//! `mete kube check`.

use std::time::Duration;

use mete_cli::client::{Cluster, context};
use mete_cli::error::{Outcome, exit};
use mete_cli::globals::Globals;
use mete_cli::output::checks::{Check, Found, any_fails, listing};
use mete_cli::output::{Style, note};
use mete_kubernetes::Mode;
use mete_kubernetes::check::{self, Finding, Verdict};
use mete_kubernetes::manifests::Installed;

use super::manifests::merge;
use super::{advised, require_privileged, token_command};
use crate::config::Daemon as _;
use crate::config::flags::Flags;
use crate::config::kube::Kube;
use crate::config::sources::{Origin, Resolved, load_local};

const MASTER_TIMEOUT: Duration = Duration::from_secs(10);
/// Long enough for the probe pod to preempt a task.
const PROBE_TIMEOUT: Duration = Duration::from_secs(60);

/// Checks the installation in the cluster or, without one, this host's settings. The exit code is 0
/// if the framework can work there.
pub(super) async fn run(flags: &Flags<Kube>, globals: &Globals, style: &Style) -> Outcome<u8> {
    let local = load_local(flags)?;
    let checks = match Box::pin(installation(&local)).await {
        Some((installed, access)) => {
            let settings = Kube {
                kubeconfig: access.kubeconfig,
                context: access.context,
                ..merge(&installed.workload.variables, &Flags::default())?
            };
            Box::pin(kubelets(&settings, Some(&installed), globals)).await?
        }
        None if local.settings.mode == Mode::Kubelet => {
            Box::pin(kubelets(&local.settings, None, globals)).await?
        }
        None => {
            let checks = Box::pin(virtual_nodes(&local.settings, globals)).await?;
            if !local.origins.contains_key("framework.mode") {
                note("found no installation in mete-system, so this check is for virtual nodes");
            }
            checks
        }
    };
    listing("KubeCheck", &checks).print(style)?;
    Ok(if any_fails(&checks) { exit::FAILED } else { 0 })
}

/// The installation, if this user can see one, and the settings that reach its cluster.
async fn installation(local: &Resolved<Kube>) -> Option<(Installed, Kube)> {
    let mut access = local.settings.clone();
    if access.mode == Mode::Virtual && local.origins.contains_key("framework.mode") {
        return None;
    }
    // The package's kube.toml names a file that exists only where mete-kube.service runs.
    if let Some(Origin::File(..)) = local.origins.get("cluster.kubeconfig") {
        access.kubeconfig.take_if(|it| !it.exists());
    }
    let client = access.config().client().await.ok()?;
    Some((Installed::read(&client).await.ok()??, access))
}

async fn kubelets(
    settings: &Kube,
    installed: Option<&Installed>,
    globals: &Globals,
) -> Outcome<Vec<Check>> {
    let failed = |error| advised(&error, &settings.role);
    let mut masters = settings.masters.clone();
    if masters.is_empty() || !globals.masters.is_empty() || globals.context.is_some() {
        masters = context::choose(&globals.masters, globals.context.as_deref())?.masters;
    }
    let cluster = Cluster::as_user(masters, MASTER_TIMEOUT);
    let config = settings.config();
    let client = config.client().await.map_err(failed)?;
    let timeout = globals.timeout.map_or(PROBE_TIMEOUT, Duration::from);
    let findings = Box::pin(check::kubelets(
        &client, &cluster, &config, installed, timeout,
    ))
    .await;
    Ok(findings.map_err(failed)?.into_iter().map(row).collect())
}

async fn virtual_nodes(settings: &Kube, globals: &Globals) -> Outcome<Vec<Check>> {
    let failed = |error| advised(&error, &settings.role);
    let client = settings.config().client().await.map_err(failed)?;
    let findings = check::virtual_nodes(&client).await.map_err(failed)?;
    let mut checks: Vec<Check> = findings.into_iter().map(row).collect();
    let mut add = |what: &str, fault: Option<String>, fix: &str| {
        checks.push(match fault {
            None => Check::new(what, Found::Ok, "", ""),
            Some(fault) => Check::new(what, Found::Fail, fault, fix),
        });
    };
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
        add(
            "enrolled as privileged",
            fault,
            &token_command(&settings.name),
        );
        let checked = Box::pin(settings.extender_tls(credentials).check(&client)).await;
        add(
            "extender TLS",
            checked.err().map(|error| error.to_string()),
            "set nodes.client_authority",
        );
    }
    Ok(checks)
}

fn row(finding: Finding) -> Check {
    let (found, fix) = match finding.verdict {
        Verdict::Ok => (Found::Ok, String::new()),
        Verdict::Warn(fix) => (Found::Warn, fix),
        Verdict::Fail(fix) => (Found::Fail, fix),
    };
    Check::new(finding.what, found, finding.fact, fix)
}
