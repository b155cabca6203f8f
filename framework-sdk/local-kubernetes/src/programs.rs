//! Locates the Kubernetes and etcd binaries, which `cargo xtask setup` installs into the
//! user's cache.

use std::path::{Path, PathBuf};

use mete_cli::error::{CliError, Outcome};
use mete_model::Code;

/// The environment variable that names another directory with the binaries.
pub const DIRECTORY_VARIABLE: &str = "METE_KUBERNETES_BIN";

/// The binaries of a control plane.
const REQUIRED_PROGRAMS: [&str; 5] = [
    "etcd",
    "kube-apiserver",
    "kube-controller-manager",
    "kube-scheduler",
    "kubectl",
];

/// The directory with the binaries.
#[derive(Clone, Debug)]
pub struct Programs(pub PathBuf);

impl Programs {
    /// Finds the directory, which must also contain the `extra` programs.
    ///
    /// # Errors
    /// `NOT_FOUND`, with installation advice.
    pub fn find(extra: &[&str]) -> Outcome<Self> {
        let folder = match std::env::var_os(DIRECTORY_VARIABLE) {
            Some(folder) => Some(PathBuf::from(folder)),
            None => newest(&cache()),
        };
        let missing = |folder: &Path| -> Vec<&str> {
            let all = REQUIRED_PROGRAMS.iter().chain(extra);
            let missing = all.filter(|name| !folder.join(name).is_file());
            missing.copied().collect()
        };
        let message = match &folder {
            None => "the Kubernetes binaries were not found".to_owned(),
            Some(folder) => {
                let missing = missing(folder);
                if missing.is_empty() {
                    return Ok(Self(folder.clone()));
                }
                format!("{} has no {}", folder.display(), missing.join(", no "))
            }
        };
        Err(CliError::new(Code::NotFound, message)
            .next(
                "cargo xtask setup",
                "install them from a checkout of mete; needs micromamba, or Go and --long",
            )
            .next(
                format!("export {DIRECTORY_VARIABLE}=DIR"),
                "or use a directory with the binaries of a Kubernetes and an etcd release",
            ))
    }

    /// The path of a binary.
    #[must_use]
    pub fn path(&self, name: &str) -> PathBuf {
        self.0.join(name)
    }
}

fn cache() -> PathBuf {
    let cache = std::env::var_os("XDG_CACHE_HOME").map(PathBuf::from);
    let home = std::env::home_dir().unwrap_or_default();
    cache.unwrap_or_else(|| home.join(".cache")).join("mete")
}

/// The latest build from source, or else the latest prebuilt release, which is an older Kubernetes.
fn newest(cache: &Path) -> Option<PathBuf> {
    ["", "bin"].into_iter().find_map(|subdirectory| {
        let entries = std::fs::read_dir(cache).ok()?.flatten();
        entries
            .filter(|entry| {
                entry
                    .file_name()
                    .to_string_lossy()
                    .starts_with("kubernetes-")
            })
            .map(|entry| entry.path().join(subdirectory))
            // etcd gets its name last, so a folder without it is still being built.
            .filter(|folder| folder.join("etcd").is_file())
            .max_by_key(|folder| folder.metadata().and_then(|it| it.modified()).ok())
    })
}

/// Finds an installed program by name.
#[must_use]
pub fn installed(name: &str) -> Option<PathBuf> {
    let path = std::env::var_os("PATH").unwrap_or_default();
    // A user's `PATH` may lack the system directories.
    let extra = ["/usr/sbin", "/sbin"].map(PathBuf::from);
    let directories = std::env::split_paths(&path).chain(extra);
    let mut programs = directories.map(|folder| folder.join(name));
    programs.find(|program| program.is_file())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn skips_incomplete_builds() {
        let cache = tempfile::tempdir().expect("a directory");
        assert_eq!(newest(&cache.path().join("absent")), None);
        let prebuilt = cache.path().join("kubernetes-oldest-1/bin");
        std::fs::create_dir_all(&prebuilt).expect("writable");
        std::fs::write(prebuilt.join("etcd"), "").expect("writable");
        assert_eq!(newest(cache.path()), Some(prebuilt));
        std::fs::create_dir(cache.path().join("kubernetes-1")).expect("writable");
        std::fs::write(cache.path().join("kubernetes-1/etcd"), "").expect("writable");
        std::fs::create_dir(cache.path().join("kubernetes-2")).expect("writable");
        assert_eq!(
            newest(cache.path()),
            Some(cache.path().join("kubernetes-1"))
        );
    }
}
