//! The CRI log line format: `<time> <stdout|stderr> <F|P> <bytes>`.
//!
//! `F` marks a full line and `P` a partial one, including a last line without a newline. The task's
//! output can be reconstructed byte for byte.

use jiff::Timestamp;

/// Content of a line beyond this goes into the next one.
pub const MAX_CONTENT: usize = 16 << 10;

/// Where a task wrote it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Stream {
    /// Descriptor 1.
    Stdout,
    /// Descriptor 2.
    Stderr,
}

impl Stream {
    /// As written in the file.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Stdout => "stdout",
            Self::Stderr => "stderr",
        }
    }
}

/// One line of a log file.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LogLine {
    /// Unix nanoseconds.
    pub at_ns: u64,
    /// Where it was written.
    pub stream: Stream,
    /// Whether the task's line ends here.
    pub whole: bool,
    /// What was written, without the line end.
    pub content: Vec<u8>,
}

impl LogLine {
    /// The bytes as the task wrote them.
    #[must_use]
    pub fn bytes(&self) -> Vec<u8> {
        let mut bytes = self.content.clone();
        if self.whole {
            bytes.push(b'\n');
        }
        bytes
    }
}

/// The present time in Unix nanoseconds.
pub(crate) fn now_ns() -> u64 {
    u64::try_from(Timestamp::now().as_nanosecond()).unwrap_or(0)
}

/// What the lines that a task wrote at one time to one stream begin with.
#[derive(Debug)]
pub(crate) struct Head(String);

impl Head {
    pub(crate) fn new(at_ns: u64, stream: Stream) -> Self {
        let time = Timestamp::from_nanosecond(at_ns.into()).unwrap_or(Timestamp::MAX);
        Self(format!("{time:.9} {} ", stream.name()))
    }

    /// Appends a line to `bytes`.
    pub(crate) fn write(&self, content: &[u8], whole: bool, bytes: &mut Vec<u8>) {
        bytes.extend_from_slice(self.0.as_bytes());
        bytes.extend_from_slice(if whole { b"F " } else { b"P " });
        bytes.extend_from_slice(content);
        bytes.push(b'\n');
    }
}

/// Parses the complete lines in `bytes`, with `None` for invalid ones, and returns the bytes consumed.
#[must_use]
pub fn parse_lines(bytes: &[u8]) -> (Vec<Option<LogLine>>, usize) {
    let mut lines = Vec::new();
    let mut used = 0;
    let mut last = LastTime::default();
    for end in memchr::memchr_iter(b'\n', bytes) {
        lines.push(bytes.get(used..end).and_then(|it| parse(it, &mut last)));
        used = end + 1;
    }
    (lines, used)
}

/// Spares parsing the same time again: the lines of one write share it.
#[derive(Default)]
struct LastTime<'a> {
    text: &'a [u8],
    at_ns: Option<u64>,
}

fn parse<'a>(line: &'a [u8], last: &mut LastTime<'a>) -> Option<LogLine> {
    let mut parts = line.splitn(4, |byte| *byte == b' ');
    let text = parts.next()?;
    if text != last.text {
        let at_ns = std::str::from_utf8(text).ok().and_then(parse_time);
        *last = LastTime { text, at_ns };
    }
    let stream = match parts.next()? {
        b"stdout" => Stream::Stdout,
        b"stderr" => Stream::Stderr,
        _ => return None,
    };
    // The tag may carry more, after colons.
    let whole = match parts.next()?.split(|byte| *byte == b':').next()? {
        b"F" => true,
        b"P" => false,
        _ => return None,
    };
    Some(LogLine {
        at_ns: last.at_ns?,
        stream,
        whole,
        content: parts.next()?.to_vec(),
    })
}

fn parse_time(text: &str) -> Option<u64> {
    u64::try_from(text.parse::<Timestamp>().ok()?.as_nanosecond()).ok()
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn times_are_rfc_3339() {
        let text = |at| Head::new(at, Stream::Stdout).0 + "F ";

        assert_eq!(text(0), "1970-01-01T00:00:00.000000000Z stdout F ");
        // Known pairs, from date(1).
        assert_eq!(
            text(951_782_400_000_000_001),
            "2000-02-29T00:00:00.000000001Z stdout F "
        );
        assert_eq!(
            text(1_798_761_599_000_000_000),
            "2026-12-31T23:59:59.000000000Z stdout F "
        );
    }

    #[test]
    fn reports_invalid_and_defers_partial_lines() {
        let text = b"nonsense\n2026-01-01T00:00:00Z stderr P half\n2026-01-01T00:00:00Z std";

        let (lines, used) = parse_lines(text);

        let bytes = lines.iter().map(|it| it.as_ref().map(LogLine::bytes));
        assert_eq!(Vec::from_iter(bytes), [None, Some(b"half".to_vec())]);
        assert_eq!(used, text.len() - b"2026-01-01T00:00:00Z std".len());
    }

    #[test]
    fn parses_time_zone_offsets() {
        let utc = parse_time("2026-07-01T22:30:00.5Z").expect("a time");
        assert_eq!(parse_time("2026-07-02T00:30:00.5+02:00"), Some(utc));
        assert_eq!(parse_time("2026-07-01T13:00:00.5-09:30"), Some(utc));
        for none in [
            "",
            "Z",
            "+02:00",
            "2026-07-02T00:30:00.5 02:00",
            "1970-01-01T00:00:00+01:00",
        ] {
            assert_eq!(parse_time(none), None, "{none:?}");
        }
    }

    proptest! {
        #[test]
        fn lines_round_trip(
            at_ns in 0_u64..16_000_000_000_000_000_000,
            content in prop::collection::vec(
                any::<u8>().prop_map(|byte| if byte == b'\n' { 0 } else { byte }),
                0..80,
            ),
            whole in any::<bool>(),
        ) {
            let mut bytes = Vec::new();
            Head::new(at_ns, Stream::Stderr).write(&content, whole, &mut bytes);
            let (lines, used) = parse_lines(&bytes);
            prop_assert_eq!(used, bytes.len());
            prop_assert_eq!(lines, vec![Some(LogLine { at_ns, stream: Stream::Stderr, whole, content })]);
        }
    }
}
