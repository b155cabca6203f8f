//! A secure cluster's members, tokens and grants. The state machine stores them as opaque records
//! with compare-and-swap; the master's `security` module gives them their meaning.

/// One record.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AccessRecord {
    /// Such as `member/agent/n1`.
    pub key: String,
    /// Never empty.
    pub value: Vec<u8>,
}

/// Replaces a record. An empty value stands for no record.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AccessWrite {
    /// The record's key.
    pub key: String,
    /// The value that it must have.
    pub old: Vec<u8>,
    /// The value that it gets.
    pub new: Vec<u8>,
}

/// The key of a member's record. An operator's removal of a node or a framework deletes it.
#[must_use]
pub fn member_key(kind: &str, name: &str) -> String {
    format!("member/{kind}/{name}")
}
