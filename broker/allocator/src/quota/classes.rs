//! Chooses the device subclass for a task that accepts any device of a class.
//!
//! It takes the subclass with the most capacity that is neither used nor guaranteed, so generic
//! requests do not exhaust a model that another role owns.

use std::cmp::Reverse;

use mete_model::quota::Kind;
use mete_model::{ClassPath, Resources, Shape, Topology};

use super::RoleTable;
use super::budget::{Budget, carve_with};
use crate::view::View;

/// One narrower class, in thousandths of devices.
#[derive(Clone, Debug)]
struct Narrow {
    class: ClassPath,
    /// What there is, without what roles use or own, whichever is more; below zero where more is
    /// promised than there is.
    headroom: i128,
    /// What the role that is served may still take of its own before the headroom shrinks.
    own: u64,
}

/// The narrower classes that may serve a wide want.
#[derive(Clone, Debug)]
pub(crate) struct Classes {
    want: ClassPath,
    narrow: Vec<Narrow>,
}

impl RoleTable {
    /// The choice that a role has for a shape; `None` where nobody owns anything narrower than what
    /// is wanted: then any device is as good as another.
    pub(crate) fn classes(&self, view: &View, role: usize, shape: &Shape) -> Option<Classes> {
        let is_owned_below = |want: &ClassPath| {
            let mut kinds = view.numbered_kinds();
            kinds.any(|(kind, number)| narrower(kind, want).is_some() && self.is_guaranteed(number))
        };
        let mut wants = shape.devices.iter().map(|want| &want.class);
        let want = wants.find(|want| is_owned_below(want))?.clone();
        let served = self.place(role)?;
        let narrow = view.numbered_kinds().filter_map(|(kind, number)| {
            let class = narrower(kind, &want)?;
            let taken = self.places().filter(|place| self.is_leaf(*place));
            let taken = taken.map(|place| {
                let (held, owns) = (
                    self.held.get(place, number),
                    self.guarantee.get(place, number),
                );
                i128::from(held.max(owns))
            });
            let (held, owns) = (
                self.held.get(served, number),
                self.guarantee.get(served, number),
            );
            Some(Narrow {
                class: class.clone(),
                headroom: i128::from(view.active.get(number)).saturating_sub(taken.sum()),
                own: owns.saturating_sub(held),
            })
        });
        Some(Classes {
            narrow: narrow.collect(),
            want,
        })
    }
}

/// The class of a kind, if it is narrower than this one.
fn narrower<'a>(kind: &'a Kind, than: &ClassPath) -> Option<&'a ClassPath> {
    if let Kind::Device(class) = kind {
        (class != than && class.is_within(than)).then_some(class)
    } else {
        None
    }
}

impl Classes {
    /// As [`mete_model::fit::carve`], task after task from the class with most headroom.
    pub(crate) fn carve(
        mut self,
        shape: &Shape,
        (free, topology): (&Resources, Option<&Topology>),
        (most, budget): (u32, &mut Budget),
    ) -> (Resources, u32) {
        carve_with(free, most, |left| self.fit(shape, left, topology, budget))
    }

    fn fit(
        &mut self,
        shape: &Shape,
        free: &Resources,
        topology: Option<&Topology>,
        budget: &mut Budget,
    ) -> Option<Resources> {
        // Stable: equals stay in the order of their names.
        self.narrow.sort_by_key(|narrow| Reverse(narrow.headroom));
        let mut wants = shape.devices.iter();
        let needs_links = wants.any(|it| it.class == self.want && it.count > 1);
        let mut only = |class: &ClassPath| {
            let mut part = free.clone();
            part.devices.retain(|device| {
                !device.class.is_within(&self.want)
                    || device.class.is_within(class) && !(needs_links && device.is_mig_instance())
            });
            budget.fit(shape, &part, topology)
        };
        let mut narrow = self.narrow.iter();
        let found = narrow.find_map(|narrow| only(&narrow.class));
        let task = found.or_else(|| budget.fit(shape, free, topology))?;
        for narrow in &mut self.narrow {
            let devices = task.devices.iter();
            let devices = devices.filter(|device| device.class.is_within(&narrow.class));
            let taken: u64 = devices.map(|device| u64::from(device.milli)).sum();
            narrow.headroom = narrow
                .headroom
                .saturating_sub(taken.saturating_sub(narrow.own).into());
            narrow.own = narrow.own.saturating_sub(taken);
        }
        Some(task)
    }
}
