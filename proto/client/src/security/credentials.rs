//! A process's certificate and key. They are loaded, and renewed at half their life, on use.

use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};
use std::{fmt, io};

use mete_model::Code;
use mete_proto::dial::SharedDial;
use parking_lot::Mutex;
use tokio_rustls::{TlsAcceptor, TlsConnector};

use super::pki::{self, Authority};
use super::rotation::RotationExt as _;
use super::wire::{
    Bundle, ConfirmRotationRequest, MemberKind, RenewRequest, Rights, Rotation, Subject,
    WhoAmIRequest, WhoAmIResponse,
};
use super::{files, local, now, subject, tls};
use crate::Dialer;
use crate::admin::{self, Cluster, access};
use crate::dial::{AuthError, ClientTls};

/// Connections wait for a renewal, so it is short.
const RENEW_TIMEOUT: Duration = Duration::from_secs(3);
const RENEW_RETRY_SECONDS: u64 = 60;
/// A master whose clock jumps ahead takes its clients for expired. Once it has signed its own
/// certificate again, they fail the handshake instead, and try another master.
const MASTER_RENEW_SECONDS: u64 = 12 * 3600;
const CALL_TIMEOUT: Duration = Duration::from_secs(15);
/// The time between two checks for the next stage of a rotation.
const ROTATION_INTERVAL: Duration = Duration::from_secs(2);

/// A cheaply cloned source of certificates.
#[derive(Clone)]
pub struct Credentials(Arc<Inner>);

struct Inner {
    source: Source,
    masters: Mutex<Vec<String>>,
    configured: Mutex<Vec<String>>,
    refusal: Mutex<Option<String>>,
    loaded: tokio::sync::Mutex<Option<Arc<Loaded>>>,
}

enum Source {
    Directory(PathBuf),
    Socket { path: PathBuf, run: String },
    Memory(Bundle),
}

struct Loaded {
    bundle: Bundle,
    connector: TlsConnector,
    acceptor: Option<TlsAcceptor>,
    /// The Unix seconds in which it is used without another load.
    fresh: Range<u64>,
    rotation: Rotation,
    /// When it was loaded in the hope of a newer stage.
    reloaded: Option<Instant>,
}

impl fmt::Debug for Credentials {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Credentials").field(&self.path()).finish()
    }
}

impl Credentials {
    fn new(source: Source, masters: Vec<String>) -> Self {
        Self(Arc::new(Inner {
            source,
            masters: Mutex::new(masters),
            configured: Mutex::default(),
            refusal: Mutex::default(),
            loaded: tokio::sync::Mutex::default(),
        }))
    }

    /// The credentials in a directory, or in a daemon's state directory. Errors appear on use.
    #[must_use]
    pub fn in_directory(path: &Path) -> Self {
        let inner = path.join(files::DIRECTORY);
        let path = if inner.is_dir() { &inner } else { path };
        let masters = files::read_masters(&path.join(files::MASTERS));
        Self::new(Source::Directory(path.to_owned()), masters)
    }

    /// A daemon's credentials; `None` if it has not joined a secure cluster.
    #[must_use]
    pub fn of_daemon(state_directory: &Path) -> Option<Self> {
        let directory = state_directory.join(files::DIRECTORY);
        // Credentials that cannot be read must fail, not leave the daemon open.
        let has_joined = directory.is_dir()
            && directory
                .join(files::AUTHORITY)
                .try_exists()
                .unwrap_or(true);
        has_joined.then(|| Self::in_directory(&directory))
    }

    /// The credentials that a host's socket issues to this user, or to its task `run`.
    #[must_use]
    pub fn from_socket(path: &Path, run: String) -> Self {
        let masters = files::read_masters(&path.with_extension(files::MASTERS));
        let path = path.to_owned();
        Self::new(Source::Socket { path, run }, masters)
    }

    /// Credentials that are never renewed. Without a certificate, the client is anonymous.
    #[must_use]
    pub fn in_memory(bundle: Bundle, masters: Vec<String>) -> Self {
        Self::new(Source::Memory(bundle), masters)
    }

    /// The directory or the socket.
    #[must_use]
    pub fn path(&self) -> Option<&Path> {
        match &self.0.source {
            Source::Directory(path) | Source::Socket { path, .. } => Some(path),
            Source::Memory(_) => None,
        }
    }

