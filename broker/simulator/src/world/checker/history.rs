//! Checks state machine safety: all replicas apply the same log, nothing acknowledged is lost, and
//! no call takes effect twice.
//!
//! Each replica reports every command that it applies and, periodically, the digest of its state.
//! Equal indexes must have equal commands, outcomes and digests, and a term has at most one leader.
//! At the end, replaying the history from the initial state must give the leader's state.

use std::collections::BTreeMap;

use mete_broker::machine::AppliedCommand;
use mete_model::{Code, FrameworkId};
use mete_state::{Command, Stamped, State, StoreVerdict, Verdict};

use crate::random::Digest;
use crate::world::checker::{expiry, ledger, tickets};
use crate::world::masters::ReplicaReport;

/// Identifies a call by framework, incarnation and call number. An operator's has no framework.
pub(crate) type CallName = (Option<FrameworkId>, u64, u64);

/// All applied commands and acknowledged calls.
#[derive(Debug, Default)]
pub(crate) struct History {
    by_index: BTreeMap<u64, (AppliedCommand, u64)>,
    digests: BTreeMap<u64, (u64, u64)>,
    leaders: BTreeMap<u64, u64>,
    acknowledged: Vec<(CallName, u64, bool)>,
}

impl History {
    /// Records a replica's applied command or digest, and returns a violation, if any.
    pub(crate) fn record(&mut self, node: u64, report: ReplicaReport) -> Option<String> {
        match report {
            ReplicaReport::Applied(applied) => self.applied(node, *applied),
            ReplicaReport::Digest { revision, digest } => {
                let (first, by) = *self.digests.entry(revision).or_insert((digest, node));
                (first != digest).then(|| {
                    format!(
                        "at {revision} master {node} has digest {digest:016x}, master {by} had \
                         {first:016x}"
                    )
                })
            }
        }
    }

    fn applied(&mut self, node: u64, applied: AppliedCommand) -> Option<String> {
        let index = applied.revision;
        let Some((first, by)) = self.by_index.get(&index) else {
            self.by_index.insert(index, (applied, node));
            return None;
        };
        let same = first.command == applied.command && first.result == applied.result;
        (!same).then(|| {
            format!(
                "at index {index}, master {node} applied {:?} with result {:?}, but master {by} \
                 applied {:?} with result {:?}",
                applied.command, applied.result, first.command, first.result
            )
        })
    }

    /// Records a term's leader, and returns a violation if it has two.
    pub(crate) fn leads(&mut self, node: u64, term: u64) -> Option<String> {
        let first = *self.leaders.entry(term).or_insert(node);
        (first != node).then(|| format!("masters {first} and {node} both lead term {term}"))
    }

    /// Records that a call was acknowledged at this revision.
    ///
    /// The verdict is used to decide whether the call changed the state.
    pub(crate) fn acknowledged(
        &mut self,
        call: CallName,
        revision: u64,
        verdict: Option<&Verdict>,
    ) {
        let changed = match verdict {
            Some(Verdict::StoreWritten(written)) => *written == StoreVerdict::Written,
            Some(Verdict::Launched(launched)) => {
                launched.iter().any(|verdict| verdict.code == Code::Ok)
            }
            Some(_) | None => false,
        };
        self.acknowledged.push((call, revision, changed));
    }

    /// Terms that had a leader.
    pub(crate) fn terms(&self) -> usize {
        self.leaders.len()
    }

    /// Commands that were applied.
    pub(crate) fn commands(&self) -> usize {
        self.by_index.len()
    }

    /// Frameworks whose failover timeout expired.
    pub(crate) fn expired(&self) -> usize {
        let applied = self.by_index.values();
        applied
            .filter_map(|(done, _)| expiry::expired(done))
            .count()
    }

    /// Tickets that were opened, and runs that were evicted for them.
    pub(crate) fn reclaimed(&self) -> (usize, usize) {
        let applied = || self.by_index.values().map(|(applied, _)| applied);
        let opened = applied().filter(|applied| {
            matches!(applied.command, Command::OpenTicket(_)) && applied.result.is_ok()
        });
        let evicted = applied().map(|applied| tickets::evicted(applied).len());
        (opened.count(), evicted.sum())
    }

