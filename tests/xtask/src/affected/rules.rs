//! What neither Cargo nor the tests' source says about the reach of a change.
//!
//! An omission here runs more of the gate, never less: a crate that is not a [`Part`] affects every
//! test of the binary, a folder that is not a [`Harness`] uses every part, and a step without a
//! [`StepRule`] always runs.

/// Whether `path` is the file, folder or module `pattern` or lies in it. `*END` matches any path
/// with that end, and `*.` one without an extension.
pub(super) fn matches(path: &str, pattern: &str) -> bool {
    if pattern == "*." {
        return std::path::Path::new(path).extension().is_none();
    }
    if let Some(end) = pattern.strip_prefix('*') {
        return path.ends_with(end);
    }
    let rest = path.strip_prefix(pattern);
    rest.is_some_and(|it| it.is_empty() || it.starts_with(['/', '.']))
}

pub(super) fn matches_any(path: &str, patterns: &[&str]) -> bool {
    patterns.iter().any(|pattern| matches(path, pattern))
}

/// Text that affects only the tests that name it.
pub(super) const PAGES: &[&str] = &["docs", "*.md"];

/// The source of the binary's own crate.
pub(super) const BINARY_SOURCE: &[&str] = &["src", "docs/errors"];

/// A crate of the binary that only some commands run. A test that has none of its words does not.
pub(super) struct Part {
    pub(super) name: &'static str,
    pub(super) words: &'static [&'static str],
}

const KUBERNETES: &[&str] = &["kube", "kubernetes", "kubelet", "kubectl", "pod", "pods"];

pub(super) const PARTS: &[Part] = &[
    part("mete-batch", &["batch", "sbatch", "job", "jobs", "ps"]),
    part("mete-bench", &["bench", "simulate"]),
    part("mete-kubernetes", KUBERNETES),
    part("mete-local-kubernetes", KUBERNETES),
    part("mete-replay", &["replay", "schema"]),
    part("mete-service", &["service"]),
    part("mete-simulator", &["simulate", "rebalance"]),
    part("mete-ui", &["ui", "chromium"]),
];

const fn part(name: &'static str, words: &'static [&'static str]) -> Part {
    Part { name, words }
}

/// A folder of tests that start the binary.
pub(super) struct Harness {
    pub(super) folder: &'static str,
    /// The parts that its fixtures use for a test that does not mention them.
    pub(super) parts: &'static [&'static str],
}

pub(super) const E2E: &str = "tests/e2e";

pub(super) const HARNESSES: &[Harness] = &[
    harness(E2E, &["mete-batch"]),
    harness("framework-sdk/python/tests", &[]),
    harness("tests/slurm", &["mete-batch"]),
    harness("tests/ui", &["mete-batch", "mete-ui"]),
];

const fn harness(folder: &'static str, parts: &'static [&'static str]) -> Harness {
    Harness { folder, parts }
}

/// The modules that all tests of a harness share. They mention parts that few of those use.
pub(super) const FIXTURES: &[&str] = &["main", "support", "conftest"];

/// The code that some suites are about. A change to it also runs their long tests.
pub(super) struct Subject {
    pub(super) suites: &'static [&'static str],
    pub(super) code: &'static [&'static str],
}

/// A suite's first row applies.
pub(super) const SUBJECTS: &[Subject] = &[
    subject(&["tests/e2e/history"], &["framework-sdk/batch/src/history"]),
    subject(
        &["tests/e2e/jobs", "tests/e2e/scripts"],
        &[
            "framework-sdk/batch/src",
            "framework-sdk/jobs/src",
            "src/cli/batch",
        ],
    ),
    subject(
        &[
            "tests/e2e/kubelet",
            "tests/e2e/kubernetes",
            "tests/e2e/rolling_update",
        ],
        &[
            "framework-sdk/kubernetes/src",
            "agent/src/kubelet",
            "src/daemon/kube",
        ],
    ),
    subject(
        &[
            "tests/e2e/every_command",
            "tests/e2e/first_steps",
            "tests/e2e/interface",
            "tests/e2e/settings",
            "tests/e2e/top",
            "tests/e2e/wrong_input",
        ],
        &["src", "framework-sdk/cli/src"],
    ),
    subject(
        &[E2E],
        &["src/daemon", "agent/src", "broker/src", "broker/state/src"],
    ),
    subject(
        &["framework-sdk/python/tests"],
        &["framework-sdk/python/src"],
    ),
    subject(&["tests/slurm"], &["framework-sdk/slurm/src"]),
    subject(&["tests/ui"], &["broker/ui/src"]),
];

