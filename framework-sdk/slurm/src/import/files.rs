//! Reads text files as lines, and finds the files that an `Include` names.

use std::path::{Component, Path, PathBuf};

use mete_common::text_file;

use super::Error;

const MAX_FILE_BYTES: u64 = 64 << 20;

/// A file's text with Unix line ends. Comments and descriptions may be in any encoding.
pub(super) fn read(path: &Path) -> Result<String, Error> {
    let text = text_file::read_lossy(path, "Slurm configuration", MAX_FILE_BYTES);
    // Files that were joined may have a byte order mark each.
    Ok(text
        .map_err(|it| Error::Unreadable(it.message))?
        .replace('\u{feff}', ""))
}

/// A line with its continuations.
#[derive(Debug, Default)]
pub(super) struct Line {
    pub(super) text: String,
    /// The offset in `text` and the number of each physical line.
    starts: Vec<(usize, usize)>,
}

impl Line {
    /// The number of the physical line in which a tail of the text begins.
    pub(super) fn number_of(&self, tail: &str) -> usize {
        let offset = self.text.len() - tail.len();
        let start = self.starts.iter().rfind(|it| it.0 <= offset);
        start.map_or(1, |it| it.1)
    }
}

/// The lines that are not blank. One that ends in a backslash after `uncomment` continues.
pub(super) fn lines(text: &str, uncomment: fn(&str) -> String) -> Vec<Line> {
    let (mut lines, mut line) = (Vec::new(), Line::default());
    for (physical, number) in text.lines().chain([""]).zip(1..) {
        let physical = uncomment(physical);
        let physical = physical.trim_end();
        let continued = physical.strip_suffix('\\');
        line.starts.push((line.text.len(), number));
        line.text += continued.unwrap_or(physical);
        if continued.is_none() {
            lines.push(std::mem::take(&mut line));
        }
    }
    lines.retain(|it| !it.text.trim().is_empty());
    lines
}

/// The files of an `Include`, which is relative to one of `directories`. If an absolute path does
/// not exist, the configuration was probably copied, so its tails are tried there too.
pub(super) fn included(pattern: &Path, directories: [&Path; 2]) -> Vec<PathBuf> {
    let parts: Vec<Component<'_>> = pattern.components().collect();
    let tails = if pattern.is_absolute() {
        parts.len()
    } else {
        1
    };
    let tails = (0..tails).map(|at| parts[at..].iter().collect::<PathBuf>());
    let candidates = tails.flat_map(|tail| directories.map(|it| it.join(&tail)));
    // A bare pattern such as `*.conf` would match other files than were meant.
    let is_specific = |path: &PathBuf| {
        !is_pattern(&pattern.to_string_lossy())
            || pattern.is_relative()
            || path.parent().and_then(Path::file_name) == pattern.parent().and_then(Path::file_name)
    };
    let mut matches = candidates.filter(is_specific).map(|it| glob(&it));
    matches.find(|it| !it.is_empty()).unwrap_or_default()
}

pub(super) fn is_pattern(text: &str) -> bool {
    text.contains(['*', '?', '['])
}

/// The existing paths that match, in order.
fn glob(pattern: &Path) -> Vec<PathBuf> {
    if pattern.exists() {
        return vec![pattern.to_owned()];
    }
    let (Some(parent), Some(name)) = (pattern.parent(), pattern.file_name()) else {
        return vec![PathBuf::new()];
    };
    let name: Vec<char> = name.to_string_lossy().chars().collect();
    let mut paths = Vec::new();
    for directory in glob(parent) {
        let entries = std::fs::read_dir(Path::new(".").join(&directory));
        for entry in entries.into_iter().flatten().flatten() {
            let found: Vec<char> = entry.file_name().to_string_lossy().chars().collect();
            let is_hidden = found.first() == Some(&'.') && name.first() != Some(&'.');
            if !is_hidden && matches(&name, &found) {
                paths.push(directory.join(entry.file_name()));
            }
        }
    }
    paths.sort();
    paths
}

fn matches(pattern: &[char], name: &[char]) -> bool {
    // Only the last star ever needs to take more, so the time is at most quadratic.
    let (mut rest, mut star) = ((pattern, name), None::<(&[char], &[char])>);
    loop {
        rest = match (rest, star) {
            (([], []), _) => return true,
            ((['*', pattern @ ..], name), _) => *star.insert((pattern, name)),
            ((pattern, [letter, tail @ ..]), _) if after_letter(pattern, *letter).is_some() => {
                (after_letter(pattern, *letter).unwrap_or_default(), tail)
            }
            (_, Some((pattern, [_, tail @ ..]))) => *star.insert((pattern, tail)),
            _ => return false,
        };
    }
}

/// The rest of a pattern whose first part matches a letter.
fn after_letter(pattern: &[char], letter: char) -> Option<&[char]> {
    match pattern {
        ['[', rest @ ..] => {
            let (set, rest) = rest.split_at(rest.iter().position(|it| *it == ']')?);
            let in_range = |it: &[char]| it[1] == '-' && (it[0]..=it[2]).contains(&letter);
            let is_member = set.contains(&letter) || set.windows(3).any(in_range);
            (is_member != set.starts_with(&['!'])).then(|| &rest[1..])
        }
        [wanted, rest @ ..] => (*wanted == '?' || *wanted == letter).then_some(rest),
        [] => None,
    }
}
