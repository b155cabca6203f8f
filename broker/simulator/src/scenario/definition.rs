//! The definition of a scenario: timed actions on nodes, roles and claims.

use std::collections::BTreeMap;

use mete_client::calendar::{Clock, resolve_all};
use mete_client::quota::Change;
use mete_model::Timestamp;
use mete_model::calendar::CalendarPatch;
use mete_model::quota::{RolePatch, RootPatch};
use mete_model::{
    Claim, ClaimId, ClaimTerms, Inventory, MilliCpu, PreemptionCost, Resources, RolePath, Shape,
    Span,
};

/// A cluster and its history.
#[derive(Clone, Debug, Default)]
pub struct Scenario {
    /// In the order of their times. The first is the cluster as it begins.
    pub moments: Vec<Moment>,
    /// How long the scenario runs.
    pub until: Span,
    /// The date of the first step; `None` for the start of 2026.
    pub start: Option<Timestamp>,
}

/// The actions at one instant.
#[derive(Clone, Debug, Default)]
pub struct Moment {
    /// Since the beginning.
    pub at: Span,
    /// In order. Consecutive claims are declared together, so none is earlier than another.
    pub actions: Vec<ScenarioAction>,
}

/// One action in a scenario.
#[derive(Clone, Debug)]
pub enum ScenarioAction {
    /// A node joins.
    Join {
        /// Its name.
        node: String,
        /// Its resources and labels.
        inventory: Box<Inventory>,
    },
    /// A node becomes unreachable; its tasks may keep running.
    Lose(String),
    /// An unreachable node reconnects with its tasks.
    Return(String),
    /// An operator removes a node.
    Remove(String),
    /// The role tree is changed, in one step.
    Roles {
        /// `None` = removed.
        roles: BTreeMap<RolePath, Option<RolePatch>>,
        /// The cluster-wide settings.
        root: RootPatch,
        /// Bookings and maintenance windows.
        calendar: CalendarPatch,
    },
    /// Work is declared, or changed.
    Claim(Box<Work>),
    /// A claim's waiting tasks are withdrawn.
    Withdraw(ClaimId),
    /// The claim is withdrawn, and its tasks are ended.
    Stop(ClaimId),
    /// This number of a claim's tasks finish, oldest first.
    Finish(ClaimId, u32),
}

impl ScenarioAction {
    /// Applies the tables of a roles file.
    ///
    /// # Errors
    /// A calendar entry is invalid at that time.
    pub fn change(change: Change, clock: &Clock) -> Result<Self, String> {
        let calendar = resolve_all(&change.calendar, clock)?;
        let (roles, root) = change.into_parts(&BTreeMap::new());
        Ok(Self::Roles {
            roles,
            root,
            calendar,
        })
    }

    /// A node joins that has these resources and no labels.
    #[must_use]
    pub fn join(node: String, total: Resources) -> Self {
        let inventory = Box::new(Inventory {
            total,
            ..Inventory::default()
        });
        Self::Join { node, inventory }
    }
}

/// A claim, and how its tasks behave.
#[derive(Clone, Debug)]
pub struct Work {
    /// As it is declared.
    pub claim: Claim,
    /// How long each task runs; zero = until it is ended.
    pub runs: Span,
    /// The time limit declared to the master.
    pub time_limit: Option<Span>,
    /// How long a task takes to exit after SIGTERM, unless SIGKILL comes first.
    pub stops: Span,
    /// How long after a preemption notice the framework stops the tasks; `None` lets them run until
    /// they are evicted.
    pub hands_back: Option<Span>,
    /// The preemption cost that its tasks state, including those that already run.
    pub cost: Option<PreemptionCost>,
}

impl Work {
    /// A claim for `count` tasks that need only CPU, run until they are ended, and stop at once.
    #[must_use]
    pub fn new(id: ClaimId, role: RolePath, cpu: MilliCpu, count: u32, terms: ClaimTerms) -> Self {
        let claim = Claim {
            id,
            role,
            shape: Shape {
                cpu,
                ..Shape::default()
            },
            count,
            priority: 0,
            labels: BTreeMap::new(),
            expected_runtime: None,
            terms: terms.into(),
        };
        Self {
            claim,
            runs: Span::ZERO,
            time_limit: None,
            stops: Span::ZERO,
            hands_back: None,
            cost: None,
        }
    }
}
