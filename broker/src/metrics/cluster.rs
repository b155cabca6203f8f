//! The leader's gauges of nodes, resources, tasks and quota, computed from a copy of the state.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use mete_allocator::Targets;
use mete_common::metrics::Samples;
use mete_model::policy::ScopeKind;
use mete_model::quota::{Charge, Kind};
use mete_model::task::SUSPENDED;
use mete_model::{AgentId, ClaimId, Code, FrameworkId, RolePath, TaskPhase};
use mete_state::{AgentCondition, ClaimRecord, State};

use super::Reader;
use crate::admin::cluster::not_ready;
use crate::admin::rows::{framework_name, state_name};
use crate::leader::agents::failed_starts::deactivation_reason;
use crate::leader::late_returns::{Late, NOT_SHORT};
use crate::leader::numbers::{ByRole, Numbers, numbers_by};
use crate::master::Master;

/// A result is reused for this multiple of the time that it took, so scrapes at any rate cost at
/// most 1% of a core.
const REUSE_FACTOR: u32 = 100;

/// The limit for that reuse.
const MAX_AGE: Duration = Duration::from_secs(30);

const NODE_STATES: [&str; 8] = [
    "ready",
    "unhealthy",
    "recovering",
    "draining",
    "drained",
    "deactivated",
    "unreachable",
    "gone",
];

/// The last result, and the counters that are sampled with it.
#[derive(Default)]
pub(super) struct ClusterMetrics {
    samples: Samples,
    valid_until: Option<Instant>,
    /// By role: the seconds so far, and the time of the last sample if that found it unmet.
    unmet: BTreeMap<RolePath, (f64, Option<Instant>)>,
}

impl ClusterMetrics {
    pub(super) fn collect(&mut self, reader: &Reader) -> Samples {
        if self.valid_until.is_none_or(|it| it <= Instant::now()) {
            self.samples = Samples::default();
            if let Some(view) = reader.read(LeaderView::of).flatten() {
                view.nodes(&mut self.samples);
                view.tasks(&mut self.samples);
                view.budgets(&mut self.samples);
                view.returns(&mut self.samples);
                let roles = numbers_by(&view.state, &view.targets, &view.capacity);
                quota(&roles, &mut self.samples);
                let unmet = view.claims(&roles, &mut self.samples);
                self.guarantees(&roles, &unmet, view.captured_at);
                let reuse = view.captured_at.elapsed().saturating_mul(REUSE_FACTOR);
                self.valid_until = Some(view.captured_at + reuse.min(MAX_AGE));
            }
        }
        self.samples.clone()
    }

    fn guarantees(&mut self, roles: &ByRole, unmet: &BTreeSet<&str>, now: Instant) {
        self.unmet.retain(|role, _| roles.contains_key(role));
        for (role, _) in roles
            .iter()
            .filter(|(_, kinds)| kinds.values().any(|it| it.guarantee > 0))
        {
            let (labels, is_unmet) = ([("role", role.as_str())], unmet.contains(role.as_str()));
            let (seconds, since) = self.unmet.entry(role.clone()).or_default();
            if let Some(since) = since.filter(|_| is_unmet) {
                *seconds += now.duration_since(since).as_secs_f64();
            }
            *since = is_unmet.then_some(now);
            let help = "Whether work waits that would fit within the role's guarantee";
            self.samples
                .gauge("quota_guarantee_unmet", help, &labels, is_unmet.into());
            let help = "Time between scrapes that found the guarantee unmet";
            self.samples
                .counter("quota_guarantee_unmet_seconds", help, &labels, *seconds);
        }
    }
}

/// The data copied out of the event loop.
struct LeaderView {
    captured_at: Instant,
    now: mete_model::Timestamp,
    state: State,
    targets: Targets,
    capacity: Charge,
    offered: Charge,
    /// Nodes whose state only the leader's memory has.
    not_ready: BTreeMap<AgentId, &'static str>,
    failing: BTreeSet<AgentId>,
    names_holders: bool,
    gpu_loads: crate::leader::gpu_loads::Reports,
    waiting: Vec<(FrameworkId, ClaimId, Code)>,
    late_returns: BTreeMap<RolePath, Late>,
}

