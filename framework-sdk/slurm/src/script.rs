//! Loads the script of `sbatch` from a file, stdin or `--wrap`, and completes its job.

use std::collections::BTreeSet;
use std::io::Read;
use std::path::{Path, PathBuf};

use mete_jobs::limits::MAX_SCRIPT_BYTES;
use mete_jobs::step_helper::INPUT;
use mete_jobs::submit::directives::{self, Directive};
use mete_jobs::submit::export::Environment;
use mete_jobs::submit::job::name_after;
use mete_proto::batch::v1::JobSpec;

pub use self::latin1::decode_arguments;
use super::options::{Options, SEPARATORS};
use super::values;
use crate::table::Command;
use crate::{options, spec, step};

mod latin1;
mod propagate;

/// A batch script and its arguments.
#[derive(Debug)]
pub struct Script {
    text: String,
    /// Its path, or a name if it has none, followed by its arguments.
    command: Vec<String>,
    /// The first line of code that was converted from Latin-1.
    converted_line: Option<usize>,
}

impl Script {
    /// Loads the script that the command line names.
    ///
    /// # Errors
    /// It cannot be read, or cannot be executed as it is.
    pub fn load(options: &Options, operands: &[String]) -> Result<Self, String> {
        let (name, (text, converted_line)) = match (options.get("wrap"), operands.first()) {
            (Some(_), Some(_)) => {
                return Err("Script arguments not permitted with --wrap option".to_owned());
            }
            (Some(command), None) => ("wrap".to_owned(), (format!("#!/bin/sh\n{command}\n"), None)),
            (None, None) => ("sbatch".to_owned(), read(std::io::stdin())?),
            (None, Some(name)) => {
                let path = find(name, options.get("chdir"));
                let file = std::fs::File::open(&path)
                    .map_err(|error| format!("Unable to open file {name}: {error}"))?;
                (path.display().to_string(), read(file)?)
            }
        };
        let command = [name]
            .into_iter()
            .chain(operands.iter().skip(1).cloned())
            .collect();
        Ok(Self {
            text,
            command,
            converted_line,
        })
    }

    /// Adds the script's directives to the options of each component, and returns the job and notes for the user.
    ///
    /// # Errors
    /// An option is invalid or not supported.
    pub fn job(
        self,
        components: &mut Vec<Options>,
        caller_environment: &Environment,
    ) -> Result<(JobSpec, Vec<String>), String> {
        let is_wrapped = components.iter().any(|it| it.has("wrap"));
        let header = if is_wrapped { "" } else { &self.text };
        let mut notes = apply_header(header, components, caller_environment)?;
        let ignores_pbs = components.iter().any(|it| it.has("ignore-pbs"));
        if let Some((line, mark)) = directives::foreign(header).filter(|_| !ignores_pbs) {
            return Err(format!(
                "line {line}: {mark} is not supported: write #SBATCH lines, or pass --ignore-pbs"
            ));
        }
        let mut spec = spec::heterogeneous(components, caller_environment)?;
        let options = components.first().ok_or("the job has no options")?;
        spec::leave_to_login(&mut spec.environment, options, caller_environment)?;
        spec.environment
            .extend([propagate::variable(options.get("propagate"))?]);
        if let Some(pattern) = options.get("input") {
            let pattern = values::file(pattern).map_err(|why| format!("--input: {why}"))?;
            spec.environment
                .insert(INPUT.to_owned(), pattern.to_owned());
        }
        let container = step::container_options(options)?;
        let first = spec
            .components
            .iter_mut()
            .take(1)
            .flat_map(|it| &mut it.request);
        for request in first.chain(&mut spec.slurm) {
            request.container.clone_from(&container);
        }
        notes.truncate(1);
        for options in &*components {
            notes.extend(options.notes());
            let layout = spec::layout(options)?;
            let (tasks, nodes) = (layout.tasks, layout.min_nodes);
            if (1..nodes).contains(&tasks) {
                notes.push(format!(
                    "Warning: can't run {tasks} processes on {nodes} nodes, setting nnodes to {tasks}"
                ));
            }
        }
        let limits: BTreeSet<_> = components.iter().filter_map(|it| it.get("time")).collect();
        if limits.len() > 1 {
            notes.push("the components end together, at the shortest time limit".to_owned());
        }
        notes.extend(self.converted_line.map(|line| {
            format!("line {line} is not UTF-8; the job gets the script converted from Latin-1")
        }));
        if let Some(path) = self.command.first().filter(|_| spec.name.is_empty()) {
            name_after(&mut spec, path);
        }
        let files = spec.files.get_or_insert_default();
        if files.output.is_empty() {
            let id = if spec.array.is_empty() { "%j" } else { "%A_%a" };
            files.output = format!("slurm-{id}.out");
        }
        (spec.script, spec.command) = (self.text, self.command);
        Ok((spec, notes))
    }
}

