//! Fair share over time: turns the roles' recent usage into a rank and a correction of each weight.
//!
//! The rank decides what cannot be divided. Serving everything in that order would make roles of
//! about equal usage alternate, so divisible capacity follows the corrected weights instead.

use std::cmp::Ordering;
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use mete_model::quota::Charge;
use mete_model::{ClaimId, FrameworkId, RolePath, Span};

use crate::unavailable::tasks_when_empty;
use crate::view::UsagePriority;
use crate::view::View;
use crate::view::priorities::corrected;

/// A weight changes by one step for each such part of the median usage by which a role differs.
const STEPS_PER_MEDIAN: i128 = 8;
/// In the spill pass, the first steps come sooner. They decide the tasks that targets cannot divide.
/// A doubled weight is enough to get a second task.
const FINE_STEPS_PER_MEDIAN: i128 = 40;
const MAX_FINE_STEPS: i8 = 2;
const MAX_STEPS: i128 = 12;
/// The most steps between a role's own weight and its weight in the tree.
const MAX_NESTING_STEPS: i8 = 40;
/// The median counts as at least this part of the cluster, so that traces of use change no weight.
const MIN_MEDIAN_DIVISOR: u128 = 1000;
/// Shapes that [`role_ahead`] compares on every agent.
const MAX_COMPARED: usize = 8;

/// A role's recent usage and guarantee, measured on one scale.
#[derive(Clone, Copy, Debug, Default)]
pub struct RoleUsage {
    /// Including its descendants.
    pub subtree: u128,
    /// Without them; `None` if it has none.
    pub own: Option<u128>,
    /// Including owned nodes.
    pub guarantee: u128,
}

/// The recent usage of all roles.
#[derive(Clone, Debug, Default)]
pub struct Usage {
    /// Every role with its ancestors. Empty if roles are not ranked.
    pub roles: BTreeMap<RolePath, RoleUsage>,
    /// The whole cluster on the same scale.
    pub capacity: u128,
    /// How long usage has been recorded.
    pub recorded: Span,
    /// Corrections grow to their full size during this time.
    pub warm_up: Span,
}

/// A role's sort key among its siblings: its tier, then (usage − guarantee) ÷ weight.
type Score = (Reverse<Option<i32>>, i128);

/// A role, or a parent's own work, which competes with its children.
struct Sibling<'a> {
    path: &'a RolePath,
    is_own_work: bool,
    used: u128,
    weight_milli: u32,
    score: Score,
}

fn per_weight(amount: u128, weight_milli: u32) -> i128 {
    let amount = i128::try_from(amount.saturating_mul(1000)).unwrap_or(i128::MAX);
    amount.checked_div(weight_milli.into()).unwrap_or(amount)
}

impl Usage {
    /// Stores the ranks and corrections in the view. Returns whether a weight has changed.
    pub fn apply(&self, view: &mut View) -> bool {
        let mut roles: BTreeMap<&str, (&RolePath, Vec<Score>, UsagePriority)> = BTreeMap::new();
        let all = self.siblings(view);
        let nesting = nesting_steps(view, &all);
        // Parents come before their children.
        for (parent, mut siblings) in all {
            let above = roles.get(parent).map(|it| (it.1.clone(), it.2));
            let (scores, above) = above.unwrap_or_default();
            siblings.sort_by_key(|it| it.score);
            for tier in siblings.chunk_by(|one, other| one.score.0 == other.score.0) {
                let median = median(tier);
                for it in tier {
                    let [steps, fine] = [STEPS_PER_MEDIAN, FINE_STEPS_PER_MEDIAN].map(|rate| {
                        let steps = median.and_then(|median| self.steps(it, median, rate));
                        steps.unwrap_or(0)
                    });
                    let fine = fine.clamp(-MAX_FINE_STEPS, MAX_FINE_STEPS);
                    let in_spill = std::cmp::max_by_key(steps, fine, |it| it.unsigned_abs());
                    let priority = UsagePriority {
                        rank: 0,
                        steps: if it.is_own_work { above.steps } else { steps },
                        own_steps: steps,
                        total_steps: above.total_steps.saturating_add(in_spill),
                    };
                    let scores = [scores.as_slice(), &[it.score]].concat();
                    roles.insert(it.path.as_str(), (it.path, scores, priority));
                }
            }
        }
        let mut order: Vec<_> = roles.into_values().collect();
        let depth = order.iter().map(|it| it.1.len()).max().unwrap_or(0);
        for (path, scores, priority) in &mut order {
            let steps = nesting.get(path.as_str()).copied().unwrap_or(0);
            priority.total_steps = priority.total_steps.saturating_add(steps);
            scores.resize(depth, (Reverse(Some(0)), 0));
        }
        order.sort_by(|one, other| one.1.cmp(&other.1));
        let equals = order.chunk_by(|one, other| one.1 == other.1).zip(1..);
        let ranked = equals.flat_map(|(equals, rank)| {
            equals
                .iter()
                .map(move |(path, _, it)| ((*path).clone(), UsagePriority { rank, ..*it }))
        });
        view.set_priorities(ranked.collect())
    }

