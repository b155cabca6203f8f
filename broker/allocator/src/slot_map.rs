//! A sparse, paged array from an agent's slot number to an index.

const PAGE: usize = 256;

/// Maps an agent's slot to its index in `Scratch::touched`. Pages are allocated on demand, so a
/// round that uses few agents pays only for those.
#[derive(Clone, Debug)]
pub(crate) struct SlotMap(Vec<Option<Box<[u32; PAGE]>>>);

impl SlotMap {
    /// For numbers below `end`.
    pub(crate) fn new(end: usize) -> Self {
        let mut pages = Vec::new();
        pages.resize_with(end.div_ceil(PAGE), || None);
        Self(pages)
    }

    pub(crate) fn get(&self, slot: usize) -> Option<usize> {
        let page = self.0.get(slot / PAGE)?.as_ref()?;
        let note = *page.get(slot % PAGE)?;
        // 0 says that there is no note.
        usize::try_from(note.checked_sub(1)?).ok()
    }

    pub(crate) fn set(&mut self, slot: usize, place: usize) {
        if let Some(page) = self.0.get_mut(slot / PAGE) {
            let page = page.get_or_insert_with(|| Box::new([0; PAGE]));
            if let Some(note) = page.get_mut(slot % PAGE) {
                *note = u32::try_from(place.saturating_add(1)).unwrap_or(u32::MAX);
            }
        }
    }
}
