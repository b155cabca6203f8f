//! The extra parts of a secure master: the guard, and the socket for local users.

use std::net::{Ipv4Addr, SocketAddr};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use mete_client::security::local::{self, Socket};
use mete_client::security::wire::Subject;
use mete_client::security::{Credentials, Guard, files};
use mete_model::Code;

use super::records::AUTHORITY;
use super::registry::Registry;
use super::review::FromState;
use super::{directory, host_names, rotation};
use crate::error::RunError;
use crate::handle::Handle;

const POLL_INTERVAL: Duration = Duration::from_millis(250);

pub(crate) struct Host {
    pub(crate) guard: Guard,
    pub(crate) registry: Arc<Registry>,
    credentials: Credentials,
    socket: Socket,
    handle: Handle,
    /// The address at which this machine reaches its own master.
    local_address: String,
}

/// The masters' addresses.
pub(crate) fn masters(handle: &Handle) -> Vec<String> {
    handle
        .state()
        .masters()
        .map(|it| it.address.clone())
        .collect()
}

impl Host {
    /// Returns `None` for an open master, and fails if the state belongs to another CA.
    pub(crate) async fn start(
        home: Option<&Path>,
        handle: Handle,
        listeners: &[SocketAddr],
    ) -> Result<Option<Self>, RunError> {
        let failed = |error: std::io::Error| {
            RunError::new(
                Code::File,
                error.to_string(),
                "check the file and its permissions",
            )
        };
        let authority = home
            .map(directory::authority)
            .transpose()
            .map_err(failed)?
            .flatten();
        let recorded = handle.state().access(AUTHORITY).to_vec();
        let is_right = match &authority {
            Some(it) => recorded.is_empty() || it.includes(&recorded),
            None => recorded.is_empty() && home.is_none(),
        };
        if !is_right {
            let detail = "this cluster is secure, but the master lacks its CA key or has another";
            let next = "copy ca.pem, ca-key.pem and any file named rotation from the security directory of another master, or use a backup's key: mete master secure --from FILE";
            return Err(RunError::new(Code::StateDirectory, detail, next));
        }
        let (Some(home), Some(authority), Some(mut local_address)) =
            (home, authority, listeners.first().copied())
        else {
            return Ok(None);
        };
        if local_address.ip().is_unspecified() {
            local_address.set_ip(Ipv4Addr::LOCALHOST.into());
        }
        files::make_tree_private(home).map_err(failed)?;
        let registry = Arc::new(Registry::new(authority, home, handle.clone()));
        let credentials = registry.credentials.clone();
        credentials.bundle().await.map_err(failed)?;
        let host = Self {
            guard: Guard::with_reviewer(credentials.clone(), Arc::new(FromState(handle.clone()))),
            registry,
            socket: Socket::bind(&format!("master-{local_address}")).map_err(failed)?,
            local_address: local_address.to_string(),
            credentials,
            handle,
        };
        host.learn_masters();
        host.socket
            .publish(&host.credentials.masters())
            .map_err(failed)?;
        Ok(Some(host))
    }

    fn learn_masters(&self) {
        let mut all = masters(&self.handle);
        all.retain(|it| *it != self.local_address);
        all.insert(0, self.local_address.clone());
        self.credentials.learn_masters(&all);
    }

    pub(crate) async fn run(&self) -> ! {
        let following = async {
            loop {
                self.learn_masters();
                if self.handle.state().access(AUTHORITY).is_empty() {
                    // It succeeds on the leader only.
                    drop(self.registry.edit(false, |_| Ok(((), Vec::new()))).await);
                }
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        };
        tokio::select! {
            never = following => never,
            never = Box::pin(host_names::record(&self.registry)) => never,
            never = Box::pin(rotation::run(&self.registry)) => never,
            never = self.socket.keep_published(&self.credentials) => never,
            never = self.socket.serve(&self.credentials, Arc::new(vouch)) => never,
        }
    }
}

fn vouch(uid: u32, _run: &str) -> Result<Subject, String> {
    if uid != 0 && uid != rustix::process::geteuid().as_raw() {
        return local::person(uid);
    }
    // The admin must get in while the name service is down.
    let account = local::account(uid).unwrap_or_else(|_| Subject {
        user: uid.to_string(),
        ..Subject::default()
    });
    Ok(Subject {
        owns_master: true,
        ..account
    })
}
