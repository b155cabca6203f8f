//! Keeps exhausted agents out of a round's search trees.
//!
//! An agent on which no waiting shape fits would only slow every search. A waiting reason may still
//! name it, so those with the most left are remembered.

use crate::view::View;
use crate::view::agent_tree::Entry;
use crate::view::free::Free;

/// The maximum number of exhausted agents to remember. Further ones stay in the trees.
const MAX_REMEMBERED: usize = 64;

#[derive(Clone, Debug, Default)]
pub(crate) struct Exhausted {
    /// The smallest need for each resource among the waiting shapes. `None` keeps all agents in the
    /// trees.
    min_need: Option<Free>,
    /// Exhausted agents, with their groups, that no other agent of the group dominates.
    pub(crate) closest: Vec<(usize, Entry)>,
}

impl Exhausted {
    /// Only for full rounds: in an incremental one it costs more than it saves.
    pub(crate) fn of(view: &View) -> Self {
        // Plain offers take the leftovers last, which changes which agent comes closest.
        if !view.takers.is_empty() {
            return Self::default();
        }
        let needs = view.shapes.iter().map(|(_, _, entry)| entry.need);
        let min_need = needs.reduce(|mut min_need, need| {
            min_need.lower(&need);
            min_need
        });
        Self {
            min_need,
            closest: Vec::new(),
        }
    }

    /// Records an agent on which nothing fits any more. Returns whether it may leave its tree.
    pub(crate) fn try_add(&mut self, group: usize, agent: &Entry) -> bool {
        if self
            .min_need
            .is_none_or(|min_need| agent.free.covers(&min_need))
        {
            return false;
        }
        let mut closest = self.closest.iter();
        if closest.any(|(of, known)| *of == group && known.free.covers(&agent.free)) {
            return true;
        }
        if self.closest.len() >= MAX_REMEMBERED {
            return false;
        }
        self.closest
            .retain(|(of, known)| *of != group || !agent.free.covers(&known.free));
        self.closest.push((group, *agent));
        true
    }
}
