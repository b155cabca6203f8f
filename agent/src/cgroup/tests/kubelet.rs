//! A kubelet's cgroups on four CPUs and two NUMA nodes, with cgroup v2 and the systemd driver.
//! `tests/e2e/kubelet/cores.rs` uses a real kubelet.

use super::numa::{memory, two_nodes};
use super::*;

const TOP: &str = "kubepods.slice";
const BURSTABLE: &str = "kubepods.slice/kubepods-burstable.slice";
const PINNED: &str = "kubepods.slice/kubepods-poda_1.slice";
const MAIN: &str = "kubepods.slice/kubepods-poda_1.slice/cri-containerd-11.scope";
const PAUSE: &str = "kubepods.slice/kubepods-poda_1.slice/cri-containerd-22.scope";
const PLAIN: &str = "kubepods.slice/kubepods-podb_2.slice";
const ALL: [&str; 6] = [TOP, BURSTABLE, PINNED, MAIN, PAUSE, PLAIN];

fn paired(sets_cpusets: bool) -> (Arc<Fake>, Isolation) {
    let (fake, isolation) = two_nodes(2);
    fake.put(&Path::new(V2).join("cpuset.cpus.effective"), "0-3");
    for at in ALL.map(|it| Path::new(V2).join(it)) {
        fake.make_directory(&at).expect("new");
        fake.put(&at.join("cgroup.subtree_control"), "cpuset");
    }
    let tree = PodTree::new(Fake::new(&[], Some("")).1, "/", true);
    isolation.attach_kubelet(Some(tree), sets_cpusets);
    (fake, isolation)
}

fn cpus(fake: &Fake) -> [String; 6] {
    ALL.map(|it| fake.content(&format!("{V2}/{it}/cpuset.cpus")))
}

fn pinned(cores: &[u32]) -> Limits {
    Limits {
        cores: cores.to_vec(),
        ..Limits::default()
    }
}

fn grant(isolation: &Isolation, uid: &str, limits: Limits) -> Result<(), IsolateError> {
    let cores = [("main".to_owned(), limits.cores.iter().copied().collect())].into();
    let limits = Limits {
        also_shares: true,
        ..limits
    };
    isolation.grant_kubelet_pod(
        uid,
        PodGrant {
            uid: uid.to_owned(),
            limits,
            cores,
        },
    )
}

#[test]
fn cores_stay_exclusive_through_resize() {
    let (fake, isolation) = paired(true);
    grant(&isolation, "b-2", Limits::default()).expect("shared");
    isolation.reconcile();
    assert_eq!(cpus(&fake), [""; 6], "pairing changes nothing");

    let task = isolation.create(NAME, &pinned(&[3])).expect("free");
    grant(&isolation, "a-1", pinned(&[3])).expect_err("the task's core");
    grant(&isolation, "a-1", pinned(&[2])).expect("free");
    isolation.name_kubelet_container("a-1", "11", "main");
    isolation.confine_kubelet_pod("a-1").expect("writable");
    assert_eq!(cpus(&fake), ["0-2", "0-1", "0-2", "2", "0-1", "0-1"]);
    assert_eq!(fake.content("/cg/unified/mete/a/shared/cpuset.cpus"), "0-1");

    grant(&isolation, "a-1", pinned(&[1, 2])).expect("free");
    assert_eq!(cpus(&fake), ["0-2", "0", "0-2", "1-2", "0", "0"]);
    isolation
        .create(OTHER, &pinned(&[1]))
        .expect_err("the pod's core");
    isolation
        .create(OTHER, &pinned(&[0]))
        .expect_err("the last shared CPU");

    isolation.release_kubelet_pod("a-1");
    isolation.remove(&task).expect("empty");
    assert_eq!(cpus(&fake), ["0-3"; 6]);
}

#[test]
fn pods_without_grants_are_unrestricted() {
    let (fake, isolation) = paired(true);
    isolation.spare_unaccounted_pods();
    isolation.create(NAME, &pinned(&[3])).expect("free");
    isolation.reconcile();
    assert_eq!(cpus(&fake), [""; 6]);

    grant(&isolation, "b-2", Limits::default()).expect("shared");
    assert_eq!(cpus(&fake)[0], "0-2");
    isolation.release_kubelet_pod("b-2");
    isolation.reconcile();
    assert_eq!(cpus(&fake)[0], "0-3");
}

#[test]
fn restart_lifts_only_own_restriction() {
    let home = tempfile::tempdir().expect("a directory");
    let marker = home.path().join("marker");
    let cpus_after_restart = || {
        let (fake, isolation) = paired(true);
        fake.put(&Path::new(V2).join(TOP).join("cpuset.cpus"), "0-2");
        isolation.mark_restricted_pods_in(marker.clone());
        isolation.reconcile();
        cpus(&fake)[0].clone()
    };
    let (_, isolation) = paired(true);
    isolation.mark_restricted_pods_in(marker.clone());
    isolation.create(NAME, &pinned(&[3])).expect("free");
    assert_eq!(cpus_after_restart(), "0-3");
    assert_eq!(cpus_after_restart(), "0-2");
}

#[test]
fn pods_join_numa_zones() {
    let (fake, isolation) = paired(true);
    let mems = || [PINNED, PLAIN].map(|it| fake.content(&format!("{V2}/{it}/cpuset.mems")));
    grant(&isolation, "b-2", memory(50, &[])).expect("room");
    grant(&isolation, "a-1", memory(60, &[0])).expect("room");
    assert_eq!(mems(), ["0", "1"]);
    isolation.release_kubelet_pod("a-1");
    isolation.reconcile();
    assert_eq!(mems(), ["0-1"; 2]);
}

#[test]
fn static_policy_keeps_its_cpusets() {
    let (fake, isolation) = paired(false);
    isolation.create(NAME, &pinned(&[3])).expect("free");
    isolation.reconcile();
    assert_eq!(cpus(&fake), [""; 6]);
}
