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
    pub answers: bool,
    /// It has everything that the leader had a moment ago.
    pub caught_up: bool,
    /// Its log equals the leader's up to here.
    pub matched: u64,
    /// The health that it reports.
    pub health: PeerHealth,
    /// Its state has diverged or violates an invariant.
    pub doubtful: bool,
    /// It found no violation at the index where this master found one.
    pub sounder: bool,
}

/// The desired and the current membership, with the status of each peer.
#[derive(Clone, Copy, Debug)]
pub struct MembershipView<'a> {
    /// The leader's node id. The leader always counts as responding and caught up.
    pub own: u64,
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

/// Voters, how many of them answer, and how many a majority needs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Quorum {
    /// Voters.
    pub voters: usize,
    /// Voters that answer.
    pub answering: usize,
}

impl Quorum {
    /// How many a decision needs.
    #[must_use]
    pub fn needed(self) -> usize {
        self.voters / 2 + 1
    }

    /// How many more may be lost.
    #[must_use]
    pub fn can_lose(self) -> usize {
        self.answering.saturating_sub(self.needed())
    }

    /// Whether a majority responds.
    #[must_use]
    pub fn holds(self) -> bool {
        self.answering >= self.needed()
    }
}

impl std::fmt::Display for Quorum {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let Self { voters, answering } = self;
        let (needed, lose) = (self.needed(), self.can_lose());
        write!(
            f,
            "{answering} of {voters} voters answer, {needed} are needed, can lose {lose}"
        )
    }
}

impl MembershipView<'_> {
    /// The quorum with these voters.
    fn quorum(&self, voters: impl Iterator<Item = u64>) -> Quorum {
        let mut quorum = Quorum {
            voters: 0,
            answering: 0,
        };
        for voter in voters {
            quorum.voters += 1;
            quorum.answering += usize::from(self.answers(voter));
        }
        quorum
    }

    /// The quorum without `node`, counting only voters that have acknowledged index `since`.
    fn acknowledged(&self, node: u64, since: u64) -> Quorum {
        self.count(since, |voter| voter != node)
    }

    /// The quorum of those who stay when `node` leaves too.
    fn staying(&self, node: u64, since: u64) -> Quorum {
        self.count(since, |voter| voter != node && !self.leaves(voter))
    }

    fn count(&self, since: u64, counts: impl Fn(u64) -> bool) -> Quorum {
        let mut quorum = Quorum {
            voters: 0,
            answering: 0,
        };
        let voters = self.members.voters.iter().copied();
        for voter in voters.filter(|voter| counts(*voter)) {
            // One whose disk is full answers, and acknowledges nothing.
            let takes_part = |peer: &Peer| peer.answers && !peer.health.takes_no_entries;
            let has = |peer: &Peer| takes_part(peer) && peer.matched >= since;
            let acknowledges = voter == self.own || self.peer(voter).is_some_and(has);
            quorum.voters += 1;
            quorum.answering += usize::from(acknowledges);
        }
        quorum
    }

    /// The quorum as it is.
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

    fn answers(&self, node: u64) -> bool {
        node == self.own || self.peer(node).is_some_and(|peer| peer.answers)
    }

    fn is_ready(&self, node: u64) -> bool {
        self.peer(node)
            .is_some_and(|peer| peer.answers && peer.caught_up)
    }

    /// The best voter to transfer leadership to. It must be staying and caught up; a sound state,
    /// free disk space and a fast disk are preferred, in that order.
    #[must_use]
    pub fn transferee(&self) -> Option<u64> {
        self.transferees().min_by_key(|voter| {
            let health = self.health(*voter);
            let doubtful = self.is_doubtful(*voter);
            (doubtful, health.space_low, health.disk_slow)
        })
    }

    /// The best transferee, if its state is not suspect.
    #[must_use]
    pub fn sound_transferee(&self) -> Option<u64> {
        self.transferee()
            .filter(|transferee| !self.is_doubtful(*transferee))
    }

    /// A transferee that found no violation where this master found one.
    #[must_use]
    pub fn sounder_transferee(&self) -> Option<u64> {
        let is_sounder = |transferee: &u64| self.peer(*transferee).is_some_and(|peer| peer.sounder);
        let transferees = self
            .transferees()
            .filter(|transferee| !self.is_doubtful(*transferee));
        transferees
            .filter(is_sounder)
            .min_by_key(|transferee| self.health(*transferee).space_low)
    }

    /// The best transferee, if its state is not suspect and it has disk space.
    #[must_use]
    pub fn roomy_transferee(&self) -> Option<u64> {
        let transferee = self.sound_transferee();
        transferee.filter(|transferee| !self.health(*transferee).space_low)
    }

    /// A healthy transferee whose flushes are much faster than `own` microseconds.
    #[must_use]
    pub fn quicker_transferee(&self, own: u32) -> Option<u64> {
        let is_quicker = |transferee: &u64| {
            let PeerHealth {
                space_low,
                disk_slow,
                flush_us,
                ..
            } = self.health(*transferee);
            let known = flush_us > 0;
            !space_low && !disk_slow && known && flush_us.saturating_mul(MIN_SPEEDUP) <= own
        };
        let transferees = self
            .transferees()
            .filter(|transferee| !self.is_doubtful(*transferee));
        let transferees = transferees.filter(is_quicker);
        transferees.min_by_key(|transferee| self.health(*transferee).flush_us)
    }

    fn is_doubtful(&self, node: u64) -> bool {
        self.peer(node).is_some_and(|peer| peer.doubtful)
    }

    fn health(&self, node: u64) -> PeerHealth {
        self.peer(node).map(|peer| peer.health).unwrap_or_default()
    }

    fn transferees(&self) -> impl Iterator<Item = u64> {
        let voters = self.members.voters.iter().copied();
        voters.filter(|voter| *voter != self.own && !self.leaves(*voter) && self.is_ready(*voter))
    }

    /// Whether the master is marked as leaving, or its replacement is already a voter.
    fn leaves(&self, node: u64) -> bool {
        let mut masters = self.masters.iter();
        masters.any(|master| {
            let leaving = master.node == node && master.seat == DesiredMembership::Leaving;
            leaving || (master.replaces == node && self.members.voters.contains(&master.node))
        })
    }
}

