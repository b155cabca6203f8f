//! Estimates the huge pages that other programs use, so that they are not offered.
//!
//! The kernel reports only the total in use, and a task uses none of its pages until it touches
//! them. While tasks hold pages, the estimate therefore stays at its previous value as far as the
//! total allows. It is saved for the current boot, so it survives an agent restart.

use std::collections::BTreeMap;
use std::path::Path;

use mete_model::{Bytes, Local, NodeMemory, Pages};

use crate::boot_file::BootFile;
use crate::discover::{self, PagePool};

const NAME: &str = "pages-of-others";

/// The huge pages of other programs, by NUMA node and size.
#[derive(Debug, Default)]
pub(super) struct ForeignPages {
    pages: BTreeMap<NodeMemory, u64>,
    saved: Option<BootFile>,
}

impl ForeignPages {
    /// Loads the estimate that an earlier agent process saved in this boot.
    pub(super) fn remembered(runs: &Path, boot_id: &str) -> Self {
        let saved = BootFile::read(runs, NAME, boot_id);
        let pool = |line: &String| {
            let (of, count) = line.split_once(' ')?;
            Some((of.parse().ok()?, count.parse().ok()?))
        };
        Self {
            pages: saved.lines().iter().filter_map(pool).collect(),
            saved: Some(saved),
        }
    }

    /// Updates the estimate and returns the pages available to tasks, including the `granted` ones.
    pub(super) fn available(
        &mut self,
        machine: &discover::Memory,
        reserved: &Pages,
        granted: &Local,
    ) -> Local {
        let mut left: Vec<(NodeMemory, u64)> = Vec::new();
        for pool in &machine.pages {
            let of = NodeMemory::pages(pool.node, Bytes(pool.size_bytes));
            let used = pool.total.saturating_sub(pool.free);
            let min_foreign = used.saturating_sub(granted.get(&of));
            let foreign = self.pages.entry(of).or_default();
            let now = (*foreign).clamp(min_foreign, used);
            if now > *foreign {
                let (size, node) = (Bytes(pool.size_bytes), pool.node);
                tracing::warn!(
                    node,
                    "{now} huge pages of {size} are used by other programs; they are not offered"
                );
            }
            *foreign = now;
            left.push((of, pool.total.saturating_sub(now)));
        }
        if let Some(saved) = &mut self.saved {
            let pools = self.pages.iter();
            saved.set(pools.map(|(of, count)| format!("{of} {count}")).collect());
        }
        for (size, reserved) in reserved.iter() {
            let foreign = machine
                .pages
                .iter()
                .filter(|pool| pool.size_bytes == size.0);
            let foreign = foreign.map(|pool: &PagePool| {
                let of = NodeMemory::pages(pool.node, *size);
                self.pages.get(&of).copied().unwrap_or(0)
            });
            // Pages that other programs use count towards the reservation.
            reserve(reserved.saturating_sub(foreign.sum()), *size, &mut left);
        }
        left.into_iter().collect()
    }
}

/// Reserves pages on the nodes that have the most.
fn reserve(mut count: u64, size: Bytes, left: &mut [(NodeMemory, u64)]) {
    let mut pools: Vec<&mut (NodeMemory, u64)> = left
        .iter_mut()
        .filter(|(of, _)| of.page == Some(size))
        .collect();
    pools.sort_by_key(|(_, pages)| std::cmp::Reverse(*pages));
    for (_, pages) in pools {
        let taken = count.min(*pages);
        *pages = pages.saturating_sub(taken);
        count = count.saturating_sub(taken);
    }
}
