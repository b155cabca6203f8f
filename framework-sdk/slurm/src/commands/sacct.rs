//! `sacct`: lists jobs, from the queue and the history database.

mod bounds;

use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use jiff::ZonedDateTime;
use mete_cli::command::Client;
use mete_cli::error::{Outcome, exit};
use mete_cli::globals::Globals;
use mete_cli::jobs::missing::MissingPeriods;
use mete_cli::output::{display, note, out};
use mete_proto::batch::v1::QueryRequest;

use self::bounds::Bounds;
use super::query::Queue;
use super::syntax::{
    FEDERATION, JSON, Syntax, YAML, accounting_table, print, print_document, wants_document,
};
use super::{live_steps, query, usage};
use crate::getopt::{Parsed, flag, optional, value};
use crate::status::accounting_fields::ACCOUNTING;
use crate::status::job::{REASONS, Row};
use crate::status::json::object;
use crate::status::select::{Filter, JobId, joined, state_help, was_in_state};
use crate::status::{format, json};
use crate::time::past_moment;

#[rustfmt::skip]
const SYNTAX: Syntax = Syntax {
    name: "sacct",
    operands: "",
    options: &[
        (value("jobs", 'j'), "Only these job or step ids"),
        (value("users", 'u'), "Jobs of these users instead of yours"),
        (value("uid", 'u'), "--users"),
        (flag("allusers", 'a'), "Jobs of all users"),
        (value("names", ' '), "Only jobs with these names"),
        (value("states", 's'), "Only jobs that had one of these states in the period"),
        (value("partitions", 'r'), "Only these partitions"),
        (value("accounts", 'A'), "Only these accounts"),
        (value("qos", 'q'), "Only these QOS names"),
        (value("wckeys", 'W'), "Only these workload keys"),
        (value("nodelist", 'N'), "Only jobs on these nodes"),
        (value("gid", 'g'), "Only jobs of users with these primary groups"),
        (value("group", 'g'), "--gid"),
        (value("nnodes", 'i'), "Only jobs with this number of nodes, or MIN-MAX"),
        (value("ncpus", 'I'), "Only jobs with this number of CPUs, or MIN-MAX"),
        (value("timelimit-min", 'k'), "Only jobs with this time limit, or with -K at least this"),
        (value("timelimit-max", 'K'), "With -k, the highest time limit"),
        (value("constraints", 'C'), "Only jobs that asked for all these features"),
        (value("reason", 'R'), "Only jobs with one of these reasons"),
        (optional("whole-hetjob", ' '), "`yes`: all components of a selected job; `no`: only those named"),
        (value("starttime", 'S'), "Start of the period; default: midnight, or now with -s"),
        (value("endtime", 'E'), "End of the period; default: now, or its start with -s"),
        (flag("allocations", 'X'), "Leave out steps"),
        (flag("duplicates", 'D'), "Also list the earlier attempts of requeued jobs"),
        (flag("truncate", 'T'), "Cut start and end times to the period"),
        (flag("batch-script", 'B'), "Print the scripts of the jobs in -j"),
        (flag("env-vars", ' '), "Print the environments of the jobs in -j"),
        (flag("array", ' '), "One line per waiting array element"),
        (value("format", 'o'), "Columns, such as JobID,State%20"),
        (value("fields", 'o'), "--format"),
        (flag("brief", 'b'), "Only id, state and exit code"),
        (flag("long", 'l'), "Add resources and usage"),
        (flag("helpformat", 'e'), "List the fields"),
        (flag("helpstate", ' '), "List the states"),
        (flag("helpreason", ' '), "List the reasons, apart from the names of limits"),
        (flag("expand-patterns", ' '), "Fill in the patterns of StdOut and StdErr"),
        (flag("noheader", 'n'), "Leave out the header"),
        (flag("parsable", 'p'), "End each value with |"),
        (flag("parsable2", 'P'), "Separate values by |"),
        (value("delimiter", ' '), "Use this instead of |"),
        (value("units", ' '), "Print sizes in K, M, G, T or P"),
        (flag("noconvert", ' '), "Print sizes in M"),
        (flag("verbose", 'v'), "Report the period"),
        JSON, YAML, FEDERATION,
        (flag("completion", 'c'), "No effect: there is one history of jobs"),
        (flag("use-local-uid", ' '), "Look up ids on this host, which is the default"),
        (value("file", 'f'), "Refused: the history is in a database"),
        (value("associations", 'x'), "Refused: associations have no ids; use -A and -u"),
        (value("flags", 'F'), "Refused: jobs have no scheduling flags"),
        (flag("allclusters", 'L'), "--local"),
        (flag("help", 'h'), "--help"),
    ],
    variables: &[],
};

