//! Says whether running tasks are owned or borrowed: in `mete why`, and on frameworks' streams.

use std::ops::Bound;

use mete_model::quota::Ownership;
use mete_model::{FrameworkId, RunId};
use mete_proto::convert::{write_ownership, write_run};
use mete_proto::explain::v1 as wire;
use mete_proto::framework::v1::RunOwnership;
use mete_state::{Run, State};

use super::reason;
use crate::admin::headroom;

/// The runs in one report. The next one continues it.
const MAX_RUNS: usize = 1024;

/// Counts the owned and the borrowed among some runs.
#[derive(Debug, Default)]
pub(super) struct Tally {
    owned: u64,
    borrowed: u64,
    /// The site policy forbids preempting the borrowed ones.
    is_exempt: bool,
    /// What the first borrowed one could own on its node, if it has more.
    room_to_own: Option<String>,
    /// The role that covers the first owned one.
    first: Option<Ownership>,
    /// That is an ancestor of the task's role.
    is_inherited: bool,
}

impl Tally {
    pub(super) fn add(&mut self, state: &State, run: &Run) {
        match run.ownership.as_ref().filter(|_| !run.phase.is_terminal()) {
            Some(it) if it.is_owned() => {
                self.owned = self.owned.saturating_add(1);
                if self.first.is_none() {
                    self.is_inherited = it.owner.as_ref() != Some(&run.role);
                    self.first = Some(it.clone());
                }
            }
            Some(_) => {
                if self.borrowed == 0 {
                    self.room_to_own = headroom::exceeded_by(state, run);
                }
                self.borrowed = self.borrowed.saturating_add(1);
                self.is_exempt = !state.is_preemptible(&run.role, &run.terms);
            }
            None => {}
        }
    }

    /// What the marks mean for the user, if there are any.
    pub(super) fn reason(&self) -> Option<wire::Reason> {
        let owner = self.first.as_ref().and_then(|it| it.owner.as_ref());
        let mut text = match (owner, self.borrowed) {
            (None, 0) => return None,
            (None, _) if self.is_exempt => {
                "borrowed, but the site policy forbids preempting it".to_owned()
            }
            (None, _) => "borrowed: no guarantee covers it, so an owner may preempt it".to_owned(),
            (Some(owner), 0) if self.is_inherited => format!(
                "covered by the guarantee of role '{owner}': safe from roles outside it, and borrowed within it"
            ),
            (Some(owner), 0) => format!("owned: covered by the guarantee of role '{owner}'"),
            (Some(owner), borrowed) => format!(
                "{} owned, by the guarantee of role '{owner}', and {borrowed} borrowed, \
                 which an owner may preempt",
                self.owned
            ),
        };
        if let Some(max) = &self.room_to_own {
            text += &format!("; beside other roles' GPUs, its node lets a task own at most {max}");
        }
        Some(reason("OK", "quota", text))
    }
}

/// Tracks which changes of task ownership have been sent on a framework's stream.
#[derive(Debug, Default)]
pub(super) struct Cursor {
    /// It knows those up to this revision.
    known: u64,
    /// An unfinished pass over the runs: the revision at which it began, and its last run.
    pass: Option<(u64, RunId)>,
}

impl Cursor {
    /// The next marks to send. `saved` is the revision at which any last changed.
    pub(super) fn next(
        &mut self,
        state: &State,
        framework: FrameworkId,
        saved: u64,
    ) -> Vec<RunOwnership> {
        let (began, from) = match self.pass.take() {
            Some((began, last)) => (began, Bound::Excluded(last)),
            None if saved > self.known => (state.revision(), Bound::Unbounded),
            None => return Vec::new(),
        };
        let is_news = |run: &&Run| {
            run.revision > self.known
                && !run.phase.is_terminal()
                && (run.ownership.is_some() || self.known > 0)
        };
        let runs = state.runs_from(framework, from).filter(is_news);
        let runs: Vec<&Run> = runs.take(MAX_RUNS).collect();
        match runs.last().filter(|_| runs.len() == MAX_RUNS) {
            Some(last) => self.pass = Some((began, last.id.clone())),
            None => self.known = began,
        }
        let reports = runs.into_iter().map(|run| RunOwnership {
            run: Some(write_run(&run.id)),
            ownership: run.ownership.as_ref().map(write_ownership),
        });
        reports.collect()
    }
}
