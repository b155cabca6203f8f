//! Claims and launches under a policy, and when it changes.

use super::*;
use crate::launch::LaunchTemplate;
use crate::launch::demand;

const TWO: &str = "
    partitions.a = { nodes = 's[1-2]', tolerate = ['spot'], band = 'spill' }
    partitions.b = { node_labels = ['rack=r1'] }
    qos.q = {}
    roles.batch = { account = 'lab' }
";

/// The id, partition, and whether it is an alternative, of each claim that asks for elements.
fn claims(job: &Job) -> Vec<String> {
    let claims = job.open_targets().into_iter().map(|target| {
        let claim = demand::claim_in(job, &target, 1);
        let terms = claim.terms.and_then(|it| it.job).expect("job terms");
        format!("{} {} {}", claim.id, terms.partition, terms.alternative)
    });
    claims.collect()
}

#[test]
fn claim_carries_rules() {
    let mut site = Site::new(TWO);
    let name = site.submit(job!("a", qos: "q".into(), band: types::Band::Production.into()));
    assert!(
        site.notes[0].contains("spill instead of production"),
        "{:?}",
        site.notes
    );
    let terms = demand::wire_claim(site.job(&name), 1).terms.expect("terms");
    assert_eq!(terms.band(), types::Band::Spill);
    let (constraints, job) = (
        terms.constraints.expect("constraints"),
        terms.job.expect("a job"),
    );
    assert_eq!(
        [constraints.nodes, constraints.tolerates],
        [["node=s1|s2"], ["spot"]]
    );
    assert_eq!([job.user, job.partition, job.qos], ["u1", "a", "q"]);
}

#[test]
fn claims_follow_policy() {
    let mut site = Site::new(TWO);
    let name = site.submit(job!("a,b"));
    assert_eq!(
        claims(site.job(&name)),
        ["job-1 a false", "job-1+@01 b true"]
    );
    site.queue.take_changed_specs();
    site.apply("partitions.b = {}");
    assert!(site.queue.take_changed_specs().contains(&name));
    assert_eq!(claims(site.job(&name)), ["job-1+@01 b false"]);
}

#[test]
fn removed_table_blocks_job() {
    let mut site = Site::new(TWO);
    let name = site.submit(job!("a", qos: "q".into()));
    site.queue = reloaded(&mut BTreeMap::new(), &mut site.queue);
    for (policy, reason) in [
        ("partitions.a = {}", "QOS 'q'"),
        ("qos.q = {}", "partition 'a'"),
    ] {
        site.apply(policy);
        let row = site.job(&name).row();
        assert_eq!(row.waits, "POLICY");
        assert!(row.waits_detail.starts_with(reason), "{}", row.waits_detail);
        assert_eq!(start(&mut site.queue, &name), None);
    }
    site.apply(TWO);
    assert!(start(&mut site.queue, &name).is_some());
}

#[test]
fn earlier_job_is_left_alone() {
    let mut site = Site::new("");
    let name = site.submit(job!("a", qos: "q".into()));
    assert_eq!(claims(site.job(&name)), ["job-1 a false"]);
    site.apply(&format!("cluster.band = 'spill'\n{TWO}"));
    let job = types::JobTerms {
        user: "u1".to_owned(),
        ..Default::default()
    };
    let plain = types::ClaimTerms {
        job: Some(Box::new(job)),
        ..Default::default()
    };
    assert_eq!(demand::wire_claim(site.job(&name), 1).terms, Some(plain));
    site.apply("partitions.other = {}");
    assert!(start(&mut site.queue, &name).is_some());
}

#[test]
fn gang_grows_where_it_runs() {
    let mut site = Site::new(TWO);
    let name = site.submit(job!("a,b", gang: true, gang_min: 1, array: "0-1".into()));
    site.start_in(&name, "b");
    assert_eq!(claims(site.job(&name)), ["job-1+@01 b false"]);
}

#[test]
fn attempt_keeps_its_partition() {
    let mut site = Site::new(TWO);
    let name = site.submit(job!("a,b", array: "0-1".into(), slurm_names: true, qos: "q".into()));
    let [first, second] = ["a", "b"].map(|it| site.start_in(&name, it));
    site.queue.update(&finished(&first.run), NOW);
    let launch = LaunchTemplate::of(site.job(&name)).launch(&second, "b1", NOW);
    let variables =
        ["PARTITION", "QOS", "ACCOUNT"].map(|it| &launch.environment[&format!("SLURM_JOB_{it}")]);
    assert_eq!(variables, ["b", "q", "lab"]);

    site.queue = reloaded(&mut BTreeMap::new(), &mut site.queue);
    let run = RunInfo {
        labels: launch.labels.clone(),
        ..running(&second.run)
    };
    site.queue.recover(&[run], |_| None, NOW);
    let partitions = [0, 1].map(|at| {
        site.job(&name)
            .element(at, "f")
            .expect("an element")
            .partition
    });
    assert_eq!(partitions, ["a", "b"]);
}
