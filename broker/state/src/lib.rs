//! The replicated state machine of a mete cluster.
//!
//! [`State::apply`] turns a committed [`Command`] into a verdict and effects, or a rejection. Every
//! replica applies the same commands in the same order and stays identical. The crate is pure: no
//! clock, randomness, I/O, logging or floating point. It knows nothing of offers, connections or
//! storage.
//!
//! - The leader calls [`State::check`] before it logs a command.
//! - Effects may be lost. [`State::owed_to_agent`] and [`State::owed_to_framework`] recompute them.
//! - [`State::due`] returns the commands that timers require.
//! - Cloning a state is cheap (copy-on-write), so long reads use a clone.
//! - Snapshots use [`State::to_parts`] and [`State::from_parts`], and tests compare
//!   [`State::digest`].
//! - [`invariants`] lists and checks what must always hold.
//!
//! Texts in verdicts, statuses, kills and tickets are part of the replicated state, so rewording
//! one needs a new [`LEVEL`]. The text of a [`Rejection`] is not stored.

#![deny(clippy::arithmetic_side_effects, clippy::float_arithmetic)]
#![forbid(unsafe_code)]

pub mod access;
mod account;
pub mod accounting;
mod apply;
pub mod bill;
mod bookings;
#[cfg(debug_assertions)]
pub mod broken;
pub mod budgets;
mod calendar;
mod calendar_queries;
mod cap_ledger;
pub mod caps;
pub mod command;
mod counted;
mod cow_map;
pub mod deactivation;
mod digest;
pub mod drain;
pub mod due;
pub mod edits;
pub mod effect;
mod fnv;
mod history;
pub mod invariants;
mod kubelet;
mod ledger;
pub mod limits;
pub mod owed;
pub mod policy;
mod policy_history;
pub mod recent_usage;
pub mod record;
pub mod rejection;
pub mod restore;
mod shared_victims;
mod sharing_queries;
pub mod snapshot;
mod specs;
mod state;
mod suspension;
pub mod texts;
pub mod ticket;
mod ticket_queries;
mod tickets;
pub mod timeline;
mod timers;
mod user_usage;

/// The highest feature level that this release supports. Any change in behaviour is gated on a new
/// level, so that two releases never apply a command differently.
/// A role setting that declares a higher level raises it.
pub const LEVEL: u32 = mete_model::quota::settings::max_level(SILENCE_LEVEL);

/// The feature level from which a run on an unreachable node ends only with the node's return or removal.
pub const SILENCE_LEVEL: u32 = 15;

/// From this level on, a role that has not chosen `reclaim` does not preempt for its fair share, victims
/// are suspended by default, a plain `gpu` is no MIG instance, and the state has the roles' holdbacks.
pub const SAFE_SHARING_LEVEL: u32 = 15;

/// The feature level of the previous release. Masters below it would misread today's commands.
pub const PREVIOUS_LEVEL: u32 = 14;

/// The feature level of the root's setting `export_all`.
pub const EXPORT_LEVEL: u32 = mete_model::quota::settings::EXPORT.level;

/// The feature level from which a task's files may have any encoding.
pub const BYTES_LEVEL: u32 = 15;

/// The feature level of the policy key `first_job_id`.
pub const FIRST_JOB_LEVEL: u32 = 15;

/// The level from which a deadline that is given to a drain without one counts from then.
pub const OPEN_DRAIN_LEVEL: u32 = 15;

/// The level from which the policy's history tells a file from a single change.
pub const POLICY_FILE_LEVEL: u32 = 15;

/// The feature level of the ownership of runs, the tiers of the site policy, and jobs' exact waits.
pub const SCHEDULER_LEVEL: u32 = 14;

/// The feature level from which the ledger has the GPUs that a kubelet gives out by itself.
pub const KUBELET_GPUS_LEVEL: u32 = 14;

/// The feature level from which a preemption cost says when its task saves its state.
pub const CHECKPOINT_LEVEL: u32 = 14;

/// The feature level of I/O weights and limits, and of stall times.
pub const IO_LEVEL: u32 = 14;

/// The feature level from which victims can be suspended.
pub const SUSPENSION_LEVEL: u32 = 14;

/// The level from which a claim may ask for any of several node labels.
pub const ALTERNATIVES_LEVEL: u32 = 14;

/// The level of budgets, of caps on distinct nodes, and of bookings for several roles.
pub const SITE_LEVEL: u32 = 14;

/// The feature level from which a teardown kills running tasks in batches.
pub const TEARDOWN_LEVEL: u32 = 13;

/// The feature level of bookings and maintenance windows.
pub const CALENDAR_LEVEL: u32 = 12;

/// The feature level of topology settings, switch limits, idle GPUs and ranks that share a node.
pub const GPU_LEVEL: u32 = 11;

/// The feature level from which statuses keep the records of job steps.
pub const STEPS_LEVEL: u32 = 10;

/// The feature level of the higher limits on stores and claims.
pub const LARGE_QUEUE_LEVEL: u32 = 9;

/// The feature level of the site policy, the jobs of claims, and the usage of each user.
pub const POLICY_LEVEL: u32 = 8;

/// The feature level of shared victims, preemption costs, role defaults, owned nodes and usage.
pub const SHARING_LEVEL: u32 = 7;

/// The level of the rules for faulty nodes, wrong clocks, restarts and restores.
pub const RECOVERY_LEVEL: u32 = 7;

/// The feature level from which agents offer network ports and claims request them.
pub const PORTS_LEVEL: u32 = 5;

/// The level that sharing nodes with kubelets needs.
pub const KUBELET_LEVEL: u32 = 4;

/// The level from which reconnecting undoes neither an operator's suppression nor a node's removal.
pub const OPERATOR_LEVEL: u32 = 5;

/// The level that a secure cluster needs.
pub const ACCESS_LEVEL: u32 = 3;

/// The level from which usage is recorded.
pub const ACCOUNTING_LEVEL: u32 = 3;

/// Ends the stored verdict of a launch that lost its resources.
pub const AWAIT_OFFER: &str = "wait for the next offer";

pub use apply::defaults::built_in;
pub use command::{
    AgentCondition, Caller, ChangeRoles, Command, DesiredMembership, OpenTicket, PlacePlan, Stamped,
};
pub use deactivation::{Activity, Deactivation};
pub use drain::{Drain, Draining};
pub use edits::{Edited, RoleEdit};
pub use effect::{Change, Effect, ItemVerdict, LaunchVerdict, Outcome, StoreVerdict, Verdict};
pub use invariants::Violation;
pub use record::{
    Agent, ClaimRecord, EndedRun, Framework, Kill, Master, Meta, NodeOwner, Places, Replacement,
    Resizing, Restored, Role, Run, RunSuspension, StoreRecord, StoredVerdict, Tombstone,
};
pub use rejection::{FieldFault, Rejection};
pub use restore::RestoreParams;
pub use snapshot::{BadParts, Part};
pub use state::{Preview, State};
pub use texts::Texts;
pub use ticket::{
    Answer, AnswerKind, Claimant, Place, QuotaKinds, Reclaimed, Ticket, TicketPhase, Victim,
    VictimEnd,
};
