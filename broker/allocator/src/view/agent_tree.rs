//! A copy-on-write B-tree of agents sorted by free resources, for best-fit search.
//!
//! It has three levels: blocks, leaves and agents. A round clones it at the cost of one reference
//! per block, and a booking copies one block and one leaf. Each block and leaf stores the maximum
//! of every resource, so a search skips those in which nothing fits.

use std::ops::ControlFlow;
use std::sync::Arc;

use mete_model::AgentId;

use super::free::Free;

/// The maximum number of agents per leaf, and of leaves per block.
const WIDTH: usize = 64;

/// The order of best fit: the fullest devices first, then the least CPU, memory and disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Key {
    devices: u64,
    cpu: u64,
    memory: u64,
    disk: u64,
    /// The agent's id as a number, which is in the order of ids; zero is below every agent.
    agent: u128,
}

impl Key {
    fn of(agent: AgentId, free: &Free) -> Self {
        Self {
            agent: agent.0.as_u128(),
            ..Self::below(free)
        }
    }

    fn below(free: &Free) -> Self {
        Self {
            devices: free.devices,
            cpu: free.cpu,
            memory: free.memory,
            disk: free.disk,
            agent: 0,
        }
    }
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct Entry {
    pub(crate) agent: AgentId,
    /// The agent's index in the view. It does not affect the order.
    pub(crate) slot: usize,
    pub(crate) free: Free,
}

impl Entry {
    pub(crate) fn key(&self) -> Key {
        Key::of(self.agent, &self.free)
    }
}

/// Clones reserve one more entry than a leaf may hold, so that an insertion does not reallocate.
#[derive(Debug)]
struct Entries(Vec<Entry>);

impl Clone for Entries {
    fn clone(&self) -> Self {
        let mut entries = Vec::with_capacity(WIDTH.saturating_add(1));
        entries.extend_from_slice(&self.0);
        Self(entries)
    }
}

#[derive(Clone, Debug)]
struct Leaf {
    /// A lower bound of the entries' keys.
    low: Key,
    max: Free,
    /// For each of [`Free::numbers`], how many entries have the maximum.
    holders: [u8; Free::NUMBERS],
    entries: Arc<Entries>,
}

impl Leaf {
    fn new(low: Key, entries: Vec<Entry>) -> Self {
        let mut leaf = Self {
            low,
            max: Free::default(),
            holders: [0; Free::NUMBERS],
            entries: Arc::new(Entries(entries)),
        };
        leaf.recompute_max();
        leaf
    }

    fn len(&self) -> usize {
        self.entries.0.len()
    }

    fn recompute_max(&mut self) {
        let mut max = Free::default();
        for entry in &self.entries.0 {
            max.raise(&entry.free);
        }
        self.max = max;
        self.holders = [0; Free::NUMBERS];
        for entry in &self.entries.0 {
            for (holders, has) in self.holders.iter_mut().zip(entry.free.reaches(&max)) {
                *holders = holders.saturating_add(u8::from(has));
            }
        }
    }

    fn count(&mut self, free: &Free) {
        let before = self.max.numbers();
        self.max.raise(free);
        let numbers = before.into_iter().zip(free.numbers());
        for (holders, (before, now)) in self.holders.iter_mut().zip(numbers) {
            *holders = match now.cmp(&before) {
                std::cmp::Ordering::Less => *holders,
                std::cmp::Ordering::Equal => holders.saturating_add(1),
                std::cmp::Ordering::Greater => 1,
            };
        }
    }

    /// Recomputes the maximum of one of [`Free::numbers`].
    fn recompute_one_max(&mut self, number: usize) {
        let (mut max, mut holders) = (0, 0_u8);
        for entry in &self.entries.0 {
            let has = entry.free.number(number);
            if has > max {
                (max, holders) = (has, 0);
            }
            holders = holders.saturating_add(u8::from(has == max));
        }
        self.max.set_number(number, max);
        if let Some(count) = self.holders.get_mut(number) {
            *count = holders;
        }
    }

