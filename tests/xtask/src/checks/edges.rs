//! Checks which crate may depend on which, and that no crate's top-level modules form a cycle.
//!
//! A workspace crate that is not in
//! the table is an error too. `docs/internals/architecture.md` gives the reasons for the layers.

use anyhow::Result;
use serde_json::Value;

use super::module_cycles;
use crate::process::metadata;
use crate::tally::Tally;

/// What one package may name in its manifest.
struct Rule {
    package: &'static str,
    /// Packages of ours, for the product and for build scripts.
    ours: &'static [&'static str],
    /// Packages of ours that only its tests may use.
    for_tests: &'static [&'static str],
    external: External,
}

/// Third-party crates.
enum External {
    /// Only these, and of tests and build scripts only those.
    Only {
        product: &'static [&'static str],
        tools: &'static [&'static str],
    },
    /// Anything that cargo-deny allows, except these.
    Except(&'static [&'static str]),
}

const PURE_TESTS: &[&str] = &["goldenscript", "proptest", "uuid"];
const WIRE_BUILD: &[&str] = &["prost", "protox", "tonic-prost-build", "proptest"];
/// With what opens connections: all who dial do it alike.
const WIRE: &[&str] = &[
    "futures-util",
    "hyper-util",
    "prost",
    "prost-types",
    "tonic",
    "tonic-health",
    "tonic-prost",
    "tonic-reflection",
    "tonic-types",
    "tokio",
    "uuid",
];
const CORE_ONLY: &[&str] = &["raft", "sled", "slog"];
const CORE_AND_DATABASE: &[&str] = &["raft", "sled", "slog", "sqlx", "tokio-postgres"];
const DOWN_TO_MODEL: &[&str] = &["mete-model"];
const CLIENT: &[&str] = &["mete-model", "mete-proto", "mete-common"];
const CLIENT_SIDE: &[&str] = &["mete-model", "mete-proto", "mete-common", "mete-client"];
const FRAMEWORK: &[&str] = &["mete-sdk", "mete-proto", "mete-common", "mete-client"];
const BATCH: &[&str] = &[
    "mete-sdk",
    "mete-proto",
    "mete-common",
    "mete-client",
    "mete-jobs",
];
const BROKER: &[&str] = &[
    "mete-model",
    "mete-proto",
    "mete-common",
    "mete-client",
    "mete-state",
    "mete-allocator",
];
const TESTING: &[&str] = &["mete-testing"];
const TEST_SUPPORT: &[&str] = &["mete-test-support"];
const TEST_BROKER: &[&str] = &[
    "mete-model",
    "mete-proto",
    "mete-common",
    "mete-client",
    "mete-broker",
    "mete-sdk",
    "mete-agent",
];
const SIMULATED: &[&str] = &[
    "mete-model",
    "mete-proto",
    "mete-common",
    "mete-client",
    "mete-state",
    "mete-allocator",
    "mete-broker",
    "mete-agent",
];
const CLI: &[&str] = &[
    "mete-model",
    "mete-proto",
    "mete-common",
    "mete-client",
    "mete-sdk",
    "mete-jobs",
];
const FRONT_END: &[&str] = &[
    "mete-model",
    "mete-proto",
    "mete-common",
    "mete-client",
    "mete-sdk",
    "mete-jobs",
    "mete-cli",
];
const LOCAL_KUBERNETES: &[&str] = &[
    "mete-model",
    "mete-common",
    "mete-client",
    "mete-agent",
    "mete-kubernetes",
    "mete-cli",
];
const REPLAY: &[&str] = &[
    "mete-model",
    "mete-proto",
    "mete-common",
    "mete-client",
    "mete-state",
    "mete-broker",
    "mete-jobs",
    "mete-batch",
    "mete-simulator",
    "mete-cli",
];
const JUDGES: &[&str] = &[
    "mete-model",
    "mete-state",
    "mete-broker",
    "mete-simulator",
    "mete-test-support",
];
const BENCH: &[&str] = &[
    "mete-model",
    "mete-proto",
    "mete-common",
    "mete-client",
    "mete-state",
    "mete-allocator",
    "mete-broker",
    "mete-agent",
    "mete-sdk",
    "mete-testing",
    "mete-simulator",
    "mete-replay",
    "mete-cli",
    "mete-local-kubernetes",
];
const BINARY: &[&str] = &[
    "mete-model",
    "mete-proto",
    "mete-common",
    "mete-client",
    "mete-state",
    "mete-broker",
    "mete-agent",
    "mete-sdk",
    "mete-testing",
    "mete-simulator",
    "mete-replay",
    "mete-jobs",
    "mete-batch",
    "mete-service",
    "mete-kubernetes",
    "mete-cli",
    "mete-slurm",
    "mete-ui",
    "mete-local-kubernetes",
];

