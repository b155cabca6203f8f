//! A small cluster with a simulated clock, whose runs end at their expected time.

use std::collections::BTreeMap;

use mete_allocator::reference::{accept_all, agent_id, book, framework_id};
use mete_allocator::reservation::{End, NEVER, ReservationInput, compute};
use mete_allocator::{Change, ClaimView, Reservation, RoleView, Round, View, targets};
use mete_model::quota::{Band, Charge, RoleQuota};
use mete_model::{AgentId, ClaimId, ClaimTerms, FrameworkId, Resources, RolePath, Span, Timestamp};

use crate::support::{claim_view, cpu, cpu_shape, framework_in, full_round, idle_agent};

/// The initial time. A view at time zero makes no reservations.
pub(crate) const START: u64 = 1_000_000;

struct Run {
    framework: FrameworkId,
    role: RolePath,
    agent: AgentId,
    resources: Resources,
    started: Timestamp,
    band: Band,
    ends: Timestamp,
}

impl Run {
    fn end(&self, is_hidden: bool) -> End<'_> {
        End {
            at: if is_hidden { NEVER } else { self.ends },
            started: self.started,
            band: self.band,
            role: &self.role,
            resources: &self.resources,
        }
    }
}

pub(crate) struct World {
    pub(crate) view: View,
    runs: Vec<Run>,
    pub(crate) now: u64,
    /// Runs end on time, but the allocator has no end times.
    pub(crate) hides_ends: bool,
}

pub(crate) fn path(role: &str) -> RolePath {
    RolePath::new(role).unwrap()
}

/// A claim for tasks of `amount` CPU, submitted at the start.
pub(crate) fn claim(role: &str, amount: u64, tasks: u32) -> ClaimView {
    ClaimView {
        submitted: START,
        ..claim_view(path(role), cpu_shape(amount), tasks)
    }
}

/// Makes a claim request a reservation after `seconds`.
pub(crate) fn reserving(mut claim: ClaimView, seconds: u64) -> ClaimView {
    claim.terms = ClaimTerms {
        reserve_after: Some(Span::seconds(seconds)),
        ..ClaimTerms::default()
    }
    .into();
    claim
}

pub(crate) fn with_runtime(mut claim: ClaimView, seconds: u64) -> ClaimView {
    claim.lasts = Some(Span::seconds(seconds));
    claim
}

impl World {
    /// A cluster with agents of these CPU sizes, and one framework per role.
    pub(crate) fn new(agents: &[u64], roles: &[(&str, RoleQuota)]) -> Self {
        let mut world = Self {
            view: View::new(),
            runs: Vec::new(),
            now: START,
            hides_ends: false,
        };
        for amount in agents {
            world.add_agent(*amount);
        }
        for (at, (role, quota)) in (0..).zip(roles) {
            let quota = quota.clone();
            let change = Change::Role(path(role), Some(RoleView { quota }));
            world.view.patch(change);
            let framework = framework_in(&path(role));
            let change = Change::Framework(framework_id(at), Some(framework));
            world.view.patch(change);
        }
        world
    }

    pub(crate) fn add_agent(&mut self, amount: u64) {
        let number = u32::try_from(self.view.agents().count()).unwrap();
        let agent = idle_agent(cpu(amount));
        let change = Change::Agent(agent_id(number), Some(agent));
        self.view.patch(change);
    }

    /// Declares a claim of the framework with this number.
    pub(crate) fn declare(&mut self, framework: u32, id: &str, claim: ClaimView) {
        let id = ClaimId::new(id).unwrap();
        let change = Change::Claim(framework_id(framework), id, Some(claim));
        self.view.patch(change);
    }

    /// Adds a running task that ends after `ends` seconds.
    pub(crate) fn runs(
        &mut self,
        agent: u32,
        (framework, role): (u32, &str),
        amount: u64,
        ends: Option<u64>,
    ) {
        let now = Timestamp(self.now);
        self.start(Run {
            framework: framework_id(framework),
            role: path(role),
            agent: agent_id(agent),
            resources: cpu(amount),
            started: now,
            band: Band::default(),
            ends: ends.map_or(NEVER, |seconds| now.after(Span::seconds(seconds))),
        });
    }

    fn start(&mut self, run: Run) {
        let mut agent = self.view.agent(run.agent).unwrap().clone();
        agent.free.subtract(&run.resources).unwrap();
        self.view.patch(Change::Agent(run.agent, Some(agent)));
        let mut framework = self.view.framework(run.framework).unwrap().clone();
        let held = framework.held.entry(run.role.clone()).or_default();
        held.add(&Charge::of(&run.resources));
        let change = Change::Framework(run.framework, Some(framework));
        self.view.patch(change);
        self.runs.push(run);
    }

