//! Length and syntax checks for free text, labels and addresses.

use std::collections::BTreeMap;

use super::faults::{At, Faults};

/// Maximum bytes of one object's label keys and values together.
pub const LONGEST_LABELS: usize = 16 * 1024;

/// Maximum length of a label key in bytes.
pub const LONGEST_KEY: usize = 253;

/// Maximum length in bytes of a human-readable text, such as the reason for a kill.
pub const LONGEST_SENTENCE: usize = 1024;

/// Maximum length of a `host:port` in bytes.
pub const LONGEST_ADDRESS: usize = 261;

/// Checks that a text has at most `max_len` bytes.
pub fn read_text(text: String, max_len: usize, at: At<'_>, faults: &mut Faults) -> Option<String> {
    if text.len() > max_len {
        faults.add(
            at,
            format_args!("has {} bytes; the maximum is {max_len}", text.len()),
        );
        return None;
    }
    Some(text)
}

/// Checks a name that is shown in tables: 1 to `max_len` bytes, no control characters.
pub fn read_name(name: String, max_len: usize, at: At<'_>, faults: &mut Faults) -> Option<String> {
    if name.is_empty() || name.len() > max_len || name.chars().any(char::is_control) {
        faults.add(
            at,
            format_args!(
                "must be 1 to {max_len} bytes without control characters, not {} bytes",
                name.len()
            ),
        );
        return None;
    }
    Some(name)
}

/// Checks labels: at most [`LONGEST_LABELS`] in all, keys of 1 to [`LONGEST_KEY`] bytes without
/// control characters.
pub fn read_labels(
    labels: BTreeMap<String, String>,
    at: At<'_>,
    faults: &mut Faults,
) -> Option<BTreeMap<String, String>> {
    let mut is_valid = true;
    let size: usize = labels
        .iter()
        .map(|(key, value)| key.len() + value.len())
        .sum();
    if size > LONGEST_LABELS {
        faults.add(
            at,
            format_args!("has {size} bytes; the maximum is {LONGEST_LABELS}"),
        );
        is_valid = false;
    }
    for key in labels.keys() {
        if key.is_empty() || key.len() > LONGEST_KEY || key.chars().any(char::is_control) {
            faults.add(
                at.key(key),
                format_args!("a key must be 1 to {LONGEST_KEY} bytes without control characters"),
            );
            is_valid = false;
        }
    }
    is_valid.then_some(labels)
}

/// Checks an address: empty, or `host:port` with a port from 1.
pub fn read_address(address: String, at: At<'_>, faults: &mut Faults) -> Option<String> {
    let is_valid = address.is_empty()
        || address.len() <= LONGEST_ADDRESS
            && address.rsplit_once(':').is_some_and(|(host, port)| {
                !host.is_empty()
                    && !host.chars().any(|c| c.is_whitespace() || c.is_control())
                    && port.parse::<u16>().is_ok_and(|port| port > 0)
            });
    if !is_valid {
        faults.add(at, "must be empty or host:port with a port from 1 to 65535");
    }
    is_valid.then_some(address)
}
