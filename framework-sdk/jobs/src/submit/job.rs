//! Builds a `JobSpec` from a job file, flags, defaults and the submitter's environment.

use std::path::{Path, PathBuf};

use mete_common::text_file;
use mete_proto::batch::v1::JobSpec;
use mete_proto::convert::{read_disk_io, write_band, write_disk_io, write_ports};
use mete_proto::types::v1::{Amount, DeviceWant, Layout, Pages, Shape};
use mete_sdk::model::ports::{ANY_KIND, FIXED_KIND, PortSet};
use mete_sdk::model::quota::{CountedName, Kind};
use mete_sdk::model::{Bytes, Code, MilliCpu};

use super::flags::JobFlags;
use super::values::{DeviceCount, once};
use super::{
    Outcome, SubmitError, Submitter, absolute, gpus, image, job_file, rules, script, source,
};
use crate::submit::export;

const DEFAULT_CPUS: MilliCpu = MilliCpu(500);

/// Maximum length of the name in a job's id.
const MAX_NAME_BYTES: usize = 64;

/// Environment variables that a job inherits from its submitter.
const INHERITED: [&str; 7] = [
    "PATH",
    "HOME",
    "USER",
    "LANG",
    "SHELL",
    "TMPDIR",
    export::THREADS,
];

/// Reads the file, applies the flags over it and fills in defaults.
///
/// # Errors
/// `USAGE` when there is no command, or the file has a mistake; `FILE` when it cannot be read.
pub fn spec(
    flags: &JobFlags,
    file: Option<&PathBuf>,
    command: Vec<String>,
    submitter: Submitter,
) -> Outcome<JobSpec> {
    if let Some(path) = file.filter(|it| source::is_source(it)) {
        let command = [vec![path.display().to_string()], command].concat();
        return build(flags, None, command, submitter);
    }
    let path = file.or(flags.file.as_ref()).map(PathBuf::as_path);
    build(flags, path, command, submitter)
}

fn read(path: &Path, flags: &JobFlags, submitter: Submitter) -> Outcome<JobSpec> {
    let bytes = script::load(path, "job file")?;
    if script::is_script(&bytes) {
        // A Slurm script has Slurm's default, which only a flag overrides.
        let export_all = flags.needs.export_all;
        return script::read(
            path,
            &bytes,
            Submitter {
                export_all,
                ..submitter
            },
        );
    }
    let text = text_file::decode(path, &bytes)?;
    if script::is_script(&text) {
        let message = format!(
            "{} is UTF-16, which no interpreter reads; save it as UTF-8",
            path.display()
        );
        return Err(SubmitError::new(Code::Usage, message));
    }
    job_file::parse(path, &text, flags)
}

fn build(
    flags: &JobFlags,
    file: Option<&Path>,
    command: Vec<String>,
    submitter: Submitter,
) -> Outcome<JobSpec> {
    let spec = file.map(|path| read(path, flags, submitter)).transpose()?;
    let mut spec = spec.unwrap_or_default();
    if !command.is_empty() && spec.script.is_empty() {
        spec.command = command;
    } else {
        // For a script, the words after `--` are its arguments.
        spec.command.extend(command);
    }
    let has_image = spec.containers.is_some() || flags.image.is_some();
    if spec.command.is_empty() && !has_image {
        return Err(SubmitError::new(Code::Usage, "the job has no command")
            .next("mete run echo hello", "put the command after the flags")
            .next("mete submit job.toml", "or put it in a job file"));
    }
    apply(flags, &mut spec);
    spec.export_all = spec
        .export_all
        .or(submitter.export_all.filter(|_| !has_image));
    if spec.export_all() {
        export_all(&mut spec);
    }
    crate::submit::overrides::apply_overrides(&mut spec)?;
    spec.containers.iter().try_for_each(image::check_shm_size)?;
    image::require_image(flags, &spec)?;
    fill_defaults(&mut spec);
    let is_here = spec.script.is_empty() && !has_image && spec.working_directory.is_empty();
    if let Some(first) = spec.command.first_mut().filter(|_| is_here)
        && let Some(interpreter) = source::needed_interpreter(first)
    {
        if flags.needs.chdir.is_some() {
            *first = absolute(Path::new(first))?.display().to_string();
        }
        spec.command.insert(0, interpreter.to_owned());
    }
    add_submitter_context(flags, &mut spec)?;
    Ok(spec)
}

