//! Queries and waits that many tests share.

use std::path::Path;

use serde_json::Value;

use super::command::Answer;
use super::reap::alive_since;
use super::{Site, holds, until};

pub(crate) fn wait_for_file(path: &Path) {
    until(&path.display().to_string(), || {
        holds(path.exists(), String::new)
    });
}

impl Site {
    /// Repeats a command until it succeeds.
    pub(crate) fn until_done(&self, args: &[&str]) -> Answer {
        until("a command to succeed", || {
            let answer = self.mete(args);
            holds(answer.code == 0, || answer.to_string()).map(|()| answer)
        })
    }

    /// Waits until the daemon's current process has logged this text.
    pub(crate) fn wait_for_log(&mut self, name: &str, text: &str) {
        until(&format!("{name} to log '{text}'"), || {
            let log = self.daemon(name).alive()?;
            holds(log.contains(text), || log)
        });
    }

    /// The job's row in `batch list -A`.
    pub(crate) fn find_job(&self, job: &str) -> Result<Value, String> {
        let list = self.json(&["batch", "list", "-A"]);
        list.find("job", job).cloned()
    }

    /// Like [`Self::find_job`], for a job that must exist.
    pub(crate) fn job(&self, job: &str) -> Value {
        self.find_job(job).unwrap_or_else(|why| panic!("{why}"))
    }

    /// Waits until a field of the job's row has this value.
    pub(crate) fn wait_for_job(&self, job: &str, field: &str, value: impl Into<Value>) {
        let value: Value = value.into();
        until(&format!("{field} of {job} to be {value}"), || {
            let row = self.find_job(job)?;
            holds(row[field] == value, || row.to_string())
        });
    }

    /// Waits until `mete why job` prints this text.
    pub(crate) fn wait_for_reason(&self, job: &str, text: &str) {
        until(&format!("`why job {job}` to print '{text}'"), || {
            let why = self.mete(&["why", "job", job]);
            holds(why.stdout.contains(text), || why.to_string())
        });
    }

    /// Waits until a file in `work` names a live process. Returns its id and start time.
    pub(crate) fn process(&self, file: &str) -> (u32, u64) {
        until("a task's process id", || self.read_process(file))
    }

    /// Like [`Self::process`], for the first `count` files `pid.INDEX`.
    pub(crate) fn processes(&self, count: u32) -> Vec<(u32, u64)> {
        until("every task's process id", || {
            let files = (0..count).map(|index| format!("pid.{index}"));
            files.map(|file| self.read_process(&file)).collect()
        })
    }

    fn read_process(&self, file: &str) -> Result<(u32, u64), String> {
        let text = std::fs::read_to_string(self.path("work").join(file)).unwrap_or_default();
        let pid = text.trim().parse::<u32>();
        let pid = pid.map_err(|_| format!("{file}: '{text}'"))?;
        let pid = self.host_pid(pid);
        let since = alive_since(pid).ok_or_else(|| format!("{file}: {pid} is gone"))?;
        Ok((pid, since))
    }

    /// Translates the pid that a task in `work` has reported, if it has its own PID namespace.
    pub(crate) fn host_pid(&self, reported: u32) -> u32 {
        let (work, suffix) = (self.path("work"), format!("\t{reported}"));
        let matching = |entry: std::fs::DirEntry| {
            entry
                .path()
                .join("cwd")
                .read_link()
                .ok()
                .filter(|it| *it == work)?;
            let status = std::fs::read_to_string(entry.path().join("status")).ok()?;
            status
                .lines()
                .find(|it| it.starts_with("NSpid:") && it.ends_with(&suffix))?;
            entry.file_name().to_str()?.parse::<u32>().ok()
        };
        let entries = std::fs::read_dir("/proc").expect("procfs");
        entries.flatten().find_map(matching).unwrap_or(reported)
    }
}
