//! The room under the caps during one round or plan, after runs, offers, tickets and its own choices.

use std::cell::{OnceCell, Ref, RefCell};
use std::collections::BTreeMap;
use std::sync::Arc;

use mete_allocator::NodeCap;
use mete_model::constraints::DevicePredicate;
use mete_model::policy::{Cap, CapExcess, Key, Limits, Measure};
use mete_model::quota::Kind;
use mete_model::{AgentId, ClaimId, FrameworkId};
use mete_state::State;

use super::nodes::Tally;
use super::starvation::is_shared;
use super::{Allowance, CappedClaims, ClaimKey, Position, Request, change};

pub(crate) struct Budget<'a> {
    pub(super) claims: &'a CappedClaims,
    pub(super) state: &'a State,
    pub(super) nodes: RefCell<Tally>,
    /// The most CPU and memory of any node.
    pub(super) largest_node: OnceCell<(u64, u64)>,
    placed: RefCell<BTreeMap<ClaimKey, u32>>,
    /// What the placed tasks add to each cap.
    added: RefCell<BTreeMap<Arc<Cap>, Limits>>,
    /// The limits of work that cannot be preempted, by role, until more is placed.
    computed: RefCell<BTreeMap<String, Limits>>,
    /// The claims that got fewer tasks than the view shows.
    refused: RefCell<Vec<ClaimKey>>,
}

impl<'a> Budget<'a> {
    pub(crate) fn new(claims: &'a CappedClaims, state: &'a State) -> Self {
        Self {
            claims,
            state,
            nodes: RefCell::default(),
            largest_node: OnceCell::new(),
            placed: RefCell::default(),
            added: RefCell::default(),
            computed: RefCell::default(),
            refused: RefCell::default(),
        }
    }

    pub(crate) fn into_refused(self) -> Vec<ClaimKey> {
        self.refused.into_inner()
    }

    /// What offers, tickets and placed tasks use of a cap, by measure.
    fn pending(&self, cap: &Cap) -> impl Fn(&Measure) -> u64 {
        let offered = self.claims.counters.get(cap).map(|it| &it.pending);
        let added = Ref::filter_map(self.added.borrow(), |it| it.get(cap)).ok();
        move |measure| {
            let both = offered.into_iter().chain(added.as_deref());
            both.filter_map(|it| it.get(measure))
                .fold(0, |sum: u64, it| sum.saturating_add(*it))
        }
    }

