//! Applies `defaults` tables.
//!
//! A role's `quota` always holds the effective values, and its `sharing` tells which are its own.

use std::collections::BTreeSet;
use std::sync::Arc;

use mete_model::RolePath;
use mete_model::quota::RoleQuota;
use mete_model::quota::sharing::{Inheritable, Sharing};

use super::ApplyContext;
use crate::effect::Change;
use crate::state::State;

/// What the role at `path` gets if it sets nothing. `find` looks up it and its ancestors.
pub(super) fn inherited<'a>(
    path: &RolePath,
    root: &Sharing,
    find: impl Fn(&RolePath) -> Option<&'a Sharing>,
) -> RoleQuota {
    let top = root.defaults().applied_to(&RoleQuota::default());
    let tables = path
        .with_ancestors()
        .filter_map(|it| find(&RolePath::new(it).ok()?));
    tables.fold(top, |quota, table| table.defaults().applied_to(&quota))
}

/// Gives the settings that are not the role's own their inherited values, and marks both.
pub(super) fn resolve(
    quota: &mut RoleQuota,
    inherited: &RoleQuota,
    is_own: impl Fn(Inheritable) -> bool,
) {
    let (mut explicit, mut marked) = (BTreeSet::new(), BTreeSet::new());
    for setting in Inheritable::ALL {
        if is_own(setting) {
            explicit.extend(setting.is_built_in(quota).then_some(setting));
            continue;
        }
        match setting {
            Inheritable::Reclaim => quota.reclaim = inherited.reclaim,
            Inheritable::Grace => quota.grace = inherited.grace,
            Inheritable::MaxBand => quota.max_band = inherited.max_band,
        }
        marked.extend((!setting.is_built_in(quota)).then_some(setting));
    }
    if (&explicit, &marked) != (&quota.sharing.explicit, &quota.sharing.inherited) {
        let sharing = Arc::make_mut(&mut quota.sharing);
        (sharing.explicit, sharing.inherited) = (explicit, marked);
    }
}

/// Whether the role exists and has a value of its own for the setting.
pub(super) fn is_own(state: &State, path: &RolePath, setting: Inheritable) -> bool {
    state
        .role(path)
        .is_some_and(|it| it.quota.sharing.is_own(setting, &it.quota))
}

/// The settings of a stored or new role under the stored tables.
pub(super) fn effective(state: &State, path: &RolePath) -> RoleQuota {
    let mut quota = state
        .role(path)
        .map(|it| it.quota.clone())
        .unwrap_or_default();
    let values = inherited(path, &state.meta.root.sharing, |it| {
        state.role(it).map(|role| &*role.quota.sharing)
    });
    resolve(&mut quota, &values, |it| is_own(state, path, it));
    quota
}

/// Rewrites the roles whose inherited values are out of date.
pub(super) fn refresh(state: &mut State, ctx: &mut ApplyContext) {
    let paths: Vec<RolePath> = state.roles.keys().cloned().collect();
    for path in paths {
        let quota = effective(state, &path);
        if let Some(role) = state.roles.get_mut(&path).filter(|it| it.quota != quota) {
            (role.quota, role.revision) = (quota, ctx.revision);
            ctx.changed(Change::Role(path));
        }
    }
}
