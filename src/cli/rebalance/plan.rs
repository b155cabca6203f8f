//! Finds the moves: first those that restore a spread, then the fewest that free a node, and so on.
//!
//! The moves happen one after the other, so each needs its room while the task still has its old one.
//! No move worsens a spread or takes an empty node to free another, so repeated plans come to rest.

use mete_model::quota::Charge;

/// The moves that one search may try, divided by the number of nodes.
const MAX_STEPS: usize = 2_000_000;

#[derive(Clone, Debug)]
pub(super) struct Task {
    pub(super) node: usize,
    pub(super) charge: Charge,
    /// The nodes on which it may restart, and its own. Empty if it must stay.
    pub(super) allowed: Vec<usize>,
    /// Its claim, if that spreads its tasks.
    pub(super) spread: Option<usize>,
    /// The work that a move loses, in ms.
    pub(super) loss: u64,
}

/// What a claim spreads its tasks over.
#[derive(Clone, Debug)]
pub(super) struct Spread {
    /// Each node's value of the label.
    pub(super) domains: Vec<String>,
    pub(super) tasks: Vec<usize>,
}

#[derive(Clone, Debug, Default)]
pub(super) struct Cluster {
    /// By node.
    pub(super) free: Vec<Charge>,
    pub(super) tasks: Vec<Task>,
    pub(super) spreads: Vec<Spread>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Move {
    pub(super) task: usize,
    pub(super) from: usize,
    pub(super) to: usize,
    /// The node that it helps to free. `None` if it restores a spread.
    pub(super) frees: Option<usize>,
}

/// A depth-first search for the moves that empty one node.
struct Search<'a> {
    cluster: &'a mut Cluster,
    /// How many tasks each node has.
    counts: &'a mut [usize],
    target: usize,
    moves: Vec<Move>,
    steps: usize,
}

impl Cluster {
    /// Makes at most `budget` moves, and returns them in order.
    pub(super) fn plan(&mut self, budget: usize) -> Vec<Move> {
        let mut moves = Vec::new();
        while moves.len() < budget
            && let Some(next) = self.best_for_spread()
        {
            self.put(next.task, next.to);
            moves.push(next);
        }
        while let Some(more) = self.free_a_node(budget - moves.len()) {
            moves.extend(more);
        }
        moves
    }

    fn put(&mut self, task: usize, node: usize) {
        let task = &mut self.tasks[task];
        self.free[task.node].add(&task.charge);
        self.free[node].subtract(&task.charge);
        task.node = node;
    }

    fn fits(&self, task: &Task, node: usize) -> bool {
        node != task.node
            && (task.charge.iter()).all(|(kind, need)| self.free[node].get(kind) >= need)
    }

    /// By how much a move would even out its task's spread: 1 if it is neutral, and 0 if it does harm.
    fn gain(&self, task: &Task, node: usize) -> usize {
        let spread = task.spread.map(|it| &self.spreads[it]);
        let Some(spread) = spread.filter(|it| it.domains[node] != it.domains[task.node]) else {
            return 1;
        };
        let count = |node: usize| {
            let domains = spread
                .tasks
                .iter()
                .map(|it| &spread.domains[self.tasks[*it].node]);
            domains.filter(|it| **it == spread.domains[node]).count()
        };
        count(task.node).saturating_sub(count(node))
    }

    fn best_for_spread(&self) -> Option<Move> {
        let tasks = self.spreads.iter().flat_map(|it| &it.tasks);
        let options = tasks.flat_map(|index| {
            let task = &self.tasks[*index];
            let nodes = task.allowed.iter().filter(|it| self.fits(task, **it));
            nodes.map(move |to| {
                (
                    std::cmp::Reverse(self.gain(task, *to)),
                    task.loss,
                    *index,
                    *to,
                )
            })
        });
        let (_, _, task, to) = options.filter(|it| it.0.0 > 1).min()?;
        Some(Move {
            task,
            from: self.tasks[task].node,
            to,
            frees: None,
        })
    }

    /// Deepens the search one move at a time, so the first success is a shortest one.
    fn free_a_node(&mut self, budget: usize) -> Option<Vec<Move>> {
        let (mut counts, mut losses) =
            (vec![0; self.free.len()], vec![Some(0_u64); self.free.len()]);
        let mut held = vec![Charge::default(); self.free.len()];
        for task in &self.tasks {
            counts[task.node] += 1;
            held[task.node].add(&task.charge);
            let loss = losses[task.node].filter(|_| !task.allowed.is_empty());
            losses[task.node] = loss.map(|it| it.saturating_add(task.loss));
        }
        let mut targets = Vec::from_iter((0..counts.len()).filter(|it| counts[*it] > 0));
        let mut idle = Charge::default();
        targets.iter().for_each(|it| idle.add(&self.free[*it]));
        targets.retain(|node| {
            let mut kinds = held[*node].iter();
            losses[*node].is_some()
                && kinds.all(|(kind, need)| idle.get(kind) - self.free[*node].get(kind) >= need)
        });
        targets.sort_by_key(|it| losses[*it]);
        let steps = MAX_STEPS / counts.len().max(1);
        let mut tries = (1..=budget).flat_map(|depth| targets.iter().map(move |it| (depth, *it)));
        tries.find_map(|(depth, target)| {
            let mut search = Search {
                cluster: self,
                counts: &mut counts,
                target,
                moves: Vec::new(),
                steps,
            };
            search.finish(depth).then_some(search.moves)
        })
    }
}

