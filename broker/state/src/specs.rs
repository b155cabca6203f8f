//! Interns task specs, so that equal specs share memory. This affects no verdict or digest.

use std::collections::BTreeMap;
use std::hash::{Hash, Hasher};
use std::sync::Arc;

use mete_model::TaskSpec;

use crate::fnv::Fnv;

/// Distinct specs by their hash; a second spec of one hash is simply not shared.
#[derive(Debug, Default)]
pub(crate) struct Specs {
    known: BTreeMap<u64, Arc<TaskSpec>>,
    sweep_at: usize,
}

impl Clone for Specs {
    /// A clone starts empty, which keeps cloning cheap.
    fn clone(&self) -> Self {
        Self::default()
    }
}

impl Specs {
    /// Returns an equal interned spec, or interns this one.
    pub(crate) fn share(&mut self, spec: &Arc<TaskSpec>) -> Arc<TaskSpec> {
        let mut hash = Fnv::new();
        spec.hash(&mut hash);
        let interned = self
            .known
            .entry(hash.finish())
            .or_insert_with(|| Arc::clone(spec));
        let shared = if interned == spec {
            Arc::clone(interned)
        } else {
            Arc::clone(spec)
        };
        if self.known.len() > self.sweep_at {
            self.known
                .retain(|_, interned| Arc::strong_count(interned) > 1);
            self.sweep_at = self.known.len().saturating_mul(2).max(1_024);
        }
        shared
    }
}
