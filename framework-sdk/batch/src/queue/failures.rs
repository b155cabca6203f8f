//! Where one job has failed: decides whether a start that has never worked is tried again, and which
//! nodes the next attempts avoid. None of it is stored; after a restart, a bad node costs one more attempt.

use std::collections::{BTreeMap, BTreeSet};

use mete_common::clock::Step;
use mete_common::hostlist;
use mete_sdk::model::task::ExecFailure;
use mete_sdk::model::{Span, Timestamp};

use crate::allocation::inventory::Node;
use crate::job::Job;
use crate::job::retry::backoff;
use crate::launch::alternatives;

/// Failed starts in a row if their cause may pass. The backoffs between them add up to 31 s.
pub(super) const MAX_ATTEMPTS: u8 = 6;

/// This many nodes that cannot execute a job, and none that can, rule out the node as the cause.
pub(super) const MAX_NODES: usize = 3;

/// How long an element first waits for another node before it tries the same one again.
const FIRST_WAIT: Span = Span::minutes(1);
const MAX_WAIT_DOUBLINGS: u8 = 4;

/// How long a job whose program may be misspelled waits for other nodes.
const NOT_FOUND_WAIT: Span = Span::seconds(30);

/// How long a retry waits for another node after the command itself has failed.
const RETRY_WAIT: Span = Span::minutes(10);

/// After a failed start, the whole job leaves the node alone for this long, doubling up to a limit.
const FIRST_PAUSE: Span = Span::seconds(2);
const MAX_PAUSE_DOUBLINGS: u8 = 7;

pub(super) const MAX_CAUSE_BYTES: usize = 512;

pub(super) type Names = BTreeSet<String>;

/// The failures of one element, or of all those of a gang or session.
#[derive(Debug, Default)]
struct History {
    /// Failed starts in a row. Those within one backoff count once.
    attempts: u8,
    backoff_until: Timestamp,
    first_failure: Option<Timestamp>,
    not_started_on: Names,
    failed_on: Names,
    avoid_until: Timestamp,
}

impl History {
    /// Waits for another node, twice as long after each failed start.
    fn avoid_from(&mut self, now: Timestamp) {
        let doublings = self.attempts.saturating_sub(1).min(MAX_WAIT_DOUBLINGS);
        self.avoid_until = now.after(Span(FIRST_WAIT.0 << doublings));
    }
}

#[derive(Debug, Default)]
pub(super) struct Failures {
    elements: BTreeMap<usize, History>,
    /// For each node that failed a start: how often in a row it was paused, and until when.
    paused: BTreeMap<String, (u8, Timestamp)>,
    prolog_failed_on: Names,
    /// The message of the last failed start on each node.
    causes: BTreeMap<String, String>,
    /// Some element has started, so the job itself is sound.
    has_started: bool,
    /// An element has been given up before any started. The others get one attempt each.
    is_hopeless: bool,
    /// Cached results of [`alternatives::exist`].
    alternatives: BTreeMap<Names, bool>,
    /// Exclusions that left no node according to the masters, who also know the role's pool.
    infeasible: BTreeSet<Names>,
}

fn history_of(job: &Job, at: usize) -> usize {
    if job.spec.gang || job.spec.session.is_some() {
        0
    } else {
        at
    }
}

/// Whether a missing program is more likely misspelled than on a file system that the node lacks.
fn may_be_typo(job: &Job) -> bool {
    let spec = &job.spec;
    // A script names its interpreter by an absolute path.
    let is_absolute = spec.script_is_file
        || !spec.script.is_empty()
        || spec.command.first().is_some_and(|it| it.starts_with('/'));
    job.elements.len() == 1 && (!is_absolute || spec.containers.is_some())
}

impl Failures {
    pub(super) fn clock_stepped(&mut self, step: Step) {
        let histories = self.elements.values_mut().flat_map(|it| {
            [&mut it.backoff_until, &mut it.avoid_until]
                .into_iter()
                .chain(&mut it.first_failure)
        });
        for at in histories.chain(self.paused.values_mut().map(|(_, until)| until)) {
            *at = step.apply(*at);
        }
    }

    pub(super) fn new(has_started: bool) -> Self {
        Self {
            has_started,
            ..Self::default()
        }
    }

    /// Records that an element's command has started.
    pub(super) fn started(&mut self, job: &Job, at: usize, node: &str) {
        (self.has_started, self.is_hopeless) = (true, false);
        self.paused.remove(node);
        if let Some(history) = self.elements.get_mut(&history_of(job, at)) {
            history.attempts = 0;
            history.not_started_on.remove(node);
        }
    }

    /// Records that an element's command has failed, and will be retried.
    pub(super) fn failed(&mut self, job: &Job, at: usize, node: &str, now: Timestamp) {
        let history = self.elements.entry(history_of(job, at)).or_default();
        history.failed_on.insert(node.to_owned());
        history.avoid_until = now.after(RETRY_WAIT);
    }