impl LeaderView {
    fn of(master: &Master) -> Option<Self> {
        let (captured_at, leader) = (Instant::now(), master.leader()?);
        let mut offered = Charge::default();
        for (_, charge) in leader.book().offered_by_role() {
            offered.add(charge);
        }
        Some(Self {
            captured_at,
            now: master.now().at,
            state: master.read_state(State::clone),
            targets: leader.published().targets.clone(),
            capacity: leader.view().capacity(),
            offered,
            not_ready: master.read_state(|state| not_ready(master, state.agents().map(|it| it.id))),
            failing: leader.failing_agents().keys().copied().collect(),
            gpu_loads: leader.gpu_loads().clone(),
            names_holders: master.holder_labels,
            late_returns: leader.late_returns().clone(),
            waiting: leader
                .reasons()
                .iter()
                .map(|it| (it.framework, it.claim.clone(), it.reason))
                .collect(),
        })
    }

    fn returns(&self, samples: &mut Samples) {
        for (role, late) in &self.late_returns {
            let labels = [("role", role.as_str())];
            let help = "Claims that waited beyond their grace for the role's guarantee";
            samples.counter("quota_late_returns", help, &labels, late.total as f64);
            let help = "Claims that are beyond their grace and still wait for the role's guarantee";
            samples.gauge("quota_overdue_claims", help, &labels, late.waiting as f64);
        }
    }

    fn budgets(&self, samples: &mut Samples) {
        let all = self.state.balances(self.now);
        for (scope, it) in all.filter(|it| self.names_holders || it.0.kind <= ScopeKind::Role) {
            let table = scope.to_string().replace('"', "");
            for (name, help, ms) in [
                (
                    "budget_limit_seconds",
                    "The billed time of a budget",
                    it.limit,
                ),
                (
                    "budget_spent_seconds",
                    "What is spent of it in this period",
                    it.spent,
                ),
                (
                    "budget_left_seconds",
                    "What is neither spent nor set aside for running work",
                    it.left(),
                ),
            ] {
                samples.gauge(name, help, &[("table", &table)], ms as f64 / 1000.0);
            }
        }
    }

    fn nodes(&self, samples: &mut Samples) {
        let state = &self.state;
        let mut nodes = BTreeMap::from(NODE_STATES.map(|word| (word, 0.0)));
        let mut total = Charge::default();
        let mut pages: BTreeMap<_, f64> = BTreeMap::new();
        for agent in state.agents() {
            let word = match state_name(state, agent) {
                "ready" => self.not_ready.get(&agent.id).copied().unwrap_or("ready"),
                other => other,
            };
            *nodes.entry(word).or_default() += 1.0;
            let gpus = crate::admin::gpus::of_node(state, agent, &self.gpu_loads, word == "ready");
            super::gpus::add(&gpus, self.names_holders, samples);
            if agent.condition == AgentCondition::Ready {
                total.add(&Charge::of(&agent.inventory.total));
                let all = [
                    ("total", Some(&agent.inventory.total)),
                    ("granted", state.granted(agent.id)),
                ];
                for (word, resources) in all {
                    for (memory, count) in resources.iter().flat_map(|it| it.local.iter()) {
                        if let Some(size) = memory.page {
                            *pages.entry((size, word)).or_default() +=
                                count.saturating_mul(size.0) as f64;
                        }
                    }
                }
            }
        }
        total.add(
            &state
                .counted_total()
                .iter()
                .map(|(name, count)| (Kind::Counted(name.clone()), count))
                .collect(),
        );
        for (word, count) in nodes {
            samples.gauge("nodes", "Nodes by state", &[("state", word)], count);
        }
        let failing = state
            .agents()
            .filter(|it| self.failing.contains(&it.id) || deactivation_reason(it).is_some());
        let help = "Nodes that fail to start tasks that other nodes run";
        samples.gauge("nodes_failing_starts", help, &[], failing.count() as f64);
        let help = "Resources of the reachable nodes, and what is granted and offered";
        let granted = state.used_in_all();
        let kinds: BTreeSet<&Kind> = total
            .iter()
            .chain(granted.iter())
            .map(|(kind, _)| kind)
            .collect();
        for (word, charge) in [
            ("total", &total),
            ("granted", granted),
            ("offered", &self.offered),
        ] {
            for kind in &kinds {
                resource(
                    samples,
                    ("cluster", help),
                    ("state", word),
                    kind,
                    charge.get(kind),
                );
            }
        }
        for ((size, word), bytes) in pages {
            samples.gauge(
                "cluster_hugepages_bytes",
                help,
                &[("state", word), ("size", &size.to_string())],
                bytes,
            );
        }
    }

