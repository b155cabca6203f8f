//! Keeps one small store record of a torn-down framework for the next one of its name, so that a
//! counter such as the job number never restarts.

use mete_model::{FrameworkId, RETAINED_KEY};

use crate::RECOVERY_LEVEL;
use crate::limits::FRAMEWORKS;
use crate::record::{Framework, StoreRecord};
use crate::state::State;

const MAX_BYTES: usize = 64;

/// The principal of frameworks that do not belong to a user.
const CLUSTER_PRINCIPAL: &str = "local";

pub(super) fn keep(state: &mut State, framework: &Framework) {
    if state.level() >= RECOVERY_LEVEL
        && framework.principal == CLUSTER_PRINCIPAL
        && state.retained.len() < FRAMEWORKS
        && let Some(record) = state.store_get(framework.id, RETAINED_KEY.as_bytes())
        && record.value.len() <= MAX_BYTES
    {
        let value = record.value.to_vec();
        state.retained.insert(framework.name.clone(), value);
    }
}

/// Puts the record into the empty store of a new framework.
pub(super) fn inherit(state: &mut State, framework: &Framework) {
    if framework.principal == CLUSTER_PRINCIPAL
        && let Some(value) = state.retained.remove(&framework.name)
    {
        let store = state.stores.entry(framework.id).or_default();
        store.restore(StoreRecord {
            framework: framework.id,
            key: RETAINED_KEY.into(),
            value: value.into(),
            revision: framework.revision,
        });
        state.store_bytes = state.store_bytes.saturating_add(store.bytes);
    }
}

impl State {
    /// Whether no timer may tear the framework down. That includes the batch framework of releases
    /// 0.1.0, which asked for seven days unless its operator chose otherwise. It is recognized by
    /// its job records and the lack of a retained job number.
    #[must_use]
    pub fn never_expires(&self, id: FrameworkId) -> bool {
        let Some(Framework { settings, .. }) = self.frameworks.get(&id) else {
            return false;
        };
        settings.failover_timeout.is_none_or(|timeout| {
            timeout == mete_model::Span::days(7)
                && self.store_list(id, b"job/00000000", None).next().is_some()
                && self.store_get(id, RETAINED_KEY.as_bytes()).is_none()
        })
    }
}