/// Applies flags to `spec`, overriding what it already contains.
pub fn apply(flags: &JobFlags, spec: &mut JobSpec) {
    image::apply(flags, spec);
    let set = |to: &mut String, from: &Option<String>| {
        if let Some(from) = from {
            to.clone_from(from);
        }
    };
    if let Some(name) = &flags.name {
        (spec.name, spec.full_name) = (name.clone(), String::new());
        keep_name_whole(spec);
    }
    set(&mut spec.role, &flags.needs.role);
    set(&mut spec.partition, &flags.needs.partition);
    set(&mut spec.qos, &flags.needs.qos);
    set(&mut spec.reservation, &flags.needs.reservation);
    set(&mut spec.array, &flags.array);
    if let Some(gang) = flags.gang {
        spec.array = format!("0-{}", gang.saturating_sub(1));
        spec.gang = true;
        spec.gang_min = flags.gang_min.unwrap_or(0);
    }
    spec.export_all = flags.needs.export_all.or(spec.export_all);
    spec.launcher |= flags.launcher;
    spec.no_reclaim |= flags.no_reclaim;
    spec.slurm_names |= flags.slurm_names;
    let shape = spec.shape.get_or_insert_default();
    if let Some(MilliCpu(milli)) = flags.needs.cpus {
        (shape.cpu_milli, shape.cores) = (milli, 0);
    }
    if let Some(cores) = flags.needs.cores {
        (shape.cpu_milli, shape.cores) = (0, cores);
    }
    apply_layout(flags, shape);
    if let Some(memory) = flags.needs.memory {
        shape.memory_bytes = memory.0;
    }
    if let Some(disk) = flags.needs.disk {
        shape.disk_bytes = disk.0;
    }
    if let Some(gpus) = &flags.needs.gpus {
        shape
            .devices
            .retain(|want| want.class != "gpu" && !want.class.starts_with("gpu/"));
        shape.devices.push(want(gpus));
    }
    for device in &flags.needs.devices {
        shape.devices.retain(|want| want.class != device.class);
        shape.devices.push(want(device));
    }
    for licence in &flags.needs.licences {
        let licence = want_licence(licence);
        shape.counted.retain(|want| want.kind != licence.kind);
        shape.counted.push(licence);
    }
    if let Some(count) = flags.needs.ports {
        shape.counted.retain(|want| want.kind != ANY_KIND);
        shape
            .counted
            .extend(write_ports(count, &PortSet::default()));
    }
    if let Some(fixed) = &flags.needs.fixed_ports {
        shape
            .counted
            .retain(|want| !want.kind.starts_with(FIXED_KIND));
        shape.counted.extend(write_ports(0, fixed));
    }
    spec.cpu_limit_milli = flags
        .cpu_limit
        .map_or(spec.cpu_limit_milli, |limit| limit.0);
    spec.pids_limit = flags.pids_limit.unwrap_or(spec.pids_limit);
    let earlier = read_disk_io(spec.io.as_ref());
    let mut io = flags.io_limit.unwrap_or(earlier);
    io.weight = flags.io_weight.unwrap_or(earlier.weight);
    spec.io = write_disk_io(&io);
    spec.reuse = flags.reuse.unwrap_or(spec.reuse);
    spec.stdin |= flags.stdin;
    spec.terminal |= flags.tty;
    spec.throttle = flags.throttle.unwrap_or(spec.throttle);
    spec.retries = flags.retries.unwrap_or(spec.retries);
    spec.time_limit_ms = flags.time.map_or(spec.time_limit_ms, |time| time.0);
    spec.time_min_ms = flags.time_min.map_or(spec.time_min_ms, |time| time.0);
    spec.kill_grace_ms = flags.kill_grace.map_or(spec.kill_grace_ms, |time| time.0);
    spec.priority = flags.needs.priority.unwrap_or(spec.priority);
    if let Some(band) = flags.needs.band {
        spec.set_band(write_band(band));
    }
    gpus::apply(&flags.needs, spec);
    let rules = (&flags.when, &flags.ends, &flags.files, &flags.places);
    rules::apply(rules, spec);
    flags.mail.apply(spec);
}

/// Adds the submitter's variables that `spec` does not set, except those that select devices or
/// describe the submitter's own job.
fn export_all(spec: &mut JobSpec) {
    let all = export::environment();
    let is_in_job = all.contains_key("SLURM_JOB_ID");
    for (name, value) in export::listed(None, &all).unwrap_or_default() {
        if !(name.ends_with("_VISIBLE_DEVICES") || (is_in_job && name.starts_with("SLURM"))) {
            spec.environment.entry(name).or_insert(value);
        }
    }
}

/// Fills in the default CPU request and job name.
fn fill_defaults(spec: &mut JobSpec) {
    if let Some(shape) = &mut spec.shape
        && shape.cpu_milli == 0
        && shape.cores == 0
    {
        shape.cpu_milli = DEFAULT_CPUS.0;
        spec.default_cpus = true;
    }
    if spec.name.is_empty() {
        let mut images = spec.containers.iter().flat_map(|group| &group.containers);
        let task = images.next().map(|task| task.image.as_str());
        let program = spec.command.first().map(String::as_str);
        // The image name without registry, tag and digest.
        let last = task.and_then(|image| image.rsplit('/').next()?.split([':', '@']).next());
        let source = last.or(program).unwrap_or_default().to_owned();
        name_after(spec, &source);
    }
}

