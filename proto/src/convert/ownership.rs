//! Converts the ownership of a run.

use mete_model::quota::Ownership;

use super::faults::{At, Faults};
use super::read_role;
use crate::types::v1 as wire;

/// Reads an ownership.
pub fn read_ownership(it: &wire::Ownership, at: At<'_>, faults: &mut Faults) -> Option<Ownership> {
    if it.owner.is_empty() {
        return Some(Ownership::default());
    }
    let owner = read_role(&it.owner, at.field("owner"), faults)?;
    Some(Ownership::new(Some(owner)))
}

/// Writes an ownership.
#[must_use]
pub fn write_ownership(it: &Ownership) -> wire::Ownership {
    wire::Ownership {
        owner: it
            .owner
            .as_ref()
            .map(ToString::to_string)
            .unwrap_or_default(),
    }
}
