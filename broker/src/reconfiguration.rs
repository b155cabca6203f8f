//! Computes the next Raft membership change from the current and the desired configuration.
//!
//! Pure. The replicated state holds each master's desired status, and the Raft log holds the actual
//! membership. The leader calls [`next_step`] periodically, so a new leader finishes an interrupted
//! change. Steps happen one at a time, a master always joins as a learner, and no step leaves fewer
//! responding voters than a majority.

use mete_state::command::SetMaster;
use mete_state::{Command, DesiredMembership, Master};

use crate::event::PeerHealth;
use crate::replica::membership::{Change, Members};

/// A peer's flushes must be this many times faster to justify a leadership transfer.
const MIN_SPEEDUP: u32 = 4;

/// What the leader knows about another master.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Peer {
    /// Its node id.
    pub node: u64,
    /// It has acknowledged something within the last second.
    pub reachable: bool,
    /// It has everything that the leader had a moment ago.
    pub caught_up: bool,
    /// Its log equals the leader's up to here.
    pub matched: u64,
    /// The health that it reports.
    pub health: PeerHealth,
    /// Its state has diverged or violates an invariant.
    pub may_have_diverged: bool,
    /// It found no violation at the index where this master found one.
    pub refutes_violation: bool,
}

/// The desired and the current membership, with the status of each peer.
#[derive(Clone, Copy, Debug)]
pub struct MembershipView<'a> {
    /// The leader's node id. The leader always counts as responding and caught up.
    pub leader: u64,
    /// The desired membership.
    pub masters: &'a [Master],
    /// The current membership.
    pub members: &'a Members,
    /// The other masters.
    pub peers: &'a [Peer],
    /// Joint consensus has lasted so long that the leader that began it must be gone.
    pub stuck: bool,
}

/// What the leader does next.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Step {
    /// Change the log's membership.
    Change(Change),
    /// Give the leadership to this voter: the leader itself is to leave.
    TransferLeadership(u64),
    /// Delete the record of a master that has left the membership.
    Forget(u64),
}

/// The number of voters, and how many of them are reachable.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Quorum {
    /// Voters.
    pub voters: usize,
    /// Reachable voters.
    pub reachable: usize,
}

impl Quorum {
    /// The size of a majority.
    #[must_use]
    pub fn needed(self) -> usize {
        self.voters / 2 + 1
    }

    /// How many more may be lost.
    #[must_use]
    pub fn can_lose(self) -> usize {
        self.reachable.saturating_sub(self.needed())
    }

    /// Whether a majority responds.
    #[must_use]
    pub fn holds(self) -> bool {
        self.reachable >= self.needed()
    }
}

impl std::fmt::Display for Quorum {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let Self { voters, reachable } = self;
        let (needed, lose) = (self.needed(), self.can_lose());
        write!(
            f,
            "{reachable} of {voters} voters answer, {needed} are needed, can lose {lose}"
        )
    }
}