const DEFAULT: &str = "JobID,JobName,Partition,Account,AllocCPUS,State,ExitCode";
const LONG: &str = "JobID,JobIDRaw,JobName,Partition,MaxVMSize,MaxVMSizeNode,MaxVMSizeTask,\
    AveVMSize,MaxRSS,MaxRSSNode,MaxRSSTask,AveRSS,MaxPages,MaxPagesNode,MaxPagesTask,AvePages,\
    MinCPU,MinCPUNode,MinCPUTask,AveCPU,NTasks,AllocCPUS,Elapsed,State,ExitCode,AveCPUFreq,\
    ReqCPUFreqMin,ReqCPUFreqMax,ReqCPUFreqGov,ReqMem,ConsumedEnergy,MaxDiskRead,MaxDiskReadNode,\
    MaxDiskReadTask,AveDiskRead,MaxDiskWrite,MaxDiskWriteNode,MaxDiskWriteTask,AveDiskWrite,\
    ReqTRES,AllocTRES,TRESUsageInAve,TRESUsageInMax,TRESUsageInMaxNode,TRESUsageInMaxTask,\
    TRESUsageInMin,TRESUsageInMinNode,TRESUsageInMinTask,TRESUsageInTot,TRESUsageOutMax,\
    TRESUsageOutMaxNode,TRESUsageOutMaxTask,TRESUsageOutAve,TRESUsageOutTot";

pub(super) async fn run(globals: &Globals, words: &[String]) -> Outcome<u8> {
    let Some(options) = SYNTAX.parse(globals, words).await? else {
        return Ok(0);
    };
    if options.has("helpformat") {
        return out(&format::accounting_help(&ACCOUNTING)).map(|()| 0);
    }
    if options.has("helpstate") {
        return out(&state_help()).map(|()| 0);
    }
    if options.has("helpreason") {
        return out(&(REASONS.replace(' ', "\n") + "\n")).map(|()| 0);
    }
    let table = accounting_table(&options, &ACCOUNTING, &columns(&options));
    let table = table.map_err(|it| it.detail("--helpformat lists the supported fields"))?;
    let (unit, (from, to)) = (unit(&options)?, period(&options)?);
    let wants_texts = options.has("batch-script") || options.has("env-vars");
    if wants_texts && !options.has("jobs") {
        return Err(usage("--batch-script and --env-vars need -j"));
    }
    let client = Client::new(globals)?;
    let mut filter = query::filter(&client, &options).await?;
    if !options.has("allusers") {
        query::default_to_own_jobs(&client, &mut filter).await?;
    }
    let queue = Queue::open(&client).await?;
    let (mut jobs, missing) =
        Box::pin(select(&client, queue, &options, &mut filter, from, to)).await?;
    if options.has("verbose") {
        let date = |ms: u64| query::date(ms.min(display::now().0));
        let from = if from == 0 {
            "Epoch 0".to_owned()
        } else {
            date(from)
        };
        note(&format!(
            "sacct: Jobs Eligible in the time window from {from} to {}",
            date(to)
        ));
    }
    let is_document = wants_document(&options);
    if is_document || table.shows("r") || options.has("reason") {
        query::explain(&client, &mut jobs).await?;
        jobs.retain(|it| filter.allows_reason(it));
    }
    if is_document || table.shows("Q") {
        query::rank(&client, &mut jobs).await?;
    }
    if options.has("array") {
        jobs = jobs.into_iter().flat_map(Row::unfold).collect();
    }
    if wants_texts {
        Box::pin(print_texts(&client, &options, &jobs)).await?;
    } else {
        if !options.has("allocations") {
            live_steps::add(&mut jobs).await;
        }
        let jobs = jobs.into_iter().map(|mut job| {
            job.unit = unit;
            job.expands_patterns |= options.has("expand-patterns");
            let mut steps = steps(&options, &filter, &job);
            if options.has("truncate") {
                steps
                    .iter_mut()
                    .chain([&mut job])
                    .for_each(|it| it.truncate(from, to));
            }
            (job, steps)
        });
        if is_document {
            let jobs = Vec::from_iter(jobs.map(|(job, steps)| json::jobs::accounted(&job, &steps)));
            print_document(&options, &json::document(object! { "jobs": jobs }))?;
        } else {
            let mut report = table.render(&[], !options.has("noheader"));
            for (job, steps) in jobs {
                if filter.allows_step(&job) {
                    report += &table.render(&[job], false);
                }
                report += &table.render(&steps, false);
            }
            print(&report)?;
        }
    }
    for warning in missing.warnings() {
        note(&format!("sacct: warning: {}", format::escape(&warning)));
    }
    // A script must not take a partial answer for the whole. A lasting gap would fail it forever.
    Ok(if missing.is_temporary() {
        exit::FAILED
    } else {
        0
    })
}

