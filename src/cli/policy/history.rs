//! `mete policy history`: who changed which table, and when.

use clap::Args;
use mete_cli::command::Client;
use mete_cli::error::Outcome;
use mete_cli::output::view::Time;
use mete_cli::output::{Table, display, view};
use mete_client::policy::service;
use mete_model::policy::PolicyChange;
use mete_proto::admin::v1::GetPolicyHistoryRequest;
use mete_proto::convert::policy::read_change;
use mete_proto::convert::{At, Faults};
use mete_proto::types::v1::PolicyEdit;

use super::changes::{PolicyChangeView, by_table, describe};

/// `policy history`.
#[derive(Clone, Debug, Args)]
pub struct PolicyHistory {
    /// Maximum number of revisions
    #[arg(long, value_name = "N", default_value_t = 20,
        value_parser = clap::value_parser!(u32).range(1..=1_000))]
    pub limit: u32,
}

view! {
    /// The changes to one table in one revision.
    struct PolicyEditView(edit: &PolicyEdit, changes: &[PolicyChange]) as "PolicyHistory" {
        name: String = edit.revision.to_string(),
        revision: u64,
        at: Time = Time(edit.at_ms),
        actor: Option<String>,
        table: String = changes[0].scope.to_string(),
        changes: Vec<PolicyChangeView> = changes.iter().map(PolicyChangeView::new).collect(),
    }
}

/// Shows the last changes, the newest first.
///
/// # Errors
/// A call fails or is refused.
pub(super) async fn history(client: &Client, PolicyHistory { limit }: PolicyHistory) -> Outcome {
    let request = GetPolicyHistoryRequest { limit };
    let call = |channel| async move { service(channel).get_policy_history(request).await };
    let edits = client.cluster.read(call).await?.edits;
    let (mut rows, mut warnings) = (Vec::new(), Vec::new());
    for edit in &edits {
        let read = |it| read_change(it, At::ROOT, &mut Faults::new());
        let changes: Vec<_> = edit.changes.iter().cloned().filter_map(read).collect();
        rows.extend(by_table(&changes).map(|table| (edit, table.to_vec())));
        let missing = edit.omitted as usize + edit.changes.len() - changes.len();
        if missing > 0 {
            let (revision, missing) = (edit.revision, display::count(missing, "further change"));
            warnings.push(format!("revision {revision} made {missing}, not listed"));
        }
    }
    let mut listing = Table::new("PolicyHistory", &rows, |(edit, changes)| {
        PolicyEditView::new(edit, changes)
    })
    .column("REVISION", |(edit, _)| edit.revision)
    .column("AGO", |(edit, _)| display::ago(edit.at_ms))
    .column("BY", |(edit, _)| &edit.actor)
    .column("TABLE", |(_, changes)| &changes[0].scope)
    .column("CHANGE", |(_, changes)| {
        changes.iter().map(describe).collect::<Vec<_>>().join(", ")
    })
    .finish(edits.first().map(|it| it.revision));
    listing.warnings = warnings;
    listing.print(&client.style)
}
