//! Runs the three passes of a round: guarantees, fair-share targets, then spill.
//!
//! A framework at its offer cap gets nothing more, but what its role is due is withheld from later
//! passes. Lending it would force a preemption.

use mete_model::FrameworkId;

use super::{Contender, Fill, Line};
use crate::quota::Allowance;
use crate::round::Pass;
use crate::view::Queue;

impl<'a> Fill<'a> {
    /// Places what is wanted, pass after pass. Where no role is promised anything there is one.
    pub(crate) fn run(&mut self) {
        self.gather();
        self.gathered = self.scratch.examined;
        if self.role_table.is_some() {
            for pass in [Pass::Owned, Pass::Shared] {
                self.run_pass(pass);
                self.keep_due(pass);
            }
        }
        self.run_pass(Pass::Spill);
        if self.role_table.is_some() && !self.unfinished {
            self.finish_served();
        }
    }

    fn run_pass(&mut self, pass: Pass) {
        if self.unfinished {
            return;
        }
        self.pass = pass;
        for role in &mut self.roles {
            role.line = Line::default();
        }
        self.contenders.iter_mut().for_each(Contender::restart);
        for number in 0..self.contenders.len() {
            if pass == Pass::Spill || self.is_due_any(number) {
                self.advance(number);
                self.enter(number);
            }
        }
        self.take_turns();
    }

    /// Whether a contender wants something that is due to its role in this pass.
    fn is_due_any(&self, number: usize) -> bool {
        let Some(contender) = self.contenders.get(number) else {
            return false;
        };
        let is_due = |shape: usize| self.room(contender.queue.role, shape).tasks > 0;
        let sources = contender.queue.sources.iter();
        let mut shapes = sources.filter_map(|source| *self.open.get(source.shape)?);
        contender.touched.is_some() || shapes.any(is_due)
    }

    /// Tasks of a shape that the role with this number in the view may still get in this pass.
    pub(super) fn room(&self, role: usize, shape: usize) -> Allowance {
        let known = self.role_table.as_ref().zip(self.shapes.get(shape));
        known.map_or(Allowance::WIDE, |(role_table, shape)| {
            role_table.room(role, &shape.entry.charge, self.pass)
        })
    }

    /// Withholds from later passes what this one owes to frameworks at their offer cap. Nothing is
    /// withheld for a framework that lets offers expire.
    fn keep_due(&mut self, pass: Pass) {
        let view = self.view;
        for (id, framework) in &view.frameworks {
            let out = self.amounts_out(*id, &framework.offered);
            if framework.view.cap_halvings > 0 || out.iter().all(|amount| *amount == 0) {
                continue;
            }
            for queue in view.queues.get(id).into_iter().flatten() {
                if queue.served {
                    self.keep_of_queue((*id, &framework.offered), queue, pass);
                }
            }
        }
        if let Some(role_table) = &mut self.role_table {
            role_table.keep_all(view);
        }
    }

    /// A framework's outstanding offers now; `before` is their amount before the round.
    fn amounts_out<'b>(&'b self, framework: FrameworkId, before: &'b [u64]) -> &'b [u64] {
        let known = self
            .out
            .binary_search_by_key(&framework, |out| out.framework);
        let out = known.ok().and_then(|at| self.out.get(at));
        out.map_or(before, |out| &out.amounts)
    }

    fn keep_of_queue(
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
            let out = self.amounts_out(framework, offered);
            let is_capped = self.scale.room(out, shape.entry, 0) == 0;
            if shape.dead || !is_capped {
                continue;
            }
            if let Some(role_table) = &mut self.role_table {
                let task = &shape.entry.charge;
                let due = role_table.room(queue.role, task, pass).tasks;
                let waiting = u32::try_from(source.remaining).unwrap_or(u32::MAX);
                role_table.keep(queue.role, task, due.min(waiting));
            }
        }
    }
}
