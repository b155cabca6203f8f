//! A quota plan forecasts what applying it does.

use std::collections::{BTreeMap, BTreeSet};

use mete_model::quota::{Kind, ReclaimPolicy, RolePatch, RootPatch};
use mete_model::{Claim, FrameworkId, MilliCpu, RunId, TaskPhase};
use mete_state::ChangeRoles;
use mete_test_support::Rng;

use super::world::*;
use crate::leader::dry_run::{QuotaForecast, forecast_quota_change};

pub(super) type Change = BTreeMap<mete_model::RolePath, Option<RolePatch>>;

pub(super) fn guarantees(name: &str, milli: u64) -> Change {
    let patch = RolePatch {
        guarantee: [(Kind::Cpu, Some(milli))].into(),
        ..RolePatch::default()
    };
    [(role(name), Some(patch))].into()
}

/// A cluster whose agents and frameworks respond immediately.
pub(super) struct Cluster {
    pub(super) world: World,
    agents: Vec<Agent>,
    /// Each framework with its claim.
    frameworks: Vec<(Framework, Vec<Claim>)>,
    names: u64,
    ended: BTreeSet<(FrameworkId, RunId)>,
}

impl Cluster {
    pub(super) fn new(nodes: &[u64]) -> Self {
        let mut world = World::new();
        let nodes = nodes.iter().enumerate();
        let agents = nodes.map(|(number, cpus)| world.agent(&format!("n{number}"), cpus * 1000));
        Self {
            agents: agents.collect(),
            frameworks: Vec::new(),
            names: 0,
            ended: BTreeSet::new(),
            world,
        }
    }

    pub(super) fn set(&mut self, roles: Change) {
        self.world.change_roles(roles, RootPatch::default());
    }

    /// A framework of its own for a role, with one claim.
    pub(super) fn add_claim(&mut self, name: &str, milli: u64, count: u32) {
        let mut framework = self.world.framework(name, &[name]);
        let claims = vec![claim(name, name, milli, count)];
        self.world.demand(&mut framework, claims.clone());
        self.frameworks.push((framework, claims));
    }

    pub(super) fn seconds(&mut self, seconds: u32) {
        for _ in 0..seconds {
            let mut agents: Vec<&mut Agent> = self.agents.iter_mut().collect();
            self.world.second(&mut agents);
            self.accept();
            self.end();
        }
    }

    fn accept(&mut self) {
        for (framework, claims) in &mut self.frameworks {
            for (id, offer) in framework.offers() {
                let shape = claims[0].shape.cpu.0;
                let launches = (0..offer.slots).map(|_| {
                    self.names += 1;
                    launch(&format!("t{}", self.names), &offer.claim, shape)
                });
                let launches = launches.collect();
                self.world.accept(framework, &[id], launches);
            }
        }
    }

    /// Ends the killed tasks and requests them again.
    fn end(&mut self) {
        let killed = self.world.read(|state| {
            let live = state.all_runs().filter(|run| !run.phase.is_terminal());
            let killed = live.filter(|run| run.kill.is_some());
            let killed = killed.map(|run| (run.framework, run.agent, run.id.clone()));
            killed.collect::<Vec<_>>()
        });
        for (framework, agent, run) in killed {
            let host = self.agents.iter().find(|it| self.world.id_of(it) == agent);
            let (host, task) = (host.unwrap(), run.task.as_str());
            self.world.report(host, framework, task, TaskPhase::Killed);
            self.ended.insert((framework, run));
            let own = self
                .frameworks
                .iter_mut()
                .find(|(it, _)| it.id == framework);
            let (framework, claims) = own.unwrap();
            claims[0].count += 1;
            self.world.demand(framework, claims.clone());
        }
    }

    fn plan(&self, roles: &Change) -> QuotaForecast {
        let leader = self.world.leader();
        let cast = self.world.read(|state| leader.dry_run_input(state));
        let change = ChangeRoles {
            roles: roles.clone(),
            ..ChangeRoles::default()
        };
        forecast_quota_change(cast, change).unwrap()
    }
}

/// Limits roles to reclaiming their guarantees, because plans exclude fair share.
fn without_fairness(names: &[&str]) -> Change {
    let patch = RolePatch {
        reclaim: Some(ReclaimPolicy::Guarantee),
        ..RolePatch::default()
    };
    let names = names.iter();
    names
        .map(|name| (role(name), Some(patch.clone())))
        .collect()
}

/// A cluster that one borrower uses entirely.
fn borrowed() -> Cluster {
    let mut cluster = Cluster::new(&[8]);
    cluster.set(without_fairness(&["a", "b"]));
    cluster.add_claim("a", 1000, 8);
    cluster.seconds(5);
    cluster.add_claim("b", 1000, 3);
    cluster.seconds(5);
    cluster
}

#[test]
fn plan_lists_starts_victims_and_waiters() {
    let cluster = borrowed();
    let forecast = cluster.plan(&guarantees("b", 3000));

    assert!(forecast.is_complete);
    assert_eq!(forecast.victims.len(), 3, "{forecast:?}");
    assert!(forecast.victims.iter().all(|it| it.role == role("a")));
    assert!(forecast.victims.iter().all(|it| it.claimant.is_some()));
    let starts: u32 = forecast.starts.values().flat_map(BTreeMap::values).sum();
    assert_eq!(starts, 3);
    let waiting: Vec<(&str, u32)> = forecast
        .waits
        .iter()
        .map(|it| (it.claim.as_str(), it.remaining))
        .collect();
    assert_eq!(waiting, [("a", 3)]);
    let used = |of: &BTreeMap<_, BTreeMap<Kind, crate::leader::numbers::Numbers>>, name| {
        of[&role(name)][&Kind::Cpu].used
    };
    assert_eq!(
        (used(&forecast.before, "a"), used(&forecast.after, "a")),
        (8000, 5000)
    );
    assert_eq!(used(&forecast.after, "b"), 3000);
    let used = |state: &mete_state::State| state.used_by_role(&role("a")).get(&Kind::Cpu);
    assert_eq!(cluster.world.read(used), 8000, "nothing has changed");
}

