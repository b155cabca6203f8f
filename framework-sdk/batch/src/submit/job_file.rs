//! Parses TOML job files into a `JobSpec`. Unknown and unsupported keys are rejected with their
//! name and line number.
//!
//! The doc comments on the keys are the text of `docs/reference/job-files.md`.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::num::{NonZeroU16, NonZeroU32};
use std::path::Path;

use mete_proto::batch::v1::JobSpec;
use mete_proto::convert::{write_band, write_ports};
use mete_proto::types::v1::{Layout, Shape};
use mete_sdk::model::{Align, Bytes, Code, Level, MilliCpu, Span};
use schemars::generate::SchemaSettings;
use schemars::{JsonSchema, Schema, SchemaGenerator};
use serde::Deserialize;

use super::flags::Needs;
use super::image::{ContainerSettings, ExtraContainer, MountText, Network, Pull, ShmSize};
use super::rules::{self, Ends, Files, Places, When};
use super::values::{self, DeviceCount};
use super::{Outcome, SubmitError, Submitter, gpus, job, script, text_file};

/// The only supported schema version.
const SCHEMA: &str = "mete.job/v1";

#[derive(Debug, Default, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, default)]
struct File {
    /// Version of the format; only `mete.job/v1` exists
    schema: Option<Spanned<String>>,
    /// Name of the job; by default the name of the command
    name: Option<String>,
    /// Role to charge the resources to
    role: Option<String>,
    /// What the job runs
    run: Run,
    /// How many elements the job has, and the resources of each
    task: Task,
    /// Limits of each element
    limits: Limits,
    #[schemars(skip)]
    logs: Logs,
    /// When the job starts
    when: When,
    /// How the job ends, and when it is retried
    ends: Ends,
    /// Output files
    files: Files,
    /// Where the job may run
    places: Places,
}

#[derive(Debug, Default, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, default)]
struct Run {
    /// The command and its arguments; with a script or an image, the arguments for the script or
    /// entry point
    command: Vec<String>,
    /// A script to run; its path is relative to the job file
    script: Option<Spanned<String>>,
    /// Environment variables
    env: BTreeMap<String, String>,
    /// Pass on the submitter's whole environment; `env` overrides it
    export_all: bool,
    /// Working directory, relative to the submitter's. In a container it must be absolute, and is
    /// the image's by default
    chdir: Option<String>,
    /// Run in a container of this image
    image: String,
    /// When to pull the image; by default only if the node does not have it
    pull: Pull,
    /// Replaces the image's entry point
    entrypoint: Vec<String>,
    /// Directories of the node to mount in the container, such as `/data` or `/srv/out:/out:ro`
    #[schemars(with = "Vec<String>")]
    mounts: Vec<MountText>,
    /// Size of the containers' shared `/dev/shm`, whose contents count as memory; by default `64MiB`
    #[schemars(with = "String")]
    shm_size: Option<ShmSize>,
    /// Whether the containers use the node's network (the default) or get their own address
    network: Network,
    /// Init containers, which run in order before the main container and must exit with 0
    init: Vec<ExtraContainer>,
    /// Sidecars, which end with the main container
    beside: Vec<ExtraContainer>,
}

