//! Keeps each idle reserve on the fewest agents, with the CPUs and memory that go with it.
//!
//! Nothing is stored between rounds. A reserve takes the tightest agent that holds all of it, or else
//! those with the most room, so a scattered one comes together as tasks end.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::ops::ControlFlow;

use mete_model::quota::Kind;
use mete_model::{AgentId, Resources};

use super::owned_nodes::tasks_within;
use super::role_table::{Lead, Piece, ReservedRoom, RoleTable, RoleTask};
use crate::view::View;
use crate::view::free::Free;
use crate::view::kinds::{Amounts, add, amount, set};

impl ReservedRoom {
    pub(super) fn take(&mut self, agent: AgentId, amounts: impl Iterator<Item = (usize, u64)>) {
        let taken = self.taken.entry(agent).or_default();
        amounts.for_each(|(kind, more)| add(taken, kind, more));
    }

    fn free(&self, view: &View, agent: AgentId, kind: usize) -> u64 {
        let free = view
            .agent(agent)
            .map_or(0, |it| amount_in(view, &it.free, kind));
        free.saturating_sub(self.taken.get(&agent).map_or(0, |it| amount(it, kind)))
    }

    fn pieces_on(&self, agent: AgentId) -> impl Iterator<Item = &Piece> {
        self.pieces.get(&agent).into_iter().flatten()
    }

    /// What is free and in no piece.
    fn spare(&self, view: &View, agent: AgentId, kind: usize) -> u64 {
        let kept = self.pieces_on(agent).map(|it| amount(&it.amounts, kind));
        kept.fold(self.free(view, agent, kind), u64::saturating_sub)
    }
}

impl RoleTable {
    /// Chooses the agents of the idle reserves, if these have changed.
    pub(crate) fn locate_reserves(&mut self, view: &View) {
        let Some(reserves) = self
            .reserves
            .first()
            .filter(|it| it.total != self.reserved_room.total)
        else {
            return;
        };
        let mut unused: Vec<Amounts> = self
            .rows()
            .map(|row| reserves.unused.row(row).to_vec())
            .collect();
        self.reserved_room.total.clone_from(&reserves.total);
        self.reserved_room.pieces.clear();
        // Each kind goes before those that it brings along, so models go before their classes.
        let mut kinds: Vec<usize> = [Kind::Memory, Kind::Cpu]
            .iter()
            .filter_map(|it| view.number(it))
            .collect();
        kinds.extend(
            view.numbered_kinds()
                .filter(|it| matches!(it.0, Kind::Device(_)))
                .map(|it| it.1),
        );
        for kind in kinds.into_iter().rev() {
            for (row, rest) in unused
                .iter_mut()
                .enumerate()
                .filter(|it| amount(it.1, kind) > 0)
            {
                self.locate(view, (row, kind), rest);
            }
        }
    }

    /// The kinds of which a reserve of `kind` keeps a share.
    fn companions(&self, view: &View, kind: usize) -> Vec<usize> {
        let is_gpu = self
            .with_parents(kind)
            .any(|it| self.leads.get(it) == Some(&Lead::Gpu));
        let cpu = view.number(&Kind::Cpu);
        let memory = view
            .number(&Kind::Memory)
            .filter(|_| is_gpu || cpu == Some(kind));
        cpu.filter(|_| is_gpu).into_iter().chain(memory).collect()
    }

