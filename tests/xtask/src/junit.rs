//! Reads JUnit reports, which nextest, pytest and Ginkgo write.

use std::path::Path;
use std::process::Command;

use anyhow::Result;
use roxmltree::{Document, Node};

use crate::process;
use crate::tally::Tally;

/// A test case that ran.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Case {
    pub(crate) suite: String,
    pub(crate) name: String,
    /// The start of the failure message, on one line; `None` if it passed.
    pub(crate) failure: Option<String>,
    pub(crate) stderr: String,
}

pub(crate) fn parse(report: &str) -> Result<Vec<Case>> {
    let document = Document::parse(report)?;
    let cases = document.descendants();
    let ran =
        cases.filter(|node| node.has_tag_name("testcase") && text(*node, "skipped").is_none());
    let case = |node: Node<'_, '_>| Case {
        suite: node.attribute("classname").unwrap_or_default().to_owned(),
        name: node.attribute("name").unwrap_or_default().trim().to_owned(),
        failure: text(node, "failure").or(text(node, "error")).map(summary),
        stderr: text(node, "system-err").unwrap_or_default().to_owned(),
    };
    Ok(ran.map(case).collect())
}

/// The name of each skipped case, with the reason.
pub(crate) fn skipped(report: &str) -> Result<Vec<String>> {
    let document = Document::parse(report)?;
    let nodes = document.descendants();
    let skips = nodes.filter(|node| node.has_tag_name("skipped"));
    let describe = |skip: Node<'_, '_>| {
        let [suite, name, reason] = ["classname", "name", "message"].map(|key| {
            let value = skip.ancestors().find_map(|node| node.attribute(key));
            value.unwrap_or_default()
        });
        format!("{suite} {name}: {reason}")
    };
    Ok(skips.map(describe).collect())
}

/// Runs a test runner and counts its report. It is an error if the runner fails but no test did.
pub(crate) fn run(
    runner: &mut Command,
    report: &Path,
    tally: fn(&str) -> Result<Tally>,
) -> Result<Tally> {
    if report.exists() {
        std::fs::remove_file(report)?;
    }
    let result = process::run(runner);
    let tally = process::read(report).and_then(|report| tally(&report));
    match (result, tally) {
        (Err(_), Ok(tally)) if !tally.failed.is_empty() => Ok(tally),
        (result, tally) => result.and(tally),
    }
}

/// The text of the child element `tag`, if there is such an element.
fn text<'a>(node: Node<'a, '_>, tag: &str) -> Option<&'a str> {
    let child = node.children().find(|child| child.has_tag_name(tag))?;
    Some(child.text().unwrap_or_default())
}

fn summary(message: &str) -> String {
    let words: Vec<&str> = message.split_whitespace().collect();
    words.join(" ").chars().take(300).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reads_the_cases_that_ran() {
        let report = r#"<testsuite>
<testcase name="[It] a container&#39;s end" status="passed"></testcase>
<testcase name="[It] other" status="skipped"><skipped/></testcase>
<testcase name="[It] third"><failure message="">timed out&#xA;  after</failure></testcase>
<testcase name="crashed"><error/></testcase></testsuite>"#;
        let cases = parse(report).expect("valid XML");
        let cases: Vec<_> = (cases.iter())
            .map(|case| (case.name.as_str(), case.failure.as_deref()))
            .collect();
        let expected = [
            ("[It] a container's end", None),
            ("[It] third", Some("timed out after")),
            ("crashed", Some("")),
        ];
        assert_eq!(cases, expected);
    }
}
