//! The part of PMI that runs in `srun`: completes fences across nodes and detects failed ranks.

use std::collections::{BTreeMap, HashMap};

use super::{Event, FenceId, Message, Plan};

/// What `srun` must do after a message.
#[derive(Debug)]
pub enum Action {
    /// Send the message to every server.
    Broadcast(Message),
    /// Kill all tasks. Returned at most once.
    Abort {
        /// The exit code of the step.
        code: u8,
        /// The error to print.
        reason: String,
    },
}

#[derive(Debug, Default)]
struct Task {
    /// How many MPI programs it has started. A script may run several in turn.
    programs: u32,
    /// It is between `MPI_Init` and `MPI_Finalize`.
    active: bool,
}

#[derive(Clone, Copy, Debug)]
struct Exit {
    rank: u32,
    code: u8,
    programs: u32,
}

/// The MPI state of a whole step.
#[derive(Debug)]
pub struct Hub {
    plan: Plan,
    running: HashMap<u32, Task>,
    max_programs: u32,
    first_exit: Option<Exit>,
    /// The data of the nodes that have reached each fence.
    fences: HashMap<FenceId, BTreeMap<usize, Vec<u8>>>,
    aborted: bool,
}

impl Hub {
    /// The state before any task has started.
    #[must_use]
    pub fn new(plan: &Plan) -> Self {
        let ranks = plan.nodes.iter().flat_map(|(_, ranks)| ranks);
        Self {
            plan: plan.clone(),
            running: ranks.map(|rank| (*rank, Task::default())).collect(),
            max_programs: 0,
            first_exit: None,
            fences: HashMap::new(),
            aborted: false,
        }
    }

    /// Handles a message from the server with index `node` in the plan.
    pub fn receive(&mut self, node: usize, message: Message) -> Option<Action> {
        match message.0 {
            Event::Initialized { rank } => self.initialized(rank),
            Event::Finalized { rank } => {
                self.running.get_mut(&rank)?.active = false;
                None
            }
            Event::Exited { rank, code } => self.exited(rank, code),
            Event::Abort { code, reason } => self.abort(code, reason),
            Event::Fence { id, data } => self.fence(node, id, data),
        }
    }

    fn initialized(&mut self, rank: u32) -> Option<Action> {
        let has_peers = self.running.len() > 1;
        let task = self.running.get_mut(&rank)?;
        if task.active && has_peers {
            let reason = format!("task {rank} called MPI_Init again without MPI_Finalize");
            return self.abort(1, reason);
        }
        task.active = true;
        task.programs += 1;
        self.max_programs = self.max_programs.max(task.programs);
        self.abort_if_awaited(self.first_exit?)
    }

    fn exited(&mut self, rank: u32, code: u8) -> Option<Action> {
        let Task { programs, active } = self.running.remove(&rank)?;
        if self.running.is_empty() {
            return None;
        }
        if active {
            let reason = format!("task {rank} exited with code {code} before MPI_Finalize");
            return self.abort(code.max(1), reason);
        }
        let exit = Exit {
            rank,
            code,
            programs,
        };
        self.first_exit.get_or_insert(exit);
        self.abort_if_awaited(exit)
    }

    /// Other tasks would wait forever in `MPI_Init` for one that has exited.
    fn abort_if_awaited(&mut self, exit: Exit) -> Option<Action> {
        if exit.programs == self.max_programs {
            return None;
        }
        let Exit { rank, code, .. } = exit;
        let reason = format!("task {rank} exited with code {code} before MPI_Init");
        self.abort(code.max(1), reason)
    }

    fn abort(&mut self, code: u8, reason: String) -> Option<Action> {
        (!std::mem::replace(&mut self.aborted, true)).then_some(Action::Abort { code, reason })
    }

    fn fence(&mut self, node: usize, id: FenceId, data: Vec<u8>) -> Option<Action> {
        let takes_part = |rank: &u32| match &id {
            FenceId::Pmi => true,
            FenceId::Pmix(ranks) => ranks.is_empty() || ranks.binary_search(rank).is_ok(),
        };
        let nodes = self.plan.nodes.iter();
        let expected = nodes.filter(|(_, ranks)| ranks.iter().any(takes_part));
        let arrived = self.fences.entry(id.clone()).or_default();
        arrived.insert(node, data);
        if arrived.len() < expected.count() {
            return None;
        }
        let data = self.fences.remove(&id)?.into_values().flatten().collect();
        Some(Action::Broadcast(Message(Event::Fence { id, data })))
    }
}

#[cfg(test)]
mod tests {
    use super::super::Mode;
    use super::*;

    fn hub() -> Hub {
        let nodes = (0..3).map(|rank| (format!("n{rank}"), vec![rank]));
        Hub::new(&Plan::new(Mode::Pmix, nodes.collect()))
    }

    #[test]
    fn aborts_once_if_peers_would_block() {
        let init = |rank| Event::Initialized { rank };
        let done = |rank| Event::Finalized { rank };
        let exit = |rank, code| Event::Exited { rank, code };
        for (events, expected) in [
            (vec![exit(0, 3), exit(1, 0)], None),
            (vec![init(0), init(1), done(0), exit(0, 3)], None),
            (vec![init(0), init(1), exit(0, 3), exit(1, 137)], Some(3)),
            (vec![init(0), exit(0, 0)], Some(1)),
            (vec![init(0), init(0)], Some(1)),
            (vec![exit(1, 4), init(0)], Some(4)),
            (vec![init(0), exit(1, 4)], Some(4)),
        ] {
            let mut hub = hub();
            let mut codes = Vec::new();
            for event in events.iter().cloned() {
                if let Some(Action::Abort { code, .. }) = hub.receive(0, Message(event)) {
                    codes.push(code);
                }
            }
            assert_eq!(codes, expected.as_slice(), "{events:?}");
        }
    }

    #[test]
    fn fence_waits_only_for_participants() {
        let fence = |byte| {
            let (id, data) = (FenceId::Pmix(vec![0, 2]), vec![byte]);
            Message(Event::Fence { id, data })
        };
        let mut hub = hub();
        assert!(hub.receive(2, fence(7)).is_none());
        assert!(matches!(
            hub.receive(0, fence(5)),
            Some(Action::Broadcast(Message(Event::Fence { data, .. }))) if data == [5, 7]
        ));
    }
}
