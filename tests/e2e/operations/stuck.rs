//! Tasks that hang in the kernel are reported, and keep their node unhealthy while they do.

use std::io::Read;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use mete_test_support::SmallDisk;

use super::node_health::{wait_for_page, wait_for_problem};
use crate::support::{Site, free_port, holds, within};

/// A file system whose writers cannot be killed. It thaws on drop, or when the test dies.
struct Frozen(Child);

impl Frozen {
    fn new(mount: &Path) -> Self {
        let mut child = Command::new("sh")
            .args([
                "-c",
                r#"fsfreeze -f "$0" && { echo; read _; fsfreeze -u "$0"; }"#,
            ])
            .arg(mount)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .process_group(0)
            .spawn()
            .expect("sh runs");
        let mut stdout = child.stdout.take().expect("a pipe");
        let frozen = Self(child);
        stdout.read_exact(&mut [0]).expect("fsfreeze works");
        frozen
    }
}

impl Drop for Frozen {
    fn drop(&mut self) {
        // Closes its stdin first.
        let _status = self.0.wait();
    }
}

fn wait_until_stuck(site: &Site, job: &str, text: &str) {
    for command in [["batch", "show"], ["why", "job"]] {
        within(Duration::from_secs(90), text, || {
            let shown = site.mete(&[command[0], command[1], job, "--check"]);
            let has_all = ["TASK_STUCK", text]
                .iter()
                .all(|it| shown.stdout.contains(it));
            holds(has_all && shown.code == 9, || shown.to_string())
        });
    }
    wait_for_problem(site, job);
}

#[test]
fn frozen_file_system() {
    let mut site = Site::with_master();
    let Some(disk) = SmallDisk::ext4(&site.path("work/home"), 20_000_000) else {
        return;
    };
    let metrics = format!("127.0.0.1:{}", free_port());
    site.start_agent("n1", &["--containers=off", "--metrics", &metrics]);
    site.start_batch();
    site.cli("run --cpus=0.1 -- mkfifo fifo").done();
    let frozen = Frozen::new(disk.path());
    // This start hangs too, but through no fault of the node.
    let harmless = site.cli("submit --cpus=0.1 --out fifo -- true").done();
    let starting = site.cli("submit --cpus=0.1 --out home/out -- true").done();
    let cancelled = site
        .cli("submit --cpus=0.1 --kill-grace=1s -- touch home/file")
        .done();

    wait_until_stuck(&site, &starting, "its start hangs while opening");
    site.mete(&["batch", "cancel", &cancelled]).done();
    wait_until_stuck(&site, &cancelled, "touch (pid");
    let status = site.cli("status --check");
    assert!(
        status.code == 9 && status.to_string().contains("survived SIGKILL"),
        "{status}"
    );
    site.wait_for_log("n1", "task is stuck");
    wait_for_page(&metrics, "/metrics", &["mete_agent_stuck_tasks 2"]);

    site.restart("n1");
    wait_for_page(&metrics, "/readyz", &[&cancelled, &starting]);

    drop(frozen);
    site.wait_for_job(&starting, "state", "COMPLETED");
    site.wait_for_job(&cancelled, "state", "CANCELLED");
    site.wait_for_node("n1", "ready");
    wait_for_page(&metrics, "/metrics", &["mete_agent_stuck_tasks 0"]);
    site.mete(&["batch", "cancel", &harmless]).done();
    site.wait_for_job(&harmless, "state", "CANCELLED");
}

#[test]
fn hung_start_is_requeued() {
    let mut site = Site::with_master();
    let Some(disk) = SmallDisk::ext4(&site.path("work/home"), 20_000_000) else {
        return;
    };
    site.start_agent("n1", &["--containers=off"]);
    site.start_batch();
    let frozen = Frozen::new(disk.path());
    // A second run of this command would fail.
    let job = site
        .cli("submit --cpus=0.1 --out home/out -- mkdir once")
        .done();
    within(Duration::from_secs(120), "the start to be killed", || {
        let status = site.cli("status --check").to_string();
        holds(status.contains("survived SIGKILL"), || status.clone())
    });
    drop(frozen);
    site.wait_for_job(&job, "state", "COMPLETED");
}
