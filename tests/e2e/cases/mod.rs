//! Failures known from other cluster managers, each reproduced as a scenario with real processes.
//!
//! The number in a test's comment refers to the project's list of cases. The modules are grouped by
//! the component involved.

#![expect(
    clippy::indexing_slicing,
    reason = "a missing field must fail the story"
)]

mod accepts;
mod attack;
mod frameworks;
mod gangs;
mod hostile;
mod licences;
mod nodes;

use crate::support::Site;
use serde_json::Value;

/// The row of a job.
fn job(site: &Site, name: &str) -> Value {
    let list = site.json(&["batch", "list", "-A"]);
    list.find("job", name)
        .unwrap_or_else(|why| panic!("{why}"))
        .clone()
}
