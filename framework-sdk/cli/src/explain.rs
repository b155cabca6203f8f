//! Fetches the leader's explanation of an object. For jobs, it adds what only the batch framework
//! knows.

mod summary;

use std::time::Duration;

use clap::ValueEnum;
use futures_util::future::BoxFuture;
use mete_jobs::checkpoint;
use mete_model::{Code, Span};
use mete_proto::batch::v1::{Element, JobRow, JobSpec, JobState};
use mete_proto::explain::v1::{Amount, ExplainRequest, ExplainResponse, Help, Reason, Subject};

use crate::client::explain;
use crate::command::Client;
use crate::error::Outcome;
use crate::jobs::reasons::{claimant, held_back, reason, unclaimed};
use crate::jobs::starts::Starts;
use crate::jobs::{self, unreachable};
use crate::output::display;

/// How long an answer waits for a job's counts or start time. The batch framework may be what the job waits for.
const COUNTS_TIMEOUT: Duration = Duration::from_secs(2);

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

/// Explains a pod; the arguments are those of [`answered`]. The binary supplies it, so that this
/// crate needs no Kubernetes client.
pub type ExplainPod =
    for<'a> fn(&'a Client, &'a str, bool) -> BoxFuture<'a, Outcome<ExplainResponse>>;

/// Explains an object. `nodes` adds the nodes, grouped by why they do not fit.
pub async fn answered(
    client: &Client,
    kind: Kind,
    name: &str,
    nodes: bool,
    pod: ExplainPod,
) -> Outcome<ExplainResponse> {
    let subject = match kind {
        Kind::Pod => return pod(client, name, nodes).await,
        Kind::Job => return Box::pin(job(client, name, nodes)).await,
        Kind::Task => Subject::Task,
        Kind::Framework => Subject::Framework,
        Kind::Node => Subject::Node,
        Kind::Role => Subject::Role,
        Kind::Claim => Subject::Claim,
    };
    ask(client, subject, name, nodes).await
}

/// Explains a job. The master sees only its claims; the batch framework knows its counts and what
/// it holds back. For another framework's job the lookups fail and add nothing.
pub async fn job(client: &Client, name: &str, nodes: bool) -> Outcome<ExplainResponse> {
    let (mut answer, mut row) = match ask(client, Subject::Job, name, nodes).await {
        // The master knows whole names only; the batch framework knows what a prefix means.
        Err(error) if error.is(Code::NotFound) => {
            let row = jobs::summary(client, name).await?;
            if let Some(answer) = of_element(client, name, &row).await {
                return Ok(answer);
            }
            let answer = by_row(client, &row, nodes).await.or_else(|| ended(&row));
            (answer.ok_or(error)?, Some(row))
        }
        answer => (answer?, None),
    };
    let mut failure = None;
    if answer.reasons.first().is_some_and(is_nothing) {
        if let Ok((latest, spec, elements)) = jobs::get(client, name).await {
            explain_unclaimed(&mut answer, &latest, &spec, &elements);
            explain_failure(&mut answer, &latest, &elements);
            failure = first_failure(&latest, &elements);
            unreachable::explain(&mut answer, &elements, spec.time_limit_ms);
            row = Some(latest);
        }
    } else if row.is_none() {
        let found = tokio::time::timeout(COUNTS_TIMEOUT, jobs::summary(client, name)).await;
        row = found.ok().and_then(Result::ok).filter(|it| it.job == name);
    }
    if let Some(row) = &row {
        explain_avoidance(&mut answer, row);
        answer.summary = summary::of(row, answer.reasons.first(), failure.as_deref());
        if row.failed > 0 && row.array && !row.is_session {
            answer.helps.push(Help {
                who: "change".to_owned(),
                text: "run only the failed elements again".to_owned(),
                command: format!("mete requeue --failed {}", row.job),
            });
        }
    }
    if let Some(row) = row.filter(|it| it.ended_ms == 0 && !it.is_session) {
        answer.title = title(&row);
        if let Some(detail) = checkpoint::describe_losses(row.losses, Span(row.lost_ms)) {
            answer
                .reasons
                .push(reason(Code::Evicted.as_str(), "framework", detail));
            answer.helps.push(Help {
                who: "change".to_owned(),
                text: checkpoint::ADVICE.to_owned(),
                command: String::new(),
            });
        }
        answer.expected_start_ms = Starts::fetch(client, &[&row], COUNTS_TIMEOUT)
            .await
            .of(&row.job);
    }
    Ok(answer)
}

