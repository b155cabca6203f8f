//! The scheduler: one pure function that decides who starts and who is preempted.
//!
//! It plans from nothing on one working copy of the cluster, and returns the offers, tickets and marks
//! that should exist. The caller compares them with those that do.
//!
//! | Question | Module |
//! |---|---|
//! | Which tasks are owned? | `marks` |
//! | In which order are claims served? | `stages`, `claims` |
//! | Whom may a claim end? | `rules` |
//! | Which of those go? | `price`, `search`, `placement`, `take` |
//! | When do they end? | `claims::book`, `tickets` |
//!
//! A task that has not started is a victim like any other, but costs nothing: an offer is withheld,
//! or a ticket loses a slot. So nothing starts that a waiting claim would at once preempt.

mod claims;
mod cluster;
mod evictions;
mod input;
mod keep;
mod ledger;
mod load;
mod marks;
mod placement;
mod price;
mod reasons;
mod rules;
mod search;
mod spare;
mod stages;
mod take;
mod tickets;

pub use input::{
    Credit, Group, Held, Overcommit, Pace, Progress, Rights, Rule, RunKey, Running, Schedule,
    Source, Ticket, Work,
};
pub use ledger::share;
pub use reasons::wants_room;
pub use stages::MOVE_AFTER;

use crate::{Caps, Dirty, Limits, View, allocate_under, targets};
use cluster::Cluster;
use stages::Stages;

/// Decides a round's offers and, if `source` supplies the running work, the marks and tickets.
#[must_use]
pub fn schedule(
    view: &View,
    (dirty, limits): (&Dirty, Limits),
    caps: &dyn Caps,
    source: &dyn Source,
) -> Schedule {
    // Idle room goes to owners first, and the rest is lent.
    let mut round = allocate_under(view, dirty, limits, caps);
    let Some(work) = source.work(&round) else {
        return Schedule::offers_only(round);
    };
    let targets = targets(view);
    let mut cluster = Cluster::load(view, &targets, &work, caps, &round);

    cluster.mark_running();
    let (marks, covered) = (cluster.changed_marks(), cluster.ledger.covered());

    // Open tickets go before new plans, so that they keep their victims and deadlines.
    cluster.keep_tickets();
    let evictions = cluster.evict_named();

    // Offers come after tickets, or an offer that is never accepted would cost an owner its notice.
    cluster.add_offers(&round.placements);
    // Only now is it known which idle room is left to spare a ticket's victims.
    cluster.reprieve_all();
    // No task ends so that a suspended one can resume sooner.
    cluster.add_held();

    let outcome = Stages::new(&mut cluster, &round, source).run();
    cluster.spare();

    let tickets = cluster.tickets(&round);
    let withheld = cluster.withhold_displaced(&mut round);
    outcome.explain(&mut round, &cluster, &tickets);
    Schedule {
        round,
        marks,
        covered,
        withheld,
        spent: cluster.spent(),
        displaced: cluster.displaced_tickets(),
        tickets: Some(evictions.into_iter().chain(tickets).collect()),
        credit_wait: outcome.credit_wait,
        is_quiet: outcome.is_quiet,
    }
}
