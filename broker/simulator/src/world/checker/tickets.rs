//! Checks preemption tickets across leader changes: a deadline never moves earlier, and eviction
//! happens once and not before the deadline.

use std::collections::BTreeMap;

use mete_broker::machine::AppliedCommand;
use mete_model::quota::TicketId;
use mete_model::{FrameworkId, RunId, Span, Timestamp};
use mete_state::{Change, Command, State, Ticket};

/// The fields of a ticket that are checked.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct TicketTimes {
    deadline: Timestamp,
    evicted: Option<Timestamp>,
}

impl TicketTimes {
    /// From the deadline to the eviction. A step of the clock moves both.
    fn delay(self) -> Option<Span> {
        Some(self.evicted?.since(self.deadline))
    }
}

/// Open tickets as they were after the last command.
#[derive(Debug, Default)]
pub(crate) struct Tickets {
    open: BTreeMap<TicketId, TicketTimes>,
}

/// The runs that this command evicted.
pub(crate) fn evicted(applied: &AppliedCommand) -> Vec<(FrameworkId, RunId)> {
    let changes = match (&applied.command, &applied.result) {
        (Command::EvictTicket { .. }, Ok(outcome)) => outcome.changes.as_slice(),
        _ => &[],
    };
    let runs = changes.iter().filter_map(|change| {
        if let Change::Run(framework, run) = change {
            Some((*framework, run.clone()))
        } else {
            None
        }
    });
    runs.collect()
}

impl Tickets {
    /// Checks the state after the next command and returns a violation, if any.
    pub(crate) fn follow(&mut self, state: &State) -> Option<String> {
        let times = |ticket: &Ticket| TicketTimes {
            deadline: ticket.deadline,
            evicted: ticket.evicted,
        };
        let open = state.open_tickets();
        self.compare(open.map(|ticket| (ticket.id, times(ticket))).collect())
    }

    fn compare(&mut self, now: BTreeMap<TicketId, TicketTimes>) -> Option<String> {
        let before = std::mem::replace(&mut self.open, now);
        let mut open = self.open.iter();
        open.find_map(|(id, now)| {
            let is_early = now.evicted.is_some_and(|at| at < now.deadline);
            let is_changed = before.get(id).is_some_and(|before| {
                before.deadline > now.deadline
                    || before.evicted.is_some() && before.delay() != now.delay()
            });
            (is_early || is_changed).then(|| {
                format!(
                    "ticket {id} made an invalid change from {:?} to {now:?}",
                    before.get(id)
                )
            })
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn detects_invalid_deadline_or_eviction() {
        let violations = |history: &[(u64, Option<u64>)]| {
            let mut tickets = Tickets::default();
            history.iter().find_map(|(deadline, evicted)| {
                let times = TicketTimes {
                    deadline: Timestamp(*deadline),
                    evicted: evicted.map(Timestamp),
                };
                tickets.compare(BTreeMap::from([(TicketId(1), times)]))
            })
        };
        assert_eq!(violations(&[(10, None), (12, None), (12, Some(12))]), None);
        assert!(violations(&[(10, None), (9, None)]).is_some());
        assert!(violations(&[(10, None), (10, Some(9))]).is_some());
        assert!(violations(&[(10, Some(10)), (10, Some(11))]).is_some());
    }
}
