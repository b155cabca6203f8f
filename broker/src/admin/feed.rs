//! The change feed behind all watches: bounded ring buffers of changed object ids and of events.
//!
//! The event loop appends each applied command through [`FeedFollower`] right after its batch, so
//! the state may briefly be ahead of the feed but never behind it. Entries name objects and do not
//! copy them. [`Changes`] bounds their age and number; the newest [`MIN_ENTRIES`] are kept
//! regardless of age.

use std::collections::{BTreeMap, BTreeSet, HashMap, VecDeque};
use std::sync::Arc;

use mete_model::quota::Cause;
use mete_model::{AgentId, Span, Timestamp};
use mete_state::{Change, Command, State};
use parking_lot::Mutex;
use tokio::sync::watch;

use crate::config::Changes;
use crate::machine::AppliedCommand;
use crate::master::ApplyObserver;

use super::event_log;
use super::events::{ClusterEvent, EventKind, events};
use super::utilization::Utilization;

/// Minimum number of entries kept, regardless of age.
pub const MIN_ENTRIES: usize = 10_000;

/// The retained changes and events since this process started.
#[derive(Debug)]
pub struct Feed {
    inside: Mutex<Inside>,
    latest: watch::Sender<u64>,
    held: Changes,
    tickets_opened: Mutex<HashMap<Cause, u64>>,
    pub(crate) utilization: Utilization,
}

#[derive(Debug, Default)]
struct Inside {
    changes: Ring<Change>,
    events: Ring<ClusterEvent>,
    /// A copy of the infrequent events, so that task events neither displace them nor are scanned.
    rare_events: Ring<ClusterEvent>,
    /// The revision of each object's last change. Runs are left out: they store their own.
    last: BTreeMap<Change, u64>,
    /// Names of agents, for rows that are gone.
    names: HashMap<AgentId, Arc<str>>,
    /// Removed agents by revision. Their names are kept while an older entry may refer to them.
    gone: VecDeque<(u64, AgentId)>,
    revision: u64,
    clock: Timestamp,
}

/// Entries in revision order. An entry's position never changes.
#[derive(Debug)]
struct Ring<T> {
    entries: VecDeque<(u64, Timestamp, T)>,
    /// Entries that are no longer held.
    dropped: u64,
    /// The ring holds every entry after this revision.
    floor: u64,
}

impl<T> Default for Ring<T> {
    fn default() -> Self {
        Self {
            entries: VecDeque::new(),
            dropped: 0,
            floor: 0,
        }
    }
}

/// A reader's position in the feed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Cursor(u64);

/// The requested entries were dropped. Holds the oldest revision that a read can start after.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Compacted(pub u64);

/// Some entries, in order.
#[derive(Debug, PartialEq, Eq)]
pub struct Batch<T> {
    /// Each entry with its revision.
    pub entries: Vec<(u64, T)>,
    /// Where the next read starts.
    pub next: Cursor,
    /// All entries up to this revision have been given, in this batch or before.
    pub complete: u64,
    /// The batch reaches the end of the feed.
    pub at_end: bool,
}

impl<T: Clone> Ring<T> {
    /// An empty ring in which every earlier cursor is invalid.
    fn anew(&self, floor: u64) -> Self {
        Self {
            dropped: self.place_of(self.entries.len()).saturating_add(1),
            floor,
            ..Self::default()
        }
    }

    fn push(&mut self, revision: u64, at: Timestamp, entry: T) {
        self.entries.push_back((revision, at, entry));
    }

    /// Drops expired and surplus entries and passes each to `dropped`.
    fn trim(&mut self, held: Changes, now: Timestamp, mut dropped: impl FnMut(u64, &T)) {
        while self.entries.len() > MIN_ENTRIES {
            let old = self
                .entries
                .front()
                .is_some_and(|(_, at, _)| now.since(*at) > held.held);
            if self.entries.len() <= held.most && !old {
                break;
            }
            if let Some((revision, _, entry)) = self.entries.pop_front() {
                self.dropped = self.dropped.saturating_add(1);
                self.floor = revision;
                dropped(revision, &entry);
            }
        }
    }

    fn place_after(&self, revision: u64) -> Result<Cursor, Compacted> {
        if revision < self.floor {
            return Err(Compacted(self.floor));
        }
        let index = self.entries.partition_point(|(at, _, _)| *at <= revision);
        Ok(Cursor(self.place_of(index)))
    }

    fn place_of(&self, index: usize) -> u64 {
        self.dropped
            .saturating_add(u64::try_from(index).unwrap_or(u64::MAX))
    }

