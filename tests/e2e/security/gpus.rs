//! GPUs of ordinary users' jobs.

use mete_test_support::containers::{Containerd, Image, Release};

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

#[test]
fn node_check_reveals_no_secret() {
    let Some(mut cluster) = Cluster::new() else {
        return;
    };
    let Some(node) = GpuNode::new(&cluster.site) else {
        return;
    };
    node.enter();
    let Some(containerd) = Containerd::start(Release::Packaged, &cluster.site.path("containerd"))
    else {
        return;
    };
    let root = cluster.site.path("image");
    node.sh(&format!(
        "mkdir {0}; all=$(ldd /run/bin/mete | grep -o '/[^ ]*')
         cp -L --parents $all {0}; cp -L $all {0}/lib",
        root.display()
    ));
    let (name, entry, command) = ("mete.test/glibc:1".to_owned(), Vec::new(), Vec::new());
    containerd.import(&[Image {
        name,
        root,
        entry,
        command,
    }]);
    let socket = containerd.socket();
    cluster.agent_flags += &format!(
        " --gpus 0,1 --label rack=hush-label --containers {}",
        socket.display()
    );
    cluster.bootstrap(&["n1", "login", "batch"]);
    let flags = "--name hush-name --env KEY=hush-value --gpus 1 --constraint dev/gpu:index=0";
    cluster.submit(U2, &format!("{flags} -- element hush-argument"));
    cluster.wait_for_elements(&["hush-argument 0 u2"]);
    let token = cluster.admin("mete token create -q agent");

    // An administrator may see more than a user, but the report must not show it.
    for format in ["table", "json"] {
        if format == "json" {
            cluster.admin("mete access grant admin --user u1");
        }
        let check = format!(
            "TOKEN={token} PASSWORD=hush-own METE_EXPORT_ALL=true \
             mete node check n1 --image mete.test/glibc:1 -o {format}"
        );
        let answer = cluster.sh(U1, &check);
        let kernel = std::fs::read_to_string("/proc/sys/kernel/osrelease").expect("the release");
        let report = answer.done();
        for fact in [
            kernel.trim(),
            "550.54.15",
            "A100-SXM4-80GB",
            "cgroups",
            "it is in use",
        ] {
            assert!(report.contains(fact), "no {fact} in {answer}");
        }
        assert_eq!(report.matches("ran a kernel").count(), 2, "{answer}");
        for secret in ["hush", "u2", &token, "PRIVATE KEY", "127.0.0.1"] {
            assert!(
                !(report.clone() + &answer.stderr).contains(secret),
                "{secret} is in {answer}"
            );
        }
    }
    let own = cluster
        .admin("mete batch list -A -o name | grep node-check | xargs -n 1 mete batch show -o json");
    assert!(
        own.contains("node-check") && !own.contains("hush") && !own.contains(&token),
        "{own}"
    );
}
