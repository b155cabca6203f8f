//! `mete why`: prints the leader's explanation of an object's state, main reason first. For jobs
//! and pods it adds what only their framework knows.

mod pod;

use clap::{Args, ValueEnum};
use mete_model::Code;
use mete_proto::batch::v1::{JobRow, JobState};
use mete_proto::explain::v1::{
    Amount, ExplainRequest, ExplainResponse, Help, NodeGroup, Reason, Subject,
};

use super::batch;
use super::support::client::Client;
use crate::client::{completions, explain};
use crate::error::Outcome;
use crate::output::view::Time;
use crate::output::{View, display, view};

/// Maximum number of nodes named per group.
const MAX_NAMED_NODES: usize = 8;

/// The kind of object that `why` explains.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Kind {
    /// A batch job
    Job,
    /// A task
    Task,
    /// A Kubernetes pod, as NAMESPACE/NAME or NAME
    Pod,
    /// A framework
    Framework,
    /// A node
    Node,
    /// A role
    Role,
    /// A claim, as FRAMEWORK/CLAIM
    Claim,
}

/// `why`.
#[derive(Clone, Debug, Args)]
pub struct Why {
    /// Kind of object
    #[arg(value_name = "KIND", value_enum)]
    pub subject: Kind,
    /// Name or unique prefix
    #[arg(value_name = "NAME", add = completions::anything())]
    pub name: String,
    /// For a job, task or claim, also list the nodes, grouped by why they do not fit
    #[arg(long)]
    pub nodes: bool,
}

view! {
    struct WhyView(answer: &ExplainResponse, name: &str) as "Why" {
        name: String = name.to_owned(),
        title: String,
        state: String,
        reasons: Vec<ReasonView> = answer.reasons.iter().map(ReasonView::new).collect(),
        nodes: Vec<NodeGroupView> = answer.nodes.iter().map(NodeGroupView::new).collect(),
        nodes_total: u32,
        helps: Vec<AdviceView> = answer.helps.iter().map(AdviceView::new).collect(),
        decided_ms_ago: u64,
    }
    struct ReasonView(reason: &Reason) {
        code: String,
        layer: String,
        detail: String,
        amounts: Vec<AmountView> = reason.amounts.iter().map(AmountView::new).collect(),
        since: Time = Time(reason.since_ms),
    }
    struct AmountView(amount: &Amount) { kind: String, want: u64, have: u64, short_by: u64 }
    struct NodeGroupView(group: &NodeGroup) {
        code: String,
        detail: String,
        count: u32,
        nodes: Vec<String>,
    }
    struct AdviceView(help: &Help) { who: String, text: String, command: Option<String> }
}

/// Runs the command.
pub async fn run(client: &Client, why: Why) -> Outcome {
    let answer = answered(client, &why).await?;
    let text = text(&answer, why.nodes);
    let item = WhyView::new(&answer, &why.name);
    item.print_checked(&client.style, answer.revision, &text, &problem(&answer))
}

/// The explanation as text, for `mete top`.
pub async fn told(client: &Client, why: &Why) -> Outcome<String> {
    Ok(text(&answered(client, why).await?, why.nodes))
}

pub(crate) async fn answered(client: &Client, why: &Why) -> Outcome<ExplainResponse> {
    let subject = match why.subject {
        Kind::Pod => return pod::answered(client, &why.name, why.nodes).await,
        Kind::Job => Subject::Job,
        Kind::Task => Subject::Task,
        Kind::Framework => Subject::Framework,
        Kind::Node => Subject::Node,
        Kind::Role => Subject::Role,
        Kind::Claim => Subject::Claim,
    };
    let mut answer = asked(client, subject, why).await?;
    let first = answer.reasons.first();
    let nothing = first.is_some_and(|first| first.code == Code::NothingWaits.as_str());
    if subject == Subject::Job && nothing {
        // The master sees only claims. The batch framework knows what a job is holding back; for
        // another framework's job the lookup fails and adds nothing.
        if let Ok((row, spec, elements)) = batch::show::get(client, &why.name).await {
            if elements.iter().any(|it| it.state() == JobState::Pending) {
                answer.reasons.splice(0..0, held_back(&row));
                answer.helps.splice(0..0, unblock(&row));
            }
            explain_failure(&mut answer, &row);
            batch::unreachable::explain(&mut answer, &elements, spec.time_limit_ms);
        }
    }
    Ok(answer)
}

