//! What each step of `ci` does. A step answers with its outcome, or with an error if it could
//! not even begin; both end up in the summary.

use super::{Context, Outcome};
use crate::args::{ConformanceOptions, PROCS, Side};
use crate::shell::{self, Ran, TestCount};
use crate::tidy::Finding;
use crate::tree::Tree;
use crate::{api, audit, cargo, conformance, docs, setup, tidy, tools};

/// One step: its name for `--only`, what it does for the reader, and the doing.
pub(crate) struct Step {
    pub(crate) name: &'static str,
    pub(crate) what: &'static str,
    pub(crate) run: fn(&Context<'_>) -> Result<Outcome, String>,
}

/// All steps in the order in which they run.
pub(crate) const STEPS: &[Step] = &[
    Step {
        name: "fmt",
        what: "the code is formatted",
        run: fmt,
    },
    Step {
        name: "tidy",
        what: "the rules of the house",
        run: tidy_rules,
    },
    Step {
        name: "docs",
        what: "links and pages of the documentation",
        run: docs_pages,
    },
    Step {
        name: "audit",
        what: "licences, sources and advisories",
        run: audit_packages,
    },
    Step {
        name: "api",
        what: "rules of the API, and that it breaks nobody",
        run: api_rules,
    },
    Step {
        name: "clippy",
        what: "lints of the workspace, all targets",
        run: clippy,
    },
    Step {
        name: "lean",
        what: "the agent builds without its Linux rooms",
        run: lean,
    },
    Step {
        name: "tests",
        what: "every test of the workspace",
        run: tests,
    },
    Step {
        name: "conformance",
        what: "a fixed part of the suite of Kubernetes, at a node of mete",
        run: conformance_subset,
    },
    Step {
        name: "simulate",
        what: "hundreds of simulated histories, and every broken variant",
        run: simulate,
    },
    Step {
        name: "rustdoc",
        what: "the code's documentation builds",
        run: rustdoc,
    },
];

fn fmt(context: &Context<'_>) -> Result<Outcome, String> {
    if let Some(missing) = lacks_component(context, "fmt", "rustfmt") {
        return Ok(missing);
    }
    cargo_step(
        context,
        &["fmt", "--all", "--check"],
        &[],
        "run `cargo fmt --all`",
    )
}

fn clippy(context: &Context<'_>) -> Result<Outcome, String> {
    if let Some(missing) = lacks_component(context, "clippy", "clippy") {
        return Ok(missing);
    }
    let args = [
        "clippy",
        "--locked",
        "--workspace",
        "--all-targets",
        "--",
        "-D",
        "warnings",
    ];
    cargo_step(context, &args, &[], "see the lints above")
}

/// Everything but the binary, without default features: integrators build the agent like that.
///
/// The other steps cannot see it break, since the binary turns the feature `node` on for all.
/// Choosing the workspace and not the one package keeps the features of the dependencies, so
/// that they are not compiled again.
fn lean(context: &Context<'_>) -> Result<Outcome, String> {
    if let Some(missing) = lacks_component(context, "clippy", "clippy") {
        return Ok(missing);
    }
    let args = [
        "clippy",
        "--locked",
        "--workspace",
        "--exclude",
        "mete",
        "--no-default-features",
        "--",
        "-D",
        "warnings",
    ];
    cargo_step(context, &args, &[], "something outside `node` needs it")
}

fn tests(context: &Context<'_>) -> Result<Outcome, String> {
    // The next step simulates for longer, and several times as fast.
    let mut variables = vec![("METE_SIMULATE_SECONDS", "4")];
    if context.skips_fail {
        variables.push(("METE_ALL", "1"));
    }
    let args = ["test", "--locked", "--workspace", "--no-fail-fast"];
    let mut command = cargo::command(context.root, &args);
    command.envs(variables);
    // Tests wait more than they work: twice as many at a time as there are processors.
    if std::env::var_os("RUST_TEST_THREADS").is_none() {
        let cores = std::thread::available_parallelism().map_or(1, usize::from);
        command.env("RUST_TEST_THREADS", cores.saturating_mul(2).to_string());
    }
    // In a complete run the builds that follow use what time is left.
    let beside = if context.skips_fail {
        let simulator = [&SIMULATE[..], &["--no-run"]].concat();
        let builds = [&simulator[..], &["build", "--locked"]];
        let idle = |args: &[&str]| cargo::idle_command(context.root, args);
        builds.into_iter().map(idle).collect()
    } else {
        Vec::new()
    };
    let ran = shell::stream_beside(command, beside)?;
    Ok(judged_run("test", ran, "see the failed tests above"))
}

fn conformance_subset(context: &Context<'_>) -> Result<Outcome, String> {
    if !setup::is_root() || !tools::has_go() {
        return Ok(Outcome::missing("the suite needs root, and Go to be built"));
    }
    let options = ConformanceOptions {
        focus: None,
        subset: true,
        procs: PROCS,
        sides: &[Side::Mete],
    };
    if conformance::run(context.root, &options)? {
        return Ok(Outcome::passed(""));
    }
    Err("a spec that has passed before fails; see above".to_owned())
}

/// What the simulator's tests are called with.
const SIMULATE: [&str; 11] = [
    "test",
    "--config",
    "tests/simulator/fast.toml",
    "--locked",
    "--workspace",
    "--test",
    "seeds",
    "--test",
    "variants",
    "--test",
    "quota",
];

/// The simulator with optimisation: a build of its own, so that all others stay quick to compile.
/// The whole workspace is chosen so that the dependencies keep their features, and are not compiled
/// again.
fn simulate(context: &Context<'_>) -> Result<Outcome, String> {
    let variables = [("METE_SIMULATE_SECONDS", "60"), ("METE_ALL_VARIANTS", "1")];
    cargo_step(context, &SIMULATE, &variables, "see the seeds above")
}

fn rustdoc(context: &Context<'_>) -> Result<Outcome, String> {
    let args = ["doc", "--locked", "--workspace", "--no-deps"];
    cargo_step(
        context,
        &args,
        &[("RUSTDOCFLAGS", "-D warnings")],
        "see the warnings above",
    )
}

fn tidy_rules(context: &Context<'_>) -> Result<Outcome, String> {
    Ok(judged(&tidy::run(&Tree::read(context.root)?)?, ""))
}

fn docs_pages(context: &Context<'_>) -> Result<Outcome, String> {
    Ok(judged(&docs::check(&Tree::read(context.root)?), ""))
}

fn audit_packages(context: &Context<'_>) -> Result<Outcome, String> {
    let audit = audit::run(context.root)?;
    Ok(judged(&audit.findings, &audit.note))
}

fn api_rules(context: &Context<'_>) -> Result<Outcome, String> {
    let Some(buf) = tools::buf(context.root) else {
        let why = "buf is missing: cargo xtask setup installs it where there is npm";
        return Ok(Outcome::missing(why));
    };
    let tail = api::check(&buf, context.root, &context.root.join("proto"))?;
    if tail.is_empty() {
        return Ok(Outcome::passed(""));
    }
    Ok(Outcome::Failed {
        note: "buf found something; proto/buf.yaml says which rules hold".to_owned(),
        tail,
        tests: TestCount::default(),
    })
}

fn judged(findings: &[Finding], note: &str) -> Outcome {
    let lines: Vec<String> = findings.iter().map(Finding::to_string).collect();
    for line in &lines {
        println!("{line}");
    }
    if lines.is_empty() {
        return Outcome::passed(note);
    }
    let note = tidy::sum(findings);
    Outcome::Failed {
        note,
        tail: lines,
        tests: TestCount::default(),
    }
}

fn cargo_step(
    context: &Context<'_>,
    args: &[&str],
    variables: &[(&str, &str)],
    advice: &str,
) -> Result<Outcome, String> {
    let mut command = cargo::command(context.root, args);
    command.envs(variables.iter().copied());
    let what = args.first().copied().unwrap_or_default();
    Ok(judged_run(what, shell::stream(command)?, advice))
}

fn judged_run(what: &str, ran: Ran, advice: &str) -> Outcome {
    let Ran {
        success,
        tail,
        tests,
    } = ran;
    if success {
        return Outcome::Passed {
            note: String::new(),
            tests,
        };
    }
    let note = format!("cargo {what} failed; {advice}");
    Outcome::Failed { note, tail, tests }
}

/// The skip for a part of the toolchain that is not installed, or nothing if it is there.
fn lacks_component(context: &Context<'_>, tool: &str, component: &str) -> Option<Outcome> {
    let there = cargo::command(context.root, &[tool, "--version"])
        .output()
        .is_ok_and(|output| output.status.success());
    (!there).then(|| {
        Outcome::missing(format!(
            "{component} is missing: rustup component add {component}"
        ))
    })
}
