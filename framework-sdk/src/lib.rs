//! SDK for mete frameworks: connect, declare claims, launch tasks and handle their status updates.
//!
//! A framework is a scheduler, such as a job queue, a service supervisor or a workflow engine. The
//! master allocates resources and stores the durable state; the framework declares its demand and
//! chooses what to run on each offer. It needs no disk and may crash at any time: its tasks keep
//! running, and the next process with the same name takes them over.
//!
//! # A minimal framework
//!
//! This framework runs three tasks and then tears itself down. It is `examples/hello.rs`; with
//! `mete dev` running, start it with `cargo run -p mete-sdk --example hello`.
//!
//! ```no_run
//! use mete_sdk::{
//!     Claim, Connected, Framework, Offers, Result, Runner, Session, TaskSpec, TaskUpdate,
//! };
//!
//! struct Hello;
//!
//! impl Framework for Hello {
//!     // Called on every connection. Declaring an unchanged claim again is a no-op.
//!     async fn connected(&mut self, s: &Session, _: Connected) -> Result<()> {
//!         s.want("greetings", Claim::cpus(1).memory_mib(128).count(3)).await
//!     }
//!
//!     // Resources offered for the claim. Unused offers come again a little later.
//!     async fn offers(&mut self, _: &Session, offers: &mut Offers) -> Result<()> {
//!         while let Some(slot) = offers.take("greetings") {
//!             offers.launch(slot, TaskSpec::command("hello", ["echo", "hi"]));
//!         }
//!         Ok(())
//!     }
//!
//!     // A task status update. `Ok` acknowledges it; after an error it is redelivered.
//!     async fn update(&mut self, s: &Session, u: TaskUpdate) -> Result<()> {
//!         if u.is_terminal() && s.live_tasks() == 0 && s.wanted() == 0 {
//!             s.teardown().await?;
//!         }
//!         Ok(())
//!     }
//! }
//!
//! #[tokio::main]
//! async fn main() -> Result<()> {
//!     Runner::from_env()?.name("hello").role("dev").run(Hello).await
//! }
//! ```
//!
//! The master's address comes from `METE_MASTER`, or is passed to [`Runner::new`]. The role must
//! exist: create it with `mete quota set dev`.
//!
//! # Four layers
//!
//! Use the highest layer that fits. The built-in frameworks use only these layers.
//!
//! | layer | for | begin with |
//! |---|---|---|
//! | 0 generated clients | any language | [`client`] |
//! | 1 session and events | full control | [`Session::open`] |
//! | 2 trait and runner | most frameworks | [`Framework`], [`Runner`] |
//! | 3 task pool | "keep these tasks running" | [`TaskPool`] |
//!
//! See also [`store`] (a replicated key-value store for the framework), [`node`] (task logs, read
//! from the agent) and [`free`] (for schedulers that place tasks without offers).
//!
//! # Promises
//!
//! - **Status updates** arrive at least once and in order per run, and none follows a terminal
//!   update. Acknowledgements are retried until the master has them, also across reconnections.
//! - **Calls** take effect once and in the order they were made, despite lost messages and
//!   temporary refusals. Most wait for as long as no master answers; add your own timeout or, for
//!   the store, use [`store::Store::write_within`].
//! - **Launches** are each granted, or refused with a reason. A refused launch counts against
//!   nothing, and the master makes new offers for the remaining demand.
//! - **Mistakes** are reported: an invalid task name ends the runner with the error. Other invalid
//!   launches and claims that cannot run cause warnings; see [`Framework::refused`] and
//!   [`Framework::waiting`].
//! - **Errors and panics** in a handler kill no task. Only [`Session::teardown`] does.
//! - **A newer process** with the same name takes over; the older one ends with
//!   [`Error::Superseded`].
//!
//! The framework must identify its tasks after a restart, by their labels or its records in the
//! [`store`]. It must write such a record before it acknowledges the update that caused it, and
//! never launch the same work under a second run id while the first may still be running.
//!
//! # Testing
//!
//! The `mete-testing` crate, a dev-dependency, runs the real master inside the test process on
//! virtual time. `TestBroker` runs a framework and injects faults. `conformance` runs it through
//! all fault scripts: leader crashes, lost replies, duplicate and late updates, a full disk and
//! restarts of the framework. That crate's front page has an example of both.
//!
//! # How it works
//!
//! The session manages the connection: it finds the leader, resumes the event stream, numbers calls
//! so that retries are idempotent, acknowledges handled updates and drops duplicates. It discards
//! its identity only at teardown and never kills a task on its own. It knows nothing about Raft or
//! terms and leaves allocation to the master: an offer is a hint, and a launch's verdict is final.

#![forbid(unsafe_code)]

mod accept;
mod acknowledge;
mod call_stream;
mod calls;
mod claims;
pub mod client;
mod cluster_clock;
mod config;
mod core;
mod cost;
mod demand;
mod driver;
pub mod error;
mod event;
mod event_queue;
mod event_stream;
mod framework;
pub mod free;
pub mod node;
mod offer;
mod offer_queue;
mod offers;
mod outbox;
mod resize;
mod runner;
mod session;
pub mod store;
mod task;
mod task_pool;
mod time_limit;
mod util;
mod view;
mod warnings;
mod wire;

pub use self::core::Connection;
pub use accept::{Accept, Accepting, LaunchVerdict, Mode, Place, Placed, Refuse};
pub use claims::Claim;
pub use config::SessionConfig;
pub use error::{Error, Reason, Result};
pub use event::{
    AgentChanged, Connected, Event, Reclaim, Replaceable, Rescinded, Snapshot, Waiting,
};
pub use event_stream::Events;
pub use framework::Framework;
pub use free::{FreeAgent, FreeView, Grant, Spot};
pub use mete_model::quota::{Cause, TicketId};
pub use offer::{CalendarWindow, Offer};
pub use offers::{Miss, Offers, Slot, Strategy, Submitted};
pub use runner::Runner;
pub use session::Session;
pub use task::{AgentCondition, ClaimInfo, Launch, RunInfo, TaskSpec, TaskUpdate};
pub use task_pool::{GroupStatus, PoolHandle, TaskPool, Wanted};

pub use mete_model as model;
pub use mete_model::{
    Bytes, Code, Exit, MilliCpu, PreemptionCost, Resources, RunId, Shape, TaskId, TaskPhase,
};