/// Says that a job has failed. The master knows only that it has no waiting tasks.
fn explain_failure(answer: &mut ExplainResponse, row: &JobRow) {
    let (JobState::Failed, Some(first)) = (row.state(), answer.reasons.first_mut()) else {
        return;
    };
    first.detail = format!("job {} has failed", row.job);
    let steps = [
        ("see the exit codes", "batch show"),
        ("read its output", "logs"),
    ];
    let helps = steps.map(|(text, command)| Help {
        who: "change".to_owned(),
        text: text.to_owned(),
        command: format!("mete {command} {}", row.job),
    });
    answer.helps = helps.into();
}

/// A reason without amounts.
pub(super) fn reason(code: &str, layer: &str, detail: String) -> Reason {
    Reason {
        code: code.to_owned(),
        layer: layer.to_owned(),
        detail,
        ..Reason::default()
    }
}

/// Why a job has pending elements without a claim: a hold, a dependency, a begin time or its
/// throttle.
#[must_use]
pub fn held_back(row: &JobRow) -> Option<Reason> {
    if !row.waits.is_empty() && row.pending > 0 {
        return Some(reason(&row.waits, "framework", row.waits_detail.clone()));
    }
    let (waiting, most) = (row.pending, row.throttle);
    if most == 0 || waiting == 0 || row.running < most {
        return None;
    }
    let verb = if waiting == 1 { "waits" } else { "wait" };
    let run = if most == 1 { "runs" } else { "run" };
    let detail = format!("{waiting} {verb}: at most {most} {run} at a time");
    Some(reason(Code::Throttled.as_str(), "framework", detail))
}

/// The command that lifts the setting which holds the job back.
fn unblock(row: &JobRow) -> Option<Help> {
    let (job, code) = (&row.job, held_back(row)?.code.parse::<Code>().ok()?);
    let (text, change) = if code == Code::Held {
        ("release it", "release")
    } else if code == Code::BeginTime {
        ("let it begin now", "set --begin now")
    } else if code == Code::Throttled {
        ("remove its throttle", "set --throttle 0")
    } else {
        ("drop its dependency", "set --dependency ''")
    };
    Some(Help {
        who: "change".to_owned(),
        text: text.to_owned(),
        command: format!("mete batch {change} {job}"),
    })
}

/// The job that owns the claim: the session for a session's job, otherwise the job itself.
#[must_use]
pub fn claimant(row: &JobRow) -> &str {
    if row.in_session.is_empty() {
        &row.job
    } else {
        &row.in_session
    }
}

async fn asked(client: &Client, subject: Subject, why: &Why) -> Outcome<ExplainResponse> {
    match ask(client, subject, &why.name, why.nodes).await {
        // The master knows whole names only; the batch framework knows what a prefix means.
        Err(error) if subject == Subject::Job && error.is(Code::NotFound) => {
            let (row, _, _) = batch::show::get(client, &why.name).await?;
            // A job that is held back entirely has no claim at the master.
            if let Some(held) = held_back(&row) {
                return Ok(ExplainResponse {
                    helps: unblock(&row).into_iter().collect(),
                    title: row.job,
                    state: "waiting".to_owned(),
                    reasons: vec![held],
                    ..ExplainResponse::default()
                });
            }
            ask(client, subject, claimant(&row), why.nodes)
                .await
                .map_err(|_| error)
        }
        answer => answer,
    }
}

/// States that fail `--check`.
const PROBLEM_STATES: [&str; 10] = [
    "waiting",
    "unhealthy",
    "no_offers",
    "unreachable",
    "recovering",
    "deactivated",
    "disconnected",
    "gone",
    "failed",
    "lost",
];

