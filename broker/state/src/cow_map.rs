//! A copy-on-write sorted map with cheap clones.
//!
//! Snapshots, listings and dry runs read clones of the state while commands apply. Entries are
//! stored in reference-counted leaves of at most [`LEAF`]. A clone copies one pointer per leaf, and
//! a write copies only the leaf that it touches, if that is shared.

use std::borrow::Borrow;
use std::ops::Bound;
use std::sync::Arc;

/// Entries per leaf. Larger leaves make clones faster, and the first write to a shared leaf slower.
const LEAF: usize = 128;

type Leaf<K, V> = Vec<(K, V)>;

#[derive(Clone, Debug)]
pub(crate) struct CowMap<K, V> {
    /// In order; none is empty.
    leaves: Vec<Arc<Leaf<K, V>>>,
    len: usize,
}

impl<K, V> Default for CowMap<K, V> {
    fn default() -> Self {
        Self {
            leaves: Vec::new(),
            len: 0,
        }
    }
}

impl<K: PartialEq, V: PartialEq> PartialEq for CowMap<K, V> {
    /// The same entries, however they are spread over leaves.
    fn eq(&self, other: &Self) -> bool {
        self.len == other.len && self.iter().eq(other.iter())
    }
}

impl<K: Eq, V: Eq> Eq for CowMap<K, V> {}

impl<K, V> CowMap<K, V> {
    pub(crate) fn len(&self) -> usize {
        self.len
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.len == 0
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = (&K, &V)> {
        let entries = self.leaves.iter().flat_map(|leaf| leaf.iter());
        entries.map(|(key, value)| (key, value))
    }

    pub(crate) fn keys(&self) -> impl Iterator<Item = &K> {
        self.iter().map(|(key, _)| key)
    }

    pub(crate) fn values(&self) -> impl Iterator<Item = &V> {
        self.iter().map(|(_, value)| value)
    }

    pub(crate) fn first(&self) -> Option<(&K, &V)> {
        self.iter().next()
    }
}

impl<K: Ord, V> CowMap<K, V> {
    pub(crate) fn get<Q: Ord + ?Sized>(&self, key: &Q) -> Option<&V>
    where
        K: Borrow<Q>,
    {
        let leaf = self.leaves.get(self.leaf_of(key)?)?;
        let at = position(leaf, key).ok()?;
        leaf.get(at).map(|(_, value)| value)
    }

    pub(crate) fn contains_key<Q: Ord + ?Sized>(&self, key: &Q) -> bool
    where
        K: Borrow<Q>,
    {
        self.get(key).is_some()
    }

    pub(crate) fn range_from<'a, Q: Ord + ?Sized>(
        &'a self,
        from: Bound<&Q>,
    ) -> impl Iterator<Item = (&'a K, &'a V)> + use<'a, K, V, Q>
    where
        K: Borrow<Q>,
    {
        let (leaf, entry) = match from {
            Bound::Unbounded => (0, 0),
            Bound::Included(key) | Bound::Excluded(key) => {
                let leaf = self.leaf_of(key).unwrap_or(0);
                let entry = match self.leaves.get(leaf).map(|leaf| position(leaf, key)) {
                    Some(Ok(at)) if matches!(from, Bound::Excluded(_)) => at.saturating_add(1),
                    Some(Ok(at) | Err(at)) => at,
                    None => 0,
                };
                (leaf, entry)
            }
        };
        let first = self.leaves.get(leaf).map_or(&[][..], |leaf| leaf);
        let rest = self.leaves.get(leaf.saturating_add(1)..).unwrap_or(&[]);
        let entries = first.get(entry..).unwrap_or(&[]).iter();
        entries
            .chain(rest.iter().flat_map(|leaf| leaf.iter()))
            .map(|(key, value)| (key, value))
    }

    /// The last leaf that does not begin above the key; the first one when all do.
    fn leaf_of<Q: Ord + ?Sized>(&self, key: &Q) -> Option<usize>
    where
        K: Borrow<Q>,
    {
        let begins_below = |leaf: &Arc<Leaf<K, V>>| {
            let first = leaf.first();
            first.is_some_and(|(first, _)| first.borrow() <= key)
        };
        let after = self.leaves.partition_point(begins_below);
        (!self.leaves.is_empty()).then(|| after.saturating_sub(1))
    }
}

