//! Quotes names in the commands that messages suggest, so that pasting one is safe.

use std::fmt::Display;

/// `word` as one word of a POSIX shell. Ordinary names, such as `batch/train-4#1`, stay as they are.
#[must_use]
pub fn quote<T: Display + ?Sized>(word: &T) -> String {
    let word = word.to_string();
    let is_plain = |it: char| it.is_ascii_alphanumeric() || "-_=.,:/%@+#".contains(it);
    if !word.is_empty() && !word.starts_with(['#', '=']) && word.chars().all(is_plain) {
        word
    } else {
        format!("'{}'", word.replace('\'', r"'\''"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shell_reads_one_word() {
        assert_eq!(quote("batch/train-4#1"), "batch/train-4#1");
        for word in ["", "#a", "a&\"b", "it's", "$HOME", "~", "a b", "/*"] {
            let script = format!("printf '[%s]' {}", quote(word));
            let output = std::process::Command::new("sh")
                .args(["-c", &script])
                .output();
            assert_eq!(
                output.expect("a shell").stdout,
                format!("[{word}]").as_bytes()
            );
        }
    }
}
