//! A copy-on-write B-tree of agents sorted by free resources, for best-fit search.
//!
//! It has three levels: blocks, leaves and agents. A round clones it at the cost of one reference
//! per block, and a booking copies one block and one leaf. Each block and leaf stores the maximum
//! of every resource, so a search skips those in which nothing fits.

use std::ops::ControlFlow;
use std::sync::Arc;

use mete_model::AgentId;

use super::free::Free;

/// Agents of one leaf, and leaves of one block, at the most.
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

/// Copied with room for one more than a leaf may hold, so that an insertion does not move it.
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
    /// Not above the first entry.
    low: Key,
    most: Free,
    /// By number of [`Free::numbers`]: how many entries have the most of it.
    holders: [u8; Free::NUMBERS],
    entries: Arc<Entries>,
}

impl Leaf {
    fn new(low: Key, entries: Vec<Entry>) -> Self {
        let mut leaf = Self {
            low,
            most: Free::default(),
            holders: [0; Free::NUMBERS],
            entries: Arc::new(Entries(entries)),
        };
        leaf.measure();
        leaf
    }

    fn len(&self) -> usize {
        self.entries.0.len()
    }

    fn measure(&mut self) {
        let mut most = Free::default();
        for entry in &self.entries.0 {
            most.raise(&entry.free);
        }
        self.most = most;
        self.holders = [0; Free::NUMBERS];
        for entry in &self.entries.0 {
            for (holders, has) in self.holders.iter_mut().zip(entry.free.reaches(&most)) {
                *holders = holders.saturating_add(u8::from(has));
            }
        }
    }

    fn count(&mut self, free: &Free) {
        let before = self.most.numbers();
        self.most.raise(free);
        let numbers = before.into_iter().zip(free.numbers());
        for (holders, (before, now)) in self.holders.iter_mut().zip(numbers) {
            *holders = match now.cmp(&before) {
                std::cmp::Ordering::Less => *holders,
                std::cmp::Ordering::Equal => holders.saturating_add(1),
                std::cmp::Ordering::Greater => 1,
            };
        }
    }

    /// Measures one number of [`Free::numbers`].
    fn measure_one(&mut self, number: usize) {
        let (mut most, mut holders) = (0, 0_u8);
        for entry in &self.entries.0 {
            let has = entry.free.number(number);
            if has > most {
                (most, holders) = (has, 0);
            }
            holders = holders.saturating_add(u8::from(has == most));
        }
        self.most.set_number(number, most);
        if let Some(place) = self.holders.get_mut(number) {
            *place = holders;
        }
    }

    /// Takes out the first of some keys and all that follow it here: how many, and whether the most
    /// has become less.
    fn remove(&mut self, keys: &[Key]) -> (usize, bool) {
        let (mut gone, mut lost) = (0_usize, [false; Free::NUMBERS]);
        let entries = &mut Arc::make_mut(&mut self.entries).0;
        for key in keys {
            let Ok(place) = entries.binary_search_by(|entry| entry.key().cmp(key)) else {
                break;
            };
            let free = entries.remove(place).free;
            let numbers = free.numbers().into_iter().zip(free.reaches(&self.most));
            let counts = self.holders.iter_mut().zip(&mut lost);
            for ((holders, lost), (number, has)) in counts.zip(numbers) {
                *holders = holders.saturating_sub(u8::from(has));
                *lost |= has && *holders == 0 && number > 0;
            }
            gone = gone.saturating_add(1);
        }
        let less = lost.contains(&true);
        for (number, _) in lost.iter().enumerate().filter(|(_, lost)| **lost) {
            self.measure_one(number);
        }
        (gone, less)
    }

    fn find(&self, key: &Key) -> Result<usize, usize> {
        self.entries
            .0
            .binary_search_by(|entry| entry.key().cmp(key))
    }

