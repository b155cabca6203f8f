//! `sdiag`: the batch framework's counters, in the layout that monitoring tools parse.

use std::collections::BTreeMap;

use mete_cli::command::Client;
use mete_cli::error::Outcome;
use mete_cli::globals::Globals;
use mete_cli::output::display;
use mete_proto::batch::v1::{GetQueueStatusRequest, QueueActivity};

use super::query;
use super::syntax::{Syntax, print};
use crate::getopt::{flag, optional};
use crate::status::select::Filter;

#[rustfmt::skip]
const SYNTAX: Syntax = Syntax {
    name: "sdiag",
    operands: "",
    options: &[
        (flag("all", 'a'), "Print all statistics, which is the default"),
        (flag("reset", 'r'), "Refused: the counters start at 0 only with the batch framework"),
        (flag("sort-by-id", 'i'), "No effect: no calls are listed"),
        (flag("sort-by-time", 't'), "No effect: no calls are listed"),
        (flag("sort-by-time2", 'T'), "No effect: no calls are listed"),
        (flag("no-trunc", ' '), "No effect: no calls are listed"),
        (optional("json", ' '), "Refused: use the text, or mete's Prometheus metrics"),
        (optional("yaml", ' '), "Refused: use the text, or mete's Prometheus metrics"),
    ],
    variables: &[],
};

const RULE: &str = "*******************************************************";

/// What mete has no figures for. Parsers tell the two `Mean cycle` lines apart by their order, so
/// both are always there.
const UNMEASURED: &str = "
Backfilling stats
\tTotal backfilled jobs (since last slurm start): 0
\tTotal backfilled jobs (since last stats cycle start): 0
\tTotal backfilled heterogeneous job components: 0
\tTotal cycles: 0
\tLast cycle when: N/A
\tLast cycle: 0
\tMax cycle:  0
\tMean cycle: 0
\tLast depth cycle: 0
\tLast depth cycle (try sched): 0
\tDepth Mean: 0
\tDepth Mean (try depth): 0
\tLast queue length: 0
\tQueue length mean: 0
\tLast table size: 0
\tMean table size: 0

Latency for 1000 calls to gettimeofday(): 0 microseconds

Remote Procedure Call statistics by message type

Remote Procedure Call statistics by user

Pending RPC statistics
\tNo pending RPCs
";

fn moment(ms: u64) -> String {
    format!("{} ({})", query::date(ms), ms / 1_000)
}

/// The numbers of pending and of running elements.
async fn job_states(client: &Client) -> Outcome<(u64, u64)> {
    let mut jobs = BTreeMap::new();
    let request = Filter::default().request(query::ACTIVE);
    let search = query::search(client, request, |row| {
        let job = &row.job.summary;
        let running = job.running.saturating_sub(job.suspended);
        jobs.insert(row.job.number, (job.pending, running));
        None
    });
    Box::pin(search).await?;
    let pending = jobs.values().map(|it| u64::from(it.0)).sum();
    Ok((pending, jobs.values().map(|it| u64::from(it.1)).sum()))
}

fn report(activity: QueueActivity, unarchived: u64, (pending, running): (u64, u64)) -> String {
    let QueueActivity {
        since_ms,
        submitted,
        started,
        completed,
        cancelled,
        failed,
        cycles,
        last_cycle_us,
        max_cycle_us,
        total_cycle_us,
    } = activity;
    let now_ms = display::now().0;
    let (now, since) = (moment(now_ms), moment(since_ms));
    let mean_cycle_us = total_cycle_us / cycles.max(1);
    let per_minute = cycles / (now_ms.saturating_sub(since_ms) / 60_000).max(1);
    format!(
        "{RULE}
sdiag output at {now}
Data since      {since}
{RULE}
Server thread count:  0
RPC queue enabled:    0
Agent queue size:     0
Agent count:          0
Agent thread count:   0
DBD Agent queue size: {unarchived}

Jobs submitted: {submitted}
Jobs started:   {started}
Jobs completed: {completed}
Jobs canceled:  {cancelled}
Jobs failed:    {failed}

Job states ts:  {now}
Jobs pending:   {pending}
Jobs running:   {running}

Main schedule statistics (microseconds):
\tLast cycle:   {last_cycle_us}
\tMax cycle:    {max_cycle_us}
\tTotal cycles: {cycles}
\tMean cycle:   {mean_cycle_us}
\tMean depth cycle:  0
\tCycles per minute: {per_minute}
\tLast queue length: {pending}
{UNMEASURED}"
    )
}

pub(super) async fn run(globals: &Globals, words: &[String]) -> Outcome<u8> {
    if SYNTAX.parse(globals, words).await?.is_none() {
        return Ok(0);
    }
    let client = Client::new(globals)?;
    let call = client.cluster.ask_batch(|mut batch| async move {
        batch.get_queue_status(GetQueueStatusRequest {}).await
    });
    let status = Box::pin(call).await?;
    let activity = status.activity.unwrap_or_default();
    let states = job_states(&client).await?;
    print(&report(activity, status.unarchived, states))
}
