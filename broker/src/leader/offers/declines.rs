//! Decline filters: the resources that each framework has declined on each agent, and until when.
//!
//! Several declines may exist for one framework, role and agent, each with its own resources and
//! end, so a short one never shortens a long one. [`Declines::take_touched`] reports changes for
//! the allocator's view, and the allocator does the filtering. Declines are not replicated; a
//! failover forgets them, which is harmless. The caller supplies the time.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;

use mete_model::{AgentId, FrameworkId, Resources, RolePath, Shape};
use mete_state::Caller;

use crate::event::Monotonic;
use crate::request::{MIN_BACKOFF, Refuse};

/// Declines per key. Beyond this, the one that would end first is dropped.
const MAX_PER_KEY: usize = 8;

/// Exempt shapes per decline. Beyond this, the decline is lifted.
const MAX_EXEMPT_SHAPES: usize = 16;

/// The declining framework, the role and the agent.
pub type Key = (FrameworkId, RolePath, AgentId);

/// A call's position in its framework's order. Declines act at once while revives go through the
/// log, so only a later call may lift a decline. An unnumbered call lifts every decline, and a
/// decline without a call is lifted by any.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct CallPosition {
    incarnation: u64,
    call: u64,
}

impl CallPosition {
    /// The position of this call.
    #[must_use]
    pub fn of(caller: Caller) -> Self {
        Self {
            incarnation: caller.incarnation,
            call: caller.call,
        }
    }

    fn lifts(self, decline: &Decline) -> bool {
        self.call == 0 || decline.position.is_none_or(|position| position < self)
    }
}

/// Declined resources and the circumstances of the decline.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct DeclinedResources {
    /// The sum of the declined resources.
    pub resources: Resources,
    /// Everything free on the agent, these resources included. The decline stops applying once more
    /// is free.
    pub free: Resources,
    /// When the last of its offers was made.
    pub offered_at: Monotonic,
    /// The declining call; `None` if the offers expired.
    pub position: Option<CallPosition>,
}

/// One decline.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Decline {
    /// The sum of the declined resources.
    pub resources: Resources,
    /// Everything that was free on the agent, plus offers that the framework held there at the time
    /// and has declined since.
    pub free: Resources,
    /// When it was made.
    pub at: Monotonic,
    /// When it lapses; `None` = when demand changes.
    pub until: Option<Monotonic>,
    /// The declining call; `None` for an expiry, which new demand does not lift.
    pub position: Option<CallPosition>,
    /// Shapes of claims declared or changed since. The decline does not apply to them.
    pub except: Vec<Shape>,
    /// The reason that the framework gave.
    pub reason: String,
}

impl Decline {
    /// Whether this decline hides everything that the other does, for at least as long.
    fn covers(&self, other: &Self) -> bool {
        // An open-ended decline and a timed one can each outlive the other.
        let outlasts = match (self.until, other.until) {
            (None, None) => true,
            (Some(end), Some(other_end)) => end >= other_end,
            (None, Some(_)) | (Some(_), None) => false,
        };
        let is_later = self.position >= other.position;
        is_later
            && outlasts
            && self.resources.contains(&other.resources)
            && self.free.contains(&other.free)
    }
}

/// All declines of a term.
#[derive(Clone, Debug, Default)]
pub struct Declines {
    /// The oldest first; no list is empty.
    by_key: BTreeMap<Key, Vec<Decline>>,
    /// The end times of the declines in `by_key`. Equal ends of one key share an entry.
    by_end: BTreeSet<(Monotonic, Key)>,
    touched: BTreeSet<Key>,
}

impl Declines {
    /// Records a decline, in addition to those in force for the same key.
    pub fn note(
        &mut self,
        key: Key,
        declined_resources: DeclinedResources,
        refuse: Refuse,
        reason: &str,
        now: Monotonic,
    ) {
        let DeclinedResources {
            resources,
            free,
            offered_at,
            position,
        } = declined_resources;
        let active = self.by_key.entry(key.clone()).or_default();
        let old = ends(active);
        for older in active.iter_mut().filter(|older| offered_at <= older.at) {
            // The offer was outstanding during the older decline, so it frees nothing new.
            older.free.add(&resources);
        }
        let until = match refuse {
            Refuse::UntilDemandChanges => None,
            Refuse::For(span) => Some(now.after(span.0)),
            Refuse::Release => Some(now),
            Refuse::Backoff => Some(now.after(MIN_BACKOFF.0)),
        };
        let new = Decline {
            resources,
            free,
            at: now,
            until,
            position,
            except: Vec::new(),
            reason: reason.to_owned(),
        };
        active.retain(|older| !new.covers(older));
        active.push(new);
        if active.len() > MAX_PER_KEY
            && let Some((first, _)) = active
                .iter()
                .enumerate()
                .min_by_key(|(_, decline)| decline.until.unwrap_or(Monotonic(u64::MAX)))
        {
            active.remove(first);
        }
        let new = ends(active);
        self.replace_ends(&key, old, new);
        self.touched.insert(key);
    }

