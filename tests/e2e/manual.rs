//! Runs the commands in the manual's `console` blocks and compares their output with the page.

use std::path::Path;

use crate::support::{Site, holds, until};

/// A command of the page, and the lines that it shows below it.
struct Typed {
    command: Vec<String>,
    shown: Vec<String>,
}

/// Commands in blocks that begin with "```console".
fn typed(page: &str) -> Vec<Typed> {
    let mut all: Vec<Typed> = Vec::new();
    let mut is_inside = false;
    for line in page.lines() {
        if line.starts_with("```") {
            is_inside = line == "```console";
        } else if let Some(command) = line.strip_prefix("$ mete ").filter(|_| is_inside) {
            all.push(Typed {
                command: shlex::split(command).expect("balanced quotes"),
                shown: Vec::new(),
            });
        } else if let Some(last) = all.last_mut().filter(|_| is_inside) {
            last.shown.push(line.to_owned());
        }
    }
    all
}

/// `p-3-17`: another one each time.
fn is_plan(word: &str) -> bool {
    let numbers = word
        .strip_prefix("p-")
        .and_then(|rest| rest.split_once('-'));
    let is_number = |text: &str| !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit());
    numbers.is_some_and(|(term, number)| is_number(term) && is_number(number))
}

/// Whether a printed line is the one that is shown; `…` stands for any words.
fn is_shown(shown: &[&str], printed: &[&str]) -> bool {
    match (shown, printed) {
        ([], []) => true,
        (["…", rest @ ..], _) => (0..=printed.len()).any(|at| {
            let behind = printed.get(at..).unwrap_or_default();
            is_shown(rest, behind)
        }),
        ([first, rest @ ..], [word, behind @ ..]) => {
            (first == word || is_plan(first) && is_plan(word)) && is_shown(rest, behind)
        }
        ([], _) | (_, []) => false,
    }
}

/// The first line of the page that is not printed behind those before it.
fn missing(shown: &[String], printed: &str) -> Option<String> {
    let mut lines = printed.lines();
    let words = |line: &str| {
        line.split_whitespace()
            .map(str::to_owned)
            .collect::<Vec<_>>()
    };
    shown
        .iter()
        .filter(|line| !line.is_empty())
        .find_map(|line| {
            let wanted = words(line);
            let wanted: Vec<&str> = wanted.iter().map(String::as_str).collect();
            let found = lines.any(|printed| {
                let printed: Vec<&str> = printed.split_whitespace().collect();
                is_shown(&wanted, &printed)
            });
            (!found).then(|| line.clone())
        })
}

/// Commands that only look may be repeated until what they show has come.
fn only_looks(command: &[String]) -> bool {
    let words: Vec<&str> = command.iter().take(2).map(String::as_str).collect();
    matches!(
        words[..],
        ["why", _] | ["quota", "tree" | "plan" | "history"]
    )
}

#[test]
fn the_quick_start_works_as_shown() {
    follow("docs/quick-start.md", &Site::dev(&["--nodes", "1"]));
}

#[test]
fn the_worked_example_of_the_quota_is_as_the_page_shows_it() {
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
    let all = typed(&std::fs::read_to_string(page).expect("the page"));
    assert!(all.len() >= 10, "the page has {} commands", all.len());
    let mut plan = String::new();
    for Typed { command, shown } in all {
        let words = command.iter();
        let words = words.map(|word| if is_plan(word) { &plan } else { word });
        let words: Vec<&str> = words.map(String::as_str).collect();
        let said = until(&format!("what the page shows of {command:?}"), || {
            let answer = site.mete(&words);
            let is_done = answer.code == 0;
            assert!(is_done || only_looks(&command), "{answer}");
            let printed = answer.stdout.clone();
            let missing = missing(&shown, &printed);
            assert!(
                missing.is_none() || only_looks(&command),
                "{missing:?}: {answer}"
            );
            holds(is_done && missing.is_none(), || {
                format!("{missing:?} in {answer}")
            })?;
            Ok(printed)
        });
        let mut plans = said.split_whitespace().filter(|word| is_plan(word));
        if let Some(known) = plans.next_back() {
            known.clone_into(&mut plan);
        }
    }
}
