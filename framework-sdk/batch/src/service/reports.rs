//! Answers `List`, `Get` and `Query` from the queue and the history database together.
//!
//! The database is read first. A job that has left the queue by the second read was committed
//! before the first, or else both are repeated. The queue's version of a job is the newer one.

use std::collections::BTreeMap;

use mete_client::Caller;
use mete_proto::batch::v1::{self as wire, JobState, MissingPeriod};
use mete_sdk::Code;
use tokio::sync::mpsc;
use tonic::Status;

use super::Api;
use crate::history::{self, Filter, Found, History};
use crate::job::Job;
use crate::queue::Queue;
use crate::refused::Refused;
use crate::service::list::{self, Wanted};
use crate::service::query::{self, Position};

const MAX_TRIES: usize = 5;

/// The jobs in one message of a stream. Decoded, so many still fit in a processor's cache.
const STREAMED_JOBS: usize = 128;

/// What the database has for one page.
#[derive(Default)]
struct Archived {
    found: Found,
    missing: Vec<MissingPeriod>,
    /// The last job number that a query with an end time can match.
    last: Option<u64>,
}

/// The jobs to read.
enum Selection<'a> {
    Ids(&'a [u64]),
    /// From this position on.
    Oldest(Position),
    /// So many below this number.
    Newest(usize, u64),
}

async fn read(
    history: &History,
    (filter, selection): (&Filter<'_>, &Selection<'_>),
    removed_until: u64,
) -> Result<Archived, history::Error> {
    let (mut reader, mut archived) = (history.reader().await?, Archived::default());
    archived.found = match *selection {
        Selection::Ids(ids) => reader.by_ids(ids).await?,
        Selection::Newest(count, below) => {
            let numbers = 0..=below.saturating_sub(1);
            reader.range(filter, numbers, Some(count)).await?
        }
        Selection::Oldest(from) if from.number > 0 => {
            let numbers = from.number..=from.last.unwrap_or(u64::MAX);
            reader.range(filter, numbers, None).await?
        }
        Selection::Oldest(_) => {
            let numbers = reader.numbers(filter).await?;
            archived.last = Some(numbers.as_ref().map_or(0, |it| *it.end()));
            match numbers {
                Some(numbers) => reader.range(filter, numbers, None).await?,
                None => Found::default(),
            }
        }
    };
    let gaps = reader.gaps(removed_until).await?.into_iter();
    archived
        .missing
        .extend(gaps.map(|(from_ms, until_ms)| MissingPeriod {
            from_ms,
            until_ms,
            is_temporary: false,
            cause: "they have left the queue, and this history database lacks them".to_owned(),
        }));
    reader.close().await;
    Ok(archived)
}

impl Api {
    /// Reads the database, and then builds a page from it and the queue.
    async fn with_history<T>(
        &self,
        (filter, selection): (&Filter<'_>, &Selection<'_>),
        build: impl Fn(&Queue, &Archived) -> T,
    ) -> Result<(T, Archived), Refused> {
        let without_database = |queue: &Queue| {
            let is_whole = matches!(selection, Selection::Ids(ids) if !ids.iter().any(|id| queue.table().has_left(*id)));
            is_whole.then(|| build(queue, &Archived::default()))
        };
        if let Some(page) = self.shared.read(without_database) {
            return Ok((page, Archived::default()));
        }
        for _ in 0..MAX_TRIES {
            let (mark, removed_until) = self.shared.read(|it| {
                (
                    it.ended_jobs.history_mark(),
                    it.ended_jobs.removed_until().0,
                )
            });
            let outcome = match &self.shared.history {
                Some(history) => history
                    .reading(read(history, (filter, selection), removed_until))
                    .await
                    .map_err(|error| self.shared.unavailable(&error)),
                None => Err("the framework has no history database".to_owned()),
            };
            let mut archived = outcome.unwrap_or_else(|cause| Archived {
                missing: vec![MissingPeriod {
                    from_ms: 0,
                    until_ms: removed_until,
                    is_temporary: self.shared.history.is_some(),
                    cause,
                }],
                ..Archived::default()
            });
            // A job may end at any time after its submission, so later periods count too.
            let since = filter.ended_after_ms.max(1);
            archived.missing.retain(|it| it.until_ms >= since);
            let page = self
                .shared
                .read(|it| (!it.ended_jobs.has_moved_since(mark)).then(|| build(it, &archived)));
            if let Some(page) = page {
                return Ok((page, archived));
            }
        }
        let detail = "jobs are leaving the queue faster than they can be listed; try again";
        Err(Refused::new(Code::Busy, detail))
    }

