//! A sorted map whose entries also have small indexes, so that a round can keep per-entry data in
//! arrays.

use std::collections::BTreeMap;

/// A map whose values can also be found by index. The indexes of removed entries are reused.
#[derive(Clone, Debug)]
pub(crate) struct Numbered<K, V> {
    numbers: BTreeMap<K, usize>,
    values: Vec<Option<(K, V)>>,
    spare: Vec<usize>,
}

impl<K, V> Default for Numbered<K, V> {
    fn default() -> Self {
        Self {
            numbers: BTreeMap::new(),
            values: Vec::new(),
            spare: Vec::new(),
        }
    }
}

impl<K: Ord + Clone, V> Numbered<K, V> {
    /// The stored key and its index.
    pub(crate) fn find(&self, key: &K) -> Option<(&K, usize)> {
        let (key, number) = self.numbers.get_key_value(key)?;
        Some((key, *number))
    }

    pub(crate) fn get(&self, key: &K) -> Option<&V> {
        self.at(*self.numbers.get(key)?)
    }

    pub(crate) fn at(&self, number: usize) -> Option<&V> {
        self.values.get(number)?.as_ref().map(|(_, value)| value)
    }

    pub(crate) fn key(&self, number: usize) -> Option<&K> {
        self.values.get(number)?.as_ref().map(|(key, _)| key)
    }

    pub(crate) fn at_mut(&mut self, number: usize) -> Option<&mut V> {
        let value = self.values.get_mut(number)?.as_mut();
        value.map(|(_, value)| value)
    }

    /// The index of a key, which is inserted if absent.
    pub(crate) fn number(&mut self, key: &K, value: impl FnOnce() -> V) -> usize {
        if let Some(number) = self.numbers.get(key) {
            return *number;
        }
        let number = self.spare.pop().unwrap_or(self.values.len());
        if let Some(slot) = self.values.get_mut(number) {
            *slot = Some((key.clone(), value()));
        } else {
            self.values.push(Some((key.clone(), value())));
        }
        self.numbers.insert(key.clone(), number);
        number
    }

    pub(crate) fn remove(&mut self, key: &K) {
        if let Some(number) = self.numbers.remove(key) {
            if let Some(slot) = self.values.get_mut(number) {
                *slot = None;
            }
            self.spare.push(number);
        }
    }

    /// All entries in key order.
    pub(crate) fn iter(&self) -> impl Iterator<Item = (&K, usize, &V)> {
        self.numbers
            .iter()
            .filter_map(|(key, number)| Some((key, *number, self.at(*number)?)))
    }

    /// An exclusive upper bound of the indexes in use.
    pub(crate) fn end(&self) -> usize {
        self.values.len()
    }
}
