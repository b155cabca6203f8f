//! Holds the master's CA, and commits changes of the access records on the leader, one at a time.

use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use mete_client::Dialer;
use mete_client::admin::{Cluster, access};
use mete_client::security::pki::Authority;
use mete_client::security::wire::{Grants, WhoAmIRequest, WhoAmIResponse};
use mete_client::security::{Credentials, files};
use mete_model::{Code, RolePath};
use mete_state::access::AccessWrite;
use mete_state::{Command, State};
use parking_lot::Mutex;
use prost::Message as _;

use super::directory;
use super::records::{self, AUTHORITY, DEFAULT_ROLE, GRANTS, put};
use crate::handle::Handle;
use crate::request::{Refusal, Request};

const PEER_TIMEOUT: Duration = Duration::from_secs(2);

#[derive(Debug)]
pub(crate) struct Registry {
    authority: Mutex<Authority>,
    pub(crate) credentials: Credentials,
    /// Held while the CA changes.
    pub(super) rotating: tokio::sync::Mutex<()>,
    pub(crate) host: String,
    directory: PathBuf,
    pub(super) handle: Handle,
    writing: tokio::sync::Mutex<()>,
}

impl Registry {
    pub(crate) fn new(authority: Authority, directory: &Path, handle: Handle) -> Self {
        Self {
            authority: Mutex::new(authority),
            credentials: Credentials::in_directory(directory),
            rotating: tokio::sync::Mutex::default(),
            directory: directory.to_owned(),
            host: directory::host(directory),
            handle,
            writing: tokio::sync::Mutex::default(),
        }
    }

    pub(crate) fn authority(&self) -> Authority {
        self.authority.lock().clone()
    }

    /// Stores the CA at a new stage, and serves with it.
    pub(super) async fn install(&self, authority: Authority) -> io::Result<()> {
        let (directory, bundle) = (self.directory.join(files::DIRECTORY), authority.bundle());
        tokio::task::spawn_blocking(move || files::write(&directory, bundle)).await??;
        self.credentials.reload().await?;
        *self.authority.lock() = authority;
        Ok(())
    }

    /// A client of one master.
    pub(super) fn peer(&self, address: &str) -> Cluster {
        let dialer = Dialer::new(Some(self.credentials.clone()));
        Cluster::with_dialer(vec![address.to_owned()], PEER_TIMEOUT, dialer).without_probes()
    }

    /// What a master reports about itself.
    pub(super) async fn ask(&self, address: &str) -> Option<WhoAmIResponse> {
        let call = |channel| async { access(channel).who_am_i(WhoAmIRequest {}).await };
        Box::pin(self.peer(address).read(call)).await.ok()
    }

    /// Commits the writes that `edit` derives from the current state.
    pub(crate) async fn edit<T>(
        &self,
        dry_run: bool,
        edit: impl FnOnce(&State) -> Result<(T, Vec<AccessWrite>), Refusal>,
    ) -> Result<T, Refusal> {
        self.handle.call(Request::ReadPoint).await?;
        let _guard = self.writing.lock().await;
        if self.handle.state().access(AUTHORITY).is_empty() {
            self.bootstrap().await?;
        }
        let (answer, writes) = edit(&self.handle.state())?;
        if !dry_run && !writes.is_empty() {
            self.commit(Command::WriteAccess(writes)).await?;
        }
        Ok(answer)
    }

    /// Records the CA, the default grant and the tokens that `master init` printed.
    async fn bootstrap(&self) -> Result<(), Refusal> {
        let tokens = directory::initial_tokens(&self.directory);
        let (writes, is_new) = {
            let state = self.handle.state();
            if state.level() < mete_state::ACCESS_LEVEL {
                let detail = "the masters have not agreed on the feature level yet; all must run this release";
                return Err(Refusal::new(Code::NoLeader, detail));
            }
            // Join tokens and credentials carry the masters' addresses.
            if state.masters().next().is_none() {
                let detail = "the leader has not recorded its own address yet";
                return Err(Refusal::new(Code::NoLeader, detail));
            }
            let grants = Grants {
                grants: records::grants(&state),
            };
            let tokens = tokens
                .iter()
                .map(|it| put(&state, &records::token_key(&it.id), it.encode_to_vec()));
            let first = [
                put(&state, AUTHORITY, self.authority().certificate().into()),
                put(&state, GRANTS, grants.encode_to_vec()),
            ];
            (
                tokens.chain(first).collect(),
                state.roles().next().is_none(),
            )
        };
        if is_new && let Ok(path) = RolePath::new(DEFAULT_ROLE) {
            let actor = "master".to_owned();
            self.commit(Command::SetRole {
                path,
                weight_milli: None,
                actor,
            })
            .await?;
        }
        self.commit(Command::WriteAccess(writes)).await
    }

    async fn commit(&self, command: Command) -> Result<(), Refusal> {
        self.handle.call(Request::operator(command)).await.map(drop)
    }
}
