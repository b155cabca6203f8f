//! Selects jobs by id and by the filters that `squeue`, `sacct` and `scancel` share.

use std::collections::BTreeMap;
use std::sync::Arc;

use mete_common::hostlist;
use mete_jobs::array::Array;
use mete_proto::batch::v1::QueryRequest;

use super::job::{
    COMPLETING, Job, PENDING, REQUEUED, RUNNING, Row, STATES, SUSPENDED, State, ranges,
};
use super::job_fields::license_counts;
use crate::getopt::Parsed;
use crate::values;

/// Valid in a filter, although no job here is ever in them.
const UNUSED_STATES: &str = "BOOT_FAIL BF CONFIGURING CF RESIZING RS RESV_DEL_HOLD RD \
    REQUEUE_FED RF REQUEUE_HOLD RH REVOKED RV SIGNALING SI SPECIAL_EXIT SE STAGE_OUT SO STOPPED ST \
    EXPEDITING";

/// `41`, `41_7`, `41_[1-3]`, `41+1` or `41.0`.
#[derive(Clone, Debug)]
pub struct JobId {
    /// As the user wrote it.
    pub text: String,
    number: u64,
    indices: Option<Vec<u32>>,
    /// A component of a heterogeneous job.
    offset: Option<u32>,
    /// A number, `batch` or `extern`.
    pub step: Option<String>,
}

impl JobId {
    /// Parses ids that are separated by commas or spaces.
    ///
    /// # Errors
    /// One is malformed, or there is none.
    pub fn list(text: &str) -> Result<Vec<Self>, String> {
        let invalid = |id: &str| format!("Invalid job id: {id}");
        let ids = hostlist::split_list(text).map(|id| Self::parse(id).ok_or_else(|| invalid(id)));
        let ids: Vec<Self> = ids.collect::<Result<_, _>>()?;
        if ids.is_empty() {
            Err(invalid(text))
        } else {
            Ok(ids)
        }
    }

    /// The id of a job with all its elements, components and steps.
    pub fn whole(number: u64) -> Self {
        Self {
            text: number.to_string(),
            number,
            indices: None,
            offset: None,
            step: None,
        }
    }

    fn parse(text: &str) -> Option<Self> {
        let (job, step) = match text.split_once('.') {
            Some((job, step @ ("batch" | "extern"))) => (job, Some(step.to_owned())),
            Some((job, step)) => (job, Some(step.parse::<u32>().ok()?.to_string())),
            None => (text, None),
        };
        let (job, offset) = match job.split_once('+') {
            Some((job, offset)) => (job, Some(offset.parse().ok()?)),
            None => (job, None),
        };
        let (number, indices) = job.split_once('_').unwrap_or((job, "*"));
        let bare = indices
            .strip_prefix('[')
            .and_then(|it| it.strip_suffix(']'));
        let indices = match bare.unwrap_or(indices) {
            "*" => None,
            indices => Some(indices.parse::<Array>().ok()?.indices),
        };
        Some(Self {
            text: text.to_owned(),
            number: number.parse().ok()?,
            indices,
            offset,
            step,
        })
    }

    fn names(&self, job: &Job, (index, id): (u32, u64)) -> bool {
        if let Some(offset) = self.offset {
            return self.number == job.number
                && !job.summary.array
                && id.checked_sub(job.number) == Some(offset.into());
        }
        match &self.indices {
            None => self.number == job.number || self.number == id,
            Some(indices) => {
                self.number == job.number
                    && job.summary.array
                    && indices.binary_search(&index).is_ok()
            }
        }
    }
}

/// The conditions of a command line. One that is given with an empty list matches nothing, so an
/// unset shell variable never selects every job.
#[derive(Clone, Debug, Default)]
pub struct Filter {
    ids: BTreeMap<u64, Vec<JobId>>,
    /// Owners, by name.
    pub users: Option<Vec<String>>,
    /// The owner to leave out.
    pub except_user: Option<String>,
    /// Job names.
    pub names: Option<Vec<String>>,
    /// Current states.
    pub states: Option<Vec<State>>,
    partitions: Option<Vec<String>>,
    accounts: Option<Vec<String>>,
    qos: Option<Vec<String>>,
    wckeys: Option<Vec<String>>,
    nodes: Option<Vec<String>>,
    licenses: Option<Vec<String>>,
    reservations: Option<Vec<String>>,
    reasons: Option<Vec<String>>,
    constraints: Option<Vec<String>>,
    running_over_ms: Option<u64>,
    running_under_ms: Option<u64>,
}

/// The values of all occurrences of an option, joined by commas.
pub fn joined(options: &Parsed, long: &str) -> Option<String> {
    let values = options.options.iter().filter(|it| it.0 == long);
    values
        .map(|it| it.1.clone())
        .reduce(|all, next| all + "," + &next)
}

fn known_states() -> impl Iterator<Item = State> {
    STATES
        .iter()
        .map(|it| it.1)
        .chain([COMPLETING, SUSPENDED, REQUEUED])
}

