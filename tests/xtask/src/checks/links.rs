//! Checks that every relative Markdown link leads to a file in the repository, and to a heading.

use std::path::{Path, PathBuf};

use anyhow::{Result, ensure};
use percent_encoding::percent_decode_str;
use pulldown_cmark::{Event, Options, Parser, Tag, TagEnd};

use crate::process::{read, root, source_files};
use crate::tally::Tally;

pub(crate) fn run() -> Result<Tally> {
    let failures = broken_links(&root().canonicalize()?, &source_files()?)?;
    Ok(Tally::from_failures(failures))
}

fn is_markdown(path: &Path) -> bool {
    path.extension().is_some_and(|it| it == "md")
}

/// `files` are relative to `root`.
fn broken_links(root: &Path, files: &[PathBuf]) -> Result<Vec<String>> {
    let mut broken = Vec::new();
    for page in files.iter().filter(|file| is_markdown(file)) {
        let text = read(&root.join(page))?;
        for (event, span) in Parser::new_ext(&text, Options::ENABLE_TABLES).into_offset_iter() {
            if let Event::Start(Tag::Link { dest_url, .. } | Tag::Image { dest_url, .. }) = event
                && !dest_url.contains(':')
                && let Err(why) = resolve(root, files, page, &dest_url)
            {
                let line = text[..span.start].matches('\n').count() + 1;
                broken.push(format!("{}:{line}: {dest_url}: {why}", page.display()));
            }
        }
    }
    Ok(broken)
}

fn resolve(root: &Path, files: &[PathBuf], page: &Path, link: &str) -> Result<()> {
    let link = percent_decode_str(link).decode_utf8()?;
    let (file, anchor) = link.split_once('#').unwrap_or((&link, ""));
    let target = match (file, file.strip_prefix('/')) {
        ("", _) => root.join(page),
        (_, Some(from_root)) => root.join(from_root),
        (_, None) => root.join(page).with_file_name(file),
    };
    let target = target.canonicalize().unwrap_or_default();
    let is_tracked = |path: &Path| files.iter().any(|file| file.starts_with(path));
    let is_tracked = target.strip_prefix(root).is_ok_and(is_tracked);
    ensure!(is_tracked, "no such file in the repository");
    if !anchor.is_empty() && is_markdown(&target) {
        let anchors = anchors(&read(&target)?);
        ensure!(anchors.iter().any(|it| it == anchor), "no such heading");
    }
    Ok(())
}

/// The anchors of a page's headings, as GitHub derives them.
fn anchors(markdown: &str) -> Vec<String> {
    let (mut anchors, mut heading) = (Vec::new(), None::<String>);
    for event in Parser::new(markdown) {
        if let Event::Start(Tag::Heading { .. }) = event {
            heading = Some(String::new());
        } else if let Event::End(TagEnd::Heading(_)) = event {
            let base = heading.take().unwrap_or_default();
            let numbered = (1..).map(|number| format!("{base}-{number}"));
            let mut names = std::iter::once(base.clone()).chain(numbered);
            let unused = names.find(|name| !anchors.contains(name));
            anchors.extend(unused);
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
        let root = folder.path().canonicalize().expect("it exists");
        let text = "# Use `mete run`, once\n# A\n# A\n\
            [](#use-mete-run-once) [](#a-1) [](/a%20b.md) [](c.rs#L1) [](https://example.org)\n\
            [](#gone) [](gone.md) [](ignored) `[](code.md)`";
        for (name, text) in [("a b.md", text), ("c.rs", ""), ("ignored", "")] {
            std::fs::write(root.join(name), text).expect("writable");
        }
        let broken = broken_links(&root, &["a b.md".into(), "c.rs".into()]);
        let expected = [
            "a b.md:5: #gone: no such heading",
            "a b.md:5: gone.md: no such file in the repository",
            "a b.md:5: ignored: no such file in the repository",
        ];
        assert_eq!(broken.expect("readable"), expected);
    }
}
