//! Divides offers into tasks, so that clients need no placement code.
//!
//! The SDK divides an offer with the same function and topology, so both get the same slots. The
//! leader picks before it proposes a launch: the log contains only explicit resources.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use mete_model::{
    AgentId, ClaimId, Counters, FrameworkId, Offer, Resources, Shape, Topology, fit_on,
};
use mete_proto::convert::{offer_topology, write_resources};
use mete_proto::framework::v1::SlotGroup;
use mete_state::State;
use mete_state::limits::TASKS_OF_A_LAUNCH;
use prost::Message as _;

use crate::request::AcceptLaunch;

/// The size of the slot descriptions that one framework gets in a round.
pub(super) const DESCRIPTION_BYTES: usize = 2 << 20;

/// The unused slots of an offer for a claim.
struct Slots<'a> {
    shape: &'a Shape,
    topology: Option<Arc<Topology>>,
    left: Resources,
    remaining: u32,
}

impl<'a> Slots<'a> {
    fn of(offer: &Offer, state: &'a State) -> Option<Self> {
        let record = state.claim(offer.framework, offer.claim.as_ref()?)?;
        Some(Self {
            shape: &record.claim.shape,
            topology: offer_topology(offer, &state.agent(offer.agent)?.inventory),
            left: offer.resources.clone(),
            remaining: offer.slots,
        })
    }

    fn take(&mut self) -> Option<Resources> {
        let remaining = self.remaining.checked_sub(1)?;
        let task = fit_on(self.shape, &self.left, self.topology.as_deref()).ok()?;
        self.left.subtract(&task).ok()?;
        self.remaining = remaining;
        Some(for_launch(task))
    }
}

/// A launch has no device counters: they come from the agent's inventory.
pub(super) fn for_launch(task: Resources) -> Resources {
    Resources {
        counters: Counters::NONE,
        ..task
    }
}

/// Lists an offer's slots. Those beyond the byte `budget` form one group without resources.
pub(super) fn describe(offer: &Offer, state: &State, budget: &mut usize) -> Vec<SlotGroup> {
    let Some(mut slots) = Slots::of(offer, state) else {
        return Vec::new();
    };
    let (mut groups, mut previous) = (Vec::<SlotGroup>::new(), None);
    for _ in 0..TASKS_OF_A_LAUNCH {
        if *budget == 0 {
            break;
        }
        let Some(task) = slots.take() else {
            return groups;
        };
        match groups.last_mut() {
            Some(group) if previous.as_ref() == Some(&task) => {
                group.count = group.count.saturating_add(1);
            }
            _ => {
                let group = SlotGroup {
                    resources: Some(write_resources(&task)),
                    count: 1,
                };
                *budget = budget.saturating_sub(group.encoded_len());
                groups.push(group);
                previous = Some(task);
            }
        }
    }
    groups.extend((slots.remaining > 0).then_some(SlotGroup {
        resources: None,
        count: slots.remaining,
    }));
    groups
}

/// The launch's claim, if it leaves the choice of resources to the master.
pub(super) fn to_pick(launch: &AcceptLaunch) -> Option<&ClaimId> {
    launch.claim.as_ref().filter(|_| launch.resources.is_zero())
}

/// Assigns the offers' slots, in order, to the launches without resources. Launches that name
/// resources or an agent choose first. A launch that finds no slot stays empty.
pub(super) fn pick<'a>(
    offers: impl Iterator<Item = &'a Offer>,
    launches: &mut [AcceptLaunch],
    state: &State,
) {
    if launches.iter().all(|launch| to_pick(launch).is_none()) {
        return;
    }
    let mut by_claim: BTreeMap<&ClaimId, ClaimSlots<'_>> = BTreeMap::new();
    for offer in offers {
        if let (Some(claim), Some(slots)) = (&offer.claim, Slots::of(offer, state)) {
            let claim_slots = by_claim.entry(claim).or_default();
            claim_slots.order.push_back(offer.agent);
            claim_slots
                .by_agent
                .entry(offer.agent)
                .or_default()
                .push(slots);
        }
    }
    let mut launches: Vec<&mut AcceptLaunch> = launches.iter_mut().collect();
    launches.sort_by_key(|launch| (launch.resources.is_zero(), launch.agent.is_none()));
    for launch in launches {
        let Some(claim_slots) = launch.claim.as_ref().and_then(|it| by_claim.get_mut(it)) else {
            continue;
        };
        if !launch.resources.is_zero() {
            claim_slots.reserve(launch);
        } else if let Some((agent, resources)) = claim_slots.take(launch.agent) {
            (launch.agent, launch.resources) = (Some(agent), resources);
        }
    }
}

/// One claim's slots in the offers of an accept.
#[derive(Default)]
struct ClaimSlots<'a> {
    order: VecDeque<AgentId>,
    by_agent: BTreeMap<AgentId, Vec<Slots<'a>>>,
}

impl ClaimSlots<'_> {
    /// Removes the resources that a launch names, which may span several offers.
    fn reserve(&mut self, launch: &AcceptLaunch) {
        let agent = launch.agent.as_ref().or(self.order.front());
        let Some(offers) = agent.and_then(|agent| self.by_agent.get_mut(agent)) else {
            return;
        };
        let requested = &launch.resources;
        if !offers
            .iter_mut()
            .any(|it| it.left.subtract(requested).is_ok())
        {
            for slots in offers {
                slots.left.saturating_subtract(requested);
            }
        }
    }

    fn take(&mut self, requested: Option<AgentId>) -> Option<(AgentId, Resources)> {
        loop {
            let agent = requested.or(self.order.front().copied())?;
            let mut offers = self.by_agent.get_mut(&agent)?.iter_mut();
            match offers.find_map(Slots::take) {
                None if requested.is_none() => self.order.pop_front(),
                found => return Some((agent, found?)),
            };
        }
    }
}

/// Warns of a launch that has none of the cores, pages or devices that its claim asks for.
pub(crate) fn warning(
    framework: FrameworkId,
    launch: &AcceptLaunch,
    state: &State,
) -> Option<String> {
    let id = launch
        .claim
        .as_ref()
        .filter(|_| to_pick(launch).is_none())?;
    let (shape, has) = (&state.claim(framework, id)?.claim.shape, &launch.resources);
    let classes = shape.devices.iter().map(|want| &want.class);
    let mut missing: Vec<&str> = classes
        .filter(|class| !has.devices.iter().any(|it| it.class.is_within(class)))
        .map(|class| class.as_str())
        .collect();
    if shape.cores > 0 && has.cores.is_empty() {
        missing.push("exclusive cores");
    }
    if !shape.pages.is_empty() && has.local.iter().all(|(of, _)| of.page.is_none()) {
        missing.push("huge pages");
    }
    (!missing.is_empty()).then(|| {
        format!(
            "the task runs without the {} that claim {id} asks for, because its launch names \
             none; leave `resources` unset to let the master pick them",
            missing.join(" and ")
        )
    })
}
