//! The credentials of `mete dev --secure`. The process acts as its master, and enrols the rest.

use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;

use mete_broker::security::directory;
use mete_cli::client::Cluster;
use mete_cli::error::Outcome;
use mete_client::security::pki::Authority;
use mete_client::security::wire::Profile;
use mete_client::security::{Credentials, join};

use super::secure::failed;

pub(super) fn prepare(home: &Path, is_temporary: bool) -> Outcome {
    let master = home.join("master");
    if Credentials::of_daemon(&master).is_none() {
        Authority::generate()
            .and_then(|it| directory::install(&master, &it))
            .map_err(failed(&master))?;
    }
    if is_temporary {
        // Other users' tasks must reach their own directories.
        std::fs::set_permissions(home, std::fs::Permissions::from_mode(0o711))
            .map_err(failed(home))?;
    }
    Credentials::set_for_process(Some(Credentials::in_directory(&master)));
    Ok(())
}

/// A component's credentials; `None` in an open cluster.
pub(super) async fn enrol(
    cluster: &Cluster,
    profile: Profile,
    home: &Path,
) -> Outcome<Option<Credentials>> {
    if Credentials::of_process().is_none() {
        return Ok(None);
    }
    let own = home.join(&profile.name);
    Ok(Some(Box::pin(join::enrol(cluster, profile, &own)).await?))
}
