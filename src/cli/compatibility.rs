//! Checks that the parser accepts every command, operand and flag of every earlier release.
//!
//! The lists are described in `tests/e2e/compatibility`. This is a unit test because starting a
//! process for each of their several thousand command lines would take minutes.

use std::collections::BTreeMap;
use std::path::Path;

use clap::CommandFactory;
use clap::error::ErrorKind;
use serde::Deserialize;

use super::Cli;
use super::support::guard::guard;

#[derive(Deserialize)]
struct Release {
    global: Vec<String>,
    commands: BTreeMap<String, Command>,
}

#[derive(Deserialize)]
struct Command {
    operands: Vec<String>,
    flags: Vec<String>,
}

fn releases() -> Vec<Release> {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/e2e/compatibility");
    let entries = std::fs::read_dir(root).expect("the fixtures").flatten();
    let files = entries.filter_map(|entry| std::fs::read(entry.path().join("commands.json")).ok());
    files
        .map(|bytes| serde_json::from_slice(&bytes).expect("a command list"))
        .collect()
}

/// Rendering help would take most of the test's time.
fn without_help_text(command: clap::Command) -> clap::Command {
    command.override_help("").mut_subcommands(without_help_text)
}

#[test]
fn released_commands_and_flags_still_parse() {
    let releases = releases();
    assert!(!releases.is_empty());
    let mut parser = without_help_text(Cli::command());
    let mut check = |line: String, expected: Option<ErrorKind>| {
        let result = parser.try_get_matches_from_mut(line.split_whitespace());
        let error = result.err();
        let kind = error.as_ref().map(clap::Error::kind);
        assert_eq!(kind, expected, "{line}: {error:?}");
    };
    // The parser reaches a trailing help flag only if it accepted everything before it. That tests
    // one flag without the operands and other flags that it requires.
    let help = Some(ErrorKind::DisplayHelp);
    check("mete -V".to_owned(), Some(ErrorKind::DisplayVersion));
    check("mete --version".to_owned(), Some(ErrorKind::DisplayVersion));
    for release in releases {
        for flag in &release.global {
            check(format!("mete {flag} status"), None);
        }
        for (path, command) in &release.commands {
            for operands in &command.operands {
                check(format!("mete {path} {operands}"), None);
            }
            for flag in command.flags.iter().chain(&release.global) {
                check(format!("mete {path} {flag} -h"), help);
            }
        }
    }
}

#[test]
fn released_global_flags_are_accepted() {
    let guarded = ["--check", "--watch", "--local", "--dry-run"];
    for (path, command) in releases().into_iter().flat_map(|release| release.commands) {
        for flag in command
            .flags
            .iter()
            .filter(|flag| guarded.contains(&flag.as_str()))
        {
            let is_accepted = command.operands.iter().any(|operands| {
                let line = format!("mete {path} {flag} {operands}");
                Cli::read(line.split_whitespace()).is_ok_and(|cli| guard(&cli).is_ok())
            });
            assert!(is_accepted, "mete {path} {flag}");
        }
    }
}
