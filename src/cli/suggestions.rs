//! Tests that the commands which errors and explanations suggest are accepted by the parser.

use std::path::Path;

use clap::error::ErrorKind;

use super::Cli;
use super::support::guard::guard;

/// Directories, and whether every `mete …` literal in them is a suggestion. Elsewhere it is one
/// if it follows one of the `MARKERS`.
const SOURCES: [(&str, bool); 9] = [
    ("broker/src/admin", true),
    ("framework-sdk/jobs/src", false),
    ("broker/replay/src", false),
    ("broker/ui/src", false),
    ("framework-sdk/cli/src", false),
    ("framework-sdk/local-kubernetes/src", false),
    ("framework-sdk/slurm/src", false),
    ("src", false),
    ("tests/bench/src", false),
];
const MARKERS: [&str; 2] = [".next(", "command ="];

/// Values of the placeholders for which `1` does not parse.
const SAMPLES: [(&str, &str); 5] = [
    ("{word}", "agent"),
    ("{amount}", "cpu=1"),
    ("{band}", "production"),
    ("HOST:PORT", "m1:7443"),
    (" mN", " m2"),
];

fn collect(path: &Path, all: bool, found: &mut Vec<String>) {
    if path.is_dir() {
        for entry in path.read_dir().expect("a directory") {
            collect(&entry.expect("an entry").path(), all, found);
        }
        return;
    }
    if path.ends_with("tests.rs") || path.ends_with("suggestions.rs") {
        return;
    }
    let text = std::fs::read_to_string(path).expect("source text");
    let code = text
        .split("#[cfg(test)]\nmod tests")
        .next()
        .unwrap_or_default();
    for (at, _) in code.match_indices("\"mete ") {
        let (before, literal) = (&code[..at], &code[at + 1..]);
        let before = before.trim_end().trim_end_matches("format!(").trim_end();
        if all || MARKERS.iter().any(|marker| before.ends_with(marker)) {
            found.extend(literal.split('"').next().map(str::to_owned));
        }
    }
}

/// Fills in the placeholders and cuts off pipes and redirections.
fn as_typed(template: &str) -> String {
    let mut line = template.to_owned();
    for (placeholder, sample) in SAMPLES {
        line = line.replace(placeholder, sample);
    }
    while let (Some(open), Some(close)) = (line.find('{'), line.find('}')) {
        line.replace_range(open..=close, "1");
    }
    line.split(['|', '<']).next().unwrap_or_default().to_owned()
}

#[test]
fn every_suggested_command_parses() {
    let mut templates = Vec::new();
    for (directory, all) in SOURCES {
        let directory = Path::new(env!("CARGO_MANIFEST_DIR")).join(directory);
        collect(&directory, all, &mut templates);
    }
    assert!(templates.len() > 80, "{templates:#?}");
    let refused = templates.iter().filter_map(|template| {
        // An ellipsis stands for flags that the user has to supply.
        let line = as_typed(template.trim_end_matches(" …"));
        let line = if line.ends_with(" --") {
            line + " sh"
        } else {
            line
        };
        let fault = match Cli::read(shlex::split(&line).expect("balanced quotes")) {
            Ok(cli) => guard(&cli).err()?.to_string(),
            Err(error) if error.kind() == ErrorKind::DisplayHelp => return None,
            Err(error) => error.to_string(),
        };
        Some(format!("{template}\n{fault}"))
    });
    let refused: Vec<String> = refused.collect();
    assert!(refused.is_empty(), "{}", refused.join("\n"));
}
