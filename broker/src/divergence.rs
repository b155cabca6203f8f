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
        let apart: Vec<DigestComparison> =
            self.of_voters().filter(|one| !one.same).copied().collect();
        let alike = |one: &DigestComparison| apart.iter().filter(|other| *other == one).count();
        let right = apart.iter().find(|one| alike(one) > self.voters.len() / 2);
        right.copied()
    }

    /// Whether a peer's state is suspect: it alone reports a violation, or its digest differs from
    /// this master's (from the majority's, if this master is outvoted).
    #[must_use]
    pub fn is_doubtful(&self, node: u64) -> bool {
        let broken = self.others_broken.contains_key(&node) && !self.broken;
        let theirs = self.compared.get(&node);
        let apart = match self.outvoted() {
            Some(right) => theirs != Some(&right),
            None => theirs.is_some_and(|theirs| !theirs.same),
        };
        broken || apart
    }

    /// Whether a peer found no violation at index `last`, where this master found one. The fault is
    /// then local to this master.
    #[must_use]
    pub fn is_sounder(&self, node: u64, last: u64) -> bool {
        let theirs = self.compared.get(&node);
        let has_looked = theirs.is_some_and(|theirs| theirs.index == last);
        self.broken && has_looked && !self.others_broken.contains_key(&node)
    }

    /// Whether the digests differ and this master's lacks a majority.
    #[must_use]
    pub fn is_undecided(&self) -> bool {
        let apart = self.of_voters().any(|one| !one.same);
        // This master's own digest completes the majority.
        let agreeing = self.of_voters().filter(|one| one.same).count();
        apart && agreeing < self.voters.len() / 2
    }

    /// Whether the shared state may violate an invariant: this master found a violation, or a voter
    /// found one at an index that this master has not checked.
    #[must_use]
    pub fn is_broken(&self) -> bool {
        let mut others = self.others_broken.iter();
        let unrefuted = |(node, place): (&u64, &u64)| {
            let compared = self.compared.get(node);
            self.voters.contains(node) && compared.is_none_or(|here| here.index != *place)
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

    /// What master 1 makes of it: outvoted, undecided, broken, and whether 2 and 3 are doubtful.
    fn judged(broken: bool, others_broken: &[(u64, u64)], digests: &[(u64, u64)]) -> [bool; 5] {
        let looks = CheckResults {
            voters: &VOTERS,
            broken,
            others_broken: &others_broken.iter().copied().collect(),
            compared: &compared(digests),
        };
        [
            looks.outvoted().is_some(),
            looks.is_undecided(),
            looks.is_broken(),
            looks.is_doubtful(2),
            looks.is_doubtful(3),
        ]
    }

    #[test]
    fn a_majority_decides_which_state_is_right() {
        let (yes, no) = (true, false);
        assert_eq!(judged(no, &[], &[]), [no; 5]);
        let one_apart = judged(no, &[], &[(2, 0), (3, 8)]);
        assert_eq!(one_apart, [no, no, no, no, yes]);
        let alone = judged(no, &[], &[(2, 8), (3, 8)]);
        assert_eq!(alone, [yes, yes, no, no, no]);
        let all_apart = judged(no, &[], &[(2, 8), (3, 9)]);
        assert_eq!(all_apart, [no, yes, no, yes, yes]);
    }

    #[test]
    fn a_broken_rule_elsewhere_counts_until_this_master_has_looked_there_and_found_none() {
        let (yes, no) = (true, false);
        assert_eq!(judged(yes, &[], &[]), [no, no, yes, no, no]);
        assert_eq!(judged(no, &[(3, 7)], &[]), [no, no, yes, no, yes]);
        let refuted = judged(no, &[(3, 7)], &[(2, 0), (3, 8)]);
        assert_eq!(refuted, [no, no, no, no, yes]);
        let memory_of_another = judged(no, &[(3, 7)], &[(2, 0), (3, 0)]);
        assert_eq!(memory_of_another, [no, no, no, no, yes]);
        let later = judged(no, &[(3, 9)], &[(2, 0), (3, 0)]);
        assert_eq!(later, [no, no, yes, no, yes]);
    }

    #[test]
    fn who_has_looked_at_the_same_place_and_found_nothing_is_the_sounder_one() {
        let (compared, others_broken) = (compared(&[(2, 0), (3, 0)]), BTreeMap::from([(3, 7)]));
        let looks = |broken| CheckResults {
            voters: &VOTERS,
            broken,
            others_broken: &others_broken,
            compared: &compared,
        };
        assert!(looks(true).is_sounder(2, 7));
        assert!(!looks(true).is_sounder(2, 8), "it has not looked there yet");
        assert!(!looks(true).is_sounder(3, 7) && !looks(false).is_sounder(2, 7));
    }
}
