//! The keys of `scontrol update` that change what a job asks for, or its mail.
//!
//! They edit a copy of the job's request with the parsers of `sbatch`'s options.

use mete_jobs::submit::job::apply;
use mete_proto::batch::v1::{Changes, JobSpec, SlurmRequest};
use mete_proto::types::v1::Constraints;

use crate::job_option::JobOption;
use crate::request::Request;
use crate::{spec, values};

/// In the order in which they apply, since `NumCPUs` depends on the counts before it.
const RESOURCE_KEYS: [&str; 11] = [
    "NumNodes",
    "NumTasks",
    "TasksPerNode",
    "CPUsPerTask",
    "NumCPUs",
    "MinCPUsNode",
    "Gres",
    "TresPerNode",
    "Features",
    "ReqNodeList",
    "ExcNodeList",
];

const EXCLUDED: &str = "node!=";
const MODELS: &str = "dev/gpu:model=";

/// Whether a key's change starts from each job's own values.
pub(super) fn handles(key: &str) -> bool {
    RESOURCE_KEYS.contains(&key) || key.starts_with("Mail")
}

/// Adds those of the settings that are handled here to the changes for one job.
pub(super) fn add(
    changes: &mut Changes,
    settings: &[(&str, String)],
    job: &JobSpec,
) -> Result<(), String> {
    let get = |key: &str| settings.iter().rfind(|it| it.0 == key).map(|it| &*it.1);
    let mut new = job.clone();
    mete_jobs::amounts::remove_defaults(&mut new);
    let mut request = Request {
        slurm: new.slurm.clone().unwrap_or_default(),
        ..Request::default()
    };
    for key in RESOURCE_KEYS.into_iter().chain(["MailType", "MailUser"]) {
        if let Some(value) = get(key) {
            set(
                &mut request,
                new.constraints.get_or_insert_default(),
                key,
                value,
            )
            .map_err(|why| format!("Invalid {key} value: {why}"))?;
        }
    }
    apply(&spec::flags(&mut request)?, &mut new);
    if RESOURCE_KEYS.into_iter().any(|key| get(key).is_some()) {
        changes.request = Some(Box::new(request.slurm));
        changes.constraints = Some(Box::new(new.constraints.unwrap_or_default()));
    }
    match (get("MailType"), get("MailUser")) {
        (None, None) => {}
        (None, Some(_)) if job.mail.is_none() => {
            return Err("the job sends no mail; set MailType too".to_owned());
        }
        _ => changes.mail = new.mail,
    }
    Ok(())
}

fn set(
    request: &mut Request,
    constraints: &mut Constraints,
    key: &str,
    value: &str,
) -> Result<(), String> {
    let slurm = &mut request.slurm;
    let mut record = |option: &str| slurm.recorded.insert(option.to_owned(), value.to_owned());
    match key {
        "NumNodes" => {
            record("nodes");
            request.nodes(value)?;
            let slurm = &mut request.slurm;
            if slurm.tasks > 0 {
                slurm.tasks = slurm.tasks.max(slurm.min_nodes);
            }
        }
        "NumTasks" => set_tasks(slurm, values::count(value)?),
        "TasksPerNode" => slurm.tasks_per_node = values::count(value)?,
        "CPUsPerTask" => (slurm.cpus_per_task, slurm.cpus_per_gpu) = (values::count(value)?, 0),
        "NumCPUs" => set_cpus(
            slurm,
            values::count(value.split('-').next().unwrap_or(value))?,
        ),
        "MinCPUsNode" => slurm.min_cpus_per_node = values::count(value)?,
        "Gres" | "TresPerNode" => {
            record("gres");
            (slurm.gpus, slurm.gpus_per_node) = (0, 0);
            slurm.gpu_type.clear();
            slurm.site_gpu_type.clear();
            slurm.implied_gpu_type.clear();
            slurm.extra.iter_mut().for_each(|it| it.devices.clear());
            // The others stand for the site's name of the old type.
            constraints.devices.retain(|it| it.starts_with(MODELS));
            request.gres(&value.replace('=', ":"))?;
        }
        "Features" => {
            record("constraint");
            constraints.nodes.retain(|it| it.starts_with(EXCLUDED));
            constraints.devices.retain(|it| !it.starts_with(MODELS));
            request.features(value)?;
        }
        "ReqNodeList" => {
            slurm.required_nodes = values::node_names(value)?;
            free_node_count(slurm);
        }
        "ExcNodeList" => {
            record("exclude");
            constraints.nodes.retain(|it| !it.starts_with(EXCLUDED));
            request.exclude(value)?;
        }
        "MailType" => request.set(JobOption::MailOn(values::mail_types(value)?))?,
        _ => request.set(JobOption::MailTo(value.to_owned()))?,
    }
    Ok(())
}

/// The framework fixes a job that fits one node at one, although its user named no count.
fn free_node_count(slurm: &mut SlurmRequest) {
    if slurm.max_nodes == 1 && !slurm.recorded.contains_key("nodes") {
        (slurm.min_nodes, slurm.max_nodes) = (0, 0);
    }
}

fn set_tasks(slurm: &mut SlurmRequest, tasks: u32) {
    slurm.tasks = tasks;
    free_node_count(slurm);
}

/// A request has no total of CPUs, so this changes the count that the job asked for them with.
fn set_cpus(slurm: &mut SlurmRequest, total: u32) {
    let (per_node, per_task) = (
        total.div_ceil(slurm.min_nodes.max(1)),
        slurm.cpus_per_task.max(1),
    );
    (slurm.min_cpus_per_node, slurm.cpus_per_gpu) = (0, 0);
    if slurm.tasks > 1 {
        set_tasks(slurm, total.div_ceil(per_task));
    } else if slurm.tasks_per_node > 1 {
        slurm.tasks_per_node = per_node.div_ceil(per_task);
    } else if slurm.cpus_per_task > 0 {
        slurm.cpus_per_task = per_node;
    } else {
        slurm.min_cpus_per_node = per_node;
    }
}
