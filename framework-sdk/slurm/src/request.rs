//! Turns the options of `sbatch`, `srun` or `salloc` into a typed job with Slurm's defaults.

use mete_batch::submit::export::{self, Environment};
use mete_batch::submit::job::{apply, keep_name_whole, user};
use mete_batch::submit::rules::{SignalAhead, signal_number};
use mete_proto::batch::v1::{JobSpec, SlurmRequest};
use mete_proto::types::v1::DeviceWant;
use mete_sdk::model::Span;
use mete_sdk::model::device::WHOLE;

use super::job_option::{self, JobOption};
use super::options::{Command, EXCLUSIVE, Given, Options};
use super::table::Rule;
use super::{inputs, values};

#[cfg(test)]
mod tests;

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

/// The options whose text the status commands show.
const RECORDED: [&str; 6] = ["constraint", "exclude", "gres", "licenses", "nice", "wckey"];

/// Stands in for the login environment that Slurm loads when not everything is exported.
const LOGIN_VARIABLES: [&str; 5] = ["HOME", "LOGNAME", "PATH", "SHELL", "USER"];

type Parsed = Result<(), String>;

/// The parsed options.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct Request {
    pub(crate) slurm: SlurmRequest,
    /// Those that mete's own flags can express.
    pub(crate) options: Vec<JobOption>,
    /// `--signal` has no `B:`.
    pub(crate) signals_steps: bool,
}

/// The nodes, tasks and amounts that the options name.
///
/// # Errors
/// A value is invalid.
pub fn layout(options: &Options) -> Result<SlurmRequest, String> {
    Ok(Request::strict(options)?.slurm)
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
    let mut spec = Request::strict(options)?.spec(options, environment)?;
    for limit in [&mut spec.time_limit_ms, &mut spec.time_min_ms] {
        *limit = limit.next_multiple_of(60_000);
    }
    if let Some(conditions) = &mut spec.conditions {
        conditions.keep_unmet |= !options.has("kill-on-invalid-dep");
    }
    Ok(spec)
}

