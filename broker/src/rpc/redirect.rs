//! Builds the `NOT_LEADER` and `NO_LEADER` statuses that redirect a client.
//!
//! The leader's address is in the error details and also, for clients that do not read those, in
//! the metadata entries `leader-addr` and `leader-term`.

use std::time::Duration;

use mete_model::Code;
pub use mete_proto::masters::LEADER_ADDRESS;
use tonic::Status;
use tonic::metadata::{MetadataMap, MetadataValue};

use super::status;

/// Metadata entry with the leader's term.
pub const LEADER_TERM: &str = "leader-term";

/// `NOT_LEADER`: the leader of `term` listens at `leader_address`.
#[must_use]
pub fn not_leader(leader_address: &str, term: u64) -> Status {
    let mut status = status::with_metadata(
        Code::NotLeader,
        format!("this master is not the leader; the leader of term {term} is {leader_address}"),
        &[
            ("leader_address", leader_address.to_owned()),
            ("leader_term", term.to_string()),
        ],
    );
    note(status.metadata_mut(), leader_address, term);
    status
}

/// `NO_LEADER`: no leader was elected while the call waited.
#[must_use]
pub fn no_leader(waited: Duration, term: u64) -> Status {
    status::with_metadata(
        Code::NoLeader,
        format!(
            "no leader was elected (term {term}) within {} ms; try again",
            waited.as_millis()
        ),
        &[("leader_term", term.to_string())],
    )
}

fn note(metadata: &mut MetadataMap, leader_address: &str, term: u64) {
    // An address that is not a valid header value still appears in the details.
    if let Ok(address) = MetadataValue::try_from(leader_address) {
        metadata.insert(LEADER_ADDRESS, address);
    }
    metadata.insert(LEADER_TERM, MetadataValue::from(term));
}

#[cfg(test)]
mod tests {
    use tonic_types::StatusExt;

    use super::*;

    #[test]
    fn leader_appears_in_details_and_metadata() {
        let status = not_leader("m2:7443", 41);
        let info = status.get_details_error_info().expect("an error info");
        assert_eq!(info.reason, "NOT_LEADER");
        assert_eq!(info.metadata["leader_address"], "m2:7443");
        let entry = |name| status.metadata().get(name).expect("an entry");
        assert_eq!(entry(LEADER_ADDRESS), "m2:7443");
        assert_eq!(entry(LEADER_TERM), "41");
        assert_eq!(status.code(), tonic::Code::Unavailable);
    }

    #[test]
    fn invalid_header_address_is_tolerated() {
        let status = not_leader("m2\n7443", 1);
        assert!(status.metadata().get(LEADER_ADDRESS).is_none());
        let status = no_leader(Duration::from_secs(2), 7);
        assert!(status.message().contains("2000 ms"), "{}", status.message());
    }
}