    /// Puts an entry in; a leaf that has grown too large gives its upper half away.
    fn insert(&mut self, entry: Entry) -> Option<Self> {
        let key = entry.key();
        self.low = self.low.min(key);
        if let Err(place) = self.find(&key) {
            let entries = Arc::make_mut(&mut self.entries);
            entries.0.insert(place, entry);
            self.count(&entry.free);
        }
        if self.len() <= WIDTH {
            return None;
        }
        let entries = Arc::make_mut(&mut self.entries);
        let upper = entries.0.split_off(WIDTH / 2);
        self.measure();
        let low = upper.first()?.key();
        Some(Self::new(low, upper))
    }
}

#[derive(Clone, Debug)]
struct Block {
    /// Not above the first leaf.
    low: Key,
    most: Free,
    leaves: Arc<Vec<Leaf>>,
}

impl Block {
    fn new(low: Key, leaves: Vec<Leaf>) -> Self {
        let mut block = Self {
            low,
            most: Free::default(),
            leaves: Arc::new(leaves),
        };
        block.measure();
        block
    }

    fn measure(&mut self) {
        let mut most = Free::default();
        for leaf in self.leaves.iter() {
            most.raise(&leaf.most);
        }
        self.most = most;
    }

    /// Puts an entry in; a block that has grown too large gives its upper half away.
    fn insert(&mut self, entry: Entry) -> Option<Self> {
        let key = entry.key();
        self.low = self.low.min(key);
        self.most.raise(&entry.free);
        let at = last_not_above(&self.leaves, |leaf| leaf.low <= key);
        let leaves = Arc::make_mut(&mut self.leaves);
        let upper = leaves.get_mut(at)?.insert(entry)?;
        leaves.insert(at.saturating_add(1), upper);
        if leaves.len() <= WIDTH {
            return None;
        }
        let upper = leaves.split_off(WIDTH / 2);
        self.measure();
        let low = upper.first()?.low;
        Some(Self::new(low, upper))
    }

    /// Takes out the first of some keys and those that follow it in its leaf; says how many.
    fn remove(&mut self, keys: &[Key]) -> usize {
        let Some(key) = keys.first() else {
            return 0;
        };
        let at = last_not_above(&self.leaves, |leaf| leaf.low <= *key);
        let leaves = Arc::make_mut(&mut self.leaves);
        let Some(leaf) = leaves.get_mut(at) else {
            return 0;
        };
        let before = leaf.most;
        let (gone, less) = leaf.remove(keys);
        let left = leaf.len();
        if left == 0 {
            leaves.remove(at);
        } else if left < WIDTH / 8 {
            join(leaves, at);
        }
        if (less || left == 0) && before.reaches(&self.most).contains(&true) {
            self.measure();
        }
        gone
    }
}

/// Appends a small leaf to the one before it, if both fit well.
fn join(leaves: &mut Vec<Leaf>, at: usize) {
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
        leaf.measure();
    }
}

/// The last of some that begin not above something, the first if all begin above it.
fn last_not_above<T>(sorted: &[T], not_above: impl FnMut(&T) -> bool) -> usize {
    sorted.partition_point(not_above).saturating_sub(1)
}

