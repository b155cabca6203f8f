//! Parses command lines by the rules of GNU `getopt_long`, which Slurm's commands use: clustered
//! short options, attached or separate values, unique abbreviations and `--`.

/// Whether an option has a value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Takes {
    /// Never.
    Nothing,
    /// Only if it is attached: `--nice=5`, `-K1`.
    OptionalValue,
    /// Always. The next word is the value even if it starts with `-`.
    Value,
}

/// The syntax of one option.
#[derive(Clone, Copy, Debug)]
pub struct Opt {
    /// The long name, without dashes.
    pub long: &'static str,
    /// A space if there is no short form.
    pub short: char,
    /// Whether it has a value.
    pub takes: Takes,
}

/// An option without a value.
#[must_use]
pub const fn flag(long: &'static str, short: char) -> Opt {
    let takes = Takes::Nothing;
    Opt { long, short, takes }
}

/// An option that needs a value.
#[must_use]
pub const fn value(long: &'static str, short: char) -> Opt {
    let takes = Takes::Value;
    Opt { long, short, takes }
}

/// An option that may have an attached value.
#[must_use]
pub const fn optional(long: &'static str, short: char) -> Opt {
    let takes = Takes::OptionalValue;
    Opt { long, short, takes }
}

/// One element of a command line.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Item {
    /// An option's long name and its value, which is empty if there is none.
    Option(&'static str, String),
    /// A word that is not an option.
    Operand(String),
}

/// Yields the elements of a command line in order, and continues after an error.
#[derive(Debug)]
pub struct Parser<'a> {
    table: &'a [Opt],
    words: std::slice::Iter<'a, String>,
    /// The unread letters of a word such as `-vH`.
    cluster: std::str::Chars<'a>,
    options_ended: bool,
}

impl<'a> Parser<'a> {
    /// Parses `words`, which do not include the program's name.
    #[must_use]
    pub fn new(table: &'a [Opt], words: &'a [String]) -> Self {
        Self {
            table,
            words: words.iter(),
            cluster: "".chars(),
            options_ended: false,
        }
    }

    /// The words that have not been read.
    #[must_use]
    pub fn rest(&self) -> &'a [String] {
        self.words.as_slice()
    }

    fn short(&mut self, letter: char) -> Result<Item, String> {
        let rest = std::mem::replace(&mut self.cluster, "".chars());
        let known = self.table.iter().find(|it| it.short == letter);
        let known = known
            .filter(|_| letter != ' ')
            .ok_or_else(|| format!("invalid option -- '{letter}'"))?;
        let value = match (known.takes, rest.as_str()) {
            (Takes::Nothing, _) => {
                self.cluster = rest;
                ""
            }
            (Takes::Value, "") => self
                .words
                .next()
                .ok_or_else(|| format!("option requires an argument -- '{letter}'"))?,
            (_, attached) => attached,
        };
        Ok(Item::Option(known.long, value.to_owned()))
    }

    fn long(&mut self, word: &str) -> Result<Item, String> {
        let (name, attached) = word
            .split_once('=')
            .map_or((word, None), |(name, value)| (name, Some(value)));
        let has_prefix = |it: &&Opt| !name.is_empty() && it.long.starts_with(name);
        let candidates: Vec<&Opt> = self.table.iter().filter(has_prefix).collect();
        // Names with the same letter are aliases, so a prefix of both is not ambiguous.
        let is_alias = |a: &Opt, b: &Opt| a.short != ' ' && a.short == b.short;
        let known = match (
            candidates.iter().find(|it| it.long == name),
            candidates.as_slice(),
        ) {
            (Some(exact), _) => exact,
            (None, []) => return Err(format!("unrecognized option '--{word}'")),
            (None, [first, rest @ ..]) if rest.iter().all(|it| is_alias(first, it)) => first,
            (None, _) => {
                let names: Vec<String> = candidates
                    .iter()
                    .map(|it| format!("'--{}'", it.long))
                    .collect();
                let names = names.join(" ");
                return Err(format!(
                    "option '--{word}' is ambiguous; possibilities: {names}"
                ));
            }
        };
        let long = known.long;
        let value = match (known.takes, attached) {
            (Takes::Nothing, Some(_)) => {
                return Err(format!("option '--{long}' doesn't allow an argument"));
            }
            (Takes::Value, None) => self
                .words
                .next()
                .ok_or_else(|| format!("option '--{long}' requires an argument"))?,
            (_, attached) => attached.unwrap_or_default(),
        };
        Ok(Item::Option(long, value.to_owned()))
    }
}

impl Iterator for Parser<'_> {
    type Item = Result<Item, String>;

    fn next(&mut self) -> Option<Self::Item> {
        loop {
            if let Some(letter) = self.cluster.next() {
                return Some(self.short(letter));
            }
            let word = self.words.next()?;
            match word.strip_prefix('-').filter(|_| !self.options_ended) {
                None | Some("") => return Some(Ok(Item::Operand(word.clone()))),
                Some("-") => self.options_ended = true,
                Some(rest) => match rest.strip_prefix('-') {
                    Some(long) => return Some(self.long(long)),
                    None => self.cluster = rest.chars(),
                },
            }
        }
    }
}

/// A parsed command line.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Parsed {
    /// Long names and values, in order.
    pub options: Vec<(&'static str, String)>,
    /// The other words, in order.
    pub operands: Vec<String>,
}

impl Parsed {
    /// The last value of an option.
    #[must_use]
    pub fn get(&self, long: &str) -> Option<&str> {
        let last = self.options.iter().rfind(|(name, _)| *name == long);
        last.map(|(_, value)| value.as_str())
    }

    /// Whether an option was given.
    #[must_use]
    pub fn has(&self, long: &str) -> bool {
        self.get(long).is_some()
    }
}

/// Parses a command line whose options and operands may come in any order.
///
/// # Errors
/// The first error, worded as by `getopt_long`.
pub fn parse(table: &[Opt], words: &[String]) -> Result<Parsed, String> {
    let mut parsed = Parsed::default();
    for item in Parser::new(table, words) {
        match item? {
            Item::Option(name, value) => parsed.options.push((name, value)),
            Item::Operand(word) => parsed.operands.push(word),
        }
    }
    Ok(parsed)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn follows_getopt_long() {
        let table = [
            flag("hold", 'H'),
            value("time", 't'),
            value("time-min", ' '),
            optional("nice", 'k'),
        ];
        for (line, expected) in [
            ("-Ht5 a --ho", "hold= time=5 hold= a"),
            (
                "-t -1 --time --hold --time-=2",
                "time=-1 time=--hold time-min=2",
            ),
            ("--nice 5 -k6 - -- -H --", "nice= nice=6 5 - -H --"),
            (
                "--ti 5",
                "option '--ti' is ambiguous; possibilities: '--time' '--time-min'",
            ),
            ("--hold=1", "option '--hold' doesn't allow an argument"),
            ("-Ht", "option requires an argument -- 't'"),
            ("-é", "invalid option -- 'é'"),
            ("--x=1", "unrecognized option '--x=1'"),
        ] {
            let words: Vec<String> = line.split(' ').map(str::to_owned).collect();
            let shown = parse(&table, &words).map(|parsed| {
                let options = parsed.options.iter().map(|it| format!("{}={}", it.0, it.1));
                options.chain(parsed.operands).collect::<Vec<_>>().join(" ")
            });
            assert_eq!(shown.unwrap_or_else(|error| error), expected);
        }
    }
}