/// Explains the element of an array that `name` selects, unless it waits: that is for its job's reason.
async fn of_element(client: &Client, name: &str, row: &JobRow) -> Option<ExplainResponse> {
    if !row.array || !name.contains(['/', '_']) {
        return None;
    }
    let (row, _, elements) = jobs::get(client, name).await.ok()?;
    let [element] = elements.as_slice() else {
        return None;
    };
    if element.state() == JobState::Pending || row.elements == 1 {
        return None;
    }
    let own = jobs::as_job(&row, &elements);
    let failure = jobs::has_failed(element).then(|| failure_cause(element));
    let summary = summary::of(&own, None, failure.as_deref());
    let (state, shown) = if own.ended_ms == 0 {
        ("running", jobs::shown_state(&own).to_lowercase())
    } else {
        ("ended", "ended".to_owned())
    };
    Some(ExplainResponse {
        title: format!("{}  {shown}", own.job),
        state: state.to_owned(),
        reasons: vec![reason(
            Code::NothingWaits.as_str(),
            "framework",
            "the element does not wait".to_owned(),
        )],
        helps: vec![Help {
            who: "change".to_owned(),
            text: "read its output".to_owned(),
            command: format!("mete logs {}", own.job),
        }],
        summary,
        ..ExplainResponse::default()
    })
}

/// Explains an ended job of which the master has no task: it never ran, or ran long ago.
fn ended(row: &JobRow) -> Option<ExplainResponse> {
    let state = jobs::state_name(row.state());
    let detail = format!(
        "the job ended {} ago as {state}",
        display::ago(row.ended_ms)
    );
    (row.ended_ms != 0).then(|| ExplainResponse {
        title: format!("{}  ended", row.job),
        state: "ended".to_owned(),
        reasons: vec![reason(Code::NothingWaits.as_str(), "framework", detail)],
        helps: vec![Help {
            who: "change".to_owned(),
            text: "see how it ended".to_owned(),
            command: format!("mete batch show {}", row.job),
        }],
        ..ExplainResponse::default()
    })
}

fn is_nothing(reason: &Reason) -> bool {
    reason.code == Code::NothingWaits.as_str()
}

/// The header of a job that has not ended.
fn title(row: &JobRow) -> String {
    let progress = match row.pending {
        0 => jobs::shown_state(row).to_lowercase(),
        pending => format!("{pending} of {} waiting", row.elements),
    };
    let age = display::ago(row.submitted_ms);
    format!("{}  {progress}  {age}  role {}", row.job, row.role)
}

/// Replaces the master's `NOTHING_WAITS` if elements are pending.
fn explain_unclaimed(
    answer: &mut ExplainResponse,
    row: &JobRow,
    spec: &JobSpec,
    elements: &[Element],
) {
    let Some(reason) = unclaimed(row, spec, elements) else {
        return;
    };
    answer.reasons.retain(|it| !is_nothing(it));
    answer.reasons.insert(0, reason);
    answer.helps.splice(0..0, unblock(row));
    if row.running == 0 {
        "waiting".clone_into(&mut answer.state);
    }
}

/// Where and why an element failed. The message of an allocation names the node at fault.
fn failure_cause(element: &Element) -> String {
    let Element { node, message, .. } = element;
    let cause = if message.is_empty() {
        &element.reason
    } else {
        message
    };
    if node.is_empty() || element.nodes.len() > 1 {
        cause.clone()
    } else {
        format!("on node {node}: {cause}")
    }
}

/// The cause of the earliest failure among a job's elements.
fn first_failure(row: &JobRow, elements: &[Element]) -> Option<String> {
    let failed = elements
        .iter()
        .filter(|it| jobs::has_failed(it) && !it.reason.is_empty());
    let first = failed.min_by_key(|it| it.ended_ms)?;
    let cause = failure_cause(first);
    Some(if row.array {
        format!("element {}, {cause}", first.index)
    } else {
        cause
    })
}

