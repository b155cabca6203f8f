//! A process that cleans up after `srun` or `salloc`, even if they are killed with SIGKILL.

use std::io::Write;
use std::os::unix::process::CommandExt;
use std::process::{Child, Command, Stdio};

use mete_cli::command::Client;

/// The variable that makes a child process use the same cluster.
pub(super) fn cluster_variable(client: &Client) -> (&'static str, String) {
    match &client.chosen.context {
        Some(context) => ("METE_CONTEXT", context.clone()),
        None => ("METE_MASTER", client.chosen.masters.join(",")),
    }
}

/// Runs a Slurm command when its stdin closes without a line.
pub(super) struct Watchdog {
    child: Child,
    /// Dropping it waits for that command.
    pub waits: bool,
}

impl Watchdog {
    pub(super) fn start(
        client: &Client,
        command: &[&str],
        variable: Option<(&str, String)>,
    ) -> std::io::Result<Self> {
        Command::new("/bin/sh")
            .args([
                "-c",
                r#"trap '' HUP TERM; read -r _ || exec "$0" slurm "$@""#,
            ])
            .arg(std::env::current_exe()?)
            .args(command)
            .env_clear()
            .envs(std::env::vars_os().filter(|(name, _)| {
                name != "METE_CONTEXT" && !name.as_encoded_bytes().starts_with(b"SCANCEL_")
            }))
            .envs(variable.into_iter().chain([cluster_variable(client)]))
            .process_group(0)
            .stdin(Stdio::piped())
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .spawn()
            .map(|child| Self { child, waits: true })
    }

    /// Makes it exit without running the command.
    pub(super) fn dismiss(&mut self) {
        if let Some(pipe) = &mut self.child.stdin {
            drop(pipe.write_all(b"\n"));
        }
        self.waits = true;
    }
}

impl Drop for Watchdog {
    fn drop(&mut self) {
        if self.waits {
            // `wait` closes the pipe first.
            drop(self.child.wait());
        }
    }
}
