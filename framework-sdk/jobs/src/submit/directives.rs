//! Finds the directives in the comments of a job script.

/// One `#BATCH` or `#SBATCH` line.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Directive {
    /// Counted from 1.
    pub line: usize,
    /// Its words, without the marker; none if it is late.
    pub words: Vec<String>,
    /// It is indented or follows the first command, so it does not count.
    pub late: bool,
}

/// Finds the lines that start with `mark`.
///
/// # Errors
/// A quote that is not closed or a word that was not UTF-8, with its line.
pub fn directives(text: &str, mark: &str) -> Result<Vec<Directive>, String> {
    let mut found = Vec::new();
    let mut late = false;
    let is_slurm = mark == "#SBATCH";
    let is_separator = |letter: char| letter.is_whitespace() || (is_slurm && letter == '-');
    for (at, line) in text.lines().enumerate() {
        let line_number = at.saturating_add(1);
        let after_mark = line.trim_start().strip_prefix(mark);
        if let Some(rest) =
            after_mark.filter(|rest| rest.is_empty() || rest.starts_with(is_separator))
        {
            let late = late || !line.starts_with(mark);
            let rest = if late { "" } else { rest };
            let words =
                split(rest, is_slurm).map_err(|fault| format!("line {line_number}: {fault}"))?;
            if words
                .iter()
                .any(|it| it.contains(char::REPLACEMENT_CHARACTER))
            {
                return Err(format!(
                    "line {line_number}: {mark} lines must be UTF-8 text"
                ));
            }
            found.push(Directive {
                line: line_number,
                words,
                late,
            });
        }
        late |= !line.trim().is_empty() && !line.trim_start().starts_with('#');
    }
    Ok(found)
}

/// Splits words with shell quoting but no expansion. A `#` begins a comment at the start of a word
/// or, for Slurm, anywhere outside quotes.
fn split(text: &str, is_slurm: bool) -> Result<Vec<String>, String> {
    let mut words = Vec::new();
    let mut word: Option<String> = None;
    let mut quote = None;
    let mut letters = text.chars();
    while let Some(letter) = letters.next() {
        match (quote, letter) {
            (Some(open), letter) if open == letter => quote = None,
            (Some('"') | None, '\\') => {
                word.get_or_insert_default().extend(letters.next());
            }
            (Some(_), letter) => word.get_or_insert_default().push(letter),
            (None, '"' | '\'') => {
                quote = Some(letter);
                word.get_or_insert_default();
            }
            (None, '#') if is_slurm || word.is_none() => break,
            (None, letter) if letter.is_whitespace() => words.extend(word.take()),
            (None, letter) => word.get_or_insert_default().push(letter),
        }
    }
    if let Some(open) = quote {
        return Err(format!("the quote {open} is not closed"));
    }
    words.extend(word);
    Ok(words)
}

/// The number and marker of the first line that Slurm would translate but mete does not.
#[must_use]
pub fn foreign(text: &str) -> Option<(usize, &'static str)> {
    (1..).zip(text.lines()).find_map(|(number, line)| {
        let has = |mark: &&str| {
            line.strip_prefix(mark)
                .is_some_and(|it| it.trim_start().starts_with('-'))
        };
        Some((number, ["#PBS", "#BSUB", "#SLURM"].into_iter().find(has)?))
    })
}
