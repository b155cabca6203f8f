//! `cargo xtask image`: builds the container image, with this host's shared libraries.

use std::path::PathBuf;

use anyhow::{Result, ensure};

use super::binary::Binary;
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
    ensure!(
        binary.arch == Arch::host()?,
        "build the image on an {} host",
        binary.arch.name()
    );
    let version = format!("{}-{}", binary.version()?, default_revision()?);
    let name = args
        .tag
        .clone()
        .unwrap_or(format!("localhost/mete:{version}"));
    let archive = root().join("target/image/mete.tar");
    let notices = archive.with_file_name("licenses");
    std::fs::write(with_parent(&notices)?, licenses::collect(binary.arch)?)?;
    let mut script = command(root().join("src/package/image"));
    script.env("LICENSES", notices);
    output(
        script
            .arg(binary.path)
            .args(["mete", &name])
            .arg(with_parent(&archive)?),
    )?;
    Ok(name)
}