const RULES: &[Rule] = &[
    pure("mete-model", &[], &["jiff", "serde", "uuid"]),
    pure("mete-state", DOWN_TO_MODEL, &[]),
    pure("mete-allocator", DOWN_TO_MODEL, &[]),
    Rule {
        package: "mete-proto",
        ours: DOWN_TO_MODEL,
        for_tests: &[],
        external: External::Only {
            product: WIRE,
            tools: WIRE_BUILD,
        },
    },
    rule("mete-common", DOWN_TO_MODEL, &[], CORE_ONLY),
    rule("mete-client", CLIENT, &[], CORE_ONLY),
    rule("mete-broker", BROKER, TEST_SUPPORT, &["kube", "clap"]),
    rule("mete-agent", CLIENT_SIDE, TEST_SUPPORT, CORE_ONLY),
    rule("mete-sdk", CLIENT_SIDE, &[], CORE_ONLY),
    rule("mete-jobs", FRAMEWORK, &[], CORE_AND_DATABASE),
    rule("mete-batch", BATCH, TESTING, CORE_ONLY),
    rule("mete-service", FRAMEWORK, TESTING, CORE_ONLY),
    rule("mete-kubernetes", FRAMEWORK, TESTING, CORE_ONLY),
    rule("mete-testing", TEST_BROKER, &[], CORE_ONLY),
    rule("mete-simulator", SIMULATED, TEST_SUPPORT, &["rand"]),
    rule("mete-cli", CLI, &[], CORE_ONLY),
    rule("mete-slurm", FRONT_END, &[], CORE_ONLY),
    rule("mete-ui", FRONT_END, &[], CORE_ONLY),
    rule("mete-local-kubernetes", LOCAL_KUBERNETES, &[], CORE_ONLY),
    rule("mete-replay", REPLAY, &[], CORE_ONLY),
    rule("mete-bench", BENCH, &[], CORE_ONLY),
    rule(
        "mete",
        BINARY,
        &["mete-test-support", "mete-bench"],
        CORE_ONLY,
    ),
    Rule {
        package: "mete-test-support",
        ours: &[],
        for_tests: &[],
        external: External::Only {
            product: &["rand_pcg", "rustix", "tokio"],
            tools: &[],
        },
    },
    rule("mete-judges", &[], JUDGES, CORE_ONLY),
    rule("mete-xtask", &[], TEST_SUPPORT, CORE_ONLY),
];

const fn pure(
    package: &'static str,
    ours: &'static [&'static str],
    product: &'static [&'static str],
) -> Rule {
    Rule {
        package,
        ours,
        for_tests: TEST_SUPPORT,
        external: External::Only {
            product,
            tools: PURE_TESTS,
        },
    }
}

const fn rule(
    package: &'static str,
    ours: &'static [&'static str],
    for_tests: &'static [&'static str],
    except: &'static [&'static str],
) -> Rule {
    Rule {
        package,
        ours,
        for_tests,
        external: External::Except(except),
    }
}

pub(crate) fn run() -> Result<Tally> {
    let metadata = metadata()?;
    let mut failures = check(&metadata);
    for target in list(&metadata["packages"])
        .iter()
        .flat_map(|it| list(&it["targets"]))
    {
        if matches!(text(&target["kind"][0]), "lib" | "bin") {
            failures.extend(module_cycles::find(text(&target["src_path"]).as_ref())?);
        }
    }
    Ok(Tally::from_failures(failures))
}

fn check(metadata: &Value) -> Vec<String> {
    let packages = list(&metadata["packages"]);
    let mut failures = Vec::new();
    if packages.is_empty() {
        failures.push("cargo metadata lists no packages".to_owned());
    }
    for package in packages {
        let name = text(&package["name"]);
        let manifest = manifest_of(package, metadata);
        let Some(rule) = RULES.iter().find(|rule| rule.package == name) else {
            failures.push(format!("{manifest}: {name} has no rule in {}", file!()));
            continue;
        };
        let dependencies = list(&package["dependencies"]).iter();
        let refused = dependencies.filter_map(|needed| judge(rule, needed));
        failures.extend(refused.map(|why| format!("{manifest}: {why}")));
    }
    failures
}

/// Why `rule` may not have this dependency, or nothing.
fn judge(rule: &Rule, needed: &Value) -> Option<String> {
    let (name, kind) = (text(&needed["name"]), text(&needed["kind"]));
    let package = rule.package;
    let for_tests = kind == "dev";
    if name == "mete" || name.starts_with("mete-") {
        if rule.ours.contains(&name) || (for_tests && rule.for_tests.contains(&name)) {
            return lean_agent(package, needed);
        }
        let only = rule.ours.join(", ");
        return Some(format!(
            "{package} may not depend on {name}, only on [{only}]"
        ));
    }
    match &rule.external {
        External::Except(except) if except.contains(&name) => {
            Some(format!("{package} must not depend on {name}"))
        }
        External::Except(_) => None,
        External::Only { product, .. } if product.contains(&name) => generator(package, needed),
        External::Only { tools, .. } if !kind.is_empty() && tools.contains(&name) => None,
        External::Only { product, .. } => {
            let only = product.join(", ");
            Some(format!(
                "{package} may not depend on {name}; allowed third-party crates: [{only}]"
            ))
        }
    }
}

