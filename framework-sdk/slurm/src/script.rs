//! Loads the script of `sbatch` from a file, stdin or `--wrap`, and completes its job.

use std::collections::BTreeSet;
use std::io::Read;
use std::path::{Path, PathBuf};

use mete_common::text_file;
use mete_jobs::limits::MAX_SCRIPT_BYTES;
use mete_jobs::step_helper::INPUT;
use mete_jobs::submit::directives::{self, Directive};
use mete_jobs::submit::export::{self, Environment};
use mete_jobs::submit::job::name_after;
use mete_proto::batch::v1::JobSpec;

use super::options::{Options, SEPARATORS};
use super::values;
use crate::table::Command;
use crate::{options, spec, step};

mod propagate;

/// A batch script and its arguments.
#[derive(Debug)]
pub struct Script {
    bytes: Vec<u8>,
    /// Its path, or a name if it has none, followed by its arguments.
    command: Vec<String>,
}

impl Script {
    /// Loads the script that the command line names.
    ///
    /// # Errors
    /// It cannot be read, or cannot be executed as it is.
    pub fn load(options: &Options, operands: &[String]) -> Result<Self, String> {
        let (name, bytes) = match (options.get("wrap"), operands.first()) {
            (Some(_), Some(_)) => {
                return Err("Script arguments not permitted with --wrap option".to_owned());
            }
            (Some(command), None) => ("wrap".to_owned(), format!("#!/bin/sh\n{command}\n").into()),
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
        Ok(Self { bytes, command })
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
        let text = String::from_utf8_lossy(&self.bytes);
        let header = if is_wrapped { "" } else { &text };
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
        if let Some(path) = self.command.first().filter(|_| spec.name.is_empty()) {
            name_after(&mut spec, path);
        }
        (spec.script, spec.command) = (self.bytes.into(), self.command);
        Ok((spec, notes))
    }
}

/// Gives a Slurm script the output file that it has by default.
pub fn name_output(spec: &mut JobSpec) {
    let files = spec.files.get_or_insert_default();
    if files.output.is_empty() {
        let id = if spec.array.is_empty() { "%j" } else { "%A_%a" };
        files.output = format!("slurm-{id}.out");
    }
}

/// The job that `sbatch` makes of this script, and notes for the user.
///
/// # Errors
/// `sbatch` would refuse it.
pub fn job_of(
    path: &Path,
    bytes: &[u8],
    exports_none: bool,
) -> Result<(JobSpec, Vec<String>), String> {
    let path = std::path::absolute(path).map_err(|error| error.to_string())?;
    let script = Script {
        bytes: read(bytes)?,
        command: vec![path.display().to_string()],
    };
    let environment = export::environment();
    let words = Vec::from_iter(exports_none.then(|| "--export=NONE".to_owned()));
    let (options, _) = Options::parse(Command::Sbatch, &words, &environment)?;
    let mut components = vec![options];
    let job = script.job(&mut components, &environment)?;
    // These tell `sbatch` itself what to do.
    let mut own = ["clusters", "test-only", "wait"].into_iter();
    match own.find(|name| components.iter().any(|it| it.has(name))) {
        Some(name) => Err(format!(
            "#SBATCH --{name} works only with mete slurm sbatch"
        )),
        None => Ok(job),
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

/// The bytes of a script, without a byte order mark.
fn read(source: impl Read) -> Result<Vec<u8>, String> {
    let mut bytes = Vec::new();
    source
        .take(MAX_SCRIPT_BYTES as u64 + 1)
        .read_to_end(&mut bytes)
        .map_err(|error| format!("Unable to read the batch script: {error}"))?;
    if bytes.len() > MAX_SCRIPT_BYTES {
        let max = MAX_SCRIPT_BYTES >> 10;
        return Err(format!("Batch script is larger than {max} KiB"));
    }
    let bytes = text_file::without_mark(&bytes);
    let text = String::from_utf8_lossy(bytes);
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
        return Ok(bytes.to_vec());
    };
    Err(problem.to_owned())
}
