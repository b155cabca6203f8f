//! Validating conversions between protobuf messages and the model.
//!
//! The `write_…` functions cannot fail. The `read_…` functions either succeed or record **every**
//! invalid field in [`Faults`], with its path and the permitted values. Nothing is silently
//! dropped, rounded or truncated. An unknown enum value is an error if it would affect a decision,
//! and is tolerated otherwise.
//!
//! Readers have the form `read_claim(wire, at, faults) -> Option<Claim>`; [`whole`] turns that into
//! a `Result`. They check neither existence nor permissions.

#[doc(hidden)]
pub mod calendar;
pub mod claim;
mod container;
mod cost;
mod counters;
pub mod device;
mod disk_io;
mod exec;
pub mod faults;
pub mod ids;
pub mod inventory;
#[doc(hidden)]
pub mod migrate;
pub mod offer;
mod ownership;
mod pod;
#[doc(hidden)]
pub mod policy;
mod ports;
pub mod quantity;
pub mod quota;
pub mod resources;
pub mod shape;
mod sharing;
mod size;
pub mod status;
mod status_details;
mod steps;
pub mod task;
pub mod terms;
pub mod text;
pub mod topology;

pub use claim::{read_claim, read_claims, write_claim};
pub use container::{read_group, write_container, write_group};
pub use cost::{read_cost, read_suspension, write_cost, write_suspension};
pub use device::{read_device, read_share, read_want, write_device, write_share, write_want};
pub use disk_io::{read_disk_io, read_stalls, write_disk_io, write_stalls};
pub use faults::{At, Fault, Faults, MOST_FAULTS, whole};
pub use ids::{
    check_framework_name, read_agent, read_claim_id, read_framework, read_offer_id, read_role,
    read_roles, read_run, read_run_ref, write_offer_id, write_run, write_run_ref,
};
pub use inventory::{read_enforcement, read_inventory, write_enforcement, write_inventory};
pub use offer::{offer_topology, write_offer};
pub use ownership::{read_ownership, write_ownership};
pub use ports::write_ports;
pub use quantity::{read_amount, read_count, read_span};
pub use quota::{
    read_band, read_role_change, read_role_patch, read_role_quota, read_root_patch,
    read_root_quota, read_scalar_settings, write_band, write_role_change, write_role_patch,
    write_role_quota, write_root_patch, write_root_quota,
};
pub use resources::{read_resources, write_resources};
pub use shape::{read_shape, write_shape};
#[doc(hidden)]
pub use sharing::read_sharing;
pub use size::{read_group_size, read_size, write_group_size, write_size};
pub use status::{
    read_exit, read_phase, read_source, read_status, read_usage, write_exit, write_phase,
    write_status, write_usage,
};
pub use status_details::{
    read_exec_failure, read_status_details, write_exec_failure, write_status_details,
};
pub use steps::{read_step, read_steps, write_step, write_steps};
pub use task::{read_spec, read_submitted_spec, write_spec};
pub use terms::{read_terms, write_terms};
pub use text::{read_labels, read_text};
pub use topology::{read_topology, write_topology};
