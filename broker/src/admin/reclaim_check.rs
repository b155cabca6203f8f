//! Decides whether a role's guarantee entitles it to end runs that a framework names, and makes their ticket.

use std::collections::{BTreeMap, BTreeSet};

use mete_allocator::Targets;
use mete_model::quota::{Cause, Charge, Kind, ReclaimPolicy};
use mete_model::{AgentId, Code, FrameworkId, RolePath, RunId, Span};
use mete_proto::convert::{At, Faults, read_agent, read_role, read_run_ref, read_shape, whole};
use mete_proto::explain::v1 as wire;
use mete_proto::types::v1::RunRef;
use mete_state::limits::EVICTION_GRACE;
use mete_state::{OpenTicket, PlacePlan, QuotaKinds, Run, State};

use super::{ReadError, list};
use crate::handle::Handle;
use crate::leader::preemption::marks::{Covered, Marks};

const MAX_STEPS: usize = 10_000;
const MAX_VICTIMS: usize = 100_000;

type RunKey = (FrameworkId, RunId);

struct Step {
    agent: AgentId,
    task: Charge,
    victims: Vec<RunKey>,
}

fn read_runs(runs: Vec<RunRef>, at: At<'_>, faults: &mut Faults) -> Option<Vec<RunKey>> {
    let runs = runs.into_iter();
    runs.map(|it| read_run_ref(Some(it), at, faults)).collect()
}

fn read_steps(steps: Vec<wire::ReclaimStep>, at: At<'_>, faults: &mut Faults) -> Option<Vec<Step>> {
    let read = |step: wire::ReclaimStep| {
        let agent = read_agent(&step.agent_id, at.field("agent_id"), faults)?;
        let shape = read_shape(step.shape, at.field("shape"), faults)?;
        Some(Step {
            agent,
            task: Charge::of_shape(&shape),
            victims: read_runs(step.victims, at.field("victims"), faults)?,
        })
    };
    steps.into_iter().map(read).collect()
}

/// # Errors
/// `INVALID` for a malformed or oversized request; `NOT_FOUND` for an unknown role; `NOT_LEADER`.
pub(crate) async fn check(
    handle: &Handle,
    request: wire::CheckReclaimRequest,
) -> Result<wire::CheckReclaimResponse, ReadError> {
    let steps = request.chosen.iter().chain(&request.options);
    if steps.clone().count() > MAX_STEPS
        || steps.map(|it| it.victims.len()).sum::<usize>() + request.leaving.len() > MAX_VICTIMS
    {
        let fault = format!("must have at most {MAX_STEPS} steps and {MAX_VICTIMS} victims");
        return Err(ReadError::field("options", fault));
    }
    let (role, chosen, options, leaving) = whole(|faults| {
        Some((
            read_role(&request.role, At::root("role"), faults)?,
            read_steps(request.chosen, At::root("chosen"), faults)?,
            read_steps(request.options, At::root("options"), faults)?,
            read_runs(request.leaving, At::root("leaving"), faults)?,
        ))
    })?;
    list::read_barrier(handle).await?;
    let quota = handle.read(|master| {
        let leader = master.leader()?;
        Some((leader.published().targets.clone(), leader.marks().clone()))
    });
    let ((targets, marks), state) = (quota.await?.unwrap_or_default(), handle.state());
    let found = state.role(&role);
    let quota = &found
        .ok_or_else(|| ReadError::not_found("role", role.as_str()))?
        .quota;
    let mut trial = Trial {
        state: &state,
        role: &role,
        targets: &targets,
        marks: &marks,
        covered: marks.covered().clone(),
        ended: BTreeSet::new(),
        placed: BTreeMap::new(),
    };
    for run in leaving.iter().filter_map(|it| state.run(it.0, &it.1)) {
        if trial.ended.insert((run.framework, run.id.clone()))
            && let Some(owner) = marks.of(run.framework, &run.id)
            && state.host_of(run).is_none()
        {
            trial
                .covered
                .change(owner, &Charge::of(&run.resources), Charge::subtract);
        }
    }
    let may_go_on = quota.reclaim != ReclaimPolicy::Never && chosen.iter().all(|it| trial.take(it));
    let allowed = options.iter().map(|it| may_go_on && trial.clone().take(it));
    Ok(wire::CheckReclaimResponse {
        allowed: allowed.collect(),
        grace_ms: quota.grace.0,
    })
}