    /// By the path of their parent, which is empty at the top.
    fn siblings(&self, view: &View) -> BTreeMap<&str, Vec<Sibling<'_>>> {
        let mut all: BTreeMap<&str, Vec<Sibling<'_>>> = BTreeMap::new();
        for (path, usage) in &self.roles {
            let parent = path.as_str().rsplit_once('/').map_or("", |it| it.0);
            let weight_milli = view.weight_milli(path);
            let excess = per_weight(usage.subtree, weight_milli)
                .saturating_sub(per_weight(usage.guarantee, weight_milli));
            all.entry(parent).or_default().push(Sibling {
                path,
                is_own_work: false,
                used: usage.subtree,
                weight_milli,
                score: (
                    Reverse(crate::view::tier(view.role_entries.get(path))),
                    excess,
                ),
            });
            if let Some(used) = usage.own {
                all.entry(path.as_str()).or_default().push(Sibling {
                    path,
                    is_own_work: true,
                    used,
                    weight_milli: 1000,
                    score: (Reverse(Some(0)), per_weight(used, 1000)),
                });
            }
        }
        all
    }

    fn steps(&self, role: &Sibling<'_>, median: &Sibling<'_>, per_median: i128) -> Option<i8> {
        let scale = median.used.max(self.capacity / MIN_MEDIAN_DIVISOR);
        let lead = median.score.1.saturating_sub(role.score.1);
        let steps = lead
            .saturating_mul(per_median)
            .checked_div(per_weight(scale, median.weight_milli))?
            .clamp(-MAX_STEPS, MAX_STEPS)
            .saturating_mul(self.recorded.min(self.warm_up).0.into())
            .checked_div(self.warm_up.0.into())?;
        i8::try_from(steps).ok()
    }
}

/// The spill pass compares roles across the tree by their own weights. These steps turn such a
/// weight into the role's part of its parent's, among the siblings that have work.
fn nesting_steps<'a>(
    view: &View,
    families: &BTreeMap<&'a str, Vec<Sibling<'a>>>,
) -> BTreeMap<&'a str, i8> {
    let entries = view.role_entries.iter().filter(|_| families.len() > 1);
    let holders = entries.filter(|(.., it)| it.held.iter().any(|held| *held > 0));
    let queues = view.queues.values().flatten();
    let waiting = queues.filter(|it| it.served && !it.sources.is_empty());
    let busy: BTreeSet<&RolePath> = holders
        .map(|(path, ..)| path)
        .chain(waiting.map(|it| &it.path))
        .collect();
    let subtrees: BTreeSet<&str> = busy.iter().flat_map(|it| it.with_ancestors()).collect();
    let has_work = |it: &Sibling<'_>| {
        busy.contains(it.path) || !it.is_own_work && subtrees.contains(it.path.as_str())
    };
    let (mut parts, mut steps) = (BTreeMap::<&str, u64>::new(), BTreeMap::new());
    for (parent, siblings) in families {
        let whole = parts.get(parent).copied();
        let rivals = siblings.iter().filter(|it| has_work(it));
        let total: u64 = rivals.map(|it| u64::from(it.weight_milli)).sum();
        for it in siblings {
            let own = u64::from(it.weight_milli);
            let total = total.saturating_add(if has_work(it) { 0 } else { own });
            let part = whole.map_or(Some(own), |it| it.saturating_mul(own).checked_div(total));
            parts.insert(it.path.as_str(), part.unwrap_or(0));
            if let Some(part) = whole.and(part) {
                let weight = view.weight_milli(it.path);
                let error = |steps: &i8| {
                    let error = u64::from(corrected(weight, *steps)).abs_diff(part);
                    (error, steps.unsigned_abs())
                };
                let nearest = (-MAX_NESTING_STEPS..=MAX_NESTING_STEPS).min_by_key(error);
                steps.insert(it.path.as_str(), nearest.unwrap_or(0));
            }
        }
    }
    steps
}