const fn subject(suites: &'static [&'static str], code: &'static [&'static str]) -> Subject {
    Subject { suites, code }
}

/// When a step runs that is not narrowed to suites.
pub(super) struct StepRule {
    pub(super) step: &'static str,
    /// A change to these runs it.
    pub(super) inputs: &'static [&'static str],
    /// What affects one of these suites can affect it too.
    pub(super) suites: &'static [&'static str],
}

const MANIFESTS: &[&str] = &["*Cargo.toml", "Cargo.lock"];
const RUST: &[&str] = &["*.rs", "*.proto", "*Cargo.toml", "*.clippy.toml"];
const SCRIPTS: &[&str] = &["*.py", "*.sh", "*.js", "*.", "*.proto", "*pyproject.toml"];
const PUBLIC_API: &[&str] = &[
    "proto/mete",
    "proto/src",
    "proto/model/src",
    "framework-sdk/src",
    "framework-sdk/testing/src",
];
const KUBERNETES_SUITES: &[&str] = &["tests/e2e/kubelet", "tests/e2e/kubernetes"];
/// The binary's unit tests, which depend on every crate of the product.
const PRODUCT: &[&str] = &["src"];

#[rustfmt::skip]
pub(super) const STEPS: &[StepRule] = &[
    step("fmt", &["*.rs"], &[]),
    step("edges", RUST, &[]),
    step("book", PAGES, &[]),
    step("scripts", SCRIPTS, &[]),
    step("deny", MANIFESTS, &[]),
    step("api", &["proto/mete", "proto/buf.yaml", "tests/releases.txt"], &[]),
    step("clippy", RUST, &[]),
    step("demo-build", &["src", "*Cargo.toml"], PRODUCT),
    step("shared-build", MANIFESTS, &[]),
    step("advisories", MANIFESTS, &[]),
    step("features", MANIFESTS, PRODUCT),
    step("rustdoc", PUBLIC_API, PRODUCT),
    step("fresh-seeds", &["broker/simulator", "broker/state/src"], PRODUCT),
    step("oracle", &["broker/allocator/src", "broker/src/leader", "tests/judges"], &["tests/judges", "broker/replay"]),
    step("long-tests", &[], &["agent", "broker", "tests/xtask"]),
    step("e2e", &[], &[E2E]),
    step("e2e-kubernetes", &[], KUBERNETES_SUITES),
    step("python-long", &[], &["framework-sdk/python/tests", "tests/ui"]),
    step("slurm", &[], &["tests/slurm"]),
    step("matrix", &[], &["tests/matrix"]),
    step("upgrades", &["broker/src/format", "agent/src/checkpoint"], PRODUCT),
    step("packages", &["src/package", "tests/xtask/src/package"], PRODUCT),
    step("conformance", &["framework-sdk/kubernetes/src", "tests/conformance"], KUBERNETES_SUITES),
    step("vm", &["agent/src/cgroup", "agent/src/runtime", "tests/e2e/vm", "tests/guest"], &["agent", "tests/e2e/vm"]),
    step("arm", &["tests/guest/arm", "tests/xtask/src/package"], PRODUCT),
];

const fn step(
    step: &'static str,
    inputs: &'static [&'static str],
    suites: &'static [&'static str],
) -> StepRule {
    StepRule {
        step,
        inputs,
        suites,
    }
}
