//! Tests that limits on cores, huge pages and devices are applied and repaired.

use super::*;

/// An agent on one kind of host, and the location of its cpusets.
fn with_cpusets(version: u32) -> (Arc<Fake>, Isolation, String) {
    let (fake, isolation) = match version {
        1 => open(&["cpu", "cpuset", "memory"], Some("")),
        _ => open(&[], Some("cpuset cpu memory")),
    };
    let top = match version {
        1 => "/cg/cpuset/mete/a",
        _ => "/cg/unified/mete/a",
    };
    (fake, isolation, top.to_owned())
}

fn pinned(cores: &[u32]) -> Limits {
    Limits {
        cores: cores.to_vec(),
        ..limits()
    }
}

#[test]
fn shared_set_follows_grants() {
    for version in [1, 2] {
        let (fake, isolation, top) = with_cpusets(version);
        let cpus = |at: &str| fake.content(&format!("{top}/{at}/cpuset.cpus"));
        isolation.share_only([1, 2, 3].into());
        let named = |run| CgroupName { group: "g", run };

        isolation.create(named("shared"), &limits()).expect("room");
        assert_eq!(
            (cpus("shared"), cpus("shims")),
            ("1-3".into(), "0-3".into())
        );
        let one = isolation.create(named("one"), &pinned(&[1])).expect("free");
        assert_eq!(
            (cpus("shared"), cpus("shims")),
            ("2-3".into(), "0,2-3".into())
        );
        assert_eq!(cpus("g/one"), "1");
        let two = isolation.create(named("two"), &pinned(&[3])).expect("free");
        assert_eq!(cpus("shared"), "2");
        let last = isolation.create(named("last"), &pinned(&[2]));
        let why = last.expect_err("somebody shares").to_string();
        assert!(why.contains("no CPU would be left"), "{why}");
        assert!(
            !fake.exists(&format!("{top}/g/last")),
            "nothing is left of it"
        );
        isolation.change(&two, &pinned(&[1])).expect_err("taken");
        isolation.remove(&one).expect("empty");
        isolation.change(&two, &pinned(&[1, 3])).expect("free now");
        assert_eq!((cpus("shared"), cpus("g/two")), ("2".into(), "1,3".into()));
        isolation.remove(&two).expect("empty");
        assert_eq!(cpus("shared"), "1-3", "version {version}");
    }
}

// The kernel refuses CPUs that a v1 cpuset's parent lacks.
#[test]
fn empty_parent_cpuset_is_filled() {
    let (fake, isolation, top) = with_cpusets(1);
    let parent = Path::new(&top).join(NAME.group);
    fake.make_directory(&parent).expect("room");

    isolation.create(NAME, &pinned(&[1])).expect("free");

    let mut lists = fake.written().into_iter();
    let first = lists.find(|file| file.starts_with(&parent) && file.ends_with("cpuset.cpus"));
    assert_eq!(first, Some(parent.join("cpuset.cpus")));
}

#[test]
fn v2_parent_gets_missing_controllers() {
    let (fake, isolation, top) = with_cpusets(2);
    let parent = Path::new(&top).join(NAME.group);
    fake.make_directory(&parent).expect("room");

    isolation.create(NAME, &pinned(&[1])).expect("free");

    assert_eq!(fake.content(&format!("{top}/g/r/cpuset.cpus")), "1");
}

#[test]
fn repairs_drift_and_reports_orphans() {
    for version in [1, 2] {
        let (fake, isolation, top) = with_cpusets(version);
        let cgroup = isolation.create(NAME, &pinned(&[1])).expect("free");
        assert!(isolation.reconcile().repaired.is_empty());
        for (file, value) in [
            (format!("{top}/g/r/cpuset.cpus"), "0-3"),
            (format!("{top}/shared/cpuset.cpus"), "0-3"),
        ] {
            fake.write(Path::new(&file), value).expect("there");
        }
        let orphan = format!("{top}/other");
        fake.make_directory(Path::new(&orphan)).expect("room");
        let control = Path::new(&orphan).join("cgroup.subtree_control");
        let _only_v2 = fake.write(&control, "+cpuset");
        let inside = PathBuf::from(format!("{orphan}/run"));
        fake.make_directory(&inside).expect("room");

        let reconciled = isolation.reconcile();

        assert_eq!(reconciled.repaired.len(), 2, "{reconciled:?}");
        assert_eq!(reconciled.orphans, std::slice::from_ref(&inside));
        assert!(fake.exists(&orphan), "it is not ours to remove");
        assert_eq!(fake.content(&format!("{top}/g/r/cpuset.cpus")), "1");
        assert_eq!(fake.content(&format!("{top}/shared/cpuset.cpus")), "0,2-3");
        // An orphan keeps its exclusive core while it exists.
        let file = inside.join("cpuset.cpus");
        fake.write(&file, "3").expect("there");
        isolation.reconcile();
        let taken = isolation
            .create(OTHER, &pinned(&[3]))
            .expect_err("a stranger's");
        assert!(taken.to_string().contains("cores 3"), "{taken}");
        // A restarted agent that registers its runs finds no difference and writes nothing.
        let again = restarted(&fake, version);
        again.register(&cgroup, &pinned(&[1]));
        again.remove_orphans();
        assert!(!fake.exists(&orphan), "it was empty");
        again.reconcile();
        let before = fake.written().len();
        let reconciled = again.reconcile();
        assert!(reconciled.repaired.is_empty(), "{reconciled:?}");
        assert_eq!(fake.written().len(), before);
    }
}

