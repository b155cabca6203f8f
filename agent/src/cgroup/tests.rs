//! Tests of cgroup v1, v2 and hybrid hosts against a fake cgroupfs.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use super::*;

mod enforced_limits;
mod fake;
mod kubelet;
mod numa;
mod pods;

use self::fake::{Fake, V2};

const NAME: CgroupName<'static> = CgroupName {
    group: "g",
    run: "r",
};

const OTHER: CgroupName<'static> = CgroupName { group: "h", ..NAME };

/// An agent without a part on a fake host; the arguments are those of [`Fake::new`].
fn open(v1: &[&str], v2: Option<&str>) -> (Arc<Fake>, Isolation) {
    let (fake, found) = Fake::new(v1, v2);
    let isolation = Isolation::open(fake.clone(), found, "a", PartLimits::default());
    (fake, isolation)
}

fn limits() -> Limits {
    Limits {
        cpu_milli: 1500,
        cpu_limit_milli: Some(2000),
        memory_bytes: Some(64 << 20),
        pids: Some(100),
        ..Limits::default()
    }
}

fn level(isolation: &Isolation, kind: &str) -> EnforcementLevel {
    let rows = isolation.enforcement();
    rows.into_iter()
        .find(|row| row.kind == kind)
        .expect("a row for each kind")
        .level
}

#[test]
fn v2_applies_limits_and_weight() {
    let (fake, isolation) = open(&[], Some("cpuset cpu memory pids"));

    let cgroup = isolation.create(NAME, &limits()).expect("all there");

    // Below the cgroup that holds the shared CPUs.
    assert_eq!(
        cgroup.v2.as_deref(),
        Some(Path::new("/cg/unified/mete/a/shared/g/r"))
    );
    assert!(cgroup.v1.is_empty());
    for (file, value) in [
        ("g/cpu.weight", "150"),
        ("g/r/cpu.max", "200000 100000"),
        ("g/r/memory.max", "67108864"),
        ("g/r/memory.swap.max", "0"),
        ("g/r/memory.oom.group", "1"),
        ("g/r/pids.max", "100"),
        ("g/r/cpuset.cpus", ""),
    ] {
        let path = format!("/cg/unified/mete/a/shared/{file}");
        assert_eq!(fake.content(&path), value, "{file}");
    }
    for kind in ["cpu", "memory", "cores", "pids", "devices", "tracking"] {
        assert_eq!(
            level(&isolation, kind),
            EnforcementLevel::Enforced,
            "{kind}"
        );
    }
    let reconciled = isolation.reconcile();
    assert!(
        reconciled.repaired.is_empty() && reconciled.refused.is_empty(),
        "{reconciled:?}"
    );
}

#[test]
fn v1_shares_one_cpuset() {
    let (fake, isolation) = open(&["cpu", "cpuset", "memory", "pids", "freezer"], None);

    let cgroup = isolation.create(NAME, &limits()).expect("all there");

    assert_eq!(fake.content("/cg/cpu/mete/a/g/cpu.shares"), "1536");
    assert_eq!(
        fake.content("/cg/cpu/mete/a/g/r/cpu.cfs_quota_us"),
        "200000"
    );
    assert_eq!(
        fake.content("/cg/memory/mete/a/g/r/memory.limit_in_bytes"),
        "67108864"
    );
    assert_eq!(fake.content("/cg/pids/mete/a/g/r/pids.max"), "100");
    let shared = &cgroup.v1[&Controller::Cpuset];
    assert_eq!(
        (shared.directory.as_path(), shared.owned),
        (Path::new("/cg/cpuset/mete/a/shared"), false)
    );
    assert_eq!(fake.content("/cg/cpuset/mete/a/shared/cpuset.cpus"), "0-3");
    assert!(
        !fake.exists("/cg/cpuset/mete/a/g"),
        "a shared task has no cpuset of its own"
    );

    isolation.remove(&cgroup).expect("empty");
    assert!(!fake.exists("/cg/cpu/mete/a/g") && fake.exists("/cg/cpuset/mete/a/shared"));
}