#[derive(Debug, Default, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, default)]
struct Task {
    /// Number of elements; 4 is the same as `array = "0-3"`
    count: Option<Spanned<u32>>,
    /// Start the elements together or not at all
    gang: Option<Spanned<bool>>,
    /// Run the command only on rank 0 of the gang and let it start the other ranks, as mpirun does
    launcher: Option<Spanned<bool>>,
    /// Minimum number of elements to start the gang; by default all
    min: Option<Spanned<u32>>,
    /// Indices of the elements: `0-99`, `0-99:2` or `1,3,7`
    array: Option<Spanned<String>>,
    /// Maximum number of elements that run at a time
    throttle: Option<Spanned<u32>>,
    /// Run the elements one after another in at most this many long-lived executors
    reuse: Option<NonZeroU32>,
    /// CPUs, such as 2, 0.5 or `500m`; by default 0.5
    cpus: Option<Spanned<Amount>>,
    /// Make the CPUs exclusive, as `--cores` does; `cpus` must be a whole number
    pinned: Option<Spanned<bool>>,
    /// Allocate exclusive CPUs as whole physical cores
    whole_cores: bool,
    /// Keep cores, memory, huge pages and devices within one `core`, `cache`, `numa` or `socket`; a
    /// trailing `?` makes this a preference
    align: Option<Spanned<String>>,
    /// Spread exclusive CPUs evenly over this level: `core`, `cache`, `numa` or `socket`
    spread_cores: Option<Spanned<String>>,
    /// Huge pages by size, such as `{ 2MiB = 512 }`
    pages: BTreeMap<String, Spanned<u64>>,
    /// Memory, such as `2GiB` or `2G`
    memory: Option<Spanned<Amount>>,
    /// Disk space
    disk: Option<Spanned<Amount>>,
    /// Number of network ports, which the master picks
    ports: Option<u16>,
    /// Specific network ports, such as `[8080]`
    fixed_ports: Vec<NonZeroU16>,
    /// GPUs, such as 1, 0.5 or `{ count = 2, model = "a100" }`. In the table,
    /// `model = ["v100", "t4"]` accepts any of several, `memory = "40GB"` is the minimum of each
    /// GPU, and `same_numa = true` means `align = "numa"`
    gpus: Option<Spanned<Gpus>>,
    /// Devices by class, such as `{ fpga = 1 }`
    devices: BTreeMap<String, Spanned<Amount>>,
    /// Licences from the cluster's pool, such as `{ matlab = 1 }`
    licences: BTreeMap<String, Spanned<Amount>>,
    /// Priority within the role; higher starts first
    priority: Option<i32>,
    /// Priority across roles: `spill`, `batch` (the default), `production` or `system`
    band: Option<Spanned<String>>,
}

#[derive(Debug, Default, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, default)]
struct Limits {
    /// Time limit, such as `1h30m` or `01:30:00`
    time: Option<Spanned<String>>,
    /// Accept a time limit as short as this if the job can then start earlier
    time_min: Option<Spanned<String>>,
    /// Number of retries after the command fails
    retries: Option<u32>,
    /// Hard limit on shared CPU, as `--cpu-limit`
    cpus: Option<Spanned<Amount>>,
    /// Maximum number of processes and threads
    pids: Option<NonZeroU32>,
    #[schemars(skip)]
    stop_time: Option<Spanned<String>>,
    #[schemars(skip)]
    no_reclaim: Option<Spanned<bool>>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(deny_unknown_fields, default)]
struct Logs {
    keep: Option<Spanned<String>>,
}

/// A value and its position in the file. It wraps toml's type to give it a JSON Schema.
#[derive(Debug, Deserialize)]
#[serde(transparent)]
struct Spanned<T>(toml::Spanned<T>);

impl<T> Spanned<T> {
    fn get_ref(&self) -> &T {
        self.0.get_ref()
    }

    fn span(&self) -> std::ops::Range<usize> {
        self.0.span()
    }
}

impl<T: JsonSchema> JsonSchema for Spanned<T> {
    fn schema_name() -> Cow<'static, str> {
        T::schema_name()
    }

    fn json_schema(generator: &mut SchemaGenerator) -> Schema {
        T::json_schema(generator)
    }
}

/// A whole number, a decimal one, or a text with a unit.
#[derive(Debug, Deserialize, JsonSchema)]
#[serde(untagged)]
enum Amount {
    Whole(u64),
    Decimal(f64),
    Text(String),
}

impl Amount {
    /// The value as text, for the parsers that also read flags.
    fn text(&self) -> String {
        match self {
            Self::Whole(number) => number.to_string(),
            Self::Decimal(number) => number.to_string(),
            Self::Text(text) => text.clone(),
        }
    }
}

