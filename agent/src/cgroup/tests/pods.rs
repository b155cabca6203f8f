//! Tests of pod cgroups.

use super::*;

fn shared_by(version: u32) -> (Arc<Fake>, Isolation) {
    let (fake, mut found) = match version {
        1 => Fake::new(&["cpu", "cpuset", "memory", "devices"], None),
        _ => Fake::new(&[], Some("cpuset cpu memory")),
    };
    let v1 = found.v1.values().map(|home| home.mount.clone());
    found.mounts = v1
        .chain(found.v2.iter().map(|home| home.mount.clone()))
        .collect();
    if let Some(memory) = found.v1.get_mut(&Controller::Memory) {
        // The agent started in another cgroup, in this hierarchy only.
        memory.base = memory.mount.join("elsewhere");
    }
    let part = PartLimits {
        memory_bytes: Some(1 << 30),
        ..PartLimits::default()
    };
    let isolation = Isolation::open(fake.clone(), found, "a", part);
    (fake, isolation)
}

#[test]
fn pod_has_one_path_with_limits() {
    let (fake, isolation) = shared_by(1);
    let pod = isolation.create_pod(NAME, &limits()).expect("room");
    assert_eq!(pod.parent, "/mete/a/g/r");
    let memory = "/cg/memory/mete/a/g/r/memory.limit_in_bytes";
    assert_eq!(fake.content(memory), "67108864");
    assert_eq!(
        fake.content("/cg/memory/mete/a/memory.limit_in_bytes"),
        (1_u64 << 30).to_string(),
        "the agent's part holds there too"
    );
    assert_eq!(fake.content("/cg/cpu/mete/a/g/cpu.shares"), "1536");
    // The runtime guards the devices of each container.
    assert_eq!(
        fake.content("/cg/devices/mete/a/g/r/devices.list"),
        "a *:* rwm"
    );
    let reconciled = isolation.reconcile();
    assert!(
        reconciled.repaired.is_empty() && reconciled.refused.is_empty(),
        "{reconciled:?}"
    );

    // The runtime's leftover cgroups are removed too.
    let left = Path::new("/cg/cpu/mete/a/g/r/container");
    fake.make_directory(left).expect("room");
    isolation.remove_pod(&pod).expect("empty");
    assert!(!fake.exists("/cg/cpu/mete/a/g") && !fake.exists("/cg/memory/mete/a/g"));

    let (fake, isolation) = shared_by(2);
    let pod = isolation.create_pod(NAME, &limits()).expect("room");
    assert_eq!(pod.parent, "/mete/a/shared/g/r");
    let at = |file: &str| fake.content(&format!("/cg/unified{}/{file}", pod.parent));
    assert_eq!(
        (at("memory.max").as_str(), at("memory.oom.group").as_str()),
        ("67108864", "0")
    );
    assert!(
        at("cgroup.subtree_control").contains("memory"),
        "for the containers in it"
    );
}

#[test]
fn containers_follow_shared_set() {
    let (fake, isolation) = shared_by(1);
    let pod = isolation.create_pod(NAME, &limits()).expect("room");
    let at = "/cg/cpuset/mete/a/g/r";
    let container = format!("{at}/container");
    fake.make_directory(Path::new(&container)).expect("room");
    let cpus = |at: &str| fake.content(&format!("{at}/cpuset.cpus"));
    fake.write(Path::new(&format!("{container}/cpuset.cpus")), "0-3")
        .expect("there");

    let own = Limits {
        cores: vec![1],
        ..limits()
    };
    let cgroup = isolation.create(OTHER, &own).expect("free");
    assert_eq!(
        (cpus(at), cpus(&container)),
        ("0,2-3".into(), "0,2-3".into())
    );
    // The container is narrowed before its parents.
    let written = fake.written();
    let last = |path: &str| {
        let path = PathBuf::from(format!("{path}/cpuset.cpus"));
        written.iter().rposition(|at| *at == path)
    };
    assert!(last(&container) < last(at));
    isolation.remove(&cgroup).expect("empty");
    assert_eq!((cpus(at), cpus(&container)), ("0-3".into(), "0-3".into()));

    let taken = Limits {
        cores: vec![2],
        ..limits()
    };
    isolation.remove_pod(&pod).expect("empty");
    isolation.create_pod(NAME, &taken).expect("free");
    assert_eq!(cpus(at), "2");
    assert_eq!(cpus("/cg/cpuset/mete/a/shared"), "0-1,3");
    fake.make_directory(Path::new(&container)).expect("room");
    let containers = format!("{container}/cgroup.procs");
    fake.write(Path::new(&containers), "7").expect("there");
    let reconciled = isolation.reconcile();
    assert!(
        reconciled.repaired.is_empty(),
        "it stays there: {reconciled:?}"
    );
    assert_eq!(fake.content(&containers), "7");
}

#[test]
fn pod_mixes_pinned_and_shared_containers() {
    for (version, at) in [(1, "/cg/cpuset/mete/a/g/r"), (2, "/cg/unified/mete/a/g/r")] {
        let (fake, isolation) = shared_by(version);
        let container = |name: &str, cores: &[u32]| ContainerCpus {
            name: name.to_owned(),
            id: name.to_owned(),
            cores: cores.iter().copied().collect(),
        };
        let with = |cores: &[u32], also_shares| Limits {
            cores: cores.to_vec(),
            also_shares,
            ..limits()
        };
        let pod = isolation.create_pod(NAME, &with(&[3], true)).expect("free");
        isolation
            .pin_container(&pod, container("main", &[3]))
            .expect("room");
        isolation
            .pin_container(&pod, container("side", &[]))
            .expect("room");
        let cpus =
            || ["", "/main", "/side"].map(|name| fake.content(&format!("{at}{name}/cpuset.cpus")));
        assert_eq!(cpus(), ["0-3", "3", "0-2"]);

        isolation
            .create(OTHER, &with(&[0, 1, 2], false))
            .expect_err("the last shared CPU");
        let cgroup = isolation.create(OTHER, &with(&[1], false)).expect("free");
        fake.write(Path::new(&format!("{at}/main/cpuset.cpus")), "0")
            .expect("there");
        isolation.reconcile();
        assert_eq!(cpus(), ["0,2-3", "3", "0,2"]);
        isolation.remove(&cgroup).expect("empty");
        isolation
            .change(&pod.cgroup, &with(&[2, 3], true))
            .expect("free");
        assert_eq!(cpus(), ["0-3", "3", "0-1"]);
    }
}