#[test]
fn exclusive_cores_get_own_cpuset() {
    let (fake, isolation) = open(&["cpu", "cpuset"], None);

    let limits = Limits {
        cores: vec![2, 3],
        ..limits()
    };
    let cgroup = isolation.create(NAME, &limits).expect("all there");

    assert!(cgroup.v1[&Controller::Cpuset].owned);
    assert_eq!(fake.content("/cg/cpuset/mete/a/g/r/cpuset.cpus"), "2-3");
    assert_eq!(fake.content("/cg/cpuset/mete/a/g/r/cpuset.mems"), "0");
    assert_eq!(fake.content("/cg/cpu/mete/a/g/r/cpu.cfs_quota_us"), "-1");
}

#[test]
fn hybrid_limits_v1_tracks_v2() {
    let (fake, isolation) = open(&["cpu", "memory", "freezer"], Some("hugetlb pids"));

    let cgroup = isolation.create(NAME, &limits()).expect("all there");

    assert_eq!(isolation.serves(Controller::Memory), Some("v1"));
    assert_eq!(isolation.serves(Controller::Pids), Some("v2"));
    assert!(cgroup.v2.is_some() && !cgroup.v1.contains_key(&Controller::Freezer));
    isolation.kill(&cgroup).expect("a kill file is there");
    assert_eq!(fake.content("/cg/unified/mete/a/g/r/cgroup.kill"), "1");
    assert_eq!(level(&isolation, "cores"), EnforcementLevel::AffinityOnly);
}

#[test]
fn lost_write_removes_cgroup() {
    let (fake, isolation) = open(&["memory", "pids"], None);
    fake.lose("memory.limit_in_bytes");

    let error = isolation.create(NAME, &limits()).expect_err("lost");

    let text = error.to_string();
    assert!(matches!(error, IsolateError::NotTaken(_)), "{text}");
    assert!(
        text.contains("67108864") && text.contains("memory.limit_in_bytes"),
        "{text}"
    );
    assert!(
        !fake.exists("/cg/memory/mete/a/g"),
        "nothing half made is left"
    );
}

#[test]
fn unwritable_controller_is_not_used() {
    let (fake, found) = Fake::new(&["cpu", "memory"], None);
    fake.refuse("memory.limit_in_bytes");
    let part = PartLimits {
        memory_bytes: Some(1 << 30),
        ..PartLimits::default()
    };

    let isolation = Isolation::open(fake, found, "a", part);

    assert_eq!(level(&isolation, "memory"), EnforcementLevel::Measured);
    assert_eq!(level(&isolation, "cpu"), EnforcementLevel::Enforced);
    let row = isolation
        .enforcement()
        .into_iter()
        .find(|row| row.kind == "memory");
    let row = row.expect("a row for each kind");
    assert!(row.fact.contains("memory.limit_in_bytes"), "{row:?}");
    assert!(row.fix.contains("root"), "{row:?}");
}

#[test]
fn part_caps_task_quotas() {
    let (fake, found) = Fake::new(&["cpu", "memory", "cpuset"], None);
    let part = PartLimits {
        cpu_milli: Some(500),
        memory_bytes: Some(1 << 30),
        ..PartLimits::default()
    };
    let isolation = Isolation::open(fake.clone(), found, "a", part);

    isolation.create(NAME, &limits()).expect("all there");

    assert_eq!(fake.content("/cg/cpu/mete/a/cpu.cfs_quota_us"), "50000");
    assert_eq!(
        fake.content("/cg/memory/mete/a/memory.limit_in_bytes"),
        "1073741824"
    );
    assert_eq!(fake.content("/cg/cpu/mete/a/g/r/cpu.cfs_quota_us"), "50000");
}

#[test]
fn deleted_top_is_recreated() {
    let (fake, isolation) = open(&["cpu", "memory", "cpuset"], Some(""));
    isolation.remove_top();
    assert!(!fake.exists("/cg/memory/mete"));

    isolation.create(NAME, &limits()).expect("made again");

    assert!(fake.exists("/cg/memory/mete/a/g/r") && fake.exists("/cg/unified/mete/a/g/r"));
}

