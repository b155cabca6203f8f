//! `squeue`: lists waiting and running jobs, or their steps.

use std::sync::LazyLock;

use mete_cli::command::Client;
use mete_cli::error::{CliError, Outcome, exit};
use mete_cli::globals::Globals;
use mete_cli::jobs::starts::{LONG_WAIT, SHORT_WAIT};
use mete_cli::output::{display, note, out};
use mete_model::Code;
use mete_proto::batch::v1::QueryRequest;

use super::query::Queue;
use super::syntax::{
    FEDERATION, JSON, SIBLING, Syntax, YAML, print_document, print_settings, table, wants_document,
};
use super::{live_steps, query, usage};
use crate::getopt::{Parsed, flag, optional, value};
use crate::status::format::{Field, absent};
use crate::status::job::{PENDING, Row};
use crate::status::job_fields::JOB;
use crate::status::json::object;
use crate::status::select::{Filter, JobId, joined, state_help};
use crate::status::step_fields::STEP;
use crate::status::{MIN_JOB_AGE_SECONDS, format, json};

#[rustfmt::skip]
const SYNTAX: Syntax = Syntax {
    name: "squeue",
    operands: "[STEP_ID,...]",
    options: &[
        (value("jobs", 'j'), "Only these job ids"),
        (value("users", 'u'), "Only jobs of these users"),
        (flag("me", ' '), "Only your jobs"),
        (flag("notme", ' '), "Only the jobs of others"),
        (value("names", 'n'), "Only jobs with these names"),
        (value("states", 't'), "Only these states, or `all`; default: PD,R,S,CG"),
        (value("partitions", 'p'), "Only these partitions"),
        (value("accounts", 'A'), "Only these accounts"),
        (value("qos", 'q'), "Only these QOS names"),
        (value("nodelist", 'w'), "Only jobs on these nodes"),
        (value("nodes", 'w'), "--nodelist"),
        (value("licenses", 'L'), "Only jobs that ask for one of these licences"),
        (value("reservation", 'R'), "Only jobs in this reservation"),
        (value("running-over", ' '), "Only jobs that have been running for at least this time"),
        (value("running-under", ' '), "Only jobs that have been running for less"),
        (flag("only-job-state", ' '), "List ids and states; an unknown id is no error"),
        (flag("expand-patterns", ' '), "Fill in the patterns of StdOut and StdErr"),
        (optional("steps", 's'), "List running steps instead of jobs"),
        (flag("start", ' '), "List waiting jobs with their expected start times"),
        (flag("array", 'r'), "One line per array element"),
        (flag("long", 'l'), "Add time limits"),
        (value("format", 'o'), "Columns by letter, such as '%.9i %T'"),
        (value("Format", 'O'), "Columns by name, such as JobID:.9,State"),
        (flag("helpformat", ' '), "List the fields"),
        (flag("helpFormat", ' '), "--helpformat"),
        (flag("helpstate", ' '), "List the states"),
        (value("sort", 'S'), "Sort by field letters, such as u,-i"),
        (flag("noheader", 'h'), "Leave out the header"),
        (flag("noconvert", ' '), "Print sizes in MiB"),
        (value("iterate", 'i'), "Repeat at this interval in seconds"),
        (flag("verbose", 'v'), "Print the settings first"),
        JSON, YAML,
        (flag("all", 'a'), "Jobs in all partitions, which is the default"),
        (flag("hide", ' '), "--all"),
        (flag("array-unique", ' '), "No effect: the waiting elements of an array share a line"),
        (flag("priority", 'P'), "No effect: a job with several partitions has one line"),
        FEDERATION, SIBLING,
    ],
    variables: &[
        ("SQUEUE_FORMAT", "format"), ("SQUEUE_FORMAT2", "Format"), ("SQUEUE_SORT", "sort"),
        ("SQUEUE_STATES", "states"), ("SQUEUE_USERS", "users"), ("SQUEUE_NAMES", "names"),
        ("SQUEUE_PARTITION", "partitions"), ("SQUEUE_ACCOUNT", "accounts"), ("SQUEUE_QOS", "qos"),
        ("SQUEUE_ARRAY", "array"), ("SQUEUE_LICENSES", "licenses"),
    ],
};

