//! Runs the commands in the manual's `console` blocks and compares their stdout with the page.
//!
//! A block with a title, as in ```` ```sh title="job.sh" ````, is saved for them as a file. A line
//! `<!-- varies: ada 2.7s -->` names the words of the next block's output that differ on each run.
//! Where the last release's page had other commands or files, those must work too.

use std::path::Path;

use crate::compatibility::released;
use crate::support::command::{Answer, run_command};
use crate::support::{METE, Site, daemon, holds, until};

/// A command on the page, and its expected output.
struct Example {
    command: String,
    expected: Vec<String>,
}

/// Commands in blocks that begin with "```console".
fn examples(page: &str) -> Vec<Example> {
    let mut all: Vec<Example> = Vec::new();
    let mut is_inside = false;
    let mut varying = Vec::new();
    for line in page.lines() {
        if let Some(words) = line.strip_prefix("<!-- varies: ") {
            varying = words.trim_end_matches("-->").split_whitespace().collect();
        } else if line.starts_with("```") {
            if is_inside {
                varying.clear();
            }
            is_inside = line == "```console";
        } else if let Some(command) = line.strip_prefix("$ ").filter(|_| is_inside) {
            all.push(Example {
                command: command.to_owned(),
                expected: Vec::new(),
            });
        } else if let Some(last) = all.last_mut().filter(|_| is_inside) {
            let words = line.split_whitespace();
            let words = words.map(|it| if varying.contains(&it) { ANY_WORD } else { it });
            last.expected.push(words.collect::<Vec<_>>().join(" "));
        }
    }
    all
}

/// Stands for a word that varies.
const ANY_WORD: &str = "<any>";

/// The name and the text of each block that has a title.
fn files(page: &str) -> impl Iterator<Item = (&str, &str)> {
    page.split("```").filter_map(|block| {
        let (head, text) = block.split_once('\n')?;
        let (_, title) = head.split_once(" title=")?;
        Some((title.trim_matches('"'), text))
    })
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
            let is_same = first == word || is_plan(first) && is_plan(word);
            (is_same || *first == ANY_WORD) && line_matches(rest, tail)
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
fn is_read_only(command: &str) -> bool {
    let words: Vec<&str> = command.split(' ').collect();
    matches!(
        words[..],
        ["sacct", ..]
            | ["mete", "why" | "ps", ..]
            | ["mete", "quota", "tree" | "plan" | "history", ..]
            | ["mete", "status", ..]
            | ["mete", "usage", "report", ..]
            | ["mete", "node", "list" | "gpus", ..]
            | ["mete", "policy", "queue" | "budgets", ..]
            | ["mete", "task" | "ticket", "list", ..]
    )
}

/// Runs a line as a reader's shell would, with `~/bin` and `mete` first on its `PATH`.
fn shell(site: &Site, line: &str) -> Answer {
    let first = [site.path("bin"), Path::new(METE).with_file_name("")];
    let rest = std::env::var_os("PATH").unwrap_or_default();
    let path = std::env::join_paths(first.into_iter().chain(std::env::split_paths(&rest)));
    let mut bash = daemon::program(site, "bash");
    bash.env("PATH", path.expect("no colon in a directory"));
    run_command(site, bash, &["-o", "pipefail", "-c", line], None)
}

#[test]
fn quick_start() {
    follow("docs/quick-start.md", || Site::dev(&["--nodes", "1"]));
}

#[test]
fn guides_on_one_node() {
    let pages = "jobs gangs short-tasks slurm services troubleshooting";
    for page in pages.split(' ') {
        follow(&format!("docs/{page}.md"), || Site::dev(&["--nodes", "1"]));
    }
}

#[test]
fn backfill_example() {
    let node = "cpu=8,mem=32GiB";
    let flags = ["--nodes", "0", "--fake", "1", "--fake-size", node];
    follow("docs/queue.md", || Site::dev(&flags));
}

#[test]
fn quota_example() {
    let flags = "--nodes 0 --fake 2 --role physics --role chemistry";
    follow("docs/quota.md", || {
        Site::dev(&Vec::from_iter(flags.split(' ')))
    });
}

#[test]
fn administrator_guides() {
    let gpus = "--fake-size cpu=64,mem=512GiB,gpu/a100=4";
    let plain = "--fake 2 --fake-size cpu=16,mem=64GiB";
    for (page, flags) in [
        ("preemption", "--fake 1 --role lab --role guest"),
        ("calendar", &format!("--fake 4 --role ml {gpus}")),
        ("operate/gpus", &format!("--fake 1 {gpus}")),
        ("policy", plain),
        ("budgets", plain),
        ("replay", plain),
        ("operate/accounts", plain),
        ("operate/backup", plain),
        ("operate/monitoring", plain),
        ("operate/nodes", "--fake 1 --fake-size cpu=16,mem=64GiB"),
        ("operate/settings", plain),
    ] {
        let flags: Vec<&str> = ["--nodes", "0"]
            .into_iter()
            .chain(flags.split(' '))
            .collect();
        follow(&format!("docs/{page}.md"), || Site::dev(&flags));
    }
}

#[test]
fn accounting_example() {
    follow("docs/operate/accounting.md", || {
        let site = Site::dev(&["--nodes", "0", "--fake", "2"]);
        for role in ["chemistry", "physics"] {
            site.cli(&format!("quota set {role} --weight 1")).done();
            let submit = format!("submit --role {role} --cpus 16 -- sleep 100000");
            site.cli(&submit).done();
        }
        site
    });
}

/// Follows a page, and its released edition if that differs, each on a new cluster.
fn follow(path: &str, start: impl Fn() -> Site) {
    let page = Path::new(env!("CARGO_MANIFEST_DIR")).join(path);
    let page = std::fs::read_to_string(page).expect("the page");
    let all = examples(&page);
    let prompts = page.lines().filter(|line| line.starts_with("$ ")).count();
    assert!(prompts > 0, "the page has no commands");
    assert_eq!(all.len(), prompts, "a command is outside a console block");
    run(&page, &all, &start());

    let Some(old_page) = released(path) else {
        return;
    };
    let mut old = examples(&old_page);
    let commands = [&old, &all].map(|it| it.iter().map(|example| &example.command));
    let [old_commands, commands] = commands;
    if old_commands.eq(commands) && files(&old_page).eq(files(&page)) {
        return;
    }
    // Wording and layout may change, so only the lines that the page still shows are expected.
    let is_shown = |line: &String| all.iter().any(|it| it.expected.contains(line));
    old.iter_mut().for_each(|it| it.expected.retain(is_shown));
    eprintln!("following the released {path}");
    run(&old_page, &old, &start());
}

fn run(page: &str, all: &[Example], site: &Site) {
    for (name, text) in files(page) {
        std::fs::write(site.path("work").join(name), text).expect("writable");
    }
    let mut plan = String::new();
    for Example { command, expected } in all {
        let words = command.split(' ');
        let words = words.map(|word| if is_plan(word) { plan.as_str() } else { word });
        let line = words.collect::<Vec<_>>().join(" ");
        let output = until(&format!("what the page shows of {command:?}"), || {
            let answer = shell(site, &line);
            let is_done = answer.code == 0;
            assert!(is_done || is_read_only(command), "{answer}");
            let printed = answer.stdout.clone();
            let missing = missing(expected, &printed);
            assert!(
                missing.is_none() || is_read_only(command),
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
