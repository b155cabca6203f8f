//! Remembers a cluster's masters in a file, so that a client that was given one can reach the others.

use std::path::PathBuf;
use std::time::Duration;

use mete_proto::admin::v1::{GetRaftRequest, GetRaftResponse};
use tonic::transport::Channel;

/// How often the list is fetched again.
const MAX_AGE: Duration = Duration::from_secs(60);
const TIMEOUT: Duration = Duration::from_secs(1);

/// The file has the cluster's id, and then one address per line.
#[derive(Debug)]
pub(super) struct KnownMasters {
    file: PathBuf,
    cluster: String,
    /// The masters that the client was not given.
    pub(super) others: Vec<String>,
}

impl KnownMasters {
    pub(super) fn load(file: PathBuf, given: &[String]) -> Self {
        let text = std::fs::read_to_string(&file).unwrap_or_default();
        let mut lines = text.lines().map(str::to_owned);
        let cluster = lines.next().unwrap_or_default();
        let others = lines.filter(|it| !given.contains(it)).collect();
        Self {
            file,
            cluster,
            others,
        }
    }

    /// Whether a remembered address now belongs to another cluster.
    pub(super) fn is_foreign(&self, address: &str, answer: &GetRaftResponse) -> bool {
        self.others.iter().any(|it| it == address) && answer.cluster_id != self.cluster
    }

    /// Renews the file if it is old. A client works without it, so failures are ignored.
    pub(super) async fn renew(&self, channel: Channel) -> Option<()> {
        let age = self
            .file
            .metadata()
            .and_then(|it| it.modified())
            .ok()
            .and_then(|it| it.elapsed().ok());
        if age.is_some_and(|it| it < MAX_AGE) {
            return None;
        }
        std::fs::create_dir_all(self.file.parent()?).ok()?;
        let mut admin = super::admin(channel);
        let answer = tokio::time::timeout(TIMEOUT, admin.get_raft(GetRaftRequest {})).await;
        let GetRaftResponse {
            cluster_id,
            masters,
            ..
        } = answer.ok()?.ok()?.into_inner();
        // The only master needs no second name.
        let addresses = masters
            .iter()
            .filter(|it| masters.len() > 1 && !it.address.is_empty());
        let text = addresses.fold(cluster_id + "\n", |text, it| text + &it.address + "\n");
        let temporary = self
            .file
            .with_added_extension(std::process::id().to_string());
        std::fs::write(&temporary, text).ok()?;
        std::fs::rename(temporary, &self.file).ok()
    }
}
