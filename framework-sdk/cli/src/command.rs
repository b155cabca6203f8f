//! What a client command works with: the selected cluster and the output settings.

use std::time::Duration;

use mete_client::security::Credentials;

use crate::client::Cluster;
use crate::client::context::{self, SelectedCluster};
use crate::error::Outcome;
use crate::globals::Globals;
use crate::output::Style;

/// The cluster client and output settings of one command.
#[derive(Clone, Debug)]
pub struct Client {
    /// The selected cluster.
    pub cluster: Cluster,
    /// How the cluster was selected.
    pub chosen: SelectedCluster,
    /// How to print.
    pub style: Style,
    /// The flags of every command.
    pub globals: Globals,
}

/// The request timeout without `--timeout`.
const DEFAULT_TIMEOUT: Duration = Duration::from_secs(30);

impl Client {
    /// Creates a client for the cluster that the flags, environment or current context select.
    ///
    /// # Errors
    /// `NO_CONTEXT` when none is known.
    pub fn new(globals: &Globals) -> Outcome<Self> {
        let chosen = context::choose(&globals.masters, globals.context.as_deref())?;
        let timeout = globals.timeout.map_or(DEFAULT_TIMEOUT, Duration::from);
        let mut cluster = Cluster::as_user(chosen.masters.clone(), timeout);
        // `METE_MASTER` names a cluster, whose other masters the credentials know. The flag names masters.
        if let Some(credentials) = Credentials::of_process()
            && chosen.by.ends_with("METE_MASTER")
            && !globals.local
        {
            credentials.add_masters(&chosen.masters);
            cluster = Cluster::new(credentials.masters(), timeout);
        }
        cluster = cluster.local(globals.local);
        if globals.masters.is_empty() || chosen.context.is_some() {
            let name: String = chosen
                .masters
                .join(",")
                .replace('/', "_")
                .chars()
                .take(200)
                .collect();
            cluster =
                cluster.remembering(context::config_path().with_file_name("masters").join(name));
        }
        Ok(Self {
            cluster,
            chosen,
            style: globals.style(),
            globals: globals.clone(),
        })
    }

    /// Picks the wording for a real run or for `--dry-run`.
    #[must_use]
    pub fn word(&self, done: &'static str, would: &'static str) -> &'static str {
        if self.globals.dry_run { would } else { done }
    }

    /// Restores the default request timeout, for commands whose `--timeout` limits the whole wait.
    #[must_use]
    pub fn with_default_timeout(mut self) -> Self {
        self.cluster.set_timeout(DEFAULT_TIMEOUT);
        self
    }
}
