//! Checks the public crates against each release with cargo-semver-checks.
//!
//! New reason codes, protobuf fields and RPCs are allowed, although Rust sees them as breaking. So
//! the rustdoc JSON of both versions is edited to declare those types open before it is compared.
//! buf checks what this hides: that no field or RPC was removed or changed.

use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use serde_json::{Value, json};

use crate::RELEASES;
use crate::process::{self, cargo, command, read, root};
use crate::setup::Tool;
use crate::tally::Tally;

const PUBLIC_CRATES: [&str; 4] = ["mete-model", "mete-proto", "mete-sdk", "mete-testing"];

pub(crate) fn run() -> Result<Tally> {
    let checker = Tool::SemverChecks
        .install()?
        .join("bin/cargo-semver-checks");
    let current = document(root())?;
    let mut tally = Tally::default();
    for commit in RELEASES {
        let released = document(&Tool::ReleaseSource(commit).install()?)?;
        for (name, (released, current)) in PUBLIC_CRATES.iter().zip(released.iter().zip(&current)) {
            let mut check = command(&checker);
            check.args(["semver-checks", "--release-type=minor"]);
            check.arg("--baseline-rustdoc").arg(released);
            check.arg("--current-rustdoc").arg(current);
            let failure = process::run(&mut check).err();
            let failure = failure.map(|_| format!("semver: {name} breaks the API of {commit}"));
            tally.add(Tally::from_failures(failure.into_iter().collect()));
        }
    }
    Ok(tally)
}

/// Writes the edited rustdoc JSON of each public crate of a checkout.
fn document(checkout: &Path) -> Result<Vec<PathBuf>> {
    // JSON output is unstable. Enabling it changes what build scripts do, hence another directory.
    let target = checkout.join("target/semver");
    let flags = "-Zunstable-options --output-format=json --document-private-items \
                 --document-hidden-items --cap-lints=allow";
    let mut doc = cargo("doc --quiet --locked --no-deps --lib --features=mete-proto/serve");
    doc.args(PUBLIC_CRATES.map(|name| format!("--package={name}")));
    doc.envs([("RUSTC_BOOTSTRAP", "1"), ("RUSTDOCFLAGS", flags)]);
    process::run(doc.env("CARGO_TARGET_DIR", &target).current_dir(checkout))?;
    let edit = |name: &&str| {
        let file = format!("{}.json", name.replace('-', "_"));
        let mut api: Value = serde_json::from_str(&read(&target.join("doc").join(&file))?)?;
        let items = api["index"].as_object_mut().context("no item index")?;
        items.values_mut().for_each(allow_additions);
        let edited = target.join(file);
        std::fs::write(&edited, api.to_string())?;
        Ok(edited)
    };
    PUBLIC_CRATES.iter().map(edit).collect()
}

fn allow_additions(item: &mut Value) {
    let file = item["span"]["filename"].as_str().unwrap_or_default();
    let is_generated = file.contains("/out/");
    let is_reason_code = item["name"] == "Code" && file.ends_with("src/reason.rs");
    if !is_generated && !is_reason_code {
        return;
    }
    let is_type = ["struct", "enum"].map(|kind| item["inner"].get(kind).is_some());
    if let Some(service_methods) = item.pointer_mut("/inner/trait/items") {
        *service_methods = json!([]);
    } else if is_type.contains(&true)
        && let Some(attributes) = item["attrs"].as_array_mut()
    {
        attributes.push(json!("non_exhaustive"));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_exempt_types_may_grow() {
        let may_grow = |name: &str, kind: &str, file: &str| {
            let mut item = json!({
                "name": name, "span": { "filename": file }, "attrs": [], "inner": { kind: {} },
            });
            allow_additions(&mut item);
            item["attrs"] == json!(["non_exhaustive"])
        };
        assert!(may_grow("Code", "enum", "proto/model/src/reason.rs"));
        assert!(may_grow("Offer", "struct", "build/x/out/mete.types.v1.rs"));
        assert!(!may_grow("Claim", "struct", "proto/model/src/demand.rs"));
    }
}
