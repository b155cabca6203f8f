//! Fetches the leader's explanation of an object. For jobs and pods, it adds what only their
//! framework knows.

mod pod;

use clap::ValueEnum;
use mete_model::Code;
use mete_proto::batch::v1::{JobRow, JobState};
use mete_proto::explain::v1::{Amount, ExplainRequest, ExplainResponse, Help, Subject};

use crate::client::explain;
use crate::command::Client;
use crate::error::Outcome;
use crate::jobs::reasons::{claimant, held_back};
use crate::jobs::{self, unreachable};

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

/// Explains an object. `nodes` adds the nodes, grouped by why they do not fit.
pub async fn answered(
    client: &Client,
    kind: Kind,
    name: &str,
    nodes: bool,
) -> Outcome<ExplainResponse> {
    let subject = match kind {
        Kind::Pod => return pod::answered(client, name, nodes).await,
        Kind::Job => Subject::Job,
        Kind::Task => Subject::Task,
        Kind::Framework => Subject::Framework,
        Kind::Node => Subject::Node,
        Kind::Role => Subject::Role,
        Kind::Claim => Subject::Claim,
    };
    let mut answer = query_by_prefix(client, subject, name, nodes).await?;
    let first = answer.reasons.first();
    let nothing = first.is_some_and(|first| first.code == Code::NothingWaits.as_str());
    if subject == Subject::Job && nothing {
        // The master sees only claims. The batch framework knows what a job is holding back; for
        // another framework's job the lookup fails and adds nothing.
        if let Ok((row, spec, elements)) = jobs::get(client, name).await {
            if elements.iter().any(|it| it.state() == JobState::Pending) {
                answer.reasons.splice(0..0, held_back(&row));
                answer.helps.splice(0..0, unblock(&row));
            }
            explain_failure(&mut answer, &row);
            unreachable::explain(&mut answer, &elements, spec.time_limit_ms);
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

async fn query_by_prefix(
    client: &Client,
    subject: Subject,
    name: &str,
    nodes: bool,
) -> Outcome<ExplainResponse> {
    match ask(client, subject, name, nodes).await {
        // The master knows whole names only; the batch framework knows what a prefix means.
        Err(error) if subject == Subject::Job && error.is(Code::NotFound) => {
            let (row, _, _) = jobs::get(client, name).await?;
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
            ask(client, subject, claimant(&row), nodes)
                .await
                .map_err(|_| error)
        }
        answer => answer,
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

    #[test]
    fn amounts_use_their_unit() {
        let shown = ["cpu", "mem", "disk", "cores", "dev/gpu/a100"].map(|kind| shown(kind, 2048));
        assert_eq!(shown, ["2.048", "2 KiB", "2 KiB", "2048", "2048"]);
    }
}
