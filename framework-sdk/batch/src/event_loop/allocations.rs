//! Claims and launches the elements of jobs whose layout is planned.
//!
//! Only a job's next element waits at the broker. It has its own claims, one for each group of its
//! layout, because a claim's gang minimum counts the tasks that already run. While it waits, its
//! layout is planned again from new lists of the nodes.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use mete_proto::batch::v1::AllocatedNode;
use mete_proto::convert::write_shape;
use mete_proto::types::v1 as types;
use mete_sdk::model::{Span, Timestamp};
use mete_sdk::{Claim, Offers, RunId};
use tokio::sync::Notify;
use tokio::task::JoinSet;

use super::{EventLoop, RETRY_INTERVAL, attempt_in};
use crate::allocation::inventory::{Node, Nodes};
use crate::allocation::layout::{Basis, Layout};
use crate::allocation::node_of;
use crate::alternatives;
use crate::demand;
use crate::element::Attempt;
use crate::hostlist::sort_key;
use crate::job::{Job, run_id};
use crate::launch::LaunchTemplate;

const PLAN_INTERVAL: Duration = Duration::from_secs(1);

/// How many jobs are planned from one list of the nodes. The others take turns.
const MAX_PLANS: usize = 64;

/// How long an element asks for its preferred layout. Quota or a reservation may rule that one out.
const PREFERENCE_TIMEOUT: Span = Span(3_000);

/// The waiting time for which the broker adds a point of priority.
const AGING_STEP_MS: u64 = 600_000;

/// A label that no node has. It keeps a job that cannot be laid out visible to `mete why`.
const NO_LAYOUT: &str = "fits-the-requested-layout";

/// The next element of a job.
struct Waiting {
    run: RunId,
    since: Timestamp,
    planned: Option<Timestamp>,
    layout: Option<Layout>,
}

#[derive(Default)]
pub(super) struct Allocations {
    waiting: BTreeMap<String, Waiting>,
    /// For each job, the claims that the broker may have.
    declared: BTreeMap<String, BTreeSet<String>>,
    pub(super) listing: JoinSet<Option<Nodes>>,
    /// Ends the wait before the next list.
    wake: Arc<Notify>,
}

fn claim_id(run: &RunId, group: usize) -> String {
    format!("{}+{}+{group}", run.task, run.attempt)
}

fn run_of(claim: &str) -> Option<RunId> {
    let mut words = claim.split('+');
    run_id(words.next()?, words.next()?.parse().ok()?)
}

/// The job that a task or claim belongs to.
pub(super) fn job_of(id: &str) -> &str {
    id.split(['/', '+']).next().unwrap_or(id)
}

impl Waiting {
    fn claims(&self, job: &Job, priority: i32) -> Vec<types::Claim> {
        let groups = self.layout.as_ref().map_or(&[][..], |it| &it.groups);
        let count = groups.len().max(self.planned.is_some().into());
        let ids: Vec<String> = (0..count).map(|it| claim_id(&self.run, it)).collect();
        // New claims have not waited, but the rest of an array has.
        let waited = job.started.map_or(0, |started| self.since.since(started).0);
        let priority = priority.saturating_add(i32::try_from(waited / AGING_STEP_MS).unwrap_or(0));
        let claims = ids.iter().enumerate().map(|(at, id)| {
            let mut claim = types::Claim {
                id: id.clone(),
                priority,
                ..demand::wire_claim(job, 1)
            };
            let terms = claim.terms.get_or_insert_default();
            let constraints = terms.constraints.get_or_insert_default();
            let Some(group) = groups.get(at) else {
                constraints.nodes.push(NO_LAYOUT.to_owned());
                return claim;
            };
            claim.shape = Some(write_shape(&group.shape));
            claim.count = u32::try_from(group.tasks.len()).unwrap_or(u32::MAX);
            (terms.min, terms.barrier) = (claim.count, claim.count > 1);
            "node:1".clone_into(&mut constraints.spread);
            constraints.nodes.extend(demand::among(&group.nodes));
            if ids.len() > 1 {
                terms.sets.clone_from(&ids);
            }
            claim
        });
        claims.collect()
    }
}

impl EventLoop {
    /// Takes over the claims of an earlier process.
    pub(super) fn adopt_claims(&mut self) {
        let ids = self
            .session
            .claims()
            .into_iter()
            .map(|it| it.claim.id.to_string());
        for id in ids.filter(|id| run_of(id).is_some()) {
            self.allocations
                .declared
                .entry(job_of(&id).to_owned())
                .or_default()
                .insert(id);
        }
    }

    /// Forgets the claims that the broker has removed.
    pub(super) fn forget_claims(&mut self, ids: &[String]) {
        for id in ids {
            if let Some(declared) = self.allocations.declared.get_mut(job_of(id))
                && declared.remove(id)
                && declared.is_empty()
            {
                self.allocations.declared.remove(job_of(id));
            }
        }
    }

