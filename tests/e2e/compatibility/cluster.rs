//! Starts the current daemons on the state that a release recorded.
//!
//! The state is dated 2090 or 2100, so no token, timeout or retention period in it expires. Its
//! certificates are not valid yet, and members renew them exactly as they would expired ones. It
//! has a boot ID that no host has.

use std::path::{Path, PathBuf};
use std::process::Command;

use super::{arg, read};
use crate::support::reap::entries;
use crate::support::{CLIENT, Site, free_port, holds, until};

/// The recorded clusters of all releases, open and secure.
pub(super) fn archives() -> Vec<PathBuf> {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/e2e/compatibility");
    let files = entries(&root).into_iter().flat_map(|it| entries(&it));
    let archives = Vec::from_iter(files.filter(|it| arg(it).ends_with(".tar.gz")));
    assert!(!archives.is_empty(), "no archives in {}", root.display());
    archives
}

/// The open clusters of the releases that have a site policy, a calendar and a history database.
pub(super) fn site_archives() -> Vec<PathBuf> {
    let mut archives = archives();
    archives.retain(|it| it.ends_with("state.tar.gz") && it.with_file_name("policy.toml").exists());
    assert!(!archives.is_empty(), "no release has a site policy");
    archives
}

fn free_address() -> String {
    format!("127.0.0.1:{}", free_port())
}

pub(super) fn is_secure(site: &Site) -> bool {
    site.path("work/master/security").exists()
}

/// Unpacks a cluster into the working directory of a new site, and gives its master a new address.
pub(super) fn unpack(archive: &Path) -> Site {
    eprintln!("checking {}", archive.display());
    let mut site = Site::new();
    let work = site.path("work");
    let status = Command::new("tar")
        .args(["--extract", "--touch", "--no-same-owner", "--file"])
        .arg(archive)
        .current_dir(&work)
        .status();
    assert!(status.expect("tar starts").success());
    // The batch framework must find its history database in the default place.
    if work.join("state").exists() {
        std::fs::create_dir_all(site.path(".local")).expect("a directory");
        std::fs::rename(work.join("state"), site.path(".local/state")).expect("a rename");
    }
    site.set_address(&free_address());
    if is_secure(&site) {
        let address_file = work.join("master/security/advertise");
        let recorded = read(&address_file);
        let lists = entries(&work)
            .into_iter()
            .map(|it| it.join("security/masters"));
        let lists = lists.filter(|it| it.exists());
        for file in lists.chain([address_file, work.join("agent.token")]) {
            let text = read(&file).replace(&recorded, site.address());
            std::fs::write(file, text).expect("a writable file");
        }
        use_credentials(&mut site, CLIENT, "nobody");
        use_credentials(&mut site, "batch", "batch");
        for daemon in ["master", "agent", "new"] {
            site.set_prefix(daemon, Vec::new());
        }
    }
    site
}

/// Makes a daemon, or the test's commands, act as a recorded member.
pub(super) fn use_credentials(site: &mut Site, process: &str, member: &str) {
    let variable = format!("METE_CREDENTIALS={}/{member}", site.arg("work"));
    site.set_prefix(process, vec!["env".to_owned(), variable]);
}

pub(super) fn spawn(site: &mut Site, daemon: &str, flags: &[&str]) {
    let config = format!("--config={daemon}.toml");
    site.spawn(daemon, &[&[daemon, "start", &config], flags].concat());
}

pub(super) fn start_master(site: &mut Site, directory: &str) {
    let address = site.address().to_owned();
    spawn(
        site,
        "master",
        &["--state-dir", directory, "--listen", &address],
    );
    site.wait_for_master();
}

pub(super) fn start_batch(site: &mut Site) {
    let address = free_address();
    spawn(site, "batch", &["--listen", &address]);
    // Until then the master has the recorded address, whose port may belong to another program.
    until("the batch framework to connect", || {
        site.daemon("batch").alive()?;
        let shown = site.json(&["framework", "show", "batch"]);
        holds(shown.one()["service_address"] == address, || {
            shown.0.to_string()
        })
    });
    site.wait_for_batch();
}

/// Adds the agent `new`. It joins a secure cluster with the recorded token.
pub(super) fn start_new_agent(site: &mut Site, flags: &[&str]) {
    if is_secure(site) {
        let (name, state) = (site.node("new"), site.arg("new"));
        site.mete(&[
            "join",
            "--token-file=agent.token",
            "--name",
            &name,
            "--state-dir",
            &state,
        ])
        .done();
    }
    site.start_agent("new", flags);
}

/// Starts a master and the batch framework on a recorded master directory.
pub(super) fn reopen(archive: &Path) -> Site {
    let mut site = unpack(archive);
    start_master(&mut site, "master");
    start_batch(&mut site);
    site
}
