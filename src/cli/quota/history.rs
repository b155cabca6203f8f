//! `mete quota history`: who changed what, and when.

use clap::Args;
use mete_proto::admin::v1::{GetRoleHistoryRequest, RoleChanged};
use serde_json::json;

use super::edits;
use crate::cli::support::client::Client;
use crate::client::{admin, completions};
use crate::error::Outcome;
use crate::output::{Listing, Row, display};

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

/// Shows the last changes, the newest first.
///
/// # Errors
/// A call fails or is refused.
pub(super) async fn history(client: &Client, flags: QuotaHistory) -> Outcome {
    let request = GetRoleHistoryRequest {
        role: flags.role.unwrap_or_default(),
        limit: flags.limit,
    };
    let answer = client.cluster.read(|channel| {
        let request = request.clone();
        async move { admin(channel).get_role_history(request).await }
    });
    let answer = answer.await?;
    let footer = if answer.more {
        "older changes exist; use --limit 1000 to see them".to_owned()
    } else {
        String::new()
    };
    let listing = Listing {
        kind: "QuotaHistory",
        revision: Some(answer.revision),
        columns: vec!["REVISION", "AGO", "BY", "ROLE", "CHANGE"],
        narrow: 5,
        rows: answer.changes.iter().filter_map(row).collect(),
        footer,
        warnings: Vec::new(),
        fields: None,
    };
    listing.print(&client.style)
}

fn row(changed: &RoleChanged) -> Option<Row> {
    let edit = changed.edit.as_ref()?;
    let mut facts = edits::facts(edit);
    facts["revision"] = json!(changed.revision);
    facts["at"] = display::time(changed.at_ms);
    facts["actor"] = display::known(&changed.actor);
    let cells = vec![
        changed.revision.to_string(),
        display::ago(changed.at_ms),
        changed.actor.clone(),
        edit.path.clone(),
        edits::changes(edit).join(", "),
    ];
    Some(Row::new(changed.revision.to_string(), cells, facts))
}
