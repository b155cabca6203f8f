//! Builds the Debian packages with dpkg-deb.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Result, bail};

use super::binary::Linkage;
use super::stage::Stage;
use super::toolchain::Arch;
use super::{copy, shell, with_parent};
use crate::process::{command, output, read, root};

/// Writes both packages to `directory`, and returns the main one.
pub(super) fn build(stage: &Stage, directory: &Path) -> Result<PathBuf> {
    let work = stage.working_copy()?;
    let version = format!("{}-{}", stage.package_version(), stage.revision);
    let maintainer = shell(root(), "git log -1 --format='%an <%ae>'")?;
    let libraries = dependencies(&stage.binary.linkage)?;
    let pack = |name: &str, architecture: &str| -> Result<PathBuf> {
        let tree = work.path().join(name);
        let control = read(&root().join(format!("src/package/debian/{name}.control")))?
            .replace("@VERSION@", &version)
            .replace("@ARCHITECTURE@", architecture)
            .replace("@MAINTAINER@", &maintainer)
            .replace("@SIZE@", &shell(&tree, "du -sk --apparent-size | cut -f1")?)
            .replace("@LIBRARIES@, ", &libraries);
        fs::write(with_parent(&tree.join("DEBIAN/control"))?, control)?;
        shell(
            &tree,
            "[ ! -d etc ] || find etc -type f -printf '/%p\\n' | sort >DEBIAN/conffiles
             find usr -type f -exec md5sum {} + | sort -k2 >DEBIAN/md5sums
             chmod -R u=rwX,go=rX,g-s DEBIAN",
        )?;
        let package = directory.join(format!("{name}_{version}_{architecture}.deb"));
        let compression = if stage.compress { "-Zxz" } else { "-Znone" };
        let flags = ["--root-owner-group", compression, "--build"];
        output(command("dpkg-deb").args(flags).args([&tree, &package]))?;
        Ok(package)
    };
    copy(
        &root().join("src/package/scripts"),
        &work.path().join("mete/DEBIAN"),
    )?;
    pack("mete-slurm", "all")?;
    match stage.binary.arch {
        Arch::X86_64 => pack("mete", "amd64"),
        Arch::Aarch64 => pack("mete", "arm64"),
    }
}

/// The packages that have the binary's libraries, each followed by a comma. dpkg-shlibdeps knows
/// only the libraries of this host's release and architecture.
fn dependencies(linkage: &Linkage) -> Result<String> {
    let [major, minor] = linkage.glibc.unwrap_or_default();
    let mut packages = BTreeSet::new();
    for library in &linkage.libraries {
        packages.insert(match library.split(['.', '-']).next() {
            Some("ld" | "libc" | "libdl" | "libm" | "libpthread" | "librt" | "libutil") => {
                format!("libc6 (>= {major}.{minor}), ")
            }
            Some("libgcc_s") => "libgcc-s1 | libgcc1, ".to_owned(),
            _ => bail!("the binary needs {library}; add its package to {}", file!()),
        });
    }
    Ok(packages.into_iter().collect())
}
