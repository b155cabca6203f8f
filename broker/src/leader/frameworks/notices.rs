//! Repeats a framework's open preemption notices after a snapshot or an outbox overflow.

use mete_model::FrameworkId;
use mete_state::{Effect, State};

use crate::leader::dispatch::{Dispatched, ToFramework};
use crate::session::framework::{Source, Step};

/// The notices are built at once, because `State::part_of` has no tickets.
#[derive(Debug)]
pub(super) struct NoticeSource(std::vec::IntoIter<ToFramework>);

impl NoticeSource {
    /// `None` if no ticket has a victim of this framework.
    pub(super) fn new(state: &State, framework: FrameworkId, revision: u64) -> Option<Self> {
        let mut dispatched = Dispatched::default();
        for ticket in state.tickets_against(framework) {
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