/// The job's variables, except those that the framework sets at launch.
fn variables(options: &Options, own: &Environment) -> Result<Environment, String> {
    let (export, file) = (options.get("export"), options.get("export-file"));
    let is = |word: &str| export.is_some_and(|it| it.eq_ignore_ascii_case(word));
    let mut all = own.clone();
    all.retain(|name, _| LOGIN_VARIABLES.contains(&name.as_str()) && !is("NIL"));
    all.extend(export::select(export.or(file.map(|_| "NONE")), own)?);
    all.extend(file.map(export::from_file).transpose()?.unwrap_or_default());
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
    let hint = options
        .get("hint")
        .filter(|_| !options.has("ntasks-per-core") && !options.has("threads-per-core"));
    for (name, value) in [
        ("ENVIRONMENT", is_batch.then_some("BATCH")),
        ("SLURM_CLUSTER_NAME", Some("mete")),
        ("SLURM_EXPORT_ENV", export),
        ("SLURM_GET_USER_ENV", export.map(|_| "1")),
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

impl Request {
    /// Parses the valid options, and also returns an error for each of the others.
    pub(crate) fn read(options: &Options) -> (Self, Vec<String>) {
        let (mut request, mut errors) = (Self::default(), Vec::new());
        for Given {
            name,
            value,
            source,
            rule,
        } in &options.given
        {
            if let Rule::Job(read) = rule
                && let Err(why) = read(&mut request, value)
            {
                errors.push(format!(
                    "{source}Invalid --{name} specification '{value}': {why}"
                ));
            }
        }
        (request, errors)
    }

    fn strict(options: &Options) -> Result<Self, String> {
        let (request, errors) = Self::read(options);
        errors.into_iter().next().map_or(Ok(request), Err)
    }

    pub(crate) fn has_gpus(&self) -> bool {
        self.slurm.gpus > 0 || self.slurm.gpus_per_node > 0 || self.slurm.gpus_per_task > 0
    }

    pub(crate) fn check_gpu_models(&self) -> Parsed {
        let has_models = self
            .options
            .iter()
            .any(|it| matches!(it, JobOption::GpuModels(_)));
        if has_models && !self.has_gpus() {
            return Err(
                "--constraint lists GPU models, but no GPU is requested; add --gpus".to_owned(),
            );
        }
        Ok(())
    }

    pub(crate) fn spec(mut self, options: &Options, own: &Environment) -> Result<JobSpec, String> {
        self.check_gpu_models()?;
        let has_gpus = self.has_gpus();
        let may_imply_gpus = self.slurm.exclusive || self.slurm.tasks_per_gpu > 0;
        if self.slurm.memory_per_gpu_bytes > 0 && !has_gpus && !may_imply_gpus {
            return Err("--mem-per-gpu needs GPUs; add --gpus or --gres".to_owned());
        }
        self.options
            .retain(|it| *it != JobOption::Name(String::new()));
        for option in &mut self.options {
            if let JobOption::Constraint(feature) = option
                && has_gpus
                && values::is_gpu_model(feature)
            {
                *option = JobOption::GpuModels(feature.clone());
            }
        }
        let mut flags = job_option::collect(&self.options)?;
        let models = flags.needs.gpu_model.take();
        flags
            .places
            .constraint
            .extend(models.map(|it| it.to_string()));
        let directory = std::path::absolute(flags.needs.chdir.as_deref().unwrap_or(".".as_ref()))
            .map_err(|error| format!("cannot find the working directory: {error}"))?;
        let directory = directory
            .to_str()
            .ok_or("the working directory is not UTF-8")?;
        let mut slurm = self.slurm;
        let mut spec = JobSpec {
            shape: slurm.extra.take(),
            environment: variables(options, own)?,
            working_directory: directory.to_owned(),
            user: user(),
            slurm_names: true,
            ..JobSpec::default()
        };
        apply(&flags, &mut spec);
        if flags.name.is_some() {
            keep_name_whole(&mut spec);
        }
        if let Some(warning) = &mut spec.warning {
            warning.steps = self.signals_steps;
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
        slurm.extra = spec.shape.take();
        spec.slurm = Some(slurm);
        Ok(spec)
    }

    pub(super) fn set(&mut self, option: JobOption) -> Parsed {
        self.options.retain(|earlier| !option.replaces(earlier));
        self.options.push(option);
        Ok(())
    }

    pub(super) fn requeue(&mut self, _: &str) -> Parsed {
        self.options.retain(|it| *it != JobOption::NoRequeue);
        Ok(())
    }

    /// `4` or `4-8`.
    pub(super) fn nodes(&mut self, text: &str) -> Parsed {
        let (min, max) = text.split_once('-').unwrap_or((text, text));
        let (min, max) = (values::count(min)?, values::count(max)?);
        if max < min {
            return Err("the maximum is less than the minimum".to_owned());
        }
        (self.slurm.min_nodes, self.slurm.max_nodes) = (min, max);
        Ok(())
    }

    pub(super) fn exclude(&mut self, text: &str) -> Parsed {
        match values::node_names(text)?.join("|").as_str() {
            "" => Ok(()),
            names => self.set(JobOption::Constraint(format!("node!={names}"))),
        }
    }

    pub(super) fn time(&mut self, option: fn(Span) -> JobOption, text: &str) -> Parsed {
        match values::seconds(text)? {
            0 => Ok(()),
            seconds => self.set(option(Span::seconds(seconds))),
        }
    }

    pub(super) fn dependency(&mut self, text: &str) -> Parsed {
        match values::dependency(text) {
            none if none.is_empty() => Ok(()),
            conditions => self.set(JobOption::Dependency(conditions)),
        }
    }

    /// Zero means all memory of each node, in any of the three options.
    pub(super) fn memory(
        &mut self,
        text: &str,
        field: fn(&mut SlurmRequest) -> &mut u64,
    ) -> Parsed {
        let (bytes, slurm) = (values::bytes(text)?, &mut self.slurm);
        (slurm.memory_per_cpu_bytes, slurm.memory_per_gpu_bytes) = (0, 0);
        slurm.memory_per_node_bytes = (bytes == 0).then_some(0);
        *field(slurm) = bytes;
        Ok(())
    }

    pub(super) fn gpus(&mut self, text: &str, field: fn(&mut SlurmRequest) -> &mut u32) -> Parsed {
        let several =
            || Err("several GPU types are not supported here; list them in --gres".to_owned());
        if text.contains(',') {
            return several();
        }
        let (model, count) = values::typed_count(text)?;
        if count == 0 {
            return Ok(());
        }
        if self.slurm.gpu_type.is_empty() {
            model.clone_into(&mut self.slurm.gpu_type);
        } else if !model.is_empty() && model != self.slurm.gpu_type {
            return several();
        }
        *field(&mut self.slurm) = count;
        Ok(())
    }

    /// `2` or `a100:2,t4:1`.
    pub(super) fn gpus_per_node(&mut self, text: &str) -> Parsed {
        self.gres(&format!("gpu:{}", text.replace(',', ",gpu:")))
    }

    /// `gpu:a100:2,fpga`. `NAME:TYPE` is the device class `NAME/TYPE`.
    pub(super) fn gres(&mut self, text: &str) -> Parsed {
        for item in text
            .split(',')
            .filter(|it| !it.is_empty() && !it.eq_ignore_ascii_case("none"))
        {
            let item = item.trim_start_matches("gres/").trim_start_matches("gres:");
            let (name, rest) = item.split_once(':').unwrap_or((item, ""));
            let (kind, count) = values::typed_count(rest)?;
            let first = &self.slurm.gpu_type;
            if name == "gpu" && (first.is_empty() || kind.is_empty() || first == kind) {
                self.gpus(rest, |slurm| &mut slurm.gpus_per_node)?;
            } else if count > 0 {
                self.slurm
                    .extra
                    .get_or_insert_default()
                    .devices
                    .push(DeviceWant {
                        class: format!("{name}/{kind}").trim_end_matches('/').to_owned(),
                        count,
                        milli: WHOLE,
                    });
            }
        }
        Ok(())
    }

    /// Maps features to node labels: `a&b` requires both, and `cpu=a|b` either value. Alternatives
    /// that all name GPUs, such as `v100|t4`, are the acceptable GPU models.
    pub(super) fn features(&mut self, text: &str) -> Parsed {
        for (at, term) in text.split_terminator(['&', ',']).enumerate() {
            let inner = term.strip_prefix('(').and_then(|it| it.strip_suffix(')'));
            // Slurm reads `a&b|c` from left to right, as `(a&b)|c`.
            let is_grouped = at == 0 || inner.is_some();
            let term = inner.unwrap_or(term);
            if is_grouped && term.contains('|') && term.split('|').all(values::is_gpu_model) {
                self.set(JobOption::GpuModels(term.replace('|', ",")))?;
            } else if term.contains(['[', '(', '*']) || (term.contains('|') && !term.contains('='))
            {
                return Err(
                    "this expression is not supported; join features with &, and for \
                            alternatives write LABEL=a|b or GPU models such as v100|t4"
                        .to_owned(),
                );
            } else {
                self.set(JobOption::Constraint(term.to_owned()))?;
            }
        }
        Ok(())
    }

    /// `[B:]USR1[@SECONDS]`. `R:` concerns reservations, which mete does not have.
    pub(super) fn signal(&mut self, text: &str) -> Parsed {
        let (marks, rest) = text.rsplit_once(':').unwrap_or(("", text));
        if !marks.chars().all(|mark| "BbRr:".contains(mark)) {
            return Err("expected [B:]SIGNAL[@SECONDS]".to_owned());
        }
        let (signal, before) = rest.split_once('@').unwrap_or((rest, "60"));
        let signal = signal_number(signal)?;
        let before = Span::seconds(values::count(before)?.into());
        self.signals_steps = !marks.contains(['B', 'b']);
        self.set(JobOption::Signal(SignalAhead { signal, before }))
    }

    /// `matlab:2,ansys`.
    pub(super) fn licences(&mut self, text: &str) -> Parsed {
        if text.contains(['@', '|']) {
            return Err(
                "licence servers and alternatives are not supported; write NAME:N".to_owned(),
            );
        }
        text.split_terminator([',', ';']).try_for_each(|licence| {
            let (name, count) = licence.split_once([':', '=']).unwrap_or((licence, "1"));
            self.set(JobOption::Licence(format!("{name}={count}")))
        })
    }

    pub(super) fn hint(&mut self, text: &str) -> Parsed {
        match text {
            "nomultithread" | "compute_bound" => self.set(JobOption::WholeCores),
            "multithread" | "memory_bound" => Ok(()),
            _ => Err("use nomultithread or multithread".to_owned()),
        }
    }

    /// The maximum number of tasks or threads on a core.
    pub(super) fn per_core(&mut self, text: &str) -> Parsed {
        match values::count(text)? {
            1 => self.set(JobOption::WholeCores),
            _ => Ok(()),
        }
    }

    pub(super) fn kill_on_invalid_dependency(&mut self, text: &str) -> Parsed {
        match &*text.to_lowercase() {
            "yes" => Ok(()),
            "no" => self.set(JobOption::KeepUnmet),
            _ => Err("use yes or no".to_owned()),
        }
    }

    pub(super) fn open_mode(&mut self, text: &str) -> Parsed {
        match text.chars().next() {
            Some('a' | 'A') => self.set(JobOption::Append),
            Some('t' | 'T') => Ok(()),
            _ => Err("use append or truncate".to_owned()),
        }
    }
}
