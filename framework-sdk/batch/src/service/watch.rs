//! Serves the `Watch` stream: sends a job's summary and changed elements, in messages whose size is
//! bounded however large the array is.

use std::sync::Arc;

use mete_proto::batch::v1 as wire;
use tokio::sync::mpsc;
use tonic::Status;

use crate::job::Job;
use crate::job::element::Element;
use crate::queue::Queue;
use crate::shared::Shared;

/// Elements per message; well below the message size limit.
const ELEMENTS: usize = 500;

/// Elements scanned per hold of the queue's lock.
const SCAN_LIMIT: usize = 20_000;

/// The fingerprint of each element as last sent to one watcher.
#[derive(Debug, Default)]
struct Watcher {
    fingerprints: Vec<u64>,
    next: usize,
}

struct Scan {
    row: wire::JobRow,
    changed: Vec<wire::Element>,
    /// The scan stopped before the last element.
    has_more: bool,
    over: bool,
}

/// A fingerprint of an element's visible state; 0 if it was never launched.
fn fingerprint(element: &Element) -> u64 {
    let Some(current) = element.current.as_deref() else {
        // Its details were evicted, or it was never launched.
        return if element.attempts > 0 {
            u64::from(element.attempts) << 16 | (element.state as u64 + 1)
        } else {
            0
        };
    };
    let seen = [
        true,
        current.started.0 != 0,
        current.ended.0 != 0,
        !current.reason.is_empty(),
        !current.message.is_empty(),
        current.usage.is_some(),
    ];
    let seen = seen.iter().fold(0, |all, one| all << 1 | u64::from(*one));
    u64::from(current.attempt) << 32
        | u64::from(element.attempts) << 16
        | seen << 8
        | (element.state as u64 + 1)
}

impl Watcher {
    /// Scans a bounded number of elements, continuing where the last scan stopped.
    fn scan(&mut self, job: &Job, framework: &str) -> Scan {
        self.fingerprints.resize(job.elements.len(), 0);
        let mut changed = Vec::new();
        let end = self.next.saturating_add(SCAN_LIMIT);
        let mut at = self.next;
        while at < end
            && changed.len() < ELEMENTS
            && let (Some(element), Some(sent)) =
                (job.elements.get(at), self.fingerprints.get_mut(at))
        {
            let now = fingerprint(element);
            if *sent != now {
                *sent = now;
                let element = job.element(at, framework);
                changed.extend(element.filter(|element| element.run.is_some()));
            }
            at = at.saturating_add(1);
        }
        let has_more = at < job.elements.len();
        self.next = if has_more { at } else { 0 };
        Scan {
            row: job.row(),
            changed,
            has_more,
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
    let mut watcher = Watcher::default();
    // The job, once it has left the queue.
    let mut archived: Option<Box<Queue>> = None;
    loop {
        changes.mark_unchanged();
        // A round that begins when the job is over has seen the end of every element.
        let mut over = None;
        loop {
            let mut scan_in = |queue: &Queue| {
                let job = queue.find(&name).ok()?;
                if with_elements {
                    return Some(watcher.scan(job, shared.framework()));
                }
                Some(Scan {
                    row: job.row(),
                    changed: Vec::new(),
                    has_more: false,
                    over: job.is_over(),
                })
            };
            let scan = match &archived {
                Some(queue) => scan_in(queue),
                None => shared.read(scan_in),
            };
            let Some(scan) = scan else {
                if archived.is_none()
                    && let Ok(Some(queue)) = Box::pin(shared.archived_queue(&name)).await
                {
                    archived = Some(Box::new(queue));
                    continue;
                }
                return;
            };
            over.get_or_insert(scan.over);
            if last_row.as_ref() != Some(&scan.row) || !scan.changed.is_empty() {
                let response = wire::WatchResponse {
                    row: Some(scan.row.clone()),
                    elements: scan.changed,
                };
                if sender.send(Ok(response)).await.is_err() {
                    return;
                }
                last_row = Some(scan.row);
            }
            if !scan.has_more {
                break;
            }
        }
        if over == Some(true) {
            return;
        }
        tokio::select! {
            Ok(()) = changes.changed() => {}
            () = shared.closed() => return drop(sender.send(Err(crate::refused::stopping())).await),
        }
    }
}

#[cfg(test)]
mod tests {
    use mete_sdk::model::Timestamp;

    use super::*;
    use crate::job::element::{Attempt, State};

    fn launched(element: &mut Element, at: u64) {
        element.state = State::Running;
        element.current = Some(Box::new(Attempt {
            attempt: 1,
            node: "n1".to_owned(),
            started: Timestamp(at),
            ..Attempt::default()
        }));
    }

    /// The scans of one full pass.
    fn round(watcher: &mut Watcher, job: &Job) -> Vec<Vec<u32>> {
        let mut all = Vec::new();
        loop {
            let scan = watcher.scan(job, "f");
            all.push(scan.changed.iter().map(|element| element.index).collect());
            if !scan.has_more {
                return all;
            }
        }
    }

    #[test]
    fn large_array_is_sent_in_chunks() {
        let (queue, name) = crate::tests::queue_with("0-49999", 0);
        let mut job = queue.find(&name).expect("submitted").clone();
        let mut watcher = Watcher::default();
        assert_eq!(round(&mut watcher, &job).concat(), Vec::<u32>::new());

        for at in 0..job.elements.len() {
            let element = job.elements.get_mut(at).expect("an element");
            launched(element, 0);
        }
        let pieces = round(&mut watcher, &job);
        assert!(pieces.iter().all(|piece| piece.len() <= ELEMENTS));
        assert_eq!(pieces.concat(), job.indices);

        launched(job.elements.get_mut(7).expect("an element"), 12);
        launched(job.elements.get_mut(49_999).expect("an element"), 12);
        let again = round(&mut watcher, &job).concat();
        assert_eq!(again, [job.indices[7], job.indices[49_999]]);
        assert_eq!(round(&mut watcher, &job).concat(), Vec::<u32>::new());
    }
}
