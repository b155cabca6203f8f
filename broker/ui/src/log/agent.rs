//! Reads the log of one attempt from the agent that ran it.

use mete_cli::command::Client;
use mete_cli::error::Outcome;
use mete_cli::logs::{Source, from_sdk, state_of};
use mete_cli::{jobs, tasks};
use mete_model::Code;
use mete_proto::admin::v1::Task;
use mete_proto::batch::v1::{Element, JobRow, JobState};
use mete_proto::exec::LOG_CONTINUES;
use mete_sdk::node::{LogChunk, LogOptions, NodeClient};

use super::{MAX_BYTES, Part, TAIL_LINES, no_attempt, plain_text};
use crate::query::Query;

pub(super) async fn read(
    client: &Client,
    job: &JobRow,
    element: &Element,
    query: &Query,
) -> Outcome<Part> {
    let attempt = query.get("attempt").parse().unwrap_or(element.attempt);
    // The agent may not know yet of an attempt that was just launched.
    let is_live = attempt == element.attempt && element.state() == JobState::Running;
    let reading = async {
        copy(
            &locate(client, job, element, attempt).await?,
            query.get("position"),
        )
        .await
    };
    match reading.await {
        Err(error) if error.is(Code::NotFound) && !is_live => Ok(Part::last(&error.message)),
        result => result,
    }
}

pub(super) async fn read_task(task: &Task, query: &Query) -> Outcome<Part> {
    match copy(&source(task)?, query.get("position")).await {
        Err(error) if error.is(Code::Denied) || error.is(Code::NotFound) && task.ended_ms != 0 => {
            Ok(Part::last(&error.message))
        }
        result => result,
    }
}

fn source(task: &Task) -> Outcome<Source> {
    Source::new(
        &tasks::run_name(task),
        Some(&tasks::reference(task)),
        &task.node_address,
    )
}

async fn locate(client: &Client, job: &JobRow, element: &Element, attempt: u32) -> Outcome<Source> {
    if attempt == element.attempt && !element.node_address.is_empty() {
        return jobs::source(job, element, false);
    }
    // Only the masters know where an earlier attempt ran.
    let reference = element.run.clone().ok_or_else(no_attempt)?;
    let (framework, run) = (reference.framework_id, reference.run.unwrap_or_default());
    let name = format!("{framework}/{}#{attempt}", run.task);
    source(&tasks::find(client, &name).await?.1)
}

async fn copy(source: &Source, position: &str) -> Outcome<Part> {
    let resume: Vec<u8> = serde_json::from_str(position).unwrap_or_default();
    let options = LogOptions {
        tail_lines: resume.is_empty().then_some(TAIL_LINES),
        resume,
        ..LogOptions::default()
    };
    let node = NodeClient::new(mete_client::dialer(), &source.node_address);
    let mut logs = node.logs(&source.framework_id, &source.run, options);
    let (mut part, mut bytes, mut skipped) = (Part::default(), Vec::new(), 0);
    let started = std::time::Instant::now();
    while let Some(chunk) = logs.next().await.map_err(|it| from_sdk(source, &it))? {
        match chunk {
            LogChunk::Preparing(preparing) => part.note = state_of(&preparing),
            LogChunk::Lines(lines) => {
                for line in lines {
                    bytes.extend(
                        line.text
                            .into_iter()
                            .chain((!line.partial).then_some(b'\n')),
                    );
                }
                skipped += bytes.drain(..bytes.len().saturating_sub(MAX_BYTES)).len();
            }
            LogChunk::End(end) => {
                part.ended = end.reason != LOG_CONTINUES;
                break;
            }
        }
        // The job may write faster than this reads.
        if skipped > 0 && started.elapsed().as_secs() > 0 {
            break;
        }
    }
    if let Some(why) = logs.incomplete() {
        part.note = format!("The log is incomplete: {why}");
    }
    part.text = plain_text(&bytes, skipped as u64);
    part.position = serde_json::to_string(logs.position()).unwrap_or_default();
    Ok(part)
}
