//! `mete policy shares`: the recent usage of roles and their users, and the use of caps.

use clap::Args;
use mete_cli::client::completions;
use mete_cli::command::Client;
use mete_cli::error::{CliError, Outcome};
use mete_cli::output::view::{Counts, non_zero};
use mete_cli::output::{Table, View, display, view};
use mete_client::policy::service;
use mete_client::security::rights::is_within;
use mete_model::policy::CapExcess;
use mete_model::{Code, MilliCpu};
use mete_proto::admin::v1::{GetSharesRequest, Share};
use mete_proto::convert::policy::read_cap_usage;

use super::Users;

/// `policy shares` and `policy budgets`.
#[derive(Clone, Debug, Args)]
pub struct PolicyShares {
    /// The users to show.
    #[command(flatten)]
    pub users: Users,
    /// Only this role and its descendants
    #[arg(long, value_name = "ROLE", add = completions::roles())]
    pub role: Option<String>,
}

view! {
    struct PolicySharesView as "PolicyShares" {
        name: String,
        half_life_ms: Option<u64>,
        shares: Vec<FairShareView>,
        caps: Vec<CapUseView>,
    }
    struct FairShareView(share: &Share) {
        role: String,
        user: Option<String>,
        weight_milli: u32,
        weight_fraction: f64,
        usage: f64,
        usage_fraction: f64,
        recent: Counts,
        held: Counts,
        rank: Option<u64> = non_zero(share.rank.into()),
    }
    struct CapUseView(usage: &CapExcess) {
        table: String = usage.cap.scope.to_string(),
        key: &'static str = usage.cap.key.name(),
        holder: Option<String> = view::non_empty(&usage.cap.holder),
        measure: String = usage.measure.to_string(),
        limit: u64,
        used: u64,
    }
}

/// Runs the command.
///
/// # Errors
/// `NOT_FOUND` for an unknown role; a call fails or is refused.
pub(super) async fn shares(client: &Client, args: PolicyShares) -> Outcome {
    let user = args.users.selected(client).await?;
    let request = GetSharesRequest {
        users: user.iter().cloned().collect(),
        role: args.role.clone().unwrap_or_default(),
        only_budgets: false,
    };
    let call = |channel| async { service(channel).get_shares(request.clone()).await };
    let response = client.cluster.read(call).await?;
    let mut shares = response.shares;
    let members = shares.iter().filter(|it| !it.user.is_empty());
    let used: Vec<String> = members.map(|it| it.role.clone()).collect();
    match &args.role {
        Some(role) if shares.is_empty() => {
            return Err(CliError::new(Code::NotFound, format!("no role '{role}'"))
                .next("mete quota tree", "list the roles"));
        }
        None if user.is_some() => {
            shares.retain(|it| used.iter().any(|own| is_within(own, &it.role)))
        }
        Some(_) | None => {}
    }
    let caps: Vec<CapExcess> = response
        .caps
        .into_iter()
        .filter_map(read_cap_usage)
        .collect();
    let mut parts = vec![match &user {
        Some(user) if shares.is_empty() => format!("user {user} has no recent usage\n"),
        Some(_) | None => share_table(client, &shares, response.half_life_ms)?,
    }];
    if !caps.is_empty() {
        parts.push(cap_table(client, &caps)?);
    }
    let view = PolicySharesView::new(
        user.as_deref().unwrap_or("all"),
        non_zero(response.half_life_ms),
        shares.iter().map(FairShareView::new).collect::<Vec<_>>(),
        caps.iter().map(CapUseView::new).collect::<Vec<_>>(),
    );
    view.print(&client.style, None, &parts.join("\n"))
}

fn share_table(client: &Client, shares: &[Share], half_life_ms: u64) -> Outcome<String> {
    let percent = |fraction: f64| format!("{:.1}%", fraction * 100.0);
    let footer = match half_life_ms {
        0 => "usage is not recorded; set `mete quota set / --usage-half-life 7d`".to_owned(),
        ms => format!(
            "SHARE and USAGE are parts of the parent's; usage has a half-life of {}; rank 1 starts \
             first",
            display::span(ms)
        ),
    };
    Table::plain(shares)
        .column("ROLE", |it| &it.role)
        .column("USER", |it| &it.user)
        .column("WEIGHT", |it| MilliCpu(it.weight_milli.into()))
        .column("SHARE", |it| percent(it.weight_fraction))
        .column("USAGE", |it| percent(it.usage_fraction))
        .column("RANK", |it| {
            non_zero(it.rank.into())
                .map(|it| it.to_string())
                .unwrap_or_default()
        })
        .column("RECENT-MEAN", |it| display::quota_amounts(&it.recent))
        .column("NOW", |it| display::quota_amounts(&it.held))
        .footer(footer)
        .finish(None)
        .text(&client.style.as_table())
}

fn cap_table(client: &Client, caps: &[CapExcess]) -> Outcome<String> {
    Table::plain(caps)
        .column("CAP", |it| {
            format!("{}.{}", it.cap.scope, it.cap.key.name())
        })
        .column("FOR", |it| &it.cap.holder)
        .column("USED", |it| it.measure.amount(it.used))
        .column("LIMIT", |it| it.measure.amount(it.limit))
        .finish(None)
        .text(&client.style.as_table())
}
