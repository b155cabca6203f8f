//! Validates a change of the calendar, and finds the earliest time for an entry that does not fit.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use mete_model::calendar::{CalendarPatch, Entry, NEVER, Running, Work};
use mete_model::{Code, RolePath, Span, Timestamp};

use super::validate::Faults;
use super::{masters, owned_nodes, role_tree};
use crate::CALENDAR_LEVEL;
use crate::bookings::Booked;
use crate::calendar::Entries;
use crate::rejection::Rejection;
use crate::state::State;

const MAX_ENTRIES: usize = 500;
const MAX_REPEATING: usize = 32;
/// Of node and user names, so that the calendar fits in one message.
const MAX_NAME_BYTES: usize = 1 << 20;
/// Repeating entries meet each other in every way within a year.
const HORIZON: Span = Span::days(371);
/// The start times that are tried for an entry that does not fit.
const MAX_ALTERNATIVES: usize = 200;

/// The entries after a change; `None` if they stay as they are.
pub(super) fn patched(
    state: &State,
    patch: &CalendarPatch,
    now: Timestamp,
) -> Result<Option<Entries>, Rejection> {
    if patch.is_empty() {
        return Ok(None);
    }
    masters::require_level(state, CALENDAR_LEVEL, "bookings and maintenance windows")?;
    let (mut entries, mut faults) = (state.calendar.entries.clone(), Faults::default());
    entries.retain(|_, it| it.schedule.next(now).is_some());
    let before = entries.clone();
    for (name, entry) in patch {
        let Some(entry) = entry else {
            entries.remove(name);
            continue;
        };
        if entry.has_guests_or_groups() {
            masters::require_level(
                state,
                crate::SITE_LEVEL,
                "guests and groups in the calendar",
            )?;
        }
        if let Err(fault) = entry.validate() {
            faults.add(format!("{:.80}", entry.title()), fault);
        } else if entry.schedule.next(now).is_none() {
            faults.add(
                entry.title(),
                format!("has ended; it is now {}", entry.schedule.zone.format(now)),
            );
        }
        let is_new = |node: &&String| before.get(name).is_none_or(|it| !it.nodes.contains(*node));
        if let Some(node) = entry
            .nodes
            .iter()
            .filter(is_new)
            .find(|it| state.agent_of_node(it).is_none())
        {
            faults.add(
                format!("{:.80}", entry.title()),
                format!("there is no node '{node:.80}'"),
            );
        }
        entries.insert(name.clone(), Arc::new(entry.clone()));
    }
    faults.list("calendar", entries.len(), MAX_ENTRIES);
    faults.list(
        "repeating entries",
        entries
            .values()
            .filter(|it| it.schedule.repeat.is_some())
            .count(),
        MAX_REPEATING,
    );
    let names = entries.values().flat_map(|it| {
        let names = it.nodes.iter().chain(&it.users).chain(&it.groups);
        names
            .map(String::as_str)
            .chain(it.roles.iter().map(RolePath::as_str))
    });
    if names.map(|it| it.len().saturating_add(2)).sum::<usize>() > MAX_NAME_BYTES {
        faults.add("calendar", "its node and user names exceed 1 MiB");
    }
    faults.result()?;
    Ok((entries != before).then_some(entries))
}

/// Checks the changed entries of a state, or all bookings if its roles have changed too.
pub(super) fn check(
    before: &State,
    after: &State,
    has_new_roles: bool,
    now: Timestamp,
) -> Result<(), Rejection> {
    for (entry, _) in after.calendar(now) {
        let is_new = before
            .calendar_entry(&entry.name)
            .is_none_or(|old| takes_more(entry, old));
        if let Some(role) = entry
            .role
            .iter()
            .chain(&entry.from)
            .chain(&entry.roles)
            .find(|it| after.role(it).is_none())
        {
            return Err(Rejection::new(
                Code::NotFound,
                format!("{}: role '{role}' not found", entry.title()),
            ));
        }
        let check = Check {
            state: after,
            now,
            is_new,
        };
        if let Some(fault) = (is_new || has_new_roles).then(|| check.conflict(entry)).flatten()
            // An entry that has lost its room to a failed node does not block edits of roles.
            && (is_new || Check { state: before, ..check }.conflict(entry).is_none())
        {
            let advice = check.advice(entry);
            return Err(Rejection::new(
                Code::Conflict,
                format!("{} does not fit {fault}; {advice}", entry.title()),
            ));
        }
    }
    Ok(())
}

/// False if an entry has only become shorter, or has another comment.
fn takes_more(new: &Entry, old: &Entry) -> bool {
    let mut widened = Entry {
        comment: old.comment.clone(),
        ..new.clone()
    };
    let (period, before) = (&mut widened.schedule.period, &old.schedule.period);
    *period = period.start.min(before.start)..period.end.max(before.end);
    widened != *old
}

