//! A digest of the whole state, for comparing replicas of one release in tests and simulations.
//!
//! It is FNV-1a over every record in snapshot order, with little-endian numbers and without derived
//! data. It depends on the Rust types, so it is never stored or sent. A snapshot's digest is
//! computed from its stored form instead.

use std::hash::{Hash, Hasher};

use crate::fnv::Fnv;
use crate::state::State;

impl State {
    /// Hashes the whole state. Equal states have equal digests.
    #[must_use]
    pub fn digest(&self) -> u64 {
        let mut hash = Fnv::new();
        self.meta.hash(&mut hash);
        feed(&mut hash, self.masters.values());
        feed(&mut hash, self.roles.values());
        feed(&mut hash, self.agents.values());
        feed(&mut hash, self.frameworks.values());
        feed(&mut hash, self.tombstones.values());
        feed(
            &mut hash,
            self.claims.values().flat_map(|claims| claims.values()),
        );
        feed(&mut hash, self.all_runs());
        feed(&mut hash, self.history.iter());
        feed(&mut hash, self.history.names());
        feed(
            &mut hash,
            self.stores
                .values()
                .flat_map(|store| store.records.values()),
        );
        feed(
            &mut hash,
            self.calls
                .values()
                .flat_map(|calls| calls.verdicts.values()),
        );
        feed(&mut hash, self.tickets.all());
        // What came later counts only where there is some: earlier snapshots keep their digest.
        if self.edits.iter().next().is_some() {
            feed(&mut hash, self.edits.iter());
        }
        if !self.access.is_empty() {
            feed(&mut hash, self.access.iter());
        }
        if let Some(window) = &self.accounting.window {
            window.hash(&mut hash);
            feed(&mut hash, self.accounting.records());
        }
        if !self.owners.is_empty() {
            feed(&mut hash, self.owners.values());
        }
        if let Some(decay) = &self.accounting.recent.decay {
            decay.hash(&mut hash);
            feed(&mut hash, self.accounting.recent.roles.values());
        }
        if !self.accounting.recent.users.is_empty() {
            feed(&mut hash, self.accounting.recent.users.iter());
        }
        if !self.policy.edits.is_empty() {
            self.policy.current.hash(&mut hash);
            feed(&mut hash, self.policy.edits.iter());
        }
        if !self.calendar.entries.is_empty() {
            feed(&mut hash, self.calendar.entries.values());
        }
        if self.has_budgets() {
            feed(&mut hash, self.accounting.budgets.iter());
        }
        hash.finish()
    }
}

/// Hashes a list followed by its length, so that the boundaries between lists are unambiguous.
fn feed<T: Hash>(hash: &mut Fnv, records: impl Iterator<Item = T>) {
    let mut count: u64 = 0;
    for record in records {
        record.hash(hash);
        count = count.saturating_add(1);
    }
    hash.write_u64(count);
}
