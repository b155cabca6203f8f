//! Decides when a suspended run stops waiting, and is evicted so that it can restart.
//!
//! It waits many times as long as the work that it would lose, since most owners leave sooner. After that
//! it restarts only if another node or its guarantee has room for it, or if the room that is held for it
//! blocks a claim.

use mete_allocator::schedule::wants_room;
use mete_model::quota::Charge;
use mete_model::{AgentId, Span, Timestamp};
use mete_state::limits::ITEMS_OF_A_CALL;
use mete_state::{Command, Run, State};

use super::marks::Covered;
use crate::leader::offers::Offers;

/// The time in which restarted runs take their new room, so that others do not restart for the same.
const PAUSE: Span = Span::seconds(15);

/// A run waits this many times the work that it would lose, up to [`MAX_WAIT`].
const WAIT_FACTOR: u64 = 16;
const MAX_WAIT: Span = Span::days(7);

#[derive(Clone, Debug, Default)]
pub(crate) struct Restarts {
    /// The revision and the number of rounds at the last check.
    checked: (u64, u64),
    /// When the next check is due, even if the state has not changed.
    pub(crate) next: Option<Timestamp>,
    is_paused: bool,
}

impl Restarts {
    /// The command that evicts the runs that should restart now, if there are any.
    pub(crate) fn due(
        &mut self,
        (offers, state, covered): (&Offers, &State, &Covered),
        rounds: u64,
        now: Timestamp,
    ) -> Option<Command> {
        let is_due = self.next.is_some_and(|it| it <= now);
        if !is_due && (self.is_paused || self.checked == (state.revision(), rounds)) {
            return None;
        }
        *self = Self {
            checked: (state.revision(), rounds),
            ..Self::default()
        };
        let (mut runs, mut idle) = (Vec::new(), None);
        for (run, held) in offers.held_for_suspended(state) {
            let Some(lent) = run.lent().filter(|_| run.kill.is_none()) else {
                continue;
            };
            let can_return =
                (state.agent(run.agent)).is_some_and(|it| it.inventory.total.contains(lent));
            // A framework that is away would not restart it.
            let is_away = state
                .framework(run.framework)
                .is_none_or(|it| it.away.is_some());
            if can_return
                && (is_away || held == *lent && state.may_resume(run) || !self.is_overdue(run, now))
            {
                continue;
            }
            let mut whole = Charge::of(&run.resources);
            whole.add(&Charge::of(lent));
            // An owner gets room by preempting others.
            let is_owed =
                covered.tasks_left(&offers.published().targets, &run.role, &Charge::of(lent)) > 0;
            if !can_return
                || is_owed
                || !held.is_zero() && blocks_a_claim(offers, state, run.agent)
                || take_room(
                    offers,
                    run,
                    &whole,
                    idle.get_or_insert_with(|| idle_room(offers, state)),
                )
            {
                runs.push((run.framework, run.id.clone()));
            }
        }
        runs.truncate(ITEMS_OF_A_CALL);
        runs.first()?;
        (self.next, self.is_paused) = (Some(now.after(PAUSE)), true);
        Some(Command::EndSuspensions { runs, evicts: true })
    }

    /// Whether a run has waited for long enough. Otherwise it notes when it will have.
    fn is_overdue(&mut self, run: &Run, now: Timestamp) -> bool {
        let since = run.suspensions().and_then(|it| it.since);
        // A protected run may never run again.
        let since = since.filter(|_| run.preemption_cost().is_none_or(|it| !it.protected));
        let wait = Span(run.unsaved(now).0.saturating_mul(WAIT_FACTOR)).clamp(PAUSE, MAX_WAIT);
        let Some(due) = since.map(|it| it.after(wait)) else {
            return false;
        };
        if due > now {
            self.next = Some(self.next.map_or(due, |it| it.min(due)));
        }
        due <= now
    }
}

fn covers(room: &Charge, need: &Charge) -> bool {
    need.iter().all(|(kind, amount)| room.get(kind) >= amount)
}

/// Whether a claim waits for room that an agent would have without its suspended runs.
fn blocks_a_claim(offers: &Offers, state: &State, agent: AgentId) -> bool {
    let (view, idle) = (offers.view(), Charge::of(&offers.idle_on(state, agent)));
    view.agent(agent).is_some_and(|it| it.schedulable)
        && view.first_claims().any(|(framework, id, claim, _)| {
            (offers.reasons().get(framework, id)).is_some_and(|it| wants_room(it.reason))
                && !claim.terms.is_gang()
                && view.admits(&claim.terms, agent)
                && covers(&idle, &Charge::of_shape(&claim.shape))
        })
}

/// The room for new tasks on each agent. It is read from the state, which has it before the view offers it.
fn idle_room(offers: &Offers, state: &State) -> Vec<(AgentId, Charge)> {
    let open = offers.view().agents().filter(|(_, it)| it.schedulable);
    let room = open.map(|(agent, _)| {
        let mut idle = offers.idle_on(state, agent);
        for (_, lent) in state.suspended_on(agent) {
            idle.saturating_subtract(lent);
        }
        (agent, Charge::of(&idle))
    });
    room.collect()
}

/// Takes the room for a run out of what is idle, if some agent has it.
fn take_room(offers: &Offers, run: &Run, need: &Charge, idle: &mut [(AgentId, Charge)]) -> bool {
    let mut agents = idle.iter_mut();
    let found =
        agents.find(|(agent, room)| covers(room, need) && offers.view().admits(&run.terms, *agent));
    found.map(|(_, room)| room.subtract(need)).is_some()
}
