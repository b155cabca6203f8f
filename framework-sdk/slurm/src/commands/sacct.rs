//! `sacct`: lists jobs, from the queue and the history database.

use jiff::ZonedDateTime;
use mete_cli::command::Client;
use mete_cli::error::{Outcome, exit};
use mete_cli::globals::Globals;
use mete_cli::output::{display, note, out};
use mete_proto::batch::v1::QueryRequest;

use super::syntax::{Syntax, accounting_table};
use super::{query, usage};
use crate::getopt::{Parsed, flag, value};
use crate::status::format;
use crate::status::job::Row;
use crate::status::job_fields::JOB;
use crate::status::select::{Filter, joined, was_in_state};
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
        (flag("duplicates", 'D'), "No effect: ids are never reused"),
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
    let select = |row| {
        let row = filter.narrow(row);
        row.filter(|it| was_in_state(it, states.as_deref(), from, to))
    };
    let search = query::search(&client, request(&filter, from, to), select);
    let (mut jobs, missing) = Box::pin(search).await?;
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
    out(&table.render(&rows, !options.has("noheader")))?;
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

#[cfg(test)]
mod tests {
    use super::*;

    fn request_of(line: &str) -> QueryRequest {
        let words: Vec<String> = line.split(' ').map(str::to_owned).collect();
        let options = SYNTAX.parse(&words).expect("options").expect("no help");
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
