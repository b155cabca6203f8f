//! `mete why`: prints the leader's explanation of an object's state, main reason first. For jobs
//! and pods it adds what only their framework knows.

#[cfg(feature = "full")]
pub(super) mod pod;
#[cfg(not(feature = "full"))]
pub(super) mod pod {
    use futures_util::future::BoxFuture;

    use super::{Client, ExplainResponse, Outcome};

    pub(crate) fn explain<'a>(
        _client: &'a Client,
        _pod: &'a str,
        _nodes: bool,
    ) -> BoxFuture<'a, Outcome<ExplainResponse>> {
        Box::pin(async { Err(crate::demo_build::lacks("Kubernetes")) })
    }
}

use clap::{Args, ValueEnum as _};
use mete_cli::client::completions;
use mete_cli::command::Client;
use mete_cli::error::{CliError, Outcome};
use mete_cli::explain::{Kind, amount_text, answered};
use mete_cli::globals::Globals;
use mete_cli::jobs::starts;
use mete_cli::output::view::Time;
use mete_cli::output::{View, display, view};
use mete_common::suggest::did_you_mean;
use mete_model::Code;
use mete_proto::explain::v1::{Amount, ExplainResponse, Help, NodeGroup, Reason};

/// Maximum number of nodes named per group.
const MAX_NAMED_NODES: usize = 8;

/// `why`.
#[derive(Clone, Debug, Args)]
pub struct Why {
    /// A job; or one of job, task, pod, framework, node, role and claim
    #[arg(value_name = "JOB|KIND", add = completions::jobs())]
    first: String,
    /// After a kind: the name, or a unique prefix
    #[arg(value_name = "NAME", add = completions::anything())]
    name: Option<String>,
    /// For a job, task or claim, also list the nodes, grouped by why they do not fit
    #[arg(long)]
    pub nodes: bool,
}

impl Why {
    /// A single operand names a job.
    fn subject(&self) -> Outcome<(Kind, &str)> {
        let first = &self.first;
        let message = match (Kind::from_str(first, false), &self.name) {
            (Ok(kind), Some(name)) => return Ok((kind, name)),
            (Err(_), None) => return Ok((Kind::Job, first)),
            (Ok(_), None) => format!("the name of the {first} is missing"),
            (Err(_), Some(_)) => {
                let values = Vec::from_iter(
                    Kind::value_variants()
                        .iter()
                        .filter_map(Kind::to_possible_value),
                );
                let kinds = Vec::from_iter(values.iter().map(|it| it.get_name()));
                format!(
                    "'{first}' is not one of {}{}",
                    kinds.join(", "),
                    did_you_mean(first, &kinds)
                )
            }
        };
        Err(CliError::new(Code::Usage, message).next("mete why --help", "show the usage"))
    }
}

view! {
    struct WhyView(answer: &ExplainResponse, name: &str) as "Why" {
        name: String = name.to_owned(),
        title: String,
        summary: Option<String>,
        state: String,
        reasons: Vec<ReasonView> = answer.reasons.iter().map(ReasonView::new).collect(),
        nodes: Vec<NodeGroupView> = answer.nodes.iter().map(NodeGroupView::new).collect(),
        nodes_total: u32,
        helps: Vec<AdviceView> = answer.helps.iter().map(AdviceView::new).collect(),
        decided_ms_ago: u64,
        expected_start: Time = Time(answer.expected_start_ms),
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
pub async fn run(globals: &Globals, why: Why) -> Outcome {
    let (kind, name) = why.subject()?;
    let client = &Client::new(globals)?;
    let answer = answered(client, kind, name, why.nodes, pod::explain).await;
    let answer = answer.map_err(|error| match &why.name {
        None if error.is(Code::NotFound) => {
            error.next("mete why --help", "explain a node, a role or another kind")
        }
        _ => error,
    })?;
    let text = text(&answer, why.nodes);
    let item = WhyView::new(&answer, name);
    item.print_checked(&client.style, answer.revision, &text, &problem(&answer))
}

/// The explanation as text, for `mete top`.
pub async fn explanation(client: &Client, kind: Kind, name: &str) -> Outcome<String> {
    Ok(text(
        &answered(client, kind, name, false, pod::explain).await?,
        false,
    ))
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
    let reason = first.map_or_else(String::new, |first| {
        format!(": {} {}", first.code, first.detail)
    });
    let faults = [Code::NodeUnreachable, Code::TaskStuck].map(Code::as_str);
    let has_fault = first.is_some_and(|first| faults.contains(&first.code.as_str()));
    if PROBLEM_STATES.contains(&answer.state.as_str()) || has_fault {
        format!("is {}{reason}", answer.state.replace('_', " "))
    } else {
        String::new()
    }
}

fn text(answer: &ExplainResponse, nodes: bool) -> String {
    let mut text = answer.summary.clone();
    if !text.is_empty() {
        text += "\n\n";
    }
    text += &answer.title;
    if answer.decided_ms_ago > 0 {
        text += &format!("   decided {} ago", display::span(answer.decided_ms_ago));
    }
    text += "\n";
    if let Some(first) = answer.reasons.first() {
        text += &format!("\n{}  {}\n", first.code, first.detail);
    }
    if answer.expected_start_ms > 0 {
        text += &format!("{}\n", starts::describe(answer.expected_start_ms));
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
    use mete_cli::jobs::reasons::held_back;
    use mete_proto::batch::v1::JobRow;

    use super::*;

    fn answer() -> ExplainResponse {
        ExplainResponse {
            title: "train-41  PENDING 14m   role ml".to_owned(),
            reasons: vec![Reason {
                cap: None,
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
    fn dominant_reason_comes_first() {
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
    fn explains_throttled_elements() {
        let row = |pending, running, throttle| JobRow {
            pending,
            running,
            throttle,
            ..JobRow::default()
        };
        let explanation = held_back(&row(8, 2, 2)).expect("a reason");
        assert_eq!(explanation.code, "THROTTLED");
        assert_eq!(explanation.detail, "8 wait: at most 2 run at a time");
        assert_eq!(held_back(&row(8, 2, 0)), None, "no throttle");
        assert_eq!(held_back(&row(0, 2, 2)), None, "it runs");
        assert_eq!(
            held_back(&row(8, 1, 2)),
            None,
            "the master is asked for one"
        );
    }

    #[test]
    fn json_includes_amounts() {
        let item = view::to_json(&WhyView::new(&answer(), "train"));
        assert_eq!(item["reasons"][0]["amounts"][0]["short_by"], 6000);
    }
}
