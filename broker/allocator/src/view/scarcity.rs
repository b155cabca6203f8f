//! Rates GPU models by the recent demand for them, so that a task with a choice leaves the scarce
//! ones to tasks without one.
//!
//! A model's scarcity is the recent demand for it over its free GPUs, counting the requests that rule
//! out some other model. Like usage ranks, the demand is no part of [`View::audit`].

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};

use mete_model::quota::Kind;
use mete_model::{ClassPath, Resources, Shape};

use super::{ClaimView, View};
use crate::gpu_room::{scale, wanted_gpus};

/// Each model also counts one in this many of all such requests. A rare model may not have been
/// named yet, and would otherwise be the first to fill up.
const PRIOR: u64 = 16;
/// The fixed-point unit of scarcity.
const UNIT: u64 = 1 << 32;
/// The step that includes every model.
pub(crate) const ALL_MODELS: u8 = u8::MAX;
/// The demand is halved whenever it exceeds the cluster's GPUs this many times.
const MEMORY: u64 = 4;
/// The agents of each group on which a claim's constraints are tested.
const SAMPLED_AGENTS: usize = 8;

/// The step of each model for one round. A model without an entry has step 0.
#[derive(Clone, Debug, Default)]
pub(crate) struct Scarcity<'a>(BTreeMap<&'a ClassPath, u8>);

impl Scarcity<'_> {
    pub(crate) fn of(&self, class: &ClassPath) -> u8 {
        self.0.get(class).copied().unwrap_or(0)
    }

    /// The steps among which a shape can choose, ascending; empty if it has no choice.
    pub(crate) fn steps<'c>(
        &self,
        shape: &Shape,
        classes: impl Iterator<Item = &'c ClassPath>,
    ) -> Vec<u8> {
        if self.0.is_empty() || shape.devices.is_empty() {
            return Vec::new();
        }
        let steps: BTreeSet<u8> = classes
            .filter(|it| accepts(shape, it))
            .map(|it| self.of(it))
            .collect();
        if steps.len() > 1 {
            steps.into_iter().collect()
        } else {
            Vec::new()
        }
    }

    /// Resources without the devices above a step.
    pub(crate) fn up_to<'r>(&self, step: u8, resources: &'r Resources) -> Cow<'r, Resources> {
        let mut part = Cow::Borrowed(resources);
        if resources.devices.iter().any(|it| self.of(&it.class) > step) {
            part.to_mut()
                .devices
                .retain(|it| self.of(&it.class) <= step);
        }
        part
    }
}

fn accepts(shape: &Shape, class: &ClassPath) -> bool {
    class.is_gpu() && shape.devices.iter().any(|it| class.is_within(&it.class))
}

impl View {
    /// Adds a newly declared claim to the demand.
    pub fn record_demand(&mut self, claim: &ClaimView) {
        let wanted = wanted_gpus(&claim.shape).saturating_mul(claim.remaining.into());
        if wanted == 0 {
            return;
        }
        let (models, accepted) = (self.models(), self.accepted_models(claim));
        let capacity = |class: &&ClassPath| self.amount_of(class, &self.capacity);
        let [all, part] = [&models, &accepted].map(|it| it.iter().map(capacity).sum::<u64>());
        let wanted = wanted.min(part);
        let named = accepted.iter().filter(|_| accepted != models);
        let named: Vec<_> = named
            .map(|it| ((*it).clone(), scale(wanted, capacity(it), part.max(1))))
            .collect();
        let demand = &mut self.demand;
        demand.all = demand.all.saturating_add(wanted);
        for (class, amount) in named {
            let sum = demand.by_model.entry(class).or_default();
            *sum = sum.saturating_add(amount);
        }
        if demand.all > all.saturating_mul(MEMORY) {
            demand.all /= 2;
            demand.by_model.values_mut().for_each(|it| *it /= 2);
            demand.by_model.retain(|_, it| *it > 0);
        }
    }

    pub(crate) fn scarcity(&self) -> Scarcity<'_> {
        let (demand, mut steps) = (&self.demand, BTreeMap::new());
        if !demand.by_model.is_empty() {
            let prior = demand.by_model.values().sum::<u64>() / PRIOR;
            steps.extend(self.models().into_iter().map(|class| {
                let named = demand.by_model.get(class).copied().unwrap_or(0);
                let free = self.amount_of(class, &self.free);
                let scarcity = scale(named.saturating_add(prior), UNIT, free);
                // A step is a factor of two, so that packing decides between similar models.
                let step = scarcity.checked_ilog2().unwrap_or(0);
                (class, u8::try_from(step).unwrap_or(ALL_MODELS))
            }));
        }
        Scarcity(steps)
    }

    fn models(&self) -> BTreeSet<&ClassPath> {
        self.groups
            .keys()
            .flatten()
            .filter(|it| it.is_gpu())
            .collect()
    }

    /// The models that a claim's shape, device constraints and node constraints leave it.
    fn accepted_models(&self, claim: &ClaimView) -> BTreeSet<&ClassPath> {
        let mut models = self.models();
        models.retain(|it| accepts(&claim.shape, it));
        let constraints = &claim.terms.constraints;
        if models.len() > 1 && !(constraints.nodes.is_empty() && constraints.devices.is_empty()) {
            let sample = self
                .groups
                .values()
                .flat_map(|it| it.total.iter().take(SAMPLED_AGENTS));
            let totals: Vec<_> = sample
                .filter(|it| self.admits(&claim.terms, it.agent))
                .filter_map(|it| {
                    Some(self.suitable(
                        (&claim.shape, &claim.terms),
                        it.agent,
                        Cow::Borrowed(&self.agent(it.agent)?.total),
                    ))
                })
                .collect();
            models.retain(|class| {
                totals
                    .iter()
                    .flat_map(|it| &it.devices)
                    .any(|it| it.class == **class)
            });
        }
        models
    }

    fn amount_of(&self, class: &ClassPath, sums: &super::kinds::Sums) -> u64 {
        self.number(&Kind::Device(class.clone()))
            .map_or(0, |it| sums.get(it))
    }
}
