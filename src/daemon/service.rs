//! `mete service start`: runs the service framework.

use std::time::Duration;

use clap::Subcommand;
use mete_cli::client::{Cluster, preflight};
use mete_cli::error::{CliError, Outcome};
use mete_cli::output::note;
use mete_cli::signals::stop_signal;
use mete_common::shell::quote;
use mete_model::Code;
use mete_model::quota::Band;
use mete_proto::convert::write_band;
use mete_proto::types::v1::{Claim, ClaimTerms, Shape};

use super::batch::{from_sdk, is_restored};
use crate::config::flags::Flags;
use crate::config::service::Service;

/// The framework starts without the check of its band if no leader answers in this time.
const CHECK_TIMEOUT: Duration = Duration::from_secs(5);

/// `service …`.
#[derive(Clone, Debug, Subcommand)]
pub enum Command {
    /// Keep N copies of a command running; they keep running when the framework stops
    Start(Flags<Service>),
}

/// Runs the service framework until SIGINT or SIGTERM. Its tasks keep running.
///
/// # Errors
/// The command is missing, the band is not allowed, or the framework's session ended.
pub async fn start(settings: &Service) -> Outcome {
    if settings.command.is_empty() {
        let message = "missing the command that the tasks run";
        return Err(CliError::new(Code::Usage, message)
            .next("mete service start -- sleep 60", "give it after `--`")
            .next(
                "mete config default service",
                "or as task.command in a file",
            ));
    }
    if settings.band > Band::default() {
        check_band(settings).await?;
    }
    let Service { name, count, .. } = settings;
    note(&format!(
        "keeping {count} '{name}' tasks running; they outlive this process, so stop them with: \
         mete framework rm {}",
        quote(&name)
    ));
    loop {
        let ended = mete_service::run(settings.config(), stop_signal()).await;
        if !is_restored(&ended) {
            return ended.map_err(|error| with_role_hint(from_sdk(&error), &settings.role));
        }
    }
}

/// Rejects a band that the role may not use, which the pool would lower silently.
async fn check_band(settings: &Service) -> Outcome {
    let claim = Claim {
        id: "service".to_owned(),
        role: settings.role.clone(),
        shape: Some(Shape {
            cpu_milli: settings.cpus.0,
            memory_bytes: settings.memory.0,
            ..Shape::default()
        }),
        count: 1,
        terms: Some(ClaimTerms {
            band: write_band(settings.band).into(),
            ..ClaimTerms::default()
        }),
        ..Claim::default()
    };
    let cluster = Cluster::new(settings.masters.clone(), CHECK_TIMEOUT);
    preflight::check_claim(&cluster, &claim).await
}

/// Adds a hint to `DENIED`, which in a new cluster usually means that the role does not exist.
/// Denials by access control have a cause, and get no hint.
pub(super) fn with_role_hint(error: CliError, role: &str) -> CliError {
    if error.is(Code::Denied) && error.cause.is_none() {
        return error.next(
            format!("mete quota set {role} --weight 1"),
            "create the role if it does not exist",
        );
    }
    error
}
