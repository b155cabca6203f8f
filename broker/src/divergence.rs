//! Detects replica divergence by comparing state digests at the same log index.
//!
//! Pure. Every master checks its own state and reports the result to its peers
//! ([`crate::state_checks`]). From these reports the leader decides whether to stop offers and
//! which master should lead instead.

use std::collections::BTreeMap;

/// The last log index that both this master and a peer have checked.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DigestComparison {
    /// The log index.
    pub index: u64,
    /// The peer's digest at that index.
    pub digest: u64,
    /// Whether it equals this master's digest.
    pub same: bool,
}

/// The state check results of all masters, as one of them knows them.
#[derive(Clone, Copy, Debug)]
pub struct CheckResults<'a> {
    /// The voters, including this master.
    pub voters: &'a [u64],
    /// This master's state violates an invariant.
    pub broken: bool,
    /// The responding peers that report a violation, each with the index of its last check.
    pub others_broken: &'a BTreeMap<u64, u64>,
    /// The digest comparison with each peer.
    pub compared: &'a BTreeMap<u64, DigestComparison>,
}

impl CheckResults<'_> {
    fn of_voters(&self) -> impl Iterator<Item = &DigestComparison> {
        let voters = self.voters.iter();
        voters.filter_map(|node| self.compared.get(node))
    }

    /// The digest that a majority of voters agrees on, if it differs from this master's.
    #[must_use]
    pub fn outvoted(&self) -> Option<DigestComparison> {
        let differing: Vec<DigestComparison> =
            self.of_voters().filter(|one| !one.same).copied().collect();
        let agreeing_with =
            |one: &DigestComparison| differing.iter().filter(|other| *other == one).count();
        let right = differing
            .iter()
            .find(|one| agreeing_with(one) > self.voters.len() / 2);
        right.copied()
    }

    /// Whether a peer's state is suspect: it alone reports a violation, or its digest differs from
    /// this master's (from the majority's, if this master is outvoted).
    #[must_use]
    pub fn may_have_diverged(&self, node: u64) -> bool {
        let broken = self.others_broken.contains_key(&node) && !self.broken;
        let comparison = self.compared.get(&node);
        let differs = match self.outvoted() {
            Some(right) => comparison != Some(&right),
            None => comparison.is_some_and(|comparison| !comparison.same),
        };
        broken || differs
    }

    /// Whether a peer found no violation at index `last`, where this master found one. The fault is
    /// then local to this master.
    #[must_use]
    pub fn refutes_violation(&self, node: u64, last: u64) -> bool {
        let comparison = self.compared.get(&node);
        let has_checked = comparison.is_some_and(|comparison| comparison.index == last);
        self.broken && has_checked && !self.others_broken.contains_key(&node)
    }

    /// Whether the digests differ and this master's lacks a majority.
    #[must_use]
    pub fn is_undecided(&self) -> bool {
        let differs = self.of_voters().any(|one| !one.same);
        // This master's own digest completes the majority.
        let agreeing = self.of_voters().filter(|one| one.same).count();
        differs && agreeing < self.voters.len() / 2
    }

    /// Whether the shared state may violate an invariant: this master found a violation, or a voter
    /// found one at an index that this master has not checked.
    #[must_use]
    pub fn is_broken(&self) -> bool {
        let mut others = self.others_broken.iter();
        let unrefuted = |(node, index): (&u64, &u64)| {
            let compared = self.compared.get(node);
            self.voters.contains(node)
                && compared.is_none_or(|comparison| comparison.index != *index)
        };
        self.broken || others.any(unrefuted)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const VOTERS: [u64; 3] = [1, 2, 3];

    fn compared(digests: &[(u64, u64)]) -> BTreeMap<u64, DigestComparison> {
        let compared = digests.iter().map(|(node, digest)| {
            let (index, same) = (7, *digest == 0);
            let digest = *digest;
            (
                *node,
                DigestComparison {
                    index,
                    digest,
                    same,
                },
            )
        });
        compared.collect()
    }

    /// Master 1's conclusions: outvoted, undecided, broken, and whether 2 and 3 may have diverged.
    fn evaluate(broken: bool, others_broken: &[(u64, u64)], digests: &[(u64, u64)]) -> [bool; 5] {
        let results = CheckResults {
            voters: &VOTERS,
            broken,
            others_broken: &others_broken.iter().copied().collect(),
            compared: &compared(digests),
        };
        [
            results.outvoted().is_some(),
            results.is_undecided(),
            results.is_broken(),
            results.may_have_diverged(2),
            results.may_have_diverged(3),
        ]
    }

    #[test]
    fn majority_decides_digest() {
        let (yes, no) = (true, false);
        assert_eq!(evaluate(no, &[], &[]), [no; 5]);
        let one_differs = evaluate(no, &[], &[(2, 0), (3, 8)]);
        assert_eq!(one_differs, [no, no, no, no, yes]);
        let outvoted = evaluate(no, &[], &[(2, 8), (3, 8)]);
        assert_eq!(outvoted, [yes, yes, no, no, no]);
        let all_differ = evaluate(no, &[], &[(2, 8), (3, 9)]);
        assert_eq!(all_differ, [no, yes, no, yes, yes]);
    }

    #[test]
    fn peer_violation_counts_until_refuted() {
        let (yes, no) = (true, false);
        assert_eq!(evaluate(yes, &[], &[]), [no, no, yes, no, no]);
        assert_eq!(evaluate(no, &[(3, 7)], &[]), [no, no, yes, no, yes]);
        let refuted = evaluate(no, &[(3, 7)], &[(2, 0), (3, 8)]);
        assert_eq!(refuted, [no, no, no, no, yes]);
        let memory_of_another = evaluate(no, &[(3, 7)], &[(2, 0), (3, 0)]);
        assert_eq!(memory_of_another, [no, no, no, no, yes]);
        let later = evaluate(no, &[(3, 9)], &[(2, 0), (3, 0)]);
        assert_eq!(later, [no, no, yes, no, yes]);
    }

    #[test]
    fn clean_check_at_same_index_refutes_violation() {
        let (compared, others_broken) = (compared(&[(2, 0), (3, 0)]), BTreeMap::from([(3, 7)]));
        let results = |broken| CheckResults {
            voters: &VOTERS,
            broken,
            others_broken: &others_broken,
            compared: &compared,
        };
        assert!(results(true).refutes_violation(2, 7));
        assert!(
            !results(true).refutes_violation(2, 8),
            "it has not looked there yet"
        );
        assert!(!results(true).refutes_violation(3, 7) && !results(false).refutes_violation(2, 7));
    }
}
