//! Shared counters for partitionable devices, as in Kubernetes DRA. A GPU and its partitions are
//! all listed as devices and draw on the same counters, so not all of them can be granted at once.
//!
//! An agent's total and its free resources track what is left of each counter. They list a device
//! only if enough is left for it, and set the others aside until something is released. An offer or
//! grant records only what its devices draw, since those can all be held together.
//!
//! A device draws its full amount once while any share of it is held. Tasks can therefore share it,
//! and its partitions are unavailable meanwhile.

use std::borrow::Cow;
use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::counts::{CountedName, Counts};
use crate::device::{ClassPath, DeviceId, DeviceShare, WHOLE};

/// Counters and what each device draws on them. The common empty value takes one word and does not
/// affect hashes.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Counters(Option<Arc<Pool>>);

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
struct Pool {
    /// Set for a total or a free set, whose devices cannot all be held together.
    is_choice: bool,
    /// What is left of each counter, if `is_choice`.
    left: Counts,
    /// What each device draws, including devices that are not listed.
    draws: Arc<BTreeMap<DeviceId, Counts>>,
    /// Unused devices that draw more than is left, sorted by id.
    aside: Vec<DeviceShare>,
}

/// More is drawn on a counter than is left.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Overdrawn {
    /// The counter.
    pub counter: CountedName,
    /// The amount to draw.
    pub want: u64,
    /// The amount left.
    pub have: u64,
}

impl Counters {
    /// No device draws on anything.
    pub const NONE: Self = Self(None);

    /// The counters of an agent's total: their capacities, and each device's draw.
    #[must_use]
    pub fn of_total(counters: Counts, draws: BTreeMap<DeviceId, Counts>) -> Self {
        Self::choice(counters, draws, Vec::new())
    }

    /// Rebuilds the counters of a total or free set from [`Self::left`], [`Self::draws`] and
    /// [`Self::aside`].
    #[must_use]
    pub fn choice(
        left: Counts,
        draws: BTreeMap<DeviceId, Counts>,
        aside: Vec<DeviceShare>,
    ) -> Self {
        Self::from_pool(Pool {
            is_choice: true,
            left,
            draws: Arc::new(draws),
            aside,
        })
    }

    /// The counters of an offer or grant, whose devices can all be held together.
    #[must_use]
    pub fn taken(draws: BTreeMap<DeviceId, Counts>) -> Self {
        Self::from_pool(Pool {
            draws: Arc::new(draws),
            ..Pool::default()
        })
    }

    fn from_pool(pool: Pool) -> Self {
        let is_drawn_on = pool.draws.values().any(|draw| !draw.is_empty());
        Self(is_drawn_on.then(|| Arc::new(pool)))
    }

