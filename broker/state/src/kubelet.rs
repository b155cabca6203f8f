//! The rules for runs that stand for a kubelet's pods.
//!
//! A kubelet starts and resizes pods without asking mete. The ledger records them even if they do
//! not fit, so that what they use is not granted again.

use mete_model::container::KUBELET_HANDLER;
use mete_model::{AgentId, Resources, TaskSpec};

use crate::KUBELET_LEVEL;
use crate::record::Run;
use crate::state::State;

impl State {
    /// Whether a spec stands for a kubelet's pod. Below [`KUBELET_LEVEL`], none does.
    #[must_use]
    pub fn is_pod(&self, spec: &TaskSpec) -> bool {
        let group = spec.containers.as_deref();
        self.level() >= KUBELET_LEVEL && group.is_some_and(|it| it.handler == KUBELET_HANDLER)
    }

    /// Whether a launch with this spec is [adopted](TaskSpec::adopted).
    #[must_use]
    pub fn adopts(&self, spec: &TaskSpec) -> bool {
        self.is_pod(spec) && spec.adopted
    }

    /// Whether a run's growth is granted like an adopted launch. Exclusive cores are assigned by
    /// mete, so they need free capacity and quota.
    #[must_use]
    pub fn adopts_growth(&self, run: &Run, growth: &Resources) -> bool {
        self.is_pod(&run.spec) && growth.cores.is_empty()
    }

    /// The runs that an operator's drain ends on an agent: all but the pods that are overhead.
    pub fn drainable_on(&self, agent: AgentId) -> impl Iterator<Item = &Run> {
        self.runs_on(agent)
            .filter(|run| !(self.is_pod(&run.spec) && run.is_overhead()))
    }

    /// The runs that the agent's current drain, if any, still has to end. A cordon ends no pod,
    /// and the calendar no guest.
    pub fn left_to_drain(&self, agent: AgentId) -> impl Iterator<Item = &Run> {
        let drain = self.agent(agent).and_then(|it| it.drain());
        drain.into_iter().flat_map(move |drain| {
            self.drainable_on(agent)
                .filter(move |run| !(drain.is_cordon() && self.is_pod(&run.spec)))
                .filter(move |run| !(drain.is_by_calendar() && self.is_guest(run)))
        })
    }
}
