//! Which tasks of an allocation are owned, and which are borrowed.
//!
//! The master's marks say which running tasks are owned, and [`super::marks`] judges those. A new task
//! is owned by its leading kinds. Where they disagree, each judge takes the reading that favours the master.

use std::collections::BTreeMap;
use std::rc::Rc;

use mete_model::RolePath;
use mete_model::device::WHOLE;
use mete_model::quota::{Charge, Kind};

use super::allocation::Allocation;
use super::history::{Job, Task, Tasks};
use super::site::class_of;

/// How fractions of devices are counted.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum Fractions {
    Exact,
    /// A device that one role alone occupies counts whole. This applies against an owner.
    Occupied,
}

impl Allocation<'_> {
    /// A task's device classes if it has any, or else its kinds that are guaranteed on its path.
    pub(super) fn leading_kinds<'t>(&self, task: &'t Task) -> Vec<&'t Kind> {
        let is_guaranteed = |kind: &Kind| {
            let mut path = self.site.path(task.job.role());
            path.any(|(_, role)| role.guarantee.get(kind) > 0)
        };
        let leads = |kind: &&Kind| match kind {
            Kind::Device(_) => class_of(kind).is_none(),
            _ if !task.resources.devices.is_empty() => false,
            Kind::PinnedCpu => is_guaranteed(kind) && !is_guaranteed(&Kind::Cpu),
            Kind::Cpu | Kind::Memory | Kind::Disk | Kind::Counted(_) => is_guaranteed(kind),
        };
        task.charge.iter().map(|it| it.0).filter(leads).collect()
    }

    /// What counts against a role's guarantee: its tasks, and the reserves below it.
    fn counted(&self, role: &RolePath, kind: &Kind, fractions: Fractions) -> u64 {
        let mut sum = self.reserved(Some(role), kind);
        // By device: the role's fractions, and whether another role has any.
        let mut devices: BTreeMap<_, (u64, bool)> = BTreeMap::new();
        for task in &self.tasks {
            let is_own = task.job.role().is_within(role);
            sum += if is_own { task.charge.get(kind) } else { 0 };
            let (Kind::Device(class), Fractions::Occupied) = (kind, fractions) else {
                continue;
            };
            let shares = task.resources.devices.iter();
            for share in shares.filter(|it| it.milli < WHOLE && it.class.is_within(class)) {
                let (own, is_shared) = devices.entry((task.node, &share.id)).or_default();
                *own += u64::from(share.milli);
                *is_shared |= !is_own;
            }
        }
        let alone = devices.values().filter(|(_, is_shared)| !is_shared);
        sum + alone
            .map(|(own, _)| u64::from(WHOLE).saturating_sub(*own))
            .sum::<u64>()
    }

    /// The part of a role's guarantee that it uses. A device draws on the guarantee of its model,
    /// and then on the part of its class that names no model.
    pub(super) fn owned(&self, role: &RolePath, kind: &Kind, fractions: Fractions) -> u64 {
        let guarantee = &self.site.roles[role].guarantee;
        let mut usable = guarantee.get(kind);
        if usable == 0 {
            return 0;
        }
        for (model, amount) in guarantee.iter() {
            if class_of(model).as_ref() == Some(kind) {
                usable -= amount.saturating_sub(self.counted(role, model, fractions));
            }
        }
        usable.min(self.counted(role, kind, fractions))
    }

    fn borrowed(&self, role: &RolePath, kind: &Kind, fractions: Fractions) -> u64 {
        self.counted(role, kind, fractions) - self.owned(role, kind, fractions)
    }

    /// The role that covers a running task.
    pub(super) fn mark(&self, task: &Task) -> Option<&RolePath> {
        self.marks.get(&task.run.as_ref()?.0)
    }

    /// Whether no role below the ancestor that it shares with `claimant` covers a running task.
    pub(super) fn is_borrowed(&self, task: &Task, claimant: &RolePath) -> bool {
        self.mark(task).is_none_or(|mark| claimant.is_within(mark))
    }

    /// The tasks that work within the guarantee of `owner` may end.
    pub(super) fn borrowed_from(&self, owner: &RolePath) -> Tasks {
        let may_go = |task: &Rc<Task>| {
            task.run.is_some()
                && self
                    .site
                    .nodes
                    .get(&task.node)
                    .is_some_and(|it| it.is_reachable)
                && !task.job.role().is_within(owner)
                && !task.job.work.claim.terms.no_reclaim
                && self.is_borrowed(task, owner)
        };
        let whole = self
            .tasks
            .iter()
            .filter(|it| self.group(it).iter().all(may_go));
        // The further members of a gang go only as long as it keeps its minimum.
        let mut left = self.clone();
        let borrowed = whole.filter(|task| {
            let can_go = left.group(task).iter().all(may_go);
            left.tasks.retain(|it| !can_go || it != *task);
            can_go
        });
        borrowed.cloned().collect()
    }

    /// The same for the nearest role whose guarantee has room for `count` tasks of a job.
    pub(super) fn borrowed_for(&self, job: &Rc<Job>, count: usize) -> Tasks {
        let mut owners = self.site.path(job.role()).map(|it| it.0);
        let borrowed = owners.find_map(|owner| {
            let borrowed = self.borrowed_from(owner);
            let started = self
                .without(&borrowed)
                .start(job, count, &|all, it| all.is_entitled(owner, it));
            (started.len() == count).then_some(borrowed)
        });
        borrowed.unwrap_or_default()
    }

    /// The allocation without what a role's subtree borrows.
    pub(super) fn covered(&self, owner: &RolePath) -> Self {
        let mut covered = self.clone();
        covered.tasks.retain(|task| {
            task.run.is_none()
                || !task.job.role().is_within(owner)
                || self.mark(task).is_some_and(|it| it.is_within(owner))
        });
        covered
    }

    /// Whether one more task would fit what is left of the guarantee of `owner`, its role or an ancestor.
    pub(super) fn is_entitled(&self, owner: &RolePath, task: &Rc<Task>) -> bool {
        let (kinds, before) = (self.leading_kinds(task), self.covered(owner));
        let after = before.with(std::slice::from_ref(task));
        let is_covered = |kind: &&Kind| {
            let mut both = [Fractions::Exact, Fractions::Occupied].into_iter();
            both.all(|it| after.borrowed(owner, kind, it) <= before.borrowed(owner, kind, it))
        };
        !kinds.is_empty() && kinds.iter().all(is_covered) && self.leaves_gpus_usable(owner, task)
    }

    /// Whether one more owned task leaves the other roles' GPUs usable: half of a GPU's part of the node for
    /// each that no owned task holds, and the models that guarantees name.
    pub(super) fn leaves_gpus_usable(&self, owner: &RolePath, task: &Task) -> bool {
        let gpu: Kind = "gpu".parse().expect("a kind");
        let (all, own) = (
            self.site.guaranteed_below(None),
            &self.site.roles[owner].guarantee,
        );
        let mut owned = self.clone();
        owned
            .tasks
            .retain(|it| it.run.is_none() || self.mark(it).is_some());
        let node = Charge::of(&self.site.nodes[&task.node].inventory.total);
        let held = |kind: &Kind| {
            let beside = owned.tasks.iter().filter(|it| it.node == task.node);
            beside.map(|it| it.charge.get(kind)).sum::<u64>() + task.charge.get(kind)
        };
        let leaves_room = |kind: &Kind| {
            let kept = |gpus: u64| node.get(kind) * gpus / node.get(&gpu).max(1) / 2;
            task.charge.get(kind) <= kept(task.charge.get(&gpu))
                || held(kind) + kept(node.get(&gpu).saturating_sub(held(&gpu))) <= node.get(kind)
        };
        let leaves_model = |(model, amount): (&Kind, u64)| {
            let unused = |role: &RolePath| {
                let covered = owned.covered(role).used(Some(role), model);
                self.site.roles[role]
                    .guarantee
                    .get(model)
                    .saturating_sub(covered)
            };
            let tops = self
                .site
                .roles
                .keys()
                .filter(|it| !it.as_str().contains('/'));
            let promised = tops.map(unused).sum::<u64>().saturating_sub(unused(owner));
            amount <= unused(owner)
                || promised == 0
                || owned.used(None, model) + amount + promised <= self.site.capacity.get(model)
        };
        let mut models = task.charge.iter().filter(|it| class_of(it.0).is_some());
        all.get(&gpu) <= own.get(&gpu)
            || [Kind::Cpu, Kind::Memory].iter().all(leaves_room) && models.all(leaves_model)
    }
}