    /// Whether no device draws on anything.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.0.is_none()
    }

    /// The remaining amount of each counter, for a total or a free set.
    #[must_use]
    pub fn left(&self) -> Option<&Counts> {
        self.as_choice().map(|pool| &pool.left)
    }

    /// What each device draws.
    pub fn draws(&self) -> impl Iterator<Item = (&DeviceId, &Counts)> {
        let draws = self.0.iter().flat_map(|pool| pool.draws.iter());
        draws.filter(|(_, draw)| !draw.is_empty())
    }

    /// Unused devices that are unavailable because they draw more than is left.
    #[must_use]
    pub fn aside(&self) -> &[DeviceShare] {
        self.0.as_ref().map_or(&[], |pool| &pool.aside)
    }

    /// The counters to attach to an offer or grant of these devices.
    #[must_use]
    pub fn of(&self, devices: &[DeviceShare]) -> Self {
        let Some(pool) = &self.0 else {
            return Self::NONE;
        };
        let draws = devices
            .iter()
            .map(|share| (&share.id, pool.draw(&share.id)));
        let draws = draws.filter(|(_, draw)| !draw.is_empty());
        Self::taken(draws.map(|(id, draw)| (id.clone(), draw.clone())).collect())
    }

    fn as_choice(&self) -> Option<&Pool> {
        self.0.as_deref().filter(|pool| pool.is_choice)
    }

    /// The first counter that `wanted` would overdraw, given the free `devices`.
    pub(crate) fn overdrawn(
        &self,
        devices: &[DeviceShare],
        (wanted, their_counters): (&[DeviceShare], &Self),
    ) -> Option<Overdrawn> {
        let pool = self.as_choice()?;
        let drawn = match their_counters.as_choice() {
            Some(other) => other.left.clone(),
            None => pool.drawn_by(devices, (wanted, their_counters)),
        };
        let (counter, want, have) = pool.left.shortage(&drawn)?;
        Some(Overdrawn {
            counter: counter.clone(),
            want,
            have,
        })
    }

    /// Removes shares from `devices` and their draws from the counters, saturating at zero.
    pub(crate) fn take(
        &mut self,
        devices: &mut Vec<DeviceShare>,
        (taken, their_counters): (&[DeviceShare], &Self),
    ) {
        let Some(pool) = self.0.take() else {
            return remove(devices, taken);
        };
        if !pool.is_choice {
            remove(devices, taken);
            *self = Self(Some(pool)).of(devices);
            return;
        }
        let mut pool = Arc::unwrap_or_clone(pool);
        pool.restore_unavailable(devices);
        let drawn = pool.drawn_by(devices, (taken, their_counters));
        pool.left.subtract(&drawn);
        remove(devices, taken);
        pool.hide_unavailable(devices);
        self.0 = Some(Arc::new(pool));
    }

    /// Returns shares to `devices`, and releases the draws of devices that become unused.
    pub(crate) fn put(
        &mut self,
        devices: &mut Vec<DeviceShare>,
        (added, their_counters): (&[DeviceShare], &Self),
    ) {
        if self.is_empty() && their_counters.is_empty() {
            return insert(devices, added);
        }
        if self.is_empty() && devices.is_empty() {
            devices.extend_from_slice(added);
            self.clone_from(their_counters);
            return;
        }
        let mut pool = self.0.take().map(Arc::unwrap_or_clone).unwrap_or_default();
        pool.merge_draws(their_counters);
        if pool.is_choice {
            pool.restore_unavailable(devices);
            let ids = added.iter().map(|share| &share.id);
            let held: Vec<&DeviceId> = ids.filter(|id| milli_of(devices, id) < WHOLE).collect();
            insert(devices, added);
            for id in held.into_iter().filter(|id| milli_of(devices, id) >= WHOLE) {
                let draw = pool.draw(id).clone();
                pool.left.add(&draw);
            }
            pool.hide_unavailable(devices);
        } else {
            insert(devices, added);
        }
        self.0 = Some(Arc::new(pool));
    }

    /// Thousandths of a class that can be held at once; `None` unless this is a total or a free
    /// set.
    pub(crate) fn together(&self, devices: &[DeviceShare], class: &ClassPath) -> Option<u64> {
        self.as_choice()?;
        let of_class = devices.iter().filter(|share| share.class.is_within(class));
        let chosen = self.drawing().choose(of_class.collect(), usize::MAX);
        let milli = chosen.iter().map(|share| u64::from(share.milli));
        Some(milli.fold(0, u64::saturating_add))
    }

    /// A set of devices that can be held together, preferring those that draw most.
    pub(crate) fn largest<'d>(&self, devices: &'d [DeviceShare]) -> Cow<'d, [DeviceShare]> {
        let Some(pool) = self.as_choice() else {
            return Cow::Borrowed(devices);
        };
        let mut in_order: Vec<&DeviceShare> = devices.iter().collect();
        in_order.sort_by_key(|share| Reverse(size(pool.draw(&share.id))));
        let mut drawing = self.drawing();
        in_order.retain(|share| drawing.try_draw(share));
        let mut together: Vec<DeviceShare> = in_order.into_iter().cloned().collect();
        together.sort();
        Cow::Owned(together)
    }

    /// Starts choosing several devices, one after another.
    pub(crate) fn drawing(&self) -> Drawing<'_> {
        let pool = self.as_choice();
        let left = pool.map(|pool| pool.left.clone()).unwrap_or_default();
        Drawing { pool, left }
    }
}

impl Pool {
    fn draw(&self, device: &DeviceId) -> &Counts {
        self.draws.get(device).unwrap_or(&Counts::NONE)
    }

    /// What taking these devices would draw; nothing for a device that is already shared. The
    /// agent's figures win, and the share's own apply to a device that the agent has lost.
    fn drawn_by(
        &self,
        devices: &[DeviceShare],
        (taken, their_counters): (&[DeviceShare], &Counters),
    ) -> Counts {
        let mut sum = Counts::NONE;
        for share in taken {
            let left = milli_of(devices, &share.id);
            if left == 0 || left >= WHOLE {
                let known = self.draws.get(&share.id);
                let declared = || their_counters.0.as_deref().map(|pool| pool.draw(&share.id));
                sum.add(known.or_else(declared).unwrap_or(&Counts::NONE));
            }
        }
        sum
    }