#[derive(Debug, Deserialize, JsonSchema)]
#[serde(
    untagged,
    expecting = "expected a number, or a table with `count` and optionally `model`, `memory` and `same_numa`"
)]
enum Gpus {
    Amount(Amount),
    Table(GpuTable),
}

#[derive(Debug, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
struct GpuTable {
    count: Amount,
    model: Option<Models>,
    memory: Option<Amount>,
    same_numa: Option<bool>,
}

#[derive(Debug, Deserialize, JsonSchema)]
#[serde(untagged)]
enum Models {
    One(String),
    AnyOf(Vec<String>),
}

/// The JSON Schema of a job file's supported keys, without references.
#[must_use]
pub fn schema() -> Schema {
    let settings = SchemaSettings::default().with(|settings| settings.inline_subschemas = true);
    settings.into_generator().into_root_schema_for::<File>()
}

/// Parses the text of a job file or a script.
///
/// # Errors
/// `FILE` if its script cannot be read; `USAGE` with the line of a mistake; `UNSUPPORTED` for a key that
/// this release does not implement.
pub(super) fn parse(
    path: &Path,
    text: &str,
    lenient: bool,
    submitter: Submitter,
) -> Outcome<JobSpec> {
    if script::is_script(text) {
        return script::read(path, text, lenient, submitter);
    }
    let file: File = toml::from_str(text).map_err(|error| SubmitError::toml(path, text, &error))?;
    Reader { path, text }.job(file)
}

struct Reader<'a> {
    path: &'a Path,
    text: &'a str,
}