const SETTINGS: &str = "all? array? federation? format iterate jobs licenses local? names \
    nodes:nodelist partitions priority? reservation sibling? sort states steps users";

/// The letters of the fields that a brief query has the data for.
const BRIEF: &str = "iAFKjuPaqQpTtrRMlLVDCN";

/// For jobs, `%s` has another meaning than in `--sort`. The first field with a name counts.
static WITH_SLUID: LazyLock<Vec<Field<Row>>> =
    LazyLock::new(|| [&[absent("%s", "SLUID", "", "N/A")], JOB].concat());

pub(super) async fn run(globals: &Globals, words: &[String]) -> Outcome<u8> {
    let Some(mut options) = SYNTAX.parse(globals, words).await? else {
        return Ok(0);
    };
    if options.has("helpformat") {
        return out(&format::help(if options.has("steps") { STEP } else { JOB })).map(|()| 0);
    }
    if options.has("helpstate") {
        return out(&state_help().to_lowercase()).map(|()| 0);
    }
    let mut ids = std::mem::take(&mut options.operands);
    if let Some(word) = ids.first().filter(|_| !options.has("steps")) {
        return Err(usage(format!("Unrecognized option: {word}")));
    }
    ids.extend(joined(&options, "steps").filter(|it| !it.is_empty()));
    options
        .options
        .extend(ids.into_iter().map(|it| ("jobs", it)));
    let client = Client::new(globals)?;
    let mut filter = query::filter(&client, &options).await?;
    if options.has("start") {
        filter.states.get_or_insert(vec![PENDING]);
    }
    let outcome = if wants_document(&options) {
        let document = Box::pin(document(&client, &options, &filter)).await;
        document.and_then(|it| print_document(&options, &it))
    } else {
        print_settings(&options, SETTINGS)?;
        query::print_report(&options, || report(&client, &options, &filter)).await
    };
    match outcome {
        Err(error) if error.is(Code::NotFound) => {
            note(&format!("slurm_load_jobs error: {}", error.message));
            Ok(exit::FAILED)
        }
        other => other,
    }
}

fn recently() -> u64 {
    display::now().0.saturating_sub(MIN_JOB_AGE_SECONDS * 1_000)
}

fn ended_after(filter: &Filter) -> u64 {
    match filter.states {
        None => query::ACTIVE,
        Some(_) if filter.id_count() > 0 || filter.names.is_some() => 0,
        Some(_) => recently(),
    }
}

/// A single id is an error if the job does not exist, but not if a filter hides it. Programs repeat
/// the id to avoid the error.
async fn check_id(client: &Client, options: &Parsed) -> Outcome {
    let ids = JobId::list(&joined(options, "jobs").unwrap_or_default()).unwrap_or_default();
    if ids.len() == 1
        && !options.has("steps")
        && !options.has("only-job-state")
        && query::jobs(client, &Filter::default().with_ids(&ids), 0)
            .await?
            .is_empty()
    {
        return Err(CliError::new(Code::NotFound, query::INVALID_ID));
    }
    Ok(())
}

async fn document(
    client: &Client,
    options: &Parsed,
    filter: &Filter,
) -> Outcome<serde_json::Value> {
    let queue = Queue::open(client).await?;
    let mut rows = queue.jobs(filter, ended_after(filter)).await?;
    if options.has("only-job-state") {
        let jobs = rows
            .into_iter()
            .flat_map(Row::unfold)
            .map(|it| json::jobs::only_state(&it));
        return Ok(json::document(object! { "jobs": Vec::from_iter(jobs) }));
    }
    if options.has("steps") {
        let steps = live_steps::running(filter, rows).await;
        return Ok(json::snapshot(
            "steps",
            steps.iter().map(json::jobs::running_step).collect(),
        ));
    }
    if rows.is_empty() {
        check_id(client, options).await?;
    }
    query::explain(client, &mut rows).await?;
    query::rank(client, &mut rows).await?;
    estimate(client, options, &mut rows).await;
    if options.has("array") {
        rows = rows.into_iter().flat_map(Row::unfold).collect();
    }
    Ok(json::snapshot(
        "jobs",
        rows.iter().map(json::jobs::queued).collect(),
    ))
}