    fn take(&self, place: Cursor, most: usize, latest: u64) -> Result<Batch<T>, Compacted> {
        let index = place
            .0
            .checked_sub(self.dropped)
            .and_then(|index| usize::try_from(index).ok())
            .ok_or(Compacted(self.floor))?;
        let end = index.saturating_add(most).min(self.entries.len());
        let start = index.min(end);
        let entries: Vec<(u64, T)> = self
            .entries
            .range(start..end)
            .map(|(revision, _, entry)| (*revision, entry.clone()))
            .collect();
        // A revision with more entries to come is not complete.
        let complete = match self.entries.get(end) {
            None => latest,
            Some((following, _, _)) => following.saturating_sub(1),
        };
        Ok(Batch {
            entries,
            next: Cursor(self.place_of(end)),
            complete,
            at_end: end == self.entries.len(),
        })
    }
}

impl Feed {
    /// Creates an empty feed and the follower that fills it.
    #[must_use]
    pub fn new(held: Changes) -> (Arc<Self>, FeedFollower) {
        let feed = Arc::new(Self {
            inside: Mutex::new(Inside::default()),
            latest: watch::Sender::new(0),
            held,
            tickets_opened: Mutex::default(),
            utilization: Utilization::default(),
        });
        (Arc::clone(&feed), FeedFollower { feed, leads: false })
    }

    /// Compacts everything up to `revision`, after a snapshot restore or at startup.
    fn restart(&self, state: &State, revision: u64) {
        let mut inside = self.inside.lock();
        // The log index may be ahead of the last command. Nothing changed in between, and lists
        // report the state's revision.
        let floor = state.revision().min(revision);
        *inside = Inside {
            revision,
            clock: state.clock(),
            changes: inside.changes.anew(floor),
            events: inside.events.anew(floor),
            rare_events: inside.rare_events.anew(floor),
            ..Inside::default()
        };
        inside.names = state
            .agents()
            .map(|agent| (agent.id, Arc::from(agent.node_name.as_str())))
            .collect();
        drop(inside);
        self.latest.send_replace(revision);
    }

    /// Notes what an applied command did; `state` is that after the whole batch.
    fn applied(&self, state: &State, done: &AppliedCommand, leads: bool) {
        let Ok(outcome) = &done.result else {
            return;
        };
        let (revision, at) = (done.revision, done.at);
        let inside = &mut *self.inside.lock();
        inside.clock = at;
        for change in &outcome.changes {
            inside.changes.push(revision, at, change.clone());
            inside.learn(revision, change, state);
        }
        for change in tasks_of_agents(state, done, &outcome.changes) {
            inside.changes.push(revision, at, change);
        }
        for what in events(done, outcome, state) {
            if leads {
                event_log::log(&what, state);
                if let EventKind::TicketOpened(_, cause) = what.what {
                    *self.tickets_opened.lock().entry(cause).or_default() += 1;
                }
            }
            if !what.what.is_frequent() {
                inside.rare_events.push(revision, at, what.clone());
            }
            inside.events.push(revision, at, what);
        }
        let last = &mut inside.last;
        inside.changes.trim(self.held, at, |revision, change| {
            if last.get(change) == Some(&revision) {
                last.remove(change);
            }
        });
        inside.events.trim(self.held, at, |_, _| {});
        inside.rare_events.trim(self.held, at, |_, _| {});
        inside.forget_names(state);
    }

    fn complete(&self, revision: u64) {
        self.inside.lock().revision = revision;
        self.latest.send_replace(revision);
    }

    /// How many tickets this master has opened as the leader.
    pub(crate) fn tickets_opened(&self, cause: Cause) -> u64 {
        self.tickets_opened.lock().get(&cause).copied().unwrap_or(0)
    }

    /// The revision up to which everything is here.
    #[must_use]
    pub fn revision(&self) -> u64 {
        self.inside.lock().revision
    }

    /// The last applied revision; changes with each one.
    #[must_use]
    pub fn latest(&self) -> watch::Receiver<u64> {
        self.latest.subscribe()
    }

    /// Where changes after `revision` begin.
    pub fn place_after(&self, revision: u64) -> Result<Cursor, Compacted> {
        self.inside.lock().changes.place_after(revision)
    }

    /// Up to `most` changes from `place` on, without those that a later change of the same object
    /// supersedes. For runs, the reader has to check that by the run's revision.
    pub fn changes(&self, place: Cursor, most: usize) -> Result<Batch<Change>, Compacted> {
        let inside = self.inside.lock();
        let mut batch = inside.changes.take(place, most, inside.revision)?;
        batch.entries.retain(|(revision, change)| {
            inside.last.get(change).is_none_or(|last| last <= revision)
        });
        Ok(batch)
    }

