//! The operator's choices of what process tasks see and may do.

use std::fmt;
use std::str::FromStr;

/// The settings for all process tasks of an agent.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Settings {
    /// What is private to a task that is not a Slurm job.
    pub private: Private,
    /// What is private to a Slurm job.
    pub slurm_private: Private,
    /// A task with output in `/tmp` or `/dev/shm` gets the node's directory. Otherwise it fails.
    pub tmp_output: bool,
    /// Whether `TMPDIR` is made to name a usable directory.
    pub ensure_tmpdir: bool,
    /// Which tasks can use set-uid programs.
    pub setuid: Setuid,
}

impl Settings {
    pub(crate) fn private_to(&self, is_slurm: bool) -> Private {
        if is_slurm {
            self.slurm_private
        } else {
            self.private
        }
    }
}

impl Default for Settings {
    fn default() -> Self {
        Self {
            private: Private {
                pids: true,
                tmp: true,
                shm: true,
            },
            slurm_private: Private::default(),
            tmp_output: true,
            ensure_tmpdir: true,
            setuid: Setuid::Submitter,
        }
    }
}

/// Which tasks run without `no_new_privs`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Setuid {
    /// None.
    Never,
    /// Those that run under their submitter's account.
    Submitter,
    /// All.
    Always,
}

impl Setuid {
    pub(crate) fn allows(self, runs_as_submitter: bool) -> bool {
        self == Self::Always || (self == Self::Submitter && runs_as_submitter)
    }
}

/// The parts of the node of which a task gets its own. Any of them brings a private `/dev`.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Private {
    /// The process list.
    pub pids: bool,
    /// `/tmp`.
    pub tmp: bool,
    /// `/dev/shm` and IPC objects.
    pub shm: bool,
}

impl FromStr for Private {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let mut private = Self::default();
        if text == "none" {
            return Ok(private);
        }
        for word in text.split(',') {
            match word.trim() {
                "pids" => private.pids = true,
                "tmp" => private.tmp = true,
                "shm" => private.shm = true,
                _ => return Err("expected none, or any of pids, tmp and shm, separated by commas"),
            }
        }
        Ok(private)
    }
}

impl fmt::Display for Private {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if *self == Self::default() {
            return f.write_str("none");
        }
        let parts = [(self.pids, "pids"), (self.tmp, "tmp"), (self.shm, "shm")];
        let words: Vec<&str> = parts.iter().filter(|it| it.0).map(|it| it.1).collect();
        f.write_str(&words.join(","))
    }
}
