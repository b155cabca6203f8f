//! Generates a quota scenario from a seed: nodes, roles with guarantees, and a schedule of claims
//! and node losses.

use std::collections::BTreeMap;

use mete_model::quota::{Kind, ReclaimPolicy, RolePatch, RootPatch};
use mete_model::{ClaimId, ClaimTerms, MilliCpu, Resources, RolePath, Span};

use super::Broken;
use mete_simulator::random::Rng;
use mete_simulator::scenario::{Moment, ScenarioAction, Work};

/// The quiet period after the last step. Tasks never end by themselves, so any change in it is the
/// master's doing.
const QUIET_PERIOD: Span = Span::minutes(4);

/// A generated role, with its guarantee in whole CPUs.
#[derive(Clone, Copy, Debug)]
pub(super) struct Owner {
    pub(super) guarantee: u64,
    pub(super) grace: Span,
    weight_milli: u32,
    strict: bool,
}

/// One cluster and its history.
#[derive(Debug)]
pub(super) struct Plan {
    /// CPUs by node.
    nodes: BTreeMap<String, u64>,
    /// The leaves of the role tree.
    pub(super) owners: BTreeMap<RolePath, Owner>,
    moments: Vec<Moment>,
    pub(super) until: Span,
}

impl Plan {
    pub(super) fn new(rng: &mut Rng) -> Self {
        let nodes = rng.between(1, 4);
        let nodes = (1..=nodes).map(|node| (format!("n{node}"), rng.between(2, 12)));
        let nodes: BTreeMap<String, u64> = nodes.collect();
        let mut plan = Self {
            owners: owners(rng, nodes.values().sum()),
            nodes,
            moments: Vec::new(),
            until: Span::ZERO,
        };
        let mut at = Span::ZERO;
        let mut script = Script {
            claims: Vec::new(),
            lost: None,
        };
        for _ in 0..rng.between(2, 8) {
            let actions = (0..rng.between(1, 3)).flat_map(|_| script.action(&plan, rng));
            let actions = actions.collect();
            plan.moments.push(Moment { at, actions });
            at = Span(at.0.saturating_add(rng.between(200, 70_000)));
        }
        plan.moments.push(Moment {
            at,
            actions: script.end(),
        });
        plan.until = Span(at.0.saturating_add(QUIET_PERIOD.0));
        plan
    }

    /// All steps, starting with the cluster's setup.
    pub(super) fn moments(&self, broken: Option<Broken>) -> Vec<Moment> {
        let mut setup: Vec<ScenarioAction> = self.nodes.iter().map(join).collect();
        let roles = self.owners.iter();
        let roles = roles.map(|(path, owner)| (path.clone(), Some(owner.patch(broken))));
        setup.push(ScenarioAction::Roles {
            roles: roles.collect(),
            root: RootPatch::default(),
            calendar: Default::default(),
        });
        let setup = Moment {
            at: Span::ZERO,
            actions: setup,
        };
        let mut moments = vec![setup];
        moments.extend(self.moments.iter().cloned());
        moments
    }

    /// How many tasks of this size fit in the empty cluster.
    fn tasks_that_fit(&self, cpus: u64) -> u64 {
        let nodes = self.nodes.values();
        nodes.filter_map(|has| has.checked_div(cpus)).sum()
    }
}

/// Divides the capacity among two to four roles, some of which may share a parent.
fn owners(rng: &mut Rng, mut left: u64) -> BTreeMap<RolePath, Owner> {
    let names = if rng.chance(400) {
        ["d/a", "d/b", "c", "e"]
    } else {
        ["a", "b", "c", "e"]
    };
    let roles = usize::try_from(rng.between(2, 4)).unwrap_or(2);
    let mut owners = BTreeMap::new();
    for name in names.into_iter().take(roles) {
        let guarantee = if rng.chance(200) {
            0
        } else {
            rng.between(0, left)
        };
        left = left.saturating_sub(guarantee);
        let owner = Owner {
            guarantee,
            grace: Span::seconds(rng.pick(&[2, 10, 30]).unwrap_or(30)),
            weight_milli: rng.pick(&[1000, 1000, 3000]).unwrap_or(1000),
            strict: rng.chance(100),
        };
        owners.extend(RolePath::new(name).map(|path| (path, owner)));
    }
    owners
}