    /// Where events after `revision` begin.
    pub fn events_after(&self, revision: u64, without_tasks: bool) -> Result<Cursor, Compacted> {
        self.inside
            .lock()
            .event_ring(without_tasks)
            .place_after(revision)
    }

    /// Where the `newest` retained events that are not older than `span` begin.
    #[must_use]
    pub fn events_since(
        &self,
        span: Span,
        now: Timestamp,
        newest: usize,
        without_tasks: bool,
    ) -> Cursor {
        let inside = self.inside.lock();
        let ring = inside.event_ring(without_tasks);
        let index = ring
            .entries
            .partition_point(|(_, at, _)| now.since(*at) > span);
        Cursor(ring.place_of(index.max(ring.entries.len().saturating_sub(newest))))
    }

    /// Up to `most` events from `place` on, which must come from the same `without_tasks`.
    pub fn events(
        &self,
        place: Cursor,
        most: usize,
        without_tasks: bool,
    ) -> Result<Batch<ClusterEvent>, Compacted> {
        let inside = self.inside.lock();
        inside
            .event_ring(without_tasks)
            .take(place, most, inside.revision)
    }

    /// The revision of an object's last change, as far as it is held; else 0.
    #[must_use]
    pub fn last_change(&self, change: &Change) -> u64 {
        self.inside.lock().last.get(change).copied().unwrap_or(0)
    }

    /// The name of an agent, also of one that is forgotten.
    #[must_use]
    pub fn node_name(&self, agent: AgentId) -> Option<Arc<str>> {
        self.inside.lock().names.get(&agent).cloned()
    }
}

/// The live runs of changed agents. Task rows show their agent's state, so they change too.
fn tasks_of_agents(state: &State, done: &AppliedCommand, changes: &[Change]) -> Vec<Change> {
    let is_about_agents = matches!(
        done.command,
        Command::AdmitAgent(_)
            | Command::SetAgentCondition { .. }
            | Command::RemoveAgent { .. }
            | Command::DeactivateAgent { .. }
            | Command::ReactivateAgent { .. }
    );
    let agents = changes.iter().filter_map(|change| {
        let Change::Agent(agent) = change else {
            return None;
        };
        is_about_agents.then_some(*agent)
    });
    let runs = agents.flat_map(|agent| state.runs_on(agent));
    let runs = runs.map(|run| Change::Run(run.framework, run.id.clone()));
    let told: BTreeSet<&Change> = changes.iter().collect();
    runs.filter(|run| !told.contains(run)).collect()
}

/// Fills a [`Feed`] from the event loop.
#[derive(Debug)]
pub struct FeedFollower {
    feed: Arc<Feed>,
    leads: bool,
}

impl ApplyObserver for FeedFollower {
    fn applied(&mut self, state: &State, done: &AppliedCommand) {
        self.feed.applied(state, done, self.leads);
    }

    fn set_leading(&mut self, leads: bool) {
        self.leads = leads;
    }

    fn complete(&mut self, _state: &State, revision: u64) {
        self.feed.complete(revision);
    }

    fn restored(&mut self, state: &State, revision: u64) {
        self.feed.restart(state, revision);
    }
}

impl Inside {
    fn event_ring(&self, without_tasks: bool) -> &Ring<ClusterEvent> {
        if without_tasks {
            &self.rare_events
        } else {
            &self.events
        }
    }

    fn learn(&mut self, revision: u64, change: &Change, state: &State) {
        match change {
            Change::Run(..) | Change::Master(_) => return,
            Change::Agent(id) => {
                let name = state.agent(*id).map(|agent| agent.node_name.as_str());
                let known = self.names.get(id).map(|name| &**name);
                match name {
                    Some(name) if Some(name) != known => {
                        self.names.insert(*id, Arc::from(name));
                    }
                    Some(_) => {}
                    None => self.gone.push_back((revision, *id)),
                }
            }
            Change::Framework(_) | Change::Role(_) | Change::Claim(..) | Change::Ticket(_) => {}
        }
        self.last.insert(change.clone(), revision);
    }

