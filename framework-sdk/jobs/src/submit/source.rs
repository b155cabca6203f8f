//! Source files such as `train.py`, which run in place with the interpreter for their extension.

use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;

use mete_common::text_file::{self, DeTable};

use super::script::is_script;

fn interpreter(path: &Path) -> Option<&'static str> {
    Some(match path.extension()?.to_str()? {
        "py" => "python3",
        "sh" | "bash" => "bash",
        "R" | "r" => "Rscript",
        "jl" => "julia",
        "pl" => "perl",
        _ => return None,
    })
}

fn read(path: &Path) -> Option<String> {
    // A pipe could be read only once.
    text_file::read(Some(path).filter(|it| it.is_file())?, "source file").ok()
}

/// Whether a file is source code, and neither a script nor a job file, which may have any name.
#[must_use]
pub fn is_source(path: &Path) -> bool {
    let text = interpreter(path).and_then(|_| read(path));
    text.is_some_and(|it| !is_script(&it) && !has_directives(&it) && DeTable::parse(&it).is_err())
}

pub(super) fn has_directives(text: &str) -> bool {
    text.lines()
        .any(|it| it.starts_with("#BATCH") || it.starts_with("#SBATCH"))
}

/// Whether a command's first word names a script here with `#BATCH` or `#SBATCH` lines.
#[must_use]
pub fn has_unread_directives(program: &str) -> bool {
    let path = Path::new(program);
    let is_small = path.metadata().is_ok_and(|it| it.len() < 1 << 20);
    is_small && !is_on_path(path) && read(path).is_some_and(|it| has_directives(&it))
}

/// Whether a file may be executed.
#[must_use]
pub fn is_executable(path: &Path) -> bool {
    path.metadata()
        .is_ok_and(|it| it.is_file() && it.permissions().mode() & 0o111 != 0)
}

/// Whether a shell would find this program in `PATH`.
#[must_use]
pub fn is_on_path(program: &Path) -> bool {
    let directories = std::env::var_os("PATH").unwrap_or_default();
    program.components().count() == 1
        && std::env::split_paths(&directories).any(|it| is_executable(&it.join(program)))
}

/// The interpreter for a command's first word, if that names a source file here. A path to a script
/// runs as in a shell.
pub(super) fn needed_interpreter(program: &str) -> Option<&'static str> {
    let path = Path::new(program);
    let interpreter = interpreter(path).filter(|_| !is_on_path(path))?;
    let runs_by_itself = is_script(&read(path)?) && program.contains('/');
    (!runs_by_itself).then_some(interpreter)
}