/// The jobs, and with `--duplicates` the attempts, that the options select.
async fn select(
    client: &Client,
    queue: Queue,
    options: &Parsed,
    filter: &mut Filter,
    from: u64,
    to: u64,
) -> Outcome<(Vec<Row>, MissingPeriods)> {
    let (bounds, states) = (Bounds::read(options).map_err(usage)?, filter.states.take());
    let is_in_period = |row: &Row| was_in_state(row, states.as_deref(), from, to);
    let with_past = options.has("duplicates");
    let select = |row| {
        let row = filter.narrow(row).filter(|it| bounds.allow(it));
        row.filter(|it| is_in_period(it) || (with_past && it.restarts() > 0))
    };
    let search = queue.search(request(filter, from, to), select);
    let (mut jobs, missing) = Box::pin(search).await?;
    if with_past {
        let attempts = stream::iter(jobs).map(|job| Box::pin(attempts(client, job)));
        jobs = attempts
            .buffered(query::CONCURRENT_CALLS)
            .try_concat()
            .await?;
        jobs.retain(is_in_period);
    }
    match options
        .get("whole-hetjob")
        .map(str::to_lowercase)
        .as_deref()
    {
        None => {}
        Some("no" | "n") => jobs.retain(|it| filter.allows_component(it)),
        Some("" | "yes" | "y") => Box::pin(add_components(client, filter, &mut jobs)).await?,
        Some(other) => return Err(usage(format!("Invalid --whole-hetjob value: {other}"))),
    }
    Ok((jobs, missing))
}

/// A job's earlier attempts, and then the job.
async fn attempts(client: &Client, job: Row) -> Outcome<Vec<Row>> {
    let mut rows = Vec::new();
    if job.restarts() > 0 {
        let past = query::details(client, &job).await?.past;
        rows.extend(past.iter().filter_map(|it| job.past(it)));
    }
    rows.push(job);
    Ok(rows)
}

/// Completes the heterogeneous jobs, and lets the filter select their steps.
pub(super) async fn add_components(
    client: &Client,
    filter: &mut Filter,
    jobs: &mut Vec<Row>,
) -> Outcome {
    let components = jobs.iter().filter(|it| it.component().is_some());
    let ids: Vec<JobId> = components.map(|it| JobId::whole(it.job.number)).collect();
    if ids.is_empty() {
        return Ok(());
    }
    let mut others = query::recorded_jobs(client, &Filter::default().with_ids(&ids)).await?;
    others.retain(|other| jobs.iter().all(|it| it.numeric_id() != other.numeric_id()));
    jobs.extend(others);
    jobs.sort_by_key(|it| (it.job.number, it.component()));
    if filter.id_count() > 0 {
        *filter = std::mem::take(filter).with_ids(&ids);
    }
    Ok(())
}

/// The selected steps of a job.
fn steps(options: &Parsed, filter: &Filter, job: &Row) -> Vec<Row> {
    if options.has("allocations") {
        return Vec::new();
    }
    let omitted = job.steps.as_ref().map_or(0, |it| it.omitted);
    if omitted > 0 {
        let id = job.id();
        note(&format!(
            "sacct: warning: {omitted} more steps of job {id} have no record"
        ));
    }
    let steps = job.batch_step().into_iter().chain(job.numbered_steps());
    steps.filter(|it| filter.allows_step(it)).collect()
}

