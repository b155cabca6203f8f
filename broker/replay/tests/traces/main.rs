//! Replays of small traces.

mod fair_share;
mod formats;
mod policy;
mod results;
mod runs;
mod sacct;
mod sharing;
mod skipping;

use std::path::Path;
use std::sync::Arc;

use mete_cli::error::Outcome;
use mete_replay::cluster::Cluster;
use mete_replay::trace::{Options, Trace};

fn with_file<T>(text: &str, read: impl FnOnce(&Path) -> T) -> T {
    let file = tempfile::NamedTempFile::new().expect("a file");
    std::fs::write(&file, text).expect("written");
    read(file.path())
}

fn read(text: &str, options: &Options) -> Outcome<Trace> {
    with_file(text, |path| Trace::read(path, options))
}

fn trace(text: &str) -> Trace {
    read(text, &Options::default()).expect("a trace")
}

fn cluster(text: &str) -> Cluster {
    with_file(text, Cluster::read).expect("a cluster")
}

/// A trace and a cluster under a policy.
fn site(nodes: &str, policy: &str, jobs: &str) -> (Trace, Cluster) {
    let mut cluster = cluster(nodes);
    with_file(policy, |path| cluster.read_policy(path)).expect("a policy");
    let options = Options {
        policy: Arc::clone(cluster.policy()),
        ..Options::default()
    };
    (read(jobs, &options).expect("a trace"), cluster)
}

/// A linear congruential generator with this seed.
struct Random(u64);

impl Random {
    fn below(&mut self, max: u64) -> u64 {
        self.0 = self
            .0
            .wrapping_mul(6_364_136_223_846_793_005)
            .wrapping_add(1);
        (self.0 >> 40) % max
    }

    fn pick<T: Copy>(&mut self, items: &[T]) -> T {
        items[usize::try_from(self.below(items.len() as u64)).expect("an index")]
    }
}
