//! The cluster's placement settings: the levels of the network, and the room kept for GPUs.

use std::borrow::Cow;
use std::collections::BTreeSet;

use mete_model::{AgentId, Resources, Shape, Timestamp};

use super::{ClaimView, PlacementSettings, View, Want};
use crate::gpu_room::GpuRoom;

/// A network domain: the values of its own and all wider levels, widest first. Nodes that lack a
/// label form one domain.
pub type Location<'a> = Vec<Option<&'a str>>;

impl View {
    /// The placement settings.
    #[must_use]
    pub fn placement(&self) -> &PlacementSettings {
        &self.settings
    }

    /// An agent's domain at a level, where 0 is the narrowest.
    #[must_use]
    pub fn location(&self, agent: AgentId, level: usize) -> Location<'_> {
        let labels = self.settings.levels.iter().skip(level).rev();
        labels.map(|it| self.label(agent, it)).collect()
    }

    /// Whether no agent has the label of any level, so that all are in one domain.
    pub(crate) fn is_flat(&self) -> bool {
        let mut levels = self.settings.levels.iter();
        levels.all(|it| self.label_counts.get(it).is_none_or(|count| *count == 0))
    }

    /// How many domains some agents span at each level, widest first.
    pub fn span(&self, agents: impl Iterator<Item = AgentId> + Clone) -> Vec<usize> {
        let count = |level| {
            agents
                .clone()
                .map(|it| self.location(it, level))
                .collect::<BTreeSet<_>>()
                .len()
        };
        (0..self.settings.levels.len()).rev().map(count).collect()
    }

    /// The most domains of the narrowest level that a claim accepts at present.
    #[must_use]
    pub fn max_switches(&self, claim: &ClaimView) -> Option<usize> {
        let switches = claim.terms.switches()?;
        let is_waiting = self.now < Timestamp(claim.submitted).after(switches.wait);
        usize::try_from(switches.max).ok().filter(|_| is_waiting)
    }

    /// Whether a task must leave room for free GPUs.
    pub(crate) fn keeps_room_from(&self, yields: bool) -> bool {
        !yields && !self.settings.keep_per_gpu.is_zero()
    }

    /// The rule that binds a task on an agent, if any does.
    pub(crate) fn gpu_room(&self, agent: AgentId, yields: bool) -> Option<GpuRoom<'_>> {
        if !self.keeps_room_from(yields) {
            return None;
        }
        Some(GpuRoom {
            per_gpu: self.settings.keep_per_gpu,
            total: &self.agent(agent)?.total,
            lent: self.lent.get(&agent).copied().unwrap_or_default(),
        })
    }

    /// Resources of an agent without the room that tasks of a shape must leave for GPUs.
    pub(crate) fn unkept<'r>(
        &self,
        (shape, yields): (&Shape, bool),
        agent: AgentId,
        resources: Cow<'r, Resources>,
    ) -> Cow<'r, Resources> {
        match self.gpu_room(agent, yields) {
            Some(room) => room.limit(shape, resources),
            None => resources,
        }
    }

    /// The part of an agent's resources that is both [unkept](Self::unkept) and [suitable](Self::suitable).
    pub(crate) fn usable<'r>(
        &self,
        want: &Want,
        agent: AgentId,
        resources: Cow<'r, Resources>,
    ) -> Cow<'r, Resources> {
        let unkept = self.unkept((&want.shape, want.yields), agent, resources);
        self.suitable((&want.shape, &want.terms), agent, unkept)
    }
}