    /// The room that a cap keeps for an earlier claim, unless that has been placed.
    pub(super) fn kept_before(&self, cap: &Cap, position: Option<&Position>) -> Option<&'a Limits> {
        let counter = is_shared(cap).then(|| self.claims.counters.get(cap))??;
        let kept = counter.kept.as_ref()?;
        let is_later = position.is_none_or(|it| it.3 != kept.position.3 && *it > kept.position);
        let is_placed = self
            .placed
            .borrow()
            .get(&kept.position.3)
            .is_some_and(|it| *it > 0);
        (is_later && !is_placed).then_some(&kept.amounts)
    }

    fn non_preemptible_limits(&self, role: &str) -> Limits {
        let pending = |cap: &Cap, measure: &Measure| self.pending(cap)(measure);
        let mut computed = self.computed.borrow_mut();
        let limits = computed.entry(role.to_owned());
        limits
            .or_insert_with(|| self.state.non_preemptible_limits(role, &pending))
            .clone()
    }

    /// How many of a request's `remaining` tasks fit, including `pending` ones that already count.
    /// Without a position, it comes last.
    pub(crate) fn allowance(
        &self,
        request: &Request,
        position: Option<&Position>,
        (pending, remaining): (u32, u32),
    ) -> Allowance {
        let own = request.amounts(pending);
        let mut allowance = Allowance {
            tasks: remaining,
            ..Allowance::default()
        };
        // Once a round has placed sets, it counts each of them itself.
        let has_sets = !request.other_sets.is_empty() && self.placed.borrow().is_empty();
        for (cap, limits) in &request.caps {
            let computed =
                (cap.key == Key::Preemptible).then(|| self.non_preemptible_limits(&cap.scope.name));
            let (kept, starting) = (self.kept_before(cap, position), self.pending(cap));
            for (measure, &limit) in computed.as_ref().unwrap_or(limits) {
                let get = |amounts: &Limits| amounts.get(measure).copied().unwrap_or(0);
                let is_device = matches!(measure, Measure::Resource(Kind::Device(_)));
                if !is_device
                    && *measure != Measure::Jobs
                    && !request.charge.task.contains_key(measure)
                    && !has_sets
                    || self.state.is_distinct(measure)
                {
                    continue;
                }
                let used = self
                    .state
                    .cap_usage(cap, measure)
                    .saturating_add(starting(measure));
                let others = used
                    .saturating_sub(get(&own))
                    .saturating_add(kept.map_or(0, get));
                let room = limit.saturating_sub(others);
                let once = u64::from(request.starts_job && *measure == Measure::Jobs)
                    .saturating_add(if has_sets {
                        get(&request.other_sets)
                    } else {
                        0
                    });
                let each = get(&request.charge.task);
                let fit = room
                    .checked_sub(once)
                    .map_or(0, |it| it.checked_div(each).unwrap_or(u64::MAX));
                let fit = u32::try_from(fit).unwrap_or(u32::MAX);
                let fit = if fit < request.together { 0 } else { fit };
                if fit < allowance.tasks {
                    let next = if fit == 0 { request.together } else { 1 };
                    allowance.tasks = fit;
                    allowance.excess = Some(CapExcess {
                        cap: Cap::clone(cap),
                        measure: measure.clone(),
                        limit,
                        used,
                        wanted: each.saturating_mul(next.into()).saturating_add(once),
                    });
                }
                if each == 0 {
                    allowance.devices.extend(excluded_model(
                        request,
                        measure,
                        limit.saturating_sub(used),
                    ));
                }
            }
        }
        self.limit_nodes(request, (position, pending), &mut allowance);
        allowance
    }

    /// How many more tasks of a claim fit, beside `promised` ones with a ticket.
    pub(crate) fn room_beside(&self, key: &ClaimKey, promised: bool) -> u32 {
        let Some(entry) = self.claims.claims.get(key) else {
            return u32::MAX;
        };
        let placed = self.placed.borrow().get(key).copied().unwrap_or(0);
        let pending = entry.pending.saturating_add(placed);
        let tasks = self
            .allowance(
                &entry.request,
                Some(&entry.position),
                (pending, entry.remaining),
            )
            .tasks;
        if tasks < entry.allowance.tasks {
            self.refused.borrow_mut().push(key.clone());
        }
        let taken = if promised {
            entry.pending
        } else {
            entry.offered
        };
        match tasks {
            // The claim's own count bounds it.
            all if all == entry.remaining && !promised => u32::MAX,
            tasks => tasks.saturating_sub(taken).saturating_sub(placed),
        }
    }
}

/// For a task that takes any device of a class: excludes a model whose cap has no room for it.
fn excluded_model(request: &Request, measure: &Measure, room: u64) -> Option<DevicePredicate> {
    let Measure::Resource(Kind::Device(class)) = measure else {
        return None;
    };
    let (top, model) = class.as_str().split_once('/')?;
    let wanted = request.charge.task.get(&top.parse().ok()?)?;
    (*wanted > room).then(|| format!("dev/{top}:model!={model}").parse().ok())?
}

impl mete_allocator::Caps for Budget<'_> {
    fn room(&self, framework: FrameworkId, claim: &ClaimId) -> u32 {
        if self.claims.is_empty() {
            return u32::MAX;
        }
        self.room_beside(&(framework, claim.clone()), false)
    }

    fn nodes(&self, framework: FrameworkId, claim: &ClaimId) -> Vec<NodeCap> {
        let Some(entry) = self.claims.claims.get(&(framework, claim.clone())) else {
            return Vec::new();
        };
        let limits = entry.request.node_limits(self.state);
        limits
            .map(|it| self.node_cap(it, Some(&entry.position)).0)
            .collect()
    }

    fn set_nodes(
        &self,
        framework: FrameworkId,
        claim: &ClaimId,
        agents: &mut dyn Iterator<Item = AgentId>,
    ) {
        if let Some(entry) = self.claims.claims.get(&(framework, claim.clone()))
            && entry.request.node_limits(self.state).next().is_some()
        {
            self.place_on(entry, agents.collect());
        }
    }

    fn set_placed(&self, framework: FrameworkId, claim: &ClaimId, tasks: u32) {
        let key = (framework, claim.clone());
        let Some(entry) = self.claims.claims.get(&key) else {
            return;
        };
        let before = self.placed.borrow_mut().insert(key, tasks).unwrap_or(0);
        let [before, after] =
            [before, tasks].map(|it| entry.request.amounts(entry.pending.saturating_add(it)));
        let mut added = self.added.borrow_mut();
        for (cap, _) in &entry.request.caps {
            let sums = added.entry(Arc::clone(cap)).or_default();
            change(sums, &after, u64::saturating_add);
            change(sums, &before, u64::saturating_sub);
            if cap.key == Key::Preemptible {
                self.computed.borrow_mut().clear();
            }
        }
    }
}