    /// The directory, if they are stored in one.
    #[must_use]
    pub fn directory(&self) -> Option<&Path> {
        self.path()
            .filter(|_| matches!(self.0.source, Source::Directory(_)))
    }

    /// The subject of the stored certificate, even if that has expired.
    pub fn subject(&self) -> io::Result<Subject> {
        let bundle = match &self.0.source {
            Source::Memory(bundle) => bundle.clone(),
            Source::Directory(path) | Source::Socket { path, .. } => files::read(path)?,
        };
        Ok(describe(&bundle)?.0)
    }

    /// The last known addresses of the masters.
    #[must_use]
    pub fn masters(&self) -> Vec<String> {
        self.0.masters.lock().clone()
    }

    /// Remembers the masters' addresses, also for the next start.
    pub fn learn_masters(&self, masters: &[String]) {
        let mut known = self.0.masters.lock();
        if masters.is_empty() || *known == masters {
            return;
        }
        *known = masters.to_vec();
        if let Some(directory) = self.directory()
            && let Err(error) =
                files::write_masters(&directory.join(files::MASTERS), masters, 0o600)
        {
            tracing::warn!(%error, "the masters' addresses were not saved");
        }
    }

    /// Adds configured addresses, since all the stored ones may be outdated.
    pub fn add_masters(&self, masters: &[String]) {
        let mut known = self.0.masters.lock();
        known.retain(|it| !masters.contains(it));
        known.splice(..0, masters.iter().cloned());
        *self.0.configured.lock() = masters.to_vec();
    }

    /// The addresses to call. Configured ones stay, because a master that has just moved still
    /// lists its former address.
    pub(super) fn addresses(&self) -> Vec<String> {
        let (mut known, mut configured) = (self.masters(), self.0.configured.lock().clone());
        configured.retain(|it| !known.contains(it));
        known.append(&mut configured);
        known
    }

    /// A dialer that presents these credentials.
    #[must_use]
    pub fn dialer(&self) -> SharedDial {
        Dialer::new(Some(self.clone())).shared()
    }

    /// An admin client that presents these credentials.
    #[must_use]
    pub fn cluster(&self) -> Cluster {
        Cluster::with_dialer(
            self.addresses(),
            CALL_TIMEOUT,
            Dialer::new(Some(self.clone())),
        )
    }

    /// Asks a master for this client's rights, and learns the masters' addresses.
    pub async fn rights(&self) -> Result<Rights, admin::Error> {
        Ok(self.who_am_i().await?.rights.unwrap_or_default())
    }

    async fn who_am_i(&self) -> Result<WhoAmIResponse, admin::Error> {
        let call = |channel| async { access(channel).who_am_i(WhoAmIRequest {}).await };
        let cluster = self.cluster();
        let answer = cluster.read(call).await?;
        // A host's users try the masters in its order, so none of them waits for a frozen one.
        let (mut masters, answered) = (answer.masters.clone(), cluster.answered());
        masters.sort_by_key(|it| *it != answered);
        self.learn_masters(&masters);
        Ok(answer)
    }

    /// Follows the masters' addresses and their CA. Returns whether a rotation is in progress.
    async fn synchronize(&self) -> Result<bool, admin::Error> {
        let answer = self.who_am_i().await?;
        let is_behind = |it: &Loaded| it.rotation.generation < answer.generation;
        let Ok(loaded) = self.current_unless(is_behind).await else {
            return Ok(false);
        };
        let generation = loaded.rotation.generation;
        let daemon = answer.rights.as_ref().and_then(|it| it.daemon.as_ref());
        let is_server =
            daemon.is_some_and(|it| matches!(it.kind(), MemberKind::Agent | MemberKind::Framework));
        if is_server && generation > answer.confirmed_generation {
            let request = ConfirmRotationRequest { generation };
            let call = |channel| async move { access(channel).confirm_rotation(request).await };
            self.cluster().read(call).await?;
        }
        Ok(loaded.rotation.is_in_progress() || is_behind(&loaded))
    }

    /// Loads the credentials again, after their directory has changed.
    pub async fn reload(&self) -> io::Result<()> {
        self.current_unless(|_| true).await.map(drop)
    }

