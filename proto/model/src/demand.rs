//! A framework's demand: claims, and versioned updates to its set of claims.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::ids::{ClaimId, RolePath};
use crate::shape::Shape;
use crate::terms::Terms;
use crate::time::Span;

/// A request for a number of tasks of one shape, with a priority within its role.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Claim {
    /// The framework's own name for it.
    pub id: ClaimId,
    /// The role that is charged.
    pub role: RolePath,
    /// What one task needs.
    pub shape: Shape,
    /// The total number of tasks. Every launch counts against it permanently.
    pub count: u32,
    /// Order inside the role, higher first.
    pub priority: i32,
    /// Shown and searched, never interpreted.
    pub labels: BTreeMap<String, String>,
    /// How long one task is expected to run.
    pub expected_runtime: Option<Span>,
    /// Gang size, band, constraints and preemption terms.
    pub terms: Terms,
}

/// A change of a framework's set of claims.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Demand {
    /// Rises with each change.
    pub version: u64,
    /// Claims added or changed.
    pub upsert: Vec<Claim>,
    /// Claims withdrawn.
    pub remove: Vec<ClaimId>,
}

/// An order-independent hash of a set of claims, which the leader and the SDK compare in each
/// heartbeat.
///
/// The algorithm must never change. It is the wrapping sum of one 64-bit FNV-1a per claim over its
/// fields in struct order. Numbers are little-endian, strings and lists are length-prefixed, and an
/// absent span is the maximum value.
#[must_use]
pub fn hash_of<'a>(claims: impl IntoIterator<Item = &'a Claim>) -> u64 {
    claims
        .into_iter()
        .map(hash_of_claim)
        .fold(0, u64::wrapping_add)
}

fn hash_of_claim(claim: &Claim) -> u64 {
    let mut hash: u64 = 0xcbf2_9ce4_8422_2325;
    let mut bytes = |bytes: &[u8]| {
        for byte in bytes {
            hash = (hash ^ u64::from(*byte)).wrapping_mul(0x0100_0000_01b3);
        }
    };
    let mut text = |text: &str| {
        bytes(&length(text.len()));
        bytes(text.as_bytes());
    };
    text(claim.id.as_str());
    text(claim.role.as_str());
    let shape = &claim.shape;
    bytes(&shape.cpu.0.to_le_bytes());
    bytes(&shape.memory.0.to_le_bytes());
    bytes(&shape.disk.0.to_le_bytes());
    bytes(&shape.cores.to_le_bytes());
    bytes(&length(shape.devices.len()));
    for want in &shape.devices {
        bytes(&length(want.class.as_str().len()));
        bytes(want.class.as_str().as_bytes());
        bytes(&want.count.to_le_bytes());
        bytes(&want.milli.to_le_bytes());
    }
    bytes(&claim.count.to_le_bytes());
    bytes(&claim.priority.to_le_bytes());
    bytes(&length(claim.labels.len()));
    for part in claim.labels.iter().flat_map(|(name, value)| [name, value]) {
        bytes(&length(part.len()));
        bytes(part.as_bytes());
    }
    let runtime = claim.expected_runtime.map_or(u64::MAX, |span| span.0);
    bytes(&runtime.to_le_bytes());
    // Default terms are skipped.
    if claim.terms.numbers().ne(Terms::default().numbers()) || !claim.terms.constraints.is_empty() {
        for part in claim.terms.numbers() {
            bytes(&part.to_le_bytes());
        }
        let sets = claim.terms.sets.iter().flat_map(|sets| &sets.claims);
        for part in claim
            .terms
            .constraints
            .texts()
            .chain(sets.map(ToString::to_string))
        {
            bytes(&length(part.len()));
            bytes(part.as_bytes());
        }
    }
    // So are empty counted resources,
    for (name, amount) in shape.counted.iter() {
        bytes(&length(name.as_str().len()));
        bytes(name.as_str().as_bytes());
        bytes(&amount.to_le_bytes());
    }
    // and empty pages and layouts.
    for (size, count) in shape.pages.iter() {
        bytes(&size.0.to_le_bytes());
        bytes(&count.to_le_bytes());
    }
    if !shape.layout.is_any() {
        for part in shape.layout.texts() {
            bytes(&length(part.len()));
            bytes(part.as_bytes());
        }
    }
    // Ports come last, if there are any: their count and each fixed one, as 16-bit numbers.
    let ports = shape.ports();
    if !ports.is_empty() {
        for number in [ports.count].into_iter().chain(ports.fixed.iter()) {
            bytes(&number.to_le_bytes());
        }
    }
    hash
}

fn length(length: usize) -> [u8; 8] {
    u64::try_from(length).unwrap_or(u64::MAX).to_le_bytes()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::quantity::MilliCpu;

    fn claim(id: &str, count: u32) -> Claim {
        Claim {
            id: ClaimId::new(id).expect("an id"),
            role: RolePath::new("batch").expect("a role"),
            shape: Shape {
                cpu: MilliCpu(500),
                ..Shape::default()
            },
            count,
            priority: -1,
            labels: BTreeMap::new(),
            expected_runtime: None,
            terms: Terms::default(),
        }
    }

    #[test]
    fn hash_ignores_claim_order() {
        let (a, b) = (claim("a", 1), claim("b", 2));
        assert_eq!(hash_of([&a, &b]), hash_of([&b, &a]));
        assert_ne!(hash_of([&a, &b]), hash_of([&a]));
        assert_ne!(hash_of([&claim("a", 1)]), hash_of([&claim("a", 2)]));
        assert_eq!(hash_of([]), 0);
        // This value must never change: SDKs of other releases compute it too.
        assert_eq!(hash_of([&a]), 5_643_407_497_798_175_184);
    }
}
