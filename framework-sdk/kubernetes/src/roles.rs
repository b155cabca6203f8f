//! The roles' numbers, as the masters last reported them.

use std::collections::BTreeMap;

use mete_proto::admin::v1::Role;
use mete_sdk::model::quota::Kind;
use parking_lot::Mutex;

/// By path.
#[derive(Debug, Default)]
pub(crate) struct Roles(Mutex<BTreeMap<String, Role>>);

impl Roles {
    pub(crate) fn update(&self, put: Vec<Role>, removed: &[String]) {
        let mut roles = self.0.lock();
        roles.extend(put.into_iter().map(|role| (role.path.clone(), role)));
        roles.retain(|path, _| !removed.contains(path));
    }

    pub(crate) fn paths(&self) -> Vec<String> {
        self.0.lock().keys().cloned().collect()
    }

    pub(crate) fn get(&self, path: &str) -> Option<Role> {
        self.0.lock().get(path).cloned()
    }

    /// Whether any role has a guarantee or a limit for a kind. The root's limit is the capacity.
    pub(crate) fn has_quota_for(&self, kind: &Kind) -> bool {
        let (roles, kind) = (self.0.lock(), kind.to_string());
        let mut numbers = roles
            .values()
            .filter(|it| it.path != "/")
            .flat_map(|it| &it.numbers);
        numbers.any(|it| it.kind == kind && (it.guarantee > 0 || it.limit.is_some()))
    }

    /// For each limited kind, the least that a role or an ancestor has left. Above a limit it is negative.
    pub(crate) fn headroom(&self, path: &str) -> BTreeMap<Kind, i128> {
        let (roles, mut left) = (self.0.lock(), BTreeMap::new());
        let paths = std::iter::successors(Some(path), |it| Some(it.rsplit_once('/')?.0));
        for numbers in paths
            .filter_map(|it| roles.get(it))
            .flat_map(|it| &it.numbers)
        {
            if let Some((kind, limit)) = numbers.kind.parse().ok().zip(numbers.limit) {
                let least = left.entry(kind).or_insert(i128::MAX);
                *least = (i128::from(limit) - i128::from(numbers.used)).min(*least);
            }
        }
        left
    }
}
