//! Reads `#SBATCH` lines for `mete submit`, with the option table of `sbatch` but mete's defaults.
//!
//! A script that mete's own flags can express becomes an ordinary job or gang, which every release
//! runs. Any other, and one that calls Slurm's commands, carries its Slurm request.

use mete_jobs::submit::Roles;
use mete_jobs::submit::directives::Directive;
use mete_jobs::submit::export::{self, Environment, environment};
use mete_jobs::submit::flags::JobFlags;
use mete_proto::batch::v1::JobSpec;

use crate::job_option::{self, JobOption};
use crate::options::{self, Options};
use crate::request::Request;
use crate::spec;
use crate::table::Command;
use crate::values::is_gpu_model;

mod layout;
#[cfg(test)]
mod tests;

/// The result of translating a script.
#[derive(Clone, Debug, Default)]
pub struct Translated {
    options: Vec<JobOption>,
    /// The variables that the lines set.
    variables: Environment,
    /// The value of `--export`.
    export: Option<String>,
    /// The job without its script, if flags cannot express it.
    pub job: Option<JobSpec>,
    /// Otherwise, the job's variables.
    pub environment: Environment,
    /// Notes on lines that are ignored or behave differently.
    pub notes: Vec<String>,
    /// Unsupported lines, each with an alternative.
    pub refused: Vec<String>,
}

impl Translated {
    /// The job's options.
    ///
    /// # Errors
    /// A value is invalid.
    pub fn job_flags(&self) -> Result<JobFlags, String> {
        job_option::collect(&self.options)
    }

    /// The words of one `#BATCH` line for each option.
    pub fn lines(&self) -> impl Iterator<Item = Vec<String>> {
        self.options.iter().map(JobOption::words)
    }

    /// The `#BATCH` lines for the job's variables, and the variables that no line can set.
    #[must_use]
    pub fn environment_lines(&self) -> (Vec<Vec<String>>, Vec<&str>) {
        let (mut lines, mut lost) = (Vec::new(), vec!["SLURM_SUBMIT_DIR"]);
        let set = |assignment: String| vec!["--env".to_owned(), assignment];
        for item in export::items(self.export.as_deref()) {
            match item.to_uppercase().as_str() {
                "ALL" => lines.push(vec!["--export-all".to_owned()]),
                "NONE" | "NIL" => lines.push(vec!["--export-all=false".to_owned()]),
                "" => {}
                _ if item.contains('=') => lines.push(set(item.to_owned())),
                _ => lost.push(item),
            }
        }
        lines.extend(
            self.variables
                .iter()
                .map(|(name, value)| set(format!("{name}={value}"))),
        );
        (lines, lost)
    }

    /// Picks the role: the first of account, QOS and partition that `roles` maps to one.
    fn select_role(&mut self, options: &Options, roles: &Roles) -> Option<JobOption> {
        let kinds = ["account", "qos", "partition"].into_iter();
        let named = kinds.filter_map(|kind| Some((kind, options.get(kind)?)));
        let role = named.clone().find_map(|(_, name)| roles.get(name));
        let unknown: Vec<String> = named.map(|(kind, name)| format!("{kind} {name}")).collect();
        if role.is_none() && !unknown.is_empty() {
            self.notes.push(format!(
                "no role is configured for {}; unless the site policy knows the name, the job is \
                 charged to the default role. To choose one, pass --role, use mete slurm sbatch, \
                 or map the name under [slurm_roles] in ~/.config/mete/config.toml",
                unknown.join(", ")
            ));
        }
        role.cloned().map(JobOption::Role)
    }

    fn lay_out(
        &mut self,
        needs_sbatch: bool,
        options: &Options,
        request: Request,
    ) -> Result<(), String> {
        request.check_gpu_models()?;
        let Some(uniform) = layout::uniform(&request).filter(|_| !needs_sbatch) else {
            let mut job = spec::build(request, options, &environment())?;
            job.slurm.get_or_insert_default().wait_for_nodes = true;
            self.job = Some(job);
            return Ok(());
        };
        (self.options, self.variables) = uniform;
        self.note_differences(options, &request);
        self.export = options.get("export").map(str::to_owned);
        self.environment = export::listed(options.get("export"), &environment())?;
        self.environment.extend(self.variables.clone());
        if let Ok(directory) = std::env::current_dir() {
            self.environment.insert(
                "SLURM_SUBMIT_DIR".to_owned(),
                directory.display().to_string(),
            );
        }
        Ok(())
    }