    /// Advances the clock. Frees and returns the resources of the runs that end.
    pub(crate) fn pass(&mut self, seconds: u64) -> Vec<(AgentId, Resources)> {
        self.now += seconds * 1000;
        let now = Timestamp(self.now);
        let (finished, left) = std::mem::take(&mut self.runs)
            .into_iter()
            .partition(|run: &Run| run.ends <= now);
        self.runs = left;
        let ended = finished
            .iter()
            .map(|run| (run.agent, run.resources.clone()));
        let ended = ended.collect();
        for run in finished {
            let mut agent = self.view.agent(run.agent).unwrap().clone();
            agent.free.add(&run.resources);
            self.view.patch(Change::Agent(run.agent, Some(agent)));
            let mut framework = self.view.framework(run.framework).unwrap().clone();
            let held = framework.held.get_mut(&run.role).unwrap();
            held.subtract(&Charge::of(&run.resources));
            let change = Change::Framework(run.framework, Some(framework));
            self.view.patch(change);
        }
        ended
    }

    /// The CPU in use on an agent.
    pub(crate) fn used_on(&self, agent: AgentId) -> u64 {
        let on_agent = self.runs.iter().filter(|run| run.agent == agent);
        on_agent.map(|run| run.resources.cpu.0).sum()
    }

    /// The CPU in use by a role and its descendants.
    pub(crate) fn used(&self, role: &str) -> u64 {
        let role = path(role);
        let is_within = |run: &&Run| run.role.is_within(&role);
        let own = self.runs.iter().filter(is_within);
        own.map(|run| run.resources.cpu.0).sum()
    }

    pub(crate) fn update_reservations(&mut self) {
        self.view.patch(Change::Clock(Timestamp(self.now)));
        let targets = targets(&self.view);
        let runs = &self.runs;
        let ends = |agent: AgentId| -> Vec<End<'_>> {
            let on_agent = runs.iter().filter(|run| run.agent == agent);
            on_agent.map(|run| run.end(self.hides_ends)).collect()
        };
        let of_role = |role: &RolePath| -> Option<Vec<End<'_>>> {
            let own = runs.iter().filter(|run| run.role.is_within(role));
            Some(own.map(|run| run.end(self.hides_ends)).collect())
        };
        let input = ReservationInput {
            targets: &targets,
            ends: &ends,
            of_role: &of_role,
        };
        compute(&mut self.view, true, input);
    }

    /// Computes a full round without booking it.
    pub(crate) fn round(&mut self) -> Round {
        self.update_reservations();
        full_round(&self.view)
    }

    /// Runs rounds and starts their tasks until nothing more is placed. Returns the tasks by claim.
    pub(crate) fn settle(&mut self) -> BTreeMap<String, u32> {
        let mut started: BTreeMap<String, u32> = BTreeMap::new();
        loop {
            let round = self.round();
            if round.placements.is_empty() {
                return started;
            }
            let runtime = round.placements.iter().map(|placement| {
                let claim = placement.claim.as_ref().unwrap();
                *started.entry(claim.to_string()).or_default() += placement.slots;
                let claim = self.view.claim(placement.framework, claim).unwrap();
                (claim.lasts, claim.terms.band)
            });
            let runtime: Vec<(Option<Span>, Band)> = runtime.collect();
            book(&mut self.view, &round);
            accept_all(&mut self.view);
            let now = Timestamp(self.now);
            for (placement, (runtime, band)) in round.placements.into_iter().zip(runtime) {
                self.runs.push(Run {
                    framework: placement.framework,
                    role: placement.role,
                    agent: placement.agent,
                    resources: placement.resources,
                    started: now,
                    band,
                    ends: runtime.map_or(NEVER, |runtime| now.after(runtime)),
                });
            }
        }
    }

    pub(crate) fn reservation(&self, framework: u32, id: &str) -> Option<&Reservation> {
        let id = ClaimId::new(id).unwrap();
        self.view.reservation(framework_id(framework), &id)
    }

    /// Seconds until a claim's reservation starts, if it has one.
    pub(crate) fn starts_in(&self, framework: u32, id: &str) -> Option<u64> {
        let until = self.reservation(framework, id)?.until;
        Some(until.since(Timestamp(self.now)).0 / 1000)
    }
}
