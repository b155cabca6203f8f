//! Fences stale framework processes and deduplicates repeated calls.
//!
//! The incarnation is compared when a command applies, so a delayed call from an old process has no
//! effect. A repeated call gets its first verdict until the framework confirms that it has the
//! answer.

use std::ops::Bound;

use mete_model::{Code, FrameworkId};

use crate::command::{Caller, Command};
use crate::effect::Verdict;
use crate::limits::{RESTORE_INCARNATIONS, UNANSWERED_CALLS, UNANSWERED_ITEMS};
use crate::record::{Framework, StoredVerdict, Tombstone};
use crate::rejection::Rejection;
use crate::state::{Calls, State};

/// The first verdict if the command repeats a call, or `None` if it is new.
///
/// # Errors
/// `STALE_INCARNATION`, `TORN_DOWN`, `NOT_FOUND`, `BUSY`, or `INVALID` for an invalid header.
pub(crate) fn answered(
    state: &State,
    command: &Command,
) -> Result<Option<StoredVerdict>, Rejection> {
    let Some(caller) = command.caller() else {
        return Ok(None);
    };
    if let Some(tombstone) = state.tombstones.get(&caller.framework) {
        return repeated_teardown(state, command, caller, tombstone).map(Some);
    }
    let framework = fence(state, caller)?;
    if is_acknowledgement(command) {
        return Ok(None);
    }
    first_answer(state, framework, caller)
}

/// The cached verdict of a call, if any.
fn first_answer(
    state: &State,
    framework: &Framework,
    caller: &Caller,
) -> Result<Option<StoredVerdict>, Rejection> {
    if caller.call == 0 {
        return Ok(None);
    }
    if caller.answered >= caller.call {
        let fault = format!("is {}, must be below call {}", caller.answered, caller.call);
        return Err(Rejection::field("header.answered", fault));
    }
    if caller.call <= framework.answered {
        let fault = format!(
            "call {} was already confirmed as answered (up to {}); use a new number",
            caller.call, framework.answered
        );
        return Err(Rejection::field("header.call", fault));
    }
    let calls = state.calls.get(&caller.framework);
    if let Some(first) = calls.and_then(|calls| calls.verdicts.get(&caller.call)) {
        return Ok(Some(first.clone()));
    }
    let answered = framework.answered.max(caller.answered);
    if caller.call.saturating_sub(answered) > UNANSWERED_CALLS {
        return Err(Rejection::new(
            Code::Busy,
            format!(
                "call {} is more than {UNANSWERED_CALLS} above the last answered one ({answered}); \
                 wait for answers",
                caller.call
            ),
        ));
    }
    match calls {
        Some(calls) if items_above(calls, answered) > UNANSWERED_ITEMS => Err(Rejection::new(
            Code::Busy,
            format!(
                "more than {UNANSWERED_ITEMS} task verdicts are cached for calls after \
                 {answered}; confirm the received ones in 'answered'"
            ),
        )),
        Some(_) | None => Ok(None),
    }
}

impl State {
    /// Fences and deduplicates a call that has no command. Returns the revision and verdict of the
    /// first answer if it is a repeat.
    ///
    /// # Errors
    /// `STALE_INCARNATION`, `TORN_DOWN`, `NOT_FOUND`, `BUSY`, or `INVALID` for an invalid header.
    pub fn answered(&self, caller: &Caller) -> Result<Option<(u64, Verdict)>, Rejection> {
        let framework = fence(self, caller)?;
        let first = first_answer(self, framework, caller)?;
        Ok(first.map(|first| (first.revision, first.verdict)))
    }

    /// The number of an applied call of the same process that is higher than the caller's.
    #[must_use]
    pub fn later_call(&self, caller: &Caller) -> Option<u64> {
        let verdicts = &self.calls.get(&caller.framework)?.verdicts;
        let mut later = verdicts.range_from(Bound::Excluded(&caller.call));
        later.next().map(|(call, _)| *call)
    }
}

/// The caller's framework, if the caller is its current incarnation.
fn fence<'a>(state: &'a State, caller: &Caller) -> Result<&'a Framework, Rejection> {
    let framework = find(state, caller.framework)?;
    let current = framework.incarnation;
    if caller.incarnation < current {
        return Err(stale(state, caller.incarnation, current));
    }
    if caller.incarnation > current {
        let fault = format!(
            "is {}, but the latest incarnation is {current}",
            caller.incarnation
        );
        return Err(Rejection::field("header.incarnation", fault));
    }
    Ok(framework)
}