#[test]
fn startup_survives_concurrent_removal() {
    let (fake, found) = Fake::new(&["cpu", "memory", "cpuset"], Some(""));
    for mount in ["cpu", "memory", "cpuset", "unified"] {
        let both = Path::new("/cg").join(mount).join("mete");
        fake.state.lock().vanish.insert(both);
    }

    let isolation = Isolation::open(fake.clone(), found, "a", PartLimits::default());

    assert_eq!(isolation.refused(), [""; 0]);
    for mount in ["cpu", "memory", "cpuset", "unified"] {
        assert!(fake.exists(&format!("/cg/{mount}/mete/a")), "{mount}");
    }
}

#[test]
fn v1_writes_only_own_directory() {
    let (fake, isolation) = open(&["cpu", "cpuset", "memory", "pids", "freezer"], None);
    let cgroup = isolation.create(NAME, &limits()).expect("all there");
    isolation.kill(&cgroup).expect("a freezer is there");
    isolation.remove(&cgroup).expect("empty");

    for path in fake.written() {
        assert!(
            path.components().any(|part| part.as_os_str() == "mete"),
            "{}",
            path.display()
        );
    }
    for invalid in ["..", "a/b", "", ".x"] {
        let name = CgroupName {
            group: invalid,
            run: "r",
        };
        assert!(matches!(
            isolation.create(name, &limits()),
            Err(IsolateError::Name { .. })
        ));
    }
}

#[test]
fn v1_kill_always_thaws() {
    let (fake, isolation) = open(&["freezer"], None);
    let cgroup = isolation.create(NAME, &limits()).expect("all there");
    // Never reaches FROZEN, as with a process that waits for a device.
    fake.lose("freezer.state");

    isolation.kill(&cgroup).expect("the loop has a bound");

    let state = fake.state.lock();
    let last = state
        .writes
        .iter()
        .rfind(|(path, _)| path.ends_with("freezer.state"));
    assert_eq!(last.map(|(_, value)| value.as_str()), Some("THAWED"));
}

#[test]
fn common_devices_cgroup_is_repaired() {
    let (fake, isolation) = open(&["cpuacct", "devices"], Some("memory"));
    let rule = |minor| DeviceRule {
        block: false,
        major: 10,
        minor: Some(minor),
        read: true,
        write: true,
        make: false,
    };
    let with = |devices| Limits {
        devices,
        ..Limits::default()
    };
    isolation.share_devices(&[rule(229)]);

    let common = isolation
        .create(NAME, &with(vec![rule(229)]))
        .expect("created");
    let granted = isolation
        .create(OTHER, &with(vec![rule(1), rule(229)]))
        .expect("created");

    assert!(common.owned_v1().is_empty(), "{common:?}");
    assert!(granted.v1[&Controller::Devices].owned);
    let shared = &common.v1[&Controller::Devices].directory;
    fake.write(&shared.join("devices.allow"), "c 10:1 rw")
        .expect("written");
    isolation.reconcile();
    let list = fake.read(&shared.join("devices.list")).expect("read");
    assert!(
        list.contains("c 10:229 rw") && !list.contains("c 10:1 "),
        "{list}"
    );
}

#[test]
fn finds_cpu_time_by_run() {
    let v1 = open(
        &["cpu", "cpuacct", "cpuset", "memory", "pids", "freezer"],
        None,
    );
    let v2 = open(&[], Some("cpuset cpu memory pids"));
    for ((fake, isolation), file, text) in [
        (v1, "/cg/cpuacct/mete/a/g/r/cpuacct.usage", "7000\n"),
        (
            v2,
            "/cg/unified/mete/a/shared/g/r/cpu.stat",
            "usage_usec 7\n",
        ),
    ] {
        isolation.create(NAME, &limits()).expect("all there");
        fake.put(Path::new(file), text);
        let cgroup = isolation.cgroup_of("g").expect("it is registered");
        assert_eq!(isolation.cpu_ns(&cgroup), Some(7000));
        assert_eq!(isolation.cgroup_of("f"), None);
    }
}
