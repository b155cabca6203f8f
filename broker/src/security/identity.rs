//! Names the caller of a request in an open cluster.

use tonic::metadata::MetadataMap;

/// The actor of a call that names none.
pub const LOCAL: &str = "local";

/// Metadata entry in which a command line names the person behind it, for the audit.
pub const ACTOR: &str = "mete-actor";

/// Maximum length of an actor's name, in bytes.
const MAX_ACTOR_LEN: usize = 128;

/// The person behind an operator's call, as the client names them. Shown in events, never trusted.
#[must_use]
pub fn actor(metadata: &MetadataMap) -> String {
    let claimed = metadata.get(ACTOR).and_then(|value| value.to_str().ok());
    let claimed = claimed.map(str::trim).filter(|name| !name.is_empty());
    let mut actor = claimed.unwrap_or(LOCAL).to_owned();
    actor.truncate(actor.floor_char_boundary(MAX_ACTOR_LEN));
    actor
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn actor_name_is_truncated() {
        let mut metadata = MetadataMap::new();
        assert_eq!(actor(&metadata), LOCAL);
        let long = "x".repeat(1000).parse().expect("ascii");
        metadata.insert(ACTOR, long);
        assert_eq!(actor(&metadata).len(), MAX_ACTOR_LEN);
    }
}
