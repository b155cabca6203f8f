//! A credentials directory: PEM files that any TLS client reads, and the masters' addresses.

use std::fs::{self, Permissions};
use std::io;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;

use mete_common::fs::{Sync, replace};
use prost::Message as _;

use super::rotation::RotationExt as _;
use super::wire::{Bundle, Rotation};

/// The credentials directory's name inside a daemon's state directory.
pub const DIRECTORY: &str = "security";
/// The CA certificate. It is written last, so a directory that has it is complete.
pub const AUTHORITY: &str = "ca.pem";
/// The certificate chain.
pub const CERTIFICATE: &str = "cert.pem";
/// The private key.
pub const KEY: &str = "key.pem";
pub(super) const MASTERS: &str = "masters";
/// It overrides [`AUTHORITY`], so that one write changes the stage of a rotation.
const ROTATION: &str = "rotation";

fn parts(bundle: &mut Bundle) -> [(&'static str, &mut String); 5] {
    [
        (KEY, &mut bundle.key),
        ("ca-key.pem", &mut bundle.authority_key),
        ("issuer.pem", &mut bundle.issuer),
        (CERTIFICATE, &mut bundle.certificate),
        (AUTHORITY, &mut bundle.authority),
    ]
}

pub(super) fn failed(action: &str, path: &Path) -> impl FnOnce(io::Error) -> io::Error {
    move |error| {
        io::Error::new(
            error.kind(),
            format!("cannot {action} {}: {error}", path.display()),
        )
    }
}

/// Reads the files that exist.
pub fn read(directory: &Path) -> io::Result<Bundle> {
    let mut bundle = Bundle::default();
    for (name, text) in parts(&mut bundle) {
        let path = directory.join(name);
        match fs::read_to_string(&path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            read => *text = read.map_err(failed("read", &path))?,
        }
    }
    let path = directory.join(ROTATION);
    if path.exists() {
        let rotation = fs::read(&path).and_then(|it| Ok(Rotation::decode(it.as_slice())?));
        let rotation = rotation.map_err(failed("read", &path))?;
        bundle.authority = rotation.trusted().last().cloned().unwrap_or_default();
        bundle.rotation = Some(rotation);
    }
    Ok(bundle)
}

/// Writes the parts that are not empty, for this user only.
pub fn write(directory: &Path, mut bundle: Bundle) -> io::Result<()> {
    make_private(directory)?;
    let rotation = bundle.rotation.take().unwrap_or_default().encode_to_vec();
    // The masters were restored with a key from before their first rotation.
    let stage = directory.join(ROTATION);
    if rotation.is_empty() && !bundle.authority.is_empty() && stage.exists() {
        fs::remove_file(&stage).map_err(failed("remove", &stage))?;
    }
    let mut all = Vec::from(parts(&mut bundle).map(|(name, text)| (name, text.as_bytes())));
    all.insert(all.len() - 1, (ROTATION, rotation.as_slice()));
    for (name, bytes) in all {
        let path = directory.join(name);
        if !bytes.is_empty() {
            replace(&path, bytes, 0o600, Sync::FileAndDirectory).map_err(failed("write", &path))?;
        }
    }
    Ok(())
}

/// Creates a directory if it is missing, and closes it to other users.
pub fn make_private(directory: &Path) -> io::Result<()> {
    create_traversable(directory)
        .and_then(|()| fs::set_permissions(directory, Permissions::from_mode(0o700)))
        .map_err(failed("create", directory))
}

/// Creates a directory and its parents. Users' tasks must reach an agent's state below them,
/// whatever root's umask is.
pub fn create_traversable(directory: &Path) -> io::Result<()> {
    let is_missing = |it: &&Path| !it.as_os_str().is_empty() && !it.exists();
    let missing: Vec<&Path> = directory.ancestors().take_while(is_missing).collect();
    fs::create_dir_all(directory)?;
    for made in missing {
        let mode = fs::metadata(made)?.permissions().mode();
        fs::set_permissions(made, Permissions::from_mode(mode | 0o011))?;
    }
    Ok(())
}

/// Closes a directory and everything in it to other users. It follows no link inside.
pub fn make_tree_private(directory: &Path) -> io::Result<()> {
    make_private(directory)?;
    for entry in fs::read_dir(directory)? {
        let entry = entry?;
        if entry.file_type()?.is_dir() {
            make_tree_private(&entry.path())?;
        } else if entry.file_type()?.is_file() {
            // The file may be gone by now, and its directory already protects it.
            let _ = fs::set_permissions(entry.path(), Permissions::from_mode(0o600));
        }
    }
    Ok(())
}

pub(super) fn read_masters(path: &Path) -> Vec<String> {
    let text = fs::read_to_string(path).unwrap_or_default();
    text.split_whitespace().map(str::to_owned).collect()
}

pub(super) fn write_masters(path: &Path, masters: &[String], mode: u32) -> io::Result<()> {
    replace(
        path,
        (masters.join("\n") + "\n").as_bytes(),
        mode,
        Sync::File,
    )
    .and_then(|()| fs::set_permissions(path, Permissions::from_mode(mode)))
    .map_err(failed("write", path))
}
