//! The formats that need no system package manager: the tarball and the Python wheel.

use std::path::Path;

use anyhow::Result;

use super::bash;
use super::stage::Stage;
use crate::process::{command, output, root, run};
use crate::python;
use crate::setup::Tool;

/// One directory with the layout of a prefix such as `/usr/local`.
pub(super) fn tarball(stage: &Stage, directory: &Path) -> Result<()> {
    let name = format!("mete-{}-linux-{}", stage.version, stage.binary.arch.name());
    let extension = if stage.compress { "tar.gz" } else { "tar" };
    let archive = directory.join(format!("{name}.{extension}"));
    // The prefix is unknown, so the completions find mete on PATH.
    let script = r#"
        mv mete/usr "$1"
        mv mete/etc "$1"
        sed -i 's|/usr/bin/mete|mete|g' "$1"/share/{bash-completion,fish,zsh}/*/*
        mv "$1"/share/zsh/{vendor-completions,site-functions}
        tar --sort=name --owner=0 --group=0 --numeric-owner -caf "$2" "$1""#;
    run(bash(stage.working_copy()?.path(), script)
        .arg(name)
        .arg(archive))
}

pub(super) fn wheel(directory: &Path) -> Result<()> {
    let mut build = command(Tool::Python.install()?.join("bin/python"));
    build.args(["-m", "hatchling", "build", "--target=wheel", "--directory"]);
    output(
        build
            .arg(directory)
            .current_dir(root().join(python::PACKAGE)),
    )?;
    Ok(())
}