impl Reader<'_> {
    fn job(&self, file: File) -> Outcome<JobSpec> {
        if let Some(schema) = file.schema.filter(|schema| schema.get_ref() != SCHEMA) {
            let fault = format!(
                "unknown schema '{}'; expected \"{SCHEMA}\"",
                schema.get_ref()
            );
            return Err(self.wrong(&schema, fault));
        }
        self.refuse(&file.limits.stop_time, "limits.stop_time")?;
        self.refuse(&file.limits.no_reclaim, "limits.no_reclaim")?;
        self.refuse(&file.logs.keep, "logs.keep")?;
        // Zero is rejected, as for `--time`, because it would mean no limit.
        let span = |time: &Option<Spanned<String>>, name: &str| match time {
            Some(time) => values::some_time(time.get_ref())
                .map_err(|fault| self.wrong(time, format!("limits.{name}: {fault}"))),
            None => Ok(Span::ZERO),
        };
        let (text, name) = self.script(&file.run)?;
        let images = ContainerSettings {
            image: file.run.image,
            pull: file.run.pull,
            entrypoint: file.run.entrypoint,
            mounts: file.run.mounts,
            shm_size: file.run.shm_size,
            network: file.run.network,
            init: file.run.init,
            beside: file.run.beside,
        };
        let launcher = file.task.launcher.as_ref();
        let mut spec = JobSpec {
            containers: images.group(),
            name: file.name.unwrap_or_default(),
            role: file.role.unwrap_or_default(),
            command: name.into_iter().chain(file.run.command).collect(),
            script: text,
            launcher: launcher.is_some_and(|launcher| *launcher.get_ref()),
            environment: file.run.env,
            working_directory: file.run.chdir.unwrap_or_default(),
            array: self.array(&file.task)?,
            throttle: self.throttle(&file.task)?,
            gang: file.task.gang.as_ref().is_some_and(|gang| *gang.get_ref()),
            gang_min: self.least(&file.task)?,
            priority: file.task.priority.unwrap_or(0),
            shape: Some(self.shape(&file.task)?),
            retries: file.limits.retries.unwrap_or(0),
            time_limit_ms: span(&file.limits.time, "time")?.0,
            time_min_ms: span(&file.limits.time_min, "time_min")?.0,
            reuse: file.task.reuse.map_or(0, u32::from),
            cpu_limit_milli: self.cpu_limit(&file.limits)?,
            pids_limit: file.limits.pids.map_or(0, u32::from),
            ..JobSpec::default()
        };
        if file.run.export_all {
            job::export_all(&mut spec);
        }
        if let Some(text) = &file.task.band {
            let band = values::band(text.get_ref())
                .map_err(|fault| self.wrong(text, format!("task.band: {fault}")))?;
            spec.set_band(write_band(band));
        }
        gpus::apply(&self.gpu_constraints(&file.task)?, &mut spec);
        let rules = (&file.when, &file.ends, &file.files, &file.places);
        rules::apply(rules, &mut spec);
        Ok(spec)
    }

    /// The text and file name of `run.script`, whose path is relative to the job file.
    fn script(&self, run: &Run) -> Outcome<(String, Option<String>)> {
        let Some(named) = &run.script else {
            return Ok((String::new(), None));
        };
        let folder = self.path.parent().unwrap_or(Path::new("."));
        let text = text_file::read(&folder.join(named.get_ref()), "script")?;
        if text.is_empty() {
            return Err(self.wrong(named, "the file named by run.script is empty".to_owned()));
        }
        let name = named.get_ref().rsplit('/').next().unwrap_or_default();
        Ok((text, Some(name.to_owned())))
    }

    fn cpu_limit(&self, limits: &Limits) -> Outcome<u64> {
        let Some(cpus) = &limits.cpus else {
            return Ok(0);
        };
        let read = values::some_cpus(&cpus.get_ref().text());
        read.map(|limit| limit.0)
            .map_err(|fault| self.wrong(cpus, format!("limits.cpus: {fault}")))
    }

    /// Reads `task.min`. Zero is rejected, as for `--gang-min`, because it would mean all.
    fn least(&self, task: &Task) -> Outcome<u32> {
        let Some(min) = &task.min else { return Ok(0) };
        let is_gang = task.gang.as_ref().is_some_and(|gang| *gang.get_ref());
        match *min.get_ref() {
            0 => Err(self.wrong(
                min,
                "task.min must be at least 1; omit it to require all elements".to_owned(),
            )),
            _ if !is_gang => Err(self.wrong(min, "task.min requires task.gang = true".to_owned())),
            least => Ok(least),
        }
    }

    /// Reads `task.throttle`. Zero is rejected, as for `--throttle`, because it would mean none.
    fn throttle(&self, task: &Task) -> Outcome<u32> {
        match &task.throttle {
            Some(throttle) if *throttle.get_ref() == 0 => {
                let fault = "task.throttle must be at least 1; omit it for no limit".to_owned();
                Err(self.wrong(throttle, fault))
            }
            Some(throttle) => Ok(*throttle.get_ref()),
            None => Ok(0),
        }
    }

    /// `count = 4` is the array `0-3`.
    fn array(&self, task: &Task) -> Outcome<String> {
        match (&task.array, &task.count) {
            (Some(_), Some(count)) => Err(self.wrong(
                count,
                "task.count and task.array cannot be combined; remove one".to_owned(),
            )),
            (Some(array), None) => Ok(array.get_ref().clone()),
            (None, Some(count)) => match *count.get_ref() {
                0 => Err(self.wrong(count, "task.count must be at least 1".to_owned())),
                1 => Ok(String::new()),
                count => Ok(format!("0-{}", count.saturating_sub(1))),
            },
            (None, None) => Ok(String::new()),
        }
    }

    fn shape(&self, task: &Task) -> Outcome<Shape> {
        let mut shape = Shape::default();
        let pinned = task.pinned.as_ref().filter(|pinned| *pinned.get_ref());
        if let Some(cpus) = &task.cpus {
            let MilliCpu(milli) = values::some_cpus(&cpus.get_ref().text())
                .map_err(|fault| self.wrong(cpus, format!("task.cpus: {fault}")))?;
            match pinned {
                Some(pinned) if !milli.is_multiple_of(1000) => {
                    let fault = "task.pinned requires a whole number in task.cpus".to_owned();
                    return Err(self.wrong(pinned, fault));
                }
                Some(_) => shape.cores = u32::try_from(milli / 1000).unwrap_or(u32::MAX),
                None => shape.cpu_milli = milli,
            }
        } else if let Some(pinned) = pinned {
            return Err(self.wrong(pinned, "task.pinned needs task.cpus".to_owned()));
        }
        if let Some(memory) = &task.memory {
            shape.memory_bytes = self.bytes(memory)?.0;
        }
        if let Some(disk) = &task.disk {
            shape.disk_bytes = self.bytes(disk)?.0;
        }
        if let Some(gpus) = &task.gpus {
            shape.devices.push(job::want(&self.gpus(gpus)?));
        }
        for (class, amount) in &task.devices {
            let text = format!("{class}={}", amount.get_ref().text());
            let device = values::device_count(&text).map_err(|fault| self.wrong(amount, fault))?;
            shape.devices.push(job::want(&device));
        }
        for (size, count) in &task.pages {
            let text = format!("{size}={}", count.get_ref());
            let pages = values::pages(&text).map_err(|fault| self.wrong(count, fault))?;
            shape.pages.push(job::want_pages(&pages));
        }
        shape.layout = self.layout(task)?;
        for (name, amount) in &task.licences {
            let text = format!("{name}={}", amount.get_ref().text());
            let licence = values::licence(&text).map_err(|fault| self.wrong(amount, fault))?;
            shape.counted.push(job::want_licence(&licence));
        }
        let fixed = task.fixed_ports.iter().map(|port| port.get()).collect();
        shape
            .counted
            .extend(write_ports(task.ports.unwrap_or(0), &fixed));
        Ok(shape)
    }

    fn layout(&self, task: &Task) -> Outcome<Option<Layout>> {
        let mut layout = Layout {
            whole_cores: task.whole_cores,
            ..Layout::default()
        };
        if let Some(align) = &task.align {
            let read: Result<Align, _> = align.get_ref().parse();
            let read = read.map_err(|bad| self.wrong(align, format!("task.align: {bad}")))?;
            layout.align = read.to_string();
        }
        if let Some(gpus) = &task.gpus
            && matches!(gpus.get_ref(), Gpus::Table(table) if table.same_numa == Some(true))
        {
            if task.align.is_some() {
                let fault = "task.gpus.same_numa and task.align cannot be combined".to_owned();
                return Err(self.wrong(gpus, fault));
            }
            layout.align = Level::Numa.to_string();
        }
        if let Some(spread) = &task.spread_cores {
            let read: Result<Level, _> = spread.get_ref().parse();
            let read =
                read.map_err(|bad| self.wrong(spread, format!("task.spread_cores: {bad}")))?;
            layout.spread = read.to_string();
        }
        Ok((layout != Layout::default()).then_some(layout))
    }

    fn bytes(&self, amount: &Spanned<Amount>) -> Outcome<Bytes> {
        values::bytes(&amount.get_ref().text()).map_err(|fault| self.wrong(amount, fault))
    }

    fn gpus(&self, gpus: &Spanned<Gpus>) -> Outcome<DeviceCount> {
        let text = match gpus.get_ref() {
            Gpus::Amount(amount) => amount.text(),
            Gpus::Table(table) => match &table.model {
                Some(Models::One(model)) => format!("{}:{model}", table.count.text()),
                Some(Models::AnyOf(_)) | None => table.count.text(),
            },
        };
        values::gpus(&text).map_err(|fault| self.wrong(gpus, fault))
    }

    /// The list of models and the memory in `task.gpus`.
    fn gpu_constraints(&self, task: &Task) -> Outcome<Needs> {
        let mut needs = Needs::default();
        if let Some(gpus) = &task.gpus
            && let Gpus::Table(table) = gpus.get_ref()
        {
            let wrong =
                |key: &str, fault: String| self.wrong(gpus, format!("task.gpus.{key}: {fault}"));
            if let Some(Models::AnyOf(models)) = &table.model {
                let models = values::gpu_models(&models.join(","));
                needs.gpu_model = Some(models.map_err(|fault| wrong("model", fault))?);
            }
            let memory = table
                .memory
                .as_ref()
                .map(|it| values::gpu_memory(&it.text()));
            needs.gpu_memory = memory.transpose().map_err(|fault| wrong("memory", fault))?;
        }
        Ok(needs)
    }

    fn line(&self, place: &Spanned<impl Sized>) -> usize {
        text_file::line_of(self.text, place.span().start)
    }

    fn wrong(&self, place: &Spanned<impl Sized>, fault: String) -> SubmitError {
        let line = self.line(place);
        SubmitError::new(
            Code::Usage,
            format!("{}, line {line}: {fault}", self.path.display()),
        )
    }

    fn later(&self, place: &Spanned<impl Sized>, key: &str) -> SubmitError {
        let line = self.line(place);
        let message = format!(
            "{}, line {line}: this release does not support {key}",
            self.path.display()
        );
        SubmitError::new(Code::Unsupported, message)
    }

    fn refuse<T>(&self, key: &Option<Spanned<T>>, name: &str) -> Outcome {
        key.as_ref()
            .map_or(Ok(()), |place| Err(self.later(place, name)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::submit::SUBMITTER;

    fn read(path: &Path) -> Outcome<JobSpec> {
        parse(path, &text_file::read(path, "job file")?, false, SUBMITTER)
    }

    fn read_text(text: &str) -> Outcome<JobSpec> {
        let folder = tempfile::tempdir().expect("a folder");
        let path = folder.path().join("job.toml");
        std::fs::write(&path, text).expect("written");
        read(&path)
    }

    #[test]
    fn unknown_band_names_line() {
        let spec = read_text("[task]\nband = \"spill\"\n").expect("a job");
        assert_eq!(spec.band(), mete_proto::types::v1::Band::Spill);
        let error = read_text("[task]\nband = \"urgent\"\n").expect_err("no such band");
        assert!(error.message.contains("line 2: task.band"), "{error}");
    }

    #[test]
    fn reads_resources_and_limits() {
        let text = r#"
schema = "mete.job/v1"
name   = "train"
role   = "ml/vision"
[run]
command = ["python", "train.py"]
env     = { OMP_NUM_THREADS = "8" }
[task]
count  = 4
cpus   = 8
pinned = true
whole_cores = true
pages  = { 2MiB = 512 }
memory = "32GiB"
gpus   = { count = 2, model = "a100", same_numa = true }
[limits]
time    = "4h"
retries = 2
"#;
        let spec = read_text(text).expect("a job");
        let shape = spec.shape.expect("a shape");
        assert_eq!(
            (shape.cores, shape.cpu_milli, shape.memory_bytes),
            (8, 0, 32 << 30)
        );
        assert_eq!(
            (shape.devices[0].class.as_str(), shape.devices[0].count),
            ("gpu/a100", 2)
        );
        let layout = shape.layout.expect("a layout");
        assert_eq!((layout.whole_cores, layout.align.as_str()), (true, "numa"));
        assert_eq!(
            (shape.pages[0].size_bytes, shape.pages[0].count),
            (2 << 20, 512)
        );
        assert_eq!(spec.array, "0-3");
        assert_eq!((spec.time_limit_ms, spec.retries), (4 * 3_600_000, 2));
    }

    #[test]
    fn reads_containers() {
        let text = r#"
[run]
image   = "example/train:1"
command = ["--epochs", "3"]
mounts  = ["/data:/in:ro"]
network = "own"
[[run.init]]
image   = "example/fetch:1"
[[run.beside]]
name    = "metrics"
image   = "example/metrics:1"
memory  = "64MiB"
restart = "on-failure"
"#;
        let spec = read_text(text).expect("a job");
        assert_eq!(spec.command, ["--epochs", "3"]);
        let group = spec.containers.expect("containers");
        let read = mete_proto::convert::whole(|faults| {
            mete_proto::convert::read_group(group, mete_proto::convert::At::ROOT, faults)
        });
        let group = read.expect("no faults");
        let names: Vec<&str> = group.all().map(|one| one.name.as_str()).collect();
        assert_eq!(names, ["init-1", "main", "metrics"]);
        assert_eq!(group.containers[0].mounts[0].target, "/in");
        assert!(group.containers[0].mounts[0].read_only);
        assert_eq!(group.containers[1].memory, Bytes(64 << 20));
        assert_eq!(group.network, mete_sdk::model::container::GroupNetwork::Own);
    }

    #[test]
    fn unsupported_keys_are_named() {
        for (text, key) in [
            ("[limits]\nno_reclaim = true\n", "limits.no_reclaim"),
            ("[limits]\nstop_time = \"30s\"\n", "limits.stop_time"),
            ("[logs]\nkeep = \"7d\"\n", "logs.keep"),
        ] {
            let error = read_text(text).expect_err(text);
            assert_eq!(error.code, Code::Unsupported);
            assert!(error.message.contains(key), "{error}");
        }
        assert!(read_text("[task]\ngang = false\n").is_ok());
    }

    #[test]
    fn endless_file_is_rejected() {
        let error = read(Path::new("/dev/zero")).expect_err("no job file");
        assert!(error.message.contains("is larger than 256 KiB"), "{error}");
    }

    #[test]
    fn byte_order_marks() {
        let spec = read_text("\u{feff}name = \"x\"\n[run]\ncommand = [\"true\"]\n");
        assert_eq!(spec.expect("a job").name, "x");
        let folder = tempfile::tempdir().expect("a folder");
        let path = folder.path().join("job.toml");
        let wide: Vec<u8> = "\u{feff}name"
            .encode_utf16()
            .flat_map(u16::to_le_bytes)
            .collect();
        std::fs::write(&path, wide).expect("written");
        let error = read(&path).expect_err("UTF-16");
        assert!(
            error.message.contains("UTF-16; save it as UTF-8"),
            "{error}"
        );
    }

    #[test]
    fn reads_scheduling_rules() {
        let text = r#"
[run]
command = ["true"]
[when]
dependency = "afterok:prep-3"
begin = "2026-07-01T08:00:00Z"
hold = true
[ends]
signal = "USR1@2m"
success_codes = [3]
no_requeue = true
[files]
out = "%x-%j.out"
append = true
[places]
constraint = ["gpu=a100", "dev/gpu:memory_gib>=40"]
"#;
        let spec = read_text(text).expect("a job");
        let conditions = spec.conditions.expect("conditions");
        assert_eq!(conditions.dependency, "afterok:prep-3");
        assert_eq!(
            (conditions.begin_ms, conditions.held),
            (1_782_892_800_000, true)
        );
        let warning = spec.warning.expect("a warning");
        assert_eq!((warning.signal, warning.before_ms), (10, 120_000));
        let ends = spec.ends.expect("ends");
        assert_eq!((ends.success_codes, ends.no_requeue), (vec![3], true));
        assert!(spec.files.expect("files").append);
        let constraints = spec.constraints.expect("constraints");
        assert_eq!((constraints.nodes.len(), constraints.devices.len()), (1, 1));
        let error = read_text("[when]\nbegin = \"soon\"\n").expect_err("no time");
        assert!(error.message.contains("line 2"), "{error}");
        assert!(error.to_string().contains("now+2h"), "{error}");
    }
}