/// The next step, or `None` if the membership is as desired or has to wait.
#[must_use]
pub fn next_step(facts: &MembershipView<'_>) -> Option<Step> {
    if facts.members.changing {
        return facts.stuck.then_some(Step::Change(Change::Settle));
    }
    let mut masters = facts.masters.iter();
    masters.find_map(|master| step_of(facts, master))
}

fn step_of(facts: &MembershipView<'_>, master: &Master) -> Option<Step> {
    let (node, members) = (master.node, facts.members);
    let (votes, leaves) = (members.voters.contains(&node), facts.leaves(node));
    if !members.has(node) {
        return Some(if leaves {
            Step::Forget(node)
        } else {
            Step::Change(Change::AddLearner(node))
        });
    }
    if leaves && votes && node == facts.own {
        return facts.transferee().map(Step::TransferLeadership);
    }
    if leaves {
        // Count only voters that have acknowledged the request to remove it.
        let safe = !votes || facts.acknowledged(node, master.revision).holds();
        return safe.then_some(Step::Change(Change::Remove(node)));
    }
    if votes || master.seat != DesiredMembership::Voter || !facts.is_ready(node) {
        return None;
    }
    let replaces = Some(master.replaces).filter(|other| members.voters.contains(other));
    let other_leads = replaces.filter(|other| *other != facts.own);
    if let Some(leaves) = other_leads {
        let enters = node;
        return Some(Step::Change(Change::Replace { enters, leaves }));
    }
    // The leader cannot go in the same step: it hands over first, if there is anybody else.
    if replaces.is_some()
        && let Some(transferee) = facts.transferee()
    {
        return Some(Step::TransferLeadership(transferee));
    }
    let safe = facts.with(node).holds();
    safe.then_some(Step::Change(Change::Promote(node)))
}

/// What a master reports about itself.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MemberReport<'a> {
    /// Its node id.
    pub node: u64,
    /// Where it is dialled; empty where that is not known.
    pub address: &'a str,
    /// The highest level its release knows.
    pub level: u32,
    /// The random id of its store; 0 if unknown.
    pub birth: u64,
}

