//! What has come of a change: who found a place, who had to leave, who waits since.

use std::collections::BTreeMap;

use mete_model::quota::{Cause, RoleExtras, RoleQuota, RootQuota};
use mete_model::{AgentId, ClaimId, FrameworkId, Resources, RolePath, RunId, Span};
use mete_state::{Claimant, Run};

use super::Rehearsal;
use crate::leader::numbers::{ByRole, numbers};
use crate::leader::reasons::Record;

type ClaimKey = (FrameworkId, ClaimId);

/// All settings of a role.
type RoleSettings = (RoleQuota, RoleExtras);

/// All settings of the root.
type RootSettings = (RootQuota, RoleExtras);

/// What is set of a role before and after a change; `None` = there is no such role.
pub type Edit = (Option<RoleSettings>, Option<RoleSettings>);

/// What a change of the quota would come to.
#[derive(Clone, Debug, Default)]
pub struct Outlook {
    /// Log index of the state that it begins with.
    pub revision: u64,
    /// What changes of each role.
    pub edits: BTreeMap<RolePath, Edit>,
    /// What is set at the root before and after, if that changes.
    pub root: Option<(RootSettings, RootSettings)>,
    /// Tasks that find a place because of it: by claim, and where.
    pub starts: BTreeMap<ClaimKey, BTreeMap<AgentId, u32>>,
    /// Runs that have to make room because of it.
    pub leaves: Vec<Leaving>,
    /// Claims of which more waits than before, and why.
    pub waits: Vec<Record>,
    /// What people are shown of each role, before it and once the cluster is at rest again.
    pub before: ByRole,
    /// See `before`.
    pub after: ByRole,
    /// The cluster came to rest; else this is only what happens first.
    pub is_whole: bool,
}

/// A run that has to make room.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Leaving {
    /// Whose.
    pub framework: FrameworkId,
    /// Which.
    pub run: RunId,
    /// Who is charged for it.
    pub role: RolePath,
    /// The claim that it is of.
    pub claim: Option<ClaimId>,
    /// Where it runs.
    pub agent: AgentId,
    /// What it gives back.
    pub resources: Resources,
    /// By which rule.
    pub cause: Cause,
    /// For whom; `None` = for nobody, a limit is lower.
    pub claimant: Option<Claimant>,
    /// From the notice to its eviction.
    pub grace: Span,
}

/// The moment in front of a change.
#[derive(Debug)]
pub(super) struct Mark {
    index: u64,
    roles: BTreeMap<RolePath, RoleSettings>,
    root: RootSettings,
    waiting: BTreeMap<ClaimKey, u32>,
    numbers: ByRole,
}

impl Rehearsal {
    pub(super) fn mark(&self) -> Mark {
        let waiting = self.term.reasons.iter();
        let waiting = waiting.map(|it| ((it.framework, it.claim.clone()), it.remaining));
        Mark {
            index: self.index,
            roles: self.quotas(),
            root: self.root_settings(),
            waiting: waiting.collect(),
            numbers: numbers(&self.state, self.term.view()),
        }
    }

    fn quotas(&self) -> BTreeMap<RolePath, RoleSettings> {
        let roles = self.state.roles();
        let roles =
            roles.map(|role| (role.path.clone(), (role.quota.clone(), role.extras.clone())));
        roles.collect()
    }

    fn root_settings(&self) -> RootSettings {
        (
            self.state.root_quota().clone(),
            self.state.root_extras().clone(),
        )
    }

    /// What is different since then.
    pub(super) fn since(&self, mark: Mark, is_whole: bool) -> Outlook {
        let root = self.root_settings();
        let root = (root != mark.root).then_some((mark.root, root));
        let mut outlook = Outlook {
            revision: self.began,
            edits: edits(mark.roles, self.quotas()),
            root,
            before: mark.numbers,
            after: numbers(&self.state, self.term.view()),
            is_whole,
            ..Outlook::default()
        };
        for run in self.state.all_runs() {
            let is_new = run.launched_at > mark.index;
            let is_over = run.phase.is_terminal();
            if is_new && !is_over {
                outlook.begins(run);
            } else if is_over && run.revision > mark.index && run.launched_at <= self.began {
                outlook.leaves.extend(self.leaving(run));
            }
        }
        let more = self.term.reasons.iter().filter(|it| {
            let key = (it.framework, it.claim.clone());
            let before = mark.waiting.get(&key).copied();
            it.remaining > before.unwrap_or(0)
        });
        outlook.waits = more.cloned().collect();
        outlook
    }

    /// A run that was taken from its role.
    fn leaving(&self, run: &Run) -> Option<Leaving> {
        let reclaimed = run.kill.as_ref()?.reclaimed?;
        let ticket = self.state.ticket(reclaimed.ticket);
        Some(Leaving {
            framework: run.framework,
            run: run.id.clone(),
            role: run.role.clone(),
            claim: run.claim.clone(),
            agent: run.agent,
            resources: run.resources.clone(),
            cause: reclaimed.cause,
            claimant: ticket.and_then(|ticket| ticket.claimant.clone()),
            grace: ticket.map_or(Span::ZERO, |it| it.deadline.since(it.opened)),
        })
    }
}

/// Roles that are not as they were.
fn edits(
    before: BTreeMap<RolePath, RoleSettings>,
    mut after: BTreeMap<RolePath, RoleSettings>,
) -> BTreeMap<RolePath, Edit> {
    let mut edits: BTreeMap<RolePath, Edit> = BTreeMap::new();
    for (path, before) in before {
        let after = after.remove(&path);
        if after.as_ref() != Some(&before) {
            edits.insert(path, (Some(before), after));
        }
    }
    let made = after.into_iter();
    edits.extend(made.map(|(path, after)| (path, (None, Some(after)))));
    edits
}

impl Outlook {
    fn begins(&mut self, run: &Run) {
        let Some(claim) = run.claim.clone() else {
            return;
        };
        let places = self.starts.entry((run.framework, claim)).or_default();
        let tasks = places.entry(run.agent).or_default();
        *tasks = tasks.saturating_add(1);
    }
}
