//! Keeps the credentials that the replicas share in a Secret.
//!
//! Promises: a key is in the Secret before a token is spent on it, so concurrent and interrupted
//! enrolments all present the same key. Credentials are replaced only by a successful enrolment.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::Duration;
use std::{fs, io};

use k8s_openapi::ByteString;
use k8s_openapi::api::core::v1::Secret;
use kube::api::PostParams;
use kube::{Api, Client};
use mete_client::security::join::{self, Invitation};
use mete_client::security::wire::MemberKind;
use mete_client::security::{Credentials, JoinToken, files, pki};

use crate::config::Config;
use crate::manifests::{CREDENTIALS_SECRET, SYSTEM_NAMESPACE, TOKEN_SECRET};

/// The files of a credentials directory, each under its own name in the Secret.
const FILES: [&str; 4] = [files::KEY, files::CERTIFICATE, "masters", files::AUTHORITY];
/// The key of an enrolment that is not complete.
const NEXT_KEY: &str = "next-key.pem";
/// The hash of the token that the credentials came from.
const TOKEN_ID: &str = "token-id";

type Data = BTreeMap<String, ByteString>;

/// Why there are no credentials.
#[derive(Debug, thiserror::Error)]
pub enum EnrolError {
    /// The API server failed, or the other replica wrote first. It is worth retrying.
    #[error("cannot use the Secret {CREDENTIALS_SECRET}: {0}")]
    Secret(#[from] Box<kube::Error>),
    /// The masters refused the token, or did not answer.
    #[error(transparent)]
    Join(#[from] join::Error),
    /// The token is of no use for this framework.
    #[error("{0}")]
    Token(&'static str),
    /// The local copy cannot be written.
    #[error("cannot store the credentials: {0}")]
    File(#[from] io::Error),
}

/// The Secret, and this process's copy of it.
#[derive(Debug)]
pub struct StoredCredentials {
    secrets: Api<Secret>,
    home: PathBuf,
}

impl StoredCredentials {
    /// `home` is an empty directory for the copy.
    #[must_use]
    pub fn new(client: &Client, home: &Path) -> Self {
        Self {
            secrets: Api::namespaced(client.clone(), SYSTEM_NAMESPACE),
            home: home.to_owned(),
        }
    }

    /// Loads the credentials, after enrolling if there is a new token. `None` is an open cluster.
    ///
    /// # Errors
    /// The Secret cannot be used, or the first enrolment fails.
    pub async fn load(&self, config: &Config) -> Result<Option<Credentials>, EnrolError> {
        let mut secret = self
            .secrets
            .get(CREDENTIALS_SECRET)
            .await
            .map_err(Box::new)?;
        if let Some(token) = self.token().await?
            && data(&mut secret)
                .get(TOKEN_ID)
                .is_none_or(|it| it.0 != token.id().as_bytes())
        {
            match Box::pin(self.enrol(&mut secret, token, config)).await {
                Err(error @ (EnrolError::Join(_) | EnrolError::Token(_)))
                    if data(&mut secret).contains_key(files::KEY) =>
                {
                    tracing::warn!(%error, "the new token was not used; keeping the credentials");
                }
                enrolled => enrolled?,
            }
        }
        write(&self.home, data(&mut secret))?;
        Ok(Credentials::of_daemon(&self.home))
    }

    async fn token(&self) -> Result<Option<JoinToken>, EnrolError> {
        let secret = self.secrets.get_opt(TOKEN_SECRET).await.map_err(Box::new)?;
        let text = secret.and_then(|it| it.data?.remove("token"));
        let token = text.map(|it| String::from_utf8_lossy(&it.0).parse());
        token.transpose().map_err(EnrolError::Token)
    }

    async fn enrol(
        &self,
        secret: &mut Secret,
        mut token: JoinToken,
        config: &Config,
    ) -> Result<(), EnrolError> {
        let id = ByteString(token.id().into_bytes());
        token.masters.clone_from(&config.session.masters);
        let invitation = Invitation::check(token, MemberKind::Framework).await?;
        if !invitation.profile.privileged {
            return Err(EnrolError::Token(
                "the token was created without --privileged",
            ));
        }
        let fresh = ByteString(pki::generate_key()?.into_bytes());
        let key = data(secret)
            .entry(NEXT_KEY.to_owned())
            .or_insert(fresh)
            .clone();
        self.replace(secret).await?;
        let home = self.home.join("next");
        write(&home, &[(files::KEY.to_owned(), key)].into())?;
        invitation.accept(&config.session.name, &home).await?;
        secret
            .data
            .insert(read(&home)?)
            .insert(TOKEN_ID.to_owned(), id);
        self.replace(secret).await
    }

    /// Fails if the Secret has changed since it was read.
    async fn replace(&self, secret: &mut Secret) -> Result<(), EnrolError> {
        let written = self
            .secrets
            .replace(CREDENTIALS_SECRET, &PostParams::default(), secret)
            .await;
        *secret = written.map_err(Box::new)?;
        Ok(())
    }

    /// Saves renewed certificates and the masters' current addresses for later pods.
    pub async fn maintain(&self, interval: Duration) -> ! {
        loop {
            if let Err(error) = Box::pin(self.save()).await {
                tracing::warn!(%error, "cannot save the credentials; retrying");
            }
            tokio::time::sleep(interval).await;
        }
    }

    async fn save(&self) -> Result<(), EnrolError> {
        if Credentials::of_daemon(&self.home).is_none() {
            return Ok(());
        }
        let own = read(&self.home)?;
        let mut secret = self
            .secrets
            .get(CREDENTIALS_SECRET)
            .await
            .map_err(Box::new)?;
        let stored = data(&mut secret);
        let is_replaced = stored
            .get(files::KEY)
            .is_some_and(|it| *it != own[files::KEY]);
        if is_replaced || own.iter().all(|(name, it)| stored.get(name) == Some(it)) {
            return Ok(());
        }
        stored.extend(own);
        self.replace(&mut secret).await
    }
}

fn data(secret: &mut Secret) -> &mut Data {
    secret.data.get_or_insert_default()
}

fn read(home: &Path) -> io::Result<Data> {
    let directory = home.join(files::DIRECTORY);
    let file = |name: &str| Ok((name.to_owned(), ByteString(fs::read(directory.join(name))?)));
    FILES.into_iter().map(file).collect()
}

fn write(home: &Path, data: &Data) -> io::Result<()> {
    let directory = home.join(files::DIRECTORY);
    files::make_private(&directory)?;
    let mut present = FILES
        .into_iter()
        .filter_map(|name| data.get_key_value(name));
    present.try_for_each(|(name, it)| fs::write(directory.join(name), &it.0))
}
