//! Slurm's variables of a job, of an allocation, and of one run. A variable without a value is one
//! that Slurm omits, so a job must not inherit it from its submitter either.

use mete_common::hostlist::compress;
use mete_jobs::pattern::Names;
use mete_jobs::slurm_variables::{configure_mpirun, tres_bind, tres_per_task};
use mete_jobs::submit::export::Environment;
use mete_proto::batch::v1::{AllocatedNode, JobSpec, SlurmRequest};
use mete_sdk::model::policy::{Key, Rules};
use mete_sdk::model::{Span, Timestamp};

use super::request;
use crate::job::Job;

pub(crate) type Variables = Vec<(&'static str, Option<String>)>;

fn text(value: impl ToString) -> Option<String> {
    Some(value.to_string())
}

fn positive(value: impl Into<u64>) -> Option<String> {
    Some(value.into()).filter(|it| *it > 0).and_then(text)
}

/// Run-length encodes counts: `4(x2),1`.
fn counts(values: impl Iterator<Item = u32>) -> Option<String> {
    let values: Vec<u32> = values.collect();
    let runs = values.chunk_by(u32::eq).filter_map(|run| match run {
        [only] => text(only),
        _ => Some(format!("{}(x{})", run.first()?, run.len())),
    });
    Some(runs.collect::<Vec<_>>().join(","))
}

fn of_amounts(given: &SlurmRequest) -> Variables {
    vec![
        ("SLURM_CPUS_PER_TASK", positive(given.cpus_per_task)),
        ("SLURM_CPUS_PER_GPU", positive(given.cpus_per_gpu)),
        (
            "SLURM_MEM_PER_NODE",
            positive(given.memory_per_node_bytes() >> 20),
        ),
        (
            "SLURM_MEM_PER_CPU",
            positive(given.memory_per_cpu_bytes >> 20),
        ),
        (
            "SLURM_MEM_PER_GPU",
            positive(given.memory_per_gpu_bytes >> 20),
        ),
    ]
}

/// What replaces the job's variables in a partition with other default CPUs or memory.
pub(crate) fn of_partition(given: &SlurmRequest) -> Variables {
    let mut all = of_amounts(given);
    all.push(("SLURM_TRES_PER_TASK", tres_per_task(given)));
    all
}

pub(crate) fn of_job(job: &Job) -> Variables {
    let in_array = |value: Option<String>| value.filter(|_| job.is_array() && !job.spec.gang);
    let step = job
        .spec
        .array
        .split(['%', ','])
        .find_map(|it| it.split_once(':'));
    // Without a request, a list such as `2,4,6` has a step too.
    let step = match (&job.spec.slurm, job.indices.first(), job.indices.get(1)) {
        (None, Some(first), Some(second)) => text(second.saturating_sub(*first)),
        _ => text(step.map_or("1", |it| it.1)),
    };
    let mut all = vec![
        ("SLURM_JOB_NAME", text(job.full_name())),
        ("SLURM_JOB_USER", text(&job.spec.user)),
        ("SLURM_LOCALID", text(0)),
        ("SLURM_ARRAY_JOB_ID", in_array(text(job.number))),
        (
            "SLURM_ARRAY_TASK_MIN",
            in_array(job.indices.first().and_then(text)),
        ),
        (
            "SLURM_ARRAY_TASK_MAX",
            in_array(job.indices.last().and_then(text)),
        ),
        ("SLURM_ARRAY_TASK_STEP", in_array(step)),
        ("SLURM_ARRAY_TASK_COUNT", in_array(text(job.indices.len()))),
    ];
    let cluster = job.policy.cluster_name();
    all.extend(cluster.map(|it| ("SLURM_CLUSTER_NAME", text(it))));
    if let Some(given) = &job.spec.slurm {
        let or = |name: &str, default: &str| text(if name.is_empty() { default } else { name });
        all.extend(of_amounts(given));
        all.extend([
            ("SLURM_JOB_PARTITION", or(&given.partition, &job.spec.role)),
            ("SLURM_JOB_ACCOUNT", or(&given.account, &job.spec.role)),
            ("SLURM_JOB_QOS", or(&given.qos, "normal")),
            (
                "SLURM_JOB_RESERVATION",
                Some(job.spec.reservation.clone()).filter(|it| !it.is_empty()),
            ),
            ("SLURM_NTASKS_PER_NODE", positive(given.tasks_per_node)),
            ("SLURM_NTASKS_PER_GPU", positive(given.tasks_per_gpu)),
            ("SLURM_OVERCOMMIT", positive(given.overcommit)),
            (
                mete_proto::exec::SLURM_VERSION,
                text(mete_proto::exec::SLURM_SERIES),
            ),
            ("SLURM_GTIDS", text(0)),
            ("SLURM_PRIO_PROCESS", text(0)),
            ("SLURM_TOPOLOGY_ADDR_PATTERN", text("node")),
            ("SLURM_TASK_PID", None),
            ("SLURM_HET_SIZE", positive(job.spec.components.len() as u64)),
            ("SLURM_JOB_GPUS", None),
            (
                mete_jobs::step_helper::IMPLICIT_GPUS,
                positive(
                    given.exclusive
                        && (given.gpus | given.gpus_per_node | given.gpus_per_task) == 0,
                ),
            ),
        ]);
    } else if job.admitted.policy {
        let qos = Some(&job.spec.qos).filter(|it| !it.is_empty());
        all.extend([
            (
                "SLURM_JOB_ACCOUNT",
                text(job.policy.account_of_role(&job.spec.role)),
            ),
            ("SLURM_JOB_QOS", text(qos.map_or("normal", String::as_str))),
        ]);
    }
    all
}

/// Passes the site's defaults to `srun` in its input variables, unless the user has set those.
pub(crate) fn add_step_defaults(job: &Job, all: &mut Environment) {
    let rules = job.partitions().next().and_then(|it| job.rules(it));
    for (key, name, value) in [
        (Key::AppendOutput, "SLURM_OPEN_MODE", "a"),
        (Key::KillOnBadExit, "SLURM_KILL_BAD_EXIT", "1"),
    ] {
        if rules.as_ref().and_then(|it| it.first(Rules::flag, key)) == Some(true) {
            all.entry(name.to_owned())
                .or_insert_with(|| value.to_owned());
        }
    }
}

/// Sets the variables that repeat what the job asked for, in place of those of an enclosing job.
pub(crate) fn add_request(spec: &JobSpec, all: &mut Environment) {
    let Some(given) = &spec.slurm else {
        return;
    };
    for name in [
        "NODE_ALIASES",
        "JOB_GROUP",
        "JOB_LICENSES",
        "TRES_BIND",
        "TRES_PER_TASK",
    ] {
        all.remove(&format!("SLURM_{name}"));
    }
    all.insert("SLURM_OOM_KILL_STEP".to_owned(), "0".to_owned());
    let licences = given.recorded.get("licenses").cloned();
    all.extend(licences.map(|it| ("SLURM_JOB_LICENSES".to_owned(), it)));
    // In a heterogeneous job, this is the first component's.
    all.extend(tres_per_task(given).map(|it| ("SLURM_TRES_PER_TASK".to_owned(), it)));
    configure_mpirun(all);

    let components = spec
        .components
        .iter()
        .flat_map(|it| &it.request)
        .enumerate();
    let components = components.map(|(offset, it)| (format!("_HET_GROUP_{offset}"), it));
    let whole = spec.components.is_empty().then(|| (String::new(), given));
    for (suffix, request) in components.chain(whole) {
        let name = |stem: &str| format!("SLURM_{stem}{suffix}");
        all.remove(&name("GPUS_PER_TASK"));
        let binding = tres_bind(request, all.remove(&name("GPU_BIND")).as_deref());
        all.extend(binding.map(|it| (name("TRES_BIND"), it)));
        all.extend(tres_per_task(request).map(|it| (name("TRES_PER_TASK"), it)));
    }
}

/// When an attempt starts and must end. Slurm gives one without a limit a year.
pub(crate) fn of_period(
    given: Option<&SlurmRequest>,
    start: Timestamp,
    limit: Option<Span>,
) -> Variables {
    if given.is_none() {
        return Vec::new();
    }
    let end = start.after(limit.unwrap_or(Span::seconds(365 * 86_400)));
    vec![
        ("SLURM_JOB_START_TIME", text(start.0 / 1000)),
        ("SLURM_JOB_END_TIME", text(end.0 / 1000)),
    ]
}

/// Without a request, the submitter has set the variables that count tasks and CPUs.
pub(crate) fn of_allocation(given: Option<&SlurmRequest>, nodes: &[AllocatedNode]) -> Variables {
    let amounts = nodes.iter().map(|it| {
        format!(
            "{}:{}:{}:{}",
            it.node,
            it.cpus,
            it.memory_bytes >> 20,
            it.gpus
        )
    });
    // Slurm's variables describe only the first component of a heterogeneous job.
    let mut components = nodes.chunk_by(|a, b| a.component == b.component);
    let nodes = components.next().unwrap_or_default();
    let names = compress(&nodes.iter().map(|it| &it.node).collect::<Vec<_>>());
    let mut all = vec![
        ("SLURM_JOB_NODELIST", text(&names)),
        ("SLURM_NODELIST", Some(names)),
        ("SLURM_JOB_NUM_NODES", text(nodes.len())),
        ("SLURM_NNODES", text(nodes.len())),
        (
            "METE_ALLOCATION",
            Some(amounts.collect::<Vec<_>>().join(",")),
        ),
    ];
    if let Some(given) = given {
        let each = nodes.iter().map(|it| it.tasks);
        let sum = request::tasks_per_node(given).map(|_| each.clone().fold(0, u32::saturating_add));
        let tasks = request::tasks(given).or(sum).and_then(text);
        all.extend([
            ("SLURM_NTASKS", tasks.clone()),
            ("SLURM_NPROCS", tasks),
            ("SLURM_TASKS_PER_NODE", counts(each)),
            (
                "SLURM_JOB_CPUS_PER_NODE",
                counts(nodes.iter().map(|it| it.cpus)),
            ),
        ]);
    }
    all
}

/// The variables of a heterogeneous job that Slurm sets for each component. Those marked true also
/// keep their plain name, with the first component's value.
const PER_COMPONENT: [(&str, bool); 18] = [
    ("SLURM_CPUS_PER_GPU", false),
    ("SLURM_CPUS_PER_TASK", false),
    ("SLURM_JOB_ACCOUNT", true),
    ("SLURM_JOB_CPUS_PER_NODE", true),
    ("SLURM_JOB_ID", true),
    ("SLURM_JOB_NAME", true),
    ("SLURM_JOB_NODELIST", true),
    ("SLURM_JOB_NUM_NODES", true),
    ("SLURM_JOB_PARTITION", true),
    ("SLURM_JOB_QOS", true),
    ("SLURM_MEM_PER_CPU", true),
    ("SLURM_MEM_PER_GPU", false),
    ("SLURM_MEM_PER_NODE", true),
    ("SLURM_NPROCS", true),
    ("SLURM_NTASKS", true),
    ("SLURM_NTASKS_PER_GPU", false),
    ("SLURM_NTASKS_PER_NODE", false),
    ("SLURM_TASKS_PER_NODE", true),
];

/// The variables that a heterogeneous job has besides those of [`of_allocation`], or must lack.
pub(crate) fn of_components(
    components: &[Job],
    nodes: &[AllocatedNode],
) -> Vec<(String, Option<String>)> {
    let mut all = Vec::new();
    for (offset, job) in (0..).zip(components) {
        let own = nodes.iter().filter(|it| it.component == offset);
        let own: Vec<AllocatedNode> = own.cloned().collect();
        let mut variables = of_job(job);
        variables.extend(of_allocation(job.spec.slurm.as_ref(), &own));
        variables.push(("SLURM_JOB_ID", text(job.id(0))));
        for (name, value) in variables {
            if let Some((_, is_kept)) = PER_COMPONENT.iter().find(|it| it.0 == name) {
                all.push((format!("{name}_HET_GROUP_{offset}"), value));
                all.extend((!is_kept).then(|| (name.to_owned(), None)));
            }
        }
    }
    all
}

/// `node` is given for a job with a request.
pub(crate) fn of_run(names: &Names<'_>, node: Option<&AllocatedNode>) -> Variables {
    let restarts = names.restarts;
    // An array without a request has no ids for its elements.
    let id = match names.index.filter(|_| names.id == names.job) {
        Some(index) => format!("{}_{index}", names.job),
        None => names.id.to_string(),
    };
    let mut all = vec![
        ("SLURM_JOB_ID", text(&id)),
        ("SLURM_JOBID", Some(id)),
        ("SLURM_ARRAY_TASK_ID", names.index.and_then(text)),
        (
            "SLURM_RESTART_COUNT",
            text(restarts).filter(|_| restarts > 0 || node.is_none()),
        ),
        ("SLURM_NODEID", text(names.node_id)),
        ("SLURM_PROCID", text(names.task)),
        ("SLURMD_NODENAME", text(names.node)),
    ];
    if let Some(node) = node {
        all.extend([
            ("SLURM_CPUS_ON_NODE", text(node.cpus)),
            ("SLURM_GPUS_ON_NODE", positive(node.gpus)),
            ("SLURM_TOPOLOGY_ADDR", text(names.node)),
        ]);
    }
    all
}