/// The commands that bring the state up to date with the masters' reports: addresses, store ids and
/// the level that all members support. `level` is the state's level, and `said` includes the
/// leader's own report.
#[must_use]
pub fn corrections(
    facts: &MembershipView<'_>,
    said: &[MemberReport<'_>],
    level: u32,
) -> Vec<Command> {
    let record = |node: u64| facts.masters.iter().find(|master| master.node == node);
    let corrected = |said: &MemberReport<'_>| {
        let record = record(said.node);
        let own = said.node == facts.own && facts.members.has(said.node);
        let (is_new, moved) = match record {
            None => (own, false),
            Some(record) => (false, record.address != said.address),
        };
        // Set only the address: an operator's change of the desired status may be in flight.
        (!said.address.is_empty() && (is_new || moved)).then(|| {
            Command::SetMaster(SetMaster {
                node: said.node,
                address: Some(said.address.to_owned()),
                seat: is_new.then_some(DesiredMembership::Voter),
                replaces: None,
                birth: None,
                actor: format!("master {}", said.node),
            })
        })
    };
    // Recording the store id bars any other store from using this node id. A joining master that
    // holds nothing may still start over (`repeated_join`), and a single master has no peer to
    // check it.
    let born = |said: &MemberReport<'_>| {
        let unknown = record(said.node).is_some_and(|record| record.birth == 0);
        let votes = facts.members.voters.contains(&said.node);
        let holds = votes || facts.peer(said.node).is_some_and(|peer| peer.matched > 0);
        let others = !facts.members.is_alone(facts.own);
        (unknown && holds && others && said.birth != 0).then(|| {
            Command::SetMaster(SetMaster {
                node: said.node,
                address: None,
                seat: None,
                replaces: None,
                birth: Some(said.birth),
                actor: format!("master {}", said.node),
            })
        })
    };
    let mut commands: Vec<Command> = said.iter().filter_map(corrected).collect();
    commands.extend(said.iter().filter_map(born));
    let members = facts.members.voters.iter().chain(&facts.members.learners);
    let levels = members.map(|node| {
        // A member that has not reported its level may run the oldest release.
        let said = said.iter().find(|said| said.node == *node);
        said.map_or(0, |said| said.level)
    });
    let known = levels.min().unwrap_or(0);
    if known > level {
        // Raise the level first, because an early request to a new cluster may need it.
        commands.insert(0, Command::RaiseLevel { level: known });
    }
    commands
}

/// Checks that a majority remains if `node` is removed. Masters that are already leaving do not
/// count.
///
/// # Errors
/// A message with the voter counts.
pub fn may_leave(facts: &MembershipView<'_>, node: u64) -> Result<(), String> {
    if !facts.members.voters.contains(&node) {
        return Ok(());
    }
    let after = facts.staying(node, 0);
    if after.voters == 0 {
        return Err(format!(
            "master {node} is the last remaining voter, and a cluster needs at least one"
        ));
    }
    if after.holds() {
        return Ok(());
    }
    let staying = facts.members.voters.iter().filter(|voter| **voter != node);
    let (answering, silent): (Vec<u64>, Vec<u64>) =
        staying.copied().partition(|voter| facts.answers(*voter));
    let full = answering.into_iter();
    let full = full.filter(|voter| facts.health(*voter).takes_no_entries);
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
        after.answering,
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
    facts: &MembershipView<'_>,
    address: &str,
    replaces: u64,
) -> Result<Option<u64>, String> {
    let mut masters = facts.masters.iter();
    let Some(known) = masters.find(|master| master.address == address) else {
        return Ok(None);
    };
    let node = known.node;
    if node == replaces {
        return Ok(None);
    }
    let held = facts.peer(node).is_some_and(|peer| peer.matched > 0);
    if node == facts.own || facts.members.voters.contains(&node) || held {
        return Err(format!(
            "{address} is the address of master {node}, which holds part of the log: if its disk \
             is lost, join with --replaces m{node}; otherwise remove m{node} first"
        ));
    }
    Ok(Some(node))
}

#[cfg(test)]
mod tests;
