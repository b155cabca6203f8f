//! The preemption planner's input: roles, agents, live runs (*units*) and one claim. They refer to
//! each other by index, and there is no clock.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use mete_model::quota::{Amounts, Band, Charge};
use mete_model::{DeviceId, Resources, Shape, Topology};

/// Everything that claims are planned on; built once for a round, used for all its claims.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Cluster<'a> {
    /// The tree of roles, parents before their children.
    pub roles: Vec<Role>,
    /// The totals of cluster-wide counted resources, such as licences.
    pub counted: Amounts,
    /// What all roles together can use.
    pub capacity: Charge,
    /// The agents.
    pub agents: Vec<Agent>,
    /// What each agent has in all.
    pub totals: Vec<&'a Resources>,
    /// Every live unit, in the order of their ids: the last tie is broken by it.
    pub units: Vec<Unit<'a>>,
    /// Minimum of each gang that units name; fewer of it do not run.
    pub gangs: Vec<u32>,
    /// Indexes of units exempt from fair-share preemption, because they started recently or were
    /// preempted repeatedly.
    pub settling: BTreeSet<usize>,
    /// Indexes of units that no claim may preempt.
    pub non_preemptible: BTreeSet<usize>,
    /// Indexes of units whose GPUs have stayed idle after a warning.
    pub idle_gpus: BTreeSet<usize>,
    /// How much may be taken for the sake of fairness alone at this moment; `None`: any amount.
    pub pace: Option<Pace>,
    /// Pairs of (claimant, victim) roles that preempted each other in turn. Fair-share preemption
    /// between them is paused.
    pub apart: BTreeSet<(usize, usize)>,
    /// By role: its rank by recent usage. Fair share takes nothing from a role that ranks ahead.
    pub usage_ranks: Vec<Option<u32>>,
    /// By unit: ms since its offer, if that is recent. Fair share does not take it for a claim that
    /// waited then.
    pub offered_ago: Vec<Option<u64>>,
}

/// The rate limit on fair-share preemption.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Pace {
    /// By kind, what may still be taken.
    pub left: Charge,
    /// Nothing was preempted recently, so one task or gang may exceed the budget.
    pub is_rested: bool,
}

/// An amount of work that grows with time, as a [`share`](super::share) of the cluster × ms.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Credit {
    /// The amount now.
    pub balance: u128,
    /// Its growth per ms.
    pub rate: u128,
}

/// The rules by which a claim may take units, besides those that go before them.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Rules {
    /// What its role is guaranteed, and by band: `R1`, `R0`, `R1L`.
    #[default]
    Guarantee,
    /// Up to its role's target as well: `R2`.
    Fair,
    /// The claim has waited long, so it may exceed the target: `R2L`.
    Starved,
}

/// One role with its numbers of one revision.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Role {
    /// Index of the parent, which is before this one; anything else counts as none.
    pub parent: Option<usize>,
    /// Charge of the role and all below it: live units.
    /// Units that are `leaving` are in it; the planner takes them off.
    pub used: Charge,
    /// What is out on offer to it and all below it. It counts as used when the role asks, and not
    /// when it gives: it may never come.
    pub offered: Charge,
    /// What open tickets will bring it and all below it. That counts in the same way.
    pub promised: Charge,
    /// The effective guarantee `E`.
    pub guarantee: Charge,
    /// The part of the guarantee that is never lent.
    pub reserve: Charge,
    /// The target `T`.
    pub target: Charge,
    /// The role's own limit; a kind that is absent is not limited.
    pub limit: Amounts,
    /// An indivisible victim never takes the role below its guarantee.
    pub strict_owner: bool,
    /// The work that it may destroy for its fair share.
    pub credit: Credit,
}

/// One agent.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Agent {
    /// Free by name: neither granted, nor offered, nor earmarked for a ticket.
    pub free: Resources,
    /// What will certainly be free soon and is promised to no claim. Its units are `leaving`.
    pub ending: Vec<Ending>,
    /// Unreachable, or no place for new tasks: nothing is planned onto it.
    pub away: bool,
    /// Index of the role that owns it.
    pub owner: Option<usize>,
    /// The hardware topology, if known.
    pub topology: Option<Arc<Topology>>,
}

