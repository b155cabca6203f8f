//! Moves the cluster's clock, while every timer keeps its remaining time and every charge its amount.
//!
//! After an outage, past events keep their dates and deadlines are postponed. A step corrects a
//! wrong clock, so it moves all timestamps from which time is measured. A change that adds such a
//! timestamp to the state must add it to [`step`].

use std::sync::Arc;

use mete_model::{Span, Timestamp};

use super::validate::Faults;
use super::{ApplyContext, Plan, masters, preview_of};
use crate::RECOVERY_LEVEL;
use crate::cow_map::CowMap;
use crate::effect::{Change, Verdict};
use crate::record::Run;
use crate::rejection::Rejection;
use crate::state::{Preview, State};

/// Rewrites one timestamp.
type Shift<'a> = &'a dyn Fn(&mut Timestamp);

#[derive(Debug)]
pub(crate) struct MoveClock {
    by: i64,
    outage: bool,
}

pub(crate) fn move_by(
    state: &State,
    by: i64,
    outage: bool,
    actor: &str,
) -> Result<MoveClock, Rejection> {
    masters::require_level(state, RECOVERY_LEVEL, "setting the cluster's time")?;
    let mut faults = Faults::default();
    faults.short_text("actor", actor);
    faults.result()?;
    Ok(MoveClock {
        by,
        outage: outage && by > 0,
    })
}

impl Plan for MoveClock {
    fn preview(&self) -> Preview {
        preview_of(self.by != 0, &Verdict::Done)
    }

    fn write(self, state: &mut State, ctx: &mut ApplyContext) -> Verdict {
        let Self { by, outage } = self;
        if by == 0 {
            return Verdict::Done;
        }
        let (from, to) = (ctx.at, Timestamp(ctx.at.0.saturating_add_signed(by)));
        let runs = state.runs.values().flat_map(CowMap::values);
        let live = runs
            .map(|run| &**run)
            .filter(|run| !run.phase.is_terminal());
        state.accounting.move_clock(live, from, to);
        state.accounting.recent.move_clock(by);
        if outage {
            state.timeline.add_outage(from..to);
            move_deadlines(state, ctx, &|at| {
                if *at > from {
                    *at = at.after(to.since(from));
                }
            });
        } else {
            let old = state.timeline.clone();
            step(state, ctx, to, &|at| *at = old.stepped(*at, by));
        }
        state.timeline.skipped = Span(state.timeline.skipped.0.saturating_add_signed(by));
        (state.meta.clock, ctx.at) = (to, to);
        state.timers = state.rebuilt_timers();
        if state.has_budgets() {
            state.renew_budgets();
            state
                .ledger
                .caps
                .recount_set_aside(state.runs.values().flat_map(CowMap::values));
        }
        // The calendar follows the wall clock.
        if !state.calendar.entries.is_empty() {
            super::calendar::set_entries(state, ctx, state.calendar.entries.clone());
        }
        Verdict::Done
    }
}

/// Shifts the times of tickets, drains and deactivations, which store their deadlines.
fn move_deadlines(state: &mut State, ctx: &mut ApplyContext, shift: Shift<'_>) {
    for ticket in std::mem::take(&mut state.tickets).all() {
        let mut ticket = ticket.clone();
        [&mut ticket.opened, &mut ticket.deadline]
            .into_iter()
            .chain(&mut ticket.evicted)
            .chain(&mut ticket.earmarked_until)
            .chain(&mut ticket.ended)
            .chain(ticket.answers.iter_mut().map(|it| &mut it.at))
            .for_each(shift);
        if !ticket.phase.is_over() {
            ticket.revision = ctx.revision;
            ctx.ticket_changed(&ticket);
        }
        state.tickets.put(ticket);
    }
    for agent in state.agents.values_mut() {
        if let Some(drain) = &mut agent.draining.0 {
            shift(&mut drain.since);
            shift(&mut drain.deadline);
        }
        if let Some(mut last) = agent.activity.last().cloned() {
            shift(&mut last.since);
            last.until.iter_mut().chain(&mut last.ended).for_each(shift);
            agent.activity = Some(last).into();
        }
        agent.revision = ctx.revision;
        ctx.changed(Change::Agent(agent.id));
    }
}

fn step(state: &mut State, ctx: &mut ApplyContext, now: Timestamp, shift: Shift<'_>) {
    // A date that no timer reads stays, unless it would lie in the future.
    let shift_date = |at: &mut Timestamp| {
        if *at > now {
            shift(at);
        }
    };
    move_deadlines(state, ctx, shift);
    for agent in state.agents.values_mut() {
        shift(&mut agent.since);
        shift_date(&mut agent.admitted);
    }
    for framework in state.frameworks.values_mut() {
        framework.away.iter_mut().for_each(shift);
        shift_date(&mut framework.subscribed);
        framework.revision = ctx.revision;
        ctx.changed(Change::Framework(framework.id));
    }
    for tombstone in state.tombstones.values_mut() {
        shift(&mut tombstone.torn_down);
        tombstone.settled.iter_mut().for_each(shift);
        ctx.changed(Change::Framework(tombstone.framework));
    }
    for record in state.claims.values_mut().flat_map(CowMap::values_mut) {
        shift(&mut record.submitted);
        record.revision = ctx.revision;
        ctx.changed(Change::Claim(record.framework, record.claim.id.clone()));
    }
    let (past, names) = state.history.records_mut();
    names.for_each(|it| shift(&mut it.ended));
    for run in state
        .runs
        .values_mut()
        .flat_map(CowMap::values_mut)
        .chain(past)
    {
        step_run(Arc::make_mut(run), ctx, shift);
    }
    for master in state.masters.values_mut().filter(|it| it.added > now) {
        shift(&mut master.added);
        master.revision = ctx.revision;
        ctx.changed(Change::Master(master.node));
    }
    for role in state.roles.values_mut().filter(|it| it.created > now) {
        shift(&mut role.created);
        role.revision = ctx.revision;
        ctx.changed(Change::Role(role.path.clone()));
    }
    for edit in std::mem::take(&mut state.edits).iter() {
        let mut edit = edit.clone();
        shift_date(&mut edit.at);
        state.edits.put(edit);
    }
    for edit in &mut state.policy.edits {
        shift_date(&mut std::sync::Arc::make_mut(edit).at);
    }
    if let Some(window) = &mut state.accounting.window {
        window.backup.iter_mut().for_each(shift);
    }
    state.timeline.outages.retain_mut(|outage| {
        shift(&mut outage.start);
        shift(&mut outage.end);
        outage.start < outage.end
    });
}

fn step_run(run: &mut Run, ctx: &mut ApplyContext, shift: Shift<'_>) {
    std::iter::once(&mut run.launched)
        .chain(&mut run.started)
        .chain(&mut run.ended)
        .chain(run.kill.as_mut().map(|kill| &mut kill.since))
        .chain(
            run.suspension
                .as_mut()
                .and_then(|it| it.times.since.as_mut()),
        )
        .for_each(shift);
    if let crate::bill::SetAside::Until(end) = &mut run.bill.set_aside {
        shift(end);
    }
    run.replacement
        .change(|links| links.replaceable.iter_mut().for_each(shift));
    run.revision = ctx.revision;
    ctx.changed(Change::Run(run.framework, run.id.clone()));
}
