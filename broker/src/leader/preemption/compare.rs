//! Compares the tickets that should exist with those that do, and returns the commands for the difference.

use std::collections::{BTreeMap, BTreeSet};

use mete_allocator::schedule::{self, Progress, Rule};
use mete_model::quota::{Cause, Kind, RoleQuota, TicketId};
use mete_model::{AgentId, Timestamp};
use mete_state::command::TicketRevision;
use mete_state::limits::{EVICTION_GRACE, ITEMS_OF_A_CALL};
use mete_state::{
    Claimant, Command, OpenTicket, PlacePlan, QuotaKinds, Stamped, State, Ticket, Verdict,
};

const DISPLACED: &str = "an owner or a higher band needs its room";
const OUTDATED: &str = "its claim no longer needs these victims, or may no longer take them";
const REPLACED: &str = "another ticket takes its place";

/// Commands that have been tried on a copy of the state, so that none is logged in vain.
struct Changes<'a> {
    state: &'a State,
    copy: Option<State>,
    now: Timestamp,
    commands: Vec<Command>,
}

impl Changes<'_> {
    fn state(&self) -> &State {
        self.copy.as_ref().unwrap_or(self.state)
    }

    /// Adds a command if it applies, and opens no ticket that closes at once.
    fn push(&mut self, command: Command) -> bool {
        let copy = self.copy.get_or_insert_with(|| self.state.clone());
        let stamped = Stamped {
            at: self.now,
            command,
        };
        let outcome = copy.apply(copy.revision() + 1, &stamped);
        let Ok(outcome) = outcome.inspect_err(|error| {
            tracing::debug!(%error, "the state refuses a planned change of tickets");
        }) else {
            return false;
        };
        if let Verdict::TicketOpened(id) = outcome.verdict
            && copy.ticket(id).is_some_and(|it| it.phase.is_over())
        {
            return false;
        }
        self.commands.push(stamped.command);
        true
    }

    fn open(&mut self, want: &schedule::Ticket, targets: u64) -> bool {
        let before = self.commands.len();
        for open in openings(self.state, want, targets) {
            self.push(Command::OpenTicket(open));
        }
        self.commands.len() > before
    }

    /// A ticket that keeps no slot is cancelled.
    fn shrink(&mut self, ticket: TicketId, keep: usize, reason: &str) {
        self.push(Command::CancelTicket {
            ticket,
            keep: u32::try_from(keep).unwrap_or(u32::MAX),
            reason: reason.to_owned(),
            actor: String::new(),
        });
    }
}

/// `targets` identifies the targets behind the plan.
pub(super) fn commands(
    state: &State,
    (mut wanted, displaced): (Vec<schedule::Ticket>, &[TicketId]),
    (now, targets): (Timestamp, u64),
) -> Vec<Command> {
    // At the first level, tickets free licences without recording it, and the state refuses one that does.
    if state.level() < QuotaKinds::LEVEL {
        for want in &mut wanted {
            want.frees_quota
                .retain(|it| !matches!(it, Kind::Counted(_)));
        }
    }
    let mut changes = Changes {
        state,
        copy: None,
        now,
        commands: Vec::new(),
    };
    let mut unmatched: BTreeSet<TicketId> = (state.open_tickets())
        .filter(|it| it.claimant.is_some())
        .map(|it| it.id)
        .collect();
    wanted
        .iter()
        .filter_map(|it| it.id)
        .for_each(|id| _ = unmatched.remove(&id));

    // Tickets for claims may count on the victims of those without one.
    let (wanted, evictions): (Vec<_>, Vec<_>) =
        wanted.into_iter().partition(|it| it.claim.is_some());
    evictions
        .iter()
        .for_each(|it| _ = changes.open(it, targets));

    let (mut shrunk, mut changed, mut new) = (Vec::new(), Vec::new(), Vec::new());
    for want in wanted {
        // A plan from nothing may arrive at a ticket that it could not keep as it was.
        let similar = || {
            let (framework, claim) = want.claim.as_ref()?;
            let mut of_claim = state.tickets_of_claim(*framework, claim);
            let is_similar =
                |it: &Ticket| is_compatible(it.cause, want.rule) && it.deadline <= want.deadline;
            of_claim
                .find(|it| is_similar(it) && unmatched.remove(&it.id))
                .map(|it| it.id)
        };
        match want.id.or_else(similar).and_then(|it| state.ticket(it)) {
            Some(open) if is_same(state, open, &want) => {}
            Some(open) if can_shrink(open, &want) => shrunk.push((open.id, want.slots.len())),
            Some(open) => changed.push((open, want)),
            None => new.push(want),
        }
    }
    for id in unmatched {
        changes.shrink(
            id,
            0,
            if displaced.contains(&id) {
                DISPLACED
            } else {
                OUTDATED
            },
        );
    }
    for (id, slots) in shrunk {
        changes.shrink(id, slots, OUTDATED);
    }

    // A ticket that a cancellation has touched is compared again in the next round.
    changed.retain(|(open, _)| {
        changes
            .state()
            .ticket(open.id)
            .is_some_and(|it| it.revision == open.revision)
    });
    let revisions: Vec<_> = changed
        .iter()
        .map(|(open, want)| revision(state, open, want))
        .collect();
    let mut refused: Vec<_> = changed.into_iter().zip(revisions.clone()).collect();
    if revisions.is_empty() || changes.push(Command::ReviseTickets(revisions)) {
        refused.clear();
    }
    refused.retain(|(_, it)| !changes.push(Command::ReviseTickets(vec![it.clone()])));
    // A revision may count on a victim to which a new ticket gives notice, and a new ticket on room
    // that a replaced one leaves.
    new.retain(|it| refused.is_empty() || !changes.open(it, targets));
    for ((open, want), revision) in refused {
        if !changes.push(Command::ReviseTickets(vec![revision])) {
            changes.shrink(open.id, 0, REPLACED);
            new.push(with_full_grace(state, want, now));
        }
    }
    new.iter().for_each(|it| _ = changes.open(it, targets));
    changes.commands
}

