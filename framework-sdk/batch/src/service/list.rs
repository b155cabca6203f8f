//! Answers `List` and `Get`: the summaries of many jobs, and one job in full.

use mete_client::Caller;
use mete_proto::batch::v1 as wire;
use mete_sdk::Code;
use prost::Message as _;

use crate::job::Job;
use crate::refused::Refused;
use crate::service::redact;

/// Size limit of a page of jobs or elements, which always has at least one.
const PAGE_BYTES: usize = 3 << 20;

/// The first of `jobs` that match `request`, as `caller` may see them.
pub(crate) fn page<'a>(
    jobs: impl Iterator<Item = &'a Job>,
    caller: &Caller,
    request: &wire::ListRequest,
    limit: usize,
) -> wire::ListResponse {
    let wanted = |job: &&Job| {
        (request.user.is_empty() || job.spec.user == request.user)
            && (request.states.is_empty() || request.states.contains(&job.state().into()))
    };
    let (mut page, mut bytes, mut last) = (wire::ListResponse::default(), 0, None);
    for job in jobs.filter(wanted) {
        let (size, count) = (
            job.requested(),
            if job.spec.gang {
                job.elements.len() as u64
            } else {
                1
            },
        );
        let row = redact::row(
            caller,
            wire::JobRow {
                nodes: job.nodes(),
                cpu_milli: size.cpu_milli.saturating_mul(count),
                gpu_milli: size.gpu_milli.saturating_mul(count),
                ..job.row()
            },
        );
        bytes += row.encoded_len();
        if let Some(last) = last.replace(job.number)
            && (page.jobs.len() >= limit || bytes > PAGE_BYTES)
        {
            page.next_page_token = last.to_string();
            break;
        }
        page.jobs.push(row);
    }
    page
}

/// The elements that a `Get` asks for.
#[derive(Clone, Copy)]
pub(crate) struct Wanted<'a> {
    /// As the user wrote it.
    pub selector: &'a str,
    /// The index of a single element.
    pub index: Option<&'a str>,
    pub from: usize,
    pub limit: usize,
}

/// A job with one page of its elements.
pub(crate) fn get(
    job: &Job,
    wanted: Wanted<'_>,
    framework: &str,
) -> Result<wire::GetResponse, Refused> {
    let Wanted {
        selector,
        index,
        from,
        limit,
    } = wanted;
    let mut listed = (from..job.elements.len()).filter(|at| job.is_listed(*at));
    let positions: Vec<usize> = match index {
        Some(index) => {
            let index = index.parse().ok().and_then(|index| job.position(index));
            let Some(index) = index else {
                let detail = format!("job '{}' has no element '{selector}'", job.name);
                return Err(Refused::new(Code::NotFound, detail));
            };
            vec![index]
        }
        None => listed.by_ref().take(limit).collect(),
    };
    let mut page = wire::GetResponse {
        row: Some(job.row()),
        spec: Some(job.full_spec().into_owned()),
        past: past(job, from, index.and(positions.first())),
        ..wire::GetResponse::default()
    };
    let (mut bytes, mut next) = (
        page.encoded_len(),
        listed.next().filter(|_| index.is_none()),
    );
    for at in positions {
        if bytes > PAGE_BYTES && !page.elements.is_empty() {
            next = Some(at);
            break;
        }
        let element = job.element(at, framework);
        bytes += element.as_ref().map_or(0, |it| it.encoded_len());
        page.elements.extend(element);
    }
    if let [element] = &page.elements[..] {
        page.files = crate::launch::output_paths(job, element);
    }
    page.next_page_token = next.map(|at| at.to_string()).unwrap_or_default();
    Ok(page)
}

/// Earlier attempts: of all elements on the first page, or of the one requested element.
fn past(job: &Job, from: usize, only: Option<&usize>) -> Vec<wire::PastAttempt> {
    let only = only.and_then(|at| job.indices.get(*at));
    let past = job.attempts.past.iter().filter(|_| from == 0);
    let past = past.filter(|past| only.is_none_or(|index| past.index == *index));
    past.cloned().collect()
}
