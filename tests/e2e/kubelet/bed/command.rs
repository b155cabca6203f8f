//! Keeps a bed up while a shell command runs, for `cargo xtask conformance` and for manual trials.
//! `docs/internals/testing.md` lists the variables.

use mete_test_support::containers::publish;
use mete_test_support::{suite, tool_path};

use super::{Bed, CONTROL, Options};
use crate::support::daemon::program;

#[test]
#[ignore = "needs a command in METE_BED_COMMAND"]
fn run() {
    let variable = |name: &str| std::env::var(format!("METE_BED_{name}"));
    let command = variable("COMMAND").expect("METE_BED_COMMAND");
    let words = variable("OPTIONS").unwrap_or_default();
    let kubernetes = variable("KUBERNETES").unwrap_or_else(|_| "kubernetes".to_owned());
    let (kube_flags, words): (Vec<_>, Vec<_>) = words
        .split_whitespace()
        .partition(|it| it.starts_with("--"));
    let mut options = Options {
        services: true,
        kube_flags: &kube_flags,
        // The whole machine, which is also what the kubelet reports.
        agent_flags: &[],
        kubernetes: &kubernetes,
        ..Options::default()
    };
    let mut has_suite_images = false;
    for word in words {
        match word {
            "one-node" => options.nodes = 1,
            "secure" => options.secure = true,
            "no-mete" => options.mete = false,
            "no-framework" => options.framework = false,
            "no-nri" => options.without_nri = &["n1"],
            "suite-images" => has_suite_images = true,
            _ => panic!("unknown word in METE_BED_OPTIONS: {word}"),
        }
    }
    let bed = Bed::start(options).expect("a bed");
    if has_suite_images {
        add_suite_images(&bed);
    }
    let status = program(&bed.site, "env")
        .args(bed.enter(CONTROL, Some("master")))
        .args(["sh", "-c", &command])
        .env("SITE", bed.site.root())
        .status();
    assert!(status.expect("a shell").success(), "the command failed");
}

/// Imports the conformance suite's images, and serves them to pods that always pull.
fn add_suite_images(bed: &Bed) {
    let (directory, etcd) = (bed.site.path("images"), bed.plane.program("etcd"));
    let images = suite::images(&tool_path("conformance"), &etcd, &directory);
    let (archive, mirror) = publish(&directory, &images, CONTROL);
    bed.import(&archive);
    for machine in &bed.machines {
        machine.write("/etc/containerd/certs.d/_default/hosts.toml", &mirror);
    }
}
