//! `mete policy budgets`: what is spent and left of each budget.

use mete_cli::command::Client;
use mete_cli::error::{CliError, Outcome};
use mete_cli::output::view::Time;
use mete_cli::output::{Table, display, view};
use mete_client::policy::budgets::scope;
use mete_client::policy::service;
use mete_model::Code;
use mete_model::policy::billed_hours;
use mete_proto::admin::v1::{Budget, GetSharesRequest};

use super::shares::PolicyShares;

view! {
    struct BudgetView(budget: &Budget) as "BudgetList" {
        name: String = scope(budget).to_string(),
        limit_ms: u64,
        spent_ms: u64,
        set_aside_ms: u64,
        left_ms: u64,
        since: Time = Time(budget.since_ms()),
        renews: Time = Time(budget.renews_ms()),
        spills: bool,
    }
}

/// Runs the command.
///
/// # Errors
/// A call fails or is refused.
pub(super) async fn budgets(client: &Client, args: PolicyShares) -> Outcome {
    let request = GetSharesRequest {
        users: Vec::from_iter(args.users.selected(client).await?),
        // The shares tell whether a role exists.
        only_budgets: args.role.is_none(),
        role: args.role.unwrap_or_default(),
    };
    let call = |channel| async { service(channel).get_shares(request.clone()).await };
    let report = client.cluster.read(call).await?;
    if !request.only_budgets && report.shares.is_empty() {
        let error = CliError::new(Code::NotFound, format!("no role '{}'", request.role));
        return Err(error.next("mete quota tree", "list the roles"));
    }
    Table::new("BudgetList", &report.budgets, BudgetView::new)
        .column("TABLE", scope)
        .column("BUDGET", |it| billed_hours(it.limit_ms))
        .column("SPENT", |it| billed_hours(it.spent_ms))
        .column("SET-ASIDE", |it| billed_hours(it.set_aside_ms))
        .column("LEFT", |it| billed_hours(it.left_ms))
        .column("RENEWS", |it| {
            it.renews_ms.map_or("never".to_owned(), display::local_time)
        })
        .column("BEYOND", |it| if it.spills { "spill" } else { "wait" })
        .finish(None)
        .print(&client.style)
}
