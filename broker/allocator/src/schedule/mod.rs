//! The scheduler: one pure function that decides who starts and who is preempted.
//!
//! It plans from nothing on one working copy of the cluster, and returns the offers, tickets and marks
//! that should exist. The caller compares them with those that do.
//!
//! | Question | Module |
//! |---|---|
//! | Which tasks are owned? | `marks`, `headroom` |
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
mod headroom;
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
    Group, Held, Overcommit, Progress, Rights, Rule, RunKey, Running, Schedule, Source, Ticket,
    Work,
};
pub use reasons::wants_room;
pub use rules::FAIR_SHARE_LOSS;

use crate::quota::targets_for_preemption;
use crate::{Caps, Dirty, Limits, View, allocate_under};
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
    let targets = targets_for_preemption(view, !work.fair.is_empty());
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
        displaced: cluster.displaced_tickets(),
        tickets: Some(evictions.into_iter().chain(tickets).collect()),
        is_quiet: outcome.is_quiet,
    }
}