/// Another agent process on the same cgroups.
fn restarted(fake: &Arc<Fake>, version: u32) -> Isolation {
    let home = |mount: &str| Home {
        mount: mount.into(),
        base: mount.into(),
    };
    let v1 = |name| {
        let controller = Controller::named(name).expect("a controller");
        (controller, home(&format!("/cg/{name}")))
    };
    let names: &[&str] = match version {
        1 => &["cpu", "cpuset", "memory"],
        _ => &[],
    };
    let found = Hierarchies {
        v1: names.iter().copied().map(v1).collect(),
        v2: Some(home(V2)),
        mounts: Vec::new(),
    };
    Isolation::open(fake.clone(), found, "a", PartLimits::default())
}

#[test]
fn every_page_size_is_limited() {
    let (fake, isolation) = open(&["hugetlb"], None);
    isolation.create(NAME, &limits()).expect("room");
    let file = "/cg/hugetlb/mete/a/g/r/hugetlb.64KB.limit_in_bytes";
    assert_eq!(fake.content(file), "0");

    let (fake, isolation) = open(&["memory"], Some("hugetlb"));
    assert_eq!(level(&isolation, "pages"), EnforcementLevel::Enforced);
    let mut limits = limits();
    limits.pages.insert(2 << 20, 3);
    isolation.create(NAME, &limits).expect("room");
    for (file, value) in [
        ("2MB.max", "6291456"),
        ("2MB.rsvd.max", "6291456"),
        ("1GB.max", "0"),
    ] {
        let path = format!("/cg/unified/mete/a/g/r/hugetlb.{file}");
        assert_eq!(fake.content(&path), value, "{file}");
    }
    limits.pages.insert(64 << 10, 1);
    let error = isolation.create(OTHER, &limits).expect_err("no such size");
    assert!(error.to_string().contains("65536"), "{error}");
}

#[test]
fn device_changes_write_only_differences() {
    let (fake, isolation) = open(&["devices", "cpuset"], None);
    let plain = isolation.create(NAME, &limits()).expect("room");
    assert!(
        !plain.v1[&Controller::Devices].owned,
        "all of these share one list"
    );
    let shared = fake.content("/cg/devices/mete/a/shared/devices.list");
    assert!(
        shared.contains("c 1:3 rwm") && !shared.contains("a *:*"),
        "{shared}"
    );
    let fuse = DeviceRule {
        block: false,
        major: 10,
        minor: Some(229),
        read: true,
        write: true,
        make: false,
    };
    let mut limits = pinned(&[1]);
    limits.devices.push(fuse);
    let cgroup = isolation.create(OTHER, &limits).expect("room");
    let list = "/cg/devices/mete/a/h/r/devices.list";
    assert_eq!(
        fake.content(list).lines().count(),
        shared.lines().count() + 1
    );
    let before = fake.written().len();
    for core in [2, 3, 1] {
        limits.cores = vec![core];
        isolation.change(&cgroup, &limits).expect("free");
    }
    limits.devices.clear();
    isolation.change(&cgroup, &limits).expect("less");
    let written = fake.written().split_off(before);
    let devices = written
        .iter()
        .filter(|path| path.starts_with("/cg/devices"));
    let devices: Vec<_> = devices.collect();
    assert_eq!(devices, [Path::new("/cg/devices/mete/a/h/r/devices.deny")]);
    assert_eq!(fake.content(list), shared);
}