    /// The claims of a job to declare, and those to remove. A running element keeps its claims, so
    /// that preemption treats its nodes as a gang.
    pub(super) fn allocation_claims(
        &mut self,
        name: &str,
    ) -> (BTreeMap<String, Claim>, Vec<String>) {
        let Allocations {
            waiting,
            declared,
            wake,
            ..
        } = &mut self.allocations;
        self.shared.read(|queue| {
            match queue.next_run(name) {
                Some(run) if waiting.get(name).is_some_and(|it| it.run == run) => {}
                Some(run) => {
                    waiting.insert(
                        name.to_owned(),
                        Waiting {
                            run,
                            since: self.shared.now(),
                            planned: None,
                            layout: None,
                        },
                    );
                    wake.notify_one();
                }
                None => drop(waiting.remove(name)),
            }
            let (next, mut claims) = (waiting.get(name), BTreeMap::new());
            if let (Some(next), Ok(job)) = (next, queue.find(name)) {
                for mut claim in next.claims(job, queue.priority(job)) {
                    let id = claim.id.clone();
                    claim.count += self.session.claim(&id).map_or(0, |it| it.launched);
                    declared
                        .entry(name.to_owned())
                        .or_default()
                        .insert(id.clone());
                    claims.extend(
                        demand::checked(job, claim, self.has_old_agents)
                            .map(|it| (id, Claim::from(&it))),
                    );
                }
            }
            // After a restart, a claim keeps its queue position until it is planned again.
            let is_needed = |run: RunId| {
                queue.live_attempt(&run).is_some()
                    || next.is_some_and(|it| it.run == run && it.planned.is_none())
            };
            let ids = declared.get(name).into_iter().flatten();
            let stale =
                ids.filter(|id| !claims.contains_key(*id) && !run_of(id).is_some_and(is_needed));
            let stale = stale.cloned().collect();
            (claims, stale)
        })
    }

    /// Lists the nodes in the background while an element waits.
    pub(super) fn watch_nodes(&mut self) {
        if self.allocations.waiting.is_empty() || !self.allocations.listing.is_empty() {
            return;
        }
        let (shared, wake) = (Arc::clone(&self.shared), Arc::clone(&self.allocations.wake));
        self.allocations.listing.spawn(async move {
            let _elapsed = tokio::time::timeout(PLAN_INTERVAL, wake.notified()).await;
            let nodes = shared.inventory.refresh().await;
            if let Err(refused) = &nodes {
                tracing::warn!(
                    detail = refused.detail,
                    "cannot plan job layouts; will retry"
                );
                tokio::time::sleep(RETRY_INTERVAL).await;
            }
            nodes.ok()
        });
    }

    pub(super) fn plan_layouts(&mut self, nodes: &[Node]) {
        let now = self.shared.now();
        let mut by_age: Vec<_> = self.allocations.waiting.iter_mut().collect();
        by_age.sort_by_key(|(_, it)| (it.planned, it.since));
        if by_age
            .get(MAX_PLANS)
            .is_some_and(|(_, it)| it.planned.is_none())
        {
            self.allocations.wake.notify_one();
        }
        for (name, next) in by_age.into_iter().take(MAX_PLANS) {
            let request = self.shared.read(|queue| {
                let job = queue.find(name).ok()?;
                alternatives::request(job, &job.avoided)
            });
            let is_new = next.since <= now && now.since(next.since) < PREFERENCE_TIMEOUT;
            let bases = [
                if is_new {
                    Basis::Immediate
                } else {
                    Basis::Free
                },
                Basis::Ready,
                Basis::All,
            ];
            let layout = bases
                .into_iter()
                .find_map(|it| Layout::plan(request.as_ref()?, nodes, it));
            if next.planned.replace(now).is_none() || next.layout != layout {
                next.layout = layout;
                self.shared.change(|queue| queue.touch_demand(name));
            }
        }
    }

    /// Launches a job's next element in one accept, if the offers match its layout.
    pub(super) fn fill_allocation(
        &mut self,
        offers: &mut Offers,
        name: &str,
        plan: &LaunchTemplate,
    ) -> Option<()> {
        let next = self.allocations.waiting.get(name)?;
        let mut placements = Vec::new();
        self.shared.read(|queue| {
            let job = queue
                .find(name)
                .ok()
                .filter(|_| queue.next_run(name).as_ref() == Some(&next.run))?;
            for (at, group) in next.layout.as_ref()?.groups.iter().enumerate() {
                // The offers may be for an earlier layout.
                let id = claim_id(&next.run, at);
                let mut slots = offers.take_gang(&id);
                slots.retain(|it| {
                    group.nodes.is_empty() || group.nodes.binary_search(&it.node).is_ok()
                });
                slots.sort_by(|a, b| sort_key(&a.node).cmp(&sort_key(&b.node)));
                slots.dedup_by(|a, b| a.node == b.node);
                if slots.len() != group.tasks.len()
                    || !slots.iter().all(|it| group.matches(&it.resources))
                {
                    return None;
                }
                let shape = write_shape(&group.shape);
                placements.extend(slots.into_iter().zip(&group.tasks).map(|(slot, tasks)| {
                    let node = AllocatedNode {
                        node: slot.node.clone(),
                        agent_id: slot.agent.to_string(),
                        node_address: slot.node_address.clone(),
                        ..node_of(&job.spec, &shape, *tasks)
                    };
                    (slot, node)
                }));
            }
            Some(())
        })?;
        placements.sort_by(|a, b| sort_key(&a.0.node).cmp(&sort_key(&b.0.node)));
        let (mut slots, nodes): (Vec<_>, Vec<_>) = placements.into_iter().unzip();
        let window = slots.iter().filter_map(|it| it.longest).min();
        let first = slots.first_mut()?;
        first.longest = window;
        let attempt = Attempt {
            nodes: nodes.clone(),
            ..attempt_in(first)
        };
        let start = self
            .shared
            .change(|queue| queue.start_next(name, attempt))?;
        let launches = plan.launch_allocation(&start, first, &nodes, self.shared.now());
        for (slot, mut launch) in slots.into_iter().zip(launches) {
            plan.name_gpus(&mut launch, &slot, &self.shared.inventory);
            offers.launch_extended(slot, launch);
            *self.in_flight.entry(name.to_owned()).or_default() += 1;
        }
        self.shared.change(|queue| queue.touch_demand(name));
        Some(())
    }
}