impl<K: Ord + Clone, V: Clone> CowMap<K, V> {
    pub(crate) fn values_mut(&mut self) -> impl Iterator<Item = &mut V> {
        let entries = self
            .leaves
            .iter_mut()
            .flat_map(|leaf| Arc::make_mut(leaf).iter_mut());
        entries.map(|(_, value)| value)
    }

    pub(crate) fn get_mut<Q: Ord + ?Sized>(&mut self, key: &Q) -> Option<&mut V>
    where
        K: Borrow<Q>,
    {
        let at = self.leaf_of(key)?;
        let leaf = self.leaves.get_mut(at)?;
        let at = position(leaf, key).ok()?;
        Arc::make_mut(leaf).get_mut(at).map(|(_, value)| value)
    }

    /// Inserts a value and returns the previous one.
    pub(crate) fn insert(&mut self, key: K, value: V) -> Option<V> {
        let Some(index) = self.leaf_of(&key) else {
            self.leaves.push(Arc::new(vec![(key, value)]));
            self.len = 1;
            return None;
        };
        let is_last = index.saturating_add(1) == self.leaves.len();
        let leaf = Arc::make_mut(self.leaves.get_mut(index)?);
        match position(leaf, &key) {
            Ok(at) => {
                let (_, present) = leaf.get_mut(at)?;
                return Some(std::mem::replace(present, value));
            }
            // Ascending keys start a new leaf instead of splitting, so that leaves stay full.
            Err(at) if leaf.len() >= LEAF && is_last && at == leaf.len() => {
                leaf.shrink_to_fit();
                self.leaves.push(Arc::new(vec![(key, value)]));
            }
            Err(at) => {
                leaf.insert(at, (key, value));
                if leaf.len() > LEAF {
                    let upper = leaf.split_off(leaf.len() / 2);
                    leaf.shrink_to_fit();
                    self.leaves.insert(index.saturating_add(1), Arc::new(upper));
                }
            }
        }
        self.len = self.len.saturating_add(1);
        None
    }

    /// Changes a value, inserting its default if absent.
    pub(crate) fn change<R>(&mut self, key: K, change: impl FnOnce(&mut V) -> R) -> R
    where
        V: Default,
    {
        if let Some(value) = self.get_mut(&key) {
            return change(value);
        }
        let mut value = V::default();
        let done = change(&mut value);
        self.insert(key, value);
        done
    }

    pub(crate) fn remove<Q: Ord + ?Sized>(&mut self, key: &Q) -> Option<V>
    where
        K: Borrow<Q>,
    {
        let index = self.leaf_of(key)?;
        let shared = self.leaves.get_mut(index)?;
        let at = position(shared, key).ok()?;
        let leaf = Arc::make_mut(shared);
        let (_, value) = leaf.remove(at);
        self.len = self.len.saturating_sub(1);
        let left = leaf.len();
        if left == 0 {
            self.leaves.remove(index);
        } else if left < LEAF / 4 && !self.join(index) && index > 0 {
            self.join(index.saturating_sub(1));
        }
        Some(value)
    }

    /// Joins a leaf with the one after it, if both fit into half a leaf.
    fn join(&mut self, index: usize) -> bool {
        let next = index.saturating_add(1);
        let small = self.leaves.get(index).map_or(0, |leaf| leaf.len());
        let fits = |leaf: &Arc<Leaf<K, V>>| leaf.len().saturating_add(small) <= LEAF / 2;
        if !self.leaves.get(next).is_some_and(fits) {
            return false;
        }
        let upper = Arc::unwrap_or_clone(self.leaves.remove(next));
        if let Some(leaf) = self.leaves.get_mut(index) {
            Arc::make_mut(leaf).extend(upper);
        }
        true
    }
}

impl<K: Ord + Clone, V: Clone> IntoIterator for CowMap<K, V> {
    type Item = (K, V);
    type IntoIter = std::iter::FlatMap<
        std::vec::IntoIter<Arc<Leaf<K, V>>>,
        Leaf<K, V>,
        fn(Arc<Leaf<K, V>>) -> Leaf<K, V>,
    >;

    fn into_iter(self) -> Self::IntoIter {
        self.leaves.into_iter().flat_map(Arc::unwrap_or_clone)
    }
}

