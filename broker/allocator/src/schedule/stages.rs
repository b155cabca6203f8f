//! Serves the waiting claims: the rules in their order, and under each rule the claims in queue order.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, BinaryHeap};
use std::rc::Rc;

use mete_model::fraction::Fraction;
use mete_model::quota::{Band, Charge, ReclaimPolicy};
use mete_model::{AgentId, ClaimId, Code, FrameworkId, Timestamp};

use super::claims::{Reach, Stage};
use super::cluster::{Checkpoint, ClaimKey, Cluster, Fate, Request};
use super::input::{Rule, Source};
use super::placement::Market;
use super::reasons::{Outcome, wants_room};
use super::search::{Goal, Victims};
use crate::NodeCap;
use crate::round::Round;
use crate::view::QueueKey;

/// The most slots that one plan adds. The rest is planned in the next round.
const MAX_SLOTS: u32 = 1024;

/// The nodes that a claim tries in vain because an owner would take them from it.
const MAX_AVOIDED: usize = 4;

/// The order of the rules. Owners divide a shortage in proportion, and siblings divide a parent's guarantee
/// by weight, before one takes more.
const STAGES: [Stage; 7] = [
    (Rule::IdleGpus, Reach::Own),
    (Rule::Guarantee, Reach::Shortage),
    (Rule::Guarantee, Reach::Own),
    (Rule::Guarantee, Reach::Part),
    (Rule::Guarantee, Reach::Ancestors),
    (Rule::Band, Reach::Own),
    (Rule::FairShare, Reach::Own),
];

/// The waiting claims of one framework and role that have the same shape and constraints.
#[derive(Debug)]
struct Line<'a> {
    framework: FrameworkId,
    role: usize,
    charge: Charge,
    keys: &'a BTreeSet<QueueKey>,
    tasks: u64,
    is_owed_more_than_idle: bool,
}

/// What the quotes of a search depend on.
#[derive(Debug, PartialEq, Eq)]
struct SearchTerms {
    line: usize,
    stage: Stage,
    scope: usize,
    band: Band,
    victims: Victims,
    closed: BTreeSet<AgentId>,
    node_caps: Vec<NodeCap>,
}

pub(super) struct Stages<'s, 'a> {
    cluster: &'s mut Cluster<'a>,

    source: &'s dyn Source,
    /// The claims that this round has found to wait for something other than room.
    stuck: BTreeMap<(FrameworkId, &'s ClaimId), Code>,
    lines: Vec<Line<'a>>,
    lowest_band: Option<Band>,
    has_idle_gpus: bool,
    slots_left: u32,
    /// The quotes of the last search. They hold for the next claim if its terms are equal.
    market: (Option<SearchTerms>, Option<Market>),
    /// The last request of each line that an owner could not place.
    blocked: BTreeMap<usize, Rc<Request<'a>>>,
}

impl<'s, 'a> Stages<'s, 'a> {
    pub(super) fn new(
        cluster: &'s mut Cluster<'a>,
        round: &'s Round,

        source: &'s dyn Source,
    ) -> Self {
        let (view, work, mut lines) = (cluster.view, cluster.work, Vec::new());
        for (&framework, queues) in &view.queues {
            let may_preempt = |path| {
                view.role(path)
                    .is_none_or(|it| it.quota.reclaim != ReclaimPolicy::Never)
            };
            for queue in queues
                .iter()
                .filter(|it| it.served && may_preempt(&it.path))
            {
                lines.extend(queue.sources.iter().filter_map(|source| {
                    let role = cluster.ledger.leaf(&queue.path)?;
                    let charge = Charge::of_shape(&view.shapes.key(source.shape)?.shape);
                    Some(Line {
                        is_owed_more_than_idle: cluster
                            .ledger
                            .is_owed_more_than_idle(role, &charge),
                        framework,
                        role,
                        charge,
                        keys: &source.keys,
                        tasks: source.remaining,
                    })
                }));
            }
        }
        let stuck = round.waiting.iter().filter(|it| !wants_room(it.reason));
        Self {
            stuck: stuck
                .map(|it| ((it.framework, &it.claim), it.reason))
                .collect(),
            lowest_band: cluster.tasks.iter().map(|it| it.band).min(),
            has_idle_gpus: work.tasks.iter().any(|it| it.has_idle_gpus),
            slots_left: MAX_SLOTS,
            market: (None, None),
            blocked: BTreeMap::new(),
            cluster,
            source,
            lines,
        }
    }

