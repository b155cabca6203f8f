//! Turns the options of `sbatch`, `srun` or `salloc` into a typed job with Slurm's defaults.

mod components;
#[cfg(test)]
mod tests;

use mete_jobs::submit::export::{self, Environment};
use mete_jobs::submit::flags::JobFlags;
use mete_jobs::submit::job::{apply, user};
use mete_proto::batch::v1::{JobSpec, SlurmRequest};

pub use self::components::heterogeneous;
use crate::options::{EXCLUSIVE, Given, Options};
use crate::request::Request;
use crate::table::{Command, Rule};
use crate::{inputs, values};

/// The options whose text the job finds in `SLURM_OPTION`.
const ECHOED: [&str; 7] = [
    "distribution",
    "gpu-bind",
    "gpus",
    "gpus-per-node",
    "gpus-per-task",
    "ntasks-per-core",
    "threads-per-core",
];

/// The options whose text the status commands show, or `scontrol update` or admission needs.
const RECORDED: [&str; 8] = [
    "constraint",
    "exclude",
    "gres",
    "licenses",
    "nice",
    "nodes",
    "open-mode",
    "wckey",
];

/// The variable that stands in for `--nodefile`.
const HOST_FILE: &str = "SLURM_HOSTFILE";

/// What a job keeps of the caller's variables if it neither exports them nor loads the login environment.
const LOGIN_VARIABLES: [&str; 5] = ["HOME", "LOGNAME", "PATH", "SHELL", "USER"];

/// The variable that makes the node load the user's login environment for a batch script.
const LOADS_LOGIN: &str = "SLURM_GET_USER_ENV";

/// Removes the caller's variables that `--export` does not name, if the node will set its own.
pub(crate) fn leave_to_login(
    job: &mut Environment,
    options: &Options,
    caller: &Environment,
) -> Result<(), String> {
    if job.contains_key(LOADS_LOGIN) && !options.has("export-file") {
        let named = export::listed(options.get("export"), caller)?;
        job.retain(|name, _| !LOGIN_VARIABLES.contains(&name.as_str()) || named.contains_key(name));
    }
    Ok(())
}

/// The nodes, tasks and amounts that the options name.
///
/// # Errors
/// A value is invalid.
pub fn layout(options: &Options) -> Result<SlurmRequest, String> {
    Ok(read(options)?.slurm)
}

/// The job without its command. Its name and output files are set only if an option names them.
///
/// # Errors
/// A value is invalid, or options conflict.
pub fn job(options: &Options, environment: &Environment) -> Result<JobSpec, String> {
    for group in EXCLUSIVE {
        if group.iter().filter(|name| options.has(name)).count() > 1 {
            return Err(format!("--{} are mutually exclusive", group.join(", --")));
        }
    }
    let mut request = read(options)?;
    if let Some(path) = environment.get(HOST_FILE).filter(|it| !it.is_empty())
        && request.slurm.required_nodes.is_empty()
    {
        let nodes = values::node_file(path).map_err(|why| format!("{HOST_FILE}: {why}"));
        request.slurm.required_nodes = nodes?;
    }
    let mut spec = build(request, options, environment)?;
    for limit in [&mut spec.time_limit_ms, &mut spec.time_min_ms] {
        *limit = limit.next_multiple_of(60_000);
    }
    if let Some(conditions) = &mut spec.conditions {
        conditions.keep_unmet |= !options.has("kill-on-invalid-dep");
    }
    Ok(spec)
}

