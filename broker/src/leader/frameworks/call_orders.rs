//! The reorder buffers of all frameworks: one per current incarnation, under a shared byte budget.

use std::collections::{BTreeMap, BTreeSet};

use mete_model::FrameworkId;
use mete_state::{Caller, State};

use super::call_order::{BufferedCall, CallOrder, MAX_TOTAL_BUFFERED_BYTES};
use crate::byte_budget::Budget;
use crate::event::ReplyTo;
use crate::request::Refusal;

/// The call order of each framework's current incarnation.
#[derive(Debug)]
pub(crate) struct CallOrders {
    /// The shared budget for buffered calls.
    bytes: Budget,
    by_framework: BTreeMap<FrameworkId, (u64, CallOrder)>,
    /// Frameworks with buffered calls.
    holding: BTreeSet<FrameworkId>,
}

impl Default for CallOrders {
    fn default() -> Self {
        Self {
            bytes: Budget::new(MAX_TOTAL_BUFFERED_BYTES),
            by_framework: BTreeMap::new(),
            holding: BTreeSet::new(),
        }
    }
}

impl CallOrders {
    /// The caller's call order, created on first use.
    pub(crate) fn of(&mut self, caller: Caller) -> &mut CallOrder {
        let bytes = &self.bytes;
        let entry = self
            .by_framework
            .entry(caller.framework)
            .or_insert_with(|| (caller.incarnation, CallOrder::new(bytes)));
        &mut entry.1
    }

    /// Takes the framework's next call in order, with its incarnation and number.
    pub(crate) fn take_next(&mut self, framework: FrameworkId) -> Option<(u64, u64, BufferedCall)> {
        let (incarnation, order) = self.by_framework.get_mut(&framework)?;
        let (call, buffered) = order.take_next()?;
        Some((*incarnation, call, buffered))
    }

    pub(crate) fn has_in_flight(&self, caller: Caller) -> bool {
        self.by_framework
            .get(&caller.framework)
            .is_some_and(|(_, order)| order.has_in_flight())
    }

    /// Refuses a call that would be logged after one with a higher number.
    ///
    /// A refusal is not logged, so later calls pass it. If a delayed copy or a retry of the refused
    /// call arrives when the reason is gone, it would otherwise take effect out of order.
    pub(crate) fn check_not_overtaken(&self, caller: Caller, state: &State) -> Result<(), Refusal> {
        let order = self.by_framework.get(&caller.framework);
        let proposed = order.and_then(|(_, order)| order.last_proposed());
        match proposed.max(state.later_call(&caller)) {
            Some(later) if caller.call != 0 && later > caller.call => {
                let fault = format!(
                    "call {} was not applied and cannot follow call {later}; use a new number",
                    caller.call
                );
                Err(Refusal::field("header.call", fault))
            }
            Some(_) | None => Ok(()),
        }
    }

    /// Makes later calls wait for the retry of this one.
    pub(crate) fn await_retry(&mut self, caller: Caller) {
        if let Some((incarnation, order)) = self.by_framework.get_mut(&caller.framework)
            && *incarnation == caller.incarnation
        {
            order.await_retry(caller.call);
        }
    }

    /// The call has applied or was refused. Returns the reply channels of its duplicates.
    pub(crate) fn done(&mut self, caller: Caller) -> Vec<ReplyTo> {
        match self.by_framework.get_mut(&caller.framework) {
            Some((incarnation, order)) if *incarnation == caller.incarnation => {
                order.done(caller.call)
            }
            Some(_) | None => Vec::new(),
        }
    }

    /// Frameworks with buffered calls.
    pub(crate) fn holding(&self) -> Vec<FrameworkId> {
        self.holding.iter().copied().collect()
    }

    /// Records that the framework has buffered calls.
    pub(crate) fn mark_holding(&mut self, framework: FrameworkId) {
        self.holding.insert(framework);
    }

    /// Clears that mark if the framework's buffer is empty.
    pub(crate) fn unmark_if_empty(&mut self, framework: FrameworkId) {
        let order = self.by_framework.get(&framework);
        if !order.is_some_and(|(_, order)| order.is_holding()) {
            self.holding.remove(&framework);
        }
    }

    /// The framework's call order, if it has one.
    pub(crate) fn get_mut(&mut self, framework: FrameworkId) -> Option<&mut CallOrder> {
        self.by_framework
            .get_mut(&framework)
            .map(|(_, order)| order)
    }

    /// Removes the framework's call order if it belongs to an incarnation before `current`.
    pub(crate) fn remove_older(
        &mut self,
        framework: FrameworkId,
        current: u64,
    ) -> Option<CallOrder> {
        let (incarnation, _) = self.by_framework.get(&framework)?;
        if *incarnation >= current {
            return None;
        }
        self.by_framework.remove(&framework).map(|(_, order)| order)
    }

    /// Removes any one call order, at the end of the term.
    pub(crate) fn pop(&mut self) -> Option<CallOrder> {
        self.by_framework.pop_first().map(|(_, (_, order))| order)
    }

    /// Sizes of the collections, for leak tests.
    #[cfg(test)]
    pub(crate) fn sizes(&self) -> [usize; 2] {
        [self.by_framework.len(), self.holding.len()]
    }

    /// Forgets a removed framework and returns the reply channels that still wait.
    pub(crate) fn forget(&mut self, framework: FrameworkId) -> Vec<ReplyTo> {
        self.holding.remove(&framework);
        let order = self.by_framework.remove(&framework);
        order
            .into_iter()
            .flat_map(|(_, order)| order.into_replies())
            .collect()
    }
}
