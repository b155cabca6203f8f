//! `cargo xtask image`: builds the container image, with this host's shared libraries.

use std::path::{Path, PathBuf};

use anyhow::{Result, ensure};

use super::binary::Binary;
use super::stage::Stage;
use super::toolchain::Arch;
use super::{default_revision, licenses, with_parent};
use crate::build;
use crate::process::{cargo, command, output, root};

#[derive(Debug, clap::Args)]
pub(crate) struct ImageArgs {
    /// Package this binary instead of building a release
    #[arg(long, value_name = "PATH")]
    binary: Option<PathBuf>,
    /// The image's full name [default: localhost/mete, tagged like the Debian package]
    #[arg(long, value_name = "HOST/NAME:TAG")]
    tag: Option<String>,
}

/// Writes `target/image/mete.tar`, and returns the image's name.
pub(crate) fn build_image(args: &ImageArgs) -> Result<String> {
    let binary = match &args.binary {
        Some(path) => Binary::open(path)?,
        None => Binary::open(&build::run(&mut cargo("build"), "release")?)?,
    };
    let version = format!("{}-{}", binary.version()?, default_revision()?);
    let name = args.tag.clone().unwrap_or(default_name(&version));
    write(&binary, &name, &root().join("target/image/mete.tar"))?;
    Ok(name)
}

/// Writes a release's image to `directory`.
pub(super) fn archive(stage: &Stage, directory: &Path) -> Result<()> {
    let (version, arch) = (&stage.version, stage.binary.arch.name());
    let name = default_name(&format!("{version}-{}", stage.revision));
    let file = directory.join(format!("image-{version}-{arch}.tar"));
    write(&stage.binary, &name, &file)
}

fn default_name(version: &str) -> String {
    format!("localhost/mete:{version}")
}

fn write(binary: &Binary, name: &str, archive: &Path) -> Result<()> {
    ensure!(
        binary.arch == Arch::host()?,
        "build the image on an {} host",
        binary.arch.name()
    );
    let notices = tempfile::NamedTempFile::new()?;
    std::fs::write(&notices, licenses::collect(binary.arch)?)?;
    let mut script = command(root().join("src/package/image"));
    script.env("LICENSES", notices.path());
    output(
        script
            .arg(&binary.path)
            .args(["mete", name])
            .arg(with_parent(archive)?),
    )?;
    Ok(())
}
