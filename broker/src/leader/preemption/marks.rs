//! The role that covers each owned task.
//!
//! The scheduler reads and changes the marks here, so no round waits for the log. The state holds a
//! copy, a fraction of a second behind, for users and for the next leader.

use std::collections::{BTreeMap, BTreeSet};

use mete_allocator::Targets;
use mete_allocator::quota::ownership::owned_tasks;
use mete_allocator::schedule::RunKey;
use mete_model::quota::{Charge, Ownership};
use mete_model::{FrameworkId, RolePath, RunId};
use mete_state::limits::ITEMS_OF_A_CALL;
use mete_state::{Command, Run, State};

/// What each role with a guarantee or nodes covers, with its descendants.
#[derive(Clone, Debug, Default)]
pub(crate) struct Covered(BTreeMap<RolePath, Charge>);

impl Covered {
    /// How many more such tasks a role's own guarantee would cover.
    pub(crate) fn tasks_left(&self, targets: &Targets, role: &RolePath, task: &Charge) -> u32 {
        let covered = |kind: &_| self.0.get(role).map_or(0, |it| it.get(kind));
        let numbers = targets.roles.get(role);
        numbers.map_or(0, |it| owned_tasks(&it.guarantee, task, &covered))
    }

    /// Adds a task that a role covers, or subtracts it.
    pub(crate) fn change(
        &mut self,
        role: &RolePath,
        task: &Charge,
        apply: fn(&mut Charge, &Charge),
    ) {
        let above = self.0.iter_mut().filter(|it| role.is_within(it.0));
        above.for_each(|(_, covered)| apply(covered, task));
    }
}

#[derive(Clone, Debug, Default)]
pub(crate) struct Marks {
    owners: BTreeMap<FrameworkId, BTreeMap<RunId, RolePath>>,
    covered: Covered,
    /// The runs that were launched up to this revision have been judged. `None` while nobody owns anything.
    judged: Option<u64>,
    /// Each role's guarantee in the last plan, and the revision of the roles' settings then.
    guarantees: Option<(u64, BTreeMap<RolePath, Charge>)>,
    /// The state's copy may differ.
    has_changed: bool,
    /// The revision at which that copy last changed; 0 = never.
    pub(crate) saved: u64,
}

impl Marks {
    pub(super) fn load(state: &State) -> Self {
        let mut marks = Self::default();
        for run in state.all_runs().filter(|it| !it.phase.is_terminal()) {
            let Some(ownership) = &run.ownership else {
                continue;
            };
            marks.judged = marks.judged.max(Some(run.launched_at));
            marks.saved = state.revision();
            if let Some(owner) = ownership.owner.clone() {
                let owners = marks.owners.entry(run.framework).or_default();
                owners.insert(run.id.clone(), owner);
            }
        }
        marks
    }

    pub(crate) fn of(&self, framework: FrameworkId, run: &RunId) -> Option<&RolePath> {
        self.owners.get(&framework)?.get(run)
    }

    /// Whether some role had a guarantee or nodes in the last plan.
    pub(crate) fn has_owners(&self) -> bool {
        self.judged.is_some()
    }

    /// Whether a plan has seen a run.
    pub(crate) fn has_judged(&self, run: &Run) -> bool {
        self.judged.is_some_and(|it| run.launched_at <= it)
    }

    /// Whether a run is borrowed from a role's point of view: no role covers it, or one that includes
    /// that role does. A run that has yet to be judged is not.
    pub(crate) fn is_borrowed(&self, run: &Run, claimant: Option<&RolePath>) -> bool {
        let owner = self.of(run.framework, &run.id);
        self.judged.is_none_or(|it| run.launched_at <= it)
            && owner
                .is_none_or(|owner| claimant.is_some_and(|it| it != owner && it.is_within(owner)))
    }

    pub(crate) fn covered(&self) -> &Covered {
        &self.covered
    }

    /// The roles that keep their marks whatever their guarantee, because that follows the cluster's size and
    /// no administrator has just changed it.
    pub(super) fn kept<'a>(&self, state: &State, targets: &'a Targets) -> BTreeSet<&'a RolePath> {
        let is_percentage = |it: &&RolePath| {
            state
                .role(it)
                .is_some_and(|it| !it.quota.percent.guarantee.is_empty())
        };
        let is_changed = |path: &RolePath| {
            self.guarantees.as_ref().is_some_and(|(revision, before)| {
                (*revision != state.tree_changed() || state.has_calendar())
                    && before.get(path) != targets.roles.get(path).map(|it| &it.guarantee)
            })
        };
        let roles = targets.roles.keys().filter(is_percentage);
        roles.filter(|it| !is_changed(it)).collect()
    }

    /// Applies the scheduler's changes, and forgets the runs that the state no longer has.
    pub(super) fn update(
        &mut self,
        changes: Vec<(RunKey, Option<RolePath>)>,
        covered: BTreeMap<RolePath, Charge>,
        (state, targets): (&State, &Targets),
    ) {
        let guarantees = targets.roles.iter().filter(|it| !it.1.guarantee.is_zero());
        let guarantees = guarantees.map(|(path, it)| (path.clone(), it.guarantee.clone()));
        self.guarantees = Some((state.tree_changed(), guarantees.collect()));
        for ((framework, run), mark) in changes {
            let marks = self.owners.entry(framework).or_default();
            match mark {
                Some(role) => marks.insert(run, role),
                None => marks.remove(&run),
            };
        }
        self.owners.retain(|framework, marks| {
            if marks.len() > state.run_count(*framework) {
                marks.retain(|run, _| state.run(*framework, run).is_some());
            }
            !marks.is_empty()
        });
        let judged = (!covered.is_empty()).then(|| state.revision());
        self.has_changed |= judged.or(self.judged).is_some();
        (self.covered, self.judged) = (Covered(covered), judged);
    }

    /// The command that brings the state's copy up to date, or closer to it.
    pub(crate) fn unsaved(&mut self, state: &State) -> Option<Command> {
        if !self.has_changed {
            return None;
        }
        let changes = state.all_runs().filter_map(|run| {
            let owner = self
                .has_judged(run)
                .then(|| self.of(run.framework, &run.id));
            let stored = run.ownership.as_ref().map(|it| it.owner.as_ref());
            (owner != stored && !run.phase.is_terminal()).then(|| {
                let ownership = owner.map(|it| Ownership::new(it.cloned()));
                ((run.framework, run.id.clone()), ownership)
            })
        });
        let changes: Vec<_> = changes.take(ITEMS_OF_A_CALL).collect();
        // The command may be lost, so only a comparison without differences ends this.
        self.has_changed = !changes.is_empty();
        self.has_changed.then_some(Command::MarkRuns(changes))
    }
}