fn problem(answer: &ExplainResponse) -> String {
    let first = answer.reasons.first();
    let said = first.map_or_else(String::new, |first| {
        format!(": {} {}", first.code, first.detail)
    });
    let is_unknown = first.is_some_and(|first| first.code == Code::NodeUnreachable.as_str());
    if PROBLEM_STATES.contains(&answer.state.as_str()) || is_unknown {
        format!("is {}{said}", answer.state.replace('_', " "))
    } else {
        String::new()
    }
}

/// Asks the leader.
pub async fn ask(
    client: &Client,
    subject: Subject,
    name: &str,
    nodes: bool,
) -> Outcome<ExplainResponse> {
    let request = ExplainRequest {
        subject: subject.into(),
        name: name.to_owned(),
        nodes,
    };
    let call = |channel| async { explain(channel).explain(request.clone()).await };
    client.cluster.read(call).await
}

fn text(answer: &ExplainResponse, nodes: bool) -> String {
    let mut text = answer.title.clone();
    if answer.decided_ms_ago > 0 {
        text += &format!("   decided {} ago", display::span(answer.decided_ms_ago));
    }
    text += "\n";
    if let Some(first) = answer.reasons.first() {
        text += &format!("\n{}  {}\n", first.code, first.detail);
    }
    text += &reasons(answer);
    // Only explanations of claims include nodes.
    if nodes && answer.nodes_total > 0 {
        text += &funnel(answer);
    }
    if !answer.helps.is_empty() {
        text += "\nhelps\n";
        text += &helps_text(&answer.helps);
    }
    text
}

/// The width of a column with these cells.
fn widest<'a>(cells: impl Iterator<Item = &'a String>) -> usize {
    cells.map(|cell| cell.chars().count()).max().unwrap_or(0)
}

fn reasons(answer: &ExplainResponse) -> String {
    if answer.reasons.is_empty() {
        return String::new();
    }
    let width = widest(answer.reasons.iter().map(|it| &it.code)).max("REASON".len());
    let mut text = format!("\n{:<10} {:<width$}  DETAIL\n", "LAYER", "REASON");
    for reason in &answer.reasons {
        let amounts: Vec<String> = reason.amounts.iter().map(amount_text).collect();
        let since = match reason.since_ms {
            0 => String::new(),
            since => format!("   since {}", display::ago(since)),
        };
        let detail = if amounts.is_empty() {
            reason.detail.clone()
        } else {
            amounts.join("; ")
        };
        text += &format!(
            "{:<10} {:<width$}  {detail}{since}\n",
            reason.layer, reason.code
        );
    }
    text
}

/// `cpu want 8, have 2, short by 6`.
pub(crate) fn amount_text(amount: &Amount) -> String {
    let kind = &amount.kind;
    let (want, have) = (shown(kind, amount.want), shown(kind, amount.have));
    let text = format!("{kind} want {want}, have {have}");
    match amount.short_by {
        0 => text,
        short_by => format!("{text}, short by {}", shown(kind, short_by)),
    }
}

/// An amount in the unit that its kind implies: thousandths of a core, bytes, or a number.
fn shown(kind: &str, amount: u64) -> String {
    match kind {
        "cpu" => mete_model::MilliCpu(amount).to_string(),
        "mem" | "disk" => mete_model::Bytes(amount).to_string(),
        _ => amount.to_string(),
    }
}

fn funnel(answer: &ExplainResponse) -> String {
    let mut text = format!("\n{} nodes\n", answer.nodes_total);
    let width = widest(answer.nodes.iter().map(|it| &it.code));
    for group in &answer.nodes {
        let names = name_nodes(group.nodes.iter().cloned(), " ", group.count);
        let (count, code, detail) = (group.count, &group.code, &group.detail);
        text += &format!("{count:>5}  {code:<width$}  {detail}   {names}\n");
    }
    text
}