/// Applies the topology and huge-page flags.
fn apply_layout(flags: &JobFlags, shape: &mut Shape) {
    let mut layout = shape.layout.take().unwrap_or_default();
    layout.whole_cores |= flags.needs.whole_cores;
    if let Some(align) = flags.needs.align {
        layout.align = align.to_string();
    }
    if let Some(level) = flags.needs.spread_cores {
        layout.spread = level.to_string();
    }
    shape.layout = (layout != Layout::default()).then_some(layout);
    for (size, count) in &flags.needs.pages {
        shape.pages.retain(|pages| pages.size_bytes != size.0);
        shape.pages.push(want_pages(&(*size, *count)));
    }
}

/// Converts a huge-page request to its protobuf form.
#[must_use]
pub fn want_pages((size, count): &(Bytes, u64)) -> Pages {
    Pages {
        size_bytes: size.0,
        count: *count,
    }
}

/// Converts a device request to its protobuf form.
#[must_use]
pub fn want(device: &DeviceCount) -> DeviceWant {
    let (count, milli) = device.count_and_milli();
    DeviceWant {
        class: device.class.clone(),
        count,
        milli,
    }
}

/// Converts a licence request to its protobuf form.
#[must_use]
pub fn want_licence((name, count): &(CountedName, u64)) -> Amount {
    Amount {
        kind: Kind::Counted(name.clone()).to_string(),
        amount: Some(*count),
    }
}

/// Adds the submitter's directory, user name and inherited variables. Explicit settings win.
fn add_submitter_context(flags: &JobFlags, spec: &mut JobSpec) -> Outcome {
    let directory = match &flags.needs.chdir {
        Some(directory) => Some(absolute(directory)?),
        // A container has its own directories and variables.
        None if spec.working_directory.is_empty() && spec.containers.is_none() => {
            std::env::current_dir().ok()
        }
        None if spec.containers.is_none() && !spec.working_directory.starts_with('/') => {
            Some(absolute(spec.working_directory.as_ref())?)
        }
        None => None,
    };
    if let Some(directory) = directory {
        let text = directory.into_os_string().into_string().map_err(|path| {
            let message = format!("the working directory {} is not UTF-8", path.display());
            SubmitError::new(Code::Usage, message).next("--chdir /", "choose another directory")
        })?;
        let group = spec.containers.as_mut();
        if let Some(task) = group.and_then(|group| group.containers.first_mut()) {
            task.working_directory.clone_from(&text);
        }
        spec.working_directory = text;
    }
    let mut environment = export::listed(None, &export::environment()).unwrap_or_default();
    environment.retain(|name, _| spec.containers.is_none() && INHERITED.contains(&name.as_str()));
    environment.append(&mut spec.environment);
    let explicit = once(flags.needs.environment.iter().cloned());
    environment.extend(
        explicit.map_err(|fault| SubmitError::new(Code::Usage, format!("--env: {fault}")))?,
    );
    spec.environment = environment;
    spec.user = user();
    Ok(())
}

/// The caller's user name: from the environment, else from the name service, else the uid.
#[must_use]
pub fn user() -> String {
    let named = ["USER", "LOGNAME"]
        .into_iter()
        .find_map(|name| std::env::var(name).ok());
    named
        .filter(|name| !name.is_empty())
        .unwrap_or_else(|| match uzers::get_current_username() {
            Some(name) => name.to_string_lossy().into_owned(),
            None => uzers::get_current_uid().to_string(),
        })
}

/// Names a job after a program or a file. A name that does not fit the id goes to `full_name`.
pub fn name_after(spec: &mut JobSpec, path: &str) {
    let base = path.rsplit('/').next().unwrap_or_default();
    spec.name = name_of(base);
    if base != spec.name && !base.contains(char::is_control) {
        base.clone_into(&mut spec.full_name);
    }
}

/// Lets a job have any name, as Slurm does: the id gets what fits, and the name is kept whole.
pub fn keep_name_whole(spec: &mut JobSpec) {
    let fitted = name_of(&spec.name);
    if spec.name.len() > MAX_NAME_BYTES || fitted != spec.name.trim_end_matches(['-', '.']) {
        spec.full_name = std::mem::replace(&mut spec.name, fitted);
    }
}

/// Derives a valid job name from a program's path.
#[must_use]
pub fn name_of(program: &str) -> String {
    let base = program.rsplit('/').next().unwrap_or_default();
    let fit = |c: char| {
        if c.is_ascii_alphanumeric() || matches!(c, '_' | '.') {
            c
        } else {
            '-'
        }
    };
    let name: String = base.chars().map(fit).take(MAX_NAME_BYTES).collect();
    let name = name.trim_matches(['-', '.']);
    if name.is_empty() {
        "job".to_owned()
    } else {
        name.to_owned()
    }
}
