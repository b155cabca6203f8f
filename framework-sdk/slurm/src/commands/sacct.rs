//! `sacct`: lists jobs, including the ended ones that the queue still holds.

use jiff::ZonedDateTime;
use mete_cli::command::Client;
use mete_cli::error::Outcome;
use mete_cli::globals::Globals;
use mete_cli::output::{display, out};

use super::syntax::{Syntax, accounting_table};
use super::{query, usage};
use crate::getopt::{Parsed, flag, value};
use crate::status::format;
use crate::status::job::Row;
use crate::status::job_fields::JOB;
use crate::status::select::{joined, was_in_state};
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
        (value("starttime", 'S'), "Start of the period; default: midnight, or now with -s"),
        (value("endtime", 'E'), "End of the period; default: now, or its start with -s"),
        (flag("allocations", 'X'), "Leave out steps"),
        (flag("array", ' '), "One line per waiting array element"),
        (value("format", 'o'), "Columns, such as JobID,State%20"),
        (value("fields", 'o'), "--format"),
        (flag("brief", 'b'), "Only id, state and exit code"),
        (flag("long", 'l'), "Add resources and usage"),
        (flag("helpformat", 'e'), "List the fields"),
        (flag("noheader", 'n'), "Leave out the header"),
        (flag("parsable", 'p'), "End each value with |"),
        (flag("parsable2", 'P'), "Separate values by |"),
        (value("delimiter", ' '), "Use this instead of |"),
        (value("units", ' '), "Print sizes in K, M, G, T or P"),
        (flag("noconvert", ' '), "Print sizes in M"),
        (flag("allclusters", 'L'), "--local"),
        (flag("help", 'h'), "--help"),
    ],
    variables: &[],
};

const DEFAULT: &str = "JobID,JobName,Partition,Account,AllocCPUS,State,ExitCode";
const LONG: &str = "JobID,JobIDRaw,JobName,Partition,MaxRSS,NTasks,AllocCPUS,Elapsed,State,\
    ExitCode,ReqMem,ReqTRES,AllocTRES";

pub(super) async fn run(globals: &Globals, words: &[String]) -> Outcome<u8> {
    let Some(options) = SYNTAX.parse(words)? else {
        return Ok(0);
    };
    if options.has("helpformat") {
        return out(&format::accounting_help(JOB)).map(|()| 0);
    }
    let table = accounting_table(&options, JOB, &columns(&options));
    let table = table.map_err(|it| it.detail("--helpformat lists the supported fields"))?;
    let (unit, (from, to)) = (unit(&options)?, period(&options)?);
    let client = Client::new(globals)?;
    let mut filter = query::filter(&client, &options).await?;
    if !options.has("allusers") {
        query::default_to_own_jobs(&client, &mut filter).await?;
    }
    let states = filter.states.take();
    let mut jobs = query::jobs(&client, &filter, from).await?;
    jobs.retain(|it| was_in_state(it, states.as_deref(), from, to));
    if table.shows("r") {
        query::explain(&client, &mut jobs).await?;
    }
    if table.shows("Q") {
        query::rank(&client, &mut jobs).await?;
    }
    if options.has("array") {
        jobs = jobs.into_iter().flat_map(Row::unfold).collect();
    }
    let mut rows = Vec::new();
    for mut job in jobs {
        job.unit = unit;
        let step = (!options.has("allocations"))
            .then(|| job.batch_step())
            .flatten();
        rows.extend(
            [job]
                .into_iter()
                .chain(step)
                .filter(|it| filter.allows_step(it)),
        );
    }
    out(&table.render(&rows, !options.has("noheader"))).map(|()| 0)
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

fn unit(options: &Parsed) -> Outcome<Option<char>> {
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
