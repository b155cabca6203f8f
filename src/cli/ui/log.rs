//! Reads the next part of a job's log from its agent. The tab keeps the position.

use mete_model::Code;
use mete_sdk::node::{LogChunk, LogOptions, NodeClient};
use serde::Serialize;

use super::query::Query;
use super::reader::{Loaded, Missing, Reader};
use crate::cli::batch::{logs, show};
use crate::cli::support::logs::{Source, from_sdk, state_of};
use crate::cli::task;
use crate::error::{CliError, Outcome};

/// A new tab starts with this many lines.
pub(super) const TAIL_LINES: u64 = 1_000;
/// A reply keeps only its last bytes, so that the page keeps up with any job.
const MAX_BYTES: usize = 512 << 10;
/// The reason with which agents end a read of a live run. They send no phase.
const STILL_RUNNING: &str = "end of log so far";

#[derive(Default, Serialize)]
pub(super) struct Part {
    text: String,
    /// Where to continue, as a JSON array of bytes.
    position: String,
    /// An error, a warning or the progress of a start.
    note: String,
    /// Nothing will follow.
    ended: bool,
}

pub(super) async fn read(reader: &Reader<'_>, query: &Query) -> Part {
    let position = query.get("position");
    let reading = async { Ok(copy(&locate(reader, query).await?, position).await?) };
    let note = match tokio::time::timeout(reader.client.cluster.timeout(), reading).await {
        Ok(Ok(part)) => return part,
        Ok(Err(Missing::Failed(error))) => error.message,
        Ok(Err(Missing::Loading)) | Err(_) => "Waiting for the log…".to_owned(),
    };
    Part {
        position: position.to_owned(),
        note,
        ..Part::default()
    }
}

async fn locate(reader: &Reader<'_>, query: &Query) -> Loaded<Source> {
    let job = reader.job(query.get("name")).await?;
    show::require_owner(&job.row, "read its output")?;
    let missing = || CliError::new(Code::NotFound, "the job has no such attempt");
    let element = job.elements.first().ok_or_else(missing)?;
    let attempt = query.get("attempt").parse().unwrap_or(element.attempt);
    if attempt == element.attempt && !element.node_address.is_empty() {
        return Ok(logs::source(&job.row, element, false)?);
    }
    // Only the masters know where an earlier attempt ran.
    let reference = element.run.clone().ok_or_else(missing)?;
    let (framework, run) = (reference.framework_id, reference.run.unwrap_or_default());
    let name = format!("{framework}/{}#{attempt}", run.task);
    let (_, run) = task::find(reader.client, &name).await?;
    Ok(Source::new(
        &task::run_name(&run),
        Some(&task::reference(&run)),
        &run.node_address,
    )?)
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
    let began = std::time::Instant::now();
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
            LogChunk::End(end) => part.ended = end.reason != STILL_RUNNING,
        }
        // The job may write faster than this reads.
        if skipped > 0 && began.elapsed().as_secs() > 0 {
            break;
        }
    }
    if let Some(why) = logs.incomplete() {
        part.note = format!("The log is incomplete: {why}");
    }
    if skipped > 0 {
        part.text = format!("\n-- {} left out --\n", mete_model::Bytes(skipped as u64));
    }
    // One line at a time, so that an unfinished escape sequence hides no later lines.
    let text = String::from_utf8_lossy(&bytes);
    let lines = text
        .split('\n')
        .map(|it| anstream::adapter::strip_str(it).to_string());
    part.text += &lines.collect::<Vec<_>>().join("\n");
    part.position = serde_json::to_string(logs.position()).unwrap_or_default();
    Ok(part)
}
