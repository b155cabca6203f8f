//! Lists jobs, newest first, and reads no more pages than the selection needs.

use mete_jobs::client::BatchConnection;
use mete_proto::batch::v1::{JobRow, JobState, ListRequest, ListResponse};

use super::missing::MissingPeriods;
use crate::command::Client;
use crate::error::Outcome;

const MIN_PAGE_SIZE: usize = 100;
const MAX_PAGE_SIZE: usize = 1_000;

/// The highest [`Selection::limit`] that one request serves.
pub const ONE_PAGE: usize = MAX_PAGE_SIZE - 1;

/// The states of jobs that have not ended.
pub const ACTIVE_STATES: [JobState; 2] = [JobState::Pending, JobState::Running];

/// The states of jobs that have ended.
pub const ENDED_STATES: [JobState; 8] = [
    JobState::Completed,
    JobState::Failed,
    JobState::Timeout,
    JobState::Cancelled,
    JobState::NodeFail,
    JobState::OutOfMemory,
    JobState::Evicted,
    JobState::Deadline,
];

/// The jobs to list. The default is all that the queue holds.
#[derive(Clone, Debug, Default)]
pub struct Selection {
    /// Empty = all users.
    pub user: String,
    /// Empty = all states.
    pub states: Vec<JobState>,
    /// Of the running jobs, only those with a suspended element.
    pub is_suspended: bool,
    /// A condition that the framework cannot apply.
    pub only: Option<fn(&JobRow) -> bool>,
    /// Also reads the history database.
    pub history: bool,
    /// Only jobs that were submitted at or after this time.
    pub since_ms: u64,
    /// Only jobs that were submitted before this time.
    pub until_ms: Option<u64>,
    /// Only jobs with lower numbers.
    pub below: Option<u64>,
    /// At most this many.
    pub limit: Option<usize>,
}

/// The result of a [`Selection`].
#[derive(Clone, Debug, Default)]
pub struct Listed {
    /// Newest first.
    pub jobs: Vec<JobRow>,
    /// If the limit left jobs out, the [`Selection::below`] that continues with them.
    pub older: Option<u64>,
    /// The periods from which the list may lack jobs.
    pub missing: MissingPeriods,
}

/// Fetches the selected jobs.
pub async fn list(client: &Client, selection: &Selection) -> Outcome<Listed> {
    list_on(&BatchConnection::open(&client.cluster).await?, selection).await
}

/// The same on an open connection.
pub async fn list_on(batch: &BatchConnection, selection: &Selection) -> Outcome<Listed> {
    let ask = |request| {
        let page = batch.ask(|mut batch| async move { batch.list(request).await });
        async { Ok(page.await?) }
    };
    collect(selection, ask).await
}

fn number(row: &JobRow) -> u64 {
    let digits = row.job.rsplit('-').next();
    digits.and_then(|it| it.parse().ok()).unwrap_or(0)
}

/// The token of a page is the number below which it starts.
fn token(below: Option<u64>) -> String {
    below.map(|it| it.to_string()).unwrap_or_default()
}

/// Reads pages, and gathers their missing periods.
struct Pages<A> {
    ask: A,
    history: bool,
    missing: MissingPeriods,
}

impl<A: Fn(ListRequest) -> F, F: Future<Output = Outcome<ListResponse>>> Pages<A> {
    async fn read(&mut self, mut request: ListRequest) -> Outcome<ListResponse> {
        request.history = self.history && !self.missing.is_temporary();
        let mut page = (self.ask)(request).await?;
        self.missing.add(std::mem::take(&mut page.missing));
        Ok(page)
    }

    /// The number of the newest job below `below`, unless it was submitted before `until_ms`.
    async fn late_job(&mut self, below: Option<u64>, until_ms: u64) -> Outcome<Option<u64>> {
        let request = ListRequest {
            page_token: token(below),
            page_size: 1,
            ..ListRequest::default()
        };
        let jobs = self.read(request).await?.jobs;
        let late = jobs.first().filter(|it| it.submitted_ms >= until_ms);
        Ok(late.map(number))
    }

    /// Bisects for the first job that was submitted at or after a time, since numbers grow with it.
    async fn first_since(&mut self, time_ms: u64) -> Outcome<Option<u64>> {
        let Some(mut high) = self.late_job(None, time_ms).await? else {
            return Ok(None);
        };
        let mut low = 0;
        while low < high {
            let middle = low + (high - low).div_ceil(2);
            match self.late_job(Some(middle), time_ms).await? {
                Some(number) => high = number.min(middle - 1),
                None => low = middle,
            }
        }
        Ok(Some(high))
    }
}

