//! `cargo xtask demo`: pods and jobs lend and reclaim on a node with a real kubelet.
#![expect(clippy::print_stdout, reason = "it is shown to a person")]

use mete_test_support::containers::PAUSE;

use super::bed::{Bed, CONTROL, Options};
use super::gangs::until_tasks;
use super::sharing::{deployment, until_ready};

/// Prints a command and its output.
fn show(bed: &Bed, command: &str) {
    println!(
        "$ {command}\n{}\n",
        bed.sh(CONTROL, command).done().trim_end()
    );
}

#[test]
fn lends_and_reclaims() {
    println!("Starting Kubernetes and mete on a simulated machine with two CPUs.\n");
    let Some(bed) = Bed::start(Options {
        nodes: 1,
        kube_flags: &["--namespace=web=web", "--placeholder-image", PAUSE],
        ..Options::oldest()
    }) else {
        return;
    };
    println!("# Jobs and the namespace web own one CPU each.");
    show(&bed, "mete quota set batch --guarantee cpu=1 --grace 3s");
    show(&bed, "mete quota set web --guarantee cpu=1 --grace 3s");

    println!("# web is idle, so jobs borrow its CPU.");
    show(
        &bed,
        "mete submit --name sim --array 0-3 --cpus 0.45 --memory 16MiB -- sleep 9999",
    );
    until_tasks(&bed, "batch", 4);
    show(&bed, "mete quota tree");

    println!("# A Deployment of four pods takes that CPU back. Two pods fit.");
    bed.apply(deployment("web", "front", 4, ""));
    until_ready(&bed, "-n web deployment/front", 2);
    until_tasks(&bed, "batch", 2);
    show(&bed, "kubectl get pods --all-namespaces");
    show(&bed, "mete ticket list --all");

    println!("# The jobs end, so the other two pods borrow their CPU.");
    show(&bed, "mete batch cancel --yes sim-1");
    until_ready(&bed, "-n web deployment/front", 4);
    show(&bed, "mete quota tree");

    println!("# New jobs take it back.");
    show(
        &bed,
        "mete submit --name fit --array 0-1 --cpus 0.45 --memory 16MiB -- sleep 9999",
    );
    until_tasks(&bed, "batch", 2);
    until_tasks(&bed, "web", 2);
    show(&bed, "mete task list");
}
