//! Tells users what a task could own beside other roles' GPUs.

use mete_allocator::gpu_room::{Room, gpus_in, most_owned};
use mete_model::RolePath;
use mete_model::quota::Kind;
use mete_state::{Agent, Run, State};

/// Whether a role that is neither above nor below this one owns GPUs.
pub(super) fn others_own_gpus(state: &State, role: &RolePath) -> bool {
    let is_gpus = |(kind, amount): (&Kind, &u64)| {
        *amount > 0 && matches!(kind, Kind::Device(it) if it.is_gpu())
    };
    let mut others = state
        .roles()
        .filter(|it| !role.is_within(&it.path) && !it.path.is_within(role));
    others.any(|it| it.quota.guarantee.iter().any(is_gpus))
}

/// The owned tasks of a node.
pub(super) fn owned_on<'a>(state: &'a State, agent: &Agent) -> Vec<&'a Run> {
    let is_owned = |run: &&Run| {
        !run.phase.is_terminal() && run.ownership.as_ref().is_some_and(|it| it.is_owned())
    };
    state.runs_on(agent.id).filter(is_owned).collect()
}

/// The most that a task with `gpus` thousandths of GPUs could own on a node, beside `owned` tasks.
pub(super) fn room_to_own(state: &State, agent: &Agent, owned: &[&Run], gpus: u64) -> Room {
    let total = &agent.inventory.total;
    if state.node_owner(agent.id).is_some() {
        return Room::sum([total].into_iter());
    }
    let per_gpu = Room::of(&state.root_sharing().keep_per_gpu);
    most_owned(total, per_gpu, owned.iter().map(|it| &it.resources), gpus)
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
    let most = room_to_own(
        state,
        agent,
        &owned_on(state, agent),
        gpus_in(&run.resources),
    );
    (!most.holds(Room::sum([&run.resources].into_iter()))).then(|| describe(most))
}

/// `48 cpu and 384GiB mem`.
pub(super) fn describe(room: Room) -> String {
    let (cpu, memory) = (Kind::Cpu.amount(room.cpu), Kind::Memory.amount(room.memory));
    format!("{cpu} and {memory}")
}