impl Search<'_> {
    /// Empties the target within `depth` moves, or leaves all as it was.
    fn finish(&mut self, depth: usize) -> bool {
        let left = self.counts[self.target];
        if left == 0 || left > depth {
            return left == 0;
        }
        let is_own = |it: &usize| self.cluster.tasks[*it].node == self.target;
        let (mut tasks, others): (Vec<_>, Vec<_>) = (0..self.cluster.tasks.len()).partition(is_own);
        if left == depth {
            // All moves leave the target, so their order does not matter.
            tasks.truncate(1);
        } else {
            tasks.extend(others);
        }
        self.steps = self.steps.saturating_sub(self.cluster.tasks.len() / 16);
        tasks.into_iter().any(|task| {
            (0..self.cluster.tasks[task].allowed.len())
                .any(|at| self.try_move(task, self.cluster.tasks[task].allowed[at], depth))
        })
    }

    fn try_move(&mut self, task: usize, to: usize, depth: usize) -> bool {
        self.steps = self.steps.saturating_sub(1);
        let (cluster, it) = (&self.cluster, &self.cluster.tasks[task]);
        if self.steps == 0
            || self.counts[to] == 0
            || !cluster.fits(it, to)
            || cluster.gain(it, to) == 0
        {
            return false;
        }
        let from = it.node;
        self.shift(task, from, to);
        self.moves.push(Move {
            task,
            from,
            to,
            frees: Some(self.target),
        });
        let is_done = self.finish(depth - 1);
        if !is_done {
            self.moves.pop();
            self.shift(task, to, from);
        }
        is_done
    }

    fn shift(&mut self, task: usize, from: usize, to: usize) {
        self.cluster.put(task, to);
        self.counts[from] -= 1;
        self.counts[to] += 1;
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use mete_model::quota::Kind;
    use mete_simulator::random::Rng;

    use super::*;

    /// Nodes of eight units, each with the sizes of its tasks.
    fn cluster(nodes: &[Vec<u64>]) -> Cluster {
        let units = |amount| Charge::from_iter([(Kind::Cpu, amount)]);
        let tasks = nodes.iter().enumerate().flat_map(|(node, sizes)| {
            sizes.iter().map(move |size| Task {
                node,
                charge: units(*size),
                allowed: (0..nodes.len()).collect(),
                spread: None,
                loss: 0,
            })
        });
        Cluster {
            free: nodes
                .iter()
                .map(|it| units(8 - it.iter().sum::<u64>()))
                .collect(),
            tasks: tasks.collect(),
            spreads: Vec::new(),
        }
    }

    /// Tries all sequences of moves, breadth first.
    fn fewest_moves(nodes: &[Vec<u64>]) -> Option<usize> {
        let (mut level, mut seen) = (BTreeSet::from([nodes.to_vec()]), BTreeSet::new());
        for moves in 0.. {
            if level.iter().flatten().any(Vec::is_empty) {
                return Some(moves);
            }
            let mut next = BTreeSet::new();
            for nodes in &level {
                for (from, to) in (0..4).flat_map(|a| (0..4).map(move |b| (a, b))) {
                    for at in 0..nodes[from].len() {
                        let mut after = nodes.clone();
                        let size = after[from].remove(at);
                        after[to].push(size);
                        after[to].sort_unstable();
                        if after[to].iter().sum::<u64>() <= 8 && seen.insert(after.clone()) {
                            next.insert(after);
                        }
                    }
                }
            }
            next.first()?;
            level = next;
        }
        None
    }

    /// Starts and ends tasks at random until eight units are free, and no node is empty.
    fn churned(random: &mut Rng) -> Vec<Vec<u64>> {
        let mut nodes = vec![Vec::new(); 4];
        for step in 0.. {
            let (node, size) = (
                &mut nodes[random.index(4)],
                [1, 1, 2, 2, 3, 4][random.index(6)],
            );
            if node.iter().sum::<u64>() + size <= 8 {
                node.push(size);
            } else {
                node.swap_remove(random.index(node.len()));
            }
            if step > 50
                && nodes.iter().flatten().sum::<u64>() == 24
                && !nodes.iter().any(Vec::is_empty)
            {
                break;
            }
        }
        nodes
    }

    #[test]
    fn needs_as_few_moves_as_brute_force() {
        let (mut random, mut indirect) = (Rng::new(1), 0);
        for _ in 0..200 {
            let nodes = churned(&mut random);
            let mut cluster = cluster(&nodes);
            let moves = cluster.plan(10);
            assert_eq!(moves.len(), fewest_moves(&nodes).unwrap_or(0), "{nodes:?}");
            assert!(
                moves
                    .iter()
                    .all(|it| cluster.tasks.iter().all(|task| Some(task.node) != it.frees))
            );
            indirect += usize::from(moves.iter().any(|it| Some(it.from) != it.frees));
        }
        assert!(
            indirect > 10,
            "only {indirect} plans had to make room first"
        );
    }

    #[test]
    fn respects_budget_and_fixed_tasks() {
        let mut cluster = cluster(&[vec![1, 1], vec![2, 2, 2]]);
        assert_eq!(cluster.clone().plan(1), []);
        cluster.tasks[0].allowed.clear();
        assert_eq!(cluster.clone().plan(2), []);
        assert!(cluster.plan(3).iter().map(|it| it.to).eq([0; 3]));
    }

    #[test]
    fn restored_spread_is_not_packed_again() {
        let mut cluster = cluster(&[vec![1; 5], vec![], vec![]]);
        cluster.tasks.iter_mut().for_each(|it| it.spread = Some(0));
        cluster.spreads.push(Spread {
            domains: ["a", "b", "c"].map(String::from).into(),
            tasks: (0..5).collect(),
        });
        assert!(cluster.plan(10).iter().map(|it| it.to).eq([1, 2, 1]));
        assert_eq!(cluster.plan(10), []);
    }
}
