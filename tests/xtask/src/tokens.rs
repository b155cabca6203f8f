//! Splits Rust source into token trees, without comments, strings and character literals.
//!
//! Linking `proc-macro2` here instead would make Cargo build every macro crate a second time.

#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Token<'a> {
    /// An identifier, a number, `::` or another punctuation character.
    Word(&'a str),
    /// An opening bracket, and the tokens up to the closing one.
    Group(char, Vec<Token<'a>>),
}

impl<'a> Token<'a> {
    pub(crate) fn words(&self) -> Vec<&'a str> {
        match self {
            Self::Word(word) => vec![word],
            Self::Group(_, tokens) => tokens.iter().flat_map(Self::words).collect(),
        }
    }
}

pub(crate) fn tokenize(mut source: &str) -> Vec<Token<'_>> {
    group(&mut source)
}

fn group<'a>(source: &mut &'a str) -> Vec<Token<'a>> {
    let mut tokens = Vec::new();
    while let Some(first) = source.chars().next() {
        if let Some(rest) = skip_text(source) {
            *source = rest;
            continue;
        }
        let length = match source.find(|it: char| !it.is_alphanumeric() && it != '_') {
            Some(0) if source.starts_with("::") => 2,
            Some(0) => first.len_utf8(),
            end => end.unwrap_or(source.len()),
        };
        let (word, rest) = source.split_at(length);
        *source = rest;
        match first {
            '(' | '[' | '{' => tokens.push(Token::Group(first, group(source))),
            ')' | ']' | '}' => break,
            _ => tokens.push(Token::Word(word)),
        }
    }
    tokens
}

/// What follows the white space, comment or literal at the start of `source`, if there is one.
fn skip_text(source: &str) -> Option<&str> {
    let after = |start: usize, end: &str| source[start..].split_once(end).map_or("", |it| it.1);
    match source.as_bytes() {
        [b' ' | b'\t' | b'\r' | b'\n', ..] => Some(source.trim_start()),
        [b'/', b'/', ..] => Some(after(2, "\n")),
        [b'/', b'*', ..] => Some(after(2, "*/")),
        [b'\'', b'\\', _, ..] => Some(after(3, "'")),
        [b'\'', _, b'\'', ..] => Some(&source[3..]),
        [b'b' | b'c', b'r', ..] => skip_text(&source[1..]),
        [b'r', rest @ ..] => {
            let hashes = rest.iter().position(|it| *it != b'#')?;
            (rest[hashes] == b'"').then(|| after(hashes + 2, &format!("\"{}", "#".repeat(hashes))))
        }
        [b'"', ..] => {
            let mut rest = source[1..].chars();
            loop {
                match rest.next()? {
                    '"' => return Some(rest.as_str()),
                    '\\' => _ = rest.next(),
                    _ => {}
                }
            }
        }
        _ => None,
    }
}
