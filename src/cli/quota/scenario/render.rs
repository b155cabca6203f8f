//! Renders the steps of a simulated scenario as a table or as JSON.

use std::collections::BTreeMap;

use mete_broker::leader::numbers::Numbers;
use mete_cli::error::Outcome;
use mete_cli::output::view::{Counts, Ordered};
use mete_cli::output::{Format, Listing, Style, Table, view};
use mete_model::quota::Kind;
use mete_model::{RolePath, Span};
use mete_simulator::scenario::expectation::when;
use mete_simulator::scenario::{Earmark, Notice, Reclaimed, Refused, Step, Tasks, Waiting};
use mete_state::VictimEnd;
use serde_json::Value;

/// Prints all steps: in a table one line per role and step, otherwise one item per step.
pub(super) fn print(steps: &[Step], warnings: Vec<String>, style: &Style) -> Outcome {
    let is_table = matches!(style.format, Format::Table | Format::Wide) && style.fields.is_empty();
    if !is_table {
        let mut items = Table::new("QuotaSteps", steps, QuotaStepView::new).finish(None);
        items.warnings = warnings;
        return items.print(style);
    }
    // A step's item covers all roles, so a copy in each line would take quadratic memory. Filter
    // and sort the steps first, and give the lines no items.
    let lines: Vec<Line<'_>> = choose(steps, style)?.into_iter().flat_map(lines).collect();
    let mut table = table(&lines);
    table.warnings = warnings;
    table.print(&style.as_table())
}

/// Applies `--filter` and `--sort`.
fn choose<'a>(steps: &'a [Step], style: &Style) -> Outcome<Vec<&'a Step>> {
    if style.filter.is_empty() && style.sort.is_none() {
        return Ok(steps.iter().collect());
    }
    let steps: Vec<(usize, &Step)> = steps.iter().enumerate().collect();
    let mut items = Table::new("QuotaSteps", &steps, |(_, step)| QuotaStepView::new(step))
        .column("INDEX", |(index, _)| index)
        .finish(None);
    items.choose(style)?;
    let indexes = items
        .rows
        .iter()
        .filter_map(|row| row.cells.first()?.parse::<usize>().ok());
    Ok(indexes
        .filter_map(|index| Some(steps.get(index)?.1))
        .collect())
}

/// A line of the table: a role in a step, or a refusal.
struct Line<'a> {
    /// The time, in a step's first line only.
    at: String,
    role: &'a str,
    /// `None` for a refusal.
    kinds: Option<&'a BTreeMap<Kind, Numbers>>,
    text: String,
}

fn lines(step: &Step) -> impl Iterator<Item = Line<'_>> {
    let roles = step.roles.iter();
    let roles = roles.map(|(role, kinds)| (role.as_str(), Some(kinds), events_text(step, role)));
    let refusals = step.refused.iter();
    let refusals = refusals.map(|it| ("-", None, format!("refused: {}", it.detail)));
    let mut at = Some(when(step.at));
    roles.chain(refusals).map(move |(role, kinds, text)| Line {
        at: at.take().unwrap_or_else(|| " ".to_owned()),
        role,
        kinds,
        text,
    })
}

fn table(lines: &[Line<'_>]) -> Listing {
    // A refusal has dashes before its text and blanks after it.
    let number = |refusal: &'static str, number: fn(&Numbers) -> Option<u64>| {
        move |line: &Line<'_>| {
            line.kinds
                .map_or_else(|| refusal.to_owned(), |it| cell(it, number))
        }
    };
    Table::plain(lines)
        .column("AT", |line| &line.at)
        .column("ROLE", |line| line.role)
        .column("TARGET", number("-", |it| Some(it.target)))
        .column("USED", number("-", |it| Some(it.used)))
        .column("BORROWED", number("-", |it| Some(it.borrowed)))
        .column("LENT", number("-", |it| Some(it.lent)))
        .column("WHAT HAPPENS", |line| &line.text)
        .wide()
        .column("GUARANTEE", number(" ", |it| Some(it.guarantee)))
        .column("LIMIT", number(" ", |it| it.limit))
        .column("DEMAND", number(" ", |it| Some(it.demand)))
        .finish(None)
}

/// Formats one figure for each kind that has it: `8 cpu, 4 gpu`.
fn cell(kinds: &BTreeMap<Kind, Numbers>, number: fn(&Numbers) -> Option<u64>) -> String {
    let amounts = kinds.iter().filter_map(|(kind, numbers)| {
        let amount = number(numbers)?;
        (amount > 0 || numbers.limit == Some(amount)).then(|| kind.amount(amount))
    });
    amounts.collect::<Vec<String>>().join(", ")
}