/// How far a scan has come.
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

    /// Puts an agent in, which must not be in.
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

    /// Takes an agent out, as it was put in.
    pub(crate) fn remove(&mut self, agent: AgentId, free: &Free) {
        self.remove_all(&[Key::of(agent, free)]);
    }

    /// Takes agents out, by their places in order.
    pub(crate) fn remove_all(&mut self, mut keys: &[Key]) {
        while let Some(key) = keys.first() {
            let at = last_not_above(&self.blocks, |block| block.low <= *key);
            let Some(block) = self.blocks.get_mut(at) else {
                return;
            };
            // One that is not there is passed.
            let gone = block.remove(keys).max(1);
            if block.leaves.is_empty() {
                self.blocks.remove(at);
            }
            keys = keys.get(gone..).unwrap_or_default();
        }
    }

    /// Shows each agent whose numbers cover `need`, best fit first, until told to stop; gives how
    /// many agents were looked at.
    pub(crate) fn scan(&self, need: &Free, each: impl FnMut(&Entry) -> ControlFlow<()>) -> usize {
        self.scan_on(&mut self.start(need), need, each)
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

    /// The same as [`Self::scan`] from where an earlier one stopped, which must have been in this
    /// tree as it is now.
    pub(crate) fn scan_on(
        &self,
        walk: &mut Walk,
        need: &Free,
        mut each: impl FnMut(&Entry) -> ControlFlow<()>,
    ) -> usize {
        let mut looked: usize = 0;
        while let Some(block) = self.blocks.get(walk.block) {
            let leaves = block.leaves.get(walk.leaf..).unwrap_or_default();
            let leaves = if block.most.covers(need) { leaves } else { &[] };
            for leaf in leaves {
                let entries = leaf.entries.0.get(walk.entry..).unwrap_or_default();
                let entries = if leaf.most.covers(need) { entries } else { &[] };
                for (at, entry) in (1..).zip(entries) {
                    if entry.free.covers(need) && each(entry).is_break() {
                        walk.entry = walk.entry.saturating_add(at);
                        return looked.saturating_add(at);
                    }
                }
                looked = looked.saturating_add(entries.len());
                walk.leaf = walk.leaf.saturating_add(1);
                walk.entry = 0;
            }
            walk.block = walk.block.saturating_add(1);
            walk.leaf = 0;
        }
        looked
    }

    /// The agent that comes closest to covering `need`, by [`Free::progress`]. `no_devices` says
    /// that the devices here are not of the wanted class.
    pub(crate) fn nearest(&self, need: &Free, no_devices: bool) -> Option<((u8, u64), Entry)> {
        let progress = |free: &Free| free.progress_without(need, no_devices);
        let mut best: Option<((u8, u64), Entry)> = None;
        let is_reached = |best: &Option<((u8, u64), Entry)>, most: &Free| {
            let most = progress(most);
            best.is_some_and(|(reached, _)| reached >= most)
        };
        for block in &self.blocks {
            if is_reached(&best, &block.most) {
                continue;
            }
            for leaf in block.leaves.iter() {
                if is_reached(&best, &leaf.most) {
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

    /// Whether what blocks and leaves say of themselves is so.
    fn check(tree: &Tree) {
        for block in &tree.blocks {
            assert!(!block.leaves.is_empty() && block.leaves.len() <= WIDTH);
            let again = Block::new(block.low, block.leaves.to_vec());
            assert_eq!(block.most, again.most);
            for leaf in block.leaves.iter() {
                let entries = &leaf.entries.0;
                assert!(!entries.is_empty() && entries.len() <= WIDTH);
                let again = Leaf::new(leaf.low, entries.clone());
                assert_eq!((leaf.most, leaf.holders), (again.most, again.holders));
            }
        }
    }

    #[test]
    fn a_tree_that_is_patched_for_long_gives_what_a_search_over_all_gives() {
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
        let mut shown = Vec::new();
        tree.scan(need, |entry| {
            shown.push(entry.key());
            ControlFlow::Continue(())
        });
        assert_eq!(shown, fits);

        // The same with a pause after every third.
        let (mut walk, mut shown) = (tree.start(need), Vec::new());
        let mut before = usize::MAX;
        while before != shown.len() {
            before = shown.len();
            tree.scan_on(&mut walk, need, |entry| {
                shown.push(entry.key());
                if shown.len().is_multiple_of(3) {
                    ControlFlow::Break(())
                } else {
                    ControlFlow::Continue(())
                }
            });
        }
        assert_eq!(shown, fits);

        // Without some of them nothing but the others is left.
        let (gone, left): (Vec<Key>, Vec<Key>) = sorted
            .iter()
            .partition(|key| key.agent.is_multiple_of(3) || key.cpu == 7);
        let mut smaller = tree.clone();
        smaller.remove_all(&gone);
        check(&smaller);
        assert_eq!(smaller.iter().map(Entry::key).collect::<Vec<_>>(), left);

        let reached = all.values().map(|free| free.progress(need)).max();
        let nearest = tree.nearest(need, false).map(|(reached, _)| reached);
        assert_eq!(nearest, reached);
    }
}
