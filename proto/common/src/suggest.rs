//! Suggests the intended word for a typo, by edit distance.

/// `; did you mean 'WORD'?` with the [`nearest`] word, or an empty string if there is none.
#[must_use]
pub fn did_you_mean(text: &str, known: &[&str]) -> String {
    nearest(text, known).map_or_else(String::new, |near| format!("; did you mean '{near}'?"))
}

/// The known word that is closest to `text`, if one is close enough to have been meant.
#[must_use]
pub fn nearest<'a>(text: &str, known: &[&'a str]) -> Option<&'a str> {
    let near = known.iter().filter(|word| is_near(text, word));
    near.copied()
        .min_by_key(|word| (strsim::damerau_levenshtein(text, word), *word))
}

/// Returns whether `text` is a plausible typo of `word`. Typos in the first letter are rare, so
/// `port` does not match `sort`.
#[must_use]
pub fn is_near(text: &str, word: &str) -> bool {
    let length = text.chars().count();
    let max_edits = (length / 3).clamp(1, 3);
    let begins = |of: &str| {
        let mut letters: Vec<char> = of.chars().take(2).collect();
        letters.sort_unstable();
        letters
    };
    let begins_alike = text.chars().next() == word.chars().next()
        || begins(text) == begins(word)
        || word.ends_with(text)
        || text.ends_with(word);
    length > 1 && begins_alike && strsim::damerau_levenshtein(text, word) <= max_edits
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn suggests_only_plausible_typos() {
        for (text, word) in [
            ("stats", "state"),
            ("noed", "node"),
            ("onde", "node"),
            ("tate", "state"),
            ("jub", "job"),
            ("METE_LIVENESS__SILENSE", "METE_LIVENESS__SILENCE"),
        ] {
            assert!(is_near(text, word), "{text}");
        }
        for (text, word) in [("port", "sort"), ("x", "y"), ("abcd", "axyz"), ("", "a")] {
            assert!(!is_near(text, word), "{text}");
        }
        assert_eq!(nearest("stat", &["start", "stats", "sort"]), Some("start"));
    }
}