    /// Keeps the stored certificates and addresses current while a daemon opens no connection.
    pub async fn maintain(&self, interval: Duration) -> ! {
        let (mut delay, mut outage) = (interval, crate::Outage::default());
        loop {
            match Box::pin(self.synchronize()).await {
                Ok(is_rotating) => {
                    outage.connected();
                    *self.0.refusal.lock() = None;
                    delay = if is_rotating {
                        ROTATION_INTERVAL
                    } else {
                        interval
                    };
                }
                Err(error) if error.code() == Code::Denied => {
                    if self.0.refusal.lock().replace(error.to_string()).is_none() {
                        tracing::warn!(%error, "the masters refuse this daemon");
                    }
                }
                // Other daemons report this for their own streams.
                Err(error)
                    if self
                        .subject()
                        .is_ok_and(|it| it.kind() == MemberKind::Login) =>
                {
                    outage.failed(&self.masters().join(","), &error.with_causes());
                }
                Err(error) => tracing::debug!(%error, "cannot refresh the masters' addresses"),
            }
            tokio::time::sleep(delay).await;
        }
    }

    /// Why the masters refused these credentials when they last answered [`Self::maintain`].
    #[must_use]
    pub fn refusal(&self) -> Option<String> {
        self.0.refusal.lock().clone()
    }

    /// The current certificates and key.
    pub async fn bundle(&self) -> io::Result<Bundle> {
        Ok(self.current().await?.bundle.clone())
    }

    /// When the current certificate expires, in Unix seconds.
    pub(crate) async fn expiry(&self) -> io::Result<u64> {
        Ok(describe(&self.current().await?.bundle)?.1.end)
    }

    pub(super) async fn acceptor(&self) -> io::Result<TlsAcceptor> {
        let acceptor = self.current().await?.acceptor.clone();
        acceptor.ok_or_else(|| io::Error::other("a server needs a certificate"))
    }

    async fn current(&self) -> io::Result<Arc<Loaded>> {
        self.current_unless(|_| false).await
    }

    async fn current_unless(
        &self,
        is_outdated: impl Fn(&Loaded) -> bool,
    ) -> io::Result<Arc<Loaded>> {
        let mut slot = self.0.loaded.lock().await;
        let is_outdated = slot.as_deref().is_some_and(is_outdated);
        if let Some(loaded) = slot
            .as_ref()
            .filter(|it| !is_outdated && it.fresh.contains(&now().as_secs()))
        {
            return Ok(Arc::clone(loaded));
        }
        let loaded = Box::pin(self.load(is_outdated)).await.map_err(|error| {
            let path = self.path().unwrap_or(Path::new("memory")).display();
            io::Error::new(
                error.kind(),
                AuthError::NoCredentials(path.to_string(), error),
            )
        })?;
        Ok(Arc::clone(slot.insert(Arc::new(loaded))))
    }

    async fn load(&self, is_outdated: bool) -> io::Result<Loaded> {
        let mut bundle = match &self.0.source {
            Source::Memory(bundle) => bundle.clone(),
            Source::Socket { path, run } => local::request(path, run).await?,
            Source::Directory(directory) => files::read(directory)?,
        };
        let authority = Authority::of(&bundle);
        if let Some(authority) = &authority {
            bundle = authority.master_bundle()?;
        } else if let Some(directory) = self.directory() {
            bundle = self.renew_if_due(directory, bundle, is_outdated).await?;
        }
        let valid = describe(&bundle).map_or(0..u64::MAX, |(_, valid)| valid);
        let retry = now().as_secs() + RENEW_RETRY_SECONDS;
        let rotation = bundle.rotation.clone().unwrap_or_default();
        let until = if rotation.is_in_progress() {
            retry
        } else if authority.is_some() {
            now().as_secs() + MASTER_RENEW_SECONDS
        } else {
            valid.start.midpoint(valid.end).max(retry)
        };
        Ok(Loaded {
            connector: tls::connector(&bundle)?,
            acceptor: tls::acceptor(&bundle).ok(),
            fresh: valid.start..until.min(valid.end),
            reloaded: is_outdated.then(Instant::now),
            rotation,
            bundle,
        })
    }