/// Resources that become free by themselves: a time limit, a task that is finishing.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Ending {
    /// In so many ms at the latest.
    pub within: u64,
    /// They are what the victim of a ticket leaves over.
    pub is_victim: bool,
    /// What becomes free.
    pub resources: Resources,
}

/// One live run.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Unit<'a> {
    /// Index of its role.
    pub role: usize,
    /// Index of its agent.
    pub agent: usize,
    /// What it was granted, by name.
    pub resources: Cow<'a, Resources>,
    /// How urgent it is.
    pub band: Band,
    /// Index of its gang, if it has a minimum above one.
    pub gang: Option<usize>,
    /// Since its start, ms.
    pub age: u64,
    /// Since its start or its last checkpoint, whichever is later, ms: what would be lost.
    pub unsaved: u64,
    /// How often it has restarted.
    pub restarts: u32,
    /// Of units of the same role and band the framework gives up the lower first.
    pub priority: i32,
    /// Its framework has stated a cost.
    pub states_cost: bool,
    /// It cannot be requeued, or a disruption budget forbids ending it.
    pub protected: bool,
    /// Index of the role on whose node it runs.
    pub host: Option<usize>,
    /// Its agent is unreachable, so it counts only against limits.
    pub is_lost: bool,
    /// It is being killed.
    pub is_stopping: bool,
    /// It ends in so many ms without any ticket.
    pub ends: Option<u64>,
    /// Marked as not to be taken; holds as long as the role owns it.
    pub no_reclaim: bool,
    /// It may be ended to begin again elsewhere, and wants this there.
    pub moves: Option<&'a Shape>,
    /// Leaves anyway: it is in an open ticket, or listed as [`Ending`]. Never chosen.
    pub leaving: bool,
}

/// The claim that units may be taken for.
///
/// Beyond a gang's minimum a band takes nothing: plan that part as a claim of its own with `min` 1
/// and [`Band::Spill`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Claimant {
    /// Index of its role.
    pub role: usize,
    /// How urgent it is.
    pub band: Band,
    /// What one task needs.
    pub shape: Shape,
    /// Tasks that wait. A claim without a minimum gets as many as may be.
    pub count: u32,
    /// Above one: a gang, of which at least so many are placed, or none.
    pub min: u32,
    /// The grace `W` of its role, ms: ends that are certain within it are waited for.
    pub grace: u64,
    /// How long it has competed for capacity, ms.
    pub waited: u64,
    /// Indexes of the agents that may serve it; `None`: all.
    pub agents: Option<Vec<usize>>,
    /// How many tasks may share a node, a rack or another domain.
    pub spread: Option<Spread>,
    /// By agent: the devices that its constraints rule out.
    pub unsuitable: BTreeMap<usize, BTreeSet<DeviceId>>,
    /// An indivisible victim may lose any part of its guarantee for it.
    pub insists: bool,
    /// It invokes only the guarantees of so many roles from its own upwards; `None`: all.
    pub levels: Option<usize>,
    /// It may count on the victims of tickets with a later deadline, which then end at its own.
    pub shortens_notices: bool,
    /// What the role's other waiting claims could gain from an indivisible victim.
    pub other_demand: Charge,
    /// What its tasks must leave for each free GPU.
    pub keep_per_gpu: crate::gpu_room::Room,
}

/// A bound on the tasks in each of some domains.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Spread {
    /// By agent. One that is absent gets no task.
    pub domains: BTreeMap<usize, usize>,
    /// By domain: how many more tasks it may have.
    pub room: Vec<u32>,
}

impl Claimant {
    /// Whether it waits for resources that become free after so many ms.
    pub(super) fn counts_on(&self, within: u64, is_victim: bool) -> bool {
        within <= self.grace || is_victim && self.shortens_notices
    }

    /// Fewer tasks than this are no plan.
    pub(super) fn min_tasks(&self) -> u32 {
        self.min.max(1)
    }

    pub(super) fn domain_of(&self, agent: usize) -> Option<usize> {
        self.spread.as_ref()?.domains.get(&agent).copied()
    }

    /// More tasks than this are not planned.
    pub(super) fn max_tasks(&self) -> u32 {
        let most = if self.min > 1 { self.min } else { self.count };
        most.min(super::MAX_TASKS)
    }
}
