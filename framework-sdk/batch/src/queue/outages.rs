//! A circuit breaker for failed starts: what used to work and now fails is the cluster's fault.
//!
//! An outage lasts from a failed start until the next start with the same [`Need`] succeeds. Once
//! it leaves a job no node, the jobs with that need wait, and one at a time is let through as a
//! probe. Nothing is stored; a restart learns what has worked from the jobs that it loads.

use std::collections::{BTreeMap, BTreeSet};

use mete_common::clock::Step;
use mete_common::hostlist;
use mete_sdk::Code;
use mete_sdk::model::{Span, Timestamp};

use super::failures::{MAX_NODES, Names};
use super::needs::Need;
use crate::job::table::JobTable;
use crate::job::{Blocked, Job};

/// A job that is launched this soon has not waited, so what it lacks was missing at its submission.
const AT_ONCE: Span = Span::seconds(2);

/// Probes are a quarter of the outage's age apart, within these bounds.
const MIN_PROBE_INTERVAL: Span = Span::seconds(2);
const MAX_PROBE_INTERVAL: Span = Span::minutes(10);

/// What is missing for this long is gone for good. Its probes fit in the attempts of one element.
const MAX_AGE: Span = Span::days(1);

/// Beyond this many needs, the half that was met longest ago is forgotten.
const MAX_NEEDS: usize = 100_000;

const MAX_NAMED_USERS: usize = 5;

#[derive(Debug, Default)]
pub(super) struct Outage {
    pub(super) since: Timestamp,
    pub(super) failed_on: Names,
    user: String,
    /// The last failure, with its node.
    error: String,
    /// Its need has been met before. Otherwise it only follows an outage that has.
    is_proven: bool,
    /// It has left a job no node, and blocks the jobs with its need.
    is_everywhere: bool,
    /// The jobs that it blocks, and those that go on trying. A session stands for its tasks.
    blocked: BTreeSet<u64>,
    probes: BTreeSet<u64>,
    next_probe: Timestamp,
}

impl Outage {
    /// Whether more than a bad node or two explain it.
    fn is_widespread(&self) -> bool {
        self.is_proven && (self.is_everywhere || self.failed_on.len() >= MAX_NODES)
    }

    fn schedule_probe(&mut self, now: Timestamp) {
        let interval = Span(now.since(self.since).0 / 4);
        self.next_probe = now.after(interval.clamp(MIN_PROBE_INTERVAL, MAX_PROBE_INTERVAL));
    }

    /// Whether it still concerns a job that has not ended.
    fn has_jobs(&mut self, jobs: &JobTable) -> bool {
        let is_open = |number: &u64| jobs.get(number).is_some_and(|it| !it.is_over());
        while self.blocked.first().is_some_and(|it| !is_open(it)) {
            self.blocked.pop_first();
        }
        !self.blocked.is_empty() || self.probes.iter().any(is_open)
    }

    /// Lets the oldest job through, and returns it. A job that probes again moves to a new node.
    fn next_probe(&mut self, jobs: &JobTable) -> Option<u64> {
        let may_start = |job: &Job| !job.is_over() && job.blocked.is_none();
        self.probes.retain(|it| jobs.get(it).is_some_and(may_start));
        let probe = self.blocked.pop_first();
        self.probes.extend(probe);
        probe
    }
}

/// The jobs that an outage may have begun or ceased to block.
#[derive(Debug, Default)]
pub(super) struct Affected {
    pub(super) users: BTreeSet<String>,
    pub(super) jobs: BTreeSet<u64>,
}

#[derive(Debug, Default)]
pub(crate) struct Outages {
    /// When each need was last met.
    met: BTreeMap<Need, Timestamp>,
    last_start: Timestamp,
    open: BTreeMap<Need, Outage>,
    pub(super) affected: Affected,
}

impl Outages {
    pub(super) fn clock_stepped(&mut self, step: Step) {
        let outages = self.open.values_mut();
        let times = outages.flat_map(|it| [&mut it.since, &mut it.next_probe]);
        for at in times
            .chain(self.met.values_mut())
            .chain([&mut self.last_start])
        {
            *at = step.apply(*at);
        }
    }

    /// A job's user was known at its submission.
    pub(super) fn submitted(&mut self, job: &Job) {
        self.note_met(Need::account(job), job.submitted);
    }

    /// Records a start, which ends the earlier outages of its needs.
    pub(super) fn started(&mut self, job: &Job, at: Timestamp) {
        self.last_start = self.last_start.max(at);
        self.note_met(Need::mount_point(job), at);
        for need in Need::all(job) {
            self.note_met(need, at);
            if self.open.get(&need).is_some_and(|it| it.since <= at) {
                self.close(need);
            }
        }
    }

    fn note_met(&mut self, need: Need, at: Timestamp) {
        if self.met.len() >= MAX_NEEDS {
            let mut entries = Vec::from_iter(std::mem::take(&mut self.met));
            entries.sort_unstable_by_key(|(_, at)| *at);
            self.met.extend(entries.into_iter().skip(MAX_NEEDS / 2));
        }
        let last = self.met.entry(need).or_default();
        *last = at.max(*last);
    }

    fn close(&mut self, need: Need) {
        if let Some(outage) = self.open.remove(&need).filter(|it| it.is_everywhere) {
            self.affected.users.insert(outage.user);
        }
    }