impl MembershipView<'_> {
    /// The quorum with these voters.
    fn quorum(&self, voters: impl Iterator<Item = u64>) -> Quorum {
        let mut quorum = Quorum {
            voters: 0,
            reachable: 0,
        };
        for voter in voters {
            quorum.voters += 1;
            quorum.reachable += usize::from(self.reachable(voter));
        }
        quorum
    }

    /// The quorum without `node`, counting only voters that have acknowledged index `since`.
    fn acknowledged(&self, node: u64, since: u64) -> Quorum {
        self.count(since, |voter| voter != node)
    }

    /// The quorum of the remaining voters if `node` leaves too.
    fn staying(&self, node: u64, since: u64) -> Quorum {
        self.count(since, |voter| voter != node && !self.is_leaving(voter))
    }

    fn count(&self, since: u64, counts: impl Fn(u64) -> bool) -> Quorum {
        let mut quorum = Quorum {
            voters: 0,
            reachable: 0,
        };
        let voters = self.members.voters.iter().copied();
        for voter in voters.filter(|voter| counts(*voter)) {
            // A peer with a full disk is reachable but acknowledges nothing.
            let participates = |peer: &Peer| peer.reachable && !peer.health.takes_no_entries;
            let has = |peer: &Peer| participates(peer) && peer.matched >= since;
            let acknowledges = voter == self.leader || self.peer(voter).is_some_and(has);
            quorum.voters += 1;
            quorum.reachable += usize::from(acknowledges);
        }
        quorum
    }

    /// The current quorum.
    #[must_use]
    pub fn present(&self) -> Quorum {
        self.quorum(self.members.voters.iter().copied())
    }

    fn with(&self, node: u64) -> Quorum {
        self.quorum(self.members.voters.iter().copied().chain([node]))
    }

    fn peer(&self, node: u64) -> Option<&Peer> {
        self.peers.iter().find(|peer| peer.node == node)
    }

    fn reachable(&self, node: u64) -> bool {
        node == self.leader || self.peer(node).is_some_and(|peer| peer.reachable)
    }

    fn is_ready(&self, node: u64) -> bool {
        self.peer(node)
            .is_some_and(|peer| peer.reachable && peer.caught_up)
    }

    /// The best voter to transfer leadership to. It must be staying and caught up; a sound state,
    /// free disk space and a fast disk are preferred, in that order.
    #[must_use]
    pub fn transferee(&self) -> Option<u64> {
        self.transferees().min_by_key(|voter| {
            let health = self.health(*voter);
            let may_have_diverged = self.may_have_diverged(*voter);
            (may_have_diverged, health.space_low, health.disk_slow)
        })
    }

    /// The best transferee, if its state is not suspect.
    #[must_use]
    pub fn consistent_transferee(&self) -> Option<u64> {
        self.transferee()
            .filter(|transferee| !self.may_have_diverged(*transferee))
    }

    /// A transferee that found no violation where this master found one.
    #[must_use]
    pub fn refuting_transferee(&self) -> Option<u64> {
        let refutes_violation = |transferee: &u64| {
            self.peer(*transferee)
                .is_some_and(|peer| peer.refutes_violation)
        };
        let transferees = self
            .transferees()
            .filter(|transferee| !self.may_have_diverged(*transferee));
        transferees
            .filter(refutes_violation)
            .min_by_key(|transferee| self.health(*transferee).space_low)
    }

    /// The best transferee, if its state is not suspect and it has disk space.
    #[must_use]
    pub fn transferee_with_space(&self) -> Option<u64> {
        let transferee = self.consistent_transferee();
        transferee.filter(|transferee| !self.health(*transferee).space_low)
    }

    /// A suitable transferee that has no reason to hand leadership back.
    pub(crate) fn healthy_transferee(&self, is_suitable: impl Fn(u64) -> bool) -> Option<u64> {
        self.transferees().find(|voter| {
            let health = self.health(*voter);
            !health.space_low
                && !health.disk_slow
                && !self.may_have_diverged(*voter)
                && is_suitable(*voter)
        })
    }

    /// A healthy transferee whose flushes are much faster than `own_flush_us` microseconds.
    #[must_use]
    pub fn faster_transferee(&self, own_flush_us: u32) -> Option<u64> {
        let is_faster = |transferee: &u64| {
            let PeerHealth {
                space_low,
                disk_slow,
                flush_us,
                ..
            } = self.health(*transferee);
            let is_measured = flush_us > 0;
            !space_low
                && !disk_slow
                && is_measured
                && flush_us.saturating_mul(MIN_SPEEDUP) <= own_flush_us
        };
        let transferees = self
            .transferees()
            .filter(|transferee| !self.may_have_diverged(*transferee));
        let transferees = transferees.filter(is_faster);
        transferees.min_by_key(|transferee| self.health(*transferee).flush_us)
    }

    fn may_have_diverged(&self, node: u64) -> bool {
        self.peer(node).is_some_and(|peer| peer.may_have_diverged)
    }

    fn health(&self, node: u64) -> PeerHealth {
        self.peer(node).map(|peer| peer.health).unwrap_or_default()
    }

    fn transferees(&self) -> impl Iterator<Item = u64> {
        let voters = self.members.voters.iter().copied();
        voters.filter(|voter| {
            *voter != self.leader && !self.is_leaving(*voter) && self.is_ready(*voter)
        })
    }

    /// Whether the master is marked as leaving, or its replacement is already a voter.
    fn is_leaving(&self, node: u64) -> bool {
        let mut masters = self.masters.iter();
        masters.any(|master| {
            let leaving = master.node == node && master.membership == DesiredMembership::Leaving;
            leaving || (master.replaces == node && self.members.voters.contains(&master.node))
        })
    }
}