/// Lists the states that a filter may name, one per line.
pub fn state_help() -> String {
    let unused = UNUSED_STATES.split(' ').filter(|it| it.len() > 2);
    Vec::from_iter(known_states().map(|it| it.0).chain(unused)).join("\n") + "\n"
}

fn read_states(names: &str) -> Result<Vec<State>, String> {
    let mut states = Vec::new();
    for given in names.split(',') {
        let (name, count) = (given.to_uppercase(), states.len());
        states.extend(known_states().filter(|it| [it.0, it.1, "ALL"].contains(&name.as_str())));
        if states.len() == count && !UNUSED_STATES.split(' ').any(|it| it == name) {
            return Err(format!("Invalid job state specified: {given}"));
        }
    }
    Ok(states)
}

/// The name of a user who is given by name or by uid.
pub fn user_name(given: String) -> String {
    let user = given.parse().ok().and_then(uzers::get_user_by_uid);
    user.map_or(given, |it| it.name().to_string_lossy().into_owned())
}

impl Filter {
    /// Reads the filter options.
    ///
    /// # Errors
    /// An id, a state or a node list is malformed.
    pub fn read(options: &Parsed) -> Result<Self, String> {
        let list = |long| {
            let values = joined(options, long)?;
            let values = values.split(',').filter(|it| !it.is_empty());
            Some(values.map(str::to_owned).collect::<Vec<_>>())
        };
        let ids = joined(options, "jobs")
            .map(|it| JobId::list(&it))
            .transpose()?;
        let time = |long| options.get(long).map(values::time_limit).transpose();
        let filter = Self {
            ids: BTreeMap::new(),
            except_user: None,
            running_over_ms: time("running-over")?,
            running_under_ms: time("running-under")?,
            users: list("users").map(|it| it.into_iter().map(user_name).collect()),
            names: list("names"),
            states: joined(options, "states")
                .map(|it| read_states(&it))
                .transpose()?,
            partitions: list("partitions"),
            accounts: list("accounts"),
            qos: list("qos"),
            wckeys: list("wckeys"),
            licenses: list("licenses"),
            reservations: list("reservation"),
            reasons: list("reason"),
            constraints: list("constraints"),
            nodes: joined(options, "nodelist")
                .map(|it| hostlist::expand(&it))
                .transpose()?,
        };
        Ok(filter.with_ids(&ids.unwrap_or_default()))
    }

    /// Adds ids to select.
    #[must_use]
    pub fn with_ids(mut self, ids: &[JobId]) -> Self {
        for id in ids {
            self.ids.entry(id.number).or_default().push(id.clone());
        }
        self
    }

    /// The number of distinct jobs that are selected by id.
    pub fn id_count(&self) -> usize {
        self.ids.len()
    }

    /// The part of the filter that the framework applies.
    pub fn request(&self, ended_after_ms: u64) -> QueryRequest {
        QueryRequest {
            ids: self.ids.keys().copied().collect(),
            users: self.users.clone().unwrap_or_default(),
            names: self.names.clone().unwrap_or_default(),
            ended_after_ms,
            ..QueryRequest::default()
        }
    }

    fn ids_of<'a>(&'a self, job: &'a Job, member: (u32, u64)) -> impl Iterator<Item = &'a JobId> {
        let numbers =
            std::iter::once(job.number).chain((member.1 != job.number).then_some(member.1));
        let ids = numbers.filter_map(|it| self.ids.get(&it)).flatten();
        ids.filter(move |id| id.names(job, member))
    }

    /// The matching part of a row, regardless of steps.
    pub fn narrow(&self, mut row: Row) -> Option<Row> {
        let job = &row.job;
        let allows = |list: &Option<Vec<String>>, value: &str| {
            list.as_ref()
                .is_none_or(|list| list.iter().any(|it| it == value))
        };
        row.members
            .retain(|it| self.ids.is_empty() || self.ids_of(job, *it).next().is_some());
        let elapsed_ms = || row.elapsed_seconds().unwrap_or(0) * 1_000;
        let matches = !row.members.is_empty()
            && allows(&self.users, &job.spec.user)
            && self.except_user.as_ref() != Some(&job.spec.user)
            && self
                .running_over_ms
                .is_none_or(|it| row.is_running() && elapsed_ms() >= it)
            && self
                .running_under_ms
                .is_none_or(|it| row.is_running() && elapsed_ms() < it)
            && allows(&self.names, job.name())
            && row
                .partition()
                .split(',')
                .any(|it| allows(&self.partitions, it))
            && allows(&self.accounts, &job.account)
            && allows(&self.qos, job.qos())
            && allows(
                &self.wckeys,
                job.request.recorded.get("wckey").map_or("", String::as_str),
            )
            && allows(&self.reservations, &job.spec.reservation)
            && (self.licenses.is_none()
                || license_counts(&row).any(|it| allows(&self.licenses, it.0)))
            && self.constraints.iter().flatten().all(|wanted| {
                let given = job.request.recorded.get("constraint");
                given.is_some_and(|it| it.split(['&', '|', ',']).any(|it| it == wanted))
            })
            && (self.nodes.is_none()
                || row
                    .allocation
                    .nodes
                    .iter()
                    .any(|it| allows(&self.nodes, it)))
            && self
                .states
                .as_ref()
                .is_none_or(|it| it.contains(&row.state()));
        matches.then_some(row)
    }

