//! Checks that every relative link in a Markdown file leads to an existing file and heading.

use std::path::Path;

use anyhow::Result;
use pulldown_cmark::{Event, Options, Parser, Tag, TagEnd};

use crate::process::{read, root, source_files};
use crate::tally::Tally;

pub(crate) fn run() -> Result<Tally> {
    let mut failures = Vec::new();
    for page in source_files()? {
        if page.extension().is_some_and(|it| it == "md") {
            let broken = broken_links(&root().join(&page))?.into_iter();
            failures.extend(broken.map(|link| format!("{}: broken link {link}", page.display())));
        }
    }
    Ok(Tally::from_failures(failures))
}

fn broken_links(page: &Path) -> Result<Vec<String>> {
    let mut broken = Vec::new();
    for event in Parser::new_ext(&read(page)?, Options::ENABLE_TABLES) {
        if let Event::Start(Tag::Link { dest_url, .. } | Tag::Image { dest_url, .. }) = event
            && !dest_url.contains(':')
            && !resolves(page, &dest_url)
        {
            broken.push(dest_url.into_string());
        }
    }
    Ok(broken)
}

fn resolves(page: &Path, link: &str) -> bool {
    let (file, anchor) = link.split_once('#').unwrap_or((link, ""));
    let target = match file {
        "" => page.to_owned(),
        file => page.with_file_name(file),
    };
    if anchor.is_empty() {
        return target.exists();
    }
    read(&target).is_ok_and(|text| anchors(&text).iter().any(|it| it == anchor))
}

/// The anchors of a page's headings, as GitHub derives them.
fn anchors(markdown: &str) -> Vec<String> {
    let (mut anchors, mut heading) = (Vec::new(), None::<String>);
    for event in Parser::new(markdown) {
        if let Event::Start(Tag::Heading { .. }) = event {
            heading = Some(String::new());
        } else if let Event::End(TagEnd::Heading(_)) = event {
            anchors.extend(heading.take());
        } else if let (Event::Text(text) | Event::Code(text), Some(anchor)) = (event, &mut heading)
        {
            let text = text.to_lowercase().replace(' ', "-");
            anchor.extend(
                text.chars()
                    .filter(|c| c.is_alphanumeric() || "-_".contains(*c)),
            );
        }
    }
    anchors
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reports_missing_files_and_headings() {
        let folder = tempfile::tempdir().expect("a directory");
        let page = folder.path().join("a.md");
        let text = "# Use `mete run`, once\n[1](#use-mete-run-once) [2](a.md#gone) [3](b.md) \
                    [4](a.md) [5](https://example.org) `[6](code.md)`";
        std::fs::write(&page, text).expect("writable");
        assert_eq!(
            broken_links(&page).expect("readable"),
            ["a.md#gone", "b.md"]
        );
    }
}
