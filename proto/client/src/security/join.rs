//! Both ends of a join token: an admin creates it, and a machine exchanges it for credentials.

use std::io;
use std::path::Path;
use std::time::Duration;

use super::wire::change_access_request::Change;
use super::wire::{
    Bundle, ChangeAccessRequest, GetAuthorityRequest, JoinRequest, JoinResponse, MemberKind,
    Profile, Token,
};
use super::{Credentials, JoinToken, files, fingerprint, now, pki};
use crate::Dialer;
use crate::admin::{self, Cluster, access};

const TIMEOUT: Duration = Duration::from_secs(15);

/// Why a machine did not join.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The masters refused, or did not answer.
    #[error(transparent)]
    Cluster(#[from] admin::Error),
    /// The server's CA is not the token's.
    #[error("the master's CA does not match the token, so the secret was not sent")]
    WrongAuthority,
    /// The directory cannot be used.
    #[error(transparent)]
    File(#[from] io::Error),
}

/// The cluster's CA certificates. The first is the current one.
async fn authorities(cluster: &Cluster) -> Result<Vec<String>, admin::Error> {
    let call = |channel| async { access(channel).get_authority(GetAuthorityRequest {}).await };
    let answer = cluster.read(call).await?;
    Ok([vec![answer.authority], answer.others].concat())
}

/// The record that the masters keep of `token`.
#[must_use]
pub fn record(token: &JoinToken, profile: Profile, lifetime: Duration, uses: u32) -> Token {
    Token {
        id: token.id(),
        profile: Some(profile),
        expires_ms: u64::try_from((now() + lifetime).as_millis()).unwrap_or(u64::MAX),
        uses,
        ..Token::default()
    }
}

/// Creates a token, as an admin.
pub async fn create_token(
    cluster: &Cluster,
    profile: Profile,
    lifetime: Duration,
    uses: u32,
    replace_unreachable: bool,
) -> Result<JoinToken, admin::Error> {
    let token = JoinToken::generate(Vec::new(), &authorities(cluster).await?[0]);
    let record = Token {
        replace_unreachable,
        ..record(&token, profile, lifetime, uses)
    };
    let request = ChangeAccessRequest {
        change: Some(Change::CreateToken(record)),
        dry_run: false,
    };
    let call = |channel| async { access(channel).change_access(request.clone()).await };
    let masters = cluster.call(call).await?.masters;
    Ok(JoinToken { masters, ..token })
}

/// Enrols a daemon on this machine, as an admin. One that is enrolled keeps its key.
pub async fn enrol(
    cluster: &Cluster,
    profile: Profile,
    state_directory: &Path,
) -> Result<Credentials, Error> {
    let mut token = create_token(cluster, profile, TIMEOUT * 4, 1, false).await?;
    token.masters = cluster.masters().to_vec();
    let invitation = Invitation::check(token, MemberKind::Unspecified).await?;
    invitation
        .accept(&invitation.profile.name, state_directory)
        .await
}

/// A token that its cluster has recognized.
#[derive(Debug)]
pub struct Invitation {
    /// What it enrols.
    pub profile: Profile,
    token: JoinToken,
    authorities: Vec<String>,
    cluster: Cluster,
}

impl Invitation {
    /// Verifies the master against the token, and only then sends it the secret.
    pub async fn check(token: JoinToken, kind: MemberKind) -> Result<Self, Error> {
        let plain = Cluster::with_dialer(token.masters.clone(), TIMEOUT, Dialer::new(None));
        let authorities = authorities(&plain.without_probes()).await?;
        let named = authorities
            .iter()
            .find(|it| fingerprint(it.as_bytes()) == token.authority);
        let authority = named.ok_or(Error::WrongAuthority)?.clone();
        let anonymous = Bundle {
            authority,
            ..Bundle::default()
        };
        let cluster = Credentials::in_memory(anonymous, token.masters.clone()).cluster();
        let mut invitation = Self {
            profile: Profile::default(),
            cluster: cluster.without_probes(),
            authorities,
            token,
        };
        let request = JoinRequest {
            kind: kind.into(),
            dry_run: true,
            ..JoinRequest::default()
        };
        invitation.profile = invitation.call(request).await?.profile.unwrap_or_default();
        Ok(invitation)
    }

    /// Joins under `name`, or the token's if it is empty, and stores the credentials. The key is
    /// stored first, so an interrupted join can be repeated.
    pub async fn accept(&self, name: &str, state_directory: &Path) -> Result<Credentials, Error> {
        let directory = state_directory.join(files::DIRECTORY);
        let Bundle {
            mut key,
            authority,
            authority_key,
            rotation,
            ..
        } = files::read(&directory)?;
        let subject = Credentials::in_directory(&directory).subject().ok();
        let stored = subject
            .as_ref()
            .map(|it| it.kind())
            .or((!authority_key.is_empty()).then_some(MemberKind::Master));
        // After a restore, the cluster may have an earlier CA than its member.
        let history = rotation.unwrap_or_default().authorities;
        let is_known = |it: &String| *it == authority || history.contains(it);
        let is_foreign = !authority.is_empty() && !self.authorities.iter().any(is_known);
        if is_foreign || stored.is_some_and(|kind| kind != self.profile.kind()) {
            let text = format!(
                "{} holds the credentials of another cluster or kind of member; choose another --state-dir",
                directory.display()
            );
            return Err(io::Error::other(text).into());
        }
        // Machines that share a home would take each other's place. A master's subject is its number.
        if let Some(other) = subject.filter(|it| it.kind() != MemberKind::Master && it.name != name)
        {
            let text = format!(
                "{} holds the credentials of '{}'; choose another --state-dir, or delete that directory if '{1}' is gone for good",
                directory.display(),
                other.name
            );
            return Err(io::Error::other(text).into());
        }
        if key.is_empty() {
            key = pki::generate_key()?;
        }
        let request = JoinRequest {
            name: name.to_owned(),
            public_key: pki::public_key(&key)?.into(),
            ..JoinRequest::default()
        };
        files::write(
            &directory,
            Bundle {
                key,
                ..Bundle::default()
            },
        )?;
        let answer = self.call(request).await?;
        files::write(&directory, answer.bundle.unwrap_or_default())?;
        let credentials = Credentials::in_directory(&directory);
        credentials.learn_masters(&self.token.masters);
        credentials.learn_masters(&answer.masters);
        Ok(credentials)
    }

    async fn call(&self, mut request: JoinRequest) -> Result<JoinResponse, admin::Error> {
        request.secret.clone_from(&self.token.secret);
        let call = |channel| async { access(channel).join(request.clone()).await };
        self.cluster.read(call).await
    }
}
