//! `sreport`: the masters' usage records, by account and user.

mod lines;
mod request;
mod table;

use mete_cli::command::Client;
use mete_cli::error::Outcome;
use mete_cli::globals::Globals;
use mete_cli::output::note;
use mete_proto::admin::v1::accounting_service_client::AccountingServiceClient;
use mete_proto::admin::v1::{GetUsageRequest, GetUsageResponse};

use self::lines::AccountNames;
use self::request::Request;
use super::syntax::{FEDERATION, Syntax, print};
use super::{query, usage};
use crate::getopt::{flag, value};
use crate::time::timestamp;

#[rustfmt::skip]
const SYNTAX: Syntax = Syntax {
    name: "sreport",
    operands: "REPORT [CONDITIONS]

Reports:    cluster Utilization, cluster AccountUtilizationByUser,
            cluster UserUtilizationByAccount, user TopUsage
Conditions: Start=, End=, Users=, Accounts=, Clusters=, Format=, Tree, TopCount=, Group",
    options: &[
        (value("time", 't'), "Seconds, Minutes, Hours, Percent, SecPer, MinPer or HourPer"),
        (value("tres", 'T'), "Resources: cpu, mem, billing, gres/gpu or ALL"),
        (value("sort", 's'), "List users by Time, which is the default, or by Name"),
        (flag("noheader", 'n'), "Leave out the title and the header"),
        (flag("parsable", 'p'), "End each value with |"),
        (flag("parsable2", 'P'), "Separate values by |"),
        (flag("quiet", 'Q'), "Leave out warnings"),
        (flag("all_clusters", 'a'), "All clusters, of which there is one"),
        (flag("verbose", 'v'), "No effect: there is nothing more to report"),
        FEDERATION,
    ],
    variables: &[("SREPORT_TRES", "tres")],
};

async fn fetch(client: &Client, request: &Request) -> Outcome<GetUsageResponse> {
    let request = GetUsageRequest {
        since_ms: Some(request.period.start),
        until_ms: Some(request.period.end),
        by_user: true,
        by_role: true,
        ..GetUsageRequest::default()
    };
    let call = |channel| async {
        let mut service = AccountingServiceClient::new(channel);
        service.get_usage(request.clone()).await
    };
    Box::pin(client.cluster.read(call)).await
}

/// Says where the records cover another time than the title states.
fn warn(request: &Request, records: &GetUsageResponse) {
    let period = &request.period;
    // An end in the present hour is cut short too, but by less than an hour.
    let is_rounded = period.end.saturating_sub(records.until_ms) >= request::HOUR_MS;
    if period.end <= records.kept_since_ms {
        let since = timestamp(records.kept_since_ms);
        note(&format!("sreport: warning: the records begin at {since}"));
    } else if records.since_ms != period.start || is_rounded {
        let (since, until) = (timestamp(records.since_ms), timestamp(records.until_ms));
        note(&format!(
            "sreport: warning: the figures cover {since} - {until}"
        ));
    }
    if let Some(gap) = &records.gap {
        let (since, until) = (timestamp(gap.since_ms), timestamp(gap.until_ms));
        note(&format!(
            "sreport: warning: a restore has lost usage of {since} - {until}"
        ));
    }
}

pub(super) async fn run(globals: &Globals, words: &[String]) -> Outcome<u8> {
    let Some(options) = SYNTAX.parse(globals, words).await? else {
        return Ok(0);
    };
    let request = Request::read(&options)
        .map_err(|text| usage(text).detail("`sreport --help` lists what is supported"))?;
    super::clusters::check_all(globals, &request.clusters.join(",")).await?;
    let client = Client::new(globals)?;
    let records = fetch(&client, &request).await?;
    let names = AccountNames {
        accounts: query::partitions(&client).await?.accounts,
        policy: query::policy(&client).await?,
    };
    let nodes = Box::pin(query::nodes(&client, None, false)).await?;
    let lines = lines::select(&request, &records, &names);
    let report = table::render(
        &options,
        &request,
        &lines,
        lines::capacity(&nodes, &records),
    )?;
    if !options.has("quiet") {
        warn(&request, &records);
    }
    print(&report)
}