    /// Removes the leading `keys` that are in this leaf. Returns their number, and whether a
    /// maximum decreased.
    fn remove(&mut self, keys: &[Key]) -> (usize, bool) {
        let (mut removed, mut lost) = (0_usize, [false; Free::NUMBERS]);
        let entries = &mut Arc::make_mut(&mut self.entries).0;
        for key in keys {
            let Ok(index) = entries.binary_search_by(|entry| entry.key().cmp(key)) else {
                break;
            };
            let free = entries.remove(index).free;
            let numbers = free.numbers().into_iter().zip(free.reaches(&self.max));
            let counts = self.holders.iter_mut().zip(&mut lost);
            for ((holders, lost), (number, has)) in counts.zip(numbers) {
                *holders = holders.saturating_sub(u8::from(has));
                *lost |= has && *holders == 0 && number > 0;
            }
            removed = removed.saturating_add(1);
        }
        let has_shrunk = lost.contains(&true);
        for (number, _) in lost.iter().enumerate().filter(|(_, lost)| **lost) {
            self.recompute_one_max(number);
        }
        (removed, has_shrunk)
    }

    fn find(&self, key: &Key) -> Result<usize, usize> {
        self.entries
            .0
            .binary_search_by(|entry| entry.key().cmp(key))
    }

    /// Inserts an entry. If the leaf overflows, splits off and returns its upper half.
    fn insert(&mut self, entry: Entry) -> Option<Self> {
        let key = entry.key();
        self.low = self.low.min(key);
        if let Err(index) = self.find(&key) {
            let entries = Arc::make_mut(&mut self.entries);
            entries.0.insert(index, entry);
            self.count(&entry.free);
        }
        if self.len() <= WIDTH {
            return None;
        }
        let entries = Arc::make_mut(&mut self.entries);
        let upper = entries.0.split_off(WIDTH / 2);
        self.recompute_max();
        let low = upper.first()?.key();
        Some(Self::new(low, upper))
    }
}

#[derive(Clone, Debug)]
struct Block {
    /// A lower bound of the leaves' keys.
    low: Key,
    max: Free,
    leaves: Arc<Vec<Leaf>>,
}

impl Block {
    fn new(low: Key, leaves: Vec<Leaf>) -> Self {
        let mut block = Self {
            low,
            max: Free::default(),
            leaves: Arc::new(leaves),
        };
        block.recompute_max();
        block
    }

    fn recompute_max(&mut self) {
        let mut max = Free::default();
        for leaf in self.leaves.iter() {
            max.raise(&leaf.max);
        }
        self.max = max;
    }

    /// Inserts an entry. If the block overflows, splits off and returns its upper half.
    fn insert(&mut self, entry: Entry) -> Option<Self> {
        let key = entry.key();
        self.low = self.low.min(key);
        self.max.raise(&entry.free);
        let at = last_not_above(&self.leaves, |leaf| leaf.low <= key);
        let leaves = Arc::make_mut(&mut self.leaves);
        let upper = leaves.get_mut(at)?.insert(entry)?;
        leaves.insert(at.saturating_add(1), upper);
        if leaves.len() <= WIDTH {
            return None;
        }
        let upper = leaves.split_off(WIDTH / 2);
        self.recompute_max();
        let low = upper.first()?.low;
        Some(Self::new(low, upper))
    }

    /// Removes the leading `keys` that share a leaf, and returns their number.
    fn remove(&mut self, keys: &[Key]) -> usize {
        let Some(key) = keys.first() else {
            return 0;
        };
        let at = last_not_above(&self.leaves, |leaf| leaf.low <= *key);
        let leaves = Arc::make_mut(&mut self.leaves);
        let Some(leaf) = leaves.get_mut(at) else {
            return 0;
        };
        let before = leaf.max;
        let (removed, has_shrunk) = leaf.remove(keys);
        let left = leaf.len();
        if left == 0 {
            leaves.remove(at);
        } else if left < WIDTH / 8 {
            merge(leaves, at);
        }
        if (has_shrunk || left == 0) && before.reaches(&self.max).contains(&true) {
            self.recompute_max();
        }
        removed
    }
}

/// Merges a small leaf into its predecessor, if both fit in half a leaf.
fn merge(leaves: &mut Vec<Leaf>, at: usize) {
    let Some(before) = at.checked_sub(1) else {
        return;
    };
    let len = |at: usize| leaves.get(at).map_or(WIDTH, Leaf::len);
    if len(before).saturating_add(len(at)) > WIDTH / 2 {
        return;
    }
    let small = leaves.remove(at);
    if let Some(leaf) = leaves.get_mut(before) {
        let entries = Arc::make_mut(&mut leaf.entries);
        entries.0.extend_from_slice(&small.entries.0);
        leaf.recompute_max();
    }
}

/// The index of the last element that satisfies `not_above`, or 0.
fn last_not_above<T>(sorted: &[T], not_above: impl FnMut(&T) -> bool) -> usize {
    sorted.partition_point(not_above).saturating_sub(1)
}

/// The position of a scan.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Walk {
    block: usize,
    leaf: usize,
    entry: usize,
}