/// The next step, or `None` if the membership is as desired or has to wait.
#[must_use]
pub fn next_step(view: &MembershipView<'_>) -> Option<Step> {
    if view.members.changing {
        return view.stuck.then_some(Step::Change(Change::Settle));
    }
    let mut masters = view.masters.iter();
    masters.find_map(|master| step_of(view, master))
}

fn step_of(view: &MembershipView<'_>, master: &Master) -> Option<Step> {
    let (node, members) = (master.node, view.members);
    let (votes, is_removed) = (members.voters.contains(&node), view.is_leaving(node));
    if !members.has(node) {
        return Some(if is_removed {
            Step::Forget(node)
        } else {
            Step::Change(Change::AddLearner(node))
        });
    }
    if is_removed && votes && node == view.leader {
        return view.transferee().map(Step::TransferLeadership);
    }
    if is_removed {
        // Count only voters that have acknowledged the request to remove it.
        let safe = !votes || view.acknowledged(node, master.revision).holds();
        return safe.then_some(Step::Change(Change::Remove(node)));
    }
    if votes || master.membership != DesiredMembership::Voter || !view.is_ready(node) {
        return None;
    }
    let replaces = Some(master.replaces).filter(|other| members.voters.contains(other));
    let replaced_follower = replaces.filter(|other| *other != view.leader);
    if let Some(removed) = replaced_follower {
        let promoted = node;
        return Some(Step::Change(Change::Replace { promoted, removed }));
    }
    // The leader cannot leave in the same step. It first transfers leadership, if it can.
    if replaces.is_some()
        && let Some(transferee) = view.transferee()
    {
        return Some(Step::TransferLeadership(transferee));
    }
    let safe = view.with(node).holds();
    safe.then_some(Step::Change(Change::Promote(node)))
}

/// What a master reports about itself.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MemberReport<'a> {
    /// Its node id.
    pub node: u64,
    /// Its address; empty if unknown.
    pub address: &'a str,
    /// The highest level its release knows.
    pub level: u32,
    /// The random id of its store; 0 if unknown.
    pub store_id: u64,
}

