//! Quota: the settings of roles, what grants are charged, and the rules of preemption.

pub mod charge;
pub mod extras;
pub mod numbers;
pub mod role;
pub mod ticket;

pub use charge::{Charge, CountedName, Kind};
pub use extras::{ExtrasChange, ExtrasPatch, HUNDRED_PERCENT, Insist, Percentages, RoleExtras};
pub use role::{
    Amounts, AmountsPatch, Band, ReclaimPolicy, RolePatch, RoleQuota, RootPatch, RootQuota,
};
pub use ticket::{Cause, TicketId};