    async fn renew_if_due(
        &self,
        directory: &Path,
        old: Bundle,
        is_outdated: bool,
    ) -> io::Result<Bundle> {
        let (subject, valid) = describe(&old)?;
        let now = now().as_secs();
        let rotation = old.rotation.clone().unwrap_or_default();
        let is_fresh = (valid.start..valid.start.midpoint(valid.end)).contains(&now);
        let is_due = is_outdated || rotation.is_in_progress() || !is_fresh;
        if !subject.user.is_empty() || !is_due {
            return Ok(old);
        }
        let public_key = pki::public_key(&old.key)?.into();
        let request = RenewRequest { public_key };
        let call = |channel| async { access(channel).renew(request.clone()).await };
        // A dead master may use up the timeout, so start at another each time.
        let mut masters = self.masters();
        rand::seq::SliceRandom::shuffle(masters.as_mut_slice(), &mut rand::rng());
        let cluster = Self::in_memory(old.clone(), masters).cluster();
        match cluster
            .without_probes()
            .within(RENEW_TIMEOUT)
            .read(call)
            .await
        {
            Ok(answer) => {
                let new = answer.bundle.unwrap_or_default();
                // That master has not reached the stage yet. After a restore, it never will.
                let generation = new.rotation.as_ref().map_or(0, |it| it.generation);
                if is_fresh && generation < rotation.generation {
                    return Ok(old);
                }
                if let Err(error) = files::write(directory, new.clone()) {
                    tracing::warn!(%error, "the renewed certificate was not saved");
                }
                Ok(Bundle {
                    key: old.key,
                    ..new
                })
            }
            Err(error) if valid.contains(&now) => {
                tracing::warn!(%error, "cannot renew the certificate yet");
                Ok(old)
            }
            Err(error) if now < valid.start => Err(io::Error::other(format!(
                "the certificate is not valid yet, so this machine's clock is probably behind: {error}"
            ))),
            Err(error) => Err(io::Error::other(format!(
                "by this machine's clock the certificate has expired, and it was not renewed: {error}"
            ))),
        }
    }
}

fn describe(bundle: &Bundle) -> io::Result<(Subject, Range<u64>)> {
    let read = subject::read(&tls::certificates(&bundle.certificate)?);
    read.ok_or_else(|| io::Error::other("cert.pem is missing, or is not a mete certificate"))
}

#[tonic::async_trait]
impl ClientTls for Credentials {
    async fn connector(&self, server: MemberKind) -> io::Result<(TlsConnector, String)> {
        let connector = self.current().await?.connector.clone();
        Ok((connector, pki::server_name(server)))
    }

    async fn catch_up(&self, cross_certificate: &[u8]) -> bool {
        let is_unknown_to = |loaded: &Loaded| {
            let known = tls::certificates(&loaded.rotation.chain()).unwrap_or_default();
            !known.iter().any(|it| it.as_ref() == cross_certificate)
        };
        if self.path().is_none() || !self.current().await.is_ok_and(|it| is_unknown_to(&it)) {
            return false;
        }
        let is_outdated = |it: &Loaded| {
            is_unknown_to(it)
                && it
                    .reloaded
                    .is_none_or(|at| at.elapsed() > ROTATION_INTERVAL)
        };
        self.current_unless(is_outdated)
            .await
            .is_ok_and(|it| !is_unknown_to(&it))
    }
}

impl Dialer {
    /// A dialer that presents `credentials`, or speaks plaintext.
    #[must_use]
    pub fn new(credentials: Option<Credentials>) -> Self {
        Self::with_tls(credentials.map(|it| Arc::new(it) as Arc<dyn ClientTls>))
    }
}

impl Default for Dialer {
    /// A dialer with [`Credentials::of_process`].
    fn default() -> Self {
        Self::new(Credentials::of_process())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn outdated_list_does_not_replace_configured_master() {
        let credentials = Credentials::in_memory(Bundle::default(), Vec::new());
        credentials.add_masters(&["new:7443".to_owned()]);
        credentials.learn_masters(&["old:7443".to_owned()]);
        assert_eq!(credentials.cluster().masters(), ["old:7443", "new:7443"]);
    }
}