    fn tasks(&self, samples: &mut Samples) {
        let mut ids = self.state.frameworks_with_runs();
        for framework in self.state.frameworks() {
            let (help, is_connected) = (
                "Whether the framework is connected",
                framework.away.is_none(),
            );
            samples.gauge(
                "framework_connected",
                help,
                &[("framework", &framework.name)],
                is_connected.into(),
            );
            ids.insert(framework.id);
        }
        for id in ids {
            let live = TaskPhase::ALL.into_iter().filter(|it| !it.is_terminal());
            let phases = live.map(TaskPhase::word).chain([SUSPENDED]);
            let mut counts = Vec::from_iter(phases.map(|phase| (phase, 0.0)));
            for shown in self.state.runs(id).map(mete_state::Run::shown_phase) {
                if let Some((_, count)) = counts.iter_mut().find(|(phase, _)| *phase == shown) {
                    *count += 1.0;
                }
            }
            let name = framework_name(&self.state, id);
            for (phase, count) in counts {
                samples.gauge(
                    "tasks",
                    "Live tasks",
                    &[("framework", &name), ("phase", phase)],
                    count,
                );
            }
        }
    }

    /// Reports the waiting claims, and returns the roles whose guarantee would cover one.
    fn claims(&self, roles: &ByRole, samples: &mut Samples) -> BTreeSet<&str> {
        let roles: BTreeMap<&str, _> = roles
            .iter()
            .map(|(role, kinds)| (role.as_str(), kinds))
            .collect();
        let mut unmet = BTreeSet::new();
        for (framework, claim, reason) in &self.waiting {
            let Some(record) = self.state.claim(*framework, claim) else {
                continue;
            };
            let role = &record.claim.role;
            let labels = [("role", role.as_str()), ("reason", reason.as_str())];
            samples.gauge(
                "claims_waiting",
                "Claims that wait for resources",
                &labels,
                1.0,
            );
            if !NOT_SHORT.contains(reason) {
                let covers = |path: &&str| {
                    roles
                        .get(path)
                        .is_some_and(|it| self.is_guaranteed(record, it))
                };
                unmet.extend(role.with_ancestors().filter(covers));
            }
        }
        unmet
    }

    /// Whether the claim's next start needs a guaranteed kind, and stays within all of them.
    fn is_guaranteed(&self, record: &ClaimRecord, role: &BTreeMap<Kind, Numbers>) -> bool {
        let (task, tasks) = (
            Charge::of_shape(&record.claim.shape),
            self.state.start_together(record).max(1),
        );
        let mut fits = task.iter().filter_map(|(kind, amount)| {
            let numbers = role.get(kind).filter(|it| it.guarantee > 0)?;
            Some(
                amount.saturating_mul(tasks.into())
                    <= numbers.guarantee.saturating_sub(numbers.used),
            )
        });
        fits.next() == Some(true) && fits.all(|it| it)
    }
}

fn quota(roles: &ByRole, samples: &mut Samples) {
    for (role, kinds) in roles {
        for (kind, numbers) in kinds {
            for (name, help, amount) in [
                (
                    "quota_guarantee",
                    "The role's guarantee",
                    Some(numbers.guarantee),
                ),
                (
                    "quota_used",
                    "Granted to the role and its descendants",
                    Some(numbers.used),
                ),
                (
                    "quota_borrowed",
                    "Usage above the guarantee",
                    Some(numbers.borrowed),
                ),
                (
                    "quota_lent",
                    "Idle guarantee that other roles use",
                    Some(numbers.lent),
                ),
                ("quota_limit", "The role's limit", numbers.limit),
            ] {
                if let Some(amount) = amount {
                    resource(samples, (name, help), ("role", role.as_str()), kind, amount);
                }
            }
        }
    }
}

/// Reports an amount under a name that ends in its unit.
fn resource(
    samples: &mut Samples,
    (prefix, help): (&str, &'static str),
    label: (&'static str, &str),
    kind: &Kind,
    amount: u64,
) {
    let (unit, scale, more) = match kind {
        Kind::Cpu => ("cpu_cores", 1000.0, None),
        Kind::PinnedCpu => ("exclusive_cores", 1.0, None),
        Kind::Memory => ("memory_bytes", 1.0, None),
        Kind::Disk => ("disk_bytes", 1.0, None),
        Kind::Device(class) => ("devices", 1000.0, Some(("class", class.as_str()))),
        Kind::Counted(name) => ("licences", 1.0, Some(("name", name.as_str()))),
    };
    let labels: Vec<_> = [label].into_iter().chain(more).collect();
    samples.gauge(
        &format!("{prefix}_{unit}"),
        help,
        &labels,
        amount as f64 / scale,
    );
}
