//! Quota: the settings of roles, what grants are charged, and the rules of preemption.

pub mod charge;
mod holdback;
pub mod numbers;
mod ownership;
pub mod role;
// Shared among mete's own crates; not a stable API, because its enums gain variants.
#[doc(hidden)]
pub mod settings;
#[doc(hidden)]
pub mod sharing;
pub mod ticket;

pub use charge::{Charge, CountedName, Kind};
#[doc(hidden)]
pub use holdback::Holdback;
pub use ownership::Ownership;
pub use role::{
    Amounts, AmountsPatch, Band, HUNDRED_PERCENT, Percentages, ReclaimPolicy, RolePatch, RoleQuota,
    RootPatch, RootQuota,
};
pub use ticket::{Cause, NO_DEADLINE, TicketId, is_deadline};
