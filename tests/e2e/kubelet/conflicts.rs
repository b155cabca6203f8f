//! An owner's pod reclaims from borrowers that block it by host port or anti-affinity.

use serde_json::{Value, json};

use super::bed::{Bed, Options, is_running};
use super::gangs::{member, sized, until_refused, until_running};
use super::sharing::{deployment, until_ready};

fn with_port(spec: &mut Value) {
    spec["containers"][0]["ports"] = json!([{ "containerPort": 80, "hostPort": 8080 }]);
}

/// The rule that JobSet and LeaderWorkerSet add for exclusive placement.
fn exclusive(group: &str, key: &str, mut pod: Value) -> Value {
    pod["metadata"]["labels"]["group"] = group.into();
    let others = json!([
        { "key": "group", "operator": "Exists" },
        { "key": "group", "operator": "NotIn", "values": [group] },
    ]);
    pod["spec"]["affinity"]["podAntiAffinity"]["requiredDuringSchedulingIgnoredDuringExecution"] = json!([{
        "labelSelector": { "matchExpressions": others }, "namespaceSelector": {}, "topologyKey": key,
    }]);
    pod
}

fn borrowers(bed: &Bed) -> usize {
    let running = "-n lab get pods --field-selector=status.phase=Running -o name";
    bed.kubectl(running).lines().count()
}

#[test]
fn owner_reclaims() {
    let Some(bed) = Bed::start(Options {
        kube_flags: &["--namespace=default=ml", "--namespace=lab=lab"],
        ..Options::default()
    }) else {
        return;
    };
    through_host_port(&bed);
    gang_through_anti_affinity(&bed);
}

/// The victim has a budget that allows no eviction, and a replacement that wants the port back.
fn through_host_port(bed: &Bed) {
    let mut servers = deployment("lab", "server", 2, "");
    with_port(&mut servers["spec"]["template"]["spec"]);
    bed.apply(servers);
    until_ready(bed, "-n lab deployment/server", 2);
    bed.kubectl("-n lab create pdb server --selector app=server --min-available 2");
    bed.site.cli("quota set lab --guarantee cpu=0.45").done();
    for name in ["first", "second"] {
        let mut pod = sized(name, "500m");
        with_port(&mut pod["spec"]);
        bed.apply(pod);
        until_refused(bed, name, "free ports");
    }
    assert_eq!(borrowers(bed), 2);
    bed.site
        .cli("quota set ml --guarantee cpu=3 --grace 5s")
        .done();
    until_running(bed, "first");
    let tickets = bed.site.cli("ticket list --all -o json").done();
    assert!(tickets.contains("R1"), "{tickets}");
    // The other server is owned, so several passes later it still runs.
    let started = std::time::Instant::now();
    bed.until("pod/second", "to keep waiting", |pod| {
        assert!(!is_running(pod) && borrowers(bed) == 1);
        started.elapsed().as_secs() >= 12
    });
    bed.kubectl("-n lab delete deployment server --cascade=foreground");
    bed.kubectl("delete pods --all");
}

/// Both nodes are one rack, which a gang of borrowers has taken.
fn gang_through_anti_affinity(bed: &Bed) {
    bed.site.cli("quota set lab --guarantee cpu=0").done();
    bed.kubectl("label nodes --all rack=a");
    for name in ["b1", "b2"] {
        let mut pod = exclusive("b", "rack", member(name, "2", "100m"));
        pod["metadata"]["namespace"] = "lab".into();
        bed.apply(pod);
    }
    bed.kubectl("-n lab wait --for=condition=Ready --timeout=120s pod/b1 pod/b2");
    for name in ["a1", "a2"] {
        bed.apply(exclusive("a", "rack", member(name, "2", "1100m")));
    }
    until_running(bed, "a1 a2");
    assert_eq!(borrowers(bed), 0);
}

/// That scheduler does not retry a pod when the one that repelled it is deleted.
#[test]
fn repelled_owner_starts_on_oldest_kubernetes() {
    let Some(bed) = Bed::start(Options {
        nodes: 1,
        kube_flags: &["--namespace=default=ml", "--namespace=lab=lab"],
        ..Options::oldest()
    }) else {
        return;
    };
    bed.site
        .cli("quota set ml --guarantee cpu=1 --grace 2s")
        .done();
    let mut borrower = sized("borrower", "100m");
    borrower["metadata"]["namespace"] = "lab".into();
    let term = json!({ "topologyKey": "kubernetes.io/hostname", "namespaceSelector": {}, "labelSelector": { "matchLabels": { "app": "owner" } } });
    borrower["spec"]["affinity"]["podAntiAffinity"]["requiredDuringSchedulingIgnoredDuringExecution"] =
        json!([term]);
    bed.run(&borrower);
    let mut owner = sized("owner", "100m");
    owner["metadata"]["labels"] = json!({ "app": "owner" });
    bed.run(&owner);
}
