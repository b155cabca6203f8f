//! Combines the components of a heterogeneous job.

use mete_jobs::submit::export::Environment;
use mete_proto::batch::v1::{JobComponent, JobSpec};

use super::{ECHOED, HOST_FILE, job};
use crate::inputs;
use crate::options::Options;

/// The job that has these components. With only one, it is that of [`job`].
///
/// The first component supplies what concerns the command, such as its directory and output.
///
/// # Errors
/// As [`job`], or the components cannot be combined.
pub fn heterogeneous(components: &[Options], environment: &Environment) -> Result<JobSpec, String> {
    let (first, others) = components.split_first().ok_or("the job has no options")?;
    let mut first = first.clone();
    // Options before the script's name look like those of the last component.
    if let Some(last) = others.last() {
        let names = ["output", "error"]
            .into_iter()
            .filter(|it| last.on_command_line(it));
        first.inherit(&last.only(&Vec::from_iter(names)));
    }
    let mut spec = job(&first, environment)?;
    if others.is_empty() {
        return Ok(spec);
    }
    let (mut previous, mut environment) = (first, environment.clone());
    environment.remove(HOST_FILE);
    let leader = spec.clone();
    add(&mut spec, leader);
    for options in others {
        let mut options = options.clone();
        options.inherit(&previous);
        add(&mut spec, job(&options, &environment)?);
        previous = options;
    }
    for name in ECHOED {
        spec.environment.remove(&inputs::variable("SLURM_", name));
    }
    Ok(spec)
}

/// The lower of two limits, of which 0 is none.
fn lower(a: u64, b: u64) -> u64 {
    [a, b].into_iter().filter(|it| *it > 0).min().unwrap_or(0)
}

/// Adds a component. All start and end together, so its conditions and limits bind the whole job.
fn add(spec: &mut JobSpec, mut part: JobSpec) {
    let offset = spec.components.len();
    for name in ECHOED.map(|it| inputs::variable("SLURM_", it)) {
        if let Some(value) = part.environment.remove(&name) {
            let name = format!("{name}_HET_GROUP_{offset}");
            spec.environment.insert(name, value);
        }
    }
    spec.time_limit_ms = lower(spec.time_limit_ms, part.time_limit_ms);
    spec.priority = spec.priority.min(part.priority);
    // The bound applies to all components together.
    spec.max_switches = spec.max_switches.max(part.max_switches);
    spec.switch_wait_ms = spec.switch_wait_ms.max(part.switch_wait_ms);
    spec.mail = spec.mail.take().or(part.mail);
    spec.warning = spec.warning.or(part.warning);
    spec.ends = spec.ends.take().or(part.ends);
    if spec.array.is_empty() {
        // The framework refuses it.
        spec.array = part.array;
    }
    if let Some(own) = part.conditions {
        let all = spec.conditions.get_or_insert_default();
        all.held |= own.held;
        all.keep_unmet |= own.keep_unmet;
        all.begin_ms = all.begin_ms.max(own.begin_ms);
        all.deadline_ms = lower(all.deadline_ms, own.deadline_ms);
        if all.dependency.is_empty() {
            all.dependency = own.dependency;
        } else if !own.dependency.is_empty() && all.dependency != own.dependency {
            all.dependency = format!("{},{}", all.dependency, own.dependency);
        }
    }
    let name = Some(part.full_name).filter(|it| !it.is_empty());
    spec.components.push(JobComponent {
        request: part.slurm,
        constraints: part.constraints,
        shape: None,
        name: name.unwrap_or(part.name),
    });
}