/// A framework that is not torn down.
pub(crate) fn find(state: &State, id: FrameworkId) -> Result<&Framework, Rejection> {
    if let Some(framework) = state.frameworks.get(&id) {
        return Ok(framework);
    }
    if let Some(tombstone) = state.tombstones.get(&id) {
        return Err(torn_down(tombstone));
    }
    Err(Rejection::new(
        Code::NotFound,
        format!("framework {id} not found"),
    ))
}

/// The rejection for a process that was superseded or that predates a restore.
pub(crate) fn stale(state: &State, given: u64, current: u64) -> Rejection {
    let epoch = |incarnation| incarnation / RESTORE_INCARNATIONS;
    if state.restored().is_some() && epoch(given) < epoch(current) {
        return restored(&format!("incarnation {given} predates the restore"));
    }
    Rejection::new(
        Code::StaleIncarnation,
        format!("incarnation {given} is superseded by {current}; stop this process"),
    )
}

/// The rejection for a process whose state may be ahead of this restored cluster.
pub(crate) fn restored(why: &str) -> Rejection {
    Rejection::new(
        Code::Restored,
        format!(
            "this cluster was restored from a backup, and {why}; discard all state and subscribe \
             with incarnation 0"
        ),
    )
}

pub(crate) fn torn_down(tombstone: &Tombstone) -> Rejection {
    Rejection::new(
        Code::TornDown,
        format!(
            "framework '{}' ({}) was torn down by {}; subscribe again with incarnation 0",
            tombstone.name, tombstone.framework, tombstone.actor
        ),
    )
}

/// The call that ended the framework may be repeated like any other.
fn repeated_teardown(
    state: &State,
    command: &Command,
    caller: &Caller,
    tombstone: &Tombstone,
) -> Result<StoredVerdict, Rejection> {
    let same = matches!(command, Command::Teardown { .. })
        && caller.call != 0
        && caller.call == tombstone.call
        && caller.incarnation == tombstone.incarnation;
    if !same {
        return Err(torn_down(tombstone));
    }
    Ok(StoredVerdict {
        framework: caller.framework,
        call: caller.call,
        revision: tombstone.revision,
        verdict: Verdict::TornDown(super::teardown::still_ending(state, caller.framework)),
    })
}

/// Acknowledgements are idempotent, and exempt from the limit on unanswered calls.
fn is_acknowledgement(command: &Command) -> bool {
    matches!(command, Command::Acknowledge { .. })
}

fn items_above(calls: &Calls, answered: u64) -> usize {
    if calls.items <= UNANSWERED_ITEMS {
        return calls.items;
    }
    let above = calls.verdicts.range_from(Bound::Excluded(&answered));
    above.map(|(_, cached)| items(&cached.verdict)).sum()
}

pub(crate) fn items_of(calls: &Calls) -> usize {
    calls
        .verdicts
        .values()
        .map(|cached| items(&cached.verdict))
        .sum()
}

fn items(verdict: &Verdict) -> usize {
    match verdict {
        Verdict::Launched(list) => list.len(),
        Verdict::Killed(list) | Verdict::Acknowledged(list) => list.len(),
        Verdict::ReclaimAnswered(list) => list.len(),
        Verdict::Done
        | Verdict::TicketOpened(_)
        | Verdict::Admitted { .. }
        | Verdict::Subscribed { .. }
        | Verdict::StoreWritten(_)
        | Verdict::TornDown(_)
        | Verdict::MasterAdded { .. }
        | Verdict::RoleSet { .. } => 1,
    }
}

/// Caches the verdict for a repeat, and drops those that the framework has confirmed.
pub(crate) fn remember(state: &mut State, command: &Command, revision: u64, verdict: &Verdict) {
    let Some(caller) = command.caller() else {
        return;
    };
    // A teardown has just removed it.
    let Some(framework) = state.frameworks.get_mut(&caller.framework) else {
        return;
    };
    if caller.call == 0 {
        return;
    }
    framework.answered = framework.answered.max(caller.answered);
    let calls = state.calls.entry(caller.framework).or_default();
    drop_answered(calls, framework.answered);
    if !is_acknowledgement(command) {
        put(
            calls,
            StoredVerdict {
                framework: caller.framework,
                call: caller.call,
                revision,
                verdict: verdict.clone(),
            },
        );
    }
    if calls.verdicts.is_empty() {
        state.calls.remove(&caller.framework);
    }
}

pub(crate) fn put(calls: &mut Calls, cached: StoredVerdict) {
    calls.items = calls.items.saturating_add(items(&cached.verdict));
    calls.verdicts.insert(cached.call, cached);
}

fn drop_answered(calls: &mut Calls, answered: u64) {
    while let Some(first) = calls.verdicts.first().map(|(call, _)| *call)
        && first <= answered
        && let Some(cached) = calls.verdicts.remove(&first)
    {
        calls.items = calls.items.saturating_sub(items(&cached.verdict));
    }
}
