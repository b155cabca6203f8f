//! Builds the RPM packages with rpmbuild, which derives their dependencies from the binary.

use std::path::Path;

use anyhow::Result;

use super::stage::Stage;
use super::{bash, copy};
use crate::process::{output, root};

pub(super) fn build(stage: &Stage, directory: &Path) -> Result<()> {
    let work = stage.working_copy()?;
    copy(
        &root().join("src/package/scripts"),
        &work.path().join("scripts"),
    )?;
    // Not every build of rpm 4.14 reads zstd.
    let payload = if stage.compress {
        "w6.xzdio"
    } else {
        "w0.gzdio"
    };
    // Another HOME keeps the user's macros and package database out of the build.
    let script = r#"HOME=$PWD rpmbuild -bb "${@:2}" 2>&1; cp RPMS/*/*.rpm "$1""#;
    let mut build = bash(work.path(), script);
    build.arg(directory).args([
        format!("--target={}-linux", stage.binary.arch.name()),
        format!("--define=_topdir {}", work.path().display()),
        format!("--define=_binary_payload {payload}"),
        format!("--define=mete_version {}", stage.package_version()),
        format!("--define=mete_revision {}", stage.revision),
    ]);
    output(build.arg(root().join("src/package/mete.spec")))?;
    Ok(())
}
