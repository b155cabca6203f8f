//! Runs the three passes of a round: guarantees, fair-share targets, then spill.
//!
//! A framework at its offer cap gets nothing more, but what its role is due is withheld from later
//! passes. Lending it would force a preemption.

use mete_model::FrameworkId;

use super::{Contender, ContenderHeap, Fill};
use crate::contend::Outstanding;
use crate::quota::Allowance;
use crate::round::Pass;
use crate::view::Queue;

/// A part of a pass. Two stages serve owned work that siblings share, and so take their turns as
/// the fair-share pass does.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Stage {
    /// Before the guaranteed amounts: work on the nodes of its role or an ancestor.
    OwnNodes,
    Main,
    /// After them: what ancestors' amounts still cover, since their children's parts did not fit.
    Ancestors,
}

impl Stage {
    /// The pass that decides which reservations bind a claim. A role that exceeds its part must not
    /// delay its siblings.
    pub(super) fn precedence(self, pass: Pass) -> Pass {
        if self == Self::Ancestors {
            Pass::Spill
        } else {
            pass
        }
    }
}

impl<'a> Fill<'a> {
    /// Runs the passes in order. Without guarantees or limits, only spill runs.
    pub(crate) fn run(&mut self) {
        self.gather();
        self.gathered = self.scratch.agents_examined;
        if self.role_table.is_some() {
            if self.view.has_owned_nodes() {
                self.run_stage(Stage::OwnNodes);
            }
            self.run_pass(Pass::Owned);
            self.withhold_entitlement(Pass::Owned);
            if self.role_table.iter().any(|it| it.has_unused_ancestor()) {
                self.run_stage(Stage::Ancestors);
            }
        }
        self.serve_higher_tiers();
        if self.role_table.is_some() {
            self.run_pass(Pass::Shared);
            self.withhold_entitlement(Pass::Shared);
        }
        self.run_pass(Pass::Spill);
        if !self.unfinished {
            self.grow_bundles();
        }
        if self.role_table.is_some() && !self.unfinished {
            self.finish_served();
        }
    }

    fn run_stage(&mut self, stage: Stage) {
        self.stage = stage;
        self.run_pass(Pass::Shared);
        self.stage = Stage::Main;
    }

    pub(super) fn run_pass(&mut self, pass: Pass) {
        if self.unfinished {
            return;
        }
        self.pass = pass;
        for role in &mut self.roles {
            role.contenders = ContenderHeap::default();
        }
        self.contenders.iter_mut().for_each(Contender::restart);
        for index in 0..self.contenders.len() {
            if pass == Pass::Spill || self.has_entitled_claim(index) {
                self.advance(index);
                self.enter(index);
            }
        }
        self.take_turns();
    }

    /// Whether a contender waits for a task that its role is entitled to in this pass.
    fn has_entitled_claim(&self, index: usize) -> bool {
        let Some(contender) = self.contenders.get(index) else {
            return false;
        };
        let is_due = |shape: usize| self.allowance(contender.queue.role, shape).tasks > 0;
        let sources = contender.queue.sources.iter();
        let mut shapes = sources.filter_map(|source| *self.open.get(source.shape)?);
        contender.touched.is_some() || shapes.any(is_due)
    }

    /// How many tasks of a shape a role may still get in this pass. `role` is the view's index.
    pub(super) fn allowance(&self, role: usize, shape: usize) -> Allowance {
        let known = self.role_table.as_ref().zip(self.shapes.get(shape));
        known.map_or(Allowance::UNLIMITED, |(role_table, shape)| {
            let task = &shape.entry.charge;
            if self.stage == Stage::Main {
                return role_table.allowance(role, task, self.pass);
            }
            let tasks = match self.tasks_in_stage((role, task)) {
                0 => 0,
                tasks => tasks.min(role_table.allowance(role, task, Pass::Spill).tasks),
            };
            Allowance {
                tasks,
                tightest: None,
            }
        })
    }

    /// Withholds from later passes what this one owes to frameworks at their offer cap. Nothing is
    /// withheld for a framework that lets offers expire.
    fn withhold_entitlement(&mut self, pass: Pass) {
        let (view, uncapped) = (self.view, self.uncapped_amounts());
        for (id, framework) in &view.frameworks {
            let outstanding = self.outstanding_amounts(*id, &framework.offered);
            if framework.view.cap_halvings > 0 || outstanding.iter().all(|amount| *amount == 0) {
                continue;
            }
            let is_below_cap = outstanding
                .iter()
                .zip(&uncapped)
                .all(|(offered, max)| offered <= max);
            if is_below_cap && !self.has_full_window(*id) {
                continue;
            }
            for queue in view.queues.get(id).into_iter().flatten() {
                if queue.served {
                    self.withhold_for_queue((*id, &framework.offered), queue, pass);
                }
            }
        }
        if let Some(role_table) = &mut self.role_table {
            role_table.commit_withheld(view, pass);
        }
    }

    /// By kind, the outstanding offers that leave room under the cap for a task of any shape.
    fn uncapped_amounts(&self) -> Vec<u64> {
        let mut amounts = vec![u64::MAX; self.view.kind_count()];
        let shapes = (0..self.view.shapes.end()).filter_map(|it| self.view.shapes.at(it));
        for (kind, want) in shapes.flat_map(|it| &it.charge) {
            if let Some(amount) = amounts.get_mut(*kind) {
                *amount = self.scale.cap(*kind, 0).saturating_sub(*want).min(*amount);
            }
        }
        amounts
    }

    fn has_full_window(&self, framework: FrameworkId) -> bool {
        let room = self.outstanding(framework).map(|it| &it.room);
        room.or_else(|| self.view.offer_room.get(&framework)) == Some(&0)
    }

    /// A framework's outstanding offers, if it competes in this round.
    fn outstanding(&self, framework: FrameworkId) -> Option<&Outstanding<'_>> {
        let at = self
            .outstanding
            .binary_search_by_key(&framework, |it| it.framework);
        self.outstanding.get(at.ok()?)
    }

    /// A framework's outstanding offers now; `before` is their amount before the round.
    fn outstanding_amounts<'b>(&'b self, framework: FrameworkId, before: &'b [u64]) -> &'b [u64] {
        self.outstanding(framework).map_or(before, |it| &it.amounts)
    }

    fn withhold_for_queue(
        &mut self,
        (framework, offered): (FrameworkId, &[u64]),
        queue: &Queue,
        pass: Pass,
    ) {
        for source in &queue.sources {
            let shape = self.number(source.shape);
            let Some(shape) = shape.and_then(|shape| self.shapes.get(shape)) else {
                continue;
            };
            let outstanding = self.outstanding_amounts(framework, offered);
            let is_capped = self.has_full_window(framework)
                || self.scale.tasks_under_cap(outstanding, shape.entry, 0) == 0;
            if shape.dead || !is_capped {
                continue;
            }
            if let Some(role_table) = &mut self.role_table {
                let task = &shape.entry.charge;
                role_table.withhold_due(self.view, (queue.role, task), source.remaining, pass);
            }
        }
    }
}