/// Says why the framework keeps a waiting job off some nodes. The masters know only that it does.
fn explain_avoidance(answer: &mut ExplainResponse, row: &JobRow) {
    if row.avoids.is_empty() || row.pending == 0 {
        return;
    }
    let avoids = format!("it avoids {}", row.avoids);
    match answer.reasons.first_mut() {
        Some(first) if summary::lacks_room(&first.code) => {
            first.detail = format!("{avoids}; the other nodes have no room for it now");
            first.amounts.clear();
            // More nodes are not the remedy.
            answer.helps.retain(|it| it.who != "admin");
        }
        _ => answer
            .reasons
            .push(reason(Code::Constrained.as_str(), "framework", avoids)),
    }
}

/// Says why a job has failed. The master knows only that it has no waiting tasks.
fn explain_failure(answer: &mut ExplainResponse, row: &JobRow, elements: &[Element]) {
    let advice = match row.state() {
        JobState::Failed => ("see the exit codes", "show"),
        JobState::Timeout => ("see its limit, and submit it with a longer --time", "show"),
        JobState::OutOfMemory => ("see its peak, and submit it with more --memory", "show"),
        JobState::Evicted | JobState::NodeFail => ("run it again", "requeue"),
        JobState::Unspecified
        | JobState::Pending
        | JobState::Running
        | JobState::Completed
        | JobState::Cancelled
        | JobState::Deadline => return,
    };
    let Some(first) = answer.reasons.first_mut() else {
        return;
    };
    first.detail = match first_failure(row, elements) {
        Some(cause) => format!("job {} has failed: {cause}", row.job),
        None => format!("job {} has failed", row.job),
    };
    let steps = [advice, ("read its output", "logs")];
    let helps = steps.map(|(text, command)| Help {
        who: "change".to_owned(),
        text: text.to_owned(),
        command: format!("mete {command} {}", row.job),
    });
    answer.helps = helps.into();
}

/// The command that lifts the setting which holds the job back.
fn unblock(row: &JobRow) -> Option<Help> {
    let (job, code) = (&row.job, held_back(row)?.code.parse::<Code>().ok()?);
    if row.owner_blocked {
        return Some(Help {
            who: "admin".to_owned(),
            text: "unblock its owner, or the owner's group with --group".to_owned(),
            command: format!("mete access revoke blocked --user {}", row.user),
        });
    }
    if matches!(code, Code::QueueHeld | Code::StartsFailing) {
        return Some(Help {
            who: "admin".to_owned(),
            text: "see what stops the queue".to_owned(),
            command: "mete status".to_owned(),
        });
    }
    let (text, change) = if code == Code::Held {
        ("release it", "release")
    } else if code == Code::BeginTime {
        ("let it begin now", "set --begin now")
    } else if code == Code::Throttled {
        ("remove its throttle", "set --throttle 0")
    } else if code == Code::Order {
        (
            "reorder its owner's jobs (only an operator can set a priority above 0)",
            "set --priority N",
        )
    } else if code == Code::Infeasible {
        ("compare its request with the nodes", "show")
    } else {
        ("drop its dependency", "set --dependency ''")
    };
    Some(Help {
        who: "change".to_owned(),
        text: text.to_owned(),
        command: format!("mete batch {change} {job}"),
    })
}

