//! `cargo xtask demo`: shows pods and jobs on one node of the tests' Kubernetes cluster.

use anyhow::{Result, ensure};

use crate::nextest::test_binary;
use crate::process::{self, command, is_installed, is_root};
use crate::setup::{self, Tool};

pub(crate) fn run() -> Result<()> {
    ensure!(
        is_root() && is_installed("go") && is_installed("micromamba"),
        "the demo needs root for the kubelet, Go to build containerd, and micromamba to fetch Kubernetes"
    );
    let packages = setup::packages::install(false);
    let problems = [packages.failed, packages.skipped].concat();
    ensure!(problems.is_empty(), "{}", problems.join("\n"));
    Tool::OLDEST_KUBERNETES.install()?;
    Tool::Go("containerd").install()?;
    let args = ["--quiet", "--nocapture", "kubelet::demo::"];
    process::run(command(test_binary("mete::e2e")?).args(args))
}
