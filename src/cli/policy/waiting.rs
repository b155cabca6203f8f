//! Finds the waiting jobs that a new policy would refuse if they were submitted under it.

use std::collections::BTreeMap;

use mete_cli::command::Client;
use mete_cli::error::{CliError, Outcome};
use mete_client::security::local::groups_of;
use mete_model::policy::{JobSize, Policy, Submission};
use mete_model::quota::{Charge, Kind};
use mete_model::{Code, RolePath, Span};
use mete_proto::batch::v1::{GetRequest, JobRow, JobSpec, JobState, QueriedJob, QueryRequest};
use mete_proto::convert::{At, read_shape, whole};

/// A job with elements that wait.
#[derive(Debug, Default)]
pub(super) struct WaitingJob {
    row: JobRow,
    /// Its user's groups on this machine.
    groups: Vec<String>,
    size: Option<JobSize>,
}

/// Reads the waiting jobs. A session stands for its tasks.
///
/// # Errors
/// The batch framework does not answer.
pub(super) async fn fetch(client: &Client) -> Outcome<Vec<WaitingJob>> {
    let (mut jobs, mut groups) = (BTreeMap::new(), BTreeMap::new());
    let mut page_token = String::new();
    loop {
        let request = QueryRequest {
            ended_after_ms: u64::MAX,
            page_token,
            ..QueryRequest::default()
        };
        let page = client
            .cluster
            .ask_batch(|mut batch| async move { batch.query(request).await });
        let page = page.await?;
        for mut job in page.jobs {
            let waits = |it: &JobRow| it.pending > 0 && it.in_session.is_empty();
            let Some(row) = job.row.take().filter(waits) else {
                continue;
            };
            if row.elements > 1 && job.spec.iter().all(|it| it.slurm.is_none()) {
                // A query does not say whether the elements are a gang.
                job.spec = full_spec(client, &row.job).await?;
            }
            let groups = groups.entry(row.user.clone());
            let groups = groups.or_insert_with(|| groups_of(&row.user)).clone();
            let groups = groups.map_err(|it| CliError::new(Code::Unreachable, it))?;
            let size = size(&job, row.elements);
            jobs.insert(job.number, WaitingJob { row, groups, size });
        }
        page_token = page.next_page_token;
        if page_token.is_empty() {
            return Ok(jobs.into_values().collect());
        }
    }
}

async fn full_spec(client: &Client, job: &str) -> Outcome<Option<JobSpec>> {
    let request = GetRequest {
        job: job.to_owned(),
        page_token: String::new(),
        page_size: 1,
    };
    let answer = client
        .cluster
        .ask_batch(|mut batch| async move { batch.get(request).await });
    Ok(answer.await?.spec)
}

/// A user's groups on this machine; none if it does not know the user.
/// The size of one element, or of a whole gang.
fn size(job: &QueriedJob, elements: u32) -> Option<JobSize> {
    let spec = job.spec.as_ref()?;
    let shape = whole(|faults| read_shape(spec.shape.clone(), At::root("shape"), faults));
    let task = Charge::of_shape(&shape.ok()?);
    if spec.slurm.is_none() {
        let tasks = if spec.gang { elements } else { 1 };
        return Some(JobSize::of_tasks(&task, tasks.into()));
    }
    // The nodes of a Slurm job may get unequal amounts.
    let mut allocations = job.allocations.iter();
    let asked = allocations.find(|it| it.first.iter().all(|it| it.state() == JobState::Pending))?;
    let mut size = JobSize::of_tasks(&task, asked.node_count.into());
    let total = size.total.iter().map(|(kind, amount)| {
        let exact = [
            (Kind::Cpu, asked.cpu_milli),
            (Kind::Memory, asked.memory_bytes),
        ];
        let exact = exact.iter().find(|it| it.0 == *kind).map(|it| it.1);
        let gpus = matches!(kind, Kind::Device(_)).then_some(asked.gpu_milli);
        (kind.clone(), exact.or(gpus).unwrap_or(amount))
    });
    size.total = total.collect();
    Some(size)
}

