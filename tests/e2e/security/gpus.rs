//! GPUs of ordinary users' jobs.

use super::fixture::{Cluster, U1, U2};
use crate::support::gpus::GpuNode;

#[test]
fn users_open_only_own_gpus() {
    let Some(mut cluster) = Cluster::new() else {
        return;
    };
    let Some(node) = GpuNode::new(&cluster.site) else {
        return;
    };
    node.enter();
    // All eight nodes are visible, so only the device cgroup protects them.
    cluster.agent_flags += " --gpus all --view host";
    cluster.bootstrap(&["n1", "login", "batch"]);
    // No driver is behind the simulated nodes.
    let open = r#"sh -c 'cat /dev/nvidia[0-7] 2>&1 | grep "No such device" | cut -d: -f2'"#;
    let job = cluster.submit(U1, "--gpus 1 -- element train");
    cluster.wait_for_elements(&["train 0 u1"]);
    let own = cluster.until(U1, &format!("mete batch exec {job} -- {open}"));
    let others = cluster.run(U2, &format!("--gpus 7 -- {open}"));
    assert_eq!((own.lines().count(), others.lines().count()), (1, 7));
    assert!(!others.contains(own.trim()), "{own} is in {others}");
    assert_eq!(cluster.run(U2, &format!("-- {open}")), "");
}
