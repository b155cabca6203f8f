//! `mete quota history`: who changed what, and when.

use clap::Args;
use mete_cli::client::{admin, completions};
use mete_cli::command::Client;
use mete_cli::error::Outcome;
use mete_cli::output::view::Time;
use mete_cli::output::{Table, display, view};
use mete_proto::admin::v1::{GetRoleHistoryRequest, GetRoleHistoryResponse, RoleChanged, RoleEdit};

use super::edits;
use super::views::RoleEditView;

/// `quota history`.
#[derive(Clone, Debug, Args)]
pub struct QuotaHistory {
    /// Only this role and its descendants; / is the root
    #[arg(value_name = "ROLE", add = completions::roles())]
    pub role: Option<String>,
    /// Maximum number of changes
    #[arg(long, value_name = "N", default_value_t = 100,
        value_parser = clap::value_parser!(u32).range(1..=1_000))]
    pub limit: u32,
}

view! {
    struct RoleChangedView(changed: &RoleChanged, edit: &RoleEdit) as "QuotaHistory" {
        #[serde(flatten)]
        edit: RoleEditView = RoleEditView::new(edit),
        revision: u64,
        at: Time = Time(changed.at_ms),
        actor: Option<String>,
        name: String = changed.revision.to_string(),
    }
}

/// Shows the last changes, the newest first.
///
/// # Errors
/// A call fails or is refused.
pub(super) async fn history(client: &Client, flags: QuotaHistory) -> Outcome {
    let response = fetch(client, flags.role.unwrap_or_default(), flags.limit).await?;
    let changes = response.changes.iter();
    let changes: Vec<_> = changes
        .filter_map(|it| Some((it, it.edit.as_ref()?)))
        .collect();
    let footer = response
        .more
        .then_some("older changes exist; use --limit 1000 to see them");
    Table::new("QuotaHistory", &changes, |(it, edit)| {
        RoleChangedView::new(it, edit)
    })
    .column("REVISION", |(changed, _)| changed.revision)
    .column("AGO", |(changed, _)| display::ago(changed.at_ms))
    .column("BY", |(changed, _)| &changed.actor)
    .column("ROLE", |(_, edit)| &edit.path)
    .column("CHANGE", |(_, edit)| edits::changes(edit).join(", "))
    .footer(footer.unwrap_or_default())
    .finish(response.revision)
    .print(&client.style)
}

async fn fetch(client: &Client, role: String, limit: u32) -> Outcome<GetRoleHistoryResponse> {
    let request = GetRoleHistoryRequest { role, limit };
    let call = |channel| async { admin(channel).get_role_history(request.clone()).await };
    client.cluster.read(call).await
}

/// `changed 2h ago by ops (revision 71402): limit unset -> 8 gpu`.
pub(super) async fn last_change(client: &Client, role: &str) -> Option<String> {
    // Only the leader serves the history.
    if client.globals.local {
        return None;
    }
    let changes = fetch(client, role.to_owned(), 0).await.ok()?.changes;
    changes.into_iter().find_map(|changed| {
        let edit = changed.edit.filter(|edit| edit.path == role)?;
        let summary = edits::changes(&edit).join(", ");
        let (ago, actor) = (display::ago(changed.at_ms), changed.actor);
        let revision = changed.revision;
        Some(format!(
            "changed {ago} ago by {actor} (revision {revision}): {summary}\n"
        ))
    })
}
