//! On which terms a claim wants its tasks placed, beside their shape: together or alone, where, how
//! urgently, and how they may be taken back.
//!
//! Most claims have no wishes: they share one empty value, which costs nothing to carry along.

use std::collections::BTreeSet;
use std::hash::{Hash, Hasher};
use std::ops::Deref;
use std::sync::{Arc, LazyLock};

use serde::{Deserialize, Serialize};

use crate::constraints::Constraints;
use crate::ids::ClaimId;
use crate::quota::Band;
use crate::time::Span;

/// The terms of a claim.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct ClaimTerms {
    /// So many tasks start together or not at all; 1 = each alone. What the claim has above that is
    /// elastic.
    pub min: u32,
    /// How urgent it is in the whole cluster; at most what its role may use.
    pub band: Band,
    /// Waiting time after which capacity is kept for it; `None` = the role's `starve_after`.
    pub reserve_after: Option<Span>,
    /// What is kept for it before the `starve_after` of its role is kept from that role alone.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub reserve_in_role: bool,
    /// Time a task needs to stop or to checkpoint; `None` = unknown.
    pub stop_time: Option<Span>,
    /// Its tasks start only on what the role owns, and are not taken back by quota.
    pub no_reclaim: bool,
    /// Where its tasks may run.
    #[serde(default)]
    pub constraints: Constraints,
    /// Its tasks are made ready and wait until `min` of them are; then all begin at once.
    #[serde(default)]
    pub barrier: bool,
    /// It is one set of members of a super-gang.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub sets: Option<Sets>,
    /// Its tasks make do with so little time where that lets them pass a claim for which room is
    /// kept. Their offer then says how long they may take.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub shortest: Option<Span>,
}

/// A super-gang: claims of one framework and role, each with its own shape and `min`, which start
/// in one bundle. All of them carry the same value.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Sets {
    /// All its claims, 2 to [`Sets::MOST`].
    pub claims: BTreeSet<ClaimId>,
    /// So many of them reach their `min` together, or none starts.
    pub needed: u32,
}

impl Sets {
    /// Claims of one super-gang, at the most.
    pub const MOST: usize = 8;

    /// How many sets are needed beside those that are there.
    #[must_use]
    pub fn missing(&self, is_there: impl Fn(&ClaimId) -> bool) -> usize {
        let there = self.claims.iter().filter(|id| is_there(id)).count();
        usize::try_from(self.needed)
            .unwrap_or(usize::MAX)
            .saturating_sub(there)
    }
}

impl Default for ClaimTerms {
    fn default() -> Self {
        Self {
            min: 1,
            band: Band::Batch,
            reserve_after: None,
            reserve_in_role: false,
            stop_time: None,
            no_reclaim: false,
            constraints: Constraints::default(),
            barrier: false,
            sets: None,
            shortest: None,
        }
    }
}

impl ClaimTerms {
    /// Several tasks have to start together.
    #[must_use]
    pub fn is_gang(&self) -> bool {
        self.min > 1 || self.sets.is_some()
    }

    /// Says whether the place of one task depends on those of the others.
    #[must_use]
    pub fn mind_others(&self) -> bool {
        self.is_gang() || self.constraints.mind_others()
    }

    /// The terms as numbers, constraints apart, in the order of the struct, for hashes that two
    /// sides compare.
    pub fn numbers(&self) -> impl Iterator<Item = u64> {
        let span = |span: Option<Span>| span.map_or(u64::MAX, |span| span.0);
        let band = Band::ALL.iter().position(|band| *band == self.band);
        [
            u64::from(self.min),
            band.and_then(|band| u64::try_from(band).ok())
                .unwrap_or(u64::MAX),
            span(self.reserve_after),
            span(self.stop_time),
            u64::from(self.no_reclaim) | u64::from(self.reserve_in_role) << 1,
        ]
        .into_iter()
        // Claims without one hash as before there were barriers.
        .chain(self.barrier.then_some(1))
        .chain(
            self.sets
                .iter()
                .flat_map(|sets| [2, u64::from(sets.needed)]),
        )
        .chain(self.shortest.iter().flat_map(|span| [3, span.0]))
    }
}

static USUAL: LazyLock<ClaimTerms> = LazyLock::new(ClaimTerms::default);

/// Terms that are shared by a claim and all that runs for it.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Terms(Option<Arc<ClaimTerms>>);

impl Deref for Terms {
    type Target = ClaimTerms;

    fn deref(&self) -> &ClaimTerms {
        self.0.as_deref().unwrap_or(&USUAL)
    }
}

impl From<ClaimTerms> for Terms {
    fn from(terms: ClaimTerms) -> Self {
        Self((terms != *USUAL).then(|| Arc::new(terms)))
    }
}

impl Terms {
    /// Says whether nothing is wished for.
    #[must_use]
    pub fn are_usual(&self) -> bool {
        self.0.is_none()
    }
}

impl Hash for Terms {
    /// Usual terms take no part, so that what is without any hashes as before there were terms.
    fn hash<H: Hasher>(&self, hash: &mut H) {
        if let Some(terms) = &self.0 {
            terms.hash(hash);
        }
    }
}
