//! Parses Slurm-style array specs: `0-99`, `0-99:2` or `1,3,7`, with an optional `%8` throttle.

/// Maximum number of elements in an array.
pub const MAX_ELEMENTS: usize = 1_000_000;

pub(crate) const MAX_INDEX: u32 = 9_999_999;

/// A parsed array spec.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Array {
    /// Sorted, unique and not empty.
    pub indices: Vec<u32>,
    /// Maximum number of elements that run at a time; 0 for no limit.
    pub throttle: u32,
}

/// Why an array spec is invalid.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}; use ranges such as 0-99, 0-99:2 or 1,3,7, and append %8 to run 8 at a time")]
pub struct BadArray(String);

impl std::str::FromStr for Array {
    type Err = BadArray;

    fn from_str(text: &str) -> Result<Self, BadArray> {
        let (ranges, throttle) = match text.split_once('%') {
            Some((ranges, throttle)) => (ranges, Some(throttle)),
            None => (text, None),
        };
        let throttle = match throttle {
            Some(throttle) => match throttle.parse() {
                Ok(throttle) if throttle > 0 => throttle,
                _ => return Err(BadArray(format!("invalid throttle '%{throttle}'"))),
            },
            None => 0,
        };
        Ok(Self {
            indices: read_indices(ranges)?,
            throttle,
        })
    }
}

/// Expands a list of ranges such as `0-3,7` into sorted, unique indices.
///
/// # Errors
/// The text is malformed or has too many elements.
pub fn read_indices(text: &str) -> Result<Vec<u32>, BadArray> {
    let mut indices = Vec::new();
    for part in text.split(',') {
        let (range, step) = match part.split_once(':') {
            Some((range, step)) => (range, number(step, part)?),
            None => (part, 1),
        };
        let (first, last) = match range.split_once('-') {
            Some((first, last)) => (number(first, part)?, number(last, part)?),
            None => {
                let only = number(range, part)?;
                (only, only)
            }
        };
        if last < first || step == 0 {
            return Err(BadArray(format!("'{part}' is not an ascending range")));
        }
        let more = usize::try_from((last - first) / step).unwrap_or(usize::MAX);
        if indices.len().saturating_add(more) >= MAX_ELEMENTS {
            let max = MAX_ELEMENTS;
            return Err(BadArray(format!("'{text}' has more than {max} elements")));
        }
        let step = usize::try_from(step).unwrap_or(usize::MAX);
        indices.extend((first..=last).step_by(step));
    }
    indices.sort_unstable();
    indices.dedup();
    Ok(indices)
}

fn number(text: &str, part: &str) -> Result<u32, BadArray> {
    let digits = !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit());
    let number = if digits { text.parse().ok() } else { None };
    number.filter(|number| *number <= MAX_INDEX).ok_or_else(|| {
        BadArray(format!(
            "'{part}' is not an index or range between 0 and {MAX_INDEX}"
        ))
    })
}
