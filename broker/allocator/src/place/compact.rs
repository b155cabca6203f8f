//! Keeps a gang within the fewest network domains, level by level from the widest.
//!
//! At each level it takes the largest domains, and for the remainder the one that needs the fewest
//! narrower domains and then fits most tightly. Domains that the gang already uses come first.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use mete_model::constraints::NODE;

use super::{Candidate, PlacementRequest};
use crate::view::{Location, View};

struct Domain<'a> {
    /// The gang has tasks in it.
    is_used: bool,
    /// Its nodes lack the label, so they may be far apart.
    is_unnamed: bool,
    tasks: u64,
    candidates: Vec<&'a Candidate>,
}

struct Compactor<'a> {
    view: &'a View,
    request: &'a PlacementRequest<'a>,
    max_per_agent: u32,
    /// By level.
    used: Vec<BTreeSet<Location<'a>>>,
}

/// The candidates in the domains that should get the tasks.
pub(super) fn compact<'c>(
    view: &View,
    request: &PlacementRequest<'_>,
    all: &[&'c Candidate],
) -> Vec<&'c Candidate> {
    if view.is_flat() {
        return all.to_vec();
    }
    let terms = &request.shape.want.terms;
    let max_per_agent = match &terms.constraints.spread {
        None => u32::MAX,
        Some(it) if it.label == NODE && (terms.is_gang() || terms.sets.is_some()) => it.most.max(1),
        // Other spreads are meant to keep tasks apart.
        Some(_) => return all.to_vec(),
    };
    let agents = || {
        request
            .members
            .into_iter()
            .flat_map(|it| it.keys())
            .chain(request.near)
    };
    let levels = view.placement().levels.len();
    let used = |level| agents().map(|it| view.location(*it, level)).collect();
    let compactor = Compactor {
        view,
        request,
        max_per_agent,
        used: (0..levels).map(used).collect(),
    };
    let chosen = compactor
        .narrow(all.to_vec(), request.wanted().into(), levels)
        .0;
    match request.max_switches {
        Some(max) if compactor.largest(&chosen, max).len() < chosen.len() => {
            compactor.largest(all, max)
        }
        _ => chosen,
    }
}

/// Lower is better: the number of domains at each level, widest first, and then whether the last
/// one is unnamed and its size, narrowest first.
type Cost = (Vec<usize>, Vec<(bool, u64)>);

impl Compactor<'_> {
    /// Selects domains at each level below `above`.
    fn narrow<'c>(
        &self,
        mut candidates: Vec<&'c Candidate>,
        tasks: u64,
        above: usize,
    ) -> (Vec<&'c Candidate>, Cost) {
        let mut cost = Cost::default();
        for level in (0..above).rev() {
            let chosen = self.select(self.domains(&candidates, level), tasks, level);
            cost.0.push(chosen.len());
            cost.1
                .splice(..0, chosen.last().map(|it| (it.is_unnamed, it.tasks)));
            candidates = chosen.into_iter().flat_map(|it| it.candidates).collect();
        }
        (candidates, cost)
    }

    /// The fewest of some sorted domains that hold the tasks, or else all of them.
    fn select<'c>(
        &self,
        mut domains: Vec<Domain<'c>>,
        mut tasks: u64,
        level: usize,
    ) -> Vec<Domain<'c>> {
        let filled = domains.iter().take_while(|it| {
            let rest = tasks.checked_sub(it.tasks).filter(|rest| *rest > 0);
            tasks = rest.unwrap_or(tasks);
            rest.is_some()
        });
        let mut rest = domains.split_off(filled.count());
        rest.retain(|it| it.tasks >= tasks);
        if rest.len() > 1 {
            rest.sort_by_cached_key(|it| {
                let (_, below) = self.narrow(it.candidates.clone(), tasks, level);
                (!it.is_used, below, it.is_unnamed, it.tasks)
            });
        }
        domains.extend(rest.into_iter().next());
        domains
    }

    /// The candidates in the used domains of the narrowest level, and in the largest others up to
    /// `max` in all.
    fn largest<'c>(&self, candidates: &[&'c Candidate], max: usize) -> Vec<&'c Candidate> {
        let domains = self.domains(candidates, 0);
        let new = max.saturating_sub(self.used.first().map_or(0, BTreeSet::len));
        let count = domains.partition_point(|it| it.is_used).saturating_add(new);
        domains
            .into_iter()
            .take(count)
            .flat_map(|it| it.candidates)
            .collect()
    }

    /// The domains of a level: the used ones first, then by falling size.
    fn domains<'c>(&self, candidates: &[&'c Candidate], level: usize) -> Vec<Domain<'c>> {
        let mut domains = BTreeMap::new();
        for &candidate in candidates {
            let agent = candidate.found.entry.agent;
            let domain = domains
                .entry(self.view.location(agent, level))
                .or_insert_with_key(|location| Domain {
                    is_used: self.used.get(level).is_some_and(|it| it.contains(location)),
                    is_unnamed: location.last() == Some(&None),
                    tasks: 0,
                    candidates: Vec::new(),
                });
            let members = self.request.members.and_then(|it| it.get(&agent));
            let room = self
                .max_per_agent
                .saturating_sub(members.copied().unwrap_or(0));
            domain.tasks = domain
                .tasks
                .saturating_add(candidate.tasks.min(room).into());
            domain.candidates.push(candidate);
        }
        let mut domains: Vec<_> = domains.into_values().collect();
        domains.sort_by_key(|it| Reverse((it.is_used, it.tasks)));
        domains
    }
}
