//! Layouts of Slurm jobs within a partition and its sizes.

use super::*;
use crate::allocation::layout::Basis;
use crate::launch::alternatives;

/// The CPUs on each node of the job's layout in each of its partitions.
fn layouts(site: &mut Site, spec: wire::JobSpec, basis: Basis) -> Vec<Vec<u64>> {
    let name = site.submit(spec);
    let job = site.job(&name);
    assert!(job.is_planned());
    let layouts = job.open_targets().into_iter().map(|target| {
        let layout = alternatives::plan(job, &target, &site.nodes, &job.attempts.avoided, &[basis]);
        let groups = layout.expect("a layout").groups.into_iter();
        groups
            .flat_map(|it| vec![it.shape.cpu.0 / 1000; it.tasks.len()])
            .collect()
    });
    layouts.collect()
}

#[test]
fn partition_must_hold_job() {
    let mut site = Site::new("partitions.a = { nodes = 's[1-2]' }");
    let refusal = "Requested node configuration is not available";
    for (spec, expected) in [
        (sbatch!("a", cpus_per_task: 5), refusal),
        (sbatch!("a", min_nodes: 3), "partition a nodes nodes"),
        (
            sbatch!("a", required_nodes: vec!["b1".into()]),
            "partition a nodes",
        ),
    ] {
        assert_eq!(site.outcome(spec), expected);
    }
    assert_eq!(
        site.outcome(sbatch!("a", min_nodes: 3, wait_for_nodes: true)),
        "ok"
    );
}

#[test]
fn each_partition_has_layout() {
    let mut site = Site::new("partitions = { a = { nodes = 's[1-4]' }, b = { nodes = 'b1' } }");
    let found = layouts(&mut site, sbatch!("a,b", tasks: 8), Basis::Free);
    assert_eq!(found, [vec![4, 4], vec![8]]);
}

#[test]
fn whole_nodes_bind_one_partition() {
    let mut site = Site::new("partitions = { a = {}, b = { nodes = 'b1', whole_nodes = true } }");
    let found = layouts(
        &mut site,
        sbatch!("a,b", min_nodes: 1, max_nodes: 1),
        Basis::Free,
    );
    assert_eq!(found, [[1], [16]]);
    assert!(
        site.admitted(sbatch!("b"))
            .slurm
            .is_some_and(|it| it.exclusive)
    );
}

#[test]
fn layouts_stay_within_bounds() {
    let range = || sbatch!("", min_nodes: 1, max_nodes: 7, cpus_per_task: 2);
    for (rule, spec, expected) in [
        ("max_job = { nodes = 3 }", range(), vec![2; 3]),
        ("cap_per_user = { cpu = 9 }", range(), vec![2; 4]),
        (
            "max_per_node = { cpu = 6 }",
            sbatch!("", tasks: 12),
            vec![6; 2],
        ),
        (
            "max_job = { cpu = 8 }",
            sbatch!("", tasks: 8, min_nodes: 2, exclusive: true),
            vec![4; 2],
        ),
        (
            "min_job = { cpu = 10 }",
            sbatch!("", min_nodes: 1, exclusive: true),
            vec![16],
        ),
        ("min_job = { nodes = 2 }", sbatch!(""), vec![1; 2]),
    ] {
        let mut site = Site::new(&format!("[cluster]\n{rule}"));
        assert_eq!(
            layouts(&mut site, spec, Basis::Immediate),
            [expected],
            "{rule}"
        );
    }
}

#[test]
fn oversized_requests_are_refused() {
    let mut site = Site::new(
        "[cluster]\ndefault_memory = '1GiB'\nmax_job = { cpu = 3, mem = '8GiB', nodes = 2 }",
    );
    for (spec, measure) in [
        (sbatch!("", exclusive: true), "cpu"),
        (sbatch!("", memory_per_node_bytes: Some(0)), "mem"),
        (sbatch!("", min_nodes: 3), "nodes"),
        (sbatch!("", tasks: 4), "cpu"),
        (sbatch!("", tasks: 400, wait_for_nodes: true), "cpu"),
    ] {
        assert_eq!(site.outcome(spec), format!("cluster max_job {measure}"));
    }
}

#[test]
fn avoidance_stays_in_partition() {
    let mut site = Site::new("partitions = { a = { nodes = 's1' }, b = { nodes = 'b1' } }");
    let excluded = ["s1".to_owned()].into();
    for (spec, expected) in [
        (job!("a"), false),
        (job!("a,b"), true),
        (sbatch!("a", exclusive: true), false),
    ] {
        let name = site.submit(spec);
        assert_eq!(
            alternatives::exist(site.job(&name), &site.nodes, &excluded),
            expected
        );
    }
}
