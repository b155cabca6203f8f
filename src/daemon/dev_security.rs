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
use crate::config::home::host_name;
use crate::values;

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
    own: &Path,
) -> Outcome<Option<Credentials>> {
    if Credentials::of_process().is_none() {
        return Ok(None);
    }

    Ok(Some(Box::pin(join::enrol(cluster, profile, own)).await?))
}

/// The name of the node whose agent has this directory. A new one that other machines will join is
/// named after its host, as they are, and any other after the directory.
pub(super) fn node_name(own: &Path, is_one_of_many: bool) -> String {
    let enrolled = Credentials::of_daemon(own).and_then(|it| it.subject().ok());
    let is_host = is_one_of_many && Credentials::of_process().is_some() && !own.exists();
    let host = values::node_name(&host_name()).ok().filter(|_| is_host);
    let directory = || own.file_name().unwrap_or_default().display().to_string();
    enrolled
        .map(|it| it.name)
        .or(host)
        .unwrap_or_else(directory)
}