    /// Drops the names of removed agents that no entry refers to.
    fn forget_names(&mut self, state: &State) {
        let oldest = self
            .changes
            .floor
            .min(self.events.floor)
            .min(self.rare_events.floor);
        while let Some((revision, agent)) = self.gone.front().copied()
            && revision <= oldest
        {
            self.gone.pop_front();
            if state.agent(agent).is_none() {
                self.names.remove(&agent);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use mete_model::RolePath;
    use mete_state::{Command, Stamped};

    use super::*;

    /// How long an entry is held, if nobody says otherwise.
    const HELD: u64 = 600_000;

    /// Applies the making of a role, as the loop would.
    fn set_role(state: &mut State, follower: &mut FeedFollower, path: &str, at: u64) {
        let revision = state.revision() + 1;
        let command = Command::SetRole {
            path: RolePath::new(path).expect("a path"),
            weight_milli: None,
            actor: "ada".to_owned(),
        };
        let stamped = Stamped {
            at: Timestamp(at),
            command,
        };
        let result = state.apply(revision, &stamped);
        let done = AppliedCommand {
            revision,
            at: state.clock(),
            command: stamped.command,
            result,
        };
        follower.applied(state, &done);
        follower.complete(state, revision);
    }

    #[test]
    fn what_is_too_old_is_compacted_and_a_later_change_stands_for_an_earlier_one() {
        let mut state = State::new();
        let (feed, mut follower) = Feed::new(Changes::default());
        follower.restored(&state, 0);
        for number in 0..MIN_ENTRIES {
            set_role(&mut state, &mut follower, &format!("r{number}"), 1);
        }
        let start = feed.place_after(0).expect("nothing is too old yet");
        assert!(feed.changes(start, 10).is_ok());

        set_role(&mut state, &mut follower, "late", HELD + 2);

        let Compacted(oldest) = feed.place_after(0).expect_err("the first is dropped");
        assert!(
            feed.changes(start, 10).is_err(),
            "a reader there has lost its place"
        );
        let place = feed.place_after(oldest).expect("the oldest itself is fine");
        let first = feed.changes(place, 1).expect("held").entries;
        assert_eq!(first[0].0, oldest + 1);

        // A snapshot from elsewhere: everything before its last command is void.
        follower.restored(&state, 99_999);
        for place in [start, place] {
            let lost = feed.changes(place, 10);
            assert_eq!(
                lost,
                Err(Compacted(state.revision())),
                "a reader there must list again"
            );
        }
        assert_eq!(feed.place_after(oldest), Err(Compacted(state.revision())));
        assert!(
            feed.place_after(state.revision()).is_ok(),
            "as a list says it"
        );
        assert_eq!(feed.revision(), 99_999);
    }

    fn ring(revisions: &[u64]) -> Ring<u64> {
        let mut ring = Ring::default();
        for revision in revisions {
            ring.push(*revision, Timestamp(0), *revision);
        }
        ring
    }

    #[test]
    fn after_means_after_and_a_revision_is_complete_only_with_its_last_entry() {
        let ring = ring(&[3, 5, 5, 5, 9]);
        let place = ring.place_after(3).expect("held");
        let batch = ring.take(place, 2, 9).expect("held");
        assert_eq!((batch.entries.len(), batch.complete), (2, 4));
        let batch = ring.take(batch.next, 1, 9).expect("held");
        assert_eq!(
            (batch.entries[0].0, batch.complete, batch.at_end),
            (5, 8, false)
        );
        let batch = ring.take(batch.next, 100, 9).expect("held");
        assert_eq!(
            (batch.entries[0].0, batch.complete, batch.at_end),
            (9, 9, true)
        );
        let batch = ring.take(batch.next, 100, 12).expect("held");
        assert_eq!((batch.entries.len(), batch.complete), (0, 12));
    }

    #[test]
    fn entries_are_dropped_by_age_but_never_below_the_least() {
        let mut ring: Ring<u64> = Ring::default();
        for revision in 1..=20_000 {
            ring.push(revision, Timestamp(0), revision);
        }
        ring.trim(Changes::default(), Timestamp(HELD), |_, _| {});
        assert_eq!(ring.entries.len(), 20_000, "not older than they may be");
        ring.trim(Changes::default(), Timestamp(HELD + 1), |_, _| {});
        assert_eq!(ring.entries.len(), MIN_ENTRIES);
        assert_eq!(ring.place_after(9_999), Err(Compacted(10_000)));
        let place = ring.place_after(10_000).expect("the floor itself is fine");
        assert_eq!(
            ring.take(place, 1, 20_000).expect("held").entries[0].0,
            10_001
        );
        assert_eq!(ring.take(Cursor(17), 1, 20_000), Err(Compacted(10_000)));
    }
}