fn position<K, V, Q>(leaf: &[(K, V)], key: &Q) -> Result<usize, usize>
where
    K: Borrow<Q>,
    Q: Ord + ?Sized,
{
    leaf.binary_search_by(|(present, _)| present.borrow().cmp(key))
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use mete_test_support::Rng;

    use super::*;

    fn content(map: &CowMap<u64, u64>) -> Vec<(u64, u64)> {
        map.iter().map(|(key, value)| (*key, *value)).collect()
    }

    fn assert_same(map: &CowMap<u64, u64>, model: &BTreeMap<u64, u64>) {
        assert!(map.iter().eq(model.iter()));
        assert_eq!((map.len(), map.is_empty()), (model.len(), model.is_empty()));
        let (max, min) = (map.leaves.iter().map(|leaf| leaf.len()).max(), 1);
        assert!(max.unwrap_or(min) <= LEAF);
        assert!(map.leaves.iter().all(|leaf| leaf.len() >= min));
    }

    #[test]
    fn matches_btree_map_and_isolates_clones() {
        for seed in 0..8 {
            let mut rng = Rng::new(seed);
            let mut map: CowMap<u64, u64> = CowMap::default();
            let mut model: BTreeMap<u64, u64> = BTreeMap::new();
            let mut copies: Vec<(CowMap<u64, u64>, BTreeMap<u64, u64>)> = Vec::new();
            // Grows, shrinks to nothing, and is filled again.
            for (steps, removes) in [(3_000, 2), (6_000, 8), (500, 0)] {
                for _ in 0..steps {
                    let key = rng.below(2_000);
                    if rng.below(10) < removes {
                        assert_eq!(map.remove(&key), model.remove(&key));
                    } else if rng.below(4) == 0 {
                        let (actual, expected) = (map.get_mut(&key), model.get_mut(&key));
                        assert_eq!(actual.is_some(), expected.is_some());
                        if let (Some(actual), Some(expected)) = (actual, expected) {
                            (*actual, *expected) =
                                (actual.wrapping_add(1), expected.wrapping_add(1));
                        }
                    } else {
                        assert_eq!(map.insert(key, seed), model.insert(key, seed));
                    }
                    assert_eq!(map.get(&key), model.get(&key));
                    if rng.below(500) == 0 {
                        copies.push((map.clone(), model.clone()));
                    }
                }
                assert_same(&map, &model);
            }
            assert!(copies.len() > 5, "{} copies", copies.len());
            for (copy, model) in &copies {
                assert_same(copy, model);
            }
            assert!(map.into_iter().eq(model));
        }
    }

    #[test]
    fn range_respects_bounds() {
        let mut map = CowMap::default();
        assert_eq!(map.range_from(Bound::Included(&3)).count(), 0);
        for key in (10..2_010).step_by(2) {
            map.insert(key, key);
        }
        let model: BTreeMap<u64, u64> = content(&map).into_iter().collect();
        for from in 0..2_020 {
            for bound in [
                Bound::Included(from),
                Bound::Excluded(from),
                Bound::Unbounded,
            ] {
                let actual = map.range_from(bound.as_ref());
                assert!(
                    actual.eq(model.range((bound, Bound::Unbounded))),
                    "{bound:?}"
                );
            }
        }
    }

    #[test]
    fn write_copies_one_leaf() {
        let mut map = CowMap::default();
        for key in 0..10_000_u64 {
            map.insert(key, 0_u64);
        }
        assert!(map.leaves.len() <= 10_000_usize.div_ceil(LEAF));
        let copy = map.clone();

        *map.get_mut(&5_000).expect("it is there") = 1;

        let shared = map.leaves.iter().zip(&copy.leaves);
        let copied = shared
            .filter(|(actual, expected)| !Arc::ptr_eq(actual, expected))
            .count();
        assert_eq!(copied, 1);
        assert_eq!((map.get(&5_000), copy.get(&5_000)), (Some(&1), Some(&0)));
    }

    #[test]
    fn removal_merges_leaves() {
        let mut map = CowMap::default();
        for key in 0..100_000_u64 {
            map.insert(key, ());
        }
        for key in (0..100_000).filter(|key| key % 100 != 0) {
            map.remove(&key);
        }
        assert_eq!(map.len(), 1_000);
        assert!(
            map.leaves.len() <= 1_000 / (LEAF / 8),
            "{}",
            map.leaves.len()
        );
    }
}
