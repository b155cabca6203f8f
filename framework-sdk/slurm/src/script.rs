//! Loads the script of `sbatch` from a file, stdin or `--wrap`, and completes its job.

use std::io::Read;
use std::path::{Path, PathBuf};

use mete_batch::step_helper::INPUT;
use mete_batch::submit::directives;
use mete_batch::submit::export::Environment;
use mete_batch::submit::job::name_after;
use mete_proto::batch::v1::JobSpec;

use super::options::Options;
use super::values;
use crate::{options, spec};

mod propagate;

const MAX_SCRIPT_BYTES: u64 = 256 << 10;

/// A batch script and its arguments.
#[derive(Debug)]
pub struct Script {
    text: String,
    /// Its path, or a name if it has none, followed by its arguments.
    command: Vec<String>,
}

impl Script {
    /// Loads the script that the command line names.
    ///
    /// # Errors
    /// It cannot be read, or cannot be executed as it is.
    pub fn load(options: &Options, operands: &[String]) -> Result<Self, String> {
        let (name, text) = match (options.get("wrap"), operands.first()) {
            (Some(_), Some(_)) => {
                return Err("Script arguments not permitted with --wrap option".to_owned());
            }
            (Some(command), None) => ("wrap".to_owned(), format!("#!/bin/sh\n{command}\n")),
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
        Ok(Self { text, command })
    }

    /// Adds the script's directives to `options`, and returns the job and notes for the user.
    ///
    /// # Errors
    /// An option is invalid or not supported.
    pub fn job(
        self,
        options: &mut Options,
        caller_environment: &Environment,
    ) -> Result<(JobSpec, Vec<String>), String> {
        let header = if options.has("wrap") { "" } else { &self.text };
        let (mut notes, errors) =
            options::apply_directives(&directives::directives(header, "#SBATCH")?, options);
        if !errors.is_empty() {
            return Err(errors.join("\n"));
        }
        if let Some((line, mark)) =
            directives::foreign(header).filter(|_| !options.has("ignore-pbs"))
        {
            return Err(format!(
                "line {line}: {mark} is not supported: write #SBATCH lines, or pass --ignore-pbs"
            ));
        }
        let mut spec = spec::job(options, caller_environment)?;
        spec.environment
            .extend([propagate::variable(options.get("propagate"))?]);
        if let Some(pattern) = options.get("input") {
            let pattern = values::file(pattern).map_err(|why| format!("--input: {why}"))?;
            spec.environment
                .insert(INPUT.to_owned(), pattern.to_owned());
        }
        notes.truncate(1);
        notes.extend(options.notes());
        let layout = spec::layout(options)?;
        let (tasks, nodes) = (layout.tasks, layout.min_nodes);
        if (1..nodes).contains(&tasks) {
            notes.push(format!(
                "Warning: can't run {tasks} processes on {nodes} nodes, setting nnodes to {tasks}"
            ));
        }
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

fn read(source: impl Read) -> Result<String, String> {
    let mut bytes = Vec::new();
    source
        .take(MAX_SCRIPT_BYTES + 1)
        .read_to_end(&mut bytes)
        .map_err(|error| format!("Unable to read the batch script: {error}"))?;
    if bytes.len() as u64 > MAX_SCRIPT_BYTES {
        return Err("Batch script is larger than 256 KiB".to_owned());
    }
    let text = String::from_utf8(bytes)
        .ok()
        .filter(|it| !it.contains('\0'));
    let text = text
        .ok_or("Batch script is not UTF-8 text; save it as UTF-8, or use --wrap for a program")?;
    let text = text.trim_start_matches('\u{feff}');
    let problem = if text.trim().is_empty() {
        "Batch script is empty!"
    } else if !text.starts_with("#!") {
        "This does not look like a batch script. Its first line must name an interpreter, such as \
         #!/bin/sh"
    } else if text.contains("\r\n") || text.lines().next().is_some_and(|it| it.contains('\r')) {
        "Batch script contains DOS line breaks (\\r\\n) or carriage returns; save it with Unix \
         line endings"
    } else {
        return Ok(text.to_owned());
    };
    Err(problem.to_owned())
}
