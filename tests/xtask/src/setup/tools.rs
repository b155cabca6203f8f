//! Tools that come from registries, all but Slurm at pinned versions. Each is installed in the cache
//! and linked as `target/tools/NAME`, where the tests look for it.

use std::ffi::OsStr;
use std::path::{Path, PathBuf};
use std::{fmt, fs};

use anyhow::Result;

use super::cache;
use crate::process::{cargo, command, is_installed, output, read, root, run};

const NEXTEST: &str = "0.9.132";
const DENY: &str = "0.19.0";
const BUF: &str = "@bufbuild/buf@1.76.0";
const WEB: &str = "axe-core@4.14.2 eslint@10.17.0 @eslint/js@10.0.1 typescript@7.1.2";
const OLDEST_KUBERNETES: &str =
    "kubernetes-server=1.34.3 kubernetes-node=1.34.3 kubernetes-client=1.34.3 etcd=3.4.16";
const PYTHON_REQUIREMENTS: &str = "tests/xtask/requirements.txt";
const WORKFLOW_REQUIREMENTS: &str = "tests/slurm/tools/requirements.txt";
const CLIENT_REQUIREMENTS: &str = "tests/slurm/tools/clients.txt";
const COLDFRONT_REQUIREMENTS: &str = "tests/slurm/tools/coldfront.txt";
const NEXTFLOW_POM: &str = "tests/slurm/tools/pom.xml";
const UNPACK_SLURM: &str = "tests/slurm/unpack-slurm";

/// Marks the error of a tool that this host cannot get. Whatever needs the tool is skipped.
#[derive(Debug)]
pub(crate) struct Unavailable;

