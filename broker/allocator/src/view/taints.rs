//! Tainted agents, and what is free on them. Free capacity that no waiting claim tolerates counts
//! neither in targets nor towards reserves. A node that the calendar keeps for guests counts as tainted.

use std::collections::BTreeMap;

use mete_model::AgentId;
use mete_model::calendar::{GUESTS_ONLY, read_label};
use mete_model::constraints::{Constraints, TAINT};
use mete_model::quota::Charge;

use super::View;
use super::indexes::TaintSet;
use super::kinds::{Amounts, add};

/// Every claim but a guest's has a constraint against the calendar's label.
fn tolerates(constraints: &Constraints, taints: &TaintSet) -> bool {
    let mut tests = constraints.nodes.iter();
    constraints.endures(taints)
        && tests.all(|it| !taints.contains_key(&it.label) || it.holds(taints))
}

impl View {
    /// Records the taints among an agent's labels.
    pub(super) fn set_taints(&mut self, id: AgentId, labels: Option<&BTreeMap<String, String>>) {
        let labels = labels.into_iter().flatten();
        let taints = labels.filter(|(name, value)| {
            name.starts_with(TAINT) || *value == GUESTS_ONLY && read_label(name).is_some()
        });
        let taints: TaintSet = taints
            .map(|(name, value)| (name.clone(), value.clone()))
            .collect();
        if taints.is_empty() && !self.tainted.contains(&id) {
            return;
        }
        let agent = self.agent(id).filter(|agent| agent.schedulable);
        let free = agent.map(|agent| Charge::of(&agent.free));
        let free = self.kinds.pairs(&free.unwrap_or_default());
        self.tainted.count(id, &free, false);
        if taints.is_empty() {
            self.tainted.of_agent.remove(&id);
        } else {
            self.tainted.of_agent.insert(id, taints);
        }
        self.tainted.count(id, &free, true);
    }

    /// By kind: what is free on agents whose taints no waiting claim tolerates.
    pub(crate) fn untolerated(&self) -> Amounts {
        let mut amounts = Amounts::new();
        for (taints, free) in &self.tainted.free {
            let mut waiting = self.shapes.iter().map(|(want, ..)| &want.terms.constraints);
            if !waiting.any(|it| tolerates(it, taints)) {
                for (kind, free) in free.amounts().into_iter().enumerate() {
                    add(&mut amounts, kind, free);
                }
            }
        }
        amounts
    }

    /// The part of [`View::audit`] that is about taints.
    pub(super) fn audit_of_taints(&self) -> String {
        let free = self.tainted.free.iter();
        let free = free.map(|(taints, free)| (taints, self.charge_of(|kind| free.get(kind))));
        let free: Vec<_> = free.collect();
        format!("tainted {:?} {free:?}\n", self.tainted.of_agent)
    }
}
