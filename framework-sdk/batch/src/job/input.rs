//! The input of a session job: one line per task, kept verbatim.

use std::ops::Range;

/// Maximum size of a job's input.
pub(crate) const MAX_BYTES: usize = 16 << 20;

/// Maximum size of one line.
pub(crate) const MAX_LINE_BYTES: usize = 4 << 10;

/// Size of one store record.
const PIECE: usize = 200 << 10;

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Input {
    text: String,
    /// Where each line ends.
    ends: Vec<usize>,
}

impl Input {
    /// Splits the input into lines and skips empty ones.
    ///
    /// # Errors
    /// The input is not UTF-8, or it or one of its lines is too long.
    pub(crate) fn read(bytes: &[u8]) -> Result<Self, String> {
        if bytes.len() > MAX_BYTES {
            let detail = format!("{} bytes exceed the limit of {MAX_BYTES}", bytes.len());
            return Err(detail + "; put large data in files and pass their names");
        }
        let text = std::str::from_utf8(bytes).map_err(|error| format!("invalid UTF-8: {error}"))?;
        let mut input = Self::default();
        for (at, line) in text.lines().enumerate() {
            if line.trim().is_empty() {
                continue;
            }
            if line.len() > MAX_LINE_BYTES {
                let number = at.saturating_add(1);
                let detail = format!(
                    "line {number} has {} bytes, but the limit is {MAX_LINE_BYTES}",
                    line.len()
                );
                return Err(detail + "; put large data in a file and pass its name");
            }
            input.text.push_str(line);
            input.text.push('\n');
            input.ends.push(input.text.len());
        }
        // The stored form, in which every line has a newline, must pass this check when it is read.
        if input.text.len() > MAX_BYTES {
            return Err(format!(
                "the input exceeds {MAX_BYTES} bytes, including newlines"
            ));
        }
        Ok(input)
    }

    pub(crate) fn len(&self) -> usize {
        self.ends.len()
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.ends.is_empty()
    }

    /// The line at a zero-based position.
    pub(crate) fn line(&self, at: usize) -> Option<&str> {
        let from = match at.checked_sub(1) {
            Some(before) => *self.ends.get(before)?,
            None => 0,
        };
        self.text.get(from..*self.ends.get(at)?).map(str::trim_end)
    }

    /// How many store records the input takes.
    pub(crate) fn pieces(&self) -> usize {
        self.text.len().div_ceil(PIECE)
    }

    /// The content of one store record.
    pub(crate) fn piece(&self, piece: usize) -> &[u8] {
        let from = piece.saturating_mul(PIECE);
        let to = from.saturating_add(PIECE).min(self.text.len());
        let range: Range<usize> = from..to;
        self.text.as_bytes().get(range).unwrap_or_default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pieces_round_trip() {
        let line = format!("\"{}\"", "ä".repeat(1000));
        let text = format!("1\r\n\n{}", format!("{line}\n").repeat(300));
        let input = Input::read(text.as_bytes()).expect("lines");
        assert_eq!((input.len(), input.line(0)), (301, Some("1")));
        assert_eq!(input.line(300), Some(line.as_str()));
        assert_eq!(input.line(301), None);
        let pieces = (0..input.pieces()).flat_map(|piece| input.piece(piece).to_vec());
        let whole: Vec<u8> = pieces.collect();
        assert_eq!(Input::read(&whole), Ok(input));
        assert!(Input::read(&vec![b'1'; MAX_LINE_BYTES + 1]).is_err());
        assert!(Input::read(&[0xff]).is_err());
    }
}
