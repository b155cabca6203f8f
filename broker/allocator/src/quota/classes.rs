//! Chooses the device subclass for a task that accepts any device of a class.
//!
//! It takes the subclass with the most capacity that is neither used nor guaranteed, so generic
//! requests do not exhaust a model that another role owns.

use std::cmp::Reverse;

use mete_model::quota::Kind;
use mete_model::{ClassPath, Resources, Shape, Topology};

use super::budget::{Budget, carve_with};
use super::role_table::RoleTable;
use crate::view::View;

/// One subclass, with amounts in thousandths of devices.
#[derive(Clone, Debug)]
struct Subclass {
    class: ClassPath,
    /// The capacity minus each role's usage or guarantee, whichever is larger. Negative if
    /// overcommitted.
    headroom: i128,
    /// The served role's unused guarantee, which it can take without reducing the headroom.
    own: u64,
}

/// The subclasses that can serve a request for a class.
#[derive(Clone, Debug)]
pub(crate) struct Classes {
    want: ClassPath,
    narrow: Vec<Subclass>,
}

impl RoleTable {
    /// A role's choice of subclasses for a shape. `None` if no subclass is guaranteed to any role,
    /// so that all devices are equivalent.
    pub(crate) fn classes(&self, view: &View, role: usize, shape: &Shape) -> Option<Classes> {
        let is_owned_below = |want: &ClassPath| {
            let mut kinds = view.numbered_kinds();
            kinds.any(|(kind, number)| narrower(kind, want).is_some() && self.is_guaranteed(number))
        };
        let mut wants = shape.devices.iter().map(|want| &want.class);
        let want = wants.find(|want| is_owned_below(want))?.clone();
        let served = self.row(role)?;
        let narrow = view.numbered_kinds().filter_map(|(kind, number)| {
            let class = narrower(kind, &want)?;
            let taken = self.rows().filter(|row| self.is_leaf(*row));
            let taken = taken.map(|row| {
                let (held, owns) = (self.held.get(row, number), self.guarantee.get(row, number));
                i128::from(held.max(owns))
            });
            let (held, owns) = (
                self.held.get(served, number),
                self.guarantee.get(served, number),
            );
            Some(Subclass {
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
    /// Like [`mete_model::fit::carve`], but takes each task from the subclass with the most
    /// headroom.
    pub(crate) fn carve(
        mut self,
        shape: &Shape,
        (free, topology): (&Resources, Option<&Topology>),
        (max_tasks, budget): (u32, &mut Budget),
    ) -> (Resources, u32) {
        carve_with(free, max_tasks, |left| {
            self.fit(shape, left, topology, budget)
        })
    }

    fn fit(
        &mut self,
        shape: &Shape,
        free: &Resources,
        topology: Option<&Topology>,
        budget: &mut Budget,
    ) -> Option<Resources> {
        // The sort is stable, so ties stay in name order.
        self.narrow.sort_by_key(|narrow| Reverse(narrow.headroom));
        let mut only = |class: &ClassPath| {
            let mut part = free.clone();
            part.devices.retain(|device| {
                !device.class.is_within(&self.want) || device.class.is_within(class)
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
