//! The table of all jobs, with the indexes that resolve names, idempotency keys and run ids.
//!
//! A job's id is its name and a number: `train-41`. The order of matching is the id, the number,
//! an element (`41_7`), the name, and last a prefix. The id or number of a forgotten job is never
//! tried as a prefix.

use std::collections::{BTreeMap, BTreeSet};
use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::ops::Range;

use mete_common::clock::Step;
use mete_jobs::array::read_indices;
use mete_jobs::submit::job::name_of;
use mete_sdk::model::{Span, Timestamp};
use mete_sdk::{Code, RunId, TaskUpdate};

use crate::job::element::{Attempt, State};
use crate::job::{Job, Ownership};
use crate::refused::Refused;

/// All jobs by number, ended ones included.
#[derive(Debug, Default)]
pub(crate) struct JobTable {
    jobs: BTreeMap<u64, Box<Job>>,
    by_name: BTreeMap<String, u64>,
    /// The jobs by a hash of their idempotency key.
    by_key: BTreeSet<(u64, u64)>,
    /// The unfinished jobs by a hash of their user and full name, and the reverse.
    namesakes: BTreeSet<(u64, u64)>,
    name_hashes: BTreeMap<u64, u64>,
    /// The highest number given out so far.
    last_number: u64,
}

impl JobTable {
    pub(crate) fn get(&self, number: &u64) -> Option<&Job> {
        self.jobs.get(number).map(Box::as_ref)
    }

    pub(crate) fn get_mut(&mut self, number: &u64) -> Option<&mut Job> {
        self.jobs.get_mut(number).map(Box::as_mut)
    }

    /// All jobs, oldest first.
    pub(crate) fn values(&self) -> impl DoubleEndedIterator<Item = &Job> {
        self.jobs.values().map(Box::as_ref)
    }

