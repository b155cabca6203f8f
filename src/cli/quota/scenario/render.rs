//! Renders the steps of a simulated scenario as a table or as JSON.

use std::collections::BTreeMap;

use mete_broker::leader::numbers::Numbers;
use mete_model::quota::Kind;
use mete_model::{RolePath, Span};
use mete_simulator::scenario::expectation::when;
use mete_simulator::scenario::{Earmark, Notice, Reclaimed, Step, Tasks, Waiting};
use serde_json::{Map, Value, json};

use crate::error::Outcome;
use crate::output::{Format, Listing, Row, Style};

/// Prints all steps: in a table one line per role and step, otherwise one item per step.
pub(super) fn print(steps: &[Step], warnings: Vec<String>, style: &Style) -> Outcome {
    let is_table = matches!(style.format, Format::Table | Format::Wide) && style.fields.is_empty();
    if !is_table {
        return listing(steps.iter().map(item).collect(), warnings).print(style);
    }
    // A step's facts cover all roles, so a copy in each line would take quadratic memory. Filter
    // and sort the steps first, and give the lines no facts.
    let mut chosen: Vec<&Step> = steps.iter().collect();
    if !style.filter.is_empty() || style.sort.is_some() {
        let items = steps.iter().enumerate().map(|(index, step)| Row {
            cells: vec![index.to_string()],
            ..item(step)
        });
        let mut items = listing(items.collect(), Vec::new());
        items.choose(style)?;
        let step = |row: &Row| steps.get(row.cells.first()?.parse::<usize>().ok()?);
        chosen = items.rows.iter().filter_map(step).collect();
    }
    let rows = chosen.into_iter().flat_map(lines).collect();
    listing(rows, warnings).print(&style.as_table())
}

fn listing(rows: Vec<Row>, warnings: Vec<String>) -> Listing {
    Listing {
        kind: "QuotaSteps",
        revision: None,
        columns: vec![
            "AT",
            "ROLE",
            "TARGET",
            "USED",
            "BORROWED",
            "LENT",
            "WHAT HAPPENS",
            "GUARANTEE",
            "LIMIT",
            "DEMAND",
        ],
        narrow: 7,
        rows,
        footer: String::new(),
        warnings,
        fields: None,
    }
}

/// A line for each role, and one for each refusal.
fn lines(step: &Step) -> Vec<Row> {
    let mut rows: Vec<Row> = Vec::new();
    let mut line = |role: &str, cells: Vec<String>| {
        // Show the time only in a step's first line.
        let at = if rows.is_empty() {
            when(step.at)
        } else {
            " ".to_owned()
        };
        let cells = [at, role.to_owned()].into_iter().chain(cells).collect();
        rows.push(Row::new(when(step.at), cells, Value::Null));
    };
    for (role, kinds) in &step.roles {
        let cell = |number: fn(&Numbers) -> Option<u64>| cell(kinds, number);
        line(
            role.as_str(),
            vec![
                cell(|numbers| Some(numbers.target)),
                cell(|numbers| Some(numbers.used)),
                cell(|numbers| Some(numbers.borrowed)),
                cell(|numbers| Some(numbers.lent)),
                happens(step, role),
                cell(|numbers| Some(numbers.guarantee)),
                cell(|numbers| numbers.limit),
                cell(|numbers| Some(numbers.demand)),
            ],
        );
    }
    for refused in &step.refused {
        let said = format!("refused: {}", refused.detail);
        let blank = || String::new();
        line("-", vec![blank(), blank(), blank(), blank(), said]);
    }
    rows
}

/// One of the numbers, of each kind that has one: `8 cpu, 4 gpu`.
fn cell(kinds: &BTreeMap<Kind, Numbers>, number: fn(&Numbers) -> Option<u64>) -> String {
    let amounts = kinds.iter().filter_map(|(kind, numbers)| {
        let amount = number(numbers)?;
        (amount > 0 || numbers.limit == Some(amount)).then(|| kind.amount(amount))
    });
    amounts.collect::<Vec<String>>().join(", ")
}

/// What a role's tasks do: `150 of first start; 30 of back wait (ORDER)`.
fn happens(step: &Step, role: &RolePath) -> String {
    let of = |tasks: &Tasks, verb: &str| {
        let is_one = tasks.tasks == 1;
        let verb = if is_one {
            format!("{verb}s")
        } else {
            verb.to_owned()
        };
        format!("{} of {} {verb}", tasks.tasks, tasks.claim)
    };
    let started = step.started.iter().filter(|tasks| tasks.role == *role);
    let ended = step.ended.iter().filter(|tasks| tasks.role == *role);
    let waiting = step
        .waiting
        .iter()
        .filter(|waits| waits.tasks.role == *role);
    let waits = |waits: &Waiting| format!("{} ({})", of(&waits.tasks, "wait"), waits.reason);
    let notices = step.notices.iter();
    let notices = notices.filter(|notice| notice.tasks.role == *role);
    let notices = notices.map(|notice| {
        let (tasks, claim) = (notice.tasks.tasks, &notice.tasks.claim);
        let (cause, by) = (notice.cause.label(), when(notice.deadline));
        format!("{tasks} of {claim} to be preempted by {by}: {cause}")
    });
    let all = started
        .map(|tasks| of(tasks, "start"))
        .chain(ended.map(|tasks| of(tasks, "end")))
        .chain(taken(step, role))
        .chain(notices)
        .chain(waiting.map(waits));
    all.collect::<Vec<String>>().join("; ")
}

