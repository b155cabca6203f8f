//! The `security` directory of a master, which makes it secure. It is outside the log and snapshots.

use std::io;
use std::path::Path;
use std::time::Duration;

use mete_client::security::pki::Authority;
use mete_client::security::wire::{ListAccessResponse, MemberKind, Profile, Token};
use mete_client::security::{JoinToken, files, join};
use mete_common::fs::{Sync, replace};
use prost::Message as _;

const INITIAL_TOKENS: &str = "initial-tokens";
const ADDRESS: &str = "advertise";
const HOST: &str = "host";
const INITIAL_LIFETIME: Duration = Duration::from_hours(24);

/// The CA in a master's state directory, if there is one.
pub fn authority(state_directory: &Path) -> io::Result<Option<Authority>> {
    Ok(Authority::of(&files::read(
        &state_directory.join(files::DIRECTORY),
    )?))
}

/// Makes the master secure from its next start on. It never replaces a CA.
pub fn install(state_directory: &Path, new: &Authority) -> io::Result<()> {
    if authority(state_directory)?.is_some_and(|old| old.certificate() != new.certificate()) {
        return Err(io::Error::other("it already has another CA"));
    }
    files::make_private(state_directory)?;
    files::write(&state_directory.join(files::DIRECTORY), new.bundle())
}

/// Creates the CA of a new cluster, and a token for each kind of daemon.
pub fn bootstrap(
    state_directory: &Path,
    address: &str,
) -> io::Result<Vec<(MemberKind, JoinToken)>> {
    use MemberKind::{Agent, Framework, Login, Master};
    let authority = Authority::generate()?;
    install(state_directory, &authority)?;
    let (mut tokens, mut stored) = (Vec::new(), ListAccessResponse::default());
    for (kind, uses) in [(Master, 4), (Agent, 1_000), (Login, 10), (Framework, 1)] {
        let mut profile = Profile {
            kind: kind.into(),
            ..Profile::default()
        };
        if kind == Framework {
            (profile.name, profile.run_as) = ("batch".to_owned(), vec!["*".to_owned()]);
        }
        let token = JoinToken::generate(vec![address.to_owned()], authority.certificate());
        stored
            .tokens
            .push(join::record(&token, profile, INITIAL_LIFETIME, uses));
        tokens.push((kind, token));
    }
    write(state_directory, INITIAL_TOKENS, &stored.encode_to_vec())?;
    Ok(tokens)
}

/// The hashes that [`bootstrap`] left for the first leader to commit.
pub(super) fn initial_tokens(state_directory: &Path) -> Vec<Token> {
    let bytes = read(state_directory, INITIAL_TOKENS).unwrap_or_default();
    ListAccessResponse::decode(bytes.as_slice())
        .unwrap_or_default()
        .tokens
}

/// Remembers the address that the master was initialized with, so that it starts without flags.
pub fn save_address(state_directory: &Path, address: &str) -> io::Result<()> {
    write(state_directory, ADDRESS, address.as_bytes())
}

/// That address.
#[must_use]
pub fn address(state_directory: &Path) -> Option<String> {
    Some(
        str::from_utf8(&read(state_directory, ADDRESS)?)
            .ok()?
            .trim()
            .to_owned(),
    )
}

/// Remembers the name that the master joined with.
pub fn save_host(state_directory: &Path, name: &str) -> io::Result<()> {
    write(state_directory, HOST, name.as_bytes())
}

/// That name, or else the machine's.
pub(super) fn host(state_directory: &Path) -> String {
    let name = read(state_directory, HOST)
        .unwrap_or_else(|| rustix::system::uname().nodename().to_bytes().to_vec());
    String::from_utf8_lossy(&name).trim().to_owned()
}

fn write(state_directory: &Path, name: &str, bytes: &[u8]) -> io::Result<()> {
    let path = state_directory.join(files::DIRECTORY).join(name);
    replace(&path, bytes, 0o600, Sync::FileAndDirectory)
}

fn read(state_directory: &Path, name: &str) -> Option<Vec<u8>> {
    std::fs::read(state_directory.join(files::DIRECTORY).join(name)).ok()
}
