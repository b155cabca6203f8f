//! Commands that a node prepares before it executes them: files to write, output to redirect.
//!
//! The request travels as the task's argv, behind a reserved program name. Masters of any release
//! store it unchanged, and an agent that does not know it finds no such program. Agents that do
//! carry the label [`LABEL`]. This is a convention between the batch framework, the agent and the
//! executor, not a public API.

use std::fs::{File, OpenOptions};
use std::io;

/// The node label of agents that understand [`Exec`].
pub const LABEL: &str = "exec-protocol";

/// The variable with the path for stdout.
pub const OUTPUT: &str = "METE_OUTPUT";

/// The variable with the path for stderr.
pub const ERROR: &str = "METE_ERROR";

/// The variable that names the cgroup file whose `oom_kill` line counts the task's out-of-memory
/// kills. It is set with [`Exec::mete`].
pub const OOM_COUNTER: &str = "METE_OOM_COUNTER";

/// The variable that makes `mete` use the system allocator, which takes no huge pages out of the
/// task's memory. It is set with [`Exec::mete`].
pub const SMALL_HEAP: &str = "METE_SMALL_HEAP";

/// The variable that names a private directory for the records of job steps. It is set with
/// [`Exec::slurm`]. The commands are in its sibling `bin`.
pub const STEPS: &str = "METE_STEPS";

/// The names under which `mete` acts as a Slurm command.
pub const SLURM_COMMANDS: [&str; 10] = [
    "sacct", "sacctmgr", "salloc", "sbatch", "scancel", "scontrol", "sinfo", "squeue", "srun",
    "sshare",
];

/// The name under which `mete` starts the tasks of a job step.
pub const STEP_HELPER: &str = "mete-step";

const PROGRAM: &str = "mete:exec";

/// A file that the agent writes for the task.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TaskFile {
    /// A name without a directory.
    pub name: String,
    /// The content.
    pub text: String,
}

/// Which streams go to files.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Redirect {
    /// stdout goes to [`OUTPUT`], and so does stderr unless it has its own file.
    pub stdout: bool,
    /// stderr goes to [`ERROR`].
    pub stderr: bool,
    /// The files keep what they hold.
    pub append: bool,
}

/// The node executes `[mete WORDS…] [INTERPRETER SCRIPT] ARGUMENTS…`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Exec {
    /// If not empty, the node's `mete` binary runs with these words first.
    pub mete: Vec<String>,
    /// A script for the interpreter in its first line.
    pub script: Option<TaskFile>,
    /// Further files.
    pub files: Vec<TaskFile>,
    /// Variables that hold the path of one of `files`: variable and file name.
    pub paths: Vec<(String, String)>,
    /// Puts [`SLURM_COMMANDS`] and [`STEP_HELPER`] first on `PATH`.
    pub slurm: bool,
    /// Where the output goes.
    pub redirect: Redirect,
    /// The script's arguments, or else the command.
    pub arguments: Vec<String>,
}

/// Whether only an agent with [`LABEL`] can run this command.
#[must_use]
pub fn is_encoded(command: &[String]) -> bool {
    command.first().is_some_and(|program| program == PROGRAM)
}

impl Exec {
    /// The argv of the task: just the arguments if there is nothing to prepare.
    #[must_use]
    pub fn encode(&self) -> Vec<String> {
        let mut words = vec![PROGRAM];
        for word in &self.mete {
            words.extend(["--mete", word]);
        }
        if let Some(script) = &self.script {
            words.extend(["--script", &script.name, &script.text]);
        }
        for file in &self.files {
            words.extend(["--file", &file.name, &file.text]);
        }
        for (variable, file) in &self.paths {
            words.extend(["--path", variable, file]);
        }
        words.extend(self.slurm.then_some("--slurm"));
        words.extend(self.redirect.stdout.then_some("--stdout"));
        words.extend(self.redirect.stderr.then_some("--stderr"));
        words.extend(self.redirect.append.then_some("--append"));
        if words.len() == 1 {
            return self.arguments.clone();
        }
        words.push("--");
        let words = words.into_iter().map(str::to_owned);
        words.chain(self.arguments.iter().cloned()).collect()
    }

