//! Runs the commands in the manual's `console` blocks and compares their output with the page.

use std::path::Path;

use crate::support::{Site, holds, until};

/// A command on the page, and its expected output.
struct Example {
    command: Vec<String>,
    expected: Vec<String>,
}

/// Commands in blocks that begin with "```console".
fn examples(page: &str) -> Vec<Example> {
    let mut all: Vec<Example> = Vec::new();
    let mut is_inside = false;
    for line in page.lines() {
        if line.starts_with("```") {
            is_inside = line == "```console";
        } else if let Some(command) = line.strip_prefix("$ mete ").filter(|_| is_inside) {
            all.push(Example {
                command: shlex::split(command).expect("balanced quotes"),
                expected: Vec::new(),
            });
        } else if let Some(last) = all.last_mut().filter(|_| is_inside) {
            last.expected.push(line.to_owned());
        }
    }
    all
}

/// Whether a word is a plan id such as `p-3-17`, which differs on each run.
fn is_plan(word: &str) -> bool {
    let numbers = word
        .strip_prefix("p-")
        .and_then(|rest| rest.split_once('-'));
    let is_number = |text: &str| !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit());
    numbers.is_some_and(|(term, number)| is_number(term) && is_number(number))
}

/// Whether a printed line matches the expected one, in which `…` stands for any words.
fn line_matches(expected: &[&str], printed: &[&str]) -> bool {
    match (expected, printed) {
        ([], []) => true,
        (["…", rest @ ..], _) => (0..=printed.len()).any(|at| {
            let tail = printed.get(at..).unwrap_or_default();
            line_matches(rest, tail)
        }),
        ([first, rest @ ..], [word, tail @ ..]) => {
            (first == word || is_plan(first) && is_plan(word)) && line_matches(rest, tail)
        }
        ([], _) | (_, []) => false,
    }
}

/// The first expected line that is not printed in order.
fn missing(expected: &[String], printed: &str) -> Option<String> {
    let mut lines = printed.lines();
    let words = |line: &str| {
        line.split_whitespace()
            .map(str::to_owned)
            .collect::<Vec<_>>()
    };
    expected
        .iter()
        .filter(|line| !line.is_empty())
        .find_map(|line| {
            let wanted = words(line);
            let wanted: Vec<&str> = wanted.iter().map(String::as_str).collect();
            let found = lines.any(|printed| {
                let printed: Vec<&str> = printed.split_whitespace().collect();
                line_matches(&wanted, &printed)
            });
            (!found).then(|| line.clone())
        })
}

/// Read-only commands may be repeated until their output matches.
fn is_read_only(command: &[String]) -> bool {
    let words: Vec<&str> = command.iter().take(2).map(String::as_str).collect();
    matches!(
        words[..],
        ["why", _] | ["quota", "tree" | "plan" | "history"]
    )
}

#[test]
fn quick_start() {
    follow("docs/quick-start.md", &Site::dev(&["--nodes", "1"]));
}

#[test]
fn quota_example() {
    let site = Site::dev(&[
        "--nodes",
        "0",
        "--fake",
        "2",
        "--role",
        "physics",
        "--role",
        "chemistry",
    ]);
    follow("docs/quota.md", &site);
}

fn follow(page: &str, site: &Site) {
    let page = Path::new(env!("CARGO_MANIFEST_DIR")).join(page);
    let all = examples(&std::fs::read_to_string(page).expect("the page"));
    assert!(all.len() >= 10, "the page has {} commands", all.len());
    let mut plan = String::new();
    for Example { command, expected } in all {
        let words = command.iter();
        let words = words.map(|word| if is_plan(word) { &plan } else { word });
        let words: Vec<&str> = words.map(String::as_str).collect();
        let output = until(&format!("what the page shows of {command:?}"), || {
            let answer = site.mete(&words);
            let is_done = answer.code == 0;
            assert!(is_done || is_read_only(&command), "{answer}");
            let printed = answer.stdout.clone();
            let missing = missing(&expected, &printed);
            assert!(
                missing.is_none() || is_read_only(&command),
                "{missing:?}: {answer}"
            );
            holds(is_done && missing.is_none(), || {
                format!("{missing:?} in {answer}")
            })?;
            Ok(printed)
        });
        let mut plans = output.split_whitespace().filter(|word| is_plan(word));
        if let Some(known) = plans.next_back() {
            known.clone_into(&mut plan);
        }
    }
}
