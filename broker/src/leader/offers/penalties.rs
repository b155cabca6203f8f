//! Penalties for unused earmarks. Each lapse halves the weight of a framework's waiting demand in
//! the targets, and each accept doubles it again.

use std::collections::BTreeMap;

use mete_model::FrameworkId;

/// The weight never falls below 1/1024.
const MAX_PENALTY: u32 = 10;

#[derive(Debug, Default)]
pub(super) struct Penalties(BTreeMap<FrameworkId, u32>);

impl Penalties {
    /// How many times the weight is halved.
    pub(super) fn of(&self, framework: FrameworkId) -> u32 {
        self.0.get(&framework).copied().unwrap_or(0)
    }

    pub(super) fn lapsed(&mut self, framework: FrameworkId) {
        let penalty = self.0.entry(framework).or_default();
        *penalty = penalty.saturating_add(1).min(MAX_PENALTY);
    }

    pub(super) fn accepted(&mut self, framework: FrameworkId) {
        let left = self.of(framework).saturating_sub(1);
        if left == 0 {
            self.0.remove(&framework);
        } else {
            self.0.insert(framework, left);
        }
    }

    /// Forgets frameworks that are gone.
    pub(super) fn keep(&mut self, exists: impl Fn(FrameworkId) -> bool) {
        self.0.retain(|framework, _| exists(*framework));
    }
}
