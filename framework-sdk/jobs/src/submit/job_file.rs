//! Parses TOML job files into a `JobSpec`. Unknown and unsupported keys are rejected with their
//! name and line number.
//!
//! Most keys come from the flags, through `file_keys`. Only those whose form no flag has are
//! declared here; their doc comments are the text of `docs/reference/job-files.md`.

use std::borrow::Cow;
use std::num::NonZeroU16;
use std::path::Path;

use mete_proto::batch::v1::JobSpec;
use mete_sdk::model::{Code, Level, MilliCpu};
use schemars::generate::SchemaSettings;
use schemars::{JsonSchema, Schema, SchemaGenerator};
use serde::Deserialize;

use super::file_keys::{self, Amount};
use super::flags::{JobFlags, Needs};
use super::image::{self, ExtraContainer};
use super::mail::Mail;
use super::rules::{self, Ends, Files, Places, When};
use super::values::{self, DeviceCount};
use super::{Outcome, SubmitError, gpus, job, script, source, text_file};

/// The only supported schema version.
const SCHEMA: &str = "mete.job/v1";

#[derive(Debug, Default, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, default)]
struct File {
    /// Version of the format; only `mete.job/v1` exists
    schema: Option<Spanned<String>>,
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
    /// Mail about the job
    mail: Mail,
}

#[derive(Debug, Default, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, default)]
struct Run {
    /// The command and its arguments; with a script or an image, the arguments for the script or
    /// entry point
    command: Vec<String>,
    /// A script to run; its path is relative to the job file
    script: Option<Spanned<String>>,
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
    /// Minimum number of elements to start the gang; by default all
    min: Option<Spanned<u32>>,
    /// Make the CPUs exclusive, as `--cores` does; `cpus` must be a whole number
    pinned: Option<Spanned<bool>>,
    /// Specific network ports, such as `[8080]`
    fixed_ports: Vec<NonZeroU16>,
    /// GPUs, such as 1, 0.5 or `{ count = 2, model = "a100" }`. In the table,
    /// `model = ["v100", "t4"]` accepts any of several, `memory = "40GB"` is the minimum of each
    /// GPU, and `same_numa = true` means `align = "numa"`
    gpus: Option<Spanned<Gpus>>,
}

#[derive(Debug, Default, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, default)]
struct Limits {
    #[schemars(skip)]
    stop_time: Option<Spanned<String>>,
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
    let mut schema = settings.into_generator().into_root_schema_for::<File>();
    let properties = schema.ensure_object().get_mut("properties");
    properties.into_iter().for_each(file_keys::describe);
    schema
}

/// Parses the text of a job file.
///
/// # Errors
/// `FILE` if its script cannot be read; `USAGE` with the line of a mistake; `UNSUPPORTED` for a key that
/// this release does not implement.
pub fn parse(path: &Path, text: &str, command_line: &JobFlags) -> Outcome<JobSpec> {
    let invalid = |error: toml::de::Error| SubmitError::toml(path, text, &error);
    let mut document = text_file::DeTable::parse(text).map_err(|error| {
        let is_toml = path.extension().is_some_and(|it| it == "toml");
        let hint =
            "it was read as a job file (TOML); a script needs a first line such as #!/bin/bash";
        if is_toml { invalid(error) } else if source::has_directives(text) {
 let message = format!("{} has directives, so it must begin with a line such as #!/bin/bash or #!/usr/bin/env python3", path.display());
 SubmitError::new(Code::Usage, message)
} else {
            invalid(error).detail(hint)
        }
    })?;
    let mut flags = file_keys::take(path, text, document.get_mut(), schema().as_value())?;
    // The file's container keys also apply to an image from the command line.
    flags.image = flags.image.or_else(|| command_line.image.clone());
    let file = File::deserialize(toml::de::Deserializer::from(document)).map_err(invalid)?;
    Reader { path, text }.job(file, flags)
}

struct Reader<'a> {
    path: &'a Path,
    text: &'a str,
}