/// Prints each job's script or environment. The history database keeps neither.
async fn print_texts(client: &Client, options: &Parsed, jobs: &[Row]) -> Outcome {
    for job in jobs {
        let (id, spec) = (
            job.id(),
            query::details(client, job).await?.spec.unwrap_or_default(),
        );
        let (title, text) = if options.has("batch-script") {
            (
                format!("Batch Script for {id}"),
                String::from_utf8_lossy(&spec.script).into_owned(),
            )
        } else {
            let mut lines: Vec<String> = Vec::new();
            lines.extend(
                spec.environment
                    .iter()
                    .map(|(name, value)| format!("{name}={value}\n")),
            );
            lines.sort();
            (
                format!("Environment used for {id} (must be batch to display)"),
                lines.concat(),
            )
        };
        let text = if text.is_empty() { "NONE\n" } else { &text };
        out(&format!("{title}\n{}\n{text}", "-".repeat(80)))?;
    }
    Ok(())
}

/// Leaves it to the history database to select the users and the period.
fn request(filter: &Filter, from: u64, to: u64) -> QueryRequest {
    QueryRequest {
        history: from != query::ACTIVE,
        submitted_before_ms: if to == query::ACTIVE { 0 } else { to },
        ..filter.request(from)
    }
}

/// `--format`, `--brief` and `--long` add up.
fn columns(options: &Parsed) -> String {
    let sets = [("brief", "JobID,State,ExitCode"), ("long", LONG)].into_iter();
    let sets = sets
        .filter(|it| options.has(it.0))
        .map(|it| it.1.to_owned());
    let given = joined(options, "format")
        .into_iter()
        .chain(sets)
        .reduce(|all, next| all + "," + &next);
    given
        .or_else(|| std::env::var("SACCT_FORMAT").ok())
        .unwrap_or_else(|| DEFAULT.to_owned())
}

pub(super) fn unit(options: &Parsed) -> Outcome<Option<char>> {
    let Some(given) = options.get("units") else {
        return Ok(options.has("noconvert").then_some('M'));
    };
    let unit = given
        .to_uppercase()
        .chars()
        .next()
        .filter(|it| "KMGTP".contains(*it));
    unit.map(Some)
        .ok_or_else(|| usage(format!("--units={given}: expected K, M, G, T or P")))
}

/// The first and last millisecond. `now` is later than any time, because this host's clock may be
/// behind the cluster's.
fn period(options: &Parsed) -> Outcome<(u64, u64)> {
    let read = |text: &str| match text {
        "now" => Ok(query::ACTIVE),
        _ => past_moment(text, &ZonedDateTime::now())
            .ok_or_else(|| usage(format!("Invalid time specification: {text}"))),
    };
    let start = options.get("starttime");
    let from = match start {
        Some(text) => read(text)?,
        None if options.has("jobs") => 0,
        None if options.has("states") => read("now")?,
        None => read("midnight")?,
    };
    let end = options
        .get("endtime")
        .or(start.filter(|_| options.has("states")));
    let to = read(end.unwrap_or("now"))?.saturating_add(999);
    if from > to && (from != query::ACTIVE || to < display::now().0) {
        return Err(usage("the start time is after the end time"));
    }
    Ok((from, to))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn request_of(line: &str) -> QueryRequest {
        let words: Vec<String> = line.split(' ').map(str::to_owned).collect();
        let options = SYNTAX.read(&words).expect("options").expect("no help");
        let (from, to) = period(&options).expect("a period");
        request(&Filter::read(&options).expect("a filter"), from, to)
    }

    #[test]
    fn framework_applies_filters() {
        let open = request_of("-u u1 -S 2020-01-01");
        assert!(open.history && open.ended_after_ms > 0 && open.users == ["u1"]);
        assert_eq!(open.submitted_before_ms, 0);
        let day = request_of("-S 2020-01-01 -E 2020-01-02");
        assert_eq!(day.submitted_before_ms - day.ended_after_ms, 86_400_999);
        assert_eq!(request_of("-E now").submitted_before_ms, 0);
    }

    #[test]
    fn present_needs_no_history() {
        assert!(!request_of("-s running").history);
        assert!(request_of("-j 41").history);
    }
}
