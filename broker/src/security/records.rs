//! The keys and the encoding of the replicated access records.

use mete_client::security::rights::kind_word;
use mete_client::security::wire::{Grant, Grants, MemberKind, Rank};
use mete_state::State;
use mete_state::access::AccessWrite;
use prost::Message;

/// The CA certificate. A state that has it is never served without TLS.
pub const AUTHORITY: &str = "authority";
pub(crate) const ROTATION: &str = "rotation";
pub(crate) const GRANTS: &str = "grants";
pub(crate) const MEMBERS: &str = "member/";
pub(crate) const TOKENS: &str = "token/";
/// The role that a new secure cluster opens to everyone.
pub(crate) const DEFAULT_ROLE: &str = "batch";
pub(crate) const EVERYONE: &str = "everyone";

pub(crate) fn member_key(kind: MemberKind, name: &str) -> String {
    mete_state::access::member_key(kind_word(kind), name)
}

/// The record of a master's host name.
pub(crate) fn host_key(master: u64) -> String {
    format!("master-host/{master}")
}

pub(crate) fn token_key(id: &str) -> String {
    format!("{TOKENS}{id}")
}

pub(crate) fn get<T: Message + Default>(state: &State, key: &str) -> Option<T> {
    T::decode(Some(state.access(key)).filter(|it| !it.is_empty())?).ok()
}

pub(crate) fn list<'a, T: Message + Default>(
    state: &'a State,
    prefix: &'a str,
    after: &'a str,
) -> impl Iterator<Item = T> {
    state
        .access_under(prefix, after)
        .filter_map(|(_, value)| T::decode(value.as_slice()).ok())
}

pub(crate) fn grants(state: &State) -> Vec<Grant> {
    if state.access(AUTHORITY).is_empty() {
        return vec![Grant {
            to: EVERYONE.to_owned(),
            rank: Rank::User.into(),
            role: DEFAULT_ROLE.to_owned(),
        }];
    }
    get::<Grants>(state, GRANTS).unwrap_or_default().grants
}

/// Sets a record unless it changes before the write applies. An empty value deletes it.
pub(crate) fn put(state: &State, key: &str, new: Vec<u8>) -> AccessWrite {
    AccessWrite {
        key: key.to_owned(),
        old: state.access(key).to_vec(),
        new,
    }
}