    /// Records a failed start. Returns its outage, or `None` if it is the job's own fault.
    pub(super) fn failed(
        &mut self,
        (job, need): (&Job, Need),
        (node, message): (&str, &str),
        now: Timestamp,
    ) -> Option<&Outage> {
        let waited = job.started.unwrap_or(now).since(job.submitted);
        let has_waited = job.wait.was_blocked || waited > AT_ONCE;
        let met = self.met.get(&need);
        let is_proven = met.is_some_and(|at| has_waited || *at >= job.submitted)
            || self.open.get(&need).is_some_and(|it| it.is_proven)
            || need.is_mount_point_of(job) && self.met.contains_key(&Need::mount_point(job));
        // A job whose settings never had a chance gets the benefit of the doubt during an outage
        // of its user's other jobs, or of all jobs.
        let explains = |it: &Outage| {
            it.is_widespread() && (it.user == job.spec.user || self.last_start < it.since)
        };
        let is_doubtful = || has_waited && self.open.values().any(explains);
        if !is_proven && !is_doubtful() {
            self.close(need);
            return None;
        }
        for outage in self.open.values_mut() {
            outage.probes.remove(&job.number);
        }
        let outage = self.open.entry(need).or_insert_with(|| Outage {
            since: now,
            user: job.spec.user.clone(),
            next_probe: now.after(MIN_PROBE_INTERVAL),
            ..Outage::default()
        });
        // The message quotes a user's paths, and reaches operators' terminals.
        let message = message.replace(char::is_control, " ");
        outage.error = format!("on node {node}: {message}");
        outage.is_proven = is_proven;
        outage.failed_on.insert(node.to_owned());
        outage.probes.insert(job.number);
        Some(outage)
    }

    /// Records that an outage has left this job no node.
    pub(super) fn trip(&mut self, need: Need, number: u64) {
        let Some(outage) = self.open.get_mut(&need) else {
            return;
        };
        if !std::mem::replace(&mut outage.is_everywhere, true) {
            let (user, error) = (&outage.user, &outage.error);
            tracing::warn!(user, error, "starts fail on every node; the jobs wait");
            self.affected.users.insert(user.clone());
        }
        outage.probes.remove(&number);
        outage.blocked.insert(number);
        self.affected.jobs.insert(number);
    }

    /// Why a job waits, if an outage blocks it. The `owner` of its claim is itself or its session.
    pub(super) fn block(&mut self, job: &Job, owner: &Job) -> Option<Blocked> {
        // The executors that a session already has go on with its tasks.
        let has_executors = job.is_in_session() && !owner.spawns() && owner.counts().running > 0;
        if self.open.is_empty() || has_executors || job.counts().pending == 0 {
            return None;
        }
        let mut needs = [job, owner].into_iter().flat_map(Need::all);
        let need = needs.find(|it| self.open.get(it).is_some_and(|it| it.is_everywhere))?;
        let outage = self.open.get_mut(&need)?;
        // Whoever has made a repair expects a new job to run at once.
        let is_new =
            owner.submitted > outage.since && owner.started.is_none() && !owner.wait.was_blocked;
        if is_new || outage.probes.contains(&owner.number) {
            return None;
        }
        outage.blocked.insert(owner.number);
        let detail = format!("{BLOCKED}, most recently {}", outage.error);
        Some(Blocked::new(Code::StartsFailing, detail))
    }

    pub(super) fn is_probe(&self, number: u64) -> bool {
        let mut outages = self.open.values();
        outages.any(|it| it.is_everywhere && it.probes.contains(&number))
    }

    /// Sends the due probes, and closes the outages that concern no job. Returns the next timer.
    pub(super) fn tick(&mut self, jobs: &JobTable, now: Timestamp) -> Option<Timestamp> {
        let mut over = Vec::new();
        for (need, outage) in &mut self.open {
            if outage.next_probe <= now {
                outage.schedule_probe(now);
                self.affected.jobs.extend(outage.next_probe(jobs));
            }
            let has_expired = now.since(outage.since) > MAX_AGE;
            if has_expired {
                self.met.remove(need);
                let waiting = outage.blocked.iter().chain(&outage.probes);
                let mut waiting = waiting.filter_map(|it| jobs.get(it));
                if let Some(job) = waiting.find(|it| need.is_mount_point_of(it)) {
                    self.met.remove(&Need::mount_point(job));
                }
            }
            if has_expired || !outage.has_jobs(jobs) {
                over.push(*need);
            }
        }
        over.into_iter().for_each(|need| self.close(need));
        self.open.values().map(|it| it.next_probe).min()
    }

    /// Since when starts have failed, and whose. The error names a user's files, so it is optional.
    pub(crate) fn report(&self, with_error: bool) -> Option<(Timestamp, String)> {
        let outages = || self.open.values().filter(|it| it.is_widespread());
        let oldest = outages().min_by_key(|it| it.since)?;
        let users: BTreeSet<&str> = outages().map(|it| it.user.as_str()).collect();
        let mut named = Vec::from_iter(users.iter().copied().take(MAX_NAMED_USERS));
        named.extend((users.len() > named.len()).then_some("others"));
        let nodes = Vec::from_iter(oldest.failed_on.iter().map(String::as_str));
        let (users, nodes) = (named.join(", "), hostlist::compress(&nodes));
        let mut text = format!("the jobs of {users} cannot start on {nodes}");
        if with_error {
            text += &format!("; the last error was {}", oldest.error);
        }
        Some((oldest.since, text))
    }
}

/// What all users may know about a job that an outage blocks.
pub(crate) const BLOCKED: &str = "starts that used to work fail on every node";
