//! Hashes a framework's call, to tell a retry from a different call under the same number.

use std::hash::{DefaultHasher, Hash, Hasher};

use crate::request::{Accept, FrameworkAction as Action, Grant};

/// The hash, which is never stored or sent. `None` for calls whose verdict is not cached.
pub(super) fn of(action: &Action) -> Option<u64> {
    let hasher = &mut DefaultHasher::new();
    std::mem::discriminant(action).hash(hasher);
    match action {
        Action::Acknowledge { .. } | Action::Decline { .. } | Action::Read => return None,
        // A run id is launched only once, so the ids identify the call.
        Action::Accept(Accept { launches, .. }) | Action::Grant(Grant { launches, .. }) => {
            launches.iter().for_each(|it| it.run.hash(hasher));
        }
        Action::UpdateDemand {
            version,
            upsert,
            remove,
        } => (version, upsert, remove).hash(hasher),
        Action::Suppress { roles, suppressed } => (roles, suppressed).hash(hasher),
        Action::UpdateFramework { settings } => settings.hash(hasher),
        Action::Kill { runs, grace, .. } => (runs, grace).hash(hasher),
        Action::RecordTimeLimit {
            runs,
            limit,
            labels,
        } => (runs, limit, labels).hash(hasher),
        Action::SetPreemptionCost { runs, cost } => (runs, cost).hash(hasher),
        Action::Resize { run, size } => (run, size).hash(hasher),
        Action::AnswerReclaim {
            ticket,
            response: answer,
        } => (ticket, answer).hash(hasher),
        Action::WriteStore { puts, deletes } => {
            puts.len().hash(hasher);
            puts.iter()
                .for_each(|it| (&it.key, &it.value, it.expected).hash(hasher));
            deletes
                .iter()
                .for_each(|it| (&it.key, it.expected).hash(hasher));
        }
        Action::Teardown => {}
    }
    Some(hasher.finish())
}
