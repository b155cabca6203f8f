//! Chooses the victims that bring a role back under a lowered limit.

use std::collections::{BTreeMap, BTreeSet};

use mete_model::quota::{Amounts, Charge, Kind};

use super::problem::Cluster;

/// Indexes of the units that a role, or one below it, must give up to be within its limit again.
///
/// What roles below it borrow goes first. Then the lowest band; in it what ends no gang, then what
/// the framework prefers to give up, then the youngest. A gang that would fall below its minimum
/// goes whole; what is then not needed any more stays.
#[must_use]
pub fn over_limit(cluster: &Cluster<'_>, role: usize) -> Vec<usize> {
    let Some(limited) = cluster.roles.get(role) else {
        return Vec::new();
    };
    let mut cut = LimitCut {
        cluster,
        limit: &limited.limit,
        used: limited.used.clone(),
        gangs: BTreeMap::new(),
    };
    let stay = cut.units_that_stay(role);
    let stay = cut.borrowed_first(role, stay);
    let picks = cut.take(&stay);
    cut.keep_what_is_not_needed(picks)
}

/// The state of the search for one role's victims.
#[derive(Debug)]
struct LimitCut<'a> {
    cluster: &'a Cluster<'a>,
    limit: &'a Amounts,
    used: Charge,
    /// Members that still run.
    gangs: BTreeMap<usize, Vec<usize>>,
}

