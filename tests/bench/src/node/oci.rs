//! The `runc` baseline: runs the same command as an OCI container, without a daemon. Like a mete
//! task it gets PID, mount and IPC namespaces, a cgroup with a memory limit, and only the standard
//! device nodes.

use std::io::Read;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Instant;

use mete_cli::error::Outcome;
use serde_json::json;

use super::bare::blocking;
use super::local::{MEMORY, ms};

/// Maximum length of a reason in the results.
const MAX_REASON_LEN: usize = 120;

/// An OCI bundle and `runc`'s state directory.
#[derive(Debug)]
pub(super) struct Oci(Arc<Bundle>);

#[derive(Debug)]
struct Bundle {
    /// Unique on this machine.
    name: String,
    bundle: PathBuf,
    records: PathBuf,
    next: AtomicU32,
}

impl Oci {
    /// Creates a bundle below `home` that contains only the command, and runs it once.
    ///
    /// # Errors
    /// The reason to print in place of the result.
    pub(super) async fn make(home: &Path, command: &[String]) -> Result<Self, String> {
        let (home, command) = (home.to_owned(), command.to_vec());
        let result = tokio::task::spawn_blocking(move || {
            let bundle = Bundle::make(&home, &command)?;
            let tried = bundle.start();
            tried.map_err(|error| error.to_string()).map(|_| bundle)
        });
        let result = result.await.map_err(|error| error.to_string());
        let result = result.and_then(|result| result).map_err(|why| {
            let why: String = why.chars().take(MAX_REASON_LEN).collect();
            format!("not measured: {why}")
        });
        result.map(|bundle| Self(Arc::new(bundle)))
    }

    /// Milliseconds until the container's first output. The container is removed afterwards.
    ///
    /// # Errors
    /// `runc` failed.
    pub(super) async fn start(&self) -> Outcome<f64> {
        let bundle = Arc::clone(&self.0);
        blocking(move || bundle.start()).await
    }

    /// Containers per second when `count` start at once, until the last has exited.
    ///
    /// # Errors
    /// `runc` failed.
    pub(super) async fn rate(&self, count: u32) -> Outcome<f64> {
        let bundle = Arc::clone(&self.0);
        blocking(move || {
            let begun = Instant::now();
            let all: Result<Vec<_>, _> = (0..count).map(|_| bundle.run()).collect();
            all?.into_iter().try_for_each(finish)?;
            Ok(f64::from(count) * 1000.0 / ms(begun.elapsed()))
        })
        .await
    }
}

impl Bundle {
    fn make(home: &Path, command: &[String]) -> Result<Self, String> {
        let probe = Command::new("runc").arg("--version").output();
        probe.map_err(|_| "runc is not installed")?;
        let (program, arguments) = match command.split_first() {
            Some((program, arguments)) if program.contains('/') => (program, arguments),
            _ => return Err("busybox is not installed".to_owned()),
        };
        let failed = |error: std::io::Error| format!("cannot create a bundle: {error}");
        let bundle = home.join("oci");
        std::fs::create_dir_all(bundle.join("rootfs")).map_err(failed)?;
        std::fs::copy(program, bundle.join("rootfs/busybox")).map_err(failed)?;
        let mut words = vec!["/busybox"];
        words.extend(arguments.iter().map(String::as_str));
        std::fs::write(bundle.join("config.json"), config(&words)).map_err(failed)?;
        Ok(Self {
            name: format!("mete-{}", uuid::Uuid::new_v4().simple()),
            bundle,
            records: home.join("runc"),
            next: AtomicU32::new(0),
        })
    }

    fn start(&self) -> std::io::Result<f64> {
        let begun = Instant::now();
        let mut container = self.run()?;
        let mut byte = [0_u8; 1];
        let bytes_read = match &mut container.stdout {
            Some(stdout) => stdout.read(&mut byte)?,
            None => 0,
        };
        let took = ms(begun.elapsed());
        finish(container)?;
        if bytes_read == 0 {
            return Err(std::io::Error::other("the container printed nothing"));
        }
        Ok(took)
    }

    fn run(&self) -> std::io::Result<Child> {
        let number = self.next.fetch_add(1, Ordering::Relaxed);
        Command::new("runc")
            .arg("--root")
            .arg(&self.records)
            .args(["run", "--bundle"])
            .arg(&self.bundle)
            .arg(format!("{}-{number}", self.name))
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()
    }
}

fn finish(container: Child) -> std::io::Result<()> {
    let ended = container.wait_with_output()?;
    if ended.status.success() {
        return Ok(());
    }
    let stderr = String::from_utf8_lossy(&ended.stderr);
    let last = stderr.lines().last().unwrap_or("no error output");
    Err(std::io::Error::other(format!("runc: {last}")))
}

fn config(words: &[&str]) -> String {
    let namespaces = ["pid", "mount", "ipc"].map(|kind| json!({ "type": kind }));
    let config = json!({
        "ociVersion": "1.0.2",
        "root": { "path": "rootfs", "readonly": true },
        "process": {
            "user": { "uid": 0, "gid": 0 },
            "cwd": "/",
            "args": words,
            "env": ["PATH=/"],
            "noNewPrivileges": true,
        },
        "mounts": [
            { "destination": "/proc", "type": "proc", "source": "proc" },
            { "destination": "/dev", "type": "tmpfs", "source": "tmpfs" },
        ],
        "linux": {
            "namespaces": namespaces,
            "resources": {
                "memory": { "limit": MEMORY },
                "devices": [{ "allow": false, "access": "rwm" }],
            },
        },
    });
    config.to_string()
}
