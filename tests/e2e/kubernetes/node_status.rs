//! A virtual node's conditions follow its agent.

use mete_test_support::SmallDisk;

use crate::kubernetes::stage::{Stage, condition};
use crate::support::Site;

#[test]
fn conditions_track_disk_network_and_runtime() {
    let site = Site::new();
    let Some(disk) = SmallDisk::mount(&site.path("n1"), 100 << 10) else {
        return;
    };
    let Some(mut stage) = Stage::at(site, &["--cpus=0-1", "--memory=1GiB"]) else {
        return;
    };
    let node = format!("node/{}", stage.site.node("n1"));
    let until = |stage: &Stage, kind: &str, status: &str, text: &str| {
        stage.until(&node, &format!("{kind}={status}"), |node| {
            let found = condition(node, kind);
            found["status"] == status && found["message"].to_string().contains(text)
        })
    };
    let since =
        condition(&until(&stage, "Ready", "True", ""), "Ready")["lastTransitionTime"].clone();

    disk.take_all_but(1 << 20, "filler");
    until(&stage, "DiskPressure", "True", "is full");
    disk.give_back("filler");
    let healed = until(&stage, "DiskPressure", "False", "");
    assert_eq!(condition(&healed, "Ready")["lastTransitionTime"], since);

    let (network, aside) = (
        stage.site.path("containerd/cni/network.conflist"),
        stage.site.path("aside"),
    );
    std::fs::rename(&network, &aside).expect("writable");
    until(&stage, "Ready", "False", "NetworkReady");
    std::fs::copy(&aside, &network).expect("writable");
    until(&stage, "Ready", "True", "");

    let unknown = r#"{"status":{"conditions":[{"type":"Ready","status":"Unknown"}]}}"#;
    stage.kubectl(&format!("patch {node} --subresource=status -p {unknown}"));
    until(&stage, "Ready", "True", "");

    stage.containerd.as_mut().expect("it runs").kill();
    until(&stage, "Ready", "False", "container runtime");
    stage.containerd.as_mut().expect("it ran").begin();
    until(&stage, "Ready", "True", "");

    stage.kubectl(&format!("delete {node} --wait=false"));
    until(&stage, "Ready", "True", "");
}
