//! `mete completion` and `mete man`: generated from the clap definitions.

use std::path::{Path, PathBuf};

use clap::Args;
use clap_complete::env::Shells;
use mete_cli::error::{CliError, Outcome};
use mete_cli::output::{note, out_bytes};
use mete_model::Code;

use super::Cli;

/// `completion`.
#[derive(Clone, Debug, Args)]
pub struct Completion {
    /// The shell to generate the script for
    #[arg(value_name = "SHELL", value_parser = ["bash", "zsh", "fish", "elvish", "powershell"])]
    pub shell: String,
}

/// `man`.
#[derive(Clone, Debug, Args)]
pub struct Man {
    /// Output directory; created if it does not exist
    #[arg(value_name = "DIR", value_hint = clap::ValueHint::DirPath)]
    pub directory: PathBuf,
}

/// Prints the script that makes a shell complete commands, flags and names.
///
/// # Errors
/// `USAGE` for an unknown shell.
pub fn completion(shell: &str) -> Outcome {
    let shells = Shells::builtins();
    let completer = shells.completer(shell).ok_or_else(|| {
        let known: Vec<&str> = shells.names().collect();
        CliError::new(
            Code::Usage,
            format!("no completion script for shell '{shell}'"),
        )
        .detail(format!("supported shells: {}", known.join(", ")))
    })?;
    // The script calls this binary, which fetches current names from the cluster.
    let program = std::env::current_exe().ok();
    let program = program.and_then(|path| path.into_os_string().into_string().ok());
    let program = program.unwrap_or_else(|| "mete".to_owned());
    let mut script = Vec::new();
    completer
        .write_registration("COMPLETE", "mete", "mete", &program, &mut script)
        .map_err(|error| CliError::file("write", Path::new("stdout"), &error))?;
    out_bytes(&script)
}

/// Writes a manual page for each command.
///
/// # Errors
/// `FILE` when the directory cannot be written.
pub fn man(directory: &Path) -> Outcome {
    std::fs::create_dir_all(directory)
        .and_then(|()| clap_mangen::generate_to(Cli::documented(), directory))
        .map_err(|error| CliError::file("write manual pages to", directory, &error))?;
    note(&format!(
        "wrote the manual pages to {}; start with: man {}/mete.1",
        directory.display(),
        directory.display()
    ));
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_command_gets_a_manual_page() {
        let folder = tempfile::tempdir().expect("a folder");
        let directory = folder.path().join("man");
        man(&directory).expect("written");
        for page in [
            "mete.1",
            "mete-node-list.1",
            "mete-batch-run.1",
            "mete-why.1",
        ] {
            let text = std::fs::read_to_string(directory.join(page)).expect(page);
            assert!(text.contains(".TH"), "{page}");
        }
    }

    #[test]
    fn every_shell_has_a_script() {
        let shells = Shells::builtins();
        for shell in ["bash", "zsh", "fish", "elvish", "powershell"] {
            assert!(shells.completer(shell).is_some(), "{shell}");
        }
    }
}