/// Explains a job that the master does not know by the name given.
async fn by_row(client: &Client, row: &JobRow, nodes: bool) -> Option<ExplainResponse> {
    // A job that is held back entirely has no claim at the master.
    let reason = match held_back(row) {
        Some(held) => held,
        None => match ask(client, Subject::Job, claimant(row), nodes).await {
            Err(error) if error.is(Code::NotFound) => {
                let (row, spec, elements) = jobs::get(client, &row.job).await.ok()?;
                unclaimed(&row, &spec, &elements)?
            }
            answer => return answer.ok(),
        },
    };
    Some(ExplainResponse {
        helps: unblock(row).into_iter().collect(),
        title: row.job.clone(),
        state: "waiting".to_owned(),
        reasons: vec![reason],
        ..ExplainResponse::default()
    })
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

/// `cpu want 8, have 2, short by 6`.
pub fn amount_text(amount: &Amount) -> String {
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

#[cfg(test)]
mod tests {
    use super::*;

    /// The state and codes of a one-element job for which the master has no waiting claim.
    fn without_claim(state: JobState, attempt: u32, dependency: &str) -> String {
        let row = JobRow {
            elements: 1,
            pending: u32::from(state == JobState::Pending),
            ..JobRow::default()
        };
        let mut spec = JobSpec::default();
        spec.conditions.get_or_insert_default().dependency = dependency.to_owned();
        let element = Element {
            state: state.into(),
            attempt,
            ..Element::default()
        };
        let mut answer = ExplainResponse {
            state: "ended".to_owned(),
            reasons: vec![Reason {
                code: Code::NothingWaits.to_string(),
                ..Reason::default()
            }],
            ..ExplainResponse::default()
        };
        explain_unclaimed(&mut answer, &row, &spec, &[element]);
        let codes: Vec<&str> = answer.reasons.iter().map(|it| it.code.as_str()).collect();
        format!("{} {}", answer.state, codes.join(" "))
    }

    #[test]
    fn pending_elements_have_a_reason() {
        for (state, attempt, dependency, expected) in [
            (JobState::Pending, 1, "", "waiting BEGIN_TIME"),
            (JobState::Pending, 0, "aftercorr:a-1", "waiting DEPENDENCY"),
            (JobState::Pending, 0, "", "waiting NOT_DECIDED"),
            (JobState::Completed, 1, "", "ended NOTHING_WAITS"),
        ] {
            assert_eq!(without_claim(state, attempt, dependency), expected);
        }
    }

    #[test]
    fn blocked_owner_needs_admin() {
        let row = JobRow {
            pending: 1,
            waits: Code::Held.to_string(),
            owner_blocked: true,
            ..JobRow::default()
        };
        assert_eq!(unblock(&row).expect("advice").who, "admin");
    }

    #[test]
    fn summary_tells_dead_dependency() {
        let row = JobRow {
            job: "a-1".to_owned(),
            elements: 1,
            pending: 1,
            waits: Code::Dependency.to_string(),
            dependency_never_met: Some(true),
            ..JobRow::default()
        };
        let summary = summary::of(&row, held_back(&row).as_ref(), None);
        assert!(summary.starts_with("a-1 waits in vain"), "{summary}");
    }

    #[test]
    fn backlog_suggests_priority() {
        let row = JobRow {
            job: "a-1".to_owned(),
            pending: 1,
            waits: Code::Order.to_string(),
            ..JobRow::default()
        };
        let command = unblock(&row).expect("advice").command;
        assert_eq!(command, "mete batch set --priority N a-1");
    }

    #[test]
    fn explains_forgotten_job() {
        assert!(ended(&JobRow::default()).is_none());
        let row = JobRow {
            state: JobState::Completed.into(),
            ended_ms: 1,
            ..JobRow::default()
        };
        let answer = ended(&row).expect("an answer");
        assert!(answer.reasons[0].detail.ends_with("ago as COMPLETED"));
    }

    #[test]
    fn failure_names_cause() {
        let row = JobRow {
            job: "a-1".to_owned(),
            state: JobState::Failed.into(),
            ..JobRow::default()
        };
        let element = Element {
            state: row.state,
            node: "n1".to_owned(),
            reason: Code::ExecFailed.to_string(),
            message: "no /home".to_owned(),
            ..Element::default()
        };
        let mut answer = ExplainResponse {
            reasons: vec![Reason::default()],
            ..ExplainResponse::default()
        };
        explain_failure(&mut answer, &row, &[element]);
        assert_eq!(
            answer.reasons[0].detail,
            "job a-1 has failed: on node n1: no /home"
        );
        for (state, flag) in [
            (JobState::Timeout, "--time"),
            (JobState::OutOfMemory, "--memory"),
        ] {
            let row = JobRow {
                state: state.into(),
                ..row.clone()
            };
            explain_failure(&mut answer, &row, &[]);
            assert!(answer.helps[0].text.ends_with(flag), "{answer:?}");
        }
    }

    #[test]
    fn amounts_use_their_unit() {
        let shown = ["cpu", "mem", "disk", "cores", "dev/gpu/a100"].map(|kind| shown(kind, 2048));
        assert_eq!(shown, ["2.048", "2 KiB", "2 KiB", "2048", "2048"]);
    }
}
