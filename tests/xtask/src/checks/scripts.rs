//! Lints scripts: ruff for Python, mypy for Python that is not a test, shellcheck for shell,
//! ESLint and TypeScript for JavaScript, and actionlint for GitHub's workflows.

use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::Result;

use crate::process::{self, command, is_installed, root, source_files};
use crate::python;
use crate::setup::{Tool, outcome};
use crate::tally::Tally;

/// Scripts that predate these checks. Do not add to this list.
const EXEMPT: &[&str] = &[
    ".ci/cache",
    ".ci/run",
    "framework-sdk/batch/examples/frames/film.py",
    "framework-sdk/batch/examples/frames/frame.py",
    "framework-sdk/batch/examples/frames/run.sh",
    "framework-sdk/batch/examples/mpi/job.sh",
    "framework-sdk/batch/examples/pricing/mean.py",
    "framework-sdk/batch/examples/pricing/run.sh",
    "framework-sdk/batch/examples/pricing/simulate.py",
    "framework-sdk/batch/examples/session/price.py",
    "framework-sdk/batch/examples/session/run.sh",
    "framework-sdk/batch/examples/session/sum.py",
    "framework-sdk/batch/examples/training/run.sh",
    "framework-sdk/batch/examples/training/train.py",
    "framework-sdk/batch/examples/words/count.py",
    "framework-sdk/batch/examples/words/run.sh",
    "framework-sdk/examples/python/hello.py",
];

#[derive(Debug, Default, PartialEq, Eq)]
struct Scripts {
    python: Vec<PathBuf>,
    /// Without tests, and without the package, which mypy checks as a whole.
    python_source: Vec<PathBuf>,
    shell: Vec<PathBuf>,
    javascript: Vec<PathBuf>,
}

impl Scripts {
    fn add(&mut self, path: &Path, content: &[u8]) {
        if EXEMPT.iter().any(|exempt| path == Path::new(exempt)) {
            return;
        }
        let first_line = content.split(|byte| *byte == b'\n').next();
        let shebang = first_line.and_then(|line| line.strip_prefix(b"#!"));
        let shebang = String::from_utf8_lossy(shebang.unwrap_or_default());
        let runs = |names: &[&str]| shebang.split(['/', ' ']).any(|word| names.contains(&word));
        let name = path.file_name().unwrap_or_default().to_string_lossy();
        if name.ends_with(".py") || runs(&["python", "python3"]) {
            self.python.push(path.to_owned());
            let is_test = name.starts_with("test_") || path.iter().any(|part| part == "tests");
            if !is_test && !path.starts_with(Path::new(python::PACKAGE).join("src")) {
                self.python_source.push(path.to_owned());
            }
        } else if name.ends_with(".sh") || runs(&["sh", "bash"]) {
            self.shell.push(path.to_owned());
        } else if name.ends_with(".js") {
            self.javascript.push(path.to_owned());
        }
    }
}

pub(crate) fn run() -> Result<Tally> {
    let mut scripts = Scripts::default();
    for file in source_files()? {
        scripts.add(&file, &std::fs::read(root().join(&file))?);
    }
    let mut tally = match is_installed("shellcheck") {
        true => lint(command("shellcheck").arg("--").args(&scripts.shell)),
        false => Tally::skipped("shellcheck is not installed"),
    };
    tally.add(outcome("ESLint and TypeScript", lint_javascript(&scripts)));
    tally.add(outcome("ruff and mypy", lint_python(&scripts)));
    tally.add(outcome("actionlint", lint_workflows()));
    Ok(tally)
}

fn lint(linter: &mut Command) -> Tally {
    outcome("scripts", process::run(linter).map(|()| Tally::passed()))
}

/// actionlint finds the workflows itself, and passes their scripts to shellcheck.
fn lint_workflows() -> Result<Tally> {
    let actionlint = Tool::ACTIONLINT.install()?.join("bin/actionlint");
    Ok(lint(&mut command(actionlint)))
}

fn lint_javascript(scripts: &Scripts) -> Result<Tally> {
    let programs = Tool::Web.install()?.join("node_modules/.bin");
    let run = |program: &str, flags: &str| {
        let mut linter = command(programs.join(program));
        lint(linter.args(flags.split(' ')).args(&scripts.javascript))
    };
    let mut tally = run("eslint", "--config .config/eslint.mjs");
    tally.add(run(
        "tsc",
        "--allowJs --checkJs --strict --noEmit --target es2022",
    ));
    Ok(tally)
}

fn lint_python(scripts: &Scripts) -> Result<Tally> {
    let mut ruff = command(Tool::Python.install()?.join("bin/ruff"));
    let mut tally = lint(ruff.args(["check", "--no-cache"]).args(&scripts.python));
    python::install_package()?;
    let mypy = || python::module("mypy --strict --cache-dir=../../target/mypy");
    tally.add(lint(mypy().args(["--package", "mete"])));
    // One at a time: mypy refuses two modules of the same name.
    for file in &scripts.python_source {
        tally.add(lint(mypy().arg(root().join(file))));
    }
    Ok(tally)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn selects_new_scripts_by_extension_or_shebang() {
        let mut scripts = Scripts::default();
        for (path, content) in [
            (".ci/run", "#!/usr/bin/env bash\n"),
            ("sdk/client.py", ""),
            ("sdk/tests/helper.py", ""),
            ("bin/sbatch", "#!/bin/sh -e\n"),
            ("ui/page.js", ""),
            ("src/lib.rs", "#![expect(sh)]\n"),
        ] {
            scripts.add(Path::new(path), content.as_bytes());
        }
        let expected = Scripts {
            python: vec!["sdk/client.py".into(), "sdk/tests/helper.py".into()],
            python_source: vec!["sdk/client.py".into()],
            shell: vec!["bin/sbatch".into()],
            javascript: vec!["ui/page.js".into()],
        };
        assert_eq!(scripts, expected);
    }
}