/// Counts the preempted tasks by outcome: `30 evicted`.
fn taken(step: &Step, role: &RolePath) -> Vec<String> {
    let count = |is_handed_back: bool| {
        let reclaimed = step.reclaimed.iter();
        let of = |it: &&Reclaimed| it.role == *role && it.is_handed_back == is_handed_back;
        reclaimed.filter(of).count()
    };
    let said = |count: usize, what: &str| (count > 0).then(|| format!("{count} {what}"));
    let all = [
        said(count(true), "handed back"),
        said(count(false), "evicted"),
    ];
    all.into_iter().flatten().collect()
}

fn item(step: &Step) -> Row {
    Row::new(when(step.at), Vec::new(), item_of(step))
}

fn item_of(step: &Step) -> Value {
    let by_role = |number: fn(&Numbers) -> u64| by_role(&step.roles, number);
    let tasks = |all: &[Tasks]| all.iter().map(tasks_of).collect::<Vec<Value>>();
    let waiting = step.waiting.iter().map(|waits| {
        let mut waiting = tasks_of(&waits.tasks);
        waiting["reason"] = json!(waits.reason.as_str());
        waiting
    });
    let refused = step.refused.iter();
    let refused =
        refused.map(|refused| json!({ "code": refused.code.as_str(), "detail": refused.detail }));
    let running = step.running.iter();
    let running: Map<String, Value> = running
        .map(|(claim, tasks)| (claim.to_string(), json!(tasks)))
        .collect();
    json!({
        "name": when(step.at),
        "t": seconds(step.at),
        "targets": by_role(|numbers| numbers.target),
        "used": by_role(|numbers| numbers.used),
        "borrowed": by_role(|numbers| numbers.borrowed),
        "lent": by_role(|numbers| numbers.lent),
        "running": running,
        "started": tasks(&step.started),
        "ended": tasks(&step.ended),
        "notices": step.notices.iter().map(notice_of).collect::<Vec<Value>>(),
        "reclaimed": step.reclaimed.iter().map(reclaimed_of).collect::<Vec<Value>>(),
        "earmarks": step.earmarks.iter().map(earmark_of).collect::<Vec<Value>>(),
        "waiting": waiting.collect::<Vec<Value>>(),
        "refused": refused.collect::<Vec<Value>>(),
    })
}

fn tasks_of(tasks: &Tasks) -> Value {
    json!({
        "claim": tasks.claim.as_str(),
        "role": tasks.role.as_str(),
        "tasks": tasks.tasks,
    })
}

fn notice_of(notice: &Notice) -> Value {
    let mut value = tasks_of(&notice.tasks);
    value["rule"] = json!(notice.cause.as_str());
    value["ticket"] = json!(notice.ticket.to_string());
    value["deadline_t"] = seconds(notice.deadline);
    value
}

fn reclaimed_of(reclaimed: &Reclaimed) -> Value {
    json!({
        "task": reclaimed.task.to_string(),
        "claim": reclaimed.claim.as_str(),
        "role": reclaimed.role.as_str(),
        "rule": reclaimed.cause.as_str(),
        "ticket": reclaimed.ticket.to_string(),
        "how": how(reclaimed.is_handed_back),
    })
}

fn how(is_handed_back: bool) -> &'static str {
    if is_handed_back {
        "handed_back"
    } else {
        "evicted"
    }
}

fn earmark_of(earmark: &Earmark) -> Value {
    let amounts = earmark.amounts.iter();
    let amounts = amounts.map(|(kind, amount)| (kind.to_string(), json!(amount)));
    json!({
        "claim": earmark.claim.as_str(),
        "ticket": earmark.ticket.to_string(),
        "node": earmark.node,
        "amounts": amounts.collect::<Map<String, Value>>(),
    })
}

/// By role and kind, in the units of the API: thousandths of CPUs and devices, bytes.
fn by_role(
    roles: &BTreeMap<RolePath, BTreeMap<Kind, Numbers>>,
    number: fn(&Numbers) -> u64,
) -> Map<String, Value> {
    let of = |kinds: &BTreeMap<Kind, Numbers>| {
        let kinds = kinds.iter();
        let kinds = kinds.map(|(kind, numbers)| (kind.to_string(), json!(number(numbers))));
        Value::Object(kinds.collect())
    };
    let roles = roles.iter();
    roles
        .map(|(role, kinds)| (role.to_string(), of(kinds)))
        .collect()
}

/// Seconds as a JSON number, an integer where possible.
fn seconds(at: Span) -> Value {
    if at.0.is_multiple_of(1000) {
        return json!(at.0 / 1000);
    }
    // A week of milliseconds, the longest scenario, is far below.
    json!(f64::from(u32::try_from(at.0).unwrap_or(u32::MAX)) / 1000.0)
}