    /// Locates one kind of a row's reserve, and subtracts the pieces from `rest`.
    fn locate(&mut self, view: &View, (row, kind): (usize, usize), rest: &mut Amounts) {
        let companions = self.companions(view, kind);
        let (room, wanted) = (&self.reserved_room, amount(rest, kind));
        // An agent's room with its companions, and without.
        let size = |agent| {
            let spare = room.spare(view, agent, kind);
            let served = companions.iter().filter_map(|other| {
                let have = room.spare(view, agent, *other);
                if self.reserve.get(row, *other) > 0 && have >= amount(rest, *other) {
                    return None;
                }
                // One more makes up for the rounding of the piece.
                in_proportion(view, agent, (*other, have.saturating_add(1)), kind)
            });
            (served.fold(spare, u64::min), spare)
        };
        let mut agents = Vec::from_iter(find_agent(view, &[(kind, wanted)], |it| {
            size(it).0 >= wanted
        }));
        if agents.is_empty() {
            find_agent(view, &[(kind, 1)], |agent| {
                agents.push(agent);
                false
            });
            agents.sort_by_cached_key(|it| Reverse(size(*it)));
        }
        for agent in agents {
            if amount(rest, kind) == 0 {
                return;
            }
            let spare = |kind| self.reserved_room.spare(view, agent, kind);
            let (part, mut amounts) = (spare(kind).min(amount(rest, kind)), Amounts::new());
            self.with_parents(kind)
                .for_each(|it| set(&mut amounts, it, part));
            for &other in &companions {
                let mut share = in_proportion(view, agent, (kind, part), other).unwrap_or(0);
                if self.reserve.get(row, other) > 0 {
                    share = share.min(amount(rest, other));
                }
                set(&mut amounts, other, share.min(spare(other)));
            }
            for (rest, kept) in rest.iter_mut().zip(&amounts) {
                *rest = rest.saturating_sub(*kept);
            }
            self.reserved_room
                .pieces
                .entry(agent)
                .or_default()
                .push(Piece { row, kind, amounts });
        }
    }

    fn is_foreign(&self, role: usize, piece: &Piece) -> bool {
        self.row(role)
            .is_none_or(|row| self.path(row).all(|it| it != piece.row))
    }

    pub(crate) fn has_reserve_on(&self, agent: AgentId) -> bool {
        self.reserved_room.pieces.contains_key(&agent)
    }

    /// Whether reserves that the role may not use are kept on some agent.
    pub(crate) fn has_foreign_reserves(&self, role: usize) -> bool {
        self.reserved_room
            .pieces
            .values()
            .flatten()
            .any(|it| self.is_foreign(role, it))
    }

    /// What other roles' reserves leave of a kind on an agent; `u64::MAX` if they hold none.
    pub(crate) fn beside_reserves(
        &self,
        view: &View,
        agent: AgentId,
        (role, kind): (usize, usize),
    ) -> u64 {
        let pieces = self
            .reserved_room
            .pieces_on(agent)
            .filter(|it| self.is_foreign(role, it));
        match pieces
            .map(|it| amount(&it.amounts, kind))
            .fold(0, u64::saturating_add)
        {
            0 => u64::MAX,
            kept => self
                .reserved_room
                .free(view, agent, kind)
                .saturating_sub(kept),
        }
    }

    /// How many tasks fit beside other roles' reserves, on each agent that holds one.
    pub(crate) fn tasks_beside_reserves(
        &self,
        view: &View,
        task: RoleTask<'_>,
    ) -> BTreeMap<AgentId, u32> {
        let agents = self.reserved_room.pieces.keys();
        agents
            .map(|it| (*it, self.tasks_beside(view, *it, task)))
            .collect()
    }

    fn tasks_beside(&self, view: &View, agent: AgentId, (role, task): RoleTask<'_>) -> u32 {
        tasks_within(task, |kind| self.beside_reserves(view, agent, (role, kind)))
    }

    /// Moves whole pieces to other agents, out of the way of these tasks. Returns whether that
    /// made room for all.
    pub(crate) fn move_reserves(
        &mut self,
        view: &View,
        task: RoleTask<'_>,
        placement: &BTreeMap<AgentId, u32>,
    ) -> bool {
        placement.iter().all(|(agent, tasks)| {
            while self.tasks_beside(view, *agent, task) < *tasks {
                if self.move_piece(view, task, (*agent, placement)).is_none() {
                    return false;
                }
            }
            true
        })
    }

