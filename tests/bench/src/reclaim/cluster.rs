//! A full cluster with ten tasks of many roles on each agent, and a gang whose role is guaranteed room.
//! Three tasks leave for each member.

use std::borrow::Cow;
use std::collections::BTreeMap;

use mete_allocator::reference::{XorShift, agent_id, framework_id, framework_in};
use mete_allocator::schedule::{Rights, Running, Source, Work, schedule};
use mete_allocator::{AgentView, Change, ClaimView, Dirty, Limits, RoleView, Uncapped, View};
use mete_model::fit::carve;
use mete_model::quota::{Band, Charge};
use mete_model::{
    AgentId, Bytes, ClaimId, ClaimTerms, FrameworkId, MilliCpu, Resources, RolePath, RunId, Shape,
    Span, TaskId, Terms,
};

const BORROWERS: u32 = 20;
const TASKS_PER_AGENT: u32 = 10;

struct Task {
    id: RunId,
    borrower: u32,
    band: Band,
    age: Span,
}

pub(super) struct Cluster {
    view: View,
    /// The borrowers, and then the owner. Each has the framework with its number.
    roles: Vec<RolePath>,
    agents: BTreeMap<AgentId, Vec<Task>>,
    /// What each task holds.
    held: Resources,
    none: Resources,
    /// Of the gang's members.
    shape: Shape,
}

fn tasks(count: u32) -> Resources {
    Resources {
        cpu: MilliCpu(1000 * u64::from(count)),
        memory: Bytes((4 << 30) * u64::from(count)),
        ..Resources::default()
    }
}

impl Cluster {
    pub(super) fn new(agents: u32, gang: u32) -> Self {
        let role = |number| RolePath::new(&format!("role-{number}")).expect("a role path");
        let mut cluster = Self {
            view: View::new(),
            roles: (0..=BORROWERS).map(role).collect(),
            agents: BTreeMap::new(),
            held: tasks(1),
            none: Resources::default(),
            shape: Shape {
                cpu: MilliCpu(3000),
                memory: Bytes(8 << 30),
                ..Shape::default()
            },
        };
        cluster.fill(agents);
        cluster.add_gang(gang);
        cluster
    }

    fn fill(&mut self, agents: u32) {
        let (mut numbers, mut counts) = (XorShift::new(1), [0; BORROWERS as usize]);
        for number in 0..agents {
            let agent = AgentView {
                total: tasks(TASKS_PER_AGENT),
                overhead: Charge::default(),
                free: Resources::default(),
                schedulable: true,
                active: true,
            };
            self.view
                .patch(Change::Agent(agent_id(number), Some(agent)));
            let on_agent = (0..TASKS_PER_AGENT).map(|at| {
                let borrower = u32::try_from(numbers.below(BORROWERS.into())).unwrap_or(0);
                counts[borrower as usize] += 1;
                let name = TaskId::new(&format!("t{number}-{at}")).expect("a task id");
                Task {
                    id: RunId::new(name, 1),
                    borrower,
                    age: Span(numbers.below(100_000_000)),
                    band: if numbers.below(4) == 0 {
                        Band::Spill
                    } else {
                        Band::Batch
                    },
                }
            });
            self.agents.insert(agent_id(number), on_agent.collect());
        }
        for ((number, role), count) in (0..).zip(&self.roles).zip(counts) {
            let mut framework = framework_in(role);
            framework
                .held
                .insert(role.clone(), Charge::of(&tasks(count)));
            self.view
                .patch(Change::Framework(framework_id(number), Some(framework)));
        }
    }

