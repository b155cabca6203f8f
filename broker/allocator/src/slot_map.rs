//! A sparse, paged array from an agent's slot number to an index.

const PAGE: usize = 256;

/// Maps an agent's slot to its index in `Scratch::touched`. Pages are allocated on demand, so a
/// round that uses few agents pays only for those.
#[derive(Clone, Debug)]
pub(crate) struct SlotMap(Vec<Option<Box<[u32; PAGE]>>>);

impl SlotMap {
    /// A map for slots below `end`.
    pub(crate) fn new(end: usize) -> Self {
        let mut pages = Vec::new();
        pages.resize_with(end.div_ceil(PAGE), || None);
        Self(pages)
    }

    pub(crate) fn get(&self, slot: usize) -> Option<usize> {
        let page = self.0.get(slot / PAGE)?.as_ref()?;
        let entry = *page.get(slot % PAGE)?;
        // 0 marks an empty entry.
        usize::try_from(entry.checked_sub(1)?).ok()
    }

    pub(crate) fn set(&mut self, slot: usize, index: usize) {
        if let Some(page) = self.0.get_mut(slot / PAGE) {
            let page = page.get_or_insert_with(|| Box::new([0; PAGE]));
            if let Some(entry) = page.get_mut(slot % PAGE) {
                *entry = u32::try_from(index.saturating_add(1)).unwrap_or(u32::MAX);
            }
        }
    }
}