    /// The jobs in a range of numbers, with those of `others` that the table lacks.
    pub(crate) fn merged<'a>(
        &'a self,
        numbers: Range<u64>,
        others: &'a BTreeMap<u64, Box<Job>>,
    ) -> impl DoubleEndedIterator<Item = &'a Job> {
        let numbers = numbers.start..numbers.end.max(numbers.start);
        let others = others.range(numbers.clone());
        let others = others.filter(|it| !self.jobs.contains_key(it.0));
        // Each of the others starts a section, which the table's jobs continue.
        let mut sections = vec![(None, numbers)];
        for (number, job) in others {
            if let Some((_, last)) = sections.last_mut() {
                let end = std::mem::replace(&mut last.end, *number);
                sections.push((Some(job), *number..end));
            }
        }
        let section = |(first, rest): (Option<&'a Box<Job>>, Range<u64>)| {
            first
                .into_iter()
                .chain(self.jobs.range(rest).map(|it| it.1))
        };
        sections.into_iter().flat_map(section).map(Box::as_ref)
    }

    /// The job that has this number, or an element with this id.
    pub(crate) fn holder_of(&self, id: u64) -> Option<&Job> {
        let (_, job) = self.jobs.range(..=id).next_back()?;
        job.ids().contains(&id).then_some(job)
    }

    /// Whether this id was given to a job or an element that is no longer here.
    pub(crate) fn has_left(&self, id: u64) -> bool {
        id <= self.last_number && self.holder_of(id).is_none()
    }

    /// Updates a job's entry among the namesakes, after it has ended or its name has changed.
    pub(crate) fn index_name(&mut self, number: u64) {
        if let Some(hash) = self.name_hashes.remove(&number) {
            self.namesakes.remove(&(hash, number));
        }
        if let Some(hash) = self.get(&number).filter(|it| !it.is_over()).map(name_hash) {
            self.name_hashes.insert(number, hash);
            self.namesakes.insert((hash, number));
        }
    }

    /// The oldest unfinished job with the same name and user.
    pub(crate) fn first_namesake(&self, job: &Job) -> Option<u64> {
        let hash = name_hash(job);
        let numbers = self.namesakes.range((hash, 0)..=(hash, u64::MAX));
        let mut jobs = numbers.filter_map(|(_, number)| self.get(number));
        let first = jobs.find(|it| {
            !it.is_over() && it.full_name() == job.full_name() && it.spec.user == job.spec.user
        });
        first.map(|it| it.number)
    }

    /// An element's current attempt.
    pub(crate) fn attempt_mut(&mut self, number: u64, at: usize) -> Option<&mut Attempt> {
        self.get_mut(&number)?
            .elements
            .get_mut(at)?
            .current
            .as_deref_mut()
    }

    pub(crate) fn values_mut(&mut self) -> impl Iterator<Item = &mut Job> {
        self.jobs.values_mut().map(Box::as_mut)
    }

    pub(crate) fn last_number(&self) -> u64 {
        self.last_number
    }

    pub(crate) fn next_number(&self) -> u64 {
        self.last_number.saturating_add(1)
    }

    /// Makes new jobs get numbers above this one.
    pub(crate) fn skip_to(&mut self, number: u64) {
        self.last_number = self.last_number.max(number);
    }

    /// The number of the job with exactly this id.
    pub(crate) fn number_of(&self, id: &str) -> Option<u64> {
        self.by_name.get(id).copied()
    }

    /// The number of the session that runs a job's tasks.
    pub(crate) fn session_of(&self, number: u64) -> Option<u64> {
        self.number_of(&self.get(&number)?.spec.in_session)
    }

    /// The job that was submitted with this idempotency key. An empty key matches none.
    pub(crate) fn by_key(&self, owner: &str, key: &str) -> Option<&Job> {
        let hash = key_hash(key);
        let numbers = self.by_key.range((hash, 0)..=(hash, u64::MAX));
        let mut jobs = numbers.filter_map(|(_, number)| self.get(number));
        jobs.rfind(|job| job.key == key && key_owner(job) == owner)
    }

    pub(crate) fn insert(&mut self, job: Box<Job>) {
        self.last_number = self.last_number.max(*job.ids().end());
        self.by_name.insert(job.name.clone(), job.number);
        if !job.key.is_empty() {
            self.by_key.insert((key_hash(&job.key), job.number));
        }
        self.jobs.insert(job.number, job);
    }

    pub(crate) fn remove(&mut self, number: u64) -> Option<Box<Job>> {
        let job = self.jobs.remove(&number)?;
        self.index_name(number);
        self.by_name.remove(&job.name);
        self.by_key.remove(&(key_hash(&job.key), number));
        Some(job)
    }

    /// The job number and position of a run's element.
    pub(crate) fn locate(&self, run: &RunId) -> Option<(u64, usize)> {
        let task = run.task.as_str();
        let (name, index) = match task.split_once('/') {
            Some((name, index)) => (name, index.parse().ok()?),
            None => (task, 0),
        };
        let number = *self.by_name.get(name)?;
        let job = self.jobs.get(&number)?;
        Some((number, job.position(index)?))
    }

    /// A job by its id, its name, or a unique prefix.
    ///
    /// # Errors
    /// `NOT_FOUND`, or `AMBIGUOUS` with candidates.
    pub(crate) fn find(&self, name: &str) -> Result<&Job, Refused> {
        let number = match self.by_name.get(name) {
            Some(number) => *number,
            None => match self.numbered(name).or_else(|| self.called(name)) {
                Some(number) => number,
                None if self.is_forgotten(name) => return Err(not_in_queue(name)),
                None => self.by_prefix(name)?,
            },
        };
        let lost = || Refused::new(Code::Internal, "the job index is inconsistent");
        self.get(&number).ok_or_else(lost)
    }

    /// The only job with exactly this name, or among several, the only unfinished one.
    fn called(&self, name: &str) -> Option<u64> {
        // An id has only what fits of a name such as `lr=0.1`.
        let in_full = || self.with_id_name(&name_of(name), |job| job.full_name() == name);
        self.with_id_name(name, |_| true).or_else(in_full)
    }

    fn with_id_name(&self, name: &str, wanted: impl Fn(&Job) -> bool) -> Option<u64> {
        let ids = format!("{name}-");
        let is_number = |rest: &str| rest.bytes().all(|byte| byte.is_ascii_digit());
        let jobs = self.by_name.range(ids.clone()..);
        let jobs = jobs.take_while(|(id, _)| id.starts_with(&ids));
        let jobs = jobs.filter(|(id, _)| id.strip_prefix(&ids).is_some_and(is_number));
        let jobs = jobs.map(|(_, number)| *number);
        let jobs = jobs.filter(|number| self.get(number).is_some_and(&wanted));
        let is_open = |number: &u64| self.get(number).is_some_and(|job| !job.is_over());
        only(jobs.clone()).or_else(|| only(jobs.filter(is_open)))
    }

    /// A job by its number alone, as Slurm names jobs, or by the id of an element or a component.
    fn numbered(&self, name: &str) -> Option<u64> {
        Some(self.holder_of(read_number(name)?)?.number)
    }

    /// The array and the index that an element's numeric id stands for.
    pub(crate) fn element(&self, id: &str) -> Option<(&Job, u32)> {
        let id = read_number(id)?;
        let (number, job) = self
            .jobs
            .range(..=id)
            .next_back()
            .filter(|it| it.1.spec.element_ids)?;
        let at = usize::try_from((id - number).checked_sub(1)?).ok()?;
        Some((job, *job.indices.get(at)?))
    }

    /// Rewrites an element's numeric id as `train-41/7`.
    pub(crate) fn spell_out(&self, selector: &str) -> String {
        self.element(selector).map_or_else(
            || selector.to_owned(),
            |(job, index)| format!("{}/{index}", job.name),
        )
    }

    /// Whether `name` could be the id or number of a job that the queue no longer holds.
    fn is_forgotten(&self, name: &str) -> bool {
        let number = read_number(name.rsplit_once('-').map_or(name, |(_, number)| number));
        number
            .is_some_and(|it| (1..=self.last_number).contains(&it) && !self.jobs.contains_key(&it))
    }

    /// Splits `train-41/1-3`, `train-41_7` or `41_7` into a job and its elements.
    pub(crate) fn split<'a>(&self, selector: &'a str) -> (&'a str, Option<&'a str>) {
        let by_underscore = || {
            let (job, range) = selector.rsplit_once('_')?;
            let is_range = range.starts_with(|first: char| first.is_ascii_digit())
                && !range.contains(char::is_alphabetic);
            (is_range && self.is_id(job) && !self.is_id(selector)).then_some((job, range))
        };
        let split = selector.split_once('/').or_else(by_underscore);
        split.map_or((selector, None), |(job, range)| (job, Some(range)))
    }

    fn is_id(&self, name: &str) -> bool {
        self.by_name.contains_key(name) || self.numbered(name).is_some()
    }

    /// Like [`Self::find`], but rejects prefixes, so that a typo cannot change another job.
    pub(crate) fn named(&self, name: &str) -> Result<&Job, Refused> {
        let job = self.find(name)?;
        let number = Some(job.number);
        if job.name == name || self.numbered(name) == number || self.called(name) == number {
            return Ok(job);
        }
        let detail = format!(
            "'{name}' is not a full job name; did you mean {}?",
            job.name
        );
        Err(Refused::new(Code::Ambiguous, detail))
    }

    fn by_prefix(&self, prefix: &str) -> Result<u64, Refused> {
        if prefix.is_empty() {
            // An unset variable must not name whatever job happens to be the only one.
            return Err(Refused::field("job", "the job name is empty"));
        }
        let matches: Vec<(&String, &u64)> = self
            .by_name
            .range(prefix.to_owned()..)
            .take_while(|(name, _)| name.starts_with(prefix))
            .take(6)
            .collect();
        match matches.as_slice() {
            [(_, number)] => Ok(**number),
            [] => Err(no_job(prefix)),
            several => {
                let names: Vec<&str> = several
                    .iter()
                    .take(5)
                    .map(|(name, _)| name.as_str())
                    .collect();
                Err(Refused::new(
                    Code::Ambiguous,
                    format!(
                        "'{prefix}' matches {}; give a longer name",
                        names.join(", ")
                    ),
                ))
            }
        }
    }

    /// The job and the positions of the elements that a selector names.
    pub(crate) fn select(&self, selector: &str) -> Result<(u64, Vec<usize>), Refused> {
        let selector = &self.spell_out(selector);
        let (name, range) = self.split(selector);
        if self.element(name).is_some() {
            return Err(no_job(selector));
        }
        let job = self.named(name)?;
        // `41_2-50` may also be the id of a later job named `41_2`, which has been forgotten.
        if let Some(range) = range.filter(|_| !selector.contains('/'))
            && let Some(last) = range.split_once('-').and_then(|(_, it)| read_number(it))
            && last > job.number
            && self.is_forgotten(selector)
        {
            let detail = format!(
                "'{selector}' may name a purged job; to select elements, use {name}/{range}"
            );
            return Err(Refused::new(Code::Ambiguous, detail));
        }
        let Some(range) = range else {
            return Ok((job.number, (0..job.elements.len()).collect()));
        };
        let indices =
            read_indices(range).map_err(|error| Refused::field("jobs", error.to_string()))?;
        let positions: Vec<usize> = indices
            .iter()
            .filter_map(|index| job.position(*index))
            .collect();
        if positions.is_empty() {
            return Err(Refused::new(
                Code::NotFound,
                format!("job '{}' has no element {range}", job.name),
            ));
        }
        Ok((job.number, positions))
    }

    /// The job with exactly this id.
    pub(crate) fn by_id(&self, name: &str) -> Option<&Job> {
        self.get(&self.number_of(name)?)
    }

    /// The job whose claim places this one's elements.
    pub(crate) fn placed_by(&self, job: &Job) -> u64 {
        self.session_of(job.number).unwrap_or(job.number)
    }

    /// The attempt of an element's run, unless it has ended.
    pub(crate) fn live_attempt(&self, run: &RunId) -> Option<&Attempt> {
        let (number, at) = self.locate(run)?;
        let element = self.get(&number)?.elements.get(at)?;
        let is_live = matches!(element.state, State::Running | State::Cancelling);
        element
            .current
            .as_deref()
            .filter(|_| is_live && element.attempt() == run.attempt)
    }

    /// Whether this attempt has been launched and is not over.
    pub(crate) fn is_running(&self, run: &RunId) -> bool {
        let element = self
            .locate(run)
            .and_then(|(number, at)| self.get(&number)?.elements.get(at));
        element.is_some_and(|it| it.state == State::Running && it.attempt() == run.attempt)
    }

    /// The time of a status on the queue's clock. Its sender's time is used if it is plausible,
    /// because the status may have been under way for long.
    pub(crate) fn local_time(&self, update: &TaskUpdate, now: Timestamp) -> Timestamp {
        let mut earliest = Timestamp(0);
        if let Some((number, at)) = self.locate(&update.run())
            && let Some(job) = self.get(&number)
        {
            let current = job.elements.get(at).and_then(|it| it.current.as_deref());
            let started = current.filter(|it| it.running && it.attempt == update.attempt);
            let ran = Span(update.usage.map_or(0, |usage| usage.wall_ms));
            earliest = started.map_or(job.submitted, |it| it.started.after(ran));
        }
        let plausible = update.at.max(earliest).min(now);
        // A run may start after its node's last heartbeat.
        if super::retry::is_node_loss(update) {
            return plausible;
        }
        Step::between(update.at, plausible).map_or(update.at, |_| now)
    }
}