/// A ticket that replaces another keeps its deadline, unless a victim has had no notice so far.
fn with_full_grace(state: &State, mut want: schedule::Ticket, now: Timestamp) -> schedule::Ticket {
    let mut victims = want.victims.iter();
    if victims.any(|(framework, run)| state.ticket_of_run(*framework, run).is_none()) {
        let role = want.role.as_ref().and_then(|it| state.role(it));
        let grace = role.map_or_else(|| RoleQuota::default().grace, |it| it.quota.grace);
        want.deadline = want.deadline.max(now.after(grace));
    }
    want
}

fn cause(want: &schedule::Ticket) -> Cause {
    match want.rule {
        Rule::Guarantee if want.takes_partly_owned => Cause::R1L,
        Rule::Guarantee => Cause::R1,
        Rule::Band | Rule::IdleRoom => Cause::R0,
        Rule::FairShare => Cause::R2,
        Rule::IdleGpus | Rule::Limit => Cause::Limit,
    }
}

/// Whether a ticket with this cause can go on under a rule.
fn is_compatible(cause: Cause, rule: Rule) -> bool {
    match rule {
        Rule::Guarantee => matches!(cause, Cause::R1 | Cause::R1L),
        Rule::Band | Rule::IdleRoom => matches!(cause, Cause::R0 | Cause::R1 | Cause::R1L),
        Rule::FairShare => cause.is_fair(),
        Rule::IdleGpus | Rule::Limit => cause == Cause::Limit,
    }
}

fn is_same(state: &State, open: &Ticket, want: &schedule::Ticket) -> bool {
    if want.progress == Progress::Committed {
        return open.slots() == want.slots.len();
    }
    let victims: BTreeSet<_> = open.live().map(|(_, it)| (it.framework, &it.run)).collect();
    // The order of the victims decides what each leaves to other tickets.
    let is_equal = |place: &PlacePlan| {
        let open = open.places.iter().find(|it| it.agent == place.agent);
        let victims = place.victims.iter().map(|it| (it.0, &it.1));
        open.is_some_and(|open| {
            let live = open.live().map(|it| (it.framework, &it.run));
            open.slots == place.slots && (want.progress == Progress::Answered || live.eq(victims))
        })
    };
    open.slots() == want.slots.len()
        && places(state, want).iter().all(is_equal)
        && victims == want.victims.iter().map(|it| (it.0, &it.1)).collect()
        && want
            .frees_quota
            .iter()
            .all(|it| open.frees_quota.0.contains(it))
        && (want.rule != Rule::Band || open.cause == Cause::R0)
}

/// Whether a ticket that can no longer be revised only loses slots, and the state cannot drop those of
/// the wrong agent.
fn can_shrink(open: &Ticket, want: &schedule::Ticket) -> bool {
    let places = open.places.iter().filter(|it| !it.slots.is_empty());
    want.progress == Progress::Committed && places.count() == 1
}

/// A ticket's slots and victims by agent.
fn places(state: &State, want: &schedule::Ticket) -> Vec<PlacePlan> {
    let mut places = BTreeMap::new();
    let empty = |agent: &AgentId| PlacePlan {
        agent: *agent,
        slots: Vec::new(),
        victims: Vec::new(),
    };
    for run in want.victims.iter().filter_map(|it| state.run(it.0, &it.1)) {
        let place = places.entry(run.agent).or_insert_with_key(empty);
        place.victims.push((run.framework, run.id.clone()));
    }
    for (agent, slot) in &want.slots {
        places
            .entry(*agent)
            .or_insert_with_key(empty)
            .slots
            .push(slot.clone());
    }
    places.into_values().collect()
}

fn revision(state: &State, open: &Ticket, want: &schedule::Ticket) -> TicketRevision {
    TicketRevision {
        ticket: open.id,
        basis: open.revision,
        places: places(state, want),
        frees_quota: QuotaKinds(want.frees_quota.clone()),
        by_band: want.rule == Rule::Band,
    }
}

/// One ticket, or several for more victims without a claim than a command holds.
fn openings(state: &State, want: &schedule::Ticket, targets: u64) -> Vec<OpenTicket> {
    let open = |want: &schedule::Ticket| OpenTicket {
        cause: cause(want),
        claimant: want
            .claim
            .clone()
            .map(|(framework, claim)| Claimant { framework, claim }),
        role: want.role.clone(),
        places: places(state, want),
        frees_quota: QuotaKinds(want.frees_quota.clone()),
        deadline: want.deadline,
        kill_grace: EVICTION_GRACE,
        targets,
    };
    if want.claim.is_some() {
        return vec![open(want)];
    }
    let parts = want.victims.chunks(ITEMS_OF_A_CALL).map(|victims| {
        let victims = victims.to_vec();
        open(&schedule::Ticket {
            victims,
            ..want.clone()
        })
    });
    parts.collect()
}
