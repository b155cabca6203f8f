//! Repeats a framework's open preemption notices after a snapshot or an outbox overflow, and the
//! cancellations that it may have missed: those of tickets that spared a run that is still live.

use mete_model::FrameworkId;
use mete_state::{Effect, State, Ticket};

use crate::leader::dispatch::{Dispatched, ToFramework};
use crate::session::framework::{Source, Step};

/// The notices are built at once, because `State::part_of` has no tickets.
#[derive(Debug)]
pub(super) struct NoticeSource(std::vec::IntoIter<ToFramework>);

impl NoticeSource {
    /// `None` if no ticket has a victim of this framework.
    pub(super) fn new(state: &State, framework: FrameworkId, revision: u64) -> Option<Self> {
        let open = state.tickets_against(framework);
        let spares_live_run = |ticket: &&Ticket| {
            ticket.victims().any(|(_, it)| {
                it.framework == framework
                    && it.end.goes_on()
                    && state
                        .run(framework, &it.run)
                        .is_some_and(|run| !run.phase.is_terminal())
            })
        };
        let tickets = state.closed_tickets().chain(state.open_tickets());
        let cancelled = tickets
            .filter(spares_live_run)
            .map(|it| it.id)
            .filter(|id| !open.contains(id));
        let mut dispatched = Dispatched::default();
        for ticket in open.iter().copied().chain(cancelled) {
            dispatched.add(state, revision, &Effect::NotifyTicket { framework, ticket });
        }
        Some(Self(dispatched.frameworks.remove(&framework)?.into_iter()))
    }
}

impl Source for NoticeSource {
    fn step(&mut self) -> Step {
        match self.0.next() {
            Some(ToFramework::Event(event, _)) => Step::Event(event),
            Some(ToFramework::Fence(_) | ToFramework::End) | None => Step::Done,
        }
    }
}
