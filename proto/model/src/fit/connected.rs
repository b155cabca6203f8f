//! Picks the best-connected devices: the heaviest subgraph of a given size in the graph of links.
//!
//! Of equally heavy sets, the one with the lightest links to the other free devices wins, which
//! leaves the most to later tasks. The search is exhaustive for up to 16 devices, and greedy from
//! every starting device if there are more combinations than that.

use std::cmp::Reverse;

use super::{Miss, pick_devices};
use crate::device::{DeviceId, DeviceShare};
use crate::resources::Resources;
use crate::shape::Shape;
use crate::topology::{Link, Topology};

/// The number of ways to pick 8 of 16.
const MAX_COMBINATIONS: usize = 12_870;

/// More candidates than this keep their order.
const MAX_CANDIDATES: usize = 128;

/// The weight within a set, and that of all links of its members. Greater is better.
type Score = (usize, Reverse<usize>);

const EMPTY: Score = (0, Reverse(0));

fn weight_within(devices: &[DeviceShare], links: &[Link]) -> usize {
    let has = |id: &DeviceId| devices.iter().any(|device| device.id == *id);
    let within = links.iter().filter(|link| link.pair.iter().all(has));
    within.map(|link| link.weight).sum()
}

/// Moves the best `needed` candidates to the front. They must be sorted by id.
pub(super) fn best_first<'a>(
    mut candidates: Vec<&'a DeviceShare>,
    links: &[Link],
    needed: usize,
) -> Vec<&'a DeviceShare> {
    let size = candidates.len();
    if size <= needed || size > MAX_CANDIDATES {
        return candidates;
    }
    let graph = Graph::of(&candidates, links);
    let mut best = None;
    if is_enumerable(size, needed) {
        graph.enumerate(&mut Vec::new(), EMPTY, needed, &mut best);
    } else {
        let grown = (0..size).rev().map(|first| graph.grow(first, needed));
        best = grown.max_by_key(|(score, _)| *score);
    }
    let mut chosen = best.map(|(_, set)| set).unwrap_or_default();
    chosen.sort_unstable();
    for (to, from) in chosen.into_iter().enumerate() {
        candidates[to..=from].rotate_right(1);
    }
    candidates
}

fn is_enumerable(size: usize, needed: usize) -> bool {
    let mut factors = (1..=size)
        .rev()
        .zip(1..=needed.min(size.saturating_sub(needed)));
    let combinations = factors.try_fold(1_usize, |product, (above, below)| {
        let product = product.checked_mul(above)?.checked_div(below)?;
        (product <= MAX_COMBINATIONS).then_some(product)
    });
    combinations.is_some()
}

struct Graph {
    weights: Vec<Vec<usize>>,
    degrees: Vec<usize>,
}

impl Graph {
    fn of(devices: &[&DeviceShare], links: &[Link]) -> Self {
        let mut weights = vec![vec![0; devices.len()]; devices.len()];
        let index = |id: &DeviceId| devices.binary_search_by(|device| device.id.cmp(id));
        for Link {
            pair: [one, other],
            weight,
        } in links
        {
            if let (Ok(one), Ok(other)) = (index(one), index(other)) {
                weights[one][other] = *weight;
                weights[other][one] = *weight;
            }
        }
        let degrees = weights.iter().map(|row| row.iter().sum()).collect();
        Self { weights, degrees }
    }

    /// The score of a set with one more device.
    fn with(&self, set: &[usize], (within, Reverse(all)): Score, next: usize) -> Score {
        let gained = set.iter().map(|member| self.weights[next][*member]).sum();
        (
            within.saturating_add(gained),
            Reverse(all.saturating_add(self.degrees[next])),
        )
    }

    fn enumerate(
        &self,
        set: &mut Vec<usize>,
        score: Score,
        missing: usize,
        best: &mut Option<(Score, Vec<usize>)>,
    ) {
        let Some(missing) = missing.checked_sub(1) else {
            if best.as_ref().is_none_or(|(best, _)| score > *best) {
                *best = Some((score, set.clone()));
            }
            return;
        };
        let first = set.last().map_or(0, |last| last.saturating_add(1));
        for next in first..self.degrees.len().saturating_sub(missing) {
            let score = self.with(set, score, next);
            set.push(next);
            self.enumerate(set, score, missing, best);
            set.pop();
        }
    }

    fn grow(&self, first: usize, needed: usize) -> (Score, Vec<usize>) {
        let (mut score, mut set) = (EMPTY, Vec::new());
        // The other devices, each with its weight to the set.
        let mut others: Vec<(usize, usize)> = (0..self.degrees.len()).map(|it| (0, it)).collect();
        let mut next = Some(first);
        while let Some(device) = next.filter(|_| set.len() < needed) {
            score = self.with(&set, score, device);
            set.push(device);
            others.retain_mut(|(gain, other)| {
                *gain = gain.saturating_add(self.weights[device][*other]);
                *other != device
            });
            let best = others
                .iter()
                .min_by_key(|(gain, it)| (Reverse(*gain), self.degrees[*it]));
            next = best.map(|(_, other)| *other);
        }
        (score, set)
    }
}

/// Runs `pick`, which picks a NUMA node by its CPUs, and again on better-connected devices if
/// there are any. Links outrank the nearness of CPUs unless the shape asks for alignment.
pub(super) fn place_by_links(
    shape: &Shape,
    free: &Resources,
    topology: &Topology,
    pick: impl Fn(&Shape, &Resources) -> Result<Resources, Miss>,
) -> Result<Resources, Miss> {
    let (mut best, links) = (pick(shape, free)?, &topology.links);
    if best.devices.len() < 2 || !Link::are_weighted(links) {
        return Ok(best);
    }
    let mut strict = shape.clone();
    if let Some(align) = &mut strict.layout.align {
        align.required = true;
    }
    let nodes = topology.nodes.iter().map(|node| Some(node.id));
    for node in nodes.chain([None]) {
        let is_near = |device: &DeviceShare| {
            let both = node.zip(topology.devices.get(&device.id));
            both.is_none_or(|(node, nodes)| nodes.contains(&node))
        };
        if let Ok(devices) = pick_devices(shape, free, links, is_near)
            && weight_within(&devices, links) > weight_within(&best.devices, links)
        {
            let mut only = free.clone();
            only.devices
                .retain(|device| devices.iter().any(|it| it.id == device.id));
            best = pick(&strict, &only).unwrap_or(best);
        }
    }
    Ok(best)
}
