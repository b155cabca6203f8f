//! Answers `Get` and `Query` for jobs that are named by id, before the whole queue is loaded.
//!
//! Each function returns either such an answer, or `None` once the queue is loaded.

use std::collections::BTreeMap;

use mete_client::Caller;
use mete_proto::batch::v1 as wire;
use tonic::Status;

use super::Api;
use super::list::{self, Wanted};
use super::query::{Position, Query};
use crate::history::Found;
use crate::queue::Queue;
use crate::shared::lookup::numbers_in;
use crate::shared::recovery::Phase;

impl Api {
    async fn answer_early<T>(
        &self,
        numbers: impl Iterator<Item = u64>,
        answer: impl FnOnce(&Queue) -> Option<T>,
    ) -> Result<Option<T>, Status> {
        self.until(Phase::is_connected).await?;
        let early = async { answer(&self.shared.preview(numbers.collect()).await?) };
        tokio::select! {
            biased;
            loaded = self.loaded() => loaded.map(|()| None),
            Some(early) = early => Ok(Some(early)),
        }
    }

    pub(super) async fn get_early(
        &self,
        selector: &str,
        from: usize,
        limit: usize,
    ) -> Result<Option<wire::GetResponse>, Status> {
        let answer = |queue: &Queue| {
            let (name, index) = queue.table().split(selector);
            let job = queue.find(name).ok()?;
            // A name or a prefix could also match jobs that have not been read.
            if name != job.name && name != job.number.to_string() {
                return None;
            }
            let wanted = Wanted {
                selector,
                index,
                from,
                limit,
            };
            let page = list::get(job, wanted, self.shared.framework()).ok()?;
            let is_whole = !page.elements.iter().any(|it| it.details_dropped);
            is_whole.then_some(page)
        };
        self.answer_early(numbers_in(selector), answer).await
    }

    pub(super) async fn query_early(
        &self,
        caller: &Caller,
        request: &wire::QueryRequest,
        from: Position,
    ) -> Result<Option<wire::QueryResponse>, Status> {
        let answer = |queue: &Queue| {
            let (framework, now) = (self.shared.framework(), self.shared.now());
            let query = Query::new(caller, request, framework, now, usize::MAX);
            let page = query.page(queue, from, &Found::default(), &BTreeMap::new());
            // The history database has the details that the store has dropped.
            let allocations = page.jobs.iter().flat_map(|it| &it.allocations);
            let is_whole = !(allocations.flat_map(|it| &it.first)).any(|it| it.details_dropped);
            (is_whole || !request.history).then_some(page)
        };
        self.answer_early(request.ids.iter().copied(), answer).await
    }
}
