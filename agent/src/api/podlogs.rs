//! Maintains symlinks to pod logs in the kubelet's layout, where log collectors expect them.
//!
//! ```text
//! pods/NAMESPACE_POD_UID/CONTAINER/0.log
//! containers/POD_NAMESPACE_CONTAINER-ID.log
//! ```
//!
//! All attempts of a container write one log, so its links keep their first names. Links that point
//! outside this agent's state directory are left alone.

use std::collections::BTreeSet;
use std::io;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use mete_proto::internal::v1::CheckpointRun;
use prost::Message;

use super::podresources::pod_of;
use crate::checkpoint::records::read_description;
use crate::cri::{Entry, StatusCache};
use crate::runtime::logs::{CONTAINERS, CURRENT};
use crate::task_dir::{log_directory, run_name};

const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Links outlive their pod by at least this long, so that collectors can read the last lines.
const LINGER: Duration = Duration::from_secs(60);

/// The log of one container, and its names below the root.
struct Log {
    file: PathBuf,
    of_pod: PathBuf,
    of_container: PathBuf,
}

/// Maintains the links below `root` for the agent with the state directory `home`.
pub async fn keep(root: PathBuf, home: PathBuf, status_cache: Arc<StatusCache>) {
    let home = std::path::absolute(&home).unwrap_or(home);
    let mut links = Links {
        root,
        home,
        stale: BTreeSet::new(),
    };
    let (mut seen, mut swept) = (0, Instant::now());
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        let (new, version) = status_cache.since(seen);
        seen = version;
        let all = (swept.elapsed() > LINGER).then(|| status_cache.since(0).0);
        if all.is_some() {
            swept = Instant::now();
        } else if new.is_empty() {
            continue;
        }
        let work = tokio::task::spawn_blocking(move || {
            links.logs(&new).iter().for_each(|log| links.make(log));
            if let Some(mut all) = all {
                all.retain(|entry| !entry.state.over);
                links.sweep(&links.logs(&all));
            }
            links
        });
        let Ok(back) = work.await else { return };
        links = back;
    }
}

struct Links {
    root: PathBuf,
    home: PathBuf,
    /// Links that belonged to no running pod at the last sweep.
    stale: BTreeSet<PathBuf>,
}

/// Any framework may set labels, and the agent writes as root.
fn is_name(text: &str) -> bool {
    text.starts_with(|character: char| character.is_ascii_alphanumeric())
        && text
            .chars()
            .all(|character| character.is_ascii_alphanumeric() || "-.".contains(character))
}

fn inside(directory: PathBuf) -> impl Iterator<Item = PathBuf> {
    std::fs::read_dir(directory)
        .into_iter()
        .flatten()
        .flatten()
        .map(|entry| entry.path())
}

impl Links {
    fn logs(&self, entries: &[Entry]) -> Vec<Log> {
        entries
            .iter()
            .filter_map(|it| self.logs_of(it))
            .flatten()
            .collect()
    }

    fn logs_of(&self, entry: &Entry) -> Option<Vec<Log>> {
        let start = read_description(CheckpointRun::decode(&*entry.reference).ok()?).ok()?;
        let (namespace, pod) = pod_of(&start.spec)?;
        let uid = start.key.run.task.as_str();
        let directory = log_directory(&self.home, &run_name(&start.key)).join(CONTAINERS);
        let logs = entry.state.containers.iter().filter_map(|container| {
            let (name, id) = (&container.name, container.id.rsplit('/').next()?);
            [&*namespace, &pod, uid, name, id]
                .into_iter()
                .all(is_name)
                .then(|| Log {
                    file: directory.join(name).join(CURRENT),
                    of_pod: format!("pods/{namespace}_{pod}_{uid}/{name}/0.log").into(),
                    of_container: format!("containers/{pod}_{namespace}_{name}-{id}.log").into(),
                })
        });
        Some(logs.collect())
    }

    fn make(&self, log: &Log) {
        for link in [&log.of_pod, &log.of_container].map(|it| self.root.join(it)) {
            if let Err(error) = self.link(&link, &log.file) {
                tracing::warn!(
                    %error,
                    link = %link.display(),
                    "cannot link a pod log; log collectors will miss it"
                );
            }
        }
    }

    fn link(&self, link: &Path, file: &Path) -> io::Result<()> {
        match self.own_target(link) {
            Some(before) if before == file => return Ok(()),
            // After a boot a pod has another run.
            Some(_) => std::fs::remove_file(link)?,
            None => link.parent().map_or(Ok(()), std::fs::create_dir_all)?,
        }
        symlink(file, link)
    }

    fn own_target(&self, link: &Path) -> Option<PathBuf> {
        link.read_link()
            .ok()
            .filter(|it| it.starts_with(&self.home))
    }

    /// Removes links that were not in `live` for two sweeps in a row.
    fn sweep(&mut self, live: &[Log]) {
        let live: BTreeSet<&PathBuf> = live.iter().map(|log| &log.file).collect();
        let (pods, before) = (self.root.join("pods"), std::mem::take(&mut self.stale));
        let of_pods = inside(pods.clone()).flat_map(inside).flat_map(inside);
        for link in of_pods.chain(inside(self.root.join("containers"))) {
            if self.own_target(&link).is_none_or(|it| live.contains(&it)) {
                continue;
            }
            if !before.contains(&link) {
                self.stale.insert(link);
            } else if std::fs::remove_file(&link).is_ok() && link.starts_with(&pods) {
                let _not_empty = link
                    .ancestors()
                    .skip(1)
                    .take(2)
                    .try_for_each(std::fs::remove_dir);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sweep_removes_only_own_stale_links() {
        let root = tempfile::tempdir().expect("a directory");
        let mut links = Links {
            root: root.path().into(),
            home: "/own".into(),
            stale: BTreeSet::new(),
        };
        let logs =
            [("own", "lives"), ("own", "ends"), ("other", "theirs")].map(|(home, pod)| Log {
                file: format!("/{home}/{pod}").into(),
                of_pod: format!("pods/{pod}/main/0.log").into(),
                of_container: format!("containers/{pod}").into(),
            });
        for log in &logs {
            links.make(log);
        }
        let count = || ["pods", "containers"].map(|it| inside(root.path().join(it)).count());
        links.sweep(&logs[..1]);
        assert_eq!(count(), [3, 3]);
        links.sweep(&logs[..1]);
        assert_eq!(count(), [2, 2]);
        assert!(!root.path().join("pods/ends").exists());
    }

    #[test]
    fn names_cannot_escape_root() {
        assert!(is_name("web-0.a"));
        assert!(!["", "..", "a/b", "a_b"].into_iter().any(is_name));
    }
}