    fn move_piece(
        &mut self,
        view: &View,
        (role, task): RoleTask<'_>,
        (from, placement): (AgentId, &BTreeMap<AgentId, u32>),
    ) -> Option<()> {
        let room = &self.reserved_room;
        let left = |agent, kind| {
            let each = task.iter().find(|it| it.0 == kind).map_or(0, |it| it.1);
            let tasks = placement.get(&agent).copied().unwrap_or(0);
            room.spare(view, agent, kind)
                .saturating_sub(each.saturating_mul(tasks.into()))
        };
        let (index, (to, amounts)) = room
            .pieces_on(from)
            .enumerate()
            .filter(|it| self.is_foreign(role, it.1))
            .find_map(|(index, piece)| {
                Some((index, self.destination(view, (from, piece), left)?))
            })?;
        let piece = self.reserved_room.pieces.get_mut(&from)?.remove(index);
        self.reserved_room
            .pieces
            .entry(to)
            .or_default()
            .push(Piece { amounts, ..piece });
        Some(())
    }

    /// Another agent that has enough `left` for a piece, and the piece's amounts there. Its shares
    /// follow the new agent's proportions, but one that is incomplete need not grow.
    fn destination(
        &self,
        view: &View,
        (from, piece): (AgentId, &Piece),
        left: impl Fn(AgentId, usize) -> u64,
    ) -> Option<(AgentId, Amounts)> {
        let lead = (piece.kind, amount(&piece.amounts, piece.kind));
        let share = |agent, kind| in_proportion(view, agent, lead, kind).unwrap_or(0);
        let mut companions = self.companions(view, piece.kind);
        companions.retain(|it| self.reserve.get(piece.row, *it) == 0);
        let mut amounts = piece.amounts.clone();
        let to = find_agent(view, &[lead], |agent| {
            for &kind in &companions {
                let (old, new) = (amount(&piece.amounts, kind), share(agent, kind));
                let is_complete = old >= share(from, kind);
                set(
                    &mut amounts,
                    kind,
                    if is_complete { new } else { new.min(old) },
                );
            }
            let mut needs = amounts.iter().enumerate().filter(|it| *it.1 > 0);
            agent != from && needs.all(|(kind, need)| *need <= left(agent, kind))
        })?;
        Some((to, amounts))
    }
}

/// The tightest agent without owner or taint that may have these amounts free and is accepted.
fn find_agent(
    view: &View,
    amounts: &[(usize, u64)],
    mut accepts: impl FnMut(AgentId) -> bool,
) -> Option<AgentId> {
    let mut need = Free::default();
    for &(kind, amount) in amounts {
        match view.kind_name(kind)? {
            Kind::Cpu => need.cpu = amount,
            Kind::Memory => need.memory = amount,
            Kind::Device(_) => need.devices = need.devices.max(amount),
            Kind::Disk | Kind::PinnedCpu | Kind::Counted(_) => {}
        }
    }
    view.groups.values().find_map(|group| {
        let mut found = None;
        group.free.scan(&need, |entry| {
            if view.owner(entry.agent).is_some()
                || view.is_tainted(entry.agent)
                || !accepts(entry.agent)
            {
                return ControlFlow::Continue(());
            }
            found = Some(entry.agent);
            ControlFlow::Break(())
        });
        found
    })
}

/// The amount of `other` that is the same fraction of an agent; `None` if it has nothing of `kind`.
fn in_proportion(
    view: &View,
    agent: AgentId,
    (kind, amount): (usize, u64),
    other: usize,
) -> Option<u64> {
    let total = &view.agent(agent)?.total;
    let product = u128::from(amount).saturating_mul(amount_in(view, total, other).into());
    product
        .checked_div(amount_in(view, total, kind).into())?
        .try_into()
        .ok()
}

/// Zero for the kinds that are reserved only as amounts.
fn amount_in(view: &View, resources: &Resources, kind: usize) -> u64 {
    match view.kind_name(kind) {
        Some(Kind::Cpu) => resources.cpu.0,
        Some(Kind::Memory) => resources.memory.0,
        Some(Kind::Device(class)) => {
            let shares = resources
                .devices
                .iter()
                .filter(|it| it.class.is_within(class));
            shares.map(|it| u64::from(it.milli)).sum()
        }
        Some(Kind::Disk | Kind::PinnedCpu | Kind::Counted(_)) | None => 0,
    }
}
