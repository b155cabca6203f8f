//! Runs every example as its README describes and compares the output.

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use crate::support::Site;

const EXAMPLES: &str = "framework-sdk/batch/examples";

/// The time limit of one example, in seconds.
const TIMEOUT: &str = "180";

/// The lines after the command in the README's first block.
fn expected_output(folder: &Path) -> String {
    let readme = std::fs::read_to_string(folder.join("README.md")).expect("a README");
    let (_, rest) = readme.split_once("$ sh run.sh\n").expect("how to run it");
    let (stdout, _) = rest.split_once("```").expect("the end of the block");
    stdout.to_owned()
}

#[test]
fn output_matches_readme() {
    let site = Site::dev(&[]);
    let program = Path::new(env!("CARGO_BIN_EXE_mete"));
    let path = std::env::var("PATH").unwrap_or_default();
    let path = format!("{}:{path}", program.parent().expect("a folder").display());
    let all = Path::new(env!("CARGO_MANIFEST_DIR")).join(EXAMPLES);
    let folders = std::fs::read_dir(&all).expect("examples");
    let folders = folders.map(|entry| entry.expect("an entry").path());
    let folders = folders.filter(|folder| folder.join("run.sh").is_file());
    let mut folders: Vec<PathBuf> = folders.collect();
    folders.sort();
    assert!(folders.len() >= 5, "{folders:?}");
    for folder in folders {
        let output = Command::new("timeout")
            .args([TIMEOUT, "sh"])
            .arg(folder.join("run.sh"))
            .env("PATH", &path)
            .env("METE_MASTER", site.address())
            .env("FILM", site.path("work"))
            .stdin(Stdio::null())
            .output()
            .expect("it runs");
        let [stdout, stderr] =
            [&output.stdout, &output.stderr].map(|it| String::from_utf8_lossy(it));
        let name = folder.display();
        assert!(
            output.status.success(),
            "{name}: {}\n{stderr}",
            output.status
        );
        assert_eq!(stdout, expected_output(&folder), "{name}\n{stderr}");
    }
}
