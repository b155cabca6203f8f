//! The credentials of `--secure`. The benchmark's process acts as a master, which may run simulated
//! agents, and enrols its frameworks and its real agent.

use std::path::{Path, PathBuf};

use mete_broker::security::directory;
use mete_cli::error::{CliError, Outcome};
use mete_client::admin::Cluster;
use mete_client::security::pki::Authority;
use mete_client::security::wire::{MemberKind, Profile};
use mete_client::security::{Credentials, join};
use mete_model::Code;

/// Creates a CA below `home`. The masters that this process then starts are secure.
pub(super) fn enable(home: &Path) -> Outcome {
    let own = home.join("admin");
    Authority::generate()
        .and_then(|it| directory::install(&own, &it))
        .map_err(|error| CliError::file("secure", &own, &error))?;
    Credentials::set_for_process(Some(Credentials::in_directory(&own)));
    Ok(())
}

/// The directory of this process's credentials; `None` without `--secure`.
pub(super) fn own_directory() -> Option<PathBuf> {
    Credentials::of_process()?.directory().map(Path::to_owned)
}

/// Gives the CA, if there is one, to an initialized master.
pub(super) fn install(master: &Path) -> Outcome {
    let failed = |error: std::io::Error| CliError::file("secure", master, &error);
    let own = own_directory();
    if let Some(home) = own.as_deref().and_then(Path::parent)
        && let Some(authority) = directory::authority(home).map_err(failed)?
    {
        directory::install(master, &authority).map_err(failed)?;
    }
    Ok(())
}

/// A new member's credentials; `None` without `--secure`.
pub(super) async fn enrol(
    cluster: &Cluster,
    kind: MemberKind,
    name: &str,
    state_directory: &Path,
) -> Outcome<Option<Credentials>> {
    if Credentials::of_process().is_none() {
        return Ok(None);
    }
    let profile = Profile {
        kind: kind.into(),
        name: name.to_owned(),
        // Tasks run as the benchmark's own user, who may be root.
        privileged: kind == MemberKind::Framework,
        ..Profile::default()
    };
    let joined = Box::pin(join::enrol(cluster, profile, state_directory)).await;
    joined
        .map(Some)
        .map_err(|error| CliError::new(Code::Internal, format!("cannot enrol {name}: {error}")))
}