/// The job's variables, except those that the framework sets at launch.
fn variables(options: &Options, caller_environment: &Environment) -> Result<Environment, String> {
    let (export, file) = (options.get("export"), options.get("export-file"));
    let is = |word: &str| export.is_some_and(|it| it.eq_ignore_ascii_case(word));
    let mut all = export::select(export.or(file.map(|_| "NONE")), caller_environment)?;
    for name in LOGIN_VARIABLES.iter().filter(|_| !is("NIL")) {
        if let Some((name, value)) = caller_environment.get_key_value(*name) {
            all.entry(name.clone()).or_insert_with(|| value.clone());
        }
    }
    all.extend(file.map(export::from_file).transpose()?.unwrap_or_default());
    // They describe the submitter's own job.
    all.retain(|name, _| !(name.starts_with("SLURM_") && name.contains("_HET_GROUP_")));
    for name in ECHOED {
        let variable = inputs::variable("SLURM_", name);
        all.remove(&variable);
        all.extend(options.get(name).map(|value| (variable, value.to_owned())));
    }
    let host = rustix::system::uname()
        .nodename()
        .to_string_lossy()
        .into_owned();
    let directory = std::env::current_dir().unwrap_or_default();
    let uid = uzers::get_current_uid().to_string();
    let gid = uzers::get_current_gid().to_string();
    let is_batch = options.command == Command::Sbatch;
    let export = export.filter(|_| is_batch && !is("ALL"));
    let loads_login = export.is_some() && !is("NIL") || is_batch && options.has("get-user-env");
    let hint = options
        .get("hint")
        .filter(|_| !options.has("ntasks-per-core") && !options.has("threads-per-core"));
    for (name, value) in [
        ("ENVIRONMENT", is_batch.then_some("BATCH")),
        ("SLURM_CLUSTER_NAME", Some("mete")),
        ("SLURM_EXPORT_ENV", export),
        (LOADS_LOGIN, loads_login.then_some("1")),
        ("SLURM_HINT", hint),
        ("SLURM_JOB_DEPENDENCY", options.get("dependency")),
        ("SLURM_JOB_GID", Some(&gid)),
        ("SLURM_JOB_UID", Some(&uid)),
        (
            "SLURM_OPEN_MODE",
            options.get("open-mode").and_then(|it| it.get(..1)),
        ),
        ("SLURM_SUBMIT_DIR", directory.to_str()),
        ("SLURM_SUBMIT_HOST", Some(&host)),
        (
            "SLURM_THREADS_PER_CORE",
            hint.filter(|it| *it == "nomultithread").map(|_| "1"),
        ),
    ] {
        all.extend(value.map(|value| (name.to_owned(), value.to_owned())));
    }
    Ok(all)
}

fn read(options: &Options) -> Result<Request, String> {
    let mut request = Request::default();
    let sockets = options.get("sockets-per-node");
    request.sockets = sockets.and_then(|it| values::count(it).ok());
    for Given {
        name,
        value,
        source,
        rule,
    } in &options.given
    {
        if let Rule::Job(parse) = rule {
            parse(&mut request, value).map_err(|why| {
                format!("{source}Invalid --{name} specification '{value}': {why}")
            })?;
        }
    }
    Ok(request)
}

/// The part of a request that mete's own flags express.
pub(crate) fn flags(request: &mut Request) -> Result<JobFlags, String> {
    request.classify_features();
    let mut flags = JobFlags::default();
    request
        .options
        .iter()
        .try_for_each(|it| it.set(&mut flags))?;
    let models = flags.needs.gpu_model.take();
    flags
        .places
        .constraint
        .extend(models.map(|it| it.to_string()));
    Ok(flags)
}

fn build(
    mut request: Request,
    options: &Options,
    caller_environment: &Environment,
) -> Result<JobSpec, String> {
    let has_gpus = request.has_gpus();
    let may_imply_gpus = request.slurm.exclusive || request.slurm.tasks_per_gpu > 0;
    if request.slurm.memory_per_gpu_bytes > 0 && !has_gpus && !may_imply_gpus {
        return Err("--mem-per-gpu needs GPUs; add --gpus or --gres".to_owned());
    }
    let flags = flags(&mut request)?;
    let directory = std::path::absolute(flags.needs.chdir.as_deref().unwrap_or(".".as_ref()))
        .map_err(|error| format!("cannot find the working directory: {error}"))?;
    let directory = directory
        .to_str()
        .ok_or("the working directory is not UTF-8")?;
    let mut slurm = request.slurm;
    let mut spec = JobSpec {
        shape: slurm.extra.take(),
        environment: variables(options, caller_environment)?,
        working_directory: directory.to_owned(),
        user: user(),
        slurm_names: true,
        ..JobSpec::default()
    };
    apply(&flags, &mut spec);

    if let Some(warning) = &mut spec.warning {
        warning.steps = request.signals_steps;
    }
    if has_gpus || slurm.exclusive {
        // The submitter's choice of devices would hide those that the job is granted.
        spec.environment
            .retain(|name, _| !name.ends_with("_VISIBLE_DEVICES"));
    }
    if slurm.tasks > 0 {
        slurm.min_nodes = slurm.min_nodes.min(slurm.tasks);
        slurm.max_nodes = slurm.max_nodes.min(slurm.tasks);
    }
    if options.has("use-min-nodes") {
        slurm.max_nodes = 0;
    }
    let recorded = options
        .given
        .iter()
        .filter(|it| RECORDED.contains(&it.name));
    slurm.recorded = recorded
        .map(|it| (it.name.to_owned(), it.value.clone()))
        .collect();
    if let Some(time) = options.get("time").filter(|_| spec.time_limit_ms == 0) {
        // The job asks for no limit, so it does not get the site's default.
        slurm.recorded.insert("time".to_owned(), time.to_owned());
    }
    slurm.extra = spec.shape.take();
    spec.slurm = Some(slurm);
    Ok(spec)
}