/// The commands that bring the state up to date with the masters' reports: addresses, store ids and
/// the level that all members support. `level` is the state's level, and `reports` includes the
/// leader's own.
#[must_use]
pub fn corrections(
    view: &MembershipView<'_>,
    reports: &[MemberReport<'_>],
    level: u32,
) -> Vec<Command> {
    let record = |node: u64| view.masters.iter().find(|master| master.node == node);
    let corrected = |report: &MemberReport<'_>| {
        let record = record(report.node);
        let is_self = report.node == view.leader && view.members.has(report.node);
        let (is_new, moved) = match record {
            None => (is_self, false),
            Some(record) => (false, record.address != report.address),
        };
        // Set only the address: an operator's change of the desired status may be in flight.
        (!report.address.is_empty() && (is_new || moved)).then(|| {
            Command::SetMaster(SetMaster {
                node: report.node,
                address: Some(report.address.to_owned()),
                membership: is_new.then_some(DesiredMembership::Voter),
                replaces: None,
                store_id: None,
                actor: format!("master {}", report.node),
            })
        })
    };
    // Recording the store id bars any other store from using this node id. A joining master that
    // holds nothing may still start over (`repeated_join`), and a single master has no peer to
    // check it.
    let record_store_id = |report: &MemberReport<'_>| {
        let unknown = record(report.node).is_some_and(|record| record.store_id == 0);
        let votes = view.members.voters.contains(&report.node);
        let has_log = votes || view.peer(report.node).is_some_and(|peer| peer.matched > 0);
        let others = !view.members.is_alone(view.leader);
        (unknown && has_log && others && report.store_id != 0).then(|| {
            Command::SetMaster(SetMaster {
                node: report.node,
                address: None,
                membership: None,
                replaces: None,
                store_id: Some(report.store_id),
                actor: format!("master {}", report.node),
            })
        })
    };
    let mut commands: Vec<Command> = reports.iter().filter_map(corrected).collect();
    commands.extend(reports.iter().filter_map(record_store_id));
    let members = view.members.voters.iter().chain(&view.members.learners);
    // A member that has not reported its level may run the oldest release that its peers admit.
    let levels = members.map(|node| {
        let report = reports.iter().find(|report| report.node == *node);
        report.map_or(mete_state::PREVIOUS_LEVEL, |report| report.level)
    });
    let common_level = levels.min().unwrap_or(0);
    if common_level > level {
        // Calls to a new cluster wait for this.
        commands.insert(
            0,
            Command::RaiseLevel {
                level: common_level,
            },
        );
    }
    commands
}

/// Checks that a majority remains if `node` is removed. Masters that are already leaving do not
/// count.
///
/// # Errors
/// A message with the voter counts.
pub fn may_leave(view: &MembershipView<'_>, node: u64) -> Result<(), String> {
    if !view.members.voters.contains(&node) {
        return Ok(());
    }
    let after = view.staying(node, 0);
    if after.voters == 0 {
        return Err(format!(
            "master {node} is the last remaining voter, and a cluster needs at least one"
        ));
    }
    if after.holds() {
        return Ok(());
    }
    let staying = view.members.voters.iter().filter(|voter| **voter != node);
    let (reachable, silent): (Vec<u64>, Vec<u64>) =
        staying.copied().partition(|voter| view.reachable(*voter));
    let full = reachable.into_iter();
    let full = full.filter(|voter| view.health(*voter).takes_no_entries);
    let list = |nodes: Vec<u64>| {
        let nodes: Vec<String> = nodes.iter().map(u64::to_string).collect();
        nodes.join(", ")
    };
    let missing = [("silent", silent), ("disk full", full.collect())].into_iter();
    let missing = missing.filter(|(_, nodes)| !nodes.is_empty());
    let missing: Vec<String> = missing
        .map(|(why, nodes)| format!("{why}: {}", list(nodes)))
        .collect();
    Err(format!(
        "without master {node} there are {} voters of which {} can commit ({}), and {} are \
         needed; repair or remove the others first",
        after.voters,
        after.reachable,
        missing.join("; "),
        after.needed(),
    ))
}

/// Detects a repeated join: returns the node id of the master at `address`, if it has never held
/// any of the log.
///
/// # Errors
/// A message, if that master may have voted or acknowledged entries.
pub fn repeated_join(
    view: &MembershipView<'_>,
    address: &str,
    replaces: u64,
) -> Result<Option<u64>, String> {
    let mut masters = view.masters.iter();
    let Some(existing) = masters.find(|master| master.address == address) else {
        return Ok(None);
    };
    let node = existing.node;
    if node == replaces {
        return Ok(None);
    }
    let has_log = view.peer(node).is_some_and(|peer| peer.matched > 0);
    if node == view.leader || view.members.voters.contains(&node) || has_log {
        return Err(format!(
            "{address} is the address of master {node}, which holds part of the log: if its disk \
             is lost, join with --replaces m{node}; otherwise remove m{node} first"
        ));
    }
    Ok(Some(node))
}

#[cfg(test)]
mod tests;