    /// The final checks. `state` is the leader's state and `replayed` the initial one.
    pub(crate) fn finish(&self, mut replayed: State, state: &State) -> Vec<String> {
        let mut violations = self.calls();
        let mut expiries = expiry::Expiries::default();
        let mut tickets = tickets::Tickets::default();
        for (index, (applied, _)) in &self.by_index {
            if *index > state.revision() {
                violations.push(format!(
                    "index {index} was applied, but the cluster's final revision is {}",
                    state.revision()
                ));
                break;
            }
            // The record has the clock after the command.
            let moved = match (&applied.command, &applied.result) {
                (Command::MoveClock { by, .. }, Ok(_)) => *by,
                _ => 0,
            };
            let stamped = Stamped {
                at: mete_model::Timestamp(applied.at.0.saturating_add_signed(-moved)),
                command: applied.command.clone(),
            };
            if let Command::Launch(launch) = &applied.command {
                violations.extend(ledger::launch_violations(
                    &replayed,
                    launch,
                    &applied.result,
                ));
            }
            violations.extend(expiries.follow(applied));
            let result = replayed.apply(*index, &stamped);
            violations.extend(tickets.follow(&replayed));
            if result != applied.result {
                violations.push(format!(
                    "on replay, index {index} gives {result:?}; it originally gave {:?}",
                    applied.result
                ));
                break;
            }
        }
        if violations.is_empty() && replayed.digest() != state.digest() {
            violations.push(format!(
                "replaying the log to index {} does not reproduce the leader's state at {}",
                replayed.revision(),
                state.revision()
            ));
        }
        violations
    }

    /// Checks that numbered calls take effect at most once and in order, and that acknowledged ones
    /// did take effect.
    fn calls(&self) -> Vec<String> {
        let mut violations = Vec::new();
        let mut effects: BTreeMap<CallName, u64> = BTreeMap::new();
        let mut last_call: BTreeMap<(FrameworkId, u64), u64> = BTreeMap::new();
        let mut newest: BTreeMap<FrameworkId, (u64, u64)> = BTreeMap::new();
        for (index, (applied, _)) in &self.by_index {
            let Ok(outcome) = &applied.result else {
                continue;
            };
            if let Verdict::Subscribed {
                framework,
                incarnation,
                ..
            } = &outcome.verdict
            {
                newest.insert(*framework, (*incarnation, *index));
            }
            let Some(caller) = applied.command.caller() else {
                continue;
            };
            if let Some((incarnation, since)) = newest.get(&caller.framework)
                && caller.incarnation < *incarnation
            {
                violations.push(format!(
                    "index {index} is a call of incarnation {}, superseded by {incarnation} at \
                     {since}",
                    caller.incarnation
                ));
            }
            // A call that was logged again returns its first verdict and index.
            if caller.call == 0 || outcome.revision != *index {
                continue;
            }
            let process = (caller.framework, caller.incarnation);
            let last = last_call.entry(process).or_default();
            if caller.call < *last {
                violations.push(format!(
                    "index {index} applies call {} of {process:?} out of order, after call {last}",
                    caller.call
                ));
            }
            *last = (*last).max(caller.call);
            let name = (Some(caller.framework), caller.incarnation, caller.call);
            if let Some(first) = effects.insert(name, *index) {
                violations.push(format!(
                    "call {name:?} was applied twice, at indexes {first} and {index}"
                ));
            }
        }
        for (name, revision, changed) in &self.acknowledged {
            let has_number = name.2 != 0;
            if *changed && has_number && effects.get(name) != Some(revision) {
                violations.push(format!(
                    "call {name:?} was acknowledged at index {revision}, but applied at {:?}",
                    effects.get(name)
                ));
            }
        }
        violations
    }

    pub(crate) fn digest(&self, digest: &mut Digest) {
        for (index, (applied, node)) in &self.by_index {
            digest.add(*index);
            digest.add(*node);
            digest.add(applied.at.0);
        }
        for (revision, (hash, _)) in &self.digests {
            digest.add(*revision);
            digest.add(*hash);
        }
        for (term, node) in &self.leaders {
            digest.add(*term);
            digest.add(*node);
        }
    }
}
