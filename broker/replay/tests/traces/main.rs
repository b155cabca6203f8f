//! Replays of small traces.

mod formats;
mod results;
mod skipping;

use std::path::Path;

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
