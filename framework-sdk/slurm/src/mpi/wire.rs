//! The PMI-1 and PMI-2 wire formats.
//!
//! A PMI-1 message is a line of `key=value` pairs separated by spaces. A PMI-2 message is a length
//! in six characters followed by `key=value;` pairs, in which `;;` is a literal semicolon.

use std::collections::HashMap;
use std::io::{self, BufRead, Read};

pub(super) const MAX_LINE_LEN: u64 = 4096;

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Version {
    One,
    Two,
}

pub(super) struct Request(HashMap<String, String>);

impl Request {
    /// The value of a field, or the empty string.
    pub(super) fn get(&self, key: &str) -> &str {
        self.0.get(key).map_or("", String::as_str)
    }
}

impl Version {
    pub(super) fn read(self, reader: &mut impl BufRead) -> io::Result<Request> {
        let (text, separator) = match self {
            Self::One => {
                let mut line = String::new();
                reader.take(MAX_LINE_LEN).read_line(&mut line)?;
                if line.pop() != Some('\n') {
                    return Err(io::ErrorKind::InvalidData.into());
                }
                (line, ' ')
            }
            Self::Two => {
                let len = read_text(reader, 6)?.trim().parse();
                let text = read_text(reader, len.map_err(io::Error::other)?)?;
                // Clients send C strings, so NUL is free to stand for an escaped semicolon.
                (text.replace(";;", "\0"), ';')
            }
        };
        let unescape = |text: &str| text.replace('\0', ";");
        let pairs = text.split(separator).filter_map(|it| it.split_once('='));
        let pairs = pairs.map(|(key, value)| (unescape(key), unescape(value)));
        Ok(Request(pairs.collect()))
    }
}

fn read_text(reader: &mut impl Read, len: usize) -> io::Result<String> {
    let mut text = String::new();
    if reader.take(len as u64).read_to_string(&mut text)? < len {
        return Err(io::ErrorKind::UnexpectedEof.into());
    }
    Ok(text)
}

/// Frames the successful PMI-2 response to `request`.
pub(super) fn response(request: &Request, fields: &str) -> String {
    let thread = match request.get("thrid") {
        "" => String::new(),
        id => format!("thrid={id};"),
    };
    let body = format!("cmd={}-response;{thread}{fields}rc=0;", request.get("cmd"));
    format!("{:<6}{body}", body.len())
}

/// The PMI-2 fields that answer a lookup.
pub(super) fn found(value: Option<String>) -> String {
    match value {
        Some(value) => format!("found=TRUE;value={};", value.replace(';', ";;")),
        None => "found=FALSE;".to_owned(),
    }
}

/// The value of `PMI_process_mapping`, given the node of each rank: blocks of (first node, number
/// of nodes, ranks on each), which the client repeats until all ranks are placed.
pub(super) fn process_mapping(nodes: &[usize]) -> String {
    let runs = nodes.chunk_by(|a, b| a == b);
    let runs: Vec<(usize, usize)> = runs.map(|run| (run[0], run.len())).collect();
    let period = (1..runs.len()).find(|period| runs.starts_with(&runs[*period..]));
    let blocks: Vec<String> = runs[..period.unwrap_or(runs.len())]
        .chunk_by(|a, b| *b == (a.0 + 1, a.1))
        .map(|block| format!("({},{},{})", block[0].0, block.len(), block[0].1))
        .collect();
    format!("(vector,{})", blocks.join(","))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn maps_block_uneven_and_cyclic_layouts() {
        for (nodes, expected) in [
            (&[0, 0, 0][..], "(vector,(0,1,3))"),
            (&[0, 0, 1, 1, 2], "(vector,(0,2,2),(2,1,1))"),
            (&[0, 1, 2, 0, 1, 2, 0], "(vector,(0,3,1))"),
            (&[0, 1, 0, 0], "(vector,(0,2,1),(0,1,2))"),
        ] {
            assert_eq!(process_mapping(nodes), expected);
        }
    }

    #[test]
    fn rejects_truncated_and_oversized_messages() {
        let long = format!("cmd={}\n", "x".repeat(5000));
        for (version, text) in [
            (Version::One, "cmd=init"),
            (Version::One, long.as_str()),
            (Version::Two, "20    cmd=finalize;"),
            (Version::Two, "-1    cmd=finalize;"),
        ] {
            assert!(version.read(&mut text.as_bytes()).is_err(), "{text}");
        }
    }
}
