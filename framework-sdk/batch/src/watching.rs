//! Serves the `Watch` stream: sends a job's summary and changed elements, in messages whose size is
//! bounded however large the array is.

use std::sync::Arc;

use mete_proto::batch::v1 as wire;
use tokio::sync::mpsc;
use tonic::Status;

use crate::element::Element;
use crate::job::Job;
use crate::service::Shared;

/// Elements per message; well below the message size limit.
const ELEMENTS: usize = 500;

/// Elements scanned per hold of the queue's lock.
const LOOKED_AT: usize = 20_000;

/// The fingerprint of each element as last sent to one watcher.
#[derive(Debug, Default)]
struct Told {
    marks: Vec<u64>,
    next: usize,
}

/// The result of one scan.
struct Look {
    row: wire::JobRow,
    changed: Vec<wire::Element>,
    /// The scan stopped before the last element.
    goes_on: bool,
    over: bool,
}

/// A fingerprint of an element's visible state; 0 if it was never launched.
fn mark(element: &Element) -> u64 {
    let Some(present) = element.present.as_deref() else {
        // Its details were evicted, or it was never launched.
        return if element.attempts > 0 {
            u64::from(element.attempts) << 16 | (element.state as u64 + 1)
        } else {
            0
        };
    };
    let seen = [
        true,
        present.started.0 != 0,
        present.ended.0 != 0,
        !present.reason.is_empty(),
        !present.message.is_empty(),
        present.usage.is_some(),
    ];
    let seen = seen.iter().fold(0, |all, one| all << 1 | u64::from(*one));
    u64::from(present.attempt) << 32
        | u64::from(element.attempts) << 16
        | seen << 8
        | (element.state as u64 + 1)
}

impl Told {
    /// Scans a bounded number of elements, continuing where the last scan stopped.
    fn look(&mut self, job: &Job, framework: &str) -> Look {
        self.marks.resize(job.elements.len(), 0);
        let mut changed = Vec::new();
        let most = self.next.saturating_add(LOOKED_AT);
        let mut at = self.next;
        while at < most
            && changed.len() < ELEMENTS
            && let (Some(element), Some(told)) = (job.elements.get(at), self.marks.get_mut(at))
        {
            let now = mark(element);
            if *told != now {
                *told = now;
                let element = job.element(at, framework);
                changed.extend(element.filter(|element| element.run.is_some()));
            }
            at = at.saturating_add(1);
        }
        let goes_on = at < job.elements.len();
        self.next = if goes_on { at } else { 0 };
        Look {
            row: job.row(),
            changed,
            goes_on,
            over: job.is_over(),
        }
    }
}

/// Sends a job's row, and the elements that differ, whenever they do, until the job is over.
pub(crate) async fn watch_job(
    shared: Arc<Shared>,
    name: String,
    with_elements: bool,
    sender: mpsc::Sender<Result<wire::WatchResponse, Status>>,
) {
    let mut changes = shared.changed.subscribe();
    let mut last_row = None;
    let mut told = Told::default();
    loop {
        changes.mark_unchanged();
        // A round that begins when the job is over has seen the end of every element.
        let mut over = None;
        loop {
            let look = shared.read(|queue| {
                let job = queue.find(&name).ok()?;
                if with_elements {
                    return Some(told.look(job, shared.framework()));
                }
                Some(Look {
                    row: job.row(),
                    changed: Vec::new(),
                    goes_on: false,
                    over: job.is_over(),
                })
            });
            let Some(look) = look else { return };
            over.get_or_insert(look.over);
            if last_row.as_ref() != Some(&look.row) || !look.changed.is_empty() {
                let response = wire::WatchResponse {
                    row: Some(look.row.clone()),
                    elements: look.changed,
                };
                if sender.send(Ok(response)).await.is_err() {
                    return;
                }
                last_row = Some(look.row);
            }
            if !look.goes_on {
                break;
            }
        }
        if over == Some(true) || changes.changed().await.is_err() {
            return;
        }
    }
}

#[cfg(test)]
mod tests {
    use mete_sdk::model::Timestamp;

    use super::*;
    use crate::element::{Present, State};

    fn launched(element: &mut Element, at: u64) {
        element.state = State::Running;
        element.present = Some(Box::new(Present {
            attempt: 1,
            node: "n1".to_owned(),
            started: Timestamp(at),
            ..Present::default()
        }));
    }

    /// The scans of one full pass.
    fn round(told: &mut Told, job: &Job) -> Vec<Vec<u32>> {
        let mut all = Vec::new();
        loop {
            let look = told.look(job, "f");
            all.push(look.changed.iter().map(|element| element.index).collect());
            if !look.goes_on {
                return all;
            }
        }
    }

    #[test]
    fn a_large_array_is_told_in_pieces_each_element_once_for_each_change() {
        let (queue, name) = crate::tests::queue_with("0-49999", 0);
        let mut job = queue.find(&name).expect("submitted").clone();
        let mut told = Told::default();
        assert_eq!(round(&mut told, &job).concat(), Vec::<u32>::new());

        for at in 0..job.elements.len() {
            let element = job.elements.get_mut(at).expect("an element");
            launched(element, 0);
        }
        let pieces = round(&mut told, &job);
        assert!(pieces.iter().all(|piece| piece.len() <= ELEMENTS));
        assert_eq!(pieces.concat(), job.indices);

        launched(job.elements.get_mut(7).expect("an element"), 12);
        launched(job.elements.get_mut(49_999).expect("an element"), 12);
        let again = round(&mut told, &job).concat();
        assert_eq!(again, [job.indices[7], job.indices[49_999]]);
        assert_eq!(round(&mut told, &job).concat(), Vec::<u32>::new());
    }
}
