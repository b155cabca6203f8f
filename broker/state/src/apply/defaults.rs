//! Applies `defaults` tables.
//!
//! A role's `quota` always holds the effective values, and its `sharing` tells which are its own.

use std::collections::BTreeSet;
use std::sync::Arc;

use mete_model::RolePath;
use mete_model::quota::sharing::{Inheritable, Sharing};
use mete_model::quota::{ReclaimPolicy, RoleQuota};

use super::ApplyContext;
use crate::effect::Change;
use crate::state::State;

/// The settings of a role that sets nothing, at a feature level.
#[must_use]
pub fn built_in(level: u32) -> RoleQuota {
    let mut quota = RoleQuota::default();
    if level < crate::SAFE_SHARING_LEVEL {
        quota.reclaim = ReclaimPolicy::Fair;
    }
    quota
}

/// What the role at `path` gets if it sets nothing. `find` looks up it and its ancestors.
pub(super) fn inherited<'a>(
    state: &State,
    path: &RolePath,
    root: &Sharing,
    find: impl Fn(&RolePath) -> Option<&'a Sharing>,
) -> RoleQuota {
    let top = root.defaults().applied_to(&built_in(state.level()));
    let tables = path
        .with_ancestors()
        .filter_map(|it| find(&RolePath::new(it).ok()?));
    tables.fold(top, |quota, table| table.defaults().applied_to(&quota))
}

/// Gives the settings that are not the role's own their inherited values, and marks both.
pub(super) fn resolve(
    state: &State,
    quota: &mut RoleQuota,
    inherited: &RoleQuota,
    is_own: impl Fn(Inheritable) -> bool,
) {
    let built_in = built_in(state.level());
    let (mut explicit, mut marked) = (BTreeSet::new(), BTreeSet::new());
    for setting in Inheritable::ALL {
        if is_own(setting) {
            explicit.extend(setting.is_built_in(quota, &built_in).then_some(setting));
            continue;
        }
        match setting {
            Inheritable::Reclaim => quota.reclaim = inherited.reclaim,
            Inheritable::Grace => quota.grace = inherited.grace,
            Inheritable::MaxBand => quota.max_band = inherited.max_band,
        }
        marked.extend((!setting.is_built_in(quota, &built_in)).then_some(setting));
    }
    if (&explicit, &marked) != (&quota.sharing.explicit, &quota.sharing.inherited) {
        let sharing = Arc::make_mut(&mut quota.sharing);
        (sharing.explicit, sharing.inherited) = (explicit, marked);
    }
}

/// Whether the role exists and has a value of its own for the setting.
pub(super) fn is_own(state: &State, path: &RolePath, setting: Inheritable) -> bool {
    state.role(path).is_some_and(|it| {
        it.quota
            .sharing
            .is_own(setting, &it.quota, &built_in(state.level()))
    })
}

/// The settings of a stored or new role under the stored tables.
pub(super) fn effective(state: &State, path: &RolePath) -> RoleQuota {
    marked_at(state, path, state.level())
}

/// The same for a role whose own settings were marked at this feature level.
fn marked_at(state: &State, path: &RolePath, level: u32) -> RoleQuota {
    let built_in = built_in(level);
    let stored = state.role(path).map_or(&built_in, |it| &it.quota);
    let values = inherited(state, path, &state.meta.root.sharing, |it| {
        state.role(it).map(|role| &*role.quota.sharing)
    });
    let mut quota = stored.clone();
    resolve(state, &mut quota, &values, |it| {
        stored.sharing.is_own(it, stored, &built_in)
    });
    quota
}

/// Rewrites the roles whose inherited values are out of date. They were last written at `level`.
pub(super) fn refresh(state: &mut State, ctx: &mut ApplyContext, level: u32) {
    let paths: Vec<RolePath> = state.roles.keys().cloned().collect();
    for path in paths {
        let quota = marked_at(state, &path, level);
        if let Some(role) = state.roles.get_mut(&path).filter(|it| it.quota != quota) {
            (role.quota, role.revision) = (quota, ctx.revision);
            ctx.changed(Change::Role(path));
        }
    }
}