#[test]
fn empty_and_invalid_changes() {
    let cluster = borrowed();
    let nothing = cluster.plan(&Change::from([(role("a"), Some(RolePatch::default()))]));
    assert!(
        nothing.edits.is_empty() && nothing.victims.is_empty(),
        "{nothing:?}"
    );

    let leader = cluster.world.leader();
    let cast = cluster.world.read(|state| leader.dry_run_input(state));
    let change = ChangeRoles {
        roles: guarantees("b", 9000),
        ..ChangeRoles::default()
    };
    let refused = forecast_quota_change(cast, change).expect_err("there are 8 only");
    assert_eq!(refused.code, mete_model::Code::Invalid);
}

#[test]
fn lowered_limit_preempts_after_delay() {
    let mut cluster = borrowed();
    let patch = RolePatch {
        limit: [(Kind::Cpu, Some(6000))].into(),
        ..RolePatch::default()
    };
    let change: Change = [(role("a"), Some(patch))].into();
    let forecast = cluster.plan(&change);
    assert_eq!(forecast.victims.len(), 2, "{forecast:?}");

    cluster.set(change);
    cluster.seconds(110);
    assert_eq!(cluster.ended, victims(&forecast));
}

/// With or without the change, fairness evens things out later.
#[test]
fn plan_excludes_fair_share() {
    let mut cluster = Cluster::new(&[8]);
    let fair = RolePatch {
        reclaim: Some(mete_model::quota::ReclaimPolicy::Fair),
        ..RolePatch::default()
    };
    cluster.set([(role("b"), Some(fair))].into());
    cluster.add_claim("a", 1000, 8);
    cluster.seconds(5);
    cluster.add_claim("b", 1000, 3);

    let weight = RolePatch {
        weight_milli: Some(2000),
        ..RolePatch::default()
    };
    let heavier = cluster.plan(&[(role("b"), Some(weight))].into());
    assert!(heavier.victims.is_empty(), "{heavier:?}");
    assert_eq!(cluster.plan(&guarantees("b", 3000)).victims.len(), 3);

    cluster.seconds(120);
    assert!(!cluster.ended.is_empty(), "fairness has taken something");
}

fn victims(forecast: &QuotaForecast) -> BTreeSet<(FrameworkId, RunId)> {
    let victims = forecast.victims.iter();
    victims.map(|it| (it.framework, it.run.clone())).collect()
}

/// Roles, claims and a change out of a seed; the cluster is at rest before the change.
pub(super) fn random_cluster(rng: &mut Rng) -> (Cluster, Change) {
    const ROLES: [&str; 4] = ["a", "b", "c", "c/x"];
    let nodes: Vec<u64> = (0..=rng.below(3)).map(|_| 4 + rng.below(9)).collect();
    let all: u64 = nodes.iter().sum();
    let mut cluster = Cluster::new(&nodes);
    let own = |rng: &mut Rng| {
        let mut left = all;
        let mut change = Change::new();
        for name in ["a", "b", "c/x"] {
            let part = rng.below(left / 2 + 1);
            left -= part;
            change.extend(guarantees(name, part * 1000));
        }
        change
    };
    cluster.set(without_fairness(&ROLES));
    cluster.set(own(rng));
    for at in 0..3 {
        // Vary the order, since the first role borrows.
        let name = ["a", "b", "c/x"][(rng.index(3) + at) % 3];
        let exists = cluster.frameworks.iter().any(|(it, _)| it.name == name);
        let name = if exists { "c" } else { name };
        if cluster.frameworks.iter().any(|(it, _)| it.name == name) {
            continue;
        }
        let (milli, count) = (1000 * (1 + rng.below(3)), rng.below(all) + 1);
        cluster.add_claim(name, milli, u32::try_from(count).unwrap());
        cluster.seconds(3);
    }
    cluster.seconds(60);
    (cluster, own(rng))
}

#[test]
fn planned_victims_match_actual() {
    let mut with_victims = 0;
    for seed in 1..=40 {
        let mut rng = Rng::new(seed);
        let (mut cluster, change) = random_cluster(&mut rng);
        let before: BTreeSet<_> = cluster.world.read(|state| {
            let runs = state.all_runs().filter(|run| !run.phase.is_terminal());
            runs.map(|run| (run.framework, run.id.clone())).collect()
        });
        let forecast = cluster.plan(&change);
        assert!(forecast.is_complete, "seed {seed}");
        cluster.ended.clear();
        cluster.set(change);
        cluster.seconds(150);
        let ended: BTreeSet<_> = cluster.ended.intersection(&before).cloned().collect();
        assert_eq!(ended, victims(&forecast), "seed {seed}: {forecast:#?}");
        with_victims += usize::from(!ended.is_empty());
    }
    assert!(
        with_victims >= 5,
        "only {with_victims} of 40 took anything back"
    );
}

#[test]
fn planned_tasks_use_claimed_resources() {
    let mut cluster = Cluster::new(&[8]);
    cluster.add_claim("a", 3000, 1);
    cluster.seconds(2);
    cluster.add_claim("b", 2000, 9);
    let forecast = cluster.plan(&guarantees("b", 1000));
    let after = &forecast.after[&role("b")][&Kind::Cpu];
    assert_eq!(MilliCpu(after.used), MilliCpu(4000));
}
