//! A bounded audit history of changes to the role tree.

use std::collections::VecDeque;
use std::sync::Arc;

use mete_model::quota::{RoleExtras, RoleQuota, RootQuota};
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
    /// The extras of the role or root, before and after.
    pub extras: (RoleExtras, RoleExtras),
}

/// The settings before and after a change.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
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
        let of = |quota: &Option<RoleQuota>| {
            let amounts = quota
                .iter()
                .flat_map(|it| [&it.guarantee, &it.reserve, &it.limit]);
            amounts.fold(0, |sum: usize, it| sum.saturating_add(it.len()))
        };
        let amounts = match &self.what {
            Edited::Role { before, after, .. } => of(before).saturating_add(of(after)),
            Edited::Root { before, after } => {
                before.counted.len().saturating_add(after.counted.len())
            }
        };
        let sharing = [&self.extras.0.sharing, &self.extras.1.sharing].into_iter();
        let lists = sharing.flat_map(|it| [it.nodes.len(), it.pool.len(), it.usage_weights.len()]);
        lists.fold(amounts, usize::saturating_add)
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
