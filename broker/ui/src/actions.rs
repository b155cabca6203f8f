//! Cancels, holds and releases jobs, and runs their failed elements again.

use axum::http::StatusCode;
use mete_cli::command::Client;
use mete_cli::error::{CliError, Outcome};
use mete_cli::jobs;
use mete_model::Code;
use mete_proto::batch::v1::{ChangeRequest, Changes};
use mete_proto::types::v1::Verdict;

use super::query::Query;

/// Returns one line for each job, refusals first. The status is OK only if none was refused.
pub(super) async fn run(
    client: &Client,
    form: &Query,
    protected: Option<&str>,
) -> (StatusCode, String) {
    let (verdicts, done) = match send(client, form, protected).await {
        Ok(sent) => sent,
        Err(error) => {
            return (
                StatusCode::CONFLICT,
                [&[error.message], &*error.facts].concat().join("\n"),
            );
        }
    };
    let (accepted, refused): (Vec<_>, Vec<_>) = form
        .all("job")
        .zip(verdicts)
        .partition(|it| it.1.code == "OK");
    let status = if refused.is_empty() {
        StatusCode::OK
    } else {
        StatusCode::CONFLICT
    };
    let refused = refused
        .iter()
        .map(|(job, it)| format!("{job} was not changed: {}\n", it.detail));
    let accepted = accepted.iter().map(|(job, _)| format!("{job} {done}\n"));
    (status, refused.chain(accepted).collect())
}

async fn send(
    client: &Client,
    form: &Query,
    protected: Option<&str>,
) -> Outcome<(Vec<Verdict>, &'static str)> {
    let refuse = |why: &str| {
        Err(CliError::new(
            Code::Usage,
            format!("Nothing was done: {why}."),
        ))
    };
    let jobs: Vec<String> = form.all("job").map(str::to_owned).collect();
    let (held, done) = match form.get("verb") {
        _ if jobs.is_empty() => return refuse("select at least one job"),
        "cancel" if protected.is_some_and(|name| name != form.get("context")) => {
            return refuse("the answer was not the name of the protected context");
        }
        "cancel" => {
            return Ok((
                jobs::cancel(client, jobs, false).await?,
                "is being cancelled",
            ));
        }
        "rerun" => {
            let verdicts = jobs::requeue::requeue(client, &jobs, true, false).await?;
            return Ok((verdicts, "runs its failed part again"));
        }
        "hold" => (true, "is held: nothing more of it starts"),
        "release" => (false, "is released"),
        _ => return refuse("the action must be cancel, hold, release or rerun"),
    };
    let changes = Changes {
        held: Some(held),
        ..Changes::default()
    };
    let request = ChangeRequest {
        jobs,
        changes: Some(changes),
        dry_run: false,
    };
    let answer = client
        .cluster
        .ask_batch(|mut batch| async move { batch.change(request).await });
    Ok((answer.await?.jobs, done))
}