    /// The framework has declared or changed claims of these shapes in a role. This lifts
    /// open-ended declines and exempts the shapes from timed ones.
    pub fn demand_changed(
        &mut self,
        framework: FrameworkId,
        role: &RolePath,
        shapes: &BTreeSet<Shape>,
        by: CallPosition,
    ) {
        for key in self.keys(framework, role) {
            self.keep(&key, |decline| {
                if decline.position.is_none() || !by.lifts(decline) {
                    return true;
                }
                for shape in shapes {
                    if !decline.except.contains(shape) {
                        decline.except.push(shape.clone());
                    }
                }
                decline.until.is_some() && decline.except.len() <= MAX_EXEMPT_SHAPES
            });
        }
    }

    /// The framework revived a role: every decline of that role is lifted, no other.
    pub fn revived(&mut self, framework: FrameworkId, role: &RolePath, by: CallPosition) {
        for key in self.keys(framework, role) {
            self.keep(&key, |decline| !by.lifts(decline));
        }
    }

    /// The framework revived all its roles.
    pub fn revived_all(&mut self, framework: FrameworkId, by: CallPosition) {
        let keys = self.of_framework(framework).map(|(key, _)| key.clone());
        let keys: BTreeSet<Key> = keys.collect();
        for key in keys {
            self.keep(&key, |decline| !by.lifts(decline));
        }
    }

    /// Drops the declines of a removed framework.
    pub fn forget_framework(&mut self, framework: FrameworkId) {
        self.revived_all(framework, CallPosition::default());
    }

    /// Drops the declines on a removed agent.
    pub fn forget_agent(&mut self, agent: AgentId) {
        let keys = self.by_key.keys().filter(|key| key.2 == agent).cloned();
        let keys: Vec<Key> = keys.collect();
        for key in keys {
            self.keep(&key, |_| false);
        }
    }

    /// Lifts the declines that have expired.
    pub fn lapse(&mut self, now: Monotonic) {
        while let Some((until, _)) = self.by_end.first()
            && *until <= now
            && let Some((_, key)) = self.by_end.pop_first()
        {
            self.keep(&key, |decline| {
                decline.until.is_none_or(|until| until > now)
            });
        }
    }

    /// The declines in force for a key, oldest first.
    #[must_use]
    pub fn get(&self, key: &Key) -> &[Decline] {
        self.by_key.get(key).map_or(&[], Vec::as_slice)
    }

    /// All declines of a framework.
    pub fn of_framework(&self, framework: FrameworkId) -> impl Iterator<Item = (&Key, &Decline)> {
        // `-` is the lowest character allowed in a role name.
        let lowest = RolePath::new("-").ok();
        let first = lowest.map(|role| (framework, role, AgentId(uuid::Uuid::nil())));
        self.from(first.map_or(Bound::Unbounded, Bound::Included))
            .skip_while(move |(key, _)| key.0 < framework)
            .take_while(move |(key, _)| key.0 == framework)
    }

    fn from(&self, first: Bound<Key>) -> impl Iterator<Item = (&Key, &Decline)> {
        let lists = self.by_key.range((first, Bound::Unbounded));
        lists.flat_map(|(key, active)| active.iter().map(move |decline| (key, decline)))
    }

    /// All declines.
    pub fn iter(&self) -> impl Iterator<Item = (&Key, &Decline)> {
        self.from(Bound::Unbounded)
    }

    /// The keys that have changed since the last call.
    pub fn take_touched(&mut self) -> BTreeSet<Key> {
        std::mem::take(&mut self.touched)
    }

    fn keys(&self, framework: FrameworkId, role: &RolePath) -> BTreeSet<Key> {
        let first = (framework, role.clone(), AgentId(uuid::Uuid::nil()));
        self.from(Bound::Included(first))
            .take_while(|(key, _)| key.0 == framework && key.1 == *role)
            .map(|(key, _)| key.clone())
            .collect()
    }

    /// Retains the key's declines for which `predicate` returns true.
    fn keep(&mut self, key: &Key, predicate: impl FnMut(&mut Decline) -> bool) {
        let Some(active) = self.by_key.get_mut(key) else {
            return;
        };
        let size = |active: &[Decline]| {
            let except = active.iter().map(|decline| decline.except.len());
            (active.len(), except.sum::<usize>())
        };
        let before = size(active);
        let old = ends(active);
        active.retain_mut(predicate);
        if size(active) == before {
            return;
        }
        let new = ends(active);
        if active.is_empty() {
            self.by_key.remove(key);
        }
        self.replace_ends(key, old, new);
        self.touched.insert(key.clone());
    }

    /// Updates the index of end times for a key.
    fn replace_ends(&mut self, key: &Key, old: Vec<Monotonic>, new: Vec<Monotonic>) {
        for until in old {
            if !new.contains(&until) {
                self.by_end.remove(&(until, key.clone()));
            }
        }
        let new = new.into_iter().map(|until| (until, key.clone()));
        self.by_end.extend(new);
    }
}

/// The end times of the timed declines.
fn ends(active: &[Decline]) -> Vec<Monotonic> {
    active.iter().filter_map(|decline| decline.until).collect()
}

#[cfg(test)]
mod tests;
