//! Unique names for a run's directories and cgroups.

use std::fmt;

/// The readable part of a name is cut here.
const READABLE: usize = 64;

/// Directory-safe name of one run, unique on this agent forever.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct RunName(String);

impl RunName {
    /// The name of a framework's run.
    ///
    /// Readable first, then a digest of all three parts: task names may hold any bytes and be long,
    /// and two runs must never share a directory.
    #[must_use]
    pub fn for_run(framework: &str, task: &str, attempt: u32) -> Self {
        let readable: String = task
            .chars()
            .take(READABLE)
            .map(|letter| {
                if letter.is_ascii_alphanumeric() || letter == '-' {
                    letter
                } else {
                    '_'
                }
            })
            .collect();
        let mut digest = Fnv128::new();
        // Lengths first: "a" + "bc" must differ from "ab" + "c".
        for part in [framework.as_bytes(), task.as_bytes()] {
            digest.add(&u64::try_from(part.len()).unwrap_or(u64::MAX).to_le_bytes());
            digest.add(part);
        }
        digest.add(&attempt.to_le_bytes());
        // Never a leading dot: an empty task name is a name too.
        Self(format!("t-{readable}.{attempt}.{:032x}", digest.0))
    }

    /// A name read back from a directory or the checkpoint, if it can be one.
    #[must_use]
    pub fn parse(text: &str) -> Option<Self> {
        let safe = |letter: char| letter.is_ascii_alphanumeric() || "-_.".contains(letter);
        let fits = !text.is_empty() && text.len() <= 200 && !text.starts_with('.');
        (fits && text.chars().all(safe)).then(|| Self(text.to_owned()))
    }

    /// The name.
    #[must_use]
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl fmt::Display for RunName {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(&self.0)
    }
}

/// 128-bit FNV-1a. A deliberate collision only makes a launch fail, because the directory exists.
struct Fnv128(u128);

impl Fnv128 {
    fn new() -> Self {
        Self(0x6c62_272e_07bb_0142_62b8_2175_6295_c58d)
    }

    fn add(&mut self, bytes: &[u8]) {
        for byte in bytes {
            self.0 ^= u128::from(*byte);
            self.0 = self
                .0
                .wrapping_mul(0x0000_0000_0100_0000_0000_0000_0000_013b);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_distinct() {
        let names = [
            RunName::for_run("f", "a", 1),
            RunName::for_run("f", "a", 2),
            RunName::for_run("fa", "", 1),
            RunName::for_run("g", "a", 1),
            RunName::for_run("f", "a/b", 1),
            RunName::for_run("f", "a_b", 1),
            RunName::for_run("f", &"x".repeat(253), 1),
            RunName::for_run("f", &"x".repeat(252), 1),
        ];

        let distinct: std::collections::BTreeSet<_> = names.iter().collect();
        assert_eq!(distinct.len(), names.len(), "{names:?}");
        for name in &names {
            assert_eq!(
                RunName::parse(name.as_str()).as_ref(),
                Some(name),
                "readable again"
            );
        }
    }

    #[test]
    fn unsafe_names_are_rejected() {
        for text in ["", ".", "..", "a/b", "a\0", ".hidden", "é"] {
            assert_eq!(RunName::parse(text), None, "{text:?}");
        }
    }
}