    pub(super) async fn list_jobs(
        &self,
        caller: &Caller,
        request: &wire::ListRequest,
        (limit, below): (usize, u64),
    ) -> Result<wire::ListResponse, Refused> {
        let build = |queue: &Queue, found: &Found| {
            let lowest = found.stopped_at.unwrap_or(0);
            let jobs = queue.table().merged(lowest..below, &found.jobs).rev();
            // The queue may have dropped the details of a job that it still has.
            let jobs = jobs.map(|job| match found.jobs.get(&job.number) {
                Some(archived) if archived.ended == job.ended && job.details.is_empty() => archived,
                Some(_) | None => job,
            });
            let mut page = list::page(jobs, caller, request, limit);
            if page.next_page_token.is_empty() && lowest > 0 {
                page.next_page_token = lowest.to_string();
            }
            page
        };
        let states: Vec<JobState> = request.states().collect();
        let is_live = |it: &JobState| matches!(it, JobState::Pending | JobState::Running);
        if !request.history || (!states.is_empty() && states.iter().all(is_live)) {
            return Ok(self.shared.read(|queue| build(queue, &Found::default())));
        }
        let user = Some(request.user.clone()).filter(|it| !it.is_empty());
        let filter = Filter {
            users: user.as_slice(),
            states: &states,
            ..Filter::default()
        };
        let selection = Selection::Newest(limit + 1, below);
        let build = |queue: &Queue, archived: &Archived| build(queue, &archived.found);
        let (mut page, archived) = self.with_history((&filter, &selection), build).await?;
        // A period is reported once the list has reached it.
        let oldest = page
            .jobs
            .last()
            .filter(|_| !page.next_page_token.is_empty());
        let reached = oldest.map_or(0, |it| it.submitted_ms);
        page.missing = archived.missing;
        page.missing
            .retain(|it| it.is_temporary || it.until_ms >= reached);
        Ok(page)
    }

    pub(super) async fn get_job(
        &self,
        selector: &str,
        from: usize,
        limit: usize,
    ) -> Result<wire::GetResponse, Refused> {
        let get = |job: &Job, index: Option<&str>| {
            list::get(
                job,
                Wanted {
                    selector,
                    index,
                    from,
                    limit,
                },
                self.shared.framework(),
            )
        };
        let first_pass = |queue: &Queue| {
            let selector = queue.table().spell_out(selector);
            let (name, index) = queue.table().split(&selector);
            let job = queue.find(name)?;
            let page = get(job, index)?;
            let is_incomplete =
                self.shared.history.is_some() && page.elements.iter().any(|it| it.details_dropped);
            Ok((
                page,
                is_incomplete.then(|| Box::new(job.clone())),
                index.map(str::to_owned),
            ))
        };
        let (page, incomplete, index) = self.shared.look_up(selector, first_pass).await?;
        let Some(job) = incomplete else {
            return Ok(page);
        };
        let completed = self.shared.completed(job).await;
        completed.map_or(Ok(page), |job| get(&job, index.as_deref()))
    }

    /// Sends the pages of a query until the last one, or until the client has left.
    pub(super) async fn send_pages(
        &self,
        caller: &Caller,
        mut request: wire::QueryRequest,
        pages: &mpsc::Sender<Result<wire::QueryAllResponse, Status>>,
    ) -> Result<(), Status> {
        // Each page with the history reads the database again, and each prepares the filter again.
        let filter = request.ids.len() + request.users.len() + request.names.len();
        while let Ok(permit) = pages.reserve().await {
            let max_jobs = match request.history {
                true => usize::MAX,
                false => STREAMED_JOBS.max(filter),
            };
            let page = Box::pin(self.query_jobs(caller, &request, max_jobs)).await?;
            request.page_token.clone_from(&page.next_page_token);
            // A database that is down would delay every page.
            request.history &= !page.missing.iter().any(|it| it.is_temporary);
            permit.send(Ok(wire::QueryAllResponse { page: Some(page) }));
            if request.page_token.is_empty() {
                break;
            }
        }
        Ok(())
    }