impl fmt::Display for Unavailable {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a tool is missing")
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Tool {
    Nextest,
    Deny,
    Buf,
    /// The web page's linter, type checker and accessibility checker.
    Web,
    /// A virtual environment with the linters and what the Python package and its tests need.
    Python,
    /// A virtual environment with the workflow tools that call Slurm.
    Workflows,
    /// A second one, with tools that poll Slurm's status commands.
    Clients,
    /// A third, with a portal that manages accounts through `sacctmgr`.
    ColdFront,
    /// The jar files of Nextflow.
    Nextflow,
    /// The Slurm of a newer Debian suite than the host's, with its libraries.
    Slurm,
    /// The programs of the Go module `tests/NAME`, which its file `build` lists.
    Go(&'static str),
    /// A name, and packages of conda-forge. Their programs are in `bin`.
    Conda(&'static str, &'static str),
    /// The binary of the release with this commit, as `bin/mete`.
    Release(&'static str),
}

impl Tool {
    pub(crate) const ACTIONLINT: Self = Self::Conda("actionlint", "actionlint=1.7.12");

    pub(crate) const COREDNS: Self = Self::Conda("coredns", "coredns=1.8.4");

    pub(crate) const MDBOOK: Self = Self::Conda("mdbook", "mdbook=0.5.2 mdbook-mermaid=0.17.0");

    pub(crate) const OLDEST_KUBERNETES: Self = Self::Conda("kubernetes-oldest", OLDEST_KUBERNETES);

    /// Parsl needs dill, which cannot pickle a function in Python 3.15.
    const WORKFLOW_PYTHON: Self = Self::Conda("workflow-python", "python=3.14.8");

    /// All of these are prebuilt.
    pub(super) const GATE: &[Self] = &[
        Self::Nextest,
        Self::Deny,
        Self::Buf,
        Self::Web,
        Self::Python,
        Self::ACTIONLINT,
        Self::MDBOOK,
        Self::Conda("grpcurl", "grpcurl=1.9.3"),
        Self::Conda("helm", "kubernetes-helm=4.2.0"),
        Self::OLDEST_KUBERNETES,
    ];

    pub(super) const LONG: &[Self] = &[
        Self::Go("containerd"),
        Self::Go("kubernetes"),
        Self::Go("go"),
        Self::Go("crictl"),
        Self::Go("nvidia"),
        Self::Go("conformance"),
        Self::Go("operators"),
        Self::COREDNS,
        Self::Workflows,
        Self::Clients,
        Self::ColdFront,
        Self::Conda("apptainer", "apptainer=1.4.5"),
        Self::Nextflow,
        // The newest that this Nextflow runs on.
        Self::Conda("java", "openjdk=21.0.10"),
        Self::Slurm,
    ];

    fn name(self) -> String {
        let name = match self {
            Self::Nextest => "cargo-nextest",
            Self::Deny => "cargo-deny",
            Self::Buf => "buf",
            Self::Web => "web",
            Self::Python => "python",
            Self::Workflows => "workflows",
            Self::Clients => "clients",
            Self::ColdFront => "coldfront",
            Self::Nextflow => "nextflow",
            Self::Slurm => "slurm",
            Self::Go(name) | Self::Conda(name, _) => name,
            Self::Release(commit) => return format!("release-{commit}"),
        };
        name.to_owned()
    }

    /// The program that installs it.
    pub(crate) fn installer(self) -> &'static str {
        match self {
            Self::Nextest => "cargo",
            Self::Buf | Self::Web => "npm",
            Self::Python | Self::Clients | Self::ColdFront => "python3",
            Self::Nextflow => "mvn",
            Self::Slurm => "apt-get",
            Self::Go(_) => "go",
            Self::Deny | Self::Workflows | Self::Conda(..) => "micromamba",
            Self::Release(_) => "git",
        }
    }

    /// Installs the tool unless it is cached, and returns its directory.
    pub(crate) fn install(self) -> Result<PathBuf> {
        let (name, inputs) = (&self.name(), self.inputs()?);
        let entry = cache::entry(&cache::directory()?, name, &inputs, |to| match self {
            Self::Nextest => conda_or_cargo_install(name, &inputs, to),
            Self::Deny => conda_install(&format!("{name}={inputs}"), to),
            Self::Buf | Self::Web => npm_install(&inputs, to),
            Self::Python => pip_install("python3", PYTHON_REQUIREMENTS, to),
            Self::Workflows => {
                let python = Self::WORKFLOW_PYTHON.install()?.join("bin/python");
                pip_install(python, WORKFLOW_REQUIREMENTS, to)
            }
            Self::Clients => pip_install("python3", CLIENT_REQUIREMENTS, to),
            Self::ColdFront => pip_install("python3", COLDFRONT_REQUIREMENTS, to),
            Self::Nextflow => maven_install(NEXTFLOW_POM, to),
            Self::Slurm => run(command(root().join(UNPACK_SLURM)).arg(to)),
            Self::Go(module) => go_build(&root().join("tests").join(module), to),
            Self::Conda(_, packages) => conda_install(packages, to),
            Self::Release(commit) => build_release(commit, to),
        });
        let entry = entry.map_err(|error| match self.may_be_missing() {
            true => error.context(Unavailable),
            false => error,
        })?;
        let link = root().join("target/tools").join(name);
        if fs::read_link(&link).ok().as_ref() != Some(&entry) {
            fs::create_dir_all(root().join("target/tools"))?;
            let _absent = fs::remove_file(&link);
            std::os::unix::fs::symlink(&entry, link)?;
        }
        Ok(entry)
    }

    /// Whether a failed installation is a skip. No Rust test would run without nextest.
    fn may_be_missing(self) -> bool {
        self != Self::Nextest && (Self::GATE.contains(&self) || !is_installed(self.installer()))
    }

    /// What it is built from. A change here installs it again.
    fn inputs(self) -> Result<String> {
        Ok(match self {
            Self::Nextest => NEXTEST.to_owned(),
            Self::Deny => DENY.to_owned(),
            Self::Buf => BUF.to_owned(),
            Self::Web => WEB.to_owned(),
            Self::Python => read(&root().join(PYTHON_REQUIREMENTS))?,
            Self::Workflows => read(&root().join(WORKFLOW_REQUIREMENTS))?,
            Self::Clients => read(&root().join(CLIENT_REQUIREMENTS))?,
            Self::ColdFront => read(&root().join(COLDFRONT_REQUIREMENTS))?,
            Self::Nextflow => read(&root().join(NEXTFLOW_POM))?,
            Self::Slurm => read(&root().join(UNPACK_SLURM))?,
            Self::Conda(_, packages) => packages.to_owned(),
            Self::Release(commit) => commit.to_owned(),
            Self::Go(module) => {
                let module = root().join("tests").join(module);
                let build = read(&module.join("build"))?;
                let mut inputs = read(&module.join("go.sum"))? + &build;
                for own in build.lines().filter(|line| line.starts_with("./")) {
                    inputs += &read(&module.join(own).join("main.go"))?;
                }
                inputs
            }
        })
    }
}

/// Takes conda-forge's build where micromamba is installed, which saves minutes of compiling.
fn conda_or_cargo_install(name: &str, version: &str, to: &Path) -> Result<()> {
    if is_installed("micromamba") && conda_install(&format!("{name}={version}"), to).is_ok() {
        return Ok(());
    }
    cargo_install(name, version, to)
}

fn conda_install(packages: &str, to: &Path) -> Result<()> {
    run(command("micromamba")
        .args(["create", "--yes", "--quiet", "--channel=conda-forge"])
        .arg("--prefix")
        .arg(to)
        .args(packages.split(' ')))
}

/// Unoptimized: these tools run for seconds, and optimizing them takes minutes.
fn cargo_install(name: &str, version: &str, to: &Path) -> Result<()> {
    let mut install = cargo(&format!("install --locked --debug {name}@{version}"));
    run(install
        .arg("--root")
        .arg(to)
        .env("CARGO_PROFILE_DEV_DEBUG", "none"))
}

fn npm_install(packages: &str, to: &Path) -> Result<()> {
    fs::create_dir_all(to)?;
    let args = ["install", "--no-audit", "--no-fund", "--ignore-scripts"];
    run(command("npm")
        .args(args)
        .args(packages.split(' '))
        .arg("--prefix")
        .arg(to))
}

fn maven_install(pom: &str, to: &Path) -> Result<()> {
    run(command("mvn")
        .args(["--batch-mode", "--quiet", "--file", pom])
        .arg("dependency:copy-dependencies")
        .arg(format!("-DoutputDirectory={}", to.display())))
}

fn pip_install(python: impl AsRef<OsStr>, requirements: &str, to: &Path) -> Result<()> {
    run(command(python).args(["-m", "venv"]).arg(to))?;
    run(command(to.join("bin/pip"))
        .args([
            "install",
            "--quiet",
            "--no-compile",
            "--disable-pip-version-check",
        ])
        .args(["--requirement", requirements]))
}

/// Each line of `build` is a flag or a package; `PACKAGE.test` builds that package's test binary, and
/// `MODULE:PATH` copies a file of that module.
fn go_build(module: &Path, to: &Path) -> Result<()> {
    fs::create_dir_all(to)?;
    let build = read(&module.join("build"))?;
    let (flags, packages): (Vec<_>, Vec<_>) = build.lines().partition(|it| it.starts_with('-'));
    let (files, packages): (Vec<_>, Vec<_>) = packages.into_iter().partition(|it| it.contains(':'));
    // Only a module that passes flags to the C linker uses cgo.
    let cgo = if build.contains("-extldflags") {
        "1"
    } else {
        "0"
    };
    let go = |subcommand: &[&str], packages: &[&str]| {
        let mut go = command("go");
        go.args(subcommand).arg("-o").arg(to.join(""));
        go.args(&flags).args(packages);
        run(go.env("CGO_ENABLED", cgo).current_dir(module))
    };
    let programs = packages.iter().filter(|it| !it.ends_with(".test"));
    go(&["build"], &programs.copied().collect::<Vec<_>>())?;
    for package in packages.iter().filter_map(|it| it.strip_suffix(".test")) {
        go(&["test", "-c", "-vet=off"], &[package])?;
    }
    for (source, path) in files.iter().filter_map(|it| it.split_once(':')) {
        let mut list = command("go");
        list.args(["list", "-m", "-f={{.Dir}}", source]);
        let file = Path::new(output(list.current_dir(module))?.trim()).join(path);
        fs::copy(&file, to.join(file.file_name().unwrap_or_default()))?;
    }
    // Go names a program after its package, and etcd's is `server`.
    if to.join("server").exists() {
        fs::rename(to.join("server"), to.join("etcd"))?;
    }
    Ok(())
}

fn check_out(commit: &str, to: &Path) -> Result<()> {
    let clone = ["clone", "--quiet", "--no-checkout", "."];
    run(command("git").args(clone).arg(to))?;
    let checkout = ["checkout", "--quiet", "--detach", commit];
    run(command("git").args(checkout).current_dir(to))
}

fn build_release(commit: &'static str, to: &Path) -> Result<()> {
    let source = to.join("source");
    check_out(commit, &source)?;
    run(cargo("install --locked --debug --path . --root")
        .arg(to)
        .arg(r#"--config=profile.dev.package."*".opt-level=0"#)
        .env("CARGO_TARGET_DIR", source.join("target"))
        .env("CARGO_INCREMENTAL", "0")
        .env("CARGO_PROFILE_DEV_DEBUG", "none")
        .current_dir(&source))?;
    Ok(fs::remove_dir_all(source)?)
}
