//! Tells users what a task could own beside other roles' GPUs.

use std::cmp::Reverse;

use mete_allocator::View;
use mete_allocator::gpu_room::{Room, gpus_in, most_owned, wanted_gpus};
use mete_allocator::unavailable::tasks_when_empty;
use mete_model::quota::Kind;
use mete_model::{Claim, ClaimTerms, RolePath};
use mete_state::{Agent, Run, State};

/// The most tasks of a claim that are tried on one node.
const MAX_TASKS: u32 = 256;

/// Whether a role that is neither above nor below this one owns GPUs.
fn others_own_gpus(state: &State, role: &RolePath) -> bool {
    let is_gpus = |(kind, amount): (&Kind, &u64)| {
        *amount > 0 && matches!(kind, Kind::Device(it) if it.is_gpu())
    };
    let mut others = state
        .roles()
        .filter(|it| !role.is_within(&it.path) && !it.path.is_within(role));
    others.any(|it| it.quota.guarantee.iter().any(is_gpus))
}

fn is_owned(run: &Run) -> bool {
    !run.phase.is_terminal() && run.ownership.as_ref().is_some_and(|it| it.is_owned())
}

/// The most that a task with `gpus` thousandths of GPUs could own on a node, beside `owned` tasks.
fn room_to_own(state: &State, agent: &Agent, owned: &[&Run], gpus: u64) -> Room {
    let total = &agent.inventory.total;
    if state.node_owner(agent.id).is_some() {
        return Room::sum([total].into_iter());
    }
    let per_gpu = Room::of(&state.root_sharing().keep_per_gpu);
    most_owned(total, per_gpu, owned.iter().map(|it| &it.resources), gpus)
}

/// What a node has for the tasks of a claim.
struct Place {
    /// How many of them it can hold.
    tasks: u32,
    /// How many of those would be owned.
    owned: u32,
    /// The most that each may ask for if all are to be owned.
    each: Room,
}

impl Place {
    /// The room beside `staying` tasks; `None` if it holds no task.
    fn of(
        view: &View,
        state: &State,
        claim: &Claim,
        agent: &Agent,
        staying: &[&Run],
    ) -> Option<Self> {
        let (shape, gpus) = (&claim.shape, wanted_gpus(&claim.shape));
        let need = |tasks: u32| Room {
            cpu: shape.cpu_in_all().0.saturating_mul(tasks.into()),
            memory: shape.memory.0.saturating_mul(tasks.into()),
        };
        let mut left = agent.inventory.total.clone();
        staying
            .iter()
            .for_each(|it| _ = left.subtract(&it.resources));
        let room = Room::sum([&left].into_iter());
        let limits = [
            room.cpu.checked_div(need(1).cpu),
            room.memory.checked_div(need(1).memory),
            gpus_in(&left).checked_div(gpus),
        ];
        let all_at_once = ClaimTerms {
            min: claim.count.min(MAX_TASKS),
            ..ClaimTerms::clone(&claim.terms)
        };
        let when_empty = tasks_when_empty(view, shape, &all_at_once, agent.id);
        let tasks = limits
            .into_iter()
            .flatten()
            .fold(when_empty.into(), u64::min);
        let tasks = u32::try_from(tasks).ok()?;

        let owned = Vec::from_iter(staying.iter().copied().filter(|it| is_owned(it)));
        let most =
            |tasks: u32| room_to_own(state, agent, &owned, gpus.saturating_mul(tasks.into()));
        let all = most(tasks);
        let each = Room {
            cpu: all.cpu.checked_div(tasks.into())?,
            memory: all.memory.checked_div(tasks.into())?,
        };
        let owned = (1..=tasks)
            .rfind(|it| most(*it).holds(need(*it)))
            .unwrap_or(0);
        Some(Self { tasks, owned, each })
    }
}

/// If some tasks of a claim would start where they take too much beside other roles' GPUs: how many would
/// be owned, and the largest request with which all would be.
pub(super) fn shortfall(view: &View, state: &State, claim: &Claim) -> Option<(u32, String)> {
    if !others_own_gpus(state, &claim.role) {
        return None;
    }
    // An owner ends neither owned tasks nor those of its own role.
    let stays = |run: &&Run| {
        !run.phase.is_terminal()
            && run.claim.as_ref() != Some(&claim.id)
            && (is_owned(run) || run.role == claim.role)
    };
    let beside_others = |agent: &Agent| {
        let staying = Vec::from_iter(state.runs_on(agent.id).filter(stays));
        Place::of(view, state, claim, agent, &staying)
    };
    let mut places = Vec::from_iter(state.agents().filter_map(beside_others));
    // It waits for some of them to end.
    if places.is_empty() {
        places.extend(
            state
                .agents()
                .filter_map(|it| Place::of(view, state, claim, it, &[])),
        );
    }
    let sum = |count: fn(&Place) -> u32| places.iter().map(count).fold(0, u32::saturating_add);
    let (owned, mut missing) = (sum(|it| it.owned), sum(|it| it.tasks).min(claim.count));
    if owned >= missing {
        return None;
    }
    places.sort_by_key(|it| Reverse((it.each.cpu, it.each.memory)));
    let mut most = places.first()?.each;
    for place in places {
        if missing > 0 {
            most.cpu = most.cpu.min(place.each.cpu);
            most.memory = most.memory.min(place.each.memory);
        }
        missing = missing.saturating_sub(place.tasks);
    }
    Some((owned, describe(most)))
}

/// What a borrowed task could own on its node, if it has more than that.
pub(super) fn exceeded_by(state: &State, run: &Run) -> Option<String> {
    let has_owner = || {
        let mut above = state.roles_above(&run.role);
        above.any(|it| !it.quota.guarantee.is_empty())
    };
    let agent = state
        .agent(run.agent)
        .filter(|_| has_owner() && others_own_gpus(state, &run.role))?;
    let owned = Vec::from_iter(state.runs_on(agent.id).filter(|it| is_owned(it)));
    let most = room_to_own(state, agent, &owned, gpus_in(&run.resources));
    (!most.holds(Room::sum([&run.resources].into_iter()))).then(|| describe(most))
}

/// `48 cpu and 384GiB mem`.
fn describe(room: Room) -> String {
    let (cpu, memory) = (Kind::Cpu.amount(room.cpu), Kind::Memory.amount(room.memory));
    format!("{cpu} and {memory}")
}