    pub(super) async fn query_jobs(
        &self,
        caller: &Caller,
        request: &wire::QueryRequest,
        max_jobs: usize,
    ) -> Result<wire::QueryResponse, Status> {
        let from: Position = request.page_token.parse()?;
        if let Some(page) = Box::pin(self.query_early(caller, request, from)).await? {
            return Ok(page);
        }
        let (framework, now) = (self.shared.framework(), self.shared.now());
        let query = query::Query::new(caller, request, framework, now, max_jobs);
        let none = BTreeMap::new();
        if !request.history {
            return Ok(self
                .shared
                .read(|queue| query.page(queue, from, &Found::default(), &none)));
        }
        let filter = Filter {
            users: &request.users,
            names: &request.names,
            states: &[],
            ended_after_ms: request.ended_after_ms,
            submitted_before_ms: request.submitted_before_ms,
        };
        let ids: Vec<u64> = query.ids().range(from.number..).copied().collect();
        let selection = match query.ids().is_empty() {
            true => Selection::Oldest(from),
            false => Selection::Ids(&ids),
        };
        let build = |queue: &Queue, archived: &Archived| {
            let from = bounded(from, queue, archived, request.submitted_before_ms);
            let page = query.page(queue, from, &archived.found, &none);
            let incomplete = incomplete_jobs(queue, &archived.found, &page);
            let is_found = |id: &u64| {
                let before = archived.found.jobs.range(..=id).next_back();
                !queue.table().has_left(*id)
                    || before.is_some_and(|it| it.1.ids().contains(id))
                    || archived.found.stopped_at.is_some_and(|last| *id > last)
            };
            (
                page,
                from,
                incomplete,
                !ids.is_empty() && ids.iter().all(is_found),
            )
        };
        let ((mut page, from, incomplete, has_all), mut archived) =
            self.with_history((&filter, &selection), build).await?;
        if has_all {
            archived.missing.clear();
        }
        let mut completed = BTreeMap::new();
        for job in incomplete {
            let Some(job) = self.shared.completed(job).await else {
                break;
            };
            completed.insert(job.number, job);
        }
        if !completed.is_empty() {
            // The first pass has shown which jobs these are, so none that has moved since is missed.
            let again = |queue: &Queue| {
                let is_present = |it: &wire::QueriedJob| {
                    queue.table().holder_of(it.number).is_some()
                        || archived.found.jobs.contains_key(&it.number)
                };
                let is_whole = page.jobs.iter().all(is_present);
                is_whole.then(|| query.page(queue, from, &archived.found, &completed))
            };
            page = self.shared.read(again).unwrap_or(page);
        }
        page.missing = archived.missing;
        Ok(page)
    }
}

/// Adds the last number that a query with an end time can match, so that later pages do not read
/// the rest of the history.
fn bounded(from: Position, queue: &Queue, archived: &Archived, before_ms: u64) -> Position {
    let Some(last) = archived.last.filter(|_| before_ms > 0) else {
        return from;
    };
    let newest = queue.jobs().rev().find(|it| it.submitted.0 <= before_ms);
    Position {
        last: Some(last.max(newest.map_or(0, |it| it.number))),
        ..from
    }
}

/// Copies of the jobs on a page that lack the details of some element.
fn incomplete_jobs(
    queue: &Queue,
    found: &Found,
    page: &wire::QueryResponse,
) -> crate::records::Jobs {
    let lacks = |it: &wire::JobAllocation| it.first.as_ref().is_some_and(|it| it.details_dropped);
    let jobs = page
        .jobs
        .iter()
        .filter(|it| it.allocations.iter().any(lacks));
    let jobs = jobs.filter_map(|it| {
        queue
            .table()
            .merged(it.number..it.number + 1, &found.jobs)
            .next()
    });
    jobs.map(|job: &Job| Box::new(job.clone())).collect()
}