    fn add_gang(&mut self, size: u32) {
        let (role, framework) = (&self.roles[BORROWERS as usize], framework_id(BORROWERS));
        let mut owner = RoleView::default();
        for (kind, each) in Charge::of_shape(&self.shape).iter() {
            owner
                .quota
                .guarantee
                .insert(kind.clone(), each * u64::from(size));
        }
        let terms = ClaimTerms {
            min: size,
            ..ClaimTerms::default()
        };
        let claim = ClaimView {
            role: role.clone(),
            shape: self.shape.clone(),
            remaining: size,
            rank: Default::default(),
            priority: 0,
            submitted: 0,
            lasts: None,
            terms: Terms::new(terms),
        };
        let id = ClaimId::new("gang").expect("a claim id");
        self.view.patch(Change::Role(role.clone(), Some(owner)));
        self.view
            .patch(Change::Framework(framework, Some(framework_in(role))));
        self.view.patch(Change::Claim(framework, id, Some(claim)));
    }

    pub(super) fn tasks(&self) -> usize {
        self.agents.values().map(Vec::len).sum()
    }

    /// Runs the scheduler, and returns the number of victims.
    pub(super) fn plan(&self, may_preempt: bool) -> usize {
        let source = Input {
            cluster: self,
            may_preempt,
        };
        let all = Dirty {
            all: true,
            ..Dirty::default()
        };
        let scope = (&all, Limits::NONE);
        let tickets = schedule(&self.view, scope, &Uncapped, &source).tickets;
        tickets.iter().flatten().map(|it| it.victims.len()).sum()
    }

    /// For each member, it looks at every agent and takes the one where the fewest tasks have to leave.
    /// It knows no gangs, no trees and no costs. Returns the number of victims.
    pub(super) fn naive(&self, members: u32) -> Option<usize> {
        let mut used = vec![Charge::default(); BORROWERS as usize];
        let mut agents = Vec::new();
        for tasks in self.agents.values() {
            tasks
                .iter()
                .for_each(|it| used[it.borrower as usize].add(&Charge::of(&self.held)));
            agents.push((Resources::default(), tasks.as_slice()));
        }
        let mut victims = 0;
        for _ in 0..members {
            let trials = agents
                .iter()
                .enumerate()
                .filter_map(|(agent, (free, tasks))| {
                    let (mut free, mut used, mut leaving) = (free.clone(), used.clone(), 0);
                    while carve(&self.shape, &free, 1).1 == 0 {
                        let task = tasks.get(leaving)?;
                        used[task.borrower as usize].subtract(&Charge::of(&self.held));
                        free.add(&self.held);
                        leaving += 1;
                    }
                    Some((leaving, agent, free, used))
                });
            let (leaving, agent, mut free, left) = trials.min_by_key(|it| it.0)?;
            free.saturating_subtract(&carve(&self.shape, &free, 1).0);
            agents[agent] = (free, &agents[agent].1[leaving..]);
            (used, victims) = (left, victims + leaving);
        }
        Some(victims)
    }
}

struct Input<'a> {
    cluster: &'a Cluster,
    may_preempt: bool,
}

impl Source for Input<'_> {
    fn work(&self, _: &mete_allocator::Round) -> Option<Work<'_>> {
        let (cluster, mut work) = (self.cluster, Work::default());
        for (agent, tasks) in &cluster.agents {
            work.free.insert(*agent, &cluster.none);
            work.tasks.extend(tasks.iter().map(|task| Running {
                key: (framework_id(task.borrower), &task.id),
                claim: None,
                role: &cluster.roles[task.borrower as usize],
                agent: *agent,
                resources: Cow::Borrowed(&cluster.held),
                band: task.band,
                age: task.age,
                mark: None,
                group: None,
                unsaved: mete_model::Span::ZERO,
                sequence: 0,
                cost: None,
                ends: None,
                notice: None,
                is_stopping: false,
                is_lost: false,
                predates_owner: false,
                no_reclaim: false,
                is_fixed: false,
                is_exempt: false,
                is_settling: false,
                started_ago: None,
                has_idle_gpus: false,
                is_pod: false,
                suspends: false,
                is_suspended: false,
            }));
        }
        Some(work)
    }

    fn rights(&self, _: FrameworkId, _: &ClaimId) -> Option<Rights> {
        self.may_preempt.then(|| Rights {
            max_slots: u32::MAX,
            ..Rights::default()
        })
    }
}
