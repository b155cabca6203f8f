//! The resource allocator: hierarchical quota, weighted Dominant Resource Fairness (DRF), backfill
//! and preemption, as pure functions of a cluster view.
//!
//! The caller keeps one [`View`], patches it on every change, and calls [`schedule::schedule`] for a
//! [`Round`] of placements and for the preemptions. The leader does so after each change and once a second, and `mete quota
//! plan` on a copy. [`explain()`] says why a claim waits,
//! and [`Direct`] checks direct grants. The crate has no clock and
//! knows neither offer ids nor the state machine.
//!
//! A round has three passes ([`Pass`]): guarantees, fair-share targets, and spill. Without any
//! guarantee or limit only spill runs. Spill serves the role with the smallest dominant share ÷
//! weight, within it the framework with the smallest share, and within that the most urgent claim
//! by band, [`QueueRank`], priority and age. A share includes one task of the claim that would be served.
//! Leftovers go as plain offers to frameworks that opted in. Recent [`usage`], if the caller supplies
//! it, corrects the weights and breaks ties.
//!
//! # Promises
//!
//! The integration tests refer to these by number.
//!
//! - **P1** A patched view equals one rebuilt from its contents ([`View::audit`]).
//! - **P2** A round never places more on an agent than is free there, by amount and by name. Each
//!   placement holds exactly the tasks that it states, and no claim gets more tasks than remain.
//! - **P3** Work conservation: after a full round, no examined claim waits that fits an agent open
//!   to it, unless the offer cap, a limit, a reserve, [`gpu_room`] or the claim's terms prevent it.
//! - **P4** Every claim that a full round leaves waiting has exactly one reason, which a search
//!   over all agents confirms.
//! - **P5** A framework's outstanding offers are at most a quarter of the cluster, halved as often
//!   as the view says, or one task if that is more. Only a gang's bundle may exceed this.
//! - **P6** A disconnected or suppressed framework gets nothing, and nothing is placed on an agent
//!   that is unschedulable or declined.
//! - **P7** Fairness: where roles compete and no usage is supplied,
//!   a served role's share ÷ weight is at most that of any
//!   waiting role with its next task added, plus one grid step. Fragments too small for that task
//!   do not count. On one agent with tasks larger than a step, a round matches
//!   [`reference::naive`].
//! - **P8** An incremental round places the same as a full one, provided that a full round would
//!   have placed nothing before the change and [`Dirty`] names every improvement.
//! - **P9** The same view and dirty set give the same round, whatever patches led there.
//! - **P10** A gang is placed whole: a round brings it to its minimum or leaves it unchanged, and
//!   respects its constraints. Its bundle holds all tasks that fit, within its quota and the shares
//!   of other waiting roles.
//! - **P11** Capacity with a backfill reservation ([`reservation`]) goes to no task that would
//!   delay the reserving claim, unless that task has precedence.
//! - **P12** Progress: if running tasks end, a claim that fits its limits and the agents starts,
//!   unless owners, higher tiers or higher bands keep using what it needs.
//!
//! # Cost
//!
//! The view keeps claim queues and agents sorted as it is patched. A round borrows from it and
//! copies only what it changes, so an incremental round visits each queue but not each agent.
//!
//! Shares are compared exactly. A turn lasts until the share passes the next of max(4096, 16 ×
//! waiting queues) grid steps, so small tasks do not need a turn each. It scans the agents once and
//! updates the free-resource trees at its end.

#![deny(clippy::arithmetic_side_effects, clippy::float_arithmetic)]
#![forbid(unsafe_code)]

mod allocate;
mod caps;
mod contend;
mod direct;
mod exhausted;
pub mod explain;
mod fill;
pub mod gpu_room;
mod image_locality;
mod nearest;
mod order;
mod place;
mod plain_offers;
pub mod quota;
mod reasons;
pub mod reference;
pub mod reservation;
pub mod round;
pub mod schedule;
mod scratch;
mod search;
mod share;
mod slot_map;
pub mod unavailable;
pub mod usage;
pub mod view;

pub use allocate::{allocate, allocate_under};
pub use caps::{Caps, NodeCap, Uncapped};
pub use direct::{Direct, DirectRequest, Withheld};
pub use explain::{Explanation, NodeGroup, explain};
pub use quota::{RoleTargets, Targets, targets};
pub use round::{Bound, Dirty, Limits, Pass, Placement, Round, Short, Waiting};
pub use view::{
    AgentView, Change, ClaimView, CountedView, FrameworkView, PlacementSettings, Promised,
    QueueRank, RefusalView, Reservation, ReservedSlots, RoleView, Site, Tenancy, View,
};
