//! Reads from the source of a test, in any language, what it uses.

use std::collections::BTreeSet;

use super::rules::PARTS;
use crate::process::root;

/// What some files mention.
#[derive(Debug, Default)]
pub(super) struct Mentions {
    /// The start of each string that looks like a path, such as `docs/` in `"../docs/{page}.md"`.
    pub(super) paths: BTreeSet<String>,
    /// The first word of each import.
    pub(super) modules: BTreeSet<String>,
    /// The parts of the binary that have one of their words in the files.
    pub(super) parts: BTreeSet<&'static str>,
}

impl Mentions {
    pub(super) fn of_module<'a>(files: impl Iterator<Item = &'a String>) -> Self {
        let text = text_of(files);
        let is_in_name = |it: char| it.is_ascii_alphanumeric() || it == '_';
        let imports = ["crate::", "import ", "from "].into_iter();
        let imports = imports.flat_map(|keyword| text.split(keyword).skip(1));
        let modules = imports.filter_map(|rest| rest.split(|it| !is_in_name(it)).next());
        let lowercase = text.to_ascii_lowercase();
        let has_word = |word: &&str| {
            let is_letter = |it: char| it.is_ascii_alphabetic();
            lowercase.match_indices(word).any(|(at, _)| {
                !lowercase[..at].ends_with(is_letter)
                    && !lowercase[at + word.len()..].starts_with(is_letter)
            })
        };
        let parts = PARTS.iter().filter(|it| it.words.iter().any(has_word));
        Self {
            paths: paths_in(&text),
            modules: modules.map(str::to_owned).collect(),
            parts: parts.map(|it| it.name).collect(),
        }
    }
}

pub(super) fn text_of<'a>(files: impl Iterator<Item = &'a String>) -> String {
    // Archives and other binary fixtures mention nothing.
    let texts = files.flat_map(|it| std::fs::read_to_string(root().join(it)));
    texts.collect()
}

pub(super) fn paths_in(text: &str) -> BTreeSet<String> {
    let is_in_path = |it: char| it.is_ascii_alphanumeric() || "/._-".contains(it);
    // A path starts a string, or follows a placeholder as in `"{root}/docs"`.
    let starts = text.split('"').chain(text.split('}'));
    let paths = starts.filter_map(|rest| rest.split(|it| !is_in_path(it)).next());
    let paths = paths.map(|it| it.trim_start_matches(['.', '/']));
    let paths = paths.filter(|it| it.contains('/') || *it == "docs");
    paths.map(str::to_owned).collect()
}
