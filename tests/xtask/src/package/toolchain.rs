//! conda-forge's Rust and C compilers, which build for an old glibc and for either architecture.

use std::env;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Result, anyhow, ensure};
use clap::ValueEnum;

use super::binary::Binary;
use super::{require, with_parent};
use crate::build;
use crate::process::{cargo, command, is_installed, output, root};
use crate::setup::Tool;

/// The glibc of Rocky Linux 8, and of the sysroots below.
const GLIBC: [u32; 2] = [2, 28];
const X86_64: Tool = Tool::Conda(
    "toolchain-x86_64",
    "gcc_impl_linux-64=14 sysroot_linux-64=2.28",
);
const AARCH64: Tool = Tool::Conda(
    "toolchain-aarch64",
    "rust=1.94.0 rust-std-aarch64-unknown-linux-gnu gcc_impl_linux-aarch64=14 \
     sysroot_linux-aarch64=2.28 sysroot_linux-64=2.28",
);

/// The library features that kube's parking_lot needs, which Rust 1.94 has as unstable ones. The last
/// kube for that Rust, 5.0, puts credentials in error messages and can wait forever on a stalled watch.
const STABLE_IN_1_95: &str = "atomic_try_update,cfg_select,ptr_as_ref_unchecked";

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
        let prefix = match arch {
            Arch::X86_64 => X86_64.install()?,
            Arch::Aarch64 => AARCH64.install()?,
        };
        Ok(Self { arch, prefix })
    }

    /// A program of GCC or binutils.
    pub(super) fn tool(&self, arch: Arch, name: &str) -> PathBuf {
        self.prefix
            .join(format!("bin/{}-conda-linux-gnu-{name}", arch.name()))
    }

    fn sysroot(&self) -> PathBuf {
        let name = self.arch.name();
        self.prefix.join(format!("{name}-conda-linux-gnu/sysroot"))
    }

    /// The directory of libgcc_s, which is not in the sysroot.
    fn gcc_directory(&self) -> Result<PathBuf> {
        let path = output(command(self.tool(self.arch, "gcc")).arg("-print-file-name="))?;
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

    /// A native build uses the Rust that the tests use, and a cross build conda-forge's.
    fn cargo_build(&self, mut rustflags: Vec<String>) -> Command {
        let mut build = cargo("build");
        if self.arch.name() != env::consts::ARCH {
            build = command(self.prefix.join("bin/cargo"));
            build.args(["build", "--ignore-rust-version"]);
            build.env("RUSTC", self.prefix.join("bin/rustc"));
            build.env("RUSTC_BOOTSTRAP", "1");
            rustflags.push(format!("-Zcrate-attr=feature({STABLE_IN_1_95})"));
            rustflags.push(format!("-Zallow-features={STABLE_IN_1_95}"));
        }
        // This also replaces the user's flags, which may select this host's processor.
        build.env("CARGO_ENCODED_RUSTFLAGS", rustflags.join("\x1f"));
        build
    }

    /// Builds mete in `target/portable`, and verifies that it runs without the toolchain.
    pub(super) fn compile(&self, profile: &str) -> Result<Binary> {
        let directory = root().join("target/portable");
        // conda's specs file adds an RPATH to every link. GCC's built-in specs override it.
        let specs = directory.join(format!("{}.specs", self.arch.name()));
        let built_in = output(command(self.tool(self.arch, "gcc")).arg("-dumpspecs"))?;
        fs::write(with_parent(&specs)?, built_in)?;

        let mut cargo = self.cargo_build(vec![format!("-Clink-arg=-specs={}", specs.display())]);
        cargo.arg(format!("--target={}-unknown-linux-gnu", self.arch.name()));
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
        // Build scripts and procedural macros are compiled for the host.
        for arch in [Arch::host()?, self.arch] {
            let target = format!("{}_unknown_linux_gnu", arch.name());
            let linker = format!("CARGO_TARGET_{}_LINKER", target.to_uppercase());
            cargo.env(linker, self.tool(arch, "gcc"));
            cargo.env(format!("CC_{target}"), self.tool(arch, "gcc"));
            cargo.env(format!("AR_{target}"), self.tool(arch, "ar"));
        }
        let binary = Binary::open(&build::run(&mut cargo, profile)?)?;
        binary.linkage.ensure_portable(GLIBC)?;
        Ok(binary)
    }
}