async fn collect<F>(selection: &Selection, ask: impl Fn(ListRequest) -> F) -> Outcome<Listed>
where
    F: Future<Output = Outcome<ListResponse>>,
{
    let mut pages = Pages {
        ask,
        history: selection.history,
        missing: MissingPeriods::default(),
    };
    let first_late = match selection.until_ms {
        Some(until_ms) => pages.first_since(until_ms).await?,
        None => None,
    };
    let mut page_token = token(first_late.into_iter().chain(selection.below).min());
    let (mut jobs, limit) = (Vec::new(), selection.limit.unwrap_or(usize::MAX));
    let period = selection.since_ms..selection.until_ms.unwrap_or(u64::MAX);
    let is_selected = |it: &JobRow| {
        period.contains(&it.submitted_ms)
            && selection.only.is_none_or(|has| has(it))
            && (!selection.is_suspended || it.state() != JobState::Running || it.suspended > 0)
    };
    loop {
        // One more than the limit shows whether any is left out.
        let wanted = (limit - jobs.len()).saturating_add(1);
        let request = ListRequest {
            user: selection.user.clone(),
            states: selection.states.iter().copied().map(i32::from).collect(),
            page_token,
            page_size: u32::try_from(wanted.clamp(MIN_PAGE_SIZE, MAX_PAGE_SIZE)).unwrap_or(0),
            ..ListRequest::default()
        };
        let page = pages.read(request).await?;
        let oldest = page.jobs.last();
        let is_past = oldest.is_some_and(|it| it.submitted_ms < selection.since_ms);
        jobs.extend(page.jobs.into_iter().filter(is_selected));
        page_token = page.next_page_token;
        if page_token.is_empty() || is_past || jobs.len() > limit {
            break;
        }
    }
    let is_cut = jobs.len() > limit;
    jobs.truncate(limit);
    let (last, mut missing) = (jobs.last().filter(|_| is_cut), pages.missing);
    missing.retain_since(last.map_or(selection.since_ms, |it| it.submitted_ms));
    Ok(Listed {
        older: last.map(number),
        jobs,
        missing,
    })
}

#[cfg(test)]
mod tests {
    use std::cell::RefCell;

    use futures_util::FutureExt as _;
    use mete_proto::batch::v1::MissingPeriod;

    use super::*;

    /// Lists from a million jobs with even numbers, each submitted at ten times its number.
    fn run(selection: &Selection, missing: &[MissingPeriod]) -> (Listed, Vec<ListRequest>) {
        let requests = RefCell::new(Vec::new());
        let ask = |request: ListRequest| {
            let below = request.page_token.parse().unwrap_or(2_000_001_u64);
            let numbers = (1..below).rev().filter(|it| it % 2 == 0);
            let row = |number| JobRow {
                job: format!("a-{number}"),
                submitted_ms: number * 10,
                ..JobRow::default()
            };
            let jobs: Vec<_> = numbers.take(request.page_size as usize).map(row).collect();
            requests.borrow_mut().push(request);
            std::future::ready(Ok(ListResponse {
                next_page_token: token(jobs.last().map(number).filter(|it| *it > 2)),
                jobs,
                missing: missing.to_vec(),
            }))
        };
        let listed = collect(selection, ask).now_or_never().expect("no wait");
        (listed.expect("a list"), requests.into_inner())
    }

    fn numbers(listed: &Listed) -> Vec<u64> {
        listed.jobs.iter().map(number).collect()
    }

    #[test]
    fn stops_at_limit() {
        let mut selection = Selection {
            limit: Some(2),
            ..Selection::default()
        };
        let (listed, requests) = run(&selection, &[]);
        assert_eq!(numbers(&listed), [2_000_000, 1_999_998]);
        assert_eq!((listed.older, requests.len()), (Some(1_999_998), 1));
        selection.below = Some(6);
        let (listed, _) = run(&selection, &[]);
        assert_eq!((numbers(&listed), listed.older), (vec![4, 2], None));
    }

    #[test]
    fn seeks_to_period() {
        for (since_ms, until_ms, expected) in [
            (50_000, 50_040, vec![5_002, 5_000]),
            (50_001, 50_041, vec![5_004, 5_002]),
            (0, 21, vec![2]),
            (0, 20, vec![]),
            (20_000_000, u64::MAX, vec![2_000_000]),
        ] {
            let selection = Selection {
                since_ms,
                until_ms: Some(until_ms),
                ..Selection::default()
            };
            let (listed, requests) = run(&selection, &[]);
            assert_eq!(numbers(&listed), expected);
            assert!(requests.len() < 25, "{}", requests.len());
        }
    }

    #[test]
    fn skips_failed_database() {
        let selection = Selection {
            history: true,
            limit: Some(1_500),
            ..Selection::default()
        };
        let outage = MissingPeriod {
            until_ms: u64::MAX,
            is_temporary: true,
            ..MissingPeriod::default()
        };
        let (listed, requests) = run(&selection, &[outage]);
        assert!(requests.iter().map(|it| it.history).eq([true, false]));
        assert_eq!(listed.missing.warnings().len(), 1);
    }

    #[test]
    fn ignores_older_gaps() {
        let selection = Selection {
            limit: Some(5),
            ..Selection::default()
        };
        let gap = MissingPeriod {
            until_ms: 1_000,
            ..MissingPeriod::default()
        };
        assert!(run(&selection, &[gap]).0.missing.warnings().is_empty());
    }
}