async fn estimate(client: &Client, options: &Parsed, rows: &mut [Row]) {
    let wait = if options.has("start") {
        LONG_WAIT
    } else {
        SHORT_WAIT
    };
    if query::estimate(client, rows, wait).await && options.has("start") {
        note("squeue: some start times are still being computed; ask again later");
    }
}

async fn report(client: &Client, options: &Parsed, filter: &Filter) -> Outcome<String> {
    let (fields, default, order) = if options.has("steps") {
        (STEP, "%.15i %.8j %.9P %.8u %.9M %N", "P,i")
    } else if options.has("only-job-state") {
        (JOB, "%.18i %.2t", "t")
    } else if options.has("start") {
        (JOB, "%.18i %.9P %.8j %.8u %.2t %.19S %.6D %20Y %R", "S")
    } else if options.has("long") {
        (
            JOB,
            "%.18i %.9P %.8j %.8u %.8T %.10M %.9l %.6D %R",
            "P,t,-p",
        )
    } else {
        (JOB, "%.18i %.9P %.8j %.8u %.2t %.10M %.6D %R", "P,t,-p")
    };
    let shown = if options.has("steps") {
        fields
    } else {
        &WITH_SLUID
    };
    let table = table(options, shown, default)?;
    let queue = Queue::open(client).await?;
    let order = options.get("sort").unwrap_or(order);
    let key = format::sort_key(fields, order).map_err(usage)?;
    let (lists_steps, unfolds) = (options.has("steps"), options.has("array"));
    let unit = options.has("noconvert").then_some('M');
    let expands_patterns = options.has("expand-patterns");
    // All lines in the order of their arrival, and the sort key and the place of each.
    let (mut text, mut lines) = (String::new(), Vec::new());
    let mut add = |serial: usize, mut row: Row| {
        let mut add = |row: Row| {
            let start = text.len();
            table.append(&mut text, &row);
            lines.push(((key(&row), serial), start..text.len()));
        };
        row.unit = unit;
        row.expands_patterns |= expands_patterns;
        match unfolds {
            true => row.unfold().for_each(add),
            false => add(row),
        }
    };
    // A row takes many times the memory of its line, so only those that lack something are kept.
    let (mut numbers, mut serials) = (Vec::new(), Vec::new());
    let has_starts = !lists_steps && (table.shows("SYe") || order.contains(['S', 'e']));
    let select = |row| {
        let row = filter.narrow(row)?;
        numbers.push(row.job.number);
        if lists_steps || row.may_have_claim() || has_starts && row.is_pending() {
            serials.push(numbers.len());
            return Some(row);
        }
        add(numbers.len(), row);
        None
    };
    let is_brief = |letter| BRIEF.contains(letter) || !char::is_alphabetic(letter);
    let request = QueryRequest {
        brief: !lists_steps && table.shows_only(BRIEF) && order.chars().all(is_brief),
        ..filter.request(ended_after(filter))
    };
    let (mut rows, _) = Box::pin(queue.search(request, select)).await?;
    if numbers.is_empty() {
        check_id(client, options).await?;
    }
    if lists_steps {
        rows = live_steps::running(filter, rows).await;
    } else if table.shows("rR") || order.contains(['r', 'R']) {
        query::explain(client, &mut rows).await?;
    }
    if has_starts {
        estimate(client, options, &mut rows).await;
    }
    let has_several_jobs = numbers.first() != numbers.last();
    if table.shows("Q") || (has_several_jobs && order.contains(['p', 'Q'])) {
        query::rank(client, &mut rows).await?;
    }
    // A job may have several steps.
    let serials = serials.into_iter().chain(std::iter::repeat(usize::MAX));
    serials.zip(rows).for_each(|(serial, row)| add(serial, row));
    lines.sort_by(|a, b| a.0.cmp(&b.0));
    let mut report = table.render(&[], !options.has("noheader"));
    report.reserve(text.len());
    report.extend(lines.into_iter().map(|it| &text[it.1]));
    Ok(report)
}
