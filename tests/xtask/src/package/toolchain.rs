//! conda-forge's C compilers, which build for an old glibc and for either architecture.

use std::env;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Result, anyhow, ensure};
use clap::ValueEnum;

use super::binary::Binary;
use super::{require, with_parent};
use crate::build;
use crate::process::{cargo, command, is_installed, output, root, run};
use crate::setup::Tool;

/// The glibc of Rocky Linux 8, and of the sysroots below.
const GLIBC: [u32; 2] = [2, 28];
const X86_64: Tool = Tool::Conda(
    "toolchain-x86_64",
    "gcc_impl_linux-64=16 sysroot_linux-64=2.28",
);
const AARCH64: Tool = Tool::Conda(
    "toolchain-aarch64",
    "gcc_impl_linux-aarch64=15 sysroot_linux-aarch64=2.28",
);

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(super) enum Arch {
    #[value(name = "x86_64")]
    X86_64,
    Aarch64,
}

impl Arch {
    pub(super) fn host() -> Result<Self> {
        let name = env::consts::ARCH;
        Self::from_str(name, false).map_err(|_| anyhow!("cannot build packages on {name}"))
    }

    pub(super) fn name(self) -> &'static str {
        match self {
            Self::X86_64 => "x86_64",
            Self::Aarch64 => "aarch64",
        }
    }

    fn target(self) -> String {
        format!("{}-unknown-linux-gnu", self.name())
    }

    fn emulator(self) -> String {
        format!("qemu-{}-static", self.name())
    }
}

pub(super) struct Toolchain {
    arch: Arch,
    prefix: PathBuf,
}

impl Toolchain {
    pub(super) fn require_tools(arch: Arch) -> Result<()> {
        ensure!(
            is_installed("micromamba"),
            "a portable build needs micromamba"
        );
        if arch != Arch::host()? {
            require("a cross build", &arch.emulator(), "qemu-user-static")?;
        }
        Ok(())
    }

    pub(super) fn install(arch: Arch) -> Result<Self> {
        Self::require_tools(arch)?;
        if arch != Arch::host()? {
            run(command("rustup").args(["target", "add", &arch.target()]))?;
        }
        let prefix = match arch {
            Arch::X86_64 => X86_64.install()?,
            Arch::Aarch64 => AARCH64.install()?,
        };
        Ok(Self { arch, prefix })
    }

    /// A program of GCC or binutils.
    pub(super) fn tool(&self, name: &str) -> PathBuf {
        let arch = self.arch.name();
        self.prefix
            .join(format!("bin/{arch}-conda-linux-gnu-{name}"))
    }

    fn sysroot(&self) -> PathBuf {
        let name = self.arch.name();
        self.prefix.join(format!("{name}-conda-linux-gnu/sysroot"))
    }

    /// The directory of libgcc_s, which is not in the sysroot.
    fn gcc_directory(&self) -> Result<PathBuf> {
        let path = output(command(self.tool("gcc")).arg("-print-file-name="))?;
        Ok(path.trim().into())
    }

    /// The shared libraries of glibc and GCC.
    pub(super) fn libraries(&self) -> Result<Vec<PathBuf>> {
        let mut libraries = vec![self.gcc_directory()?.join("libgcc_s.so.1")];
        for entry in fs::read_dir(self.sysroot().join("lib64"))? {
            libraries.push(entry?.path());
        }
        Ok(libraries)
    }

    /// Runs a program under QEMU, with the toolchain's libraries.
    pub(super) fn emulate(&self, program: &Path) -> Result<Command> {
        let mut qemu = command(self.arch.emulator());
        qemu.arg("-L").arg(self.sysroot());
        let gcc = self.gcc_directory()?;
        qemu.arg("-E")
            .arg(format!("LD_LIBRARY_PATH={}", gcc.display()));
        qemu.arg(program);
        Ok(qemu)
    }

    /// Builds mete in `target/portable`, and verifies that it runs without the toolchain.
    pub(super) fn compile(&self, profile: &str) -> Result<Binary> {
        let directory = root().join("target/portable");
        // conda's specs file adds an RPATH to every link. GCC's built-in specs override it.
        let specs = directory.join(format!("{}.specs", self.arch.name()));
        let built_in = output(command(self.tool("gcc")).arg("-dumpspecs"))?;
        fs::write(with_parent(&specs)?, built_in)?;

        let mut cargo = cargo("build");
        // This also replaces the user's flags, which may select this host's processor.
        let flag = format!("-Clink-arg=-specs={}", specs.display());
        cargo.env("CARGO_ENCODED_RUSTFLAGS", flag);
        cargo.args(["--target", &self.arch.target()]);
        cargo.arg("--target-dir").arg(&directory);
        for name in [
            "CFLAGS",
            "CPATH",
            "LD_LIBRARY_PATH",
            "LD_RUN_PATH",
            "LIBRARY_PATH",
        ] {
            cargo.env_remove(name);
        }
        let target = self.arch.target().replace('-', "_");
        let linker = format!("CARGO_TARGET_{}_LINKER", target.to_uppercase());
        cargo.env(linker, self.tool("gcc"));
        cargo.env(format!("CC_{target}"), self.tool("gcc"));
        cargo.env(format!("AR_{target}"), self.tool("ar"));
        let binary = Binary::open(&build::run(&mut cargo, profile)?)?;
        binary.linkage.ensure_portable(GLIBC)?;
        Ok(binary)
    }
}
