//! Keeps exhausted agents out of a round's search trees.
//!
//! An agent on which no waiting shape fits would only slow every search. A waiting reason may still
//! name it, so those with the most left are remembered.

use crate::view::View;
use crate::view::agent_tree::Entry;
use crate::view::free::Free;

/// Agents that are kept of those that are spent. More stay in the trees.
const MAX_REMEMBERED: usize = 64;

#[derive(Clone, Debug, Default)]
pub(crate) struct Exhausted {
    /// The least of each number that anything needs; `None`: all agents stay in the trees.
    least: Option<Free>,
    /// With their groups: of each group those that no other has at least as much as, of everything.
    pub(crate) closest: Vec<(usize, Entry)>,
}

impl Exhausted {
    /// For a round over everything; a smaller one would not get back what this costs.
    pub(crate) fn of(view: &View) -> Self {
        // Plain offers take the leftovers last, which changes which agent comes closest.
        if !view.takers.is_empty() {
            return Self::default();
        }
        let needs = view.shapes.iter().map(|(_, _, entry)| entry.need);
        let least = needs.reduce(|mut least, need| {
            least.lower(&need);
            least
        });
        Self {
            least,
            closest: Vec::new(),
        }
    }

    /// Whether nothing can fit on an agent any more, and takes note of it then.
    pub(crate) fn takes(&mut self, group: usize, agent: &Entry) -> bool {
        if self.least.is_none_or(|least| agent.free.covers(&least)) {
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
