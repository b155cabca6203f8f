//! The Raft membership and the changes that may be proposed to it.
//!
//! Changes happen one at a time. A node always joins as a learner, because a voter with an empty
//! log would count towards the majority at once. A change is validated before it is proposed;
//! applying it is unconditional.

/// One change of the membership.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Change {
    /// Let this node receive the log without a vote.
    AddLearner(u64),
    /// Give a learner its vote. Only when it has caught up.
    Promote(u64),
    /// Remove the node. Its id is never reused.
    Remove(u64),
    /// Promote a learner and remove a voter in one step, by joint consensus.
    Replace {
        /// The learner that has caught up.
        promoted: u64,
        /// The voter to remove.
        removed: u64,
    },
    /// Leave a joint configuration that a previous leader did not finish.
    Settle,
}

/// The members at one index of the log.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Members {
    /// The voters, sorted by id.
    pub voters: Vec<u64>,
    /// The members that receive the log without voting.
    pub learners: Vec<u64>,
    /// True during joint consensus.
    pub changing: bool,
}

impl Members {
    /// The node's position among the voters by id, from 0. Non-voters rank last.
    #[must_use]
    pub fn rank(&self, node: u64) -> usize {
        self.voters
            .iter()
            .position(|voter| *voter == node)
            .unwrap_or(self.voters.len())
    }

    /// True if this node alone is the majority.
    #[must_use]
    pub fn is_alone(&self, node: u64) -> bool {
        self.voters == [node] && !self.changing
    }

    /// Why a change would be refused, before it is proposed.
    ///
    /// # Errors
    /// A fragment for the operator.
    pub fn check(&self, change: Change) -> Result<(), &'static str> {
        let voter = |node: u64| self.voters.contains(&node);
        let learner = |node: u64| self.learners.contains(&node);
        let refuse = |refused: bool, why: &'static str| if refused { Err(why) } else { Ok(()) };
        if change == Change::Settle {
            return refuse(!self.changing, "no membership change is in progress");
        }
        refuse(self.changing, "another membership change is in progress")?;
        match change {
            Change::AddLearner(node) => {
                refuse(node == 0, "0 is not a valid node id")?;
                let member = voter(node) || learner(node);
                refuse(member, "that node is already a member")
            }
            Change::Promote(node) => {
                refuse(!learner(node), "only a learner can be promoted to voter")
            }
            Change::Remove(node) => {
                refuse(!voter(node) && !learner(node), "that node is not a member")?;
                let last = voter(node) && self.voters.len() == 1;
                refuse(last, "the last voter cannot be removed")
            }
            Change::Replace { promoted, removed } => {
                refuse(
                    !learner(promoted),
                    "only a learner can be promoted to voter",
                )?;
                refuse(!voter(removed), "only a voter can be replaced")
            }
            Change::Settle => Ok(()),
        }
    }

    /// True if the node has a vote or receives the log.
    #[must_use]
    pub fn has(&self, node: u64) -> bool {
        self.voters.contains(&node) || self.learners.contains(&node)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn three() -> Members {
        Members {
            voters: vec![3, 5, 9],
            learners: vec![12],
            changing: false,
        }
    }

    #[test]
    fn rank_follows_node_ids() {
        assert_eq!([3, 5, 9, 12].map(|node| three().rank(node)), [0, 1, 2, 3]);
    }

    #[test]
    fn invalid_changes_are_refused() {
        let alone = Members {
            voters: vec![3],
            ..Members::default()
        };

        assert!(three().check(Change::Promote(12)).is_ok());
        assert!(three().check(Change::Promote(77)).is_err());
        assert!(three().check(Change::AddLearner(5)).is_err());
        assert!(alone.check(Change::Remove(3)).is_err());
        assert!(three().check(Change::Remove(3)).is_ok());
        let replace = |promoted, removed| three().check(Change::Replace { promoted, removed });
        assert!(replace(12, 3).is_ok());
        assert!(replace(5, 3).is_err());
        assert!(replace(12, 77).is_err());
    }

    #[test]
    fn joint_consensus_allows_only_settle() {
        let open = Members {
            changing: true,
            ..three()
        };

        assert!(open.check(Change::Settle).is_ok());
        assert!(open.check(Change::Remove(3)).is_err());
        assert!(three().check(Change::Settle).is_err());
    }
}