    /// Whether the row has one of the selected reasons. Those of waiting rows must have been fetched.
    pub fn allows_reason(&self, row: &Row) -> bool {
        let is_it = |it: &String| it.eq_ignore_ascii_case(row.reason());
        self.reasons.as_ref().is_none_or(|it| it.iter().any(is_it))
    }

    /// Whether the row is selected by its own id, and not only by that of its heterogeneous job.
    pub fn allows_component(&self, row: &Row) -> bool {
        let mut ids = row.members.iter().flat_map(|it| self.ids_of(&row.job, *it));
        self.ids.is_empty()
            || row.component().is_none()
            || ids.any(|id| id.offset.is_some() || id.number == row.numeric_id())
    }

    /// Whether an id asks for this row's step, or for its whole job.
    pub fn allows_step(&self, row: &Row) -> bool {
        let step = row.step.as_ref().map(|it| &it.id);
        let mut ids = row.members.iter().flat_map(|it| self.ids_of(&row.job, *it));
        self.ids.is_empty() || ids.any(|id| id.step.is_none() || id.step.as_ref() == step)
    }

    /// What to act on for the selected rows: one target per id, or per job if there are no ids.
    /// Also returns the ids that name none of the rows.
    pub fn targets(&self, rows: &[Row]) -> (Vec<Target>, Vec<JobId>) {
        let mut unmatched: BTreeMap<_, _> = self
            .ids
            .values()
            .flatten()
            .map(|it| (it.text.as_str(), it))
            .collect();
        let mut targets = Vec::new();
        for rows in rows.chunk_by(|a, b| a.job.number == b.job.number) {
            let job = &rows[0].job;
            let whole = JobId::whole(job.number);
            let mut by_id = BTreeMap::new();
            for member in rows.iter().flat_map(|it| &it.members) {
                for id in self
                    .ids_of(job, *member)
                    .chain(self.ids.is_empty().then_some(&whole))
                {
                    by_id
                        .entry(&id.text)
                        .or_insert((id, Vec::new()))
                        .1
                        .push(*member);
                }
            }
            for (id, mut members) in by_id.into_values() {
                unmatched.remove(id.text.as_str());
                members.sort_unstable();
                let is_whole = id.number == job.number
                    && id.indices.is_none()
                    && self.states.is_none()
                    && self.nodes.is_none();
                let mut selector = job.summary.job.clone();
                if job.summary.array && !is_whole {
                    selector = format!("{selector}/{}", ranges(&members));
                }
                targets.push(Target {
                    id: id.clone(),
                    job: Arc::clone(job),
                    selector,
                });
            }
        }
        (targets, unmatched.into_values().cloned().collect())
    }
}

/// A job or some of its elements, to cancel, signal or change.
#[derive(Clone, Debug)]
pub struct Target {
    /// The id that selected it.
    pub id: JobId,
    /// The whole job.
    pub job: Arc<Job>,
    /// Its name in the batch API.
    pub selector: String,
}

impl Target {
    /// Whether its id names a component of a heterogeneous job other than the first.
    pub fn is_later_component(&self) -> bool {
        let is_other = self.id.number != self.job.number && !self.job.summary.array;
        is_other || self.id.offset.is_some_and(|it| it > 0)
    }
}

/// Whether a row was in one of `states`, or by default in any, between two times.
pub fn was_in_state(row: &Row, states: Option<&[State]>, from_ms: u64, to_ms: u64) -> bool {
    let (submitted, started) = (row.job.summary.submitted_ms, row.element.started_ms);
    // An end that is no longer kept lies within the life of the job.
    let (earliest_end, latest_end) = match (row.ended_ms(), row.job.summary.ended_ms) {
        _ if row.is_active() => (u64::MAX, u64::MAX),
        (0, 0) => (submitted, row.job.now_ms),
        (0, job) => (submitted, job),
        (ms, _) => (ms, ms),
    };
    let overlaps = |first, last| first <= to_ms && last >= from_ms;
    let was_in = |state: &State| match *state {
        PENDING => overlaps(submitted, if started > 0 { started } else { latest_end }),
        RUNNING => (started > 0 || row.state() == RUNNING) && overlaps(started, latest_end),
        SUSPENDED => row.state() == SUSPENDED && overlaps(started, latest_end),
        state => state == row.state() && overlaps(earliest_end, latest_end),
    };
    states.map_or(overlaps(submitted, latest_end), |it| it.iter().any(was_in))
}