#[test]
fn devices_fall_back_to_bpf() {
    let (fake, isolation) = open(&["memory"], Some("pids"));
    let cgroup = isolation.create(NAME, &limits()).expect("room");
    let program = |path: &Path| fake.device_program(path).expect("readable");
    let plain = program(cgroup.v2.as_deref().expect("a tree")).expect("one");
    assert!(plain.starts_with("mete_"), "{plain}");
    assert_eq!(level(&isolation, "devices"), EnforcementLevel::Enforced);

    let (fake, found) = Fake::new(&["memory"], Some("pids"));
    fake.refuse("program");
    let isolation = Isolation::open(fake, found, "a", PartLimits::default());
    assert_eq!(
        level(&isolation, "devices"),
        EnforcementLevel::AccountedOnly
    );
    isolation.create(NAME, &limits()).expect("all the same");
}

#[test]
fn offline_core_is_restored() {
    let (fake, isolation, top) = with_cpusets(1);
    let cgroup = isolation.create(NAME, &pinned(&[1])).expect("free");
    isolation.create(OTHER, &pinned(&[3])).expect("free");
    let put = |file: &str, value: &str| fake.write(Path::new(file), value).expect("there");
    let containers = |at: &str| format!("{top}/{at}/cgroup.procs");
    let tree = cgroup.v2.as_deref().expect("a tree").join("cgroup.procs");
    put(tree.to_str().expect("a text"), "17");
    put(&containers("g/r"), "17");
    assert!(isolation.reconcile().repaired.is_empty());

    // Like the kernel, remove the CPU from every set and move processes of empty sets to the
    // parent.
    put("/cg/cpuset/cpuset.cpus", "0,2-3");
    put(&format!("{top}/g/r/cpuset.cpus"), "");
    put(&containers("g/r"), "");
    put(&containers("g"), "17");
    isolation.reconcile();
    assert_eq!(
        ["cgroup.procs", "cpuset.cpus"].map(|file| fake.content(&format!("{top}/g/r/{file}"))),
        ["17", "0,2"],
        "on the shared CPUs, and not on the cores of others"
    );
    let before = fake.written().len();
    isolation.reconcile();
    assert_eq!(fake.written().len(), before, "nothing to do");

    put("/cg/cpuset/cpuset.cpus", "0-3");
    isolation.reconcile();
    let cpus = fake.content(&format!("{top}/g/r/cpuset.cpus"));
    assert_eq!(
        (cpus, fake.content(&containers("g/r"))),
        ("1".into(), "17".into())
    );
}

#[test]
fn pinned_parent_excludes_other_cores() {
    for (version, reserved, parent) in [
        (1, vec![0], "0-1"),
        (2, vec![0], "0-1"),
        (1, vec![], "0-2"),
        (2, vec![], "0-2"),
    ] {
        let (fake, isolation, top) = with_cpusets(version);
        isolation.set_reserved_cpus(reserved.into_iter().collect());
        for (group, core) in [("first", 1), ("second", 3)] {
            let run = CgroupName::SINGLE_RUN;
            let created = isolation.create(CgroupName { group, run }, &pinned(&[core]));
            created.expect("free");
        }
        let cpus = |at: &str| fake.content(&format!("{top}/{at}/cpuset.cpus"));
        assert_eq!([cpus("first"), cpus("first/main")], [parent, "1"]);
    }
}

#[test]
fn reserved_cpus_replace_offline_shared_ones() {
    let (fake, isolation, top) = with_cpusets(2);
    isolation.set_reserved_cpus([0].into());
    isolation.share_only([1, 2, 3].into());
    isolation.create(NAME, &pinned(&[1, 2])).expect("free");
    isolation.create(OTHER, &limits()).expect("room");

    fake.put(Path::new(&format!("{top}/cpuset.cpus.effective")), "0-2");
    isolation.reconcile();

    assert_eq!(fake.content(&format!("{top}/shared/cpuset.cpus")), "0");
}

#[test]
fn external_removal_frees_cores() {
    for version in [1, 2] {
        let (fake, isolation, top) = with_cpusets(version);
        let cgroup = isolation.create(NAME, &pinned(&[1])).expect("free");
        // It could not be removed, and its run is forgotten.
        let directories = cgroup.owned_v1().into_iter().chain(cgroup.v2.as_deref());
        for directory in directories {
            fake.remove_directory(directory).expect("empty");
        }
        isolation
            .create(OTHER, &pinned(&[1]))
            .expect_err("in the book");
        isolation.reconcile();
        isolation.create(OTHER, &pinned(&[1])).expect("given back");
        assert_eq!(fake.content(&format!("{top}/shared/cpuset.cpus")), "0,2-3");
    }
}