/// The sibling at which half of their usage is reached, so that idle roles do not shift it.
fn median<'s, 'a>(sorted: &'s [Sibling<'a>]) -> Option<&'s Sibling<'a>> {
    let total = sorted
        .iter()
        .map(|it| it.used)
        .fold(0, u128::saturating_add);
    let mut sum: u128 = 0;
    sorted.iter().find(|it| {
        sum = sum.saturating_add(it.used);
        sum > total / 2
    })
}

/// Why free room is lent to another role first.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Precedence {
    /// Its tier is higher.
    RoleTier,
    /// Its job's partition or QOS has a higher tier.
    JobTier,
    /// It has used less.
    Usage,
}

/// A role that goes before a borrowing claim: it waits for the same agents, or usage lets it keep more
/// than its target. It scans every agent, so rounds do not use it.
#[must_use]
pub fn role_ahead<'v>(
    view: &'v View,
    framework: FrameworkId,
    id: &ClaimId,
) -> Option<(&'v RolePath, Precedence)> {
    let claim = view.claim(framework, id)?;
    let rank = view.usage_rank(&claim.role);
    let (task, targets) = (Charge::of_shape(&claim.shape), crate::quota::targets(view));
    if targets.owns(&claim.role, &task) {
        return None;
    }
    let precedence = |role: &RolePath, tier| {
        let has_used_less = view.usage_rank(role).is_some_and(|it| Some(it) < rank);
        match (
            view.compare_tiers(role, &claim.role),
            claim.rank.tier.cmp(&tier),
        ) {
            (Ordering::Greater, _) => Some(Precedence::RoleTier),
            (Ordering::Equal, Ordering::Less) => Some(Precedence::JobTier),
            (Ordering::Equal, Ordering::Equal) => has_used_less.then_some(Precedence::Usage),
            (Ordering::Less | Ordering::Equal, _) => None,
        }
    };
    let is_ahead = |role: &RolePath| precedence(role, claim.rank.tier) == Some(Precedence::Usage);
    let queues = view.queues.values().flatten();
    let queues = queues.filter(|it| it.served && it.path != claim.role);
    let shapes = queues.flat_map(|queue| {
        queue.sources.iter().filter_map(move |it| {
            let why = precedence(&queue.path, it.keys.first()?.tier())?;
            Some(((&queue.path, why), it.shape))
        })
    });
    let waiting = shapes.take(MAX_COMPARED).find_map(|(role, shape)| {
        let want = view.shapes.key(shape)?;
        let both = [(&claim.shape, &claim.terms), (&want.shape, &want.terms)];
        let suits = |agent| {
            both.iter()
                .all(|it| tasks_when_empty(view, it.0, it.1, agent) > 0)
        };
        view.agents().any(|(agent, _)| suits(agent)).then_some(role)
    });
    waiting.or_else(|| {
        let mut figures = view
            .roles
            .keys()
            .filter_map(|role| Some((role, targets.of_work(role)?)));
        let (role, _) = figures.find(|(role, it)| {
            task.iter()
                .any(|(kind, _)| it.held.get(kind) > it.target.get(kind))
                && is_ahead(role)
        })?;
        targets
            .is_due(&claim.role, &task)
            .then_some(role)
            .map(|role| (role, Precedence::Usage))
    })
}