    fn note_differences(&mut self, options: &Options, request: &Request) {
        for given in &options.given {
            let difference = match given.name {
                "comment" | "distribution" | "gpu-bind" | "wckey" => "is ignored",
                "constraint" if request.has_gpus() && is_gpu_model(&given.value) => {
                    "names a node label and not a GPU model"
                }
                _ => continue,
            };
            let (source, name) = (&given.source, given.name);
            self.notes.push(format!(
                "{source}--{name} {difference}, unless you use mete slurm sbatch"
            ));
        }
        let slurm = &request.slurm;
        if slurm.tasks > 1 && slurm.min_nodes == 0 && slurm.tasks_per_node == 0 {
            self.notes.push(format!(
                "all {} tasks will share one node; for more nodes, use -N or mete slurm sbatch",
                slurm.tasks
            ));
        }
    }
}

/// Translates the lines of a script.
#[must_use]
pub fn translate(text: &str, found: &[Directive], roles: &Roles, allocations: bool) -> Translated {
    let (mut translated, mut options) = (Translated::default(), Options::new(Command::Sbatch));
    options.repeatable = &["constraint", "exclude", "licenses"];
    (translated.notes, translated.refused) = options::apply_directives(found, &mut options);
    translated.notes.extend(options.notes());
    for given in &options.given {
        let (list, verdict) = match given.name {
            "input" | "test-only" | "wait" => (&mut translated.refused, "not supported"),
            "reservation" if !given.value.is_empty() => (&mut translated.refused, "not supported"),
            "clusters" if !given.value.split(',').any(crate::status::cluster::is_named) => {
                (&mut translated.refused, "not supported")
            }
            "get-user-env" | "propagate" => (&mut translated.notes, "ignored"),
            _ => continue,
        };
        let (source, name) = (&given.source, given.name);
        list.push(format!(
            "{source}--{name} is {verdict}, unless you use mete slurm sbatch"
        ));
    }
    let (mut request, errors) = spec::read(&options);
    translated.refused.extend(errors);
    request
        .options
        .retain(|it| !matches!(it, JobOption::Reservation(_)));
    request
        .options
        .extend(translated.select_role(&options, roles));
    // What `--lenient` keeps if the layout fails.
    translated.options = [&request.options[..], &[JobOption::SlurmNames]].concat();
    let needs_sbatch = calls_slurm(text) || options.has("export-file");
    if !allocations && (needs_sbatch || layout::uniform(&request).is_none()) {
        layout::drop_unsupported(&mut request);
        let what = "steps, whole nodes and per-GPU amounts are not supported with these flags";
        translated.refused.push(what.to_owned());
    }
    if let Err(error) = translated.lay_out(needs_sbatch && allocations, &options, request) {
        translated.refused.push(error);
    }
    translated
}

/// Whether the script calls a command that needs a Slurm job around it.
fn calls_slurm(text: &str) -> bool {
    const COMMANDS: [&str; 4] = ["srun", "sbatch", "scancel", "scontrol"];
    const BEFORE: [&str; 11] = [
        "time", "exec", "if", "then", "elif", "else", "while", "until", "do", "!", "{",
    ];
    let code = text
        .lines()
        .filter(|line| !line.trim_start().starts_with('#'));
    // Split wherever a new command can start.
    code.flat_map(|line| line.split(['|', ';', '&', '(', '`']))
        .any(|part| {
            let mut words = part.split_whitespace();
            let first = words.find(|word| !word.contains('=') && !BEFORE.contains(word));
            first.is_some_and(|word| COMMANDS.contains(&word))
        })
}
