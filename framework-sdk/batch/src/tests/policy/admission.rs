//! Names, access, defaults and maxima at submission.

use super::*;
use crate::admission::default_role;

const TWO: &str = "
    cluster = { default_partition = 'a' }
    partitions.a = { nodes = 's[1-4]', default_time = '2h', max_time = '4h' }
    partitions.b = { nodes = 'b[1-2]', max_time = '1h', default_qos = 'low' }
    qos.low = {}
";

#[test]
fn names_are_resolved() {
    let mut site = Site::new(TWO);
    assert_eq!(site.admitted(job!("")).partition, "a");
    let spec = site.admitted(sbatch!("b"));
    let slurm = spec.slurm.expect("a request");
    assert_eq!(
        [spec.partition, spec.qos, slurm.partition, slurm.qos],
        ["b", "low", "b", "low"]
    );
    assert_eq!(site.outcome(job!("a,c")), "partition c partition");
    assert_eq!(
        site.outcome(sbatch!("a", qos: "high".into())),
        "qos high qos"
    );
    site.apply("partitions.a = {}");
    assert_eq!(site.outcome(job!("")), "partition partition");
    assert_eq!(site.admitted(job!("a", qos: "any".into())).qos, "any");
}

#[test]
fn no_policy_changes_nothing() {
    let mut site = Site::new("");
    assert_eq!(site.admitted(job!("", default_cpus: true)), own(""));
    assert!(site.notes.is_empty());
    assert_eq!(site.admitted(job!("a")).partition, "a");
    assert!(site.notes[0].contains("only recorded"), "{:?}", site.notes);
}

#[test]
fn role_follows_preferred_partition() {
    let site = Site::new(
        "cluster = { default_partition = 'a' }
        partitions.a = { default_role = 'ra' }
        partitions.b = { default_role = 'rb', priority = 1 }
        users.u2 = { default_role = 'own' }",
    );
    let specs = [job!(""), job!("a,b"), job!("b", user: "u2".into())];
    let roles = specs.map(|it| {
        default_role(site.queue.policy.current(), &it)
            .expect("a role")
            .to_string()
    });
    assert_eq!(roles, ["ra", "rb", "own"]);
}

#[test]
fn access_is_checked() {
    let mut site =
        Site::new("partitions.a = { allow_groups = ['g'], allow_tolerations = ['spot'] }");
    assert_eq!(site.outcome(job!("a")), "partition a allow_groups");
    site.groups.push("g".to_owned());
    for (taint, expected) in [("spot", "ok"), ("*", "partition a allow_tolerations")] {
        let constraints = types::Constraints {
            tolerates: vec![taint.to_owned()],
            ..Default::default()
        };
        assert_eq!(
            site.outcome(job!("a", constraints: Some(constraints))),
            expected
        );
    }
}

#[test]
fn time_limits() {
    let mut site = Site::new(TWO);
    for (spec, hours) in [
        (job!("a"), 2),
        (job!("b"), 1),
        (job!("a,b"), 2),
        (job!("a", time_limit_ms: 4 * HOUR), 4),
        (job!("a", time_min_ms: 3 * HOUR), 3),
        (job!("a", time_limit_ms: 9 * HOUR, time_min_ms: HOUR), 4),
    ] {
        assert_eq!(site.admitted(spec).time_limit_ms, hours * HOUR);
    }
    for spec in [
        job!("a", time_limit_ms: 4 * HOUR + 1),
        job!("a", time_min_ms: 5 * HOUR),
    ] {
        assert_eq!(site.outcome(spec), "partition a max_time");
    }
}

#[test]
fn unfit_partition_is_left_out() {
    let mut site = Site::new(TWO);
    let spec = site.admitted(job!("b,a,b", time_limit_ms: 3 * HOUR));
    assert_eq!([spec.partition, spec.qos], ["a", ""]);
    assert!(
        site.notes[0].starts_with("partition 'b' is left out: "),
        "{:?}",
        site.notes
    );
    assert_eq!(
        site.admitted(sbatch!("a,b", cpus_per_task: 8)).partition,
        "b"
    );
    assert_eq!(
        site.outcome(job!("b,a", time_limit_ms: 5 * HOUR)),
        "partition b max_time"
    );
    site.apply(&TWO.replace("cluster = {", "cluster = { require_all_partitions = true,"));
    assert_eq!(
        site.outcome(job!("a,b", time_limit_ms: 3 * HOUR)),
        "partition b max_time"
    );
}

