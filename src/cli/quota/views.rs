//! Views of roles and of changes to their settings, shared by the `quota` subcommands.

use mete_cli::output::shared::ResourcesView;
use mete_cli::output::view::{Counts, Time, non_empty, to_json};
use mete_cli::output::{display, view};
use mete_proto::admin::v1::{Role, RoleEdit, RoleNumbers, RoleTicket};
use mete_proto::types::v1::{Amount, ReclaimPolicy, RoleQuota};
use serde_json::Value;

use super::{edits, insist_of};

view! {
    struct RoleView(role: &Role) as "RoleList"
    where root = role.root.clone().unwrap_or_default();
    {
        path: String,
        weight_milli: u32,
        used: ResourcesView,
        offered: ResourcesView,
        frameworks: Vec<String>,
        waiting: u64,
        quota: RoleQuotaView = RoleQuotaView::new(&role.quota.clone().unwrap_or_default()),
        numbers: Vec<RoleNumbersView> = role.numbers.iter().map(RoleNumbersView::new).collect(),
        tickets: Vec<RoleTicketView> = role.tickets.iter().map(RoleTicketView::new).collect(),
        overcommit: Option<bool> = root.overcommit,
        counted: Counts = set_amounts(&root.counted),
        root_insist: Option<bool> = insist_of(root.insist()),
        name: String = role.path.clone(),
    }
    struct RoleQuotaView(quota: &RoleQuota) {
        guarantee: Counts = set_amounts(&quota.guarantee),
        reserve: Counts = set_amounts(&quota.reserve),
        limit: Counts = set_amounts(&quota.limit),
        weight_milli: Option<u32>,
        tier: Option<i32>,
        grace_ms: Option<u64>,
        min_runtime_ms: Option<u64>,
        reclaim: Option<&'static str> = match quota.reclaim() {
            ReclaimPolicy::Unspecified => None,
            ReclaimPolicy::Never => Some("never"),
            ReclaimPolicy::Guarantee => Some("guarantee"),
            ReclaimPolicy::Fair => Some("fair"),
        },
        max_band: Option<String> = non_empty(display::band_name(quota.max_band())),
        strict_owner: Option<bool>,
        movable: Option<bool>,
        limit_delay_ms: Option<u64>,
        starve_after_ms: Option<u64>,
        reserve_depth: Option<u32>,
        insist: Option<bool> = insist_of(quota.insist()),
        guarantee_percent_milli: Counts = set_amounts(&quota.guarantee_percent),
        reserve_percent_milli: Counts = set_amounts(&quota.reserve_percent),
        limit_percent_milli: Counts = set_amounts(&quota.limit_percent),
    }
    struct RoleNumbersView(numbers: &RoleNumbers) {
        kind: String,
        guarantee: u64,
        used: u64,
        borrowed: u64,
        lent: u64,
        limit: Option<u64>,
        target: u64,
        demand: u64,
        waiting: u64,
    }
    struct RoleTicketView(ticket: &RoleTicket) {
        id: String,
        deadline: Time = Time(ticket.deadline_ms),
        tasks: u32,
    }
    struct RoleEditView(edit: &RoleEdit) where is_role = edit.root_after.is_none(); {
        role: String = edit.path.clone(),
        made: bool = is_role && edit.before.is_none(),
        removed: bool = is_role && edit.after.is_none(),
        changes: Vec<String> = edits::changes(edit),
        before: RoleQuotaView = RoleQuotaView::new(&edit.before.clone().unwrap_or_default()),
        after: RoleQuotaView = RoleQuotaView::new(&edit.after.clone().unwrap_or_default()),
    }
}

/// The amounts by kind, without the kinds that are unset.
fn set_amounts(amounts: &[Amount]) -> Counts {
    let amounts = amounts.iter();
    amounts
        .filter_map(|it| Some((&it.kind, it.amount?)))
        .collect()
}

/// A role's settings as a JSON object, for code that treats all of them alike.
pub(super) fn settings(quota: &RoleQuota) -> Value {
    to_json(&RoleQuotaView::new(quota))
}