/// The test broker and the simulator take the agent without its Linux host layer.
fn lean_agent(package: &str, needed: &Value) -> Option<String> {
    let heavy = needed["uses_default_features"].as_bool() == Some(true)
        || list(&needed["features"])
            .iter()
            .any(|feature| text(feature) == "node");
    let lean = package == "mete-testing" || package == "mete-simulator";
    (text(&needed["name"]) == "mete-agent" && lean && heavy)
        .then(|| format!("{package} must depend on mete-agent without its default features"))
}

/// `uuid` is a value in the pure crates: no feature that makes new ones.
fn generator(package: &str, needed: &Value) -> Option<String> {
    let makes_ids = |feature: &&Value| {
        let feature = text(feature);
        feature.starts_with("rng")
            || feature
                .strip_prefix('v')
                .is_some_and(|rest| rest.chars().all(|c| c.is_ascii_digit()))
    };
    let feature = list(&needed["features"]).iter().find(makes_ids)?;
    let pure = ["mete-model", "mete-state", "mete-allocator"].contains(&package);
    pure.then(|| {
        format!(
            "{package} enables uuid feature '{}', but must not generate ids",
            text(feature)
        )
    })
}

fn manifest_of(package: &Value, metadata: &Value) -> String {
    let path = text(&package["manifest_path"]);
    let root = text(&metadata["workspace_root"]);
    path.strip_prefix(root)
        .map_or(path, |rest| rest.trim_start_matches('/'))
        .to_owned()
}

fn list(value: &Value) -> &[Value] {
    value.as_array().map(Vec::as_slice).unwrap_or_default()
}

fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn diagnostics(package: &str, dependency: &Value) -> String {
        let metadata = json!({
            "workspace_root": "/w",
            "packages": [{
                "name": package,
                "manifest_path": "/w/some/Cargo.toml",
                "dependencies": [dependency],
            }],
        });
        check(&metadata)
            .iter()
            .map(|finding| format!("{finding}\n"))
            .collect()
    }

    #[test]
    fn allows_downward_edges() {
        assert_eq!(
            diagnostics(
                "mete-broker",
                &json!({ "name": "mete-state", "kind": null })
            ),
            ""
        );
        assert_eq!(
            diagnostics(
                "mete-batch",
                &json!({ "name": "mete-testing", "kind": "dev" })
            ),
            ""
        );
        assert_eq!(
            diagnostics("mete-state", &json!({ "name": "proptest", "kind": "dev" })),
            ""
        );
    }

    #[test]
    fn rejects_upward_and_sideways_edges() {
        for (package, needed) in [
            ("mete-model", "mete-proto"),
            ("mete-allocator", "mete-state"),
            ("mete-sdk", "mete-broker"),
            ("mete-batch", "mete-service"),
            ("mete-jobs", "mete-batch"),
            ("mete-cli", "mete-batch"),
            ("mete-cli", "mete-kubernetes"),
            ("mete-xtask", "mete-model"),
        ] {
            let diagnostics = diagnostics(package, &json!({ "name": needed, "kind": null }));
            assert!(
                diagnostics.contains(&format!("{package} may not depend on {needed}")),
                "{diagnostics}"
            );
        }
    }

    #[test]
    fn rejects_test_crates_in_product() {
        let diagnostics = diagnostics(
            "mete-batch",
            &json!({ "name": "mete-testing", "kind": null }),
        );

        assert!(
            diagnostics.contains("some/Cargo.toml: mete-batch may not depend"),
            "{diagnostics}"
        );
    }

    #[test]
    fn rejects_impure_dependencies() {
        let runtime = diagnostics("mete-state", &json!({ "name": "tokio", "kind": null }));
        let test_tool = diagnostics("mete-state", &json!({ "name": "proptest", "kind": null }));
        let uuid = json!({ "name": "uuid", "kind": null, "features": ["serde", "v4"] });
        let generator = diagnostics("mete-model", &uuid);

        assert!(runtime.contains("may not depend on tokio"), "{runtime}");
        assert!(
            test_tool.contains("may not depend on proptest"),
            "{test_tool}"
        );
        assert!(generator.contains("must not generate ids"), "{generator}");
    }

    #[test]
    fn test_broker_needs_minimal_agent() {
        let heavy = json!({ "name": "mete-agent", "kind": null, "uses_default_features": true });

        assert!(diagnostics("mete-testing", &heavy).contains("without its default features"));
    }

    #[test]
    fn rejects_package_without_rule() {
        assert!(diagnostics("mete-extra", &json!({ "name": "serde" })).contains("has no rule"));
        assert_eq!(check(&json!({})).len(), 1);
    }
}
