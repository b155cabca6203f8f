//! A compiled `mete` of either architecture: what it links to, and how to run it on this host.

use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, bail, ensure};

use super::toolchain::{Arch, Toolchain};
use crate::process::{command, output, run};

pub(super) struct Binary {
    pub(super) path: PathBuf,
    pub(super) arch: Arch,
    pub(super) linkage: Linkage,
    /// Set if the binary is not for this host's architecture.
    cross: Option<Toolchain>,
}

impl Binary {
    pub(super) fn open(path: &Path) -> Result<Self> {
        let invalid = || format!("cannot package {}", path.display());
        let path = path.canonicalize().with_context(invalid)?;
        let flags = ["--wide", "--file-header", "--dynamic", "--version-info"];
        let elf = output(command("readelf").env("LC_ALL", "C").args(flags).arg(&path));
        let elf = elf.with_context(invalid)?;
        let machine = elf.lines().find(|line| line.contains("Machine:"));
        let arch = match machine.and_then(|line| line.split(' ').next_back()) {
            Some("X86-64") => Arch::X86_64,
            Some("AArch64") => Arch::Aarch64,
            _ => bail!("{}: it is for neither x86_64 nor aarch64", invalid()),
        };
        let cross = (arch != Arch::host()?).then(|| Toolchain::install(arch));
        Ok(Self {
            path,
            arch,
            linkage: Linkage::parse(&elf),
            cross: cross.transpose()?,
        })
    }

    pub(super) fn command(&self) -> Result<Command> {
        match &self.cross {
            Some(toolchain) => toolchain.emulate(&self.path),
            None => Ok(command(&self.path)),
        }
    }

    pub(super) fn version(&self) -> Result<String> {
        let text = output(self.command()?.arg("--version"))?;
        let version = text
            .strip_prefix("mete ")
            .and_then(|rest| rest.split_whitespace().next());
        Ok(version.context("the binary is not mete")?.to_owned())
    }

    /// Returns a copy at `path` that has no symbols.
    pub(super) fn strip(self, path: PathBuf) -> Result<Self> {
        let mut strip = match &self.cross {
            Some(toolchain) => command(toolchain.tool("strip")),
            None => command("strip"),
        };
        run(strip.arg("-o").args([&path, &self.path]))?;
        Ok(Self { path, ..self })
    }
}

/// What a binary needs from the dynamic loader.
pub(super) struct Linkage {
    pub(super) libraries: Vec<String>,
    /// The major and minor number of the newest symbol version. A static binary has none.
    pub(super) glibc: Option<[u32; 2]>,
    rpath: Option<String>,
}

impl Linkage {
    /// Parses the output of `readelf --dynamic --version-info`.
    fn parse(elf: &str) -> Self {
        let entries = |tag: &'static str| {
            let lines = elf.lines().filter(move |line| line.contains(tag));
            lines.filter_map(|line| line.split(['[', ']']).nth(1).map(str::to_owned))
        };
        let versions = elf.split_whitespace().filter_map(|word| {
            let mut numbers = word.strip_prefix("GLIBC_")?.split('.').map(str::parse);
            Some([numbers.next()?.ok()?, numbers.next()?.ok()?])
        });
        Self {
            libraries: entries("(NEEDED)").collect(),
            glibc: versions.max(),
            rpath: entries("(RPATH)").chain(entries("(RUNPATH)")).next(),
        }
    }

    pub(super) fn ensure_portable(&self, max_glibc: [u32; 2]) -> Result<()> {
        if let Some(rpath) = &self.rpath {
            bail!("the binary is not portable: it loads libraries from {rpath}");
        }
        let [major, minor] = self.glibc.unwrap_or_default();
        ensure!(
            [major, minor] <= max_glibc,
            "the binary is not portable: it needs glibc {major}.{minor}"
        );
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ELF: &str = " 0x0000000000000001 (NEEDED)  Shared library: [libc.so.6]
  0x0020:   Name: GLIBC_2.2.5  Flags: none  Version: 3
  0x0030:   Name: GLIBC_2.28  Flags: none  Version: 4
  0x0040:   Name: GLIBC_2.9  Flags: none  Version: 5\n";

    #[test]
    fn finds_newest_glibc_version() {
        let linkage = Linkage::parse(ELF);
        assert_eq!(linkage.libraries, ["libc.so.6"]);
        assert_eq!(linkage.glibc, Some([2, 28]));
        linkage.ensure_portable([2, 28]).expect("portable");
    }

    #[test]
    fn rejects_unportable_binaries() {
        for line in [
            "  0x0050:   Name: GLIBC_2.34  Flags: none  Version: 6",
            " 0x000000000000000f (RPATH)    Library rpath: [/opt/conda/lib]",
            " 0x000000000000001d (RUNPATH)  Library runpath: [/opt/conda/lib]",
        ] {
            let linkage = Linkage::parse(&format!("{ELF}{line}"));
            linkage.ensure_portable([2, 28]).expect_err(line);
        }
    }
}
