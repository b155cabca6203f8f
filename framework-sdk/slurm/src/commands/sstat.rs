//! `sstat`: what the running steps of jobs have used so far.

use mete_cli::command::Client;
use mete_cli::error::Outcome;
use mete_cli::globals::Globals;
use mete_cli::output::{note, out};

use super::syntax::{Syntax, accounting_table, print};
use super::{live_steps, query, sacct, usage};
use crate::getopt::{Parsed, flag, value};
use crate::status::accounting_fields::STATISTICS;
use crate::status::format;
use crate::status::job::Row;
use crate::status::select::{Filter, JobId, joined};

#[rustfmt::skip]
const SYNTAX: Syntax = Syntax {
    name: "sstat",
    operands: "[JOB_ID[.STEP],...]",
    options: &[
        (value("jobs", 'j'), "These jobs or steps; a job stands for its first running step"),
        (flag("allsteps", 'a'), "All running steps of each job"),
        (value("format", 'o'), "Columns, such as JobID,AveCPU,MaxRSS"),
        (value("fields", 'o'), "--format"),
        (flag("pidformat", 'i'), "List the steps' nodes; process ids are not reported"),
        (flag("helpformat", 'e'), "List the fields"),
        (flag("noheader", 'n'), "Leave out the header"),
        (flag("parsable", 'p'), "End each value with |"),
        (flag("parsable2", 'P'), "Separate values by |"),
        (flag("noconvert", ' '), "Print sizes in M"),
        (flag("verbose", 'v'), "No effect: there is nothing more to report"),
        (flag("help", 'h'), "--help"),
    ],
    variables: &[],
};

const DEFAULT: &str = "JobID,AllocTRES,\
    MaxVMSize,MaxVMSizeNode,MaxVMSizeTask,AveVMSize,MaxRSS,MaxRSSNode,\
    MaxRSSTask,AveRSS,MaxPages,MaxPagesNode,MaxPagesTask,AvePages,MinCPU,MinCPUNode,MinCPUTask,\
    AveCPU,NTasks,AveCPUFreq,ReqCPUFreqMin,ReqCPUFreqMax,ReqCPUFreqGov,ConsumedEnergy,MaxDiskRead,\
    MaxDiskReadNode,MaxDiskReadTask,AveDiskRead,MaxDiskWrite,MaxDiskWriteNode,MaxDiskWriteTask,\
    AveDiskWrite,TRESUsageInAve,TRESUsageInMax,TRESUsageInMaxNode,TRESUsageInMaxTask,\
    TRESUsageInMin,TRESUsageInMinNode,TRESUsageInMinTask,TRESUsageInTot,TRESUsageOutAve,\
    TRESUsageOutMax,TRESUsageOutMaxNode,TRESUsageOutMaxTask,TRESUsageOutMin,TRESUsageOutMinNode,\
    TRESUsageOutMinTask,TRESUsageOutTot";
const PIDS: &str = "JobID,Nodelist,Pids";

pub(super) async fn run(globals: &Globals, words: &[String]) -> Outcome<u8> {
    let Some(options) = SYNTAX.parse(globals, words).await? else {
        return Ok(0);
    };
    if options.has("helpformat") {
        return out(&format::accounting_help(&STATISTICS)).map(|()| 0);
    }
    let lists = joined(&options, "jobs").into_iter();
    let lists: Vec<String> = lists.chain(options.operands.clone()).collect();
    if lists.is_empty() {
        return Err(usage("You didn't give me any jobs to stat."));
    }
    let (client, mut rows) = (Client::new(globals)?, Vec::new());
    let default = if options.has("pidformat") {
        PIDS
    } else {
        DEFAULT
    };
    let columns = joined(&options, "format").unwrap_or_else(|| default.to_owned());
    let table = accounting_table(&options, &STATISTICS, &columns)?;
    for id in JobId::list(&lists.join(",")).map_err(usage)? {
        rows.extend(Box::pin(steps(&client, &options, id)).await?);
    }
    let unit = sacct::unit(&options)?;
    rows.iter_mut().for_each(|it| it.unit = unit);
    print(&table.render(&rows, !options.has("noheader")))
}

/// As in Slurm, an id without running steps gets an error but does not fail the command.
async fn steps(client: &Client, options: &Parsed, id: JobId) -> Outcome<Vec<Row>> {
    let filter = Filter::default().with_ids(std::slice::from_ref(&id));
    let jobs = query::jobs(client, &filter, 0).await?;
    let is_visible = !jobs.is_empty() && jobs.iter().all(|it| !it.job.summary.redacted);
    let mut all = Vec::new();
    for job in jobs.into_iter().filter(|it| is_visible && it.is_running()) {
        let mut steps = live_steps::running(&filter, vec![job.clone()]).await;
        if options.has("allsteps") {
            steps.sort_by_key(|it| !it.is_batch_step());
        } else {
            steps.truncate(1);
        }
        if let Some(script) = steps.iter_mut().find(|it| it.is_batch_step()) {
            script.set_present_memory(live_steps::present_memory(&job).await.unwrap_or(0));
        }
        all.extend(steps);
    }
    let text = &id.text;
    match id.step {
        _ if !all.is_empty() => {}
        _ if !is_visible => note(&format!(
            "sstat: error: couldn't get steps for JobId={text}"
        )),
        Some(_) => note(&format!("sstat: error: StepId={text} not found running.")),
        None => note(&format!("sstat: error: No steps running for JobId={text}")),
    }
    Ok(all)
}
