//! Tools that come from package registries and live below `target/`: nothing outside the checkout
//! changes. Python with gRPC runs the example in that language, buf checks the rules of the API.

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use crate::shell;

/// The release of buf that is installed: the rules of a newer one may be others.
const BUF: &str = "1.75.0";

/// What the Python example needs, with exact versions.
const REQUIREMENTS: &str = "framework-sdk/examples/python/requirements.txt";

/// Where `setup` puts Python's packages; the test of the example looks there.
const PYTHON: &str = "target/python";

/// buf, if `setup` has installed it.
pub(crate) fn buf(root: &Path) -> Option<PathBuf> {
    let program = root.join("target/buf/node_modules/.bin/buf");
    let mut command = Command::new(&program);
    (said(command.arg("--version"))?.trim() == BUF).then_some(program)
}

/// Installs buf. Its package ships the program: no script of a package is run.
///
/// # Errors
/// `npm` is there and could not be started.
pub(crate) fn install_buf(root: &Path) -> Result<bool, String> {
    if buf(root).is_none() && said(Command::new("npm").arg("--version")).is_some() {
        println!("setup: installing buf {BUF} below target/");
        let folder = root.join("target/buf");
        std::fs::create_dir_all(&folder).map_err(|e| format!("{}: {e}", folder.display()))?;
        let mut npm = Command::new("npm");
        npm.args(["install", "--no-audit", "--no-fund", "--ignore-scripts"])
            .arg(format!("@bufbuild/buf@{BUF}"))
            .arg("--prefix")
            .arg(&folder);
        shell::stream(npm)?;
    }
    Ok(told("buf", "the rules of the API", buf(root).is_some()))
}

/// Makes an environment of its own for Python and installs what the example needs.
///
/// # Errors
/// Python is there and could not be started.
pub(crate) fn install_python(root: &Path) -> Result<bool, String> {
    let folder = root.join(PYTHON);
    let python = folder.join("bin/python");
    if said(Command::new(&python).args(["-m", "pip", "--version"])).is_none()
        && said(Command::new("python3").arg("--version")).is_some()
    {
        println!("setup: making an environment for Python below target/");
        let mut make = Command::new("python3");
        make.args(["-m", "venv", "--clear"]).arg(&folder);
        shell::stream(make)?;
    }
    let mut installed = python.is_file();
    if installed {
        let mut pip = Command::new(&python);
        pip.args(["-m", "pip", "install", "--quiet"])
            .args(["--disable-pip-version-check", "--requirement"])
            .arg(root.join(REQUIREMENTS));
        installed = shell::stream(pip)?.success;
    }
    let why = "the test of the example in Python";
    Ok(told("Python with gRPC", why, installed))
}

/// Builds programs of Kubernetes that tests run beside ours, below `target/go`.
///
/// # Errors
/// Go is there and could not be started.
pub(crate) fn build_go(root: &Path) -> Result<bool, String> {
    const PROGRAMS: [&str; 2] = [
        "k8s.io/kubernetes/test/images/sample-device-plugin",
        "./podresources",
    ];
    let what = "a device plugin of Kubernetes";
    let built = build(root, ("tests/go", "target/go"), what, &PROGRAMS)?;
    Ok(told(what, "the test beside it, with Go", built))
}

/// Builds a newer container runtime than distributions have, below `target/containerd`.
///
/// # Errors
/// Go is there and could not be started.
pub(crate) fn build_containerd(root: &Path) -> Result<bool, String> {
    const PROGRAMS: [&str; 5] = [
        "-tags=no_btrfs,no_devmapper,no_zfs",
        "-ldflags=-s -w",
        "github.com/containerd/containerd/v2/cmd/containerd",
        "github.com/containerd/containerd/v2/cmd/containerd-shim-runc-v2",
        "github.com/containerd/containerd/v2/cmd/ctr",
    ];
    let what = "a new containerd";
    let folders = ("tests/containerd", "target/containerd");
    let built = build(root, folders, what, &PROGRAMS)?;
    Ok(told(
        what,
        "the tests of containers with it, with Go",
        built,
    ))
}

/// Builds the container runtime's own client, below `target/go`.
///
/// # Errors
/// Go is there and could not be started.
pub(crate) fn build_crictl(root: &Path) -> Result<bool, String> {
    let program = ["-ldflags=-s -w", "sigs.k8s.io/cri-tools/cmd/crictl"];
    let built = build(root, ("tests/crictl", "target/go"), "crictl", &program)?;
    Ok(told(
        "crictl",
        "the reference of two benchmarks, with Go",
        built,
    ))
}

/// Builds programs of a Go module into a folder, if Go is there; it knows what has changed.
fn build(
    root: &Path,
    (module, folder): (&str, &str),
    what: &str,
    programs: &[&str],
) -> Result<bool, String> {
    if !has_go() {
        return Ok(false);
    }
    println!("setup: building {what} below target/");
    let folder = root.join(folder);
    std::fs::create_dir_all(&folder).map_err(|e| format!("{}: {e}", folder.display()))?;
    let mut go = Command::new("go");
    go.args(["build", "-trimpath", "-o"])
        .arg(&folder)
        .args(programs)
        .env("CGO_ENABLED", "0")
        .current_dir(root.join(module));
    Ok(shell::stream(go)?.success)
}

/// Whether there is Go to build with.
pub(crate) fn has_go() -> bool {
    said(Command::new("go").arg("version")).is_some()
}

pub(crate) fn told(what: &str, why: &str, found: bool) -> bool {
    if found {
        println!("setup: {what} is there");
    } else {
        println!("setup: {what} is MISSING (optional: {why}); see above, then run this again");
    }
    found
}

/// What a program prints, if it is there and content.
fn said(command: &mut Command) -> Option<String> {
    let output = command.stdin(Stdio::null()).stderr(Stdio::null()).output();
    let output = output.ok().filter(|output| output.status.success())?;
    String::from_utf8(output.stdout).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_tool_that_is_not_installed_is_not_found() {
        assert_eq!(buf(Path::new("/nowhere")), None);
        assert_eq!(said(&mut Command::new("no-such-program-here")), None);
    }
}