    pub(super) fn run(mut self) -> Outcome<'a> {
        let mut of_right = STAGES.into_iter().filter(|it| it.0 != Rule::FairShare);
        let is_quiet = of_right.all(|stage| self.lines.iter().all(|it| !self.applies(stage, it)));
        let mut misplaced = self.cluster.drop_misplaced();
        for stage in STAGES {
            if stage.0 == Rule::Band {
                self.cluster
                    .restore_placements(std::mem::take(&mut misplaced));
            }
            self.serve_lines(stage);
        }
        self.serve_super_gangs();
        let blocked = self.blocked.iter().filter_map(|(line, request)| {
            let Line {
                framework, keys, ..
            } = self.lines[*line];
            Some((framework, keys, self.cluster.obstacle(request)?))
        });
        Outcome {
            blocked: blocked.collect(),
            is_quiet,
        }
    }

    /// Whether a stage could serve any claim of a line. This is cheap, and rules out most.
    fn applies(&self, (rule, reach): Stage, line: &Line<'_>) -> bool {
        let cluster = &*self.cluster;
        let role = &cluster.ledger.roles[line.role];
        match rule {
            Rule::IdleGpus => self.has_idle_gpus,
            Rule::Guarantee => !cluster
                .scopes((line.role, &line.charge), reach, 1)
                .is_empty(),
            Rule::Band => {
                let highest = line.keys.first().map(|it| it.urgency.0.0);
                self.lowest_band.is_some() && self.lowest_band < highest
            }
            Rule::FairShare => {
                role.path.is_some_and(|it| cluster.work.fair.contains(it))
                    && role.is_due(&line.charge, 1)
            }
            Rule::IdleRoom | Rule::Limit => true,
        }
    }

    /// Serves the claims of all lines in queue order. A line stops at its first claim that gets no room.
    fn serve_lines(&mut self, stage: Stage) {
        let mut heads = BinaryHeap::new();
        let mut rest = BTreeMap::new();
        for (index, line) in self
            .lines
            .iter()
            .enumerate()
            .filter(|it| self.applies(stage, it.1))
        {
            // For fair share, the role that has the least of its target goes first.
            let role = &self.cluster.ledger.roles[line.role];
            let shares = role
                .target
                .iter()
                .map(|(kind, it)| Fraction::new(role.used.get(kind), it));
            let rank = shares.min().filter(|_| stage.0 == Rule::FairShare);
            let mut keys = line.keys.iter();
            heads.extend(keys.next().map(|key| Reverse((rank, key, index))));
            rest.insert(index, (keys, line.tasks));
        }
        while let Some(Reverse((rank, key, index))) = heads.pop() {
            let Some((keys, tasks)) = rest.get_mut(&index) else {
                continue;
            };
            if self.slots_left == 0 || self.cluster.effort == 0 {
                return;
            }
            let claim = (self.lines[index].framework, &key.claim);
            if self.applies(stage, &self.lines[index])
                && self.serve_claim(stage, (index, claim), *tasks)
            {
                let remaining = self
                    .cluster
                    .view
                    .claim(claim.0, claim.1)
                    .map_or(0, |it| it.remaining);
                *tasks = tasks.saturating_sub(remaining.into());
                heads.extend(keys.next().map(|key| Reverse((rank, key, index))));
            }
        }
    }

