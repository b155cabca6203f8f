//! A bounded audit history of changes to the role tree.

use std::collections::VecDeque;
use std::sync::Arc;

use mete_model::quota::sharing::Sharing;
use mete_model::quota::{RoleQuota, RootQuota};
use mete_model::{RolePath, Timestamp};

use crate::limits::{KINDS_IN_EDITS, ROLE_EDITS};

/// One change of a role or of the root's settings.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct RoleEdit {
    /// Log index.
    pub revision: u64,
    /// When.
    pub at: Timestamp,
    /// The requester.
    pub actor: String,
    /// What was changed.
    pub what: Edited,
}

/// The settings before and after a change.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
#[expect(clippy::large_enum_variant, reason = "nearly all edits are of a role")]
pub enum Edited {
    /// Of a role.
    Role {
        /// The role.
        path: RolePath,
        /// `None` if it was created.
        before: Option<RoleQuota>,
        /// `None` = it was removed.
        after: Option<RoleQuota>,
    },
    /// At the root.
    Root {
        /// The old settings.
        before: RootQuota,
        /// The new settings.
        after: RootQuota,
    },
}

impl RoleEdit {
    /// The number of list entries in the edit, which counts against the history's size limit.
    #[must_use]
    pub fn kinds(&self) -> usize {
        let lists = |it: &Sharing| [it.nodes.len(), it.pool.len(), it.usage_weights.len()];
        let lengths: Vec<usize> = match &self.what {
            Edited::Role { before, after, .. } => (before.iter().chain(after))
                .flat_map(|it| {
                    [
                        [it.guarantee.len(), it.reserve.len(), it.limit.len()],
                        lists(&it.sharing),
                    ]
                })
                .flatten()
                .collect(),
            Edited::Root { before, after } => ([before, after].into_iter())
                .flat_map(|it| lists(&it.sharing).into_iter().chain([it.counted.len()]))
                .collect(),
        };
        lengths.into_iter().fold(0, usize::saturating_add)
    }
}

/// The most recent edits, oldest first.
#[derive(Clone, Debug, Default)]
pub(crate) struct Edits {
    list: VecDeque<Arc<RoleEdit>>,
    /// The total number of amounts in them.
    kinds: usize,
}

impl Edits {
    pub(crate) fn put(&mut self, edit: RoleEdit) {
        self.kinds = self.kinds.saturating_add(edit.kinds());
        self.list.push_back(Arc::new(edit));
        while self.list.len() > ROLE_EDITS || (self.kinds > KINDS_IN_EDITS && self.list.len() > 1) {
            let Some(oldest) = self.list.pop_front() else {
                break;
            };
            self.kinds = self.kinds.saturating_sub(oldest.kinds());
        }
    }

    pub(crate) fn iter(&self) -> impl DoubleEndedIterator<Item = &RoleEdit> {
        self.list.iter().map(|edit| &**edit)
    }
}
