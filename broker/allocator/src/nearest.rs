//! Finds the agent that comes closest to fitting a shape, for the figures in a waiting reason.

use std::borrow::Cow;
use std::cmp::Reverse;

use mete_model::{Resources, Shape};

use crate::scratch::{Scratch, ShapeState};
use crate::view::View;
use crate::view::agent_tree::{Entry, Tree};
use crate::view::free::Free;

/// The maximum number of agents compared by huge pages and ports.
const MAX_SCANNED_AGENTS: usize = 4096;

impl Scratch<'_> {
    /// The agent that now comes closest to fitting the shape.
    pub(crate) fn nearest(&self, shape: &ShapeState<'_>) -> Option<Entry> {
        let exhausted = self.exhausted.closest.iter().map(|(group, entry)| {
            let no_devices = has_no_devices(shape, *group);
            let progress = entry.free.progress_without(&shape.entry.need, no_devices);
            (progress, *entry)
        });
        let trees = || self.groups.iter().map(|(_, tree)| tree.as_ref());
        let first = first_max(in_trees(trees(), shape).chain(exhausted))?;
        let available = |entry: &Entry| self.resources(entry);
        Some(nearest_by_pages(shape, trees(), first, available))
    }
}

/// The agent that would come closest to fitting a shape if nothing ran.
pub(crate) fn nearest_when_empty(view: &View, shape: &ShapeState<'_>) -> Option<Entry> {
    let trees = || view.groups.values().map(|group| &group.total);
    let first = first_max(in_trees(trees(), shape))?;
    let available = |entry: &Entry| Some(Cow::Borrowed(&view.agent(entry.agent)?.total));
    Some(nearest_by_pages(shape, trees(), first, available))
}

/// An agent and how close it comes to fitting a shape.
type Progress = ((u8, u64), Entry);

fn in_trees<'a>(
    trees: impl Iterator<Item = &'a Tree>,
    shape: &ShapeState<'_>,
) -> impl Iterator<Item = Progress> {
    trees.enumerate().filter_map(|(group, tree)| {
        let no_devices = has_no_devices(shape, group);
        tree.nearest(&shape.entry.need, no_devices)
    })
}

/// Whether a group has no devices for a shape that wants some.
fn has_no_devices(shape: &ShapeState<'_>, group: usize) -> bool {
    !shape.shape.devices.is_empty() && !shape.groups.contains(&group)
}

/// Like `max_by_key`, but the first of equals wins.
fn first_max<K: PartialOrd>(agents: impl Iterator<Item = (K, Entry)>) -> Option<(K, Entry)> {
    agents.reduce(|best, next| if next.0 > best.0 { next } else { best })
}

/// Among the agents whose amounts cover the need, the closest by huge pages and ports, which the
/// trees do not index. `first` is the closest by amounts.
fn nearest_by_pages<'a, 'r>(
    shape: &ShapeState<'_>,
    trees: impl Iterator<Item = &'a Tree>,
    first: Progress,
    available: impl Fn(&Entry) -> Option<Cow<'r, Resources>>,
) -> Entry {
    if shape.shape.pages.is_empty() && shape.shape.ports().is_empty() || first.0 != Free::ALL {
        return first.1;
    }
    let need = &shape.entry.need;
    let candidates = trees.enumerate().flat_map(|(group, tree)| {
        let no_devices = has_no_devices(shape, group);
        tree.iter()
            .filter(move |entry| entry.free.progress_without(need, no_devices) == Free::ALL)
    });
    let pages = candidates.take(MAX_SCANNED_AGENTS).filter_map(|entry| {
        let available = available(entry)?;
        let missing = shape
            .shape
            .ports()
            .fixed
            .difference(available.ports())
            .len();
        let others = available
            .ports()
            .len()
            .saturating_mul(u32::from(shape.shape.ports().count > 0));
        Some((
            (
                progress_of_pages(shape.shape, &available),
                Reverse(missing),
                others,
            ),
            *entry,
        ))
    });
    first_max(pages).map_or(first.1, |(_, entry)| entry)
}

/// The number of satisfied huge page sizes, and the available pages of the first unsatisfied one.
fn progress_of_pages(shape: &Shape, available: &Resources) -> (usize, u64) {
    for (at, (size, want)) in shape.pages.iter().enumerate() {
        let of_size = available
            .local
            .iter()
            .filter(|(of, _)| of.page == Some(*size));
        let have = of_size.fold(0_u64, |sum, (_, pages)| sum.saturating_add(pages));
        if have < want {
            return (at, have);
        }
    }
    (usize::MAX, 0)
}