#[derive(Clone, Copy)]
struct Check<'a> {
    state: &'a State,
    now: Timestamp,
    /// The entry is new or changed, so running jobs and maintenance count too.
    is_new: bool,
}

impl<'a> Check<'a> {
    fn others(&self, entry: &Entry) -> Vec<&'a Entry> {
        self.state
            .calendar(self.now)
            .map(|it| it.0)
            .filter(|it| it.name != entry.name)
            .collect()
    }

    /// When and why the entry does not fit.
    fn conflict(&self, entry: &Entry) -> Option<String> {
        let first = entry.schedule.next(self.now)?.start.max(self.now);
        let (others, end) = (self.others(entry), entry.schedule.period.end);
        let mut times = BTreeSet::new();
        // Demand rises only when a window begins.
        for other in others.iter().chain([&entry]) {
            let from = other.schedule.period.start.max(first);
            for window in other.schedule.within(from..from.after(HORIZON).min(end)) {
                let start = window.start.max(first);
                times.extend(entry.schedule.next(start).map(|it| it.start.max(start)));
            }
        }
        let mut checked = BTreeSet::new();
        times.into_iter().find_map(|at| {
            let mut together: Vec<&Entry> = others
                .iter()
                .copied()
                .filter(|it| it.schedule.contains(at))
                .collect();
            let names: Vec<&str> = together.iter().map(|it| it.name.as_str()).collect();
            let beside = if names.is_empty() {
                String::new()
            } else {
                format!(", beside {}", names.join(", "))
            };
            together.push(entry);
            let fault = checked
                .insert(names)
                .then(|| self.shortage(entry, together))
                .flatten();
            let fault =
                fault.or_else(|| (at == first).then(|| self.running_job(entry, at)).flatten())?;
            Some(format!(
                "at {}{beside}: {fault}",
                entry.schedule.zone.format(at)
            ))
        })
    }

    /// Why entries that apply together do not fit.
    fn shortage(&self, entry: &Entry, mut together: Vec<&Entry>) -> Option<String> {
        // Maintenance interrupts guarantees and repeating bookings, but not a single booking.
        let is_single = |it: &&Entry| it.is_booking() && it.schedule.repeat.is_none();
        let minds_maintenance = self.is_new
            && (is_single(&entry) || entry.is_maintenance() && entry.running == Running::Refuse);
        let closed: Vec<&Entry> = together
            .extract_if(.., |it| it.is_maintenance())
            .filter(|_| minds_maintenance)
            .collect();
        let is_closed = |node: &&String| closed.iter().any(|it| it.covers(node));
        let mut promised = together
            .iter()
            .copied()
            .filter(is_single)
            .filter(|it| entry.is_maintenance() || it.name == entry.name);
        if let Some(node) = promised.clone().flat_map(|it| &it.nodes).find(is_closed) {
            return Some(format!(
                "node '{node}' would be both booked and out of service"
            ));
        }
        let needs_capacity = !closed.is_empty() && promised.any(|it| !it.guarantee.is_empty());
        if entry.is_maintenance() && !needs_capacity {
            return None;
        }
        let mut taken = BTreeSet::new();
        for booking in &together {
            if let Some(fault) = self.node_conflict(booking, &mut taken) {
                return Some(fault);
            }
        }
        let owned = owned_nodes::assign(self.state, &owned_nodes::requests(self.state), &together);
        let apart = self.state.agents().filter(|it| {
            owned.contains_key(&it.id)
                || owned_nodes::is_shared(&together, it)
                || needs_capacity && is_closed(&&it.node_name)
        });
        let apart = self
            .state
            .capacity_of_nodes(apart.map(|it| &it.node_name).collect::<BTreeSet<_>>());
        let booked = Booked::of(self.state, &together);
        let quotas = self.state.roles().map(|it| {
            (
                it.path.as_str(),
                booked.quotas.get(&it.path).unwrap_or(&it.quota),
            )
        });
        booked
            .shortage
            .clone()
            .or_else(|| role_tree::shortage(self.state, &quotas.collect(), &apart))
    }

    fn node_conflict<'e>(
        &self,
        booking: &'e Entry,
        taken: &mut BTreeSet<&'e str>,
    ) -> Option<String> {
        if let Some(node) = booking.nodes.iter().find(|it| !taken.insert(it)) {
            return Some(format!("node '{node}' would be booked twice"));
        }
        let mut owners = self
            .state
            .roles()
            .filter(|it| ![booking.role.as_ref(), booking.from.as_ref()].contains(&Some(&it.path)));
        owners.find_map(|owner| {
            let node = owner
                .quota
                .sharing
                .nodes
                .intersection(&booking.nodes)
                .next()?;
            Some(format!("node '{node}' belongs to role '{}'", owner.path))
        })
    }

    /// The running work that would still be in the entry's way at its start.
    fn running_job(&self, entry: &Entry, start: Timestamp) -> Option<String> {
        let state = self.state;
        if !self.is_new || entry.running != Running::Refuse {
            return None;
        }
        for agent in state.agents().filter(|it| entry.covers(&it.node_name)) {
            for run in state
                .runs_on(agent.id)
                .filter(|it| it.terms.job().is_some() && it.kill.is_none())
            {
                let work = Work {
                    role: &run.role,
                    job: run.terms.job(),
                    length: Some(run.latest_end().since(self.now)),
                    is_preemptible: !state.is_pinned(&run.role, &run.terms),
                    is_owned: false,
                };
                if entry.excludes(&work, self.now).is_some() {
                    let end = match run.latest_end() {
                        NEVER => "without a time limit".to_owned(),
                        end => format!("until {}", entry.schedule.zone.format(end)),
                    };
                    return Some(format!(
                        "job {} runs on node '{}' {end}",
                        run.id.task, agent.node_name
                    ));
                }
            }
        }
        if entry.exclusive
            && let Some((kind, _)) = state
                .room_beside(entry, start, |it| it.terms.job().is_some())
                .iter()
                .find(|it| it.1.is_none())
        {
            return Some(format!("jobs of other roles will still hold the {kind}"));
        }
        let mut together = self.others(entry);
        together.retain(|it| it.schedule.contains(start));
        together.push(entry);
        let quotas = Booked::of(state, &together).quotas;
        let pinned = if entry.guarantee.is_empty() {
            BTreeMap::new()
        } else {
            state.pinned_at(start)
        };
        let kind = entry.guarantee.keys().find(|kind| {
            let used = |path: &str| pinned.get(path).map_or(0, |it| it.get(kind));
            state.commitments("", kind, &used, &quotas).0 > state.capacity_of(kind)
        })?;
        Some(format!(
            "jobs that cannot be preempted will still hold the {kind}"
        ))
    }

    fn advice(&self, entry: &Entry) -> String {
        if !self.is_new {
            return "change or remove it first".to_owned();
        }
        let ignoring_jobs = Entry {
            running: Running::Keep,
            ..entry.clone()
        };
        let other = if entry.is_maintenance() {
            "set `running` to keep or evict"
        } else if self.conflict(&ignoring_jobs).is_none() {
            "set `running` to keep"
        } else if entry.from.is_some() || entry.guarantee.is_empty() {
            "book less or for a shorter time"
        } else {
            "book less, or name the role that gives it up with `from`"
        };
        match self.earliest(entry) {
            Some(at) => format!(
                "the earliest start that fits is {}, or {other}",
                entry.schedule.zone.format(at)
            ),
            None => format!("no later start fits; {other}"),
        }
    }

    /// The first later start at which the entry fits. Room appears only when something ends.
    fn earliest(&self, entry: &Entry) -> Option<Timestamp> {
        let period = &entry.schedule.period;
        let first = period.start.max(self.now);
        let repeats = entry.schedule.repeat.is_some();
        let others = self.others(entry).into_iter().map(|it| &it.schedule);
        let mut ends: BTreeSet<Timestamp> = others.clone().map(|it| it.period.end).collect();
        let windows = others
            .filter(|_| !repeats)
            .flat_map(|it| it.within(first..first.after(HORIZON)));
        ends.extend(windows.map(|it| it.end));
        let runs = self.state.all_runs().filter(|it| !it.phase.is_terminal());
        let minutes = runs.filter_map(|it| {
            it.latest_end()
                .0
                .checked_add(1)?
                .checked_next_multiple_of(60_000)
        });
        let runs: BTreeSet<Timestamp> = minutes.map(Timestamp).filter(|it| *it > first).collect();
        let moved = |start: Timestamp| {
            let mut moved = entry.clone();
            moved.schedule.period = start..if repeats || period.end == NEVER {
                period.end
            } else {
                start.after(period.end.since(first))
            };
            moved
        };
        // Running jobs only end, so the first time without any in the way can be bisected.
        let runs: Vec<Timestamp> = std::iter::once(first).chain(runs).collect();
        let clear = *runs
            .get(runs.partition_point(|it| self.running_job(&moved(*it), *it).is_some()))
            .unwrap_or(&first);
        ends.insert(clear);
        let tries = if repeats {
            MAX_ALTERNATIVES / 20
        } else {
            MAX_ALTERNATIVES
        };
        ends.range(clear..NEVER).take(tries).find_map(|start| {
            let moved = moved(*start);
            moved
                .schedule
                .next(*start)
                .filter(|_| self.conflict(&moved).is_none())
                .map(|it| it.start)
        })
    }
}