    /// The inverse of [`Exec::encode`].
    ///
    /// # Errors
    /// An option is unknown or incomplete, or a file name has a directory.
    pub fn decode(command: &[String]) -> io::Result<Self> {
        let mut exec = Self::default();
        if !is_encoded(command) {
            exec.arguments = command.to_vec();
            return Ok(exec);
        }
        let mut words = command.iter().skip(1).cloned();
        let mut next = || words.next().ok_or_else(|| invalid("'--' is missing"));
        loop {
            match next()?.as_str() {
                "--" => break,
                "--mete" => exec.mete.push(next()?),
                "--script" => exec.script = Some(task_file(next()?, next()?)?),
                "--file" => exec.files.push(task_file(next()?, next()?)?),
                "--path" => exec.paths.push((next()?, next()?)),
                "--slurm" => exec.slurm = true,
                "--stdout" => exec.redirect.stdout = true,
                "--stderr" => exec.redirect.stderr = true,
                "--append" => exec.redirect.append = true,
                other => return Err(invalid(&format!("unknown option '{other:.40}'"))),
            }
        }
        exec.arguments = words.collect();
        Ok(exec)
    }
}

fn invalid(problem: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidInput, format!("{PROGRAM}: {problem}"))
}

fn task_file(name: String, text: String) -> io::Result<TaskFile> {
    if !is_file_name(&name) {
        return Err(invalid(&format!("'{name:.40}' is not a file name")));
    }
    Ok(TaskFile { name, text })
}

/// Whether a [`TaskFile`] may have this name.
#[must_use]
pub fn is_file_name(name: &str) -> bool {
    !matches!(name, "" | "." | "..") && name.len() <= 255 && !name.contains('/')
}

impl Redirect {
    /// Opens the files for stdout and stderr, given the task's variables. Both always append, so
    /// streams and tasks that share a file never overwrite each other.
    ///
    /// # Errors
    /// A file cannot be opened; the message has its path.
    pub fn open<'a>(
        self,
        variable: impl Fn(&str) -> Option<&'a String>,
    ) -> io::Result<(Option<File>, Option<File>)> {
        let open = |name| {
            let path = variable(name).map_or("", String::as_str);
            // Slurm creates missing directories since 23.02. `open` reports any failure.
            if variable("SLURM_JOB_ID").is_some()
                && let Some(directory) = std::path::Path::new(path).parent()
            {
                drop(std::fs::create_dir_all(directory));
            }
            self.open_file(path)
                .map_err(|error| io::Error::new(error.kind(), format!("'{path}': {error}")))
        };
        let stdout = self.stdout.then(|| open(OUTPUT)).transpose()?;
        let stderr = if self.stderr {
            Some(open(ERROR)?)
        } else {
            stdout.as_ref().map(File::try_clone).transpose()?
        };
        Ok((stdout, stderr))
    }

    fn open_file(self, path: &str) -> io::Result<File> {
        let file = OpenOptions::new().append(true).create(true).open(path)?;
        // Devices and pipes have no length.
        if !self.append && file.metadata()?.len() > 0 {
            file.set_len(0)?;
        }
        Ok(file)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn words(text: &str) -> Vec<String> {
        text.split(' ').map(str::to_owned).collect()
    }

    #[test]
    fn option_like_values_round_trip() {
        let file = |name: &str| TaskFile {
            name: name.to_owned(),
            text: "--".to_owned(),
        };
        let exec = Exec {
            mete: words("batch executor -- mete:exec --stdout --"),
            script: Some(file("--script")),
            files: vec![file("a"), file("b")],
            slurm: true,
            paths: vec![("A".to_owned(), "a".to_owned())],
            redirect: Redirect {
                stdout: false,
                stderr: true,
                append: true,
            },
            arguments: words("-- --stdout"),
        };
        assert_eq!(Exec::decode(&exec.encode()).expect("valid"), exec);
    }

    #[test]
    fn plain_command_is_unchanged() {
        let exec = Exec::decode(&words("echo --stdout")).expect("valid");
        assert_eq!(exec.encode(), words("echo --stdout"));
    }

    #[test]
    fn invalid_options_are_refused() {
        for bad in [
            "--new --",
            "--file ../a x --",
            "--script .. x --",
            "--file a",
        ] {
            let command = words(&format!("mete:exec {bad}"));
            assert!(Exec::decode(&command).is_err(), "{bad}");
        }
    }
}
