//! Serves the answers of a session's tasks, from the store or from the history database. Both have
//! the same records in the same order, so a reader's place holds when its job leaves the queue.

use mete_client::Caller;
use mete_proto::batch::v1 as wire;
use mete_sdk::Code;
use prost::Message;
use tonic::Status;

use crate::job::Job;
use crate::queue::Queue;
use crate::records::task_records;
use crate::refused::Refused;
use crate::shared::Shared;
use crate::shared::access::require_owner;

/// Size limit of a page, which always has at least one record.
const MAX_BYTES: u32 = 2 << 20;

/// Records in one page.
const MAX_RECORDS: usize = 1_024;

/// Where a job's answers are.
enum Source {
    Store { keys: Vec<Vec<u8>>, is_last: bool },
    History { number: u64, has_answers: bool },
}

impl Source {
    fn of(queue: &Queue, job: &Job, from: usize) -> Self {
        if job.is_recalled {
            let has_program = job.is_in_session() && job.spec.reuse == 0;
            return Self::History {
                number: job.number,
                has_answers: has_program && job.counts().completed > 0,
            };
        }
        let mut keys = task_records::answers_from(job, from, MAX_BYTES);
        keys.truncate(MAX_RECORDS);
        let is_all = from.saturating_add(keys.len()) >= job.answers.len();
        let is_last = is_all && job.is_over() && queue.has_all_answers(job);
        Self::Store { keys, is_last }
    }
}

/// The answers of a job, from its record `from` on.
pub(super) async fn page(
    shared: &Shared,
    caller: &Caller,
    name: &str,
    from: usize,
) -> Result<wire::AnswersResponse, Status> {
    let source = shared.look_up(name, |queue| {
        let job = queue.find(name)?;
        let is_owner = require_owner(caller, job, "read the output of");
        Ok(is_owner.map(|()| Source::of(queue, job, from)))
    });
    let (records, last) = match source.await?? {
        Source::Store { keys, is_last } => {
            let requested = keys.len();
            let records = stored(shared, keys).await?;
            let last = is_last && records.len() == requested;
            (records, last)
        }
        Source::History {
            number,
            has_answers,
        } => {
            let records = archived(shared, number, from).await?;
            let last = records.is_empty();
            if last && from == 0 && has_answers {
                let detail =
                    format!("the history database lacks the outputs of the tasks of {name}");
                return Err(Refused::new(Code::LogIncomplete, detail).into());
            }
            (records, last)
        }
    };
    // Messages that follow one another decode as one.
    let all = wire::AnswersRecord::decode(records.concat().as_slice());
    let all = all.map_err(|error| Status::data_loss(error.to_string()))?;
    Ok(wire::AnswersResponse {
        answers: all.answers,
        next_page_token: from.saturating_add(records.len()).to_string(),
        last,
    })
}

/// The records with these keys, up to the first that has not been written yet.
pub(crate) async fn stored(shared: &Shared, keys: Vec<Vec<u8>>) -> Result<Vec<Vec<u8>>, Refused> {
    let records = shared
        .session
        .store()
        .get_all(keys)
        .await
        .map_err(|error| {
            let detail = format!("cannot read the broker's store: {error}");
            Refused::new(error.code().unwrap_or(Code::Internal), detail)
        })?;
    Ok(records
        .into_iter()
        .map_while(|it| Some(it?.value))
        .collect())
}

async fn archived(shared: &Shared, number: u64, from: usize) -> Result<Vec<Vec<u8>>, Refused> {
    let Some(history) = &shared.history else {
        return Ok(Vec::new());
    };
    let reading = history.reading(async {
        let mut reader = history.reader().await?;
        let mut records = reader.answers(number, from, MAX_RECORDS).await?;
        reader.close().await;
        let mut bytes = 0;
        records.retain(|record| {
            let is_first = bytes == 0;
            bytes += record.len();
            is_first || bytes <= MAX_BYTES as usize
        });
        Ok(records)
    });
    let unavailable = |it| Refused::new(Code::HistoryUnavailable, shared.unavailable(&it));
    reading.await.map_err(unavailable)
}
