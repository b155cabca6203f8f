//! `mete slurm link`: installs Slurm's command names as symbolic links to this binary.

use std::path::{Path, PathBuf};

use clap::Args;
use mete_cli::error::{CliError, Outcome};
use mete_cli::output::note;
use mete_model::Code;

use super::NAMES;

/// `link`.
#[derive(Clone, Debug, Args)]
pub struct Link {
    /// The directory for the links; it is created if necessary
    #[arg(value_name = "DIR", value_hint = clap::ValueHint::DirPath)]
    directory: PathBuf,
}

/// Creates the links, and replaces links to another mete. Changes nothing if any other file has
/// one of the names.
pub(super) fn run(Link { directory }: &Link) -> Outcome {
    let binary = std::env::current_exe()
        .map_err(|error| CliError::file("find", Path::new("the mete binary"), &error))?;
    let paths = NAMES.map(|name| directory.join(name));
    let is_ours = |path: &Path| {
        path.read_link()
            .is_ok_and(|target| target == binary || target.ends_with("mete"))
    };
    let is_foreign = |path: &&PathBuf| path.symlink_metadata().is_ok() && !is_ours(path);
    if let Some(path) = paths.iter().find(is_foreign) {
        let message = format!("{} exists and is not a link to mete", path.display());
        return Err(CliError::new(Code::AlreadyExists, message)
            .detail("nothing was changed; choose another directory and put it first on PATH"));
    }
    std::fs::create_dir_all(directory)
        .map_err(|error| CliError::file("create", directory, &error))?;
    for path in &paths {
        if path.read_link().is_ok_and(|target| target == binary) {
            continue;
        }
        if is_ours(path) {
            std::fs::remove_file(path).map_err(|error| CliError::file("replace", path, &error))?;
        }
        std::os::unix::fs::symlink(&binary, path)
            .map_err(|error| CliError::file("create", path, &error))?;
    }
    let shown = directory.display();
    note(&format!("linked {} in {shown}", NAMES.join(", ")));
    let search = std::env::var_os("PATH").unwrap_or_default();
    let found = std::env::split_paths(&search).find_map(|it| it.join("sbatch").canonicalize().ok());
    if found.as_ref() != Some(&binary) {
        note(&format!("to use them, put {shown} first on PATH"));
    }
    Ok(())
}