/// The ticket for the victims of steps that are allowed one after another.
///
/// # Errors
/// As [`check`]; `CONFLICT` if they are not allowed; `UNSUPPORTED` while a master is too old.
pub(crate) async fn ticket(
    handle: &Handle,
    role: String,
    mut chosen: Vec<wire::ReclaimStep>,
) -> Result<OpenTicket, ReadError> {
    let (path, steps) = whole(|faults| {
        let path = read_role(&role, At::root("role"), faults)?;
        Some((path, read_steps(chosen.clone(), At::root("steps"), faults)?))
    })?;
    let request = wire::CheckReclaimRequest {
        role,
        options: Vec::from_iter(chosen.pop()),
        chosen,
        leaving: Vec::new(),
    };
    let answer = check(handle, request).await?;
    let (now, state) = (handle.read(|it| it.now().at).await?, handle.state());
    if answer.allowed != [true] {
        let why = format!("the guarantee of {path} does not entitle it to these victims");
        return Err(ReadError::refused(Code::Conflict, why));
    }
    let mut places = BTreeMap::<AgentId, BTreeSet<RunKey>>::new();
    for key in steps.into_iter().flat_map(|it| it.victims) {
        if let Some(run) = state
            .run(key.0, &key.1)
            .filter(|it| !it.phase.is_terminal())
        {
            places.entry(run.agent).or_default().insert(key);
        }
    }
    let places = places.into_iter().map(|(agent, victims)| PlacePlan {
        agent,
        slots: Vec::new(),
        victims: victims.into_iter().collect(),
    });
    Ok(OpenTicket {
        cause: Cause::R1,
        claimant: None,
        role: Some(path),
        places: places.collect(),
        frees_quota: QuotaKinds::default(),
        deadline: now.after(Span(answer.grace_ms)),
        kill_grace: EVICTION_GRACE,
        targets: 0,
    })
}

/// The cluster after some steps.
#[derive(Clone)]
struct Trial<'a> {
    state: &'a State,
    role: &'a RolePath,
    targets: &'a Targets,
    marks: &'a Marks,
    covered: Covered,
    /// The victims, and the borrowers that make room for the new tasks.
    ended: BTreeSet<RunKey>,
    placed: BTreeMap<AgentId, Charge>,
}

impl Trial<'_> {
    /// Returns whether the step is allowed. If not, the trial is spoiled.
    fn take(&mut self, step: &Step) -> bool {
        let state = self.state;
        let victims = step
            .victims
            .iter()
            .map(|(framework, run)| state.run(*framework, run));
        let victims: Vec<&Run> = victims.flatten().collect();
        let is_owned = match state.node_owner(step.agent) {
            Some(owner) => {
                self.role.is_within(owner) && !victims.iter().any(|it| it.role.is_within(owner))
            }
            None => self.add_owned(&step.task, &victims),
        };
        is_owned && victims.iter().all(|run| self.end(run)) && self.place(step)
    }

    /// Counts a new task, if the guarantee of the role or of an ancestor without victims covers it.
    fn add_owned(&mut self, task: &Charge, victims: &[&Run]) -> bool {
        let path = self
            .role
            .with_ancestors()
            .filter_map(|it| RolePath::new(it).ok());
        let owner = path
            .filter(|role| !victims.iter().any(|it| it.role.is_within(role)))
            .filter(|role| self.covered.tasks_left(self.targets, role, task) > 0)
            .max();
        let owner = owner.inspect(|it| self.covered.change(it, task, Charge::add));
        owner.is_some()
    }

    /// Ends a run if it is borrowed from the role or already stopping.
    fn end(&mut self, run: &Run) -> bool {
        let key = (run.framework, run.id.clone());
        let may_end = self.ended.contains(&key)
            || run.kill.is_some()
            || run.role != *self.role
                && !run.is_overhead()
                && !run.terms.no_reclaim
                && self.state.is_preemptible(&run.role, &run.terms)
                && self.marks.is_borrowed(run, Some(self.role));
        self.ended.extend(may_end.then_some(key));
        may_end
    }

    /// Adds the task to its node, and ends borrowers there until it fits.
    fn place(&mut self, step: &Step) -> bool {
        let state = self.state;
        let placed = self.placed.entry(step.agent).or_default();
        placed.add(&step.task);
        let mut missing = placed.clone();
        missing.subtract(&state.free(step.agent).map(Charge::of).unwrap_or_default());
        let fits = |missing: &Charge| missing.iter().all(|it| matches!(it.0, Kind::Counted(_)));
        let mut runs: Vec<&Run> = state.runs_on(step.agent).collect();
        runs.sort_by_key(|run| !self.ended.contains(&(run.framework, run.id.clone())));
        for run in runs {
            if !fits(&missing) && self.end(run) {
                missing.subtract(&Charge::of(&run.resources));
            }
        }
        fits(&missing)
    }
}