#[derive(Clone, Debug, Default)]
pub(crate) struct Tree {
    blocks: Vec<Block>,
}

impl Tree {
    pub(crate) fn is_empty(&self) -> bool {
        self.blocks.is_empty()
    }

    /// Inserts an agent, which must not be present.
    pub(crate) fn insert(&mut self, entry: Entry) {
        let key = entry.key();
        let at = last_not_above(&self.blocks, |block| block.low <= key);
        let Some(block) = self.blocks.get_mut(at) else {
            let leaf = Leaf::new(key, vec![entry]);
            self.blocks.push(Block::new(key, vec![leaf]));
            return;
        };
        if let Some(upper) = block.insert(entry) {
            self.blocks.insert(at.saturating_add(1), upper);
        }
    }

    /// Removes an agent. `free` must be the value that it was inserted with.
    pub(crate) fn remove(&mut self, agent: AgentId, free: &Free) {
        self.remove_all(&[Key::of(agent, free)]);
    }

    /// Removes agents by their sorted keys.
    pub(crate) fn remove_all(&mut self, mut keys: &[Key]) {
        while let Some(key) = keys.first() {
            let at = last_not_above(&self.blocks, |block| block.low <= *key);
            let Some(block) = self.blocks.get_mut(at) else {
                return;
            };
            // Skip a missing key.
            let removed = block.remove(keys).max(1);
            if block.leaves.is_empty() {
                self.blocks.remove(at);
            }
            keys = keys.get(removed..).unwrap_or_default();
        }
    }

    /// Visits the agents whose amounts cover `need`, best fit first, until `each` breaks. Returns
    /// the number examined.
    pub(crate) fn scan(&self, need: &Free, each: impl FnMut(&Entry) -> ControlFlow<()>) -> usize {
        self.resume_scan(&mut self.start(need), need, each)
    }

    /// Where a scan begins.
    pub(crate) fn start(&self, need: &Free) -> Walk {
        let lowest = Key::below(need);
        let block = last_not_above(&self.blocks, |block| block.low <= lowest);
        let leaves = self.blocks.get(block).map(|block| block.leaves.as_slice());
        let leaves = leaves.unwrap_or_default();
        Walk {
            block,
            leaf: last_not_above(leaves, |leaf| leaf.low <= lowest),
            entry: 0,
        }
    }

    /// Resumes a [`Self::scan`]. The tree must not have changed meanwhile.
    pub(crate) fn resume_scan(
        &self,
        walk: &mut Walk,
        need: &Free,
        mut each: impl FnMut(&Entry) -> ControlFlow<()>,
    ) -> usize {
        let mut scanned: usize = 0;
        while let Some(block) = self.blocks.get(walk.block) {
            let leaves = block.leaves.get(walk.leaf..).unwrap_or_default();
            let leaves = if block.max.covers(need) { leaves } else { &[] };
            for leaf in leaves {
                let entries = leaf.entries.0.get(walk.entry..).unwrap_or_default();
                let entries = if leaf.max.covers(need) { entries } else { &[] };
                for (at, entry) in (1..).zip(entries) {
                    if entry.free.covers(need) && each(entry).is_break() {
                        walk.entry = walk.entry.saturating_add(at);
                        return scanned.saturating_add(at);
                    }
                }
                scanned = scanned.saturating_add(entries.len());
                walk.leaf = walk.leaf.saturating_add(1);
                walk.entry = 0;
            }
            walk.block = walk.block.saturating_add(1);
            walk.leaf = 0;
        }
        scanned
    }

