//! Views of roles and of changes to their settings, shared by the `quota` subcommands.

use mete_cli::output::shared::ResourcesView;
use mete_cli::output::view;
use mete_cli::output::view::{Counts, Time};
use mete_proto::admin::v1::{Role, RoleEdit, RoleNumbers, RoleTicket};

use super::edits;
use super::settings::{RoleQuotaView, set_amounts};
use super::sharing::{self, SharingView};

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
        root_sharing: SharingView = SharingView::new(&sharing::read(root.sharing.as_deref())),
        owned_nodes: Vec<String>,
        missing_nodes: u32,
        name: String = role.path.clone(),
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
