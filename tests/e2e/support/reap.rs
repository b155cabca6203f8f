//! Prints diagnostics when a test fails, and removes its leftover processes and cgroups.

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use mete_agent::checkpoint::Checkpoint;
pub(crate) use mete_test_support::cleanup::entries;
use mete_test_support::cleanup::{remove_agent_cgroups, unmount_below};
use rustix::process::{Pid, Signal, kill_process};

use super::Site;
use super::command;

/// Lines of each log.
const TAIL: usize = 60;

/// Prints the logs and the cluster's status.
pub(crate) fn report(site: &Site) {
    let mut logs: Vec<PathBuf> = entries(&site.path("logs"));
    logs.sort();
    for log in logs {
        let text = std::fs::read(&log).unwrap_or_default();
        let text = String::from_utf8_lossy(&text);
        let lines: Vec<&str> = text.lines().collect();
        let shown = lines.len().saturating_sub(TAIL);
        let name = log
            .file_name()
            .unwrap_or_default()
            .to_string_lossy()
            .into_owned();
        eprintln!(
            "######## log {name} ({} lines, the last {TAIL})",
            lines.len()
        );
        for line in lines.iter().skip(shown) {
            eprintln!("{line}");
        }
    }
    if site.address().is_empty() {
        return;
    }
    const QUERIES: [&[&str]; 7] = [
        &["status", "--timeout", "3s"],
        &["node", "list", "-o", "wide", "--timeout", "3s"],
        &["framework", "list", "-o", "wide", "--timeout", "3s"],
        &["offer", "list", "--timeout", "3s"],
        &["batch", "list", "-A", "--timeout", "3s"],
        &["why", "framework", "batch", "--timeout", "3s"],
        &["events", "--since", "5m", "--local", "--timeout", "3s"],
    ];
    for query in QUERIES {
        let result = std::panic::catch_unwind(|| command::run(site, query, &[]));
        match result {
            Ok(answer) => eprintln!("######## {}", tail(&answer.to_string())),
            Err(_) => eprintln!("######## mete {} could not be asked", query.join(" ")),
        }
    }
}

fn tail(text: &str) -> String {
    let lines: Vec<&str> = text.lines().collect();
    let skipped = lines.len().saturating_sub(2 * TAIL);
    lines
        .into_iter()
        .skip(skipped)
        .map(|line| format!("{line}\n"))
        .collect()
}

/// Kills the site's daemons, shims and tasks, and removes its agents' cgroups and tmpfs records.
/// Searches `root` and `external_states` for agents.
pub(crate) fn reap(root: &Path, external_states: &[PathBuf]) {
    let started = Instant::now();
    loop {
        let remaining = processes_of(root);
        if remaining.is_empty() {
            break;
        }
        for pid in &remaining {
            if let Some(pid) = Pid::from_raw(*pid) {
                // It may have ended meanwhile.
                let _gone = kill_process(pid, Signal::KILL);
            }
        }
        if started.elapsed() > Duration::from_secs(20) {
            eprintln!("processes of the site that do not end: {remaining:?}");
            break;
        }
        std::thread::sleep(Duration::from_millis(10));
    }
    let mut folders = [&[root.to_owned()][..], external_states].concat();
    let mut agents = Vec::new();
    while let Some(folder) = folders.pop() {
        remove_runtime_directory(&folder);
        if let Some(agent) = Checkpoint::identity(&folder) {
            agents.push(agent.simple().to_string());
            // Its subdirectories belong to tasks.
            continue;
        }
        let below = entries(&folder);
        folders.extend(
            below
                .into_iter()
                .filter(|path| path.is_dir() && !path.is_symlink()),
        );
    }
    remove_cgroups_of(&agents);
    unmount_below(root);
}

/// Removes the tmpfs directory of a dev cluster in `home`, which may belong to another user.
fn remove_runtime_directory(home: &Path) {
    if let Ok(target) = std::fs::read_link(home.join("run"))
        && target.to_string_lossy().contains("/separate-")
    {
        let _best_effort = std::fs::remove_dir_all(target);
    }
}

/// Removes the cgroups of the agents with these ids, which have no hyphens.
pub(crate) fn remove_cgroups_of(agents: &[String]) {
    for start in agents.iter().filter_map(|agent| agent.get(..8)) {
        remove_agent_cgroups(&format!("-{start}"));
    }
}

/// Live processes whose arguments, environment or working directory refer to the site.
pub(crate) fn processes_of(root: &Path) -> Vec<i32> {
    let own = i32::try_from(std::process::id()).unwrap_or(0);
    let mark = root.as_os_str().as_encoded_bytes();
    let mut found = Vec::new();
    for process in entries(Path::new("/proc")) {
        let name = process
            .file_name()
            .unwrap_or_default()
            .to_string_lossy()
            .into_owned();
        let Ok(pid) = name.parse::<i32>() else {
            continue;
        };
        if pid == own {
            continue;
        }
        let names = |file: &str| {
            let bytes = std::fs::read(process.join(file)).unwrap_or_default();
            bytes.windows(mark.len()).any(|part| part == mark)
        };
        let works = std::fs::read_link(process.join("cwd")).is_ok_and(|cwd| cwd.starts_with(root));
        if works || names("cmdline") || names("environ") {
            found.push(pid);
        }
    }
    found
}

/// The start time of a process that exists and is not a zombie. It distinguishes reused PIDs.
pub(crate) fn alive_since(pid: u32) -> Option<u64> {
    let stat = std::fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
    let rest = stat.rsplit_once(") ")?.1;
    let fields: Vec<&str> = rest.split(' ').collect();
    let dead = matches!(fields.first(), Some(&("Z" | "X")));
    if dead {
        None
    } else {
        fields.get(19)?.parse().ok()
    }
}
