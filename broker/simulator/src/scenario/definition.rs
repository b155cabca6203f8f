//! The definition of a scenario: timed actions on nodes, roles and claims.

use std::collections::BTreeMap;

use mete_model::quota::{ExtrasChange, RolePatch, RootPatch};
use mete_model::{
    Claim, ClaimId, ClaimTerms, Inventory, MilliCpu, Resources, RolePath, Shape, Span,
};

/// A cluster and its history.
#[derive(Clone, Debug, Default)]
pub struct Scenario {
    /// In the order of their times. The first is the cluster as it begins.
    pub moments: Vec<Moment>,
    /// How long the scenario runs.
    pub until: Span,
}

/// Everything that is done at one time.
#[derive(Clone, Debug, Default)]
pub struct Moment {
    /// Since the beginning.
    pub at: Span,
    /// In order. Claims of one moment that stand next to each other are declared together, so none
    /// is earlier than another.
    pub deeds: Vec<ScenarioAction>,
}

/// One action in a scenario.
#[derive(Clone, Debug)]
pub enum ScenarioAction {
    /// A node joins.
    Join {
        /// Its name.
        node: String,
        /// What it has.
        inventory: Box<Inventory>,
    },
    /// A node becomes unreachable; its tasks may keep running.
    Lose(String),
    /// A lost node is back, with what ran there.
    Return(String),
    /// An operator removes a node.
    Remove(String),
    /// The role tree is changed, in one step.
    Roles {
        /// `None` = removed.
        roles: BTreeMap<RolePath, Option<Box<RolePatch>>>,
        /// What is set for the cluster as a whole.
        root: RootPatch,
    },
    /// Like `Roles`, and also changes `insist` and percentages.
    RolesWithExtras {
        /// `None` = removed.
        roles: BTreeMap<RolePath, Option<RolePatch>>,
        /// What is set for the cluster as a whole.
        root: RootPatch,
        /// The extras of the root and of roles that `roles` names.
        extras: ExtrasChange,
    },
    /// Work is declared, or changed.
    Claim(Box<Work>),
    /// What still waits of a claim is not wanted any more.
    Withdraw(ClaimId),
    /// The claim is withdrawn, and its tasks are ended.
    Stop(ClaimId),
    /// So many tasks of a claim end by themselves, the oldest first.
    Finish(ClaimId, u32),
}

impl ScenarioAction {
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
    /// The limit of its run that the master knows.
    pub time_limit: Option<Span>,
    /// From SIGTERM to its end; at the latest SIGKILL ends it.
    pub stops: Span,
    /// How long after a preemption notice the framework stops the tasks; `None` lets them run until
    /// they are evicted.
    pub hands_back: Option<Span>,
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
        }
    }
}
