//! The replicated truth of a cluster.
//!
//! A [`Command`] goes in, the [`State`] changes, effects come out. Every replica applies the same
//! commands in the same order and stays equal to the letter. There is no clock here, no randomness,
//! no I/O, no logging, no floating point; offers are not known, nor streams, nor how anything is
//! stored.
//!
//! The leader asks [`State::check`] before it logs a command, every replica calls [`State::apply`]
//! with what was committed. Effects may be lost: [`State::owed_to_agent`] and
//! [`State::owed_to_framework`] say what they were. What time alone makes necessary is in
//! [`State::due`]. A copy of the state takes a moment, and
//! stays as it is while commands go on: whoever reads much reads a copy. Snapshots go through
//! [`State::to_parts`] and [`State::from_parts`]; replicas compare [`State::digest`]. What must
//! always hold is listed and checked in [`invariants`].

#![deny(clippy::arithmetic_side_effects, clippy::float_arithmetic)]
#![forbid(unsafe_code)]

mod apply;
#[cfg(debug_assertions)]
pub mod broken;
pub mod command;
mod counted;
mod cow_map;
pub mod deactivation;
mod digest;
pub mod drain;
pub mod due;
pub mod edits;
pub mod effect;
mod history;
pub mod invariants;
mod ledger;
pub mod limits;
pub mod owed;
pub mod record;
pub mod refound;
pub mod rejection;
pub mod snapshot;
mod specs;
mod state;
pub mod texts;
pub mod ticket;
mod tickets;

/// The highest level that this release knows. A behaviour that differs from an earlier release's is
/// keyed to a level above that release's, so that two releases never apply one command differently.
pub const LEVEL: u32 = 2;

/// The level that roles need for `insist` and percentages.
pub const EXTRAS_LEVEL: u32 = 2;

pub use command::{AgentCondition, Caller, ChangeRoles, Command, OpenTicket, PlacePlan, Stamped};
pub use deactivation::{Activity, Deactivation};
pub use drain::{Drain, Draining};
pub use edits::{Edited, RoleEdit};
pub use effect::{Change, Effect, ItemVerdict, LaunchVerdict, Outcome, StoreVerdict, Verdict};
pub use invariants::Violation;
pub use record::{
    Agent, ClaimRecord, EndedRun, Framework, Kill, Master, Meta, Places, Replacement, Resizing,
    Restored, Role, Run, Seat, StoreRecord, StoredVerdict, Tombstone,
};
pub use refound::Refounding;
pub use rejection::{FieldFault, Rejection};
pub use snapshot::{BadParts, Part};
pub use state::{Preview, State};
pub use texts::Texts;
pub use ticket::{
    Answer, Claimant, Place, QuotaKinds, Reclaimed, Said, Ticket, TicketPhase, Victim, VictimEnd,
};
