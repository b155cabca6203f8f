//! Builds the control plane of Kubernetes that tests run beside mete: `tests/kubernetes`.
//!
//! It takes two cores some ten minutes and does not change with mete. So it lies outside the
//! checkout, in a folder named after what it was built from, where every checkout finds it.

use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::process::Command;

use crate::{shell, tools};

/// The setting that names the folder in place of one in the user's cache.
const FOLDER: &str = "METE_KUBERNETES_BIN";

/// Builds the programs, unless they are there, and has `target/kubernetes` lead to them.
///
/// # Errors
/// A file cannot be read or written, or Go is there and could not be started.
pub(crate) fn build(root: &Path) -> Result<bool, String> {
    const WHAT: &str = "a control plane of Kubernetes";
    let module = root.join("tests/kubernetes");
    let folder = match std::env::var_os(FOLDER) {
        Some(folder) => folder.into(),
        None => folder_of(&module)?,
    };
    if !folder.is_dir() && tools::has_go() {
        println!(
            "setup: building {WHAT} in {}: some ten minutes, once",
            folder.display()
        );
        make(&module, &folder)?;
    }
    let link = root.join("target/kubernetes");
    let _none = std::fs::remove_file(&link);
    let led = std::fs::create_dir_all(root.join("target")).and_then(|()| symlink(&folder, &link));
    led.map_err(|error| format!("{}: {error}", link.display()))?;
    let why = "the tests of the Kubernetes framework, with Go";
    Ok(tools::told(WHAT, why, folder.is_dir()))
}

fn make(module: &Path, folder: &Path) -> Result<(), String> {
    whole(folder, |part| {
        let mut go = Command::new("go");
        go.args(["build", "-o"])
            .arg(part)
            .args(text(&module.join("build"))?.lines())
            .env("CGO_ENABLED", "0")
            .current_dir(module);
        let is_built = shell::stream(go)?.success;
        if is_built {
            // Go names a program after its folder.
            let (from, to) = (part.join("server"), part.join("etcd"));
            std::fs::rename(from, to).map_err(|error| format!("{}: {error}", part.display()))?;
        }
        Ok(is_built)
    })
}

/// Fills a folder whole or not at all: what was interrupted is not taken for complete.
///
/// # Errors
/// It cannot be made, or `fill` says so.
pub(crate) fn whole(
    folder: &Path,
    fill: impl FnOnce(&Path) -> Result<bool, String>,
) -> Result<(), String> {
    let part = folder.with_extension("part");
    let told = |error: std::io::Error| format!("{}: {error}", part.display());
    std::fs::create_dir_all(&part).map_err(told)?;
    if fill(&part)? {
        std::fs::rename(&part, folder).map_err(told)?;
    }
    Ok(())
}

/// Where the programs of a module are, by what they are made of.
///
/// # Errors
/// A file of the module cannot be read.
pub(crate) fn folder_of(module: &Path) -> Result<PathBuf, String> {
    let build = text(&module.join("build"))?;
    let mut sources = text(&module.join("go.sum"))? + &build;
    for own in build.lines().filter(|line| line.starts_with("./")) {
        sources += &text(&module.join(own).join("main.go"))?;
    }
    let key = sources
        .bytes()
        .fold(0xcbf2_9ce4_8422_2325_u64, |hash, byte| {
            (hash ^ u64::from(byte)).wrapping_mul(0x0100_0000_01b3)
        });
    let cache = std::env::var_os("XDG_CACHE_HOME").map(PathBuf::from);
    let home = std::env::home_dir().unwrap_or_default();
    let cache = cache.unwrap_or_else(|| home.join(".cache"));
    let name = module.file_name().unwrap_or_default().to_string_lossy();
    Ok(cache.join(format!("mete/{name}-{key:016x}")))
}

/// The text of a file.
///
/// # Errors
/// It cannot be read.
pub(crate) fn text(path: &Path) -> Result<String, String> {
    std::fs::read_to_string(path).map_err(|error| format!("{}: {error}", path.display()))
}