/// Adds each section of `#SBATCH` lines to its component, and returns notes.
fn apply_header(
    header: &str,
    components: &mut Vec<Options>,
    environment: &Environment,
) -> Result<Vec<String>, String> {
    let is_separator = |line: &Directive| matches!(&*line.words, [word] if SEPARATORS.contains(&word.to_lowercase().as_str()));
    let found = directives::directives(header, "#SBATCH")?;
    let sections: Vec<&[Directive]> = found.split(is_separator).collect();
    while components.len() < sections.len() {
        components.push(Options::parse(Command::Sbatch, &[], environment)?.0);
    }
    let (mut notes, mut errors) = (Vec::new(), Vec::new());
    for (section, options) in sections.into_iter().zip(components) {
        let (own_notes, own_errors) = options::apply_directives(section, options);
        notes.extend(own_notes);
        errors.extend(own_errors);
    }
    if errors.is_empty() {
        return Ok(notes);
    }
    Err(errors.join("\n"))
}

/// Looks in the job's directory, in the current one, and then on `PATH`.
fn find(name: &str, directory: Option<&str>) -> PathBuf {
    let search = std::env::var_os("PATH")
        .filter(|_| !name.starts_with('.'))
        .unwrap_or_default();
    let directories = directory.into_iter().chain(["."]).map(PathBuf::from);
    let mut paths = directories
        .chain(std::env::split_paths(&search))
        .map(|it| it.join(name));
    let path = paths
        .find(|it| it.is_file())
        .unwrap_or_else(|| Path::new(name).to_owned());
    std::path::absolute(&path).unwrap_or(path)
}

/// The text, and the first line of code that is not UTF-8.
fn read(source: impl Read) -> Result<(String, Option<usize>), String> {
    let mut bytes = Vec::new();
    source
        .take(MAX_SCRIPT_BYTES as u64 + 1)
        .read_to_end(&mut bytes)
        .map_err(|error| format!("Unable to read the batch script: {error}"))?;
    if bytes.len() > MAX_SCRIPT_BYTES {
        let max = MAX_SCRIPT_BYTES >> 10;
        return Err(format!("Batch script is larger than {max} KiB"));
    }
    let text = latin1::decode(&bytes);
    let text = text.trim_start_matches('\u{feff}');
    let problem = if text.trim().is_empty() {
        "Batch script is empty!"
    } else if text.contains('\0') {
        "Batch script is not UTF-8 text; save it as UTF-8, or use --wrap for a program"
    } else if !text.starts_with("#!") {
        "This does not look like a batch script. Its first line must name an interpreter, such as \
         #!/bin/sh"
    } else if text.contains("\r\n") || text.lines().next().is_some_and(|it| it.contains('\r')) {
        "Batch script contains DOS line breaks (\\r\\n) or carriage returns; save it with Unix \
         line endings"
    } else {
        return Ok((text.to_owned(), latin1::first_changed_line(&bytes)));
    };
    Err(problem.to_owned())
}