#[test]
fn priority_orders_partitions() {
    let mut site = Site::new("partitions = { a = {}, b = {}, c = { priority = 5 } }");
    assert_eq!(site.admitted(job!("b,a,c")).partition, "c,b,a");
}

#[test]
fn default_resources() {
    let mut site = Site::new(
        "[cluster]
        default_cpus = 2
        default_cpus_per_gpu = 3
        default_memory_per_cpu = '1GiB'
        default_memory_per_gpu = '5GiB'",
    );
    for (spec, expected) in [
        (job!("", default_cpus: true), shape(2, 2, 0)),
        (job!(""), shape(1, 1, 0)),
        (job!("", shape: shape(1, 7, 0)), shape(1, 7, 0)),
        (
            job!("", default_cpus: true, shape: shape(1, 0, 2)),
            shape(6, 10, 2),
        ),
        (sbatch!(""), shape(2, 2, 0)),
        (sbatch!("", cpus_per_task: 3), shape(3, 3, 0)),
        (sbatch!("", gpus: 2), shape(6, 10, 2)),
    ] {
        assert_eq!(site.admitted(spec).shape, expected);
    }
}

#[test]
fn memory_costs_cpus() {
    let mut site = Site::new("cluster = { max_memory_per_cpu = '2GiB' }");
    for (spec, expected, notes) in [
        (job!("", shape: shape(1, 5, 0)), shape(3, 5, 0), 1),
        (job!("", shape: shape(4, 5, 0)), shape(4, 5, 0), 0),
        (job!(""), shape(1, 2, 0), 0),
        (
            sbatch!("", memory_per_node_bytes: Some(5 * GIB)),
            shape(3, 5, 0),
            1,
        ),
        (
            sbatch!("", cpus_per_task: 4, memory_per_node_bytes: Some(5 * GIB)),
            shape(4, 5, 0),
            0,
        ),
        (
            sbatch!("", tasks: 2, memory_per_cpu_bytes: 3 * GIB),
            shape(4, 6, 0),
            1,
        ),
        (
            sbatch!("", gpus: 1, memory_per_gpu_bytes: 8 * GIB),
            shape(4, 8, 1),
            1,
        ),
        (
            sbatch!("", memory_per_node_bytes: Some(0)),
            shape(4, 8, 0),
            0,
        ),
    ] {
        assert_eq!(
            (site.admitted(spec).shape, site.notes.len()),
            (expected, notes)
        );
    }
}

#[test]
fn size_bounds() {
    let mut site = Site::new(
        "cluster = { min_job = { cpu = 2 }, max_job = { cpu = 8 }, max_per_node = { cpu = 4 }, max_array_index = 9 }",
    );
    let gang = |array: &str, min| job!("", shape: shape(2, 0, 0), gang: true, gang_min: min, array: array.into());
    for (spec, expected) in [
        (job!(""), "cluster min_job cpu"),
        (job!("", shape: shape(5, 0, 0)), "cluster max_per_node cpu"),
        (job!("", shape: shape(4, 0, 0), array: "0-9".into()), "ok"),
        (
            job!("", shape: shape(4, 0, 0), array: "10".into()),
            "cluster max_array_index",
        ),
        (
            job!("", shape: shape(4, 0, 0), array: "10".into(), reuse: 1),
            "cluster max_array_index",
        ),
        (gang("10-13", 0), "ok"),
        (gang("0-4", 0), "cluster max_job cpu"),
        (gang("0-4", 2), "cluster max_job cpu"),
    ] {
        assert_eq!(site.outcome(spec), expected);
    }
}