/// A role's events: `150 of first start; 30 of back wait (ORDER)`.
fn events_text(step: &Step, role: &RolePath) -> String {
    let describe = |tasks: &Tasks, verb: &str| {
        let s = if tasks.tasks == 1 { "s" } else { "" };
        format!("{} of {} {verb}{s}", tasks.tasks, tasks.claim)
    };
    let started = step.started.iter().filter(|tasks| tasks.role == *role);
    let ended = step.ended.iter().filter(|tasks| tasks.role == *role);
    let waiting = step
        .waiting
        .iter()
        .filter(|waits| waits.tasks.role == *role);
    let waits = |waits: &Waiting| format!("{} ({})", describe(&waits.tasks, "wait"), waits.reason);
    let notices = step.notices.iter();
    let notices = notices.filter(|notice| notice.tasks.role == *role);
    let notices = notices.map(|notice| {
        let (tasks, claim) = (notice.tasks.tasks, &notice.tasks.claim);
        let (cause, deadline) = (notice.cause.label(), when(notice.deadline));
        format!("{tasks} of {claim} to be preempted by {deadline}: {cause}")
    });
    let all = started
        .map(|tasks| describe(tasks, "start"))
        .chain(ended.map(|tasks| describe(tasks, "end")))
        .chain(preemption_counts(step, role))
        .chain(notices)
        .chain(waiting.map(waits));
    all.collect::<Vec<String>>().join("; ")
}

/// Counts the preempted tasks by outcome: `30 evicted`.
fn preemption_counts(step: &Step, role: &RolePath) -> impl Iterator<Item = String> {
    let outcomes = [
        VictimEnd::HandedBack,
        VictimEnd::Evicted,
        VictimEnd::Suspended,
    ];
    outcomes.into_iter().filter_map(move |end| {
        let matches = |it: &&Reclaimed| it.role == *role && it.end == end;
        let count = step.reclaimed.iter().filter(matches).count();
        (count > 0).then(|| format!("{count} {}", end.word()))
    })
}

view! {
    struct QuotaStepView(step: &Step) as "QuotaSteps" {
        name: String = when(step.at),
        #[schemars(with = "f64")]
        t: Value = seconds(step.at),
        targets: Ordered<Counts> = by_role(step, |numbers| numbers.target),
        used: Ordered<Counts> = by_role(step, |numbers| numbers.used),
        borrowed: Ordered<Counts> = by_role(step, |numbers| numbers.borrowed),
        lent: Ordered<Counts> = by_role(step, |numbers| numbers.lent),
        running: Counts =
            step.running.iter().map(|(claim, n)| (claim.to_string(), u64::from(*n))).collect(),
        started: Vec<ClaimTasksView> = step.started.iter().map(ClaimTasksView::new).collect(),
        ended: Vec<ClaimTasksView> = step.ended.iter().map(ClaimTasksView::new).collect(),
        notices: Vec<NoticeView> = step.notices.iter().map(NoticeView::new).collect(),
        reclaimed: Vec<ReclaimedView> = step.reclaimed.iter().map(ReclaimedView::new).collect(),
        earmarks: Vec<EarmarkView> = step.earmarks.iter().map(EarmarkView::new).collect(),
        waiting: Vec<ClaimWaitingView> = step.waiting.iter().map(ClaimWaitingView::new).collect(),
        refused: Vec<RefusedView> = step.refused.iter().map(RefusedView::new).collect(),
    }
    struct ClaimTasksView(tasks: &Tasks) {
        claim: String = tasks.claim.as_str().to_owned(),
        role: String = tasks.role.as_str().to_owned(),
        tasks: u32,
    }
    struct NoticeView(notice: &Notice) {
        #[serde(flatten)]
        tasks: ClaimTasksView = ClaimTasksView::new(&notice.tasks),
        rule: String = notice.cause.as_str().to_owned(),
        ticket: String = notice.ticket.to_string(),
        #[schemars(with = "f64")]
        deadline_t: Value = seconds(notice.deadline),
    }
    struct ReclaimedView(reclaimed: &Reclaimed) {
        task: String = reclaimed.task.to_string(),
        claim: String = reclaimed.claim.as_str().to_owned(),
        role: String = reclaimed.role.as_str().to_owned(),
        rule: String = reclaimed.cause.as_str().to_owned(),
        ticket: String = reclaimed.ticket.to_string(),
        how: String = reclaimed.end.word().replace(' ', "_"),
    }
    struct EarmarkView(earmark: &Earmark) {
        claim: String = earmark.claim.as_str().to_owned(),
        ticket: String = earmark.ticket.to_string(),
        node: String,
        amounts: Counts = earmark.amounts.iter().map(|(kind, n)| (kind.to_string(), n)).collect(),
    }
    struct ClaimWaitingView(waiting: &Waiting) {
        #[serde(flatten)]
        tasks: ClaimTasksView = ClaimTasksView::new(&waiting.tasks),
        reason: String = waiting.reason.as_str().to_owned(),
    }
    struct RefusedView(refused: &Refused) {
        code: String = refused.code.as_str().to_owned(),
        detail: String,
    }
}

/// By role and kind, in the units of the API: thousandths of CPUs and devices, bytes.
fn by_role(step: &Step, number: fn(&Numbers) -> u64) -> Ordered<Counts> {
    let roles = step.roles.iter().map(|(role, kinds)| {
        let kinds = kinds
            .iter()
            .map(|(kind, it)| (kind.to_string(), number(it)));
        (role.to_string(), kinds.collect::<Counts>())
    });
    roles.collect()
}

/// Seconds as a JSON number, an integer where possible.
fn seconds(at: Span) -> Value {
    if at.0.is_multiple_of(1000) {
        return Value::from(at.0 / 1000);
    }
    // The longest scenario, a week, fits in 32 bits of milliseconds.
    Value::from(f64::from(u32::try_from(at.0).unwrap_or(u32::MAX)) / 1000.0)
}