impl Reader<'_> {
    fn job(&self, file: File, mut flags: JobFlags) -> Outcome<JobSpec> {
        if let Some(schema) = file.schema.filter(|schema| schema.get_ref() != SCHEMA) {
            let fault = format!(
                "unknown schema '{}'; expected \"{SCHEMA}\"",
                schema.get_ref()
            );
            return Err(self.wrong(&schema, fault));
        }
        self.refuse(&file.limits.stop_time, "limits.stop_time")?;
        self.refuse(&file.logs.keep, "logs.keep")?;
        self.count(&file.task, &mut flags)?;
        self.pin(&file.task, &mut flags.needs)?;
        flags.needs.fixed_ports = Some(file.task.fixed_ports.iter().map(|it| it.get()).collect());
        let (script, name) = self.script(&file.run)?;
        let has_extra = !file.run.init.is_empty() || !file.run.beside.is_empty();
        let directory = flags.needs.chdir.take().unwrap_or_default();
        let mut spec = JobSpec {
            containers: Some(image::group(file.run.init, file.run.beside)),
            command: name.into_iter().chain(file.run.command).collect(),
            script: script.into(),
            environment: flags.needs.environment.iter().cloned().collect(),
            working_directory: directory.display().to_string(),
            gang: file.task.gang.as_ref().is_some_and(|gang| *gang.get_ref()),
            gang_min: self.gang_min(&file.task)?,
            ..JobSpec::default()
        };
        job::apply(&flags, &mut spec);
        // A file without containers may still have `mounts` and the like, which have no effect.
        if !has_extra && flags.image.is_none() && flags.shm_size.is_none() {
            spec.containers = None;
        }
        if let Some(gpus) = &file.task.gpus {
            self.add_gpus(gpus, &mut spec)?;
        }
        gpus::apply(&self.gpu_constraints(&file.task)?, &mut spec);
        let rules = (&file.when, &file.ends, &file.files, &file.places);
        rules::apply(rules, &mut spec);
        file.mail.apply(&mut spec);
        Ok(spec)
    }

    /// The content and file name of `run.script`, whose path is relative to the job file.
    fn script(&self, run: &Run) -> Outcome<(Vec<u8>, Option<String>)> {
        let Some(named) = &run.script else {
            return Ok((Vec::new(), None));
        };
        let folder = self.path.parent().unwrap_or(Path::new("."));
        let text = script::load(&folder.join(named.get_ref()), "script")?;
        if text.is_empty() {
            return Err(self.wrong(named, "the file named by run.script is empty".to_owned()));
        }
        let name = named.get_ref().rsplit('/').next().unwrap_or_default();
        Ok((text, Some(name.to_owned())))
    }

    /// Reads `task.min`. Zero is rejected, as for `--gang-min`, because it would mean all.
    fn gang_min(&self, task: &Task) -> Outcome<u32> {
        let Some(min) = &task.min else { return Ok(0) };
        let is_gang = task.gang.as_ref().is_some_and(|gang| *gang.get_ref());
        match *min.get_ref() {
            0 => Err(self.wrong(
                min,
                "task.min must be at least 1; omit it to require all elements".to_owned(),
            )),
            _ if !is_gang => Err(self.wrong(min, "task.min requires task.gang = true".to_owned())),
            min => Ok(min),
        }
    }

    /// `count = 4` is the array `0-3`.
    fn count(&self, task: &Task, flags: &mut JobFlags) -> Outcome {
        let Some(count) = &task.count else {
            return Ok(());
        };
        let fault = match *count.get_ref() {
            _ if flags.array.is_some() => {
                "task.count and task.array cannot be combined; remove one"
            }
            0 => "task.count must be at least 1",
            count => {
                flags.array = (count > 1).then(|| format!("0-{}", count - 1));
                return Ok(());
            }
        };
        Err(self.wrong(count, fault.to_owned()))
    }

    /// `pinned = true` turns the CPUs into exclusive ones.
    fn pin(&self, task: &Task, needs: &mut Needs) -> Outcome {
        let Some(pinned) = task.pinned.as_ref().filter(|it| *it.get_ref()) else {
            return Ok(());
        };
        let fault = match needs.cpus.take() {
            Some(MilliCpu(milli)) if milli.is_multiple_of(1000) => {
                needs.cores = Some(u32::try_from(milli / 1000).unwrap_or(u32::MAX));
                return Ok(());
            }
            Some(_) => "task.pinned requires a whole number in task.cpus",
            None => "task.pinned needs task.cpus",
        };
        Err(self.wrong(pinned, fault.to_owned()))
    }

    fn add_gpus(&self, gpus: &Spanned<Gpus>, spec: &mut JobSpec) -> Outcome {
        let shape = spec.shape.get_or_insert_default();
        shape.devices.insert(0, job::want(&self.gpus(gpus)?));
        if matches!(gpus.get_ref(), Gpus::Table(table) if table.same_numa == Some(true)) {
            let layout = shape.layout.get_or_insert_default();
            if !layout.align.is_empty() {
                let fault = "task.gpus.same_numa and task.align cannot be combined".to_owned();
                return Err(self.wrong(gpus, fault));
            }
            layout.align = Level::Numa.to_string();
        }
        Ok(())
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

    fn line(&self, value: &Spanned<impl Sized>) -> usize {
        text_file::line_of(self.text, value.span().start)
    }

    fn wrong(&self, value: &Spanned<impl Sized>, fault: String) -> SubmitError {
        let line = self.line(value);
        SubmitError::new(
            Code::Usage,
            format!("{}, line {line}: {fault}", self.path.display()),
        )
    }

    fn unsupported(&self, value: &Spanned<impl Sized>, key: &str) -> SubmitError {
        let line = self.line(value);
        let message = format!(
            "{}, line {line}: this release does not support {key}",
            self.path.display()
        );
        SubmitError::new(Code::Unsupported, message)
    }

    fn refuse<T>(&self, key: &Option<Spanned<T>>, name: &str) -> Outcome {
        key.as_ref()
            .map_or(Ok(()), |value| Err(self.unsupported(value, name)))
    }
}
