//! Parses and formats the kernel's lists of CPUs and NUMA nodes, such as `0-3,8`.

use std::collections::BTreeSet;

/// Bounds the memory that a damaged file can make the parser allocate.
const MAX_CPUS: u32 = 65_536;

/// Parses a kernel CPU list such as `0-3,8`. Empty text is the empty list.
///
/// # Errors
/// Returns the invalid element.
pub fn parse_list(text: &str) -> Result<BTreeSet<u32>, String> {
    let mut numbers = BTreeSet::new();
    for piece in text
        .trim()
        .split(',')
        .map(str::trim)
        .filter(|piece| !piece.is_empty())
    {
        let (first, last) = piece.split_once('-').unwrap_or((piece, piece));
        let (Ok(first), Ok(last)) = (first.parse::<u32>(), last.parse::<u32>()) else {
            return Err(piece.to_owned());
        };
        if first > last || last >= MAX_CPUS {
            return Err(piece.to_owned());
        }
        numbers.extend(first..=last);
    }
    Ok(numbers)
}

/// Parses a kernel CPU mask such as `ff,00000001`: 32-bit words, the highest first.
#[must_use]
pub fn parse_mask(text: &str) -> Option<BTreeSet<u32>> {
    let mut numbers = BTreeSet::new();
    for (word, first) in text.trim().rsplit(',').zip((0..MAX_CPUS).step_by(32)) {
        let word = u32::from_str_radix(word, 16).ok()?;
        numbers.extend(
            (0..32)
                .filter(|bit| (word >> bit) & 1 == 1)
                .map(|bit| first | bit),
        );
    }
    Some(numbers)
}

/// The shortest kernel list of these numbers.
#[must_use]
pub fn format_list<'a>(numbers: impl IntoIterator<Item = &'a u32>) -> String {
    let sorted: BTreeSet<u32> = numbers.into_iter().copied().collect();
    let mut pieces: Vec<String> = Vec::new();
    let mut run: Option<(u32, u32)> = None;
    let piece = |(first, last): (u32, u32)| {
        if first == last {
            first.to_string()
        } else {
            format!("{first}-{last}")
        }
    };
    for number in sorted {
        run = match run {
            Some((first, last)) if last.checked_add(1) == Some(number) => Some((first, number)),
            Some(done) => {
                pieces.push(piece(done));
                Some((number, number))
            }
            None => Some((number, number)),
        };
    }
    pieces.extend(run.map(piece));
    pieces.join(",")
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn error_names_invalid_element() {
        for (text, piece) in [("0-3,x", "x"), ("3-1", "3-1"), ("0-99999999", "0-99999999")] {
            assert_eq!(parse_list(text), Err(piece.to_owned()), "{text}");
        }
    }

    #[test]
    fn accepts_newline_and_empty_text() {
        assert_eq!(parse_list("0-1,4\n").map(|list| list.len()), Ok(3));
        assert_eq!(parse_list("\n").map(|list| list.len()), Ok(0));
    }

    proptest! {
        #[test]
        fn list_round_trips(
            numbers in prop::collection::btree_set(0_u32..5000, 0..60)
        ) {
            prop_assert_eq!(parse_list(&format_list(&numbers)), Ok(numbers));
        }
    }
}