#[test]
fn own_job_takes_whole_node() {
    let mut site = Site::new(
        "cluster = { whole_nodes = true, default_memory_per_cpu = '1GiB' }
        partitions = { a = { nodes = 's[1-4],b1' }, g = { nodes = 'g1' } }",
    );
    let spec = site.admitted(job!("a"));
    assert_eq!(spec.shape, shape(4, 4, 0));
    assert_eq!(spec.constraints.expect("an exclusion").nodes, ["node!=b1"]);
    assert_eq!(
        site.admitted(job!("a", shape: shape(5, 1, 0))).shape,
        shape(16, 1, 0)
    );
    assert_eq!(site.admitted(job!("g")).shape, shape(8, 8, 2));
    assert_eq!(site.admitted(job!("a,g")).partition, "a");
    assert_eq!(
        site.outcome(job!("g", shape: shape(9, 0, 0))),
        "cluster whole_nodes"
    );
}

#[test]
fn own_job_has_one_size() {
    let mut site = Site::new(
        "partitions.shared = {}
        partitions.whole = { nodes = 'g1', whole_nodes = true }
        partitions.lean = { max_memory_per_cpu = '1GiB' }",
    );
    for (list, asked, partition, given) in [
        ("shared,whole", shape(1, 2, 0), "shared", shape(1, 2, 0)),
        ("shared,lean", shape(1, 2, 0), "shared", shape(1, 2, 0)),
        ("whole,shared", shape(1, 2, 0), "whole", shape(8, 2, 2)),
        (
            "whole,shared",
            shape(8, 2, 2),
            "whole,shared",
            shape(8, 2, 2),
        ),
        (
            "shared,whole",
            shape(8, 2, 2),
            "shared,whole",
            shape(8, 2, 2),
        ),
    ] {
        let spec = site.admitted(job!("", partition: list.into(), shape: asked));
        assert_eq!((&*spec.partition, spec.shape), (partition, given));
        let has_note = site.notes.iter().any(|it| it.contains("is left out"));
        assert_eq!(has_note, partition != list, "{list}");
    }
}

#[test]
fn session_tasks_follow_session() {
    let mut site = Site::new(TWO);
    let session = wire::Session {
        max: 1,
        ..Default::default()
    };
    let session = site.submit(job!("b", session: Some(session)));
    assert_eq!(site.job(&session).spec.time_limit_ms, HOUR);
    let submit = |site: &mut Site, spec| {
        let in_session = session.clone();
        let input = Input::read(b"{}\n").expect("a line");
        site.submit_with(wire::JobSpec { in_session, ..spec }, input)
    };
    let tasks = submit(&mut site, job!("")).expect("a job");
    assert_eq!(site.job(&tasks).row().partition, "b");
    assert!(outcome(submit(&mut site, job!("a"))).contains("its partition"));
    site.apply(&TWO.replace("qos.low = {", "qos.low = { deny_users = ['u1']"));
    assert_eq!(outcome(submit(&mut site, job!(""))), "qos low deny_users");
}

#[test]
fn old_executor_is_replaced() {
    use crate::sessions::Order;

    let mut site = Site::new(TWO);
    let name = site.submit(job!("b", array: "0-9".into(), reuse: 1));
    let session = site.job(&name).spec.in_session.clone();
    let executor = site.start_in(&session, "b").run;
    site.queue.update(&began(&executor), NOW);
    site.queue
        .attach(&executor, None, 0, NOW)
        .expect("an executor");
    let orders = site.queue.dispatch(|_| false, Timestamp(NOW.0 + HOUR + 1));
    assert_eq!(orders, [(executor, Order::Leave)]);
}

#[test]
fn memory_cap_needs_stated_memory() {
    let mut site = Site::new("cluster.cap_per_user = { mem = '8GiB' }");
    assert_eq!(site.outcome(sbatch!("")), "cluster cap_per_user mem");
}

#[test]
fn each_partition_claims_its_default_time() {
    let mut site = Site::new(TWO);
    let name = site.submit(job!("a,b"));
    let job = site.job(&name);
    let claims = job
        .targets()
        .into_iter()
        .map(|it| crate::launch::demand::claim_in(job, &it, 1));
    assert_eq!(
        Vec::from_iter(claims.map(|it| it.expected_runtime_ms)),
        [2 * HOUR, HOUR]
    );
}
