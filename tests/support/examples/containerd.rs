//! Runs a private containerd with a preloaded image until stdin closes, for manual measurements:
//! `cargo run -p mete-test-support --example containerd -- DIRECTORY`.

use std::io::{Read as _, Write as _};
use std::path::Path;

use mete_test_support::containers::{Containerd, IMAGE, Release};

fn main() {
    let directory = std::env::args_os().nth(1).expect("a directory");
    let containerd = Containerd::start(Release::Packaged, Path::new(&directory));
    let Some(containerd) = containerd else { return };
    let socket = containerd.socket();
    writeln!(std::io::stdout(), "{IMAGE} at {}", socket.display()).expect("somebody reads");
    let mut rest = Vec::new();
    let _closed = std::io::stdin().read_to_end(&mut rest);
}