    /// Copies the draws of devices that this pool does not know.
    fn merge_draws(&mut self, from: &Counters) {
        for (id, draw) in from.draws() {
            if !self.draws.contains_key(id) {
                Arc::make_mut(&mut self.draws).insert(id.clone(), draw.clone());
            }
        }
    }

    fn restore_unavailable(&mut self, devices: &mut Vec<DeviceShare>) {
        if !self.aside.is_empty() {
            devices.append(&mut self.aside);
            devices.sort();
        }
    }

    fn hide_unavailable(&mut self, devices: &mut Vec<DeviceShare>) {
        let is_available = |share: &DeviceShare| {
            share.milli < WHOLE || self.left.shortage(self.draw(&share.id)).is_none()
        };
        let (available, aside) = std::mem::take(devices).into_iter().partition(is_available);
        *devices = available;
        self.aside = aside;
    }
}

/// The counters' state while several devices are chosen.
#[derive(Debug)]
pub(crate) struct Drawing<'a> {
    pool: Option<&'a Pool>,
    left: Counts,
}

impl Drawing<'_> {
    /// Takes up to `max` candidates: the most used devices first, then those that draw least on
    /// the most used counters. This keeps whole devices available.
    pub(crate) fn choose<'d>(
        &mut self,
        mut candidates: Vec<&'d DeviceShare>,
        max: usize,
    ) -> Vec<&'d DeviceShare> {
        // The sort is stable, so ties keep their order.
        let Some(pool) = self.pool else {
            candidates.sort_by_key(|device| device.milli);
            candidates.truncate(max);
            return candidates;
        };
        candidates.sort_by_cached_key(|device| {
            let draw = pool.draw(&device.id);
            let left = draw.iter().map(|(counter, _)| self.left.get(counter));
            (device.milli, size(draw), left.fold(0, u64::saturating_add))
        });
        let chosen = candidates
            .into_iter()
            .filter(|device| self.try_draw(device));
        chosen.take(max).collect()
    }

    /// Draws for one device, if enough is left.
    fn try_draw(&mut self, device: &DeviceShare) -> bool {
        let Some(pool) = self.pool.filter(|_| device.milli >= WHOLE) else {
            // A partly held device has already drawn its amount.
            return true;
        };
        let draw = pool.draw(&device.id);
        let fits = self.left.shortage(draw).is_none();
        if fits {
            self.left.subtract(draw);
        }
        fits
    }

    /// The smallest draw of any device in the class. Classes that draw more are chosen first.
    pub(crate) fn min_draw(&self, devices: &[DeviceShare], class: &ClassPath) -> u64 {
        let Some(pool) = self.pool else {
            return 0;
        };
        let devices = devices.iter().filter(|share| share.class.is_within(class));
        let sizes = devices.map(|share| size(pool.draw(&share.id)));
        sizes.min().unwrap_or(0)
    }
}

fn size(draw: &Counts) -> u64 {
    let amounts = draw.iter().map(|(_, amount)| amount);
    amounts.fold(0, u64::saturating_add)
}

/// Thousandths of one device; 0 if it is not listed.
fn milli_of(devices: &[DeviceShare], id: &DeviceId) -> u32 {
    let at = devices.binary_search_by(|device| device.id.cmp(id));
    let device = at.ok().and_then(|at| devices.get(at));
    device.map_or(0, |device| device.milli)
}

fn remove(devices: &mut Vec<DeviceShare>, taken: &[DeviceShare]) {
    for share in taken {
        if let Ok(at) = devices.binary_search_by(|device| device.id.cmp(&share.id))
            && let Some(device) = devices.get_mut(at)
        {
            device.milli = device.milli.saturating_sub(share.milli);
        }
    }
    if !taken.is_empty() {
        devices.retain(|device| device.milli > 0);
    }
}

fn insert(devices: &mut Vec<DeviceShare>, added: &[DeviceShare]) {
    for share in added {
        match devices.binary_search_by(|device| device.id.cmp(&share.id)) {
            Ok(at) => {
                if let Some(device) = devices.get_mut(at) {
                    device.milli = device.milli.saturating_add(share.milli);
                }
            }
            Err(at) => devices.insert(at, share.clone()),
        }
    }
}