impl LimitCut<'_> {
    /// Units at and below the role, in the order in which they go.
    fn units_that_stay(&mut self, role: usize) -> Vec<usize> {
        let cluster = self.cluster;
        let mut stay = Vec::new();
        for (index, unit) in cluster.units.iter().enumerate() {
            if !is_below(cluster, unit.role, role) {
                continue;
            }
            if unit.leaving {
                self.used.subtract(&Charge::of(&unit.resources));
            } else {
                stay.push(index);
            }
        }
        let unit = |index: usize| &cluster.units[index];
        stay.sort_by_key(|index| (unit(*index).unsaved, unit(*index).age));
        // Priorities only reorder the units of one role.
        let mut by_role: BTreeMap<usize, Vec<usize>> = BTreeMap::new();
        for &index in stay.iter().rev() {
            by_role.entry(unit(index).role).or_default().push(index);
        }
        for units in by_role.values_mut() {
            units.sort_by_key(|index| std::cmp::Reverse(unit(*index).priority));
        }
        let mut stay: Vec<usize> = stay
            .iter()
            .filter_map(|index| by_role.get_mut(&unit(*index).role)?.pop())
            .collect();
        for &index in &stay {
            if let Some(gang) = unit(index).gang {
                self.gangs.entry(gang).or_default().push(index);
            }
        }
        let needed = |(gang, members): (&usize, &Vec<usize>)| {
            let min = cluster.gangs.get(*gang).copied().unwrap_or(0);
            let min = usize::try_from(min).unwrap_or(usize::MAX);
            let spare = members.len().saturating_sub(min);
            members.iter().skip(spare).copied().collect::<Vec<_>>()
        };
        let needed: BTreeSet<usize> = self.gangs.iter().flat_map(needed).collect();
        // Stable: equals keep the order from above.
        stay.sort_by_key(|index| {
            let unit = unit(*index);
            (
                unit.no_reclaim,
                unit.band,
                unit.protected,
                needed.contains(index),
            )
        });
        stay
    }

    /// Moves the units to the front that can go, in this order, while each role below `top` keeps
    /// its guarantee in the kinds that are above the limit.
    fn borrowed_first(&self, top: usize, stay: Vec<usize>) -> Vec<usize> {
        let (roles, units) = (&self.cluster.roles, &self.cluster.units);
        let over = self
            .limit
            .iter()
            .filter(|(kind, max)| self.used.get(kind) > **max);
        let over: Vec<&Kind> = over.map(|(kind, _)| kind).collect();
        let branch = |unit: usize| {
            let path = std::iter::successors(Some(units[unit].role), |role| roles[*role].parent);
            path.take_while(move |role| *role != top)
        };
        let mut used: BTreeMap<usize, Charge> = BTreeMap::new();
        for &unit in &stay {
            let charge = Charge::of(&units[unit].resources);
            branch(unit).for_each(|role| used.entry(role).or_default().add(&charge));
        }
        let (mut borrowed, owned): (Vec<usize>, Vec<usize>) = stay.into_iter().partition(|&unit| {
            let charge = Charge::of(&units[unit].resources);
            let keeps = |role: usize, kind: &Kind| {
                let left = used[&role].get(kind).saturating_sub(charge.get(kind));
                left >= roles[role].guarantee.get(kind)
            };
            let mut kinds = over.iter().filter(|kind| charge.get(kind) > 0);
            let is_borrowed = kinds.all(|kind| branch(unit).all(|role| keeps(role, kind)));
            for role in branch(unit).filter(|_| is_borrowed) {
                used.entry(role).or_default().subtract(&charge);
            }
            is_borrowed
        });
        borrowed.extend(owned);
        borrowed
    }

    /// Takes units until all is within the limit; what only leaves together is one pick.
    fn take(&mut self, stay: &[usize]) -> Vec<(Vec<usize>, Charge)> {
        let mut picks = Vec::new();
        for &index in stay {
            if is_within(&self.used, self.limit) {
                break;
            }
            let unit = &self.cluster.units[index];
            let is_over = |kind: &Kind| {
                let max = self.limit.get(kind);
                max.is_some_and(|max| self.used.get(kind) > *max)
            };
            let helps = Charge::of(&unit.resources)
                .iter()
                .any(|(kind, _)| is_over(kind));
            let members = unit.gang.and_then(|gang| self.gangs.get_mut(&gang));
            let is_gone = members.as_ref().is_some_and(|left| !left.contains(&index));
            if is_gone || !helps {
                continue;
            }
            let pick = match members {
                Some(left) if is_least(self.cluster, unit.gang, left.len()) => std::mem::take(left),
                Some(left) => {
                    left.retain(|other| *other != index);
                    vec![index]
                }
                None => vec![index],
            };
            let mut charge = Charge::default();
            for index in &pick {
                charge.add(&Charge::of(&self.cluster.units[*index].resources));
            }
            self.used.subtract(&charge);
            picks.push((pick, charge));
        }
        picks
    }

    fn keep_what_is_not_needed(mut self, picks: Vec<(Vec<usize>, Charge)>) -> Vec<usize> {
        let mut victims = Vec::new();
        for (pick, charge) in picks.into_iter().rev() {
            let mut again = self.used.clone();
            again.add(&charge);
            let gang = pick
                .first()
                .and_then(|index| self.cluster.units[*index].gang);
            let members = gang.and_then(|gang| self.gangs.get_mut(&gang));
            // One member cannot come back to a gang that has ended.
            let has_ended = pick.len() == 1 && members.as_ref().is_some_and(|left| left.is_empty());
            if has_ended || !is_within(&again, self.limit) {
                victims.extend(pick);
                continue;
            }
            self.used = again;
            if let Some(left) = members {
                left.extend(pick);
            }
        }
        victims.sort_unstable();
        victims
    }
}

fn is_within(used: &Charge, limit: &Amounts) -> bool {
    limit.iter().all(|(kind, max)| used.get(kind) <= *max)
}

/// Whether so many units are no more than a gang needs.
fn is_least(cluster: &Cluster<'_>, gang: Option<usize>, units: usize) -> bool {
    let min = gang.and_then(|gang| cluster.gangs.get(gang));
    min.is_some_and(|min| u32::try_from(units).is_ok_and(|units| units <= *min))
}

fn is_below(cluster: &Cluster<'_>, role: usize, top: usize) -> bool {
    let mut next = Some(role);
    while let Some(role) = next.filter(|role| *role >= top) {
        if role == top {
            return true;
        }
        let parent = cluster.roles.get(role).and_then(|found| found.parent);
        next = parent.filter(|parent| *parent < role);
    }
    false
}