    /// The agent that comes closest to covering `need`, by [`Free::progress`]. `no_devices` means
    /// that this tree's devices are of another class.
    pub(crate) fn nearest(&self, need: &Free, no_devices: bool) -> Option<((u8, u64), Entry)> {
        let progress = |free: &Free| free.progress_without(need, no_devices);
        let mut best: Option<((u8, u64), Entry)> = None;
        let is_reached = |best: &Option<((u8, u64), Entry)>, max: &Free| {
            let max = progress(max);
            best.is_some_and(|(reached, _)| reached >= max)
        };
        for block in &self.blocks {
            if is_reached(&best, &block.max) {
                continue;
            }
            for leaf in block.leaves.iter() {
                if is_reached(&best, &leaf.max) {
                    continue;
                }
                for entry in &leaf.entries.0 {
                    let reached = progress(&entry.free);
                    if best.is_none_or(|(before, _)| reached > before) {
                        best = Some((reached, *entry));
                    }
                }
            }
        }
        best
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = &Entry> {
        self.blocks
            .iter()
            .flat_map(|block| block.leaves.iter())
            .flat_map(|leaf| leaf.entries.0.iter())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use mete_test_support::Rng;
    use std::collections::BTreeMap;

    fn random_free(rng: &mut Rng) -> Free {
        let whole = u32::try_from(rng.below(3)).expect("a small number");
        Free {
            devices: u64::from(whole).saturating_mul(1000),
            cpu: rng.below(40),
            memory: rng.below(40),
            disk: 7,
            cores: 0,
            whole,
            best: if whole > 0 { 1000 } else { 0 },
        }
    }

    /// Checks the sizes and cached maxima of blocks and leaves.
    fn check(tree: &Tree) {
        for block in &tree.blocks {
            assert!(!block.leaves.is_empty() && block.leaves.len() <= WIDTH);
            let rebuilt = Block::new(block.low, block.leaves.to_vec());
            assert_eq!(block.max, rebuilt.max);
            for leaf in block.leaves.iter() {
                let entries = &leaf.entries.0;
                assert!(!entries.is_empty() && entries.len() <= WIDTH);
                let rebuilt = Leaf::new(leaf.low, entries.clone());
                assert_eq!((leaf.max, leaf.holders), (rebuilt.max, rebuilt.holders));
            }
        }
    }

    #[test]
    fn matches_linear_search() {
        let mut rng = Rng::new(1);
        let mut all: BTreeMap<u32, Free> = BTreeMap::new();
        let mut tree = Tree::default();
        for step in 0..30_000_u32 {
            // First it grows to a few blocks, then it changes, then it is emptied.
            let limit = if step < 20_000 { 6_000 } else { 600 };
            let number = u32::try_from(rng.below(limit)).expect("a small number");
            let agent = crate::reference::agent_id(number);
            if let Some(free) = all.remove(&number) {
                tree.remove(agent, &free);
            }
            if step < 20_000 {
                let (slot, free) = (0, random_free(&mut rng));
                all.insert(number, free);
                tree.insert(Entry { agent, slot, free });
            } else if let Some((number, free)) = all.pop_last() {
                tree.remove(crate::reference::agent_id(number), &free);
            }
            if step.is_multiple_of(500) {
                check(&tree);
                compare(&tree, &all, &random_free(&mut rng));
            }
        }
        assert!(all.is_empty() && tree.is_empty());
    }

    fn compare(tree: &Tree, all: &BTreeMap<u32, Free>, need: &Free) {
        let id = crate::reference::agent_id;
        let mut sorted: Vec<Key> = all
            .iter()
            .map(|(at, free)| Key::of(id(*at), free))
            .collect();
        sorted.sort_unstable();
        assert_eq!(tree.iter().map(Entry::key).collect::<Vec<_>>(), sorted);

        let fits = all.iter().filter(|(_, free)| free.covers(need));
        let mut fits: Vec<Key> = fits.map(|(at, free)| Key::of(id(*at), free)).collect();
        fits.sort_unstable();
        let mut visited = Vec::new();
        tree.scan(need, |entry| {
            visited.push(entry.key());
            ControlFlow::Continue(())
        });
        assert_eq!(visited, fits);

        // The same with a pause after every third.
        let (mut walk, mut visited) = (tree.start(need), Vec::new());
        let mut before = usize::MAX;
        while before != visited.len() {
            before = visited.len();
            tree.resume_scan(&mut walk, need, |entry| {
                visited.push(entry.key());
                if visited.len().is_multiple_of(3) {
                    ControlFlow::Break(())
                } else {
                    ControlFlow::Continue(())
                }
            });
        }
        assert_eq!(visited, fits);

        // Bulk removal leaves exactly the others.
        let (removed, left): (Vec<Key>, Vec<Key>) = sorted
            .iter()
            .partition(|key| key.agent.is_multiple_of(3) || key.cpu == 7);
        let mut smaller = tree.clone();
        smaller.remove_all(&removed);
        check(&smaller);
        assert_eq!(smaller.iter().map(Entry::key).collect::<Vec<_>>(), left);

        let reached = all.values().map(|free| free.progress(need)).max();
        let nearest = tree.nearest(need, false).map(|(reached, _)| reached);
        assert_eq!(nearest, reached);
    }
}
