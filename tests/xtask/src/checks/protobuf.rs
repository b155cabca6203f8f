//! Lints the protobuf API with buf and checks it for breaking changes since the last release.

use std::path::Path;

use anyhow::Result;

use crate::last_release;
use crate::process::{command, is_installed, output, root};
use crate::setup::Tool;
use crate::tally::Tally;

const BUF: &str = "node_modules/.bin/buf";

pub(crate) fn run() -> Result<Tally> {
    if !is_installed(Tool::Buf.installer()) {
        return Ok(Tally::skipped("buf needs npm"));
    }
    let buf = Tool::Buf.install()?.join(BUF);
    Ok(Tally::from_failures(check(&buf, &root().join("proto"))))
}

fn check(buf: &Path, folder: &Path) -> Vec<String> {
    let run = |args: &[&str]| output(command(buf).args(args).arg(folder)).err();
    // By default, buf looks for the commit only among the last 50.
    let released = format!(
        ".#format=git,ref={},depth=100000,subdir=proto",
        last_release()
    );
    let errors = [run(&["breaking", "--against", &released]), run(&["lint"])];
    let errors = errors.into_iter().flatten();
    errors.map(|error| format!("{error:#}")).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn copy(from: &Path, to: &Path) {
        std::fs::create_dir_all(to).expect("a folder");
        for entry in std::fs::read_dir(from).expect("a folder") {
            let path = entry.expect("an entry").path();
            let name = path.file_name().expect("a name");
            if path.is_dir() {
                copy(&path, &to.join(name));
            } else {
                std::fs::copy(&path, to.join(name)).expect("a copy");
            }
        }
    }

    #[test]
    fn breaking_changes_and_missing_comments_fail() {
        let Some(buf) = mete_test_support::tool(&format!("buf/{BUF}")) else {
            return;
        };
        let (root, scratch) = (root(), tempfile::tempdir().expect("a directory"));
        let folder = scratch.path();
        copy(&root.join("proto/mete"), &folder.join("mete"));
        std::fs::copy(root.join("proto/buf.yaml"), folder.join("buf.yaml")).expect("a copy");
        let file = folder.join("mete/events/v1/events.proto");
        let text = std::fs::read_to_string(&file).expect("the file");
        let found_with = |from: &str, to: &str| {
            assert!(text.contains(from), "{from} is gone from the file");
            std::fs::write(&file, text.replace(from, to)).expect("written");
            check(&buf, folder).join("\n")
        };

        let unchanged = found_with("", "");
        let removed = found_with("  string object = 5;\n", "");
        let renumbered = found_with("string object = 5;", "string object = 15;");
        let added = found_with("string object = 5;", "string object = 5; string more = 15;");
        let silent = found_with("// Something that happened, once.\n", "");

        assert_eq!(unchanged, "");
        assert!(removed.contains("field \"5\""), "{removed}");
        assert!(renumbered.contains("field \"5\""), "{renumbered}");
        assert_eq!(added, "", "more may always come");
        assert!(silent.contains("\"Event\" should have a"), "{silent}");
    }
}