    /// Whether a claim waits for something other than room. An owner at its offer cap will also lack
    /// room if less is idle than its guarantee has left, and must claim it before others start there.
    fn is_stuck(&self, (line, key): (usize, ClaimKey<'a>), rule: Rule) -> bool {
        self.stuck.get(&key).is_some_and(|reason| {
            !matches!((*reason, rule), (Code::Offered, Rule::Guarantee))
                || !self.lines[line].is_owed_more_than_idle
        })
    }

    /// A claim's request, unless it may not preempt.
    fn request(&self, (framework, id): ClaimKey<'a>) -> Option<Rc<Request<'a>>> {
        let rights = self.source.rights(framework, id)?;
        self.cluster.request(framework, id, rights)
    }

    /// Books what a stage allows for one claim. Returns whether the next of its line is worth trying.
    /// `tasks` wait in that line, from this claim on.
    fn serve_claim(
        &mut self,
        stage: Stage,
        (line, key): (usize, ClaimKey<'a>),
        tasks: u64,
    ) -> bool {
        if self.is_stuck((line, key), stage.0) || self.cluster.view.missing_sets(key.0, key.1) > 1 {
            return false;
        }
        let remaining = self
            .cluster
            .view
            .claim(key.0, key.1)
            .map_or(0, |it| it.remaining);
        if self.cluster.served(key) >= remaining {
            return true;
        }
        let Some(request) = self.request(key).filter(|it| has_right(stage.0, it)) else {
            self.cluster.effort = self.cluster.effort.saturating_sub(1);
            return true;
        };
        let mut bookings = BTreeMap::new();
        // Room that needs no new victim is booked apart, or it would wait for the victims. That is the
        // idle room of a claim at its offer cap, and what other tickets leave over for fair share.
        let takes_leftovers = stage.0 == Rule::FairShare && remaining > 1;
        let mut victims = if self.stuck.contains_key(&key) || takes_leftovers {
            Victims::Offers
        } else {
            Victims::Any
        };
        loop {
            let (served, count) = (self.cluster.served(key), self.cluster.next_size(&request));
            let is_growth = request.claim.terms.is_gang()
                && self.cluster.members(&request).len() >= request.claim.terms.min as usize;
            let slots = self
                .cluster
                .starting(key)
                .filter(|it| self.cluster.tasks[*it].booking().is_some());
            let allowed = request
                .rights
                .max_slots
                .saturating_sub(u32::try_from(slots.count()).unwrap_or(u32::MAX));
            // A band preempts for a gang's minimum only.
            if count
                > remaining
                    .saturating_sub(served)
                    .min(allowed)
                    .min(self.slots_left)
                || is_growth && stage.0 == Rule::Band
            {
                return true;
            }
            let wanted = u32::try_from(tasks)
                .unwrap_or(u32::MAX)
                .saturating_sub(served);
            let scopes = self.cluster.scopes_of(&request, stage, count);
            let is_booked = scopes.iter().any(|scope| {
                let booking = bookings.entry(*scope);
                let booking = *booking
                    .or_insert_with(|| self.cluster.book(&request, (stage.0, *scope), count));
                let goal = Goal {
                    booking,
                    wanted,
                    victims,
                };
                self.step((line, stage), goal, count)
            });
            if !is_booked && std::mem::replace(&mut victims, Victims::Any) == Victims::Offers {
                bookings.clear();
                continue;
            }
            if !is_booked {
                if stage.0 == Rule::Guarantee && !scopes.is_empty() {
                    self.blocked.insert(line, Rc::clone(&request));
                }
                // Its obstacle is its own, and no obstacle for an equal claim.
                return request.claim.terms.no_reclaim
                    || !request.rights.closed.is_empty()
                    || !request.node_caps.is_empty()
                    || request.claim.terms.constraints.mind_others()
                        && !self.cluster.members(&request).is_empty();
            }
            self.slots_left = self.slots_left.saturating_sub(count);
            self.cluster
                .caps
                .set_placed(key.0, key.1, self.cluster.newly_served(key));
        }
    }

    /// Adds `count` slots to a booking, if their victims are worth it.
    fn step(&mut self, (line, stage): (usize, Stage), mut goal: Goal, count: u32) -> bool {
        let booking = goal.booking;
        let by = &self.cluster.bookings[booking];
        let (request, scope) = (Rc::clone(&by.request), by.scope);
        let valid_for = Some(SearchTerms {
            line,
            stage,
            scope,
            band: request.claim.terms.band,
            victims: goal.victims,
            closed: request.rights.closed.clone(),
            node_caps: request.node_caps.clone(),
        });
        if self.market.0 != valid_for {
            self.market = (valid_for, None);
        }
        let owned = self.cluster.ledger.roles[scope].tasks_left(&request.charge);
        if stage.0 == Rule::Guarantee {
            goal.wanted = goal.wanted.min(owned.max(count));
        }
        let start = self.cluster.checkpoint();
        while self.cluster.bookings[booking].avoided.len() < MAX_AVOIDED
            && self.cluster.place(goal, count, &mut self.market.1)
        {
            let coveted = self.coveted_node(booking, start);
            // Idle room is for the other rules to give.
            let is_futile =
                stage.0 == Rule::IdleGpus && self.cluster.victims_since(start).is_empty();
            if coveted.is_none() && !is_futile {
                // A higher band may undo a displacement, and must do so before a ticket is cancelled.
                // Otherwise it waits for the next plan, when the needless victims have been spared.
                let mut victims = self.cluster.victims_since(start).into_iter();
                if victims.any(|it| self.cluster.tasks[it].booking().is_some()) {
                    self.lowest_band = self.lowest_band.min(Some(request.claim.terms.band));
                }
                return true;
            }
            self.cluster.roll_back(start);
            self.market.1 = None;
            let Some(node) = coveted else { break };
            self.cluster.bookings[booking].avoided.push(node);
        }
        self.market = (None, None);
        false
    }

    /// A node on which a waiting owner would preempt a booking's task, or a slot beside it, as soon as it started.
    ///
    /// A higher band can end a task that an owner cannot, such as an owned one of its own role. If its
    /// own task is then borrowed, the room goes to that owner and the victim has ended in vain.
    fn coveted_node(&mut self, booking: usize, start: Checkpoint) -> Option<usize> {
        let cluster = &mut *self.cluster;
        if cluster.bookings[booking].is_owner() {
            return None;
        }
        let nodes = BTreeSet::from_iter(cluster.slots(booking).map(|it| cluster.tasks[it].node));
        let slots = Vec::from_iter(nodes.into_iter().flat_map(|it| cluster.slots_on(it)));
        let victims = cluster.victims_since(start);
        let (before, deadline) = (cluster.checkpoint(), cluster.bookings[booking].deadline);
        self.blocked
            .values()
            .filter(|_| !victims.is_empty())
            .find_map(|owner| {
                // The victims count as gone.
                victims
                    .iter()
                    .for_each(|it| cluster.end(&[*it], Timestamp::default(), None));
                cluster.gone.clone_from(&victims);
                let count = cluster.next_size(owner);
                let is_placed = cluster.all_scopes(owner, count).into_iter().any(|scope| {
                    let booking = cluster.book(owner, (Rule::Guarantee, scope), count);
                    let by = &mut cluster.bookings[booking];
                    by.deadline = by.deadline.max(deadline);
                    let goal = Goal {
                        booking,
                        wanted: count,
                        victims: Victims::Any,
                    };
                    cluster.place(goal, count, &mut None)
                });
                let lost = slots
                    .iter()
                    .map(|it| &cluster.tasks[*it])
                    .find(|it| is_placed && !it.stays());
                let node = lost.map(|it| it.node);
                cluster.gone.clear();
                cluster.roll_back(before);
                node
            })
    }

    /// Books enough sets of each super-gang, each by the first rule that serves it, or none.
    fn serve_super_gangs(&mut self) {
        let view = self.cluster.view;
        let mut seen = BTreeSet::new();
        for line in 0..self.lines.len() {
            let (framework, keys) = (self.lines[line].framework, self.lines[line].keys);
            let Some(id) = keys.first().map(|it| &it.claim) else {
                continue;
            };
            let missing = view.missing_sets(framework, id);
            let sets: Vec<ClaimKey<'a>> = view
                .waiting_sets(framework, id)
                .map(|it| (framework, it.0))
                .collect();
            if missing <= 1 || !seen.insert(sets.first().copied()) {
                continue;
            }
            let start = self.cluster.checkpoint();
            let is_served = |it: &ClaimKey<'a>| self.cluster.starting(*it).next().is_some();
            let (served, waiting): (Vec<_>, Vec<_>) = sets.iter().copied().partition(is_served);
            let needed = missing.saturating_sub(served.len());
            let booked = waiting.into_iter().filter(|it| self.serve_set(line, *it));
            if booked.take(needed).count() < needed {
                self.cluster.roll_back(start);
                let slots: Vec<usize> = sets
                    .iter()
                    .flat_map(|it| self.cluster.starting(*it))
                    .collect();
                slots
                    .into_iter()
                    .for_each(|it| self.cluster.set_fate(it, Fate::Dropped(None)));
            }
        }
    }

    fn serve_set(&mut self, line: usize, key: ClaimKey<'a>) -> bool {
        let Some(request) = self.request(key).filter(|_| !self.stuck.contains_key(&key)) else {
            return false;
        };
        let count = self.cluster.next_size(&request);
        let stages = STAGES.into_iter().chain([(Rule::IdleRoom, Reach::Own)]);
        let is_open = |rule: Rule| {
            rule != Rule::FairShare || self.cluster.work.fair.contains(&request.claim.role)
        };
        let stages: Vec<Stage> = stages
            .filter(|it| is_open(it.0) && has_right(it.0, &request))
            .collect();
        count <= request.rights.max_slots
            && stages.into_iter().any(|stage| {
                self.cluster
                    .scopes_of(&request, stage, count)
                    .into_iter()
                    .any(|scope| {
                        let booking = self.cluster.book(&request, (stage.0, scope), count);
                        let goal = Goal {
                            booking,
                            wanted: count,
                            victims: Victims::Any,
                        };
                        self.step((line, stage), goal, count)
                    })
            })
    }
}

fn has_right(rule: Rule, request: &Request<'_>) -> bool {
    // Work that must not be preempted starts only as an owner's.
    rule == Rule::Guarantee
        || !request.claim.terms.no_reclaim
            && (rule != Rule::IdleGpus || request.rights.takes_idle_gpus)
}
