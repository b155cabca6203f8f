//! Slurm's notation for lists of hosts: `gpu[01-03,07],login`.

/// Limits the memory that a short expression can demand.
const MAX_HOSTS: usize = 65_536;

/// Joins names in their order, folding neighbours that differ only in a trailing number.
pub fn compress(names: &[impl AsRef<str>]) -> String {
    let names: Vec<(&str, &str)> = names.iter().map(|it| split_number(it.as_ref())).collect();
    let groups = names.chunk_by(|a, b| a.0 == b.0 && !a.1.is_empty() && !b.1.is_empty());
    let groups = groups.map(|group| {
        let (prefix, digits) = group[0];
        if group.len() == 1 {
            return format!("{prefix}{digits}");
        }
        let ranges = group.chunk_by(|a, b| is_next(a.1, b.1));
        let ranges = ranges.map(|range| match range {
            [first, .., last] => format!("{}-{}", first.1, last.1),
            _ => range[0].1.to_owned(),
        });
        format!("{prefix}[{}]", ranges.collect::<Vec<_>>().join(","))
    });
    groups.collect::<Vec<_>>().join(",")
}

/// Orders `n2` before `n10`.
pub fn sort_key(name: &str) -> (&str, usize, &str) {
    let (prefix, digits) = split_number(name);
    (prefix, digits.len(), digits)
}

/// Lists the names of an expression, in its order.
///
/// # Errors
/// The expression is malformed or names too many hosts.
pub fn expand(text: &str) -> Result<Vec<String>, String> {
    let mut names = Vec::new();
    for part in split_list(text) {
        let more = expand_one(part, MAX_HOSTS - names.len());
        names.extend(more.ok_or_else(|| format!("Invalid hostlist: {text}"))?);
    }
    Ok(names)
}

/// Splits at commas and white space outside brackets.
pub fn split_list(text: &str) -> impl Iterator<Item = &str> {
    let mut in_brackets = false;
    let parts = text.split(move |letter: char| {
        in_brackets = letter == '[' || (in_brackets && letter != ']');
        !in_brackets && (letter == ',' || letter.is_whitespace())
    });
    parts.filter(|part| !part.is_empty())
}

fn expand_one(mut rest: &str, max: usize) -> Option<Vec<String>> {
    let mut names = vec![String::new()];
    while let Some((prefix, tail)) = rest.split_once('[') {
        let (ranges, tail) = tail.split_once(']')?;
        let mut longer = Vec::new();
        for name in &names {
            for range in ranges.split(',') {
                let (first, last) = range.split_once('-').unwrap_or((range, range));
                let (width, first, last) = (first.len(), number(first)?, number(last)?);
                if width > 20 || last.checked_sub(first)? >= max - longer.len() {
                    return None;
                }
                longer.extend((first..=last).map(|it| format!("{name}{prefix}{it:0width$}")));
            }
        }
        (names, rest) = (longer, tail);
    }
    let names: Vec<String> = names.into_iter().map(|name| name + rest).collect();
    (names.len() <= max && !names.first()?.contains(']')).then_some(names)
}

fn number(digits: &str) -> Option<usize> {
    digits.parse().ok().filter(|_| !digits.starts_with('+'))
}

fn split_number(name: &str) -> (&str, &str) {
    let prefix = name.trim_end_matches(|letter: char| letter.is_ascii_digit());
    match name.split_at(prefix.len()) {
        (prefix, digits) if digits.len() <= 18 => (prefix, digits),
        _ => (name, ""),
    }
}

fn is_next(digits: &str, next: &str) -> bool {
    number(digits).is_some_and(|it| format!("{:01$}", it + 1, digits.len()) == next)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn folds_and_expands_ranges() {
        for (short, long) in [
            ("n[1-3,7],login", "n1,n2,n3,n7,login"),
            ("n[9-10,08-09]", "n9,n10,n08,n09"),
            ("r1n[1-2],r2n1", "r1n1,r1n2,r2n1"),
        ] {
            assert_eq!(compress(&long.split(',').collect::<Vec<_>>()), short);
            assert_eq!(expand(short).expect("a list").join(","), long);
        }
        for bad in ["n[1", "n1]", "n[]", "n[3-1]", "n[a]", "n[0-999][0-999]"] {
            assert!(expand(bad).is_err(), "{bad}");
        }
    }

    proptest::proptest! {
        #[test]
        fn expand_reverses_compress(names in proptest::collection::vec("[ab][019]{0,3}", 0..12)) {
            proptest::prop_assert_eq!(expand(&compress(&names)), Ok(names));
        }
    }
}
