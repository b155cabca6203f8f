//! Heterogeneous jobs.

use super::*;
use crate::allocation::components::unpack;
use crate::allocation::layout::{Basis, Layout};
use crate::launch::alternatives;

fn joined<const N: usize>(parts: [wire::JobSpec; N]) -> wire::JobSpec {
    let components = parts.into_iter().map(|it| wire::JobComponent {
        request: it.slurm,
        ..wire::JobComponent::default()
    });
    let mut spec = job!("", components: components.collect(), shape: None);
    unpack(&mut spec).expect("valid components");
    spec
}

fn layout(site: &mut Site, spec: wire::JobSpec) -> Layout {
    let name = site.submit(spec);
    let job = site.job(&name);
    let (target, bases) = (&job.open_targets()[0], [Basis::Immediate]);
    alternatives::plan(job, target, &site.nodes, &job.attempts.avoided, &bases).expect("a layout")
}

#[test]
fn scarce_nodes_go_first() {
    let mut site = Site::new("");
    let spec = joined([sbatch!("", min_nodes: 6), sbatch!("", gpus: 1)]);
    let groups = layout(&mut site, spec).groups;
    assert_eq!(groups[0].nodes, ["b1", "b2", "s1", "s2", "s3", "s4"]);
    assert_eq!(
        (&groups[1].nodes, groups[1].component()),
        (&vec!["g1".to_owned()], 1)
    );
    let too_many = joined([sbatch!("", min_nodes: 7), sbatch!("")]);
    assert!(site.outcome(too_many).contains("distinct nodes"));
}

#[test]
fn equal_components_share_claim() {
    let spec = joined([(); 5].map(|()| sbatch!("", cpus_per_task: 2)));
    let groups = layout(&mut Site::new(""), spec).groups;
    assert_eq!((groups.len(), groups[0].nodes.len()), (1, 7));
    assert_eq!(groups[0].components, [0, 1, 2, 3, 4]);
}

#[test]
fn limits_bind_total() {
    let mut site = Site::new(
        "cluster = { default_partition = 'a', max_job = { cpu = 7 } }
         partitions = { a = { nodes = 's[1-4]', max_job = { cpu = 4 } }, b = { nodes = 'b1' } }",
    );
    let a = || sbatch!("a", cpus_per_task: 3);
    assert_eq!(site.outcome(joined([a(), a()])), "partition a max_job cpu");
    let large = joined([a(), sbatch!("b", cpus_per_task: 5)]);
    assert_eq!(site.outcome(large), "cluster max_job cpu");
    let groups = layout(&mut site, joined([a(), sbatch!("b", cpus_per_task: 3)])).groups;
    assert_eq!(
        (groups[0].nodes.len(), &*groups[1].nodes),
        (4, &["b1".to_owned()][..])
    );
}

#[test]
fn components_have_ids() {
    let mut site = Site::new("");
    let name = site.submit(joined([sbatch!(""), sbatch!(""), sbatch!("")]));
    let spec = site.job(&name).spec.clone();
    let record = records::record(site.job(&name));
    let old = record.spec.expect("a spec");
    assert!(old.slurm.is_none() && old.shape.is_none() && record.slurm_shape.is_none());
    site.queue = reloaded(&mut BTreeMap::new(), &mut site.queue);
    assert_eq!(site.job("3").spec, spec);
    assert_eq!(site.submit(job!("")), "job-4");
    site.queue.cancel("2", false, NOW).expect("cancelled");
    assert!(site.job(&name).is_over());
}