    /// Records a failed start, whose cause is `None` if it is worth waiting in any case.
    /// Returns whether to try again.
    pub(super) fn not_started(
        &mut self,
        (job, at): (&Job, usize),
        (node, cause): (&str, Option<ExecFailure>),
        nodes: &[Node],
        now: Timestamp,
    ) -> bool {
        let (times, until) = self.paused.entry(node.to_owned()).or_default();
        if *until <= now {
            *until = now.after(Span(FIRST_PAUSE.0 << *times));
            *times = (*times + 1).min(MAX_PAUSE_DOUBLINGS);
        }
        let history = self.elements.entry(history_of(job, at)).or_default();
        if history.backoff_until <= now {
            history.attempts = history.attempts.saturating_add(1);
            history.avoid_from(now);
            history.backoff_until = now.after(Span::seconds(backoff(history.attempts).as_secs()));
        }
        if cause == Some(ExecFailure::NotFound) && !self.has_started && may_be_typo(job) {
            history.avoid_until = history
                .first_failure
                .get_or_insert(now)
                .after(NOT_FOUND_WAIT);
        }
        history.not_started_on.insert(node.to_owned());
        let may_pass = cause.is_none();
        let may_wait = may_pass && history.attempts < MAX_ATTEMPTS;
        let max_nodes = if may_pass {
            MAX_ATTEMPTS.into()
        } else {
            MAX_NODES
        };
        let tried = history.not_started_on.clone();
        // The members of a gang or session fail on many nodes in one attempt.
        let may_move =
            tried.len().min(history.attempts.into()) < max_nodes && now < history.avoid_until;
        let is_retried =
            !self.is_hopeless && (may_wait || may_move && self.can_exclude(job, nodes, &tried));
        self.is_hopeless = !is_retried && !self.has_started;
        is_retried
    }

    /// Records that the failed start was part of an outage, which says nothing against the job.
    /// Returns whether that has left the job no node.
    pub(super) fn excuse(
        &mut self,
        (job, at): (&Job, usize),
        outage: &Names,
        nodes: &[Node],
        now: Timestamp,
    ) -> bool {
        self.is_hopeless = false;
        let mut history = self
            .elements
            .remove(&history_of(job, at))
            .unwrap_or_default();
        // A missing program is no typo here, so it gets the full wait.
        history.avoid_from(now);
        // Once the element has been everywhere, it goes round again: any node may recover first.
        if !self.can_exclude(job, nodes, &history.not_started_on) {
            history.not_started_on.clear();
        }
        self.elements.insert(history_of(job, at), history);
        !self.can_exclude(job, nodes, outage)
    }

    /// Records a failed prolog. Returns whether the job has started nowhere, and this is its second
    /// node or the only one. `nodes` is `None` while the list may be incomplete.
    pub(super) fn prolog_failed(&mut self, job: &Job, node: &str, nodes: Option<&[Node]>) -> bool {
        self.prolog_failed_on.insert(node.to_owned());
        let tried = self.prolog_failed_on.clone();
        !self.has_started
            && (tried.len() > 1 || nodes.is_some_and(|it| !self.can_exclude(job, it, &tried)))
    }

    pub(super) fn note_cause(&mut self, node: &str, message: &str) {
        let cause = message.get(..message.floor_char_boundary(MAX_CAUSE_BYTES));
        self.causes
            .insert(node.to_owned(), cause.unwrap_or_default().to_owned());
    }

    /// Names nodes that the job avoids, and what happened on the first of them.
    pub(super) fn describe(&self, avoided: &Names) -> String {
        let nodes = hostlist::compress(&Vec::from_iter(avoided.iter().map(String::as_str)));
        match avoided.iter().find_map(|it| self.causes.get(it)) {
            Some(cause) => format!("{nodes}, where it could not start: {cause}"),
            None => format!("{nodes}, where an earlier attempt failed"),
        }
    }

    /// Describes an element's failed starts, if there were several.
    pub(super) fn summary(&self, job: &Job, at: usize) -> Option<String> {
        let history = self
            .elements
            .get(&history_of(job, at))
            .filter(|it| it.attempts > 1)?;
        let nodes: Vec<&str> = history.not_started_on.iter().map(String::as_str).collect();
        let (attempts, nodes) = (history.attempts, nodes.join(", "));
        Some(format!(
            "gave up after {attempts} attempts in a row failed during setup (on {nodes})"
        ))
    }

    /// Whether a session waits before it starts further executors.
    pub(super) fn is_backing_off(&self, now: Timestamp) -> bool {
        !self.is_hopeless
            && self
                .elements
                .get(&0)
                .is_some_and(|it| now < it.backoff_until)
    }

    /// The times at which this element's failure on this node stops having an effect.
    pub(super) fn deadlines(&self, job: &Job, at: usize, node: &str) -> Vec<Timestamp> {
        let history = self.elements.get(&history_of(job, at)).into_iter();
        let own = history.flat_map(|it| [it.backoff_until, it.avoid_until]);
        own.chain(self.paused.get(node).map(|it| it.1)).collect()
    }

    /// The nodes that an element avoids: as many as still leave it somewhere to run.
    pub(super) fn avoided(
        &mut self,
        job: &Job,
        at: usize,
        nodes: &[Node],
        now: Timestamp,
    ) -> Names {
        if self.is_hopeless {
            return Names::new();
        }
        let paused = self.paused.iter().filter(|(_, it)| now < it.1);
        let paused: Names = paused.map(|(node, _)| node.clone()).collect();
        let history = self
            .elements
            .get(&history_of(job, at))
            .filter(|it| now < it.avoid_until);
        let own = history.map(|it| [it.not_started_on.clone(), it.failed_on.clone()]);
        let [not_started_on, failed_on] = own.unwrap_or_default();
        let mut avoided = Names::new();
        for more in [not_started_on, paused, failed_on] {
            let all = &avoided | &more;
            if all != avoided && self.can_exclude(job, nodes, &all) {
                avoided = all;
            }
        }
        avoided
    }

    fn can_exclude(&mut self, job: &Job, nodes: &[Node], names: &Names) -> bool {
        !self.infeasible.iter().any(|it| it.is_subset(names))
            && *self
                .alternatives
                .entry(names.clone())
                .or_insert_with(|| alternatives::exist(job, nodes, names))
    }

    pub(super) fn nodes_changed(&mut self) {
        self.alternatives.clear();
    }

    pub(super) fn mark_infeasible(&mut self, names: Names) {
        self.infeasible.insert(names);
    }
}
