//! Collects the licences of the crates that mete is built from, which must accompany its binary.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::fs;
use std::path::Path;

use anyhow::{Context, Result};
use serde_json::Value;

use super::toolchain::Arch;
use crate::process::{cargo, output};

const FILE_PREFIXES: [&str; 4] = ["COPYING", "COPYRIGHT", "LICEN", "NOTICE"];

/// Lists each crate with its licence, and then each distinct licence file.
pub(super) fn collect(arch: Arch) -> Result<String> {
    let mut metadata = cargo("metadata --locked --format-version=1 --filter-platform");
    metadata.arg(format!("{}-unknown-linux-gnu", arch.name()));
    let metadata: Value = serde_json::from_str(&output(&mut metadata)?)?;
    let packages = metadata["packages"].as_array().context("no packages")?;
    let mut text = "mete is built and tested with these crates.\n\n".to_owned();
    let mut crates_by_license: BTreeMap<Vec<u8>, Vec<&str>> = BTreeMap::new();
    for package in packages.iter().filter(|it| !it["source"].is_null()) {
        let [name, version, license, manifest] = ["name", "version", "license", "manifest_path"]
            .map(|key| package[key].as_str().unwrap_or_default());
        writeln!(text, "{name} {version}: {license}")?;
        for entry in fs::read_dir(Path::new(manifest).with_file_name(""))? {
            let entry = entry?;
            let file = entry.file_name().to_string_lossy().to_uppercase();
            if FILE_PREFIXES.iter().any(|it| file.starts_with(it)) && entry.path().is_file() {
                let license = fs::read(entry.path())?;
                crates_by_license.entry(license).or_default().push(name);
            }
        }
    }
    for (license, crates) in crates_by_license {
        let license = String::from_utf8_lossy(&license);
        writeln!(text, "\n==== {}\n\n{license}", crates.join(", "))?;
    }
    Ok(text)
}
