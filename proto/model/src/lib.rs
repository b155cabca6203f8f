//! The domain model that all mete crates share: ids, resources, claims, tasks, quota and reason
//! codes.
//!
//! The crate is pure: it uses no clock, randomness, I/O or floating point. Its only algorithm is
//! [`mod@fit`], which lives here so that the allocator, the SDK and `mete why` agree on whether a
//! shape fits.

#![deny(clippy::arithmetic_side_effects, clippy::float_arithmetic)]
#![forbid(unsafe_code)]

// Shared among mete's own crates; not a stable API, because its types gain fields.
#[doc(hidden)]
pub mod calendar;
pub mod cause;
pub mod constraints;
pub mod container;
pub mod counters;
pub mod counts;
pub mod cpu_set;
pub mod demand;
pub mod device;
pub mod fit;
pub mod fraction;
pub mod ids;
mod interconnect;
pub mod offer;
pub mod partition;
// Shared among mete's own crates; not a stable API, because its enums gain variants.
#[doc(hidden)]
pub mod policy;
pub mod ports;
pub mod quantity;
pub mod quota;
pub mod reason;
pub mod resources;
mod shape;
pub mod signal;
pub mod size;
pub mod task;
pub mod terms;
pub mod text;
pub mod time;
pub mod topology;

pub use constraints::Constraints;
pub use container::{Container, ContainerGroup};
pub use counters::Counters;
pub use counts::{Amounts, Counts};
pub use cpu_set::CpuSet;
pub use demand::{Claim, Demand};
pub use device::{ClassPath, Device, DeviceId, DeviceShare};
pub use fit::{Miss, fit, fit_on};
pub use ids::{
    AgentId, ClaimId, ClusterId, FrameworkId, GrantId, NodeKey, OfferId, RolePath, RunId, TaskId,
};
pub use offer::Offer;
pub use partition::{Keep, Partition};
pub use ports::{PortSet, PortWant};
pub use quantity::{Bytes, DeviceMilli, MilliCpu};
pub use reason::Code;
pub use resources::{Enforcement, Inventory, Resources};
pub use shape::{DeviceWant, Shape};
pub use size::{ContainerSize, GroupSize, Size};
pub use task::{
    Exit, PreemptionCost, Status, StatusDetails, StatusSource, TaskPhase, TaskSpec, Usage,
};
pub use terms::{ClaimTerms, JobTerms, Sets, Switches, Terms};
pub use time::{Span, Timestamp};
pub use topology::{Align, Layout, Level, Local, NodeMemory, Pages, Topology};

/// The store key whose value, of up to 64 bytes, survives a teardown and passes to the next
/// framework of the same name. It does not for a user's own framework in a secure cluster.
pub const RETAINED_KEY: &str = "mete/retained";
