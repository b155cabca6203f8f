//! Expresses a Slurm request in mete's own flags, where that is possible: each node becomes one
//! element of a gang, and all are of the same size. Without a node count, all tasks share one.

use mete_jobs::submit::export::Environment;
use mete_jobs::submit::overrides::per_node;
use mete_proto::batch::v1::SlurmRequest;
use mete_sdk::model::Bytes;

use crate::job_option::JobOption;
use crate::request::Request;

/// The options and Slurm's variables, or `None` if only the framework can lay the request out.
pub(super) fn uniform(request: &Request) -> Option<(Vec<JobOption>, Environment)> {
    let slurm = &request.slurm;
    let nodes = match (slurm.min_nodes, slurm.tasks_per_node) {
        (0, 0) => 1,
        (0, per_node) => slurm.tasks.div_ceil(per_node).max(1),
        (nodes, _) => nodes,
    };
    let tasks = match slurm.tasks {
        0 => nodes.saturating_mul(slurm.tasks_per_node.max(1)),
        tasks => tasks,
    };
    let is_array = request
        .options
        .iter()
        .any(|it| matches!(it, JobOption::Array(_)));
    let is_even = tasks.is_multiple_of(nodes) && slurm.gpus.is_multiple_of(nodes);
    if !is_even
        || (is_array && nodes > 1)
        || request.signals_steps
        || *slurm != with_flags_only(slurm)
    {
        return None;
    }
    let node_tasks = tasks / nodes;
    let cpus = slurm.cpus_per_task.max(1).saturating_mul(node_tasks);
    let per_cpu = slurm.memory_per_cpu_bytes;
    let memory = slurm
        .memory_per_node_bytes
        .unwrap_or(per_cpu.saturating_mul(cpus.into()));
    let gpus = (slurm.gpus / nodes)
        .max(slurm.gpus_per_node)
        .max(slurm.gpus_per_task.saturating_mul(node_tasks));

    let mut options = request.options.clone();
    if !slurm.required_nodes.is_empty() {
        options.push(JobOption::Constraint(format!(
            "node={}",
            slurm.required_nodes.join("|")
        )));
    }
    let is_pinned = slurm.cpus_per_task > 0 || cpus > 1 || options.contains(&JobOption::WholeCores);
    options.push(JobOption::SlurmNames);
    options.push(if is_pinned {
        JobOption::Cores(cpus)
    } else {
        JobOption::OneCpu
    });
    options.extend((memory > 0).then_some(JobOption::Memory(Bytes(memory))));
    options.extend((gpus > 0).then(|| JobOption::Gpus(gpus, slurm.gpu_type.clone())));
    if nodes > 1 {
        options.extend([
            JobOption::Gang(nodes),
            JobOption::Launcher,
            JobOption::OnePerNode,
        ]);
    } else if slurm.spread {
        options.push(JobOption::SpreadOverNodes);
    }

    let numbers: [(&str, u64); 10] = [
        ("METE_SLOTS", if nodes > 1 { node_tasks.into() } else { 0 }),
        ("SLURM_CPUS_ON_NODE", cpus.into()),
        ("SLURM_CPUS_PER_TASK", slurm.cpus_per_task.into()),
        ("SLURM_GPUS", gpus.saturating_mul(nodes).into()),
        ("SLURM_GPUS_ON_NODE", gpus.into()),
        ("SLURM_MEM_PER_CPU", per_cpu >> 20),
        ("SLURM_MEM_PER_NODE", slurm.memory_per_node_bytes() >> 20),
        ("SLURM_NPROCS", tasks.into()),
        ("SLURM_NTASKS", tasks.into()),
        ("SLURM_NTASKS_PER_NODE", slurm.tasks_per_node.into()),
    ];
    let texts = [
        ("SLURM_CLUSTER_NAME", "mete".to_owned()),
        ("SLURM_JOB_ACCOUNT", slurm.account.clone()),
        (
            "SLURM_JOB_CPUS_PER_NODE",
            per_node(cpus.into(), nodes.into()),
        ),
        ("SLURM_JOB_PARTITION", slurm.partition.clone()),
        ("SLURM_JOB_QOS", slurm.qos.clone()),
        (
            "SLURM_TASKS_PER_NODE",
            per_node(node_tasks.into(), nodes.into()),
        ),
    ];
    let numbers = numbers
        .into_iter()
        .filter(|it| it.1 > 0)
        .map(|it| (it.0, it.1.to_string()));
    let variables = numbers.chain(texts).filter(|it| !it.1.is_empty());
    Some((
        options,
        variables.map(|it| (it.0.to_owned(), it.1)).collect(),
    ))
}

/// Removes the options that have no flag.
pub(super) fn drop_unsupported(request: &mut Request) {
    if std::mem::take(&mut request.signals_steps) {
        request
            .options
            .retain(|it| !matches!(it, JobOption::Signal(..)));
    }
    request.slurm = with_flags_only(&request.slurm);
}

fn with_flags_only(slurm: &SlurmRequest) -> SlurmRequest {
    SlurmRequest {
        exclusive: false,
        overcommit: false,
        extra: None,
        memory_per_node_bytes: slurm.memory_per_node_bytes.filter(|it| *it > 0),
        memory_per_gpu_bytes: 0,
        cpus_per_gpu: 0,
        tasks_per_gpu: 0,
        min_cpus_per_node: 0,
        ..slurm.clone()
    }
}