fn only(mut numbers: impl Iterator<Item = u64>) -> Option<u64> {
    numbers.next().filter(|_| numbers.next().is_none())
}

fn name_hash(job: &Job) -> u64 {
    let mut hasher = DefaultHasher::new();
    (&job.spec.user, job.full_name()).hash(&mut hasher);
    hasher.finish()
}

/// Whose idempotency key a job has. In an open cluster, all users share the empty owner.
fn key_owner(job: &Job) -> &str {
    match job.ownership {
        Ownership::Open => "",
        Ownership::Claimed | Ownership::Verified => &job.spec.user,
    }
}

fn key_hash(key: &str) -> u64 {
    let mut hasher = DefaultHasher::new();
    key.hash(&mut hasher);
    hasher.finish()
}

/// Parses a job number in canonical form, rejecting `01` and `+1`.
fn read_number(text: &str) -> Option<u64> {
    let number: u64 = text.parse().ok()?;
    (number.to_string() == text).then_some(number)
}

fn no_job(name: &str) -> Refused {
    let detail = format!("no job '{name}'; `mete batch list -A` lists all jobs");
    Refused::new(Code::NotFound, detail)
}

fn not_in_queue(name: &str) -> Refused {
    let detail = format!(
        "no job '{name}' in the queue; `mete batch history -A` lists those that have ended and left \
         it, and any missing periods"
    );
    Refused::new(Code::NotFound, detail)
}