impl Owner {
    fn patch(self, broken: Option<Broken>) -> RolePatch {
        let milli = self.guarantee.saturating_mul(1000);
        let is_known = broken != Some(Broken::GuaranteesForgotten);
        let grace = if broken == Some(Broken::GracesForgotten) {
            Span::ZERO
        } else {
            self.grace
        };
        RolePatch {
            guarantee: BTreeMap::from([(Kind::Cpu, is_known.then_some(milli))]),
            grace: Some(grace),
            weight_milli: Some(self.weight_milli),
            strict_owner: Some(self.strict),
            reclaim: Some(ReclaimPolicy::Fair),
            ..RolePatch::default()
        }
    }
}

fn join((name, cpus): (&String, &u64)) -> ScenarioAction {
    let total = Resources {
        cpu: MilliCpu(cpus.saturating_mul(1000)),
        ..Resources::default()
    };
    ScenarioAction::join(name.clone(), total)
}

/// The generator's state.
#[derive(Debug)]
struct Script {
    /// Claims that were made, and whether their tasks may end by themselves.
    claims: Vec<(ClaimId, bool)>,
    /// The node that is currently unreachable.
    lost: Option<String>,
}

impl Script {
    fn action(&mut self, plan: &Plan, rng: &mut Rng) -> Option<ScenarioAction> {
        let ids: Vec<ClaimId> = self.claims.iter().map(|(id, _)| id.clone()).collect();
        match rng.below(20) {
            0..2 => rng.pick(&ids).map(ScenarioAction::Withdraw),
            2..4 => rng.pick(&ids).map(ScenarioAction::Stop),
            4..6 => {
                let (id, ends) = rng.pick(&self.claims)?;
                ends.then(|| {
                    ScenarioAction::Finish(id, u32::try_from(rng.between(1, 3)).unwrap_or(1))
                })
            }
            6 => match self.lost.take() {
                Some(node) => Some(ScenarioAction::Return(node)),
                None => {
                    let nodes: Vec<String> = plan.nodes.keys().cloned().collect();
                    self.lost = rng.pick(&nodes);
                    self.lost.clone().map(ScenarioAction::Lose)
                }
            },
            _ => self.claim(plan, rng),
        }
    }

    fn claim(&mut self, plan: &Plan, rng: &mut Rng) -> Option<ScenarioAction> {
        let roles: Vec<RolePath> = plan.owners.keys().cloned().collect();
        let role = rng.pick(&roles)?;
        let largest = plan.nodes.values().max().copied().unwrap_or(1);
        let cpus = match rng.below(10) {
            0..6 => 1,
            6..9 => rng.between(1, 3).min(largest),
            _ => rng.between(1, largest),
        };
        let count = rng.between(1, 14);
        // Generate only gangs that could run.
        let max = count.min(plan.tasks_that_fit(cpus));
        let min = if rng.chance(250) && max > 1 {
            rng.between(2, max.min(5))
        } else {
            1
        };
        let id = ClaimId::new(&format!("c{}", self.claims.len())).ok()?;
        self.claims.push((id.clone(), min == 1));
        let terms = ClaimTerms {
            min: u32::try_from(min).unwrap_or(1),
            ..ClaimTerms::default()
        };
        let cpu = MilliCpu(cpus.saturating_mul(1000));
        let count = u32::try_from(count).unwrap_or(1);
        let hands_back = rng.chance(400).then(|| Span(rng.between(0, 20_000)));
        Some(ScenarioAction::Claim(Box::new(Work {
            stops: Span(rng.pick(&[0, 0, 1_500, 60_000]).unwrap_or(0)),
            hands_back,
            ..Work::new(id, role, cpu, count, terms)
        })))
    }

    /// The final actions: a lost node returns.
    fn end(&mut self) -> Vec<ScenarioAction> {
        let lost = self.lost.take();
        lost.map(ScenarioAction::Return).into_iter().collect()
    }
}