/// Names the first of `total` nodes and counts the rest: `n1 n2 and 4 more`.
pub(super) fn name_nodes(
    nodes: impl Iterator<Item = String>,
    separator: &str,
    total: u32,
) -> String {
    let named: Vec<String> = nodes.take(MAX_NAMED_NODES).collect();
    let total = usize::try_from(total).unwrap_or(usize::MAX);
    match total.saturating_sub(named.len()) {
        0 => named.join(separator),
        more => format!("{} and {more} more", named.join(separator)),
    }
}

/// Suggestions as text, one per line.
#[must_use]
pub fn helps_text(helps: &[Help]) -> String {
    let with_command = helps.iter().filter(|help| !help.command.is_empty());
    let width = widest(with_command.map(|help| &help.text));
    let lines = helps.iter().map(|help| {
        let line = format!("  {:<7}  {:<width$}  {}", help.who, help.text, help.command);
        line.trim_end().to_owned() + "\n"
    });
    lines.collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn answer() -> ExplainResponse {
        ExplainResponse {
            title: "train-41  PENDING 14m   role ml".to_owned(),
            reasons: vec![Reason {
                code: "NO_CAPACITY".to_owned(),
                layer: "placement".to_owned(),
                detail: "wants 8 cpu, 2 are free".to_owned(),
                amounts: vec![Amount {
                    kind: "cpu".to_owned(),
                    want: 8000,
                    have: 2000,
                    short_by: 6000,
                }],
                since_ms: 0,
            }],
            nodes: vec![NodeGroup {
                code: "CPU_SHORT".to_owned(),
                detail: "too little CPU free".to_owned(),
                count: 3,
                nodes: vec!["n1".to_owned()],
            }],
            nodes_total: 3,
            helps: vec![Help {
                who: "wait".to_owned(),
                text: "until tasks end".to_owned(),
                command: "mete task list".to_owned(),
            }],
            ..ExplainResponse::default()
        }
    }

    #[test]
    fn the_dominant_reason_stands_first_with_its_arithmetic() {
        let text = text(&answer(), true);
        let at = |part: &str| {
            text.find(part)
                .unwrap_or_else(|| panic!("{part} in {text}"))
        };
        assert!(at("NO_CAPACITY  wants 8 cpu") < at("LAYER"));
        at("cpu want 8, have 2, short by 6");
        at("    3  CPU_SHORT");
        at("n1 and 2 more");
        at("mete task list");
    }

    #[test]
    fn a_long_code_widens_its_column() {
        let mut answer = answer();
        answer.reasons.push(Reason {
            code: Code::QuotaBorrowExhausted.to_string(),
            detail: "long".to_owned(),
            ..Reason::default()
        });
        let table = reasons(&answer);
        let column = |cell: &str| table.lines().find_map(|line| line.find(cell));
        assert_eq!(column("long"), column("DETAIL"), "{table}");
        assert_eq!(column("cpu want"), column("DETAIL"), "{table}");
    }

    #[test]
    fn elements_that_the_throttle_holds_back_are_told() {
        let row = |pending, running, throttle| JobRow {
            pending,
            running,
            throttle,
            ..JobRow::default()
        };
        let told = held_back(&row(8, 2, 2)).expect("a reason");
        assert_eq!(told.code, "THROTTLED");
        assert_eq!(told.detail, "8 wait: at most 2 run at a time");
        assert_eq!(held_back(&row(8, 2, 0)), None, "no throttle");
        assert_eq!(held_back(&row(0, 2, 2)), None, "it runs");
        assert_eq!(
            held_back(&row(8, 1, 2)),
            None,
            "the master is asked for one"
        );
    }

    #[test]
    fn amounts_are_shown_in_the_unit_of_their_kind() {
        let shown = ["cpu", "mem", "disk", "cores", "dev/gpu/a100"].map(|kind| shown(kind, 2048));
        assert_eq!(shown, ["2.048", "2 KiB", "2 KiB", "2048", "2048"]);
    }

    #[test]
    fn facts_carry_the_same_numbers() {
        let item = view::to_json(&WhyView::new(&answer(), "train"));
        assert_eq!(item["reasons"][0]["amounts"][0]["short_by"], 6000);
    }
}