impl WaitingJob {
    /// The rules for access, time and size that it breaks in any of its partitions.
    fn broken_rules(&self, policy: &Policy) -> Vec<String> {
        let Ok(role) = RolePath::new(&self.row.role) else {
            return Vec::new();
        };
        let limit = Some(Span(self.row.time_limit_ms)).filter(|it| it.0 > 0);
        let violations = self.row.partition.split(',').flat_map(|partition| {
            let rules = policy.rules_for(Submission {
                user: &self.row.user,
                role: &role,
                partition,
                qos: &self.row.qos,
            });
            [
                rules.check_access(&self.groups).err(),
                rules.check_time(limit).err(),
                self.size.as_ref().and_then(|it| rules.check_size(it).err()),
            ]
        });
        let violations = violations.flatten();
        violations
            .map(|it| format!("{}.{}", it.scope, it.key.name()))
            .collect()
    }
}

/// The jobs that break each rule of `new`. Those that already break it are left out, since an
/// operator has allowed that or has been warned.
pub(super) fn by_broken_rule<'a>(
    jobs: &'a [WaitingJob],
    current: &Policy,
    new: &Policy,
) -> BTreeMap<String, Vec<&'a str>> {
    let mut found: BTreeMap<String, Vec<&str>> = BTreeMap::new();
    for job in jobs {
        let mut known = job.broken_rules(current);
        for rule in job.broken_rules(new) {
            if !known.contains(&rule) {
                known.push(rule.clone());
                found.entry(rule).or_default().push(&job.row.job);
            }
        }
    }
    found
}

#[cfg(test)]
mod tests {
    use mete_proto::batch::v1::{JobAllocation, SlurmRequest};
    use mete_proto::types::v1::Shape;

    use super::*;

    /// The rules that a job with three elements of 2 CPUs newly breaks.
    fn broken(mut spec: JobSpec, current: &str, new: &str) -> String {
        spec.shape = Some(Shape {
            cpu_milli: 2000,
            ..Shape::default()
        });
        let queried = QueriedJob {
            spec: Some(spec),
            allocations: vec![JobAllocation {
                node_count: 2,
                cpu_milli: 3000,
                ..JobAllocation::default()
            }],
            ..QueriedJob::default()
        };
        let jobs = [WaitingJob {
            row: JobRow {
                job: "train-1".into(),
                user: "u1".into(),
                role: "ml".into(),
                partition: "p,q".into(),
                time_limit_ms: Span::minutes(120).0,
                ..JobRow::default()
            },
            groups: vec!["staff".into()],
            size: size(&queried, 3),
        }];
        let [current, new] =
            [current, new].map(|it| mete_client::policy::parse(it).expect(it).policy);
        let found = by_broken_rule(&jobs, &current, &new);
        assert!(found.values().all(|it| *it == ["train-1"]), "{found:?}");
        Vec::from_iter(found.into_keys()).join(" ")
    }

    #[test]
    fn names_new_violations() {
        for (rule, value, is_broken) in [
            ("roles.ml.allow_users", "'u2'", true),
            ("roles.ml.allow_groups", "'staff'", false),
            ("partitions.q.deny_roles", "'ml'", true),
            ("cluster.max_time", "'1h'", true),
            ("cluster.max_time", "'2h'", false),
            ("partitions.other.max_time", "'1h'", false),
            ("partitions.p.max_job", "{ cpu = 1 }", true),
            ("cluster.cap_per_user", "{ cpu = 1 }", true),
        ] {
            let text = format!("{rule} = {value}");
            let expected = if is_broken { rule } else { "" };
            assert_eq!(broken(JobSpec::default(), "", &text), expected, "{text}");
            assert_eq!(broken(JobSpec::default(), &text, &text), "", "{text}");
        }
    }

    #[test]
    fn size_covers_all_nodes() {
        let gang = JobSpec {
            gang: true,
            ..JobSpec::default()
        };
        let slurm = JobSpec {
            slurm: Some(SlurmRequest::default()),
            ..JobSpec::default()
        };
        for (spec, cpus) in [(JobSpec::default(), 2), (gang, 6), (slurm, 3)] {
            let max = |cpus| format!("cluster.max_job.cpu = {cpus}");
            assert_eq!(broken(spec.clone(), "", &max(cpus)), "");
            assert_eq!(broken(spec, "", &max(cpus - 1)), "cluster.max_job");
        }
    }
}
