//! Checks that each pure crate's `.clippy.toml` repeats the root's rules. Clippy reads only the
//! nearest file and merges nothing.

use std::collections::BTreeSet;

use anyhow::Result;

use crate::process::{read, root};
use crate::tally::Tally;

const PURE_CRATES: [&str; 3] = ["proto/model", "broker/state", "broker/allocator"];

/// Sources of nondeterminism, which the pure crates forbid as well.
const IMPURE: [&str; 7] = [
    "std::collections::HashMap",
    "std::collections::HashSet",
    "std::thread::sleep",
    "std::time::Instant",
    "std::time::SystemTime",
    "std::time::SystemTime::now",
    "uuid::Uuid::new_v4",
];

pub(crate) fn run() -> Result<Tally> {
    let config = |folder: &str| read(&root().join(folder).join(".clippy.toml"));
    let mut failures = Vec::new();
    for folder in PURE_CRATES {
        for name in missing(&config("")?, &config(folder)?)? {
            failures.push(format!("{folder}/.clippy.toml does not forbid {name}"));
        }
    }
    Ok(Tally::from_failures(failures))
}

fn missing(root: &str, own: &str) -> Result<Vec<String>> {
    let mut required = disallowed(root)?;
    required.extend(IMPURE.map(str::to_owned));
    Ok(required.difference(&disallowed(own)?).cloned().collect())
}

fn disallowed(config: &str) -> Result<BTreeSet<String>> {
    let config: toml::Table = config.parse()?;
    let entries = config.values().filter_map(toml::Value::as_array).flatten();
    let paths = entries.filter_map(|entry| entry.get("path")?.as_str());
    Ok(paths.map(str::to_owned).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reports_missing_root_rule() {
        let root = r#"disallowed-methods = [{ path = "a::b" }, { path = "a::c" }]"#;
        let own = r#"disallowed-methods = [{ path = "a::b" }]"#;
        let missing = missing(root, own).expect("valid TOML");
        assert_eq!(missing[..2], ["a::c", "std::collections::HashMap"]);
    }
}
