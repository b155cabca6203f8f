//! Runs jobs again: whole, or only their failed elements.

use mete_model::Code;
use mete_proto::batch::v1::{JobState, RequeueRequest};
use mete_proto::types::v1::Verdict;

use super::{JobDetails, has_failed, ranges, selection};
use crate::command::Client;
use crate::error::Outcome;
use crate::output::display::count;

/// A longer list of indices is left out of the message.
const MAX_LISTED_BYTES: usize = 60;

/// Requeues jobs, and returns a verdict for each. That of an accepted job says what runs again.
pub async fn requeue(
    client: &Client,
    names: &[String],
    only_failed: bool,
    dry_run: bool,
) -> Outcome<Vec<Verdict>> {
    let (mut verdicts, mut jobs) = (Vec::new(), Vec::new());
    for name in names {
        let selected = match selection(client, name).await {
            Ok(job) if only_failed => failed(name, &job),
            Ok(job) => Ok((name.clone(), repeated_work(&job))),
            Err(error) if error.is_transient() => return Err(error),
            Err(error) if only_failed => Err(verdict(&error.code, error.message)),
            // The framework has its own words for this.
            Err(_) => Ok((name.clone(), String::new())),
        };
        verdicts.push(selected.map_or_else(
            |refusal| refusal,
            |(selector, detail)| {
                jobs.push(selector);
                verdict(Code::Ok.as_str(), detail)
            },
        ));
    }
    if jobs.is_empty() {
        return Ok(verdicts);
    }
    let request = RequeueRequest { jobs, dry_run };
    let answer = client
        .cluster
        .ask_batch(|mut batch| async move { batch.requeue(request).await });
    let sent = verdicts
        .iter_mut()
        .filter(|it| it.code == Code::Ok.as_str());
    for (verdict, answer) in sent.zip(answer.await?.jobs) {
        if answer.code != verdict.code || !answer.detail.is_empty() {
            *verdict = answer;
        }
    }
    Ok(verdicts)
}

fn verdict(code: &str, detail: String) -> Verdict {
    Verdict {
        code: code.to_owned(),
        detail,
        ..Verdict::default()
    }
}

/// The selector of a job's failed elements, and a description of them.
fn failed(name: &str, job: &JobDetails) -> Result<(String, String), Verdict> {
    let failed = job.elements.iter().filter(|it| has_failed(it));
    let indices: Vec<u32> = failed.map(|it| it.index).collect();
    if indices.is_empty() {
        return Err(verdict(
            Code::NotFound.as_str(),
            format!("no element of {name} has failed"),
        ));
    }
    if !job.row.array {
        return Ok((name.to_owned(), String::new()));
    }
    if job.spec.gang {
        return Ok((name.to_owned(), "a gang runs again as a whole".to_owned()));
    }
    // The name stays as it was typed, so that the framework still refuses a mere prefix.
    let whole = match name.split_once('/') {
        Some((whole, _)) => whole,
        None if job.elements.len() < job.row.elements as usize => &job.row.job,
        None => name,
    };
    let (listed, mut detail) = (
        ranges(&indices),
        format!("only {}", count(indices.len(), "failed element")),
    );
    if listed.len() <= MAX_LISTED_BYTES {
        detail += &format!(": {listed}");
    }
    Ok((format!("{whole}/{listed}"), detail))
}

/// Warns of the completed elements that run again.
fn repeated_work(job: &JobDetails) -> String {
    let completed = job
        .elements
        .iter()
        .filter(|it| it.state() == JobState::Completed)
        .count();
    if completed == 0 || job.elements.len() == 1 {
        return String::new();
    }
    let text = format!("this includes {}", count(completed, "completed element"));
    if job.spec.gang || !job.elements.iter().any(has_failed) {
        return text;
    }
    format!("{text}, which --failed leaves alone")
}
