//! Claims and launches the elements of jobs whose layout is planned.
//!
//! Only a job's next element waits at the broker. It has its own claims, one for each group of its
//! layout in each of its partitions, because a claim's gang minimum counts the tasks that already
//! run. While it waits, its layouts are planned again from new lists of the nodes.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use mete_common::hostlist::sort_key;
use mete_proto::batch::v1::AllocatedNode;
use mete_proto::convert::write_shape;
use mete_proto::types::v1 as types;
use mete_sdk::model::{Claim, Span, Timestamp};
use mete_sdk::{Offers, RunId};
use tokio::sync::Notify;
use tokio::task::JoinSet;

use super::{EventLoop, RETRY_INTERVAL, attempt_in};
use crate::allocation::bounds::NoLayout;
use crate::allocation::inventory::{Node, Nodes};
use crate::allocation::layout::{Basis, Group, Layout};
use crate::allocation::{job_of, node_of, spec_in};
use crate::job::element::Attempt;
use crate::job::partitions::Target;
use crate::job::{Job, run_id};
use crate::launch::LaunchTemplate;
use crate::launch::demand;
use crate::shared::bookings;

const PLAN_INTERVAL: Duration = Duration::from_secs(1);

/// How many jobs are planned from one list of the nodes. The others take turns.
const MAX_PLANS: usize = 64;

/// How long an element asks for its preferred layout. Quota or a reservation may rule that one out.
const PREFERENCE_TIMEOUT: Span = Span(3_000);

/// A label that no node has. It keeps a job that cannot be laid out visible to `mete why`.
const NO_LAYOUT: &str = "fits-the-requested-layout";

/// The same if only the site policy's sizes stand in the way.
const NO_ALLOWED_LAYOUT: &str = "fits-the-size-that-the-policy-allows";

/// The next element of a job.
struct Waiting {
    run: RunId,
    /// The job's partitions and QOS.
    names: (String, String),
    since: Timestamp,
    planned: Option<Timestamp>,
    layouts: Vec<(Target, Result<Layout, NoLayout>)>,
}

#[derive(Default)]
pub(super) struct Allocations {
    waiting: BTreeMap<String, Waiting>,
    /// For each job, the claims that the broker may have, besides the one with its name.
    declared: BTreeMap<String, BTreeSet<String>>,
    pub(super) listing: JoinSet<Option<Nodes>>,
    /// Ends the wait before the next list.
    wake: Arc<Notify>,
}

fn claim_id(run: &RunId, group: usize, target: &Target) -> String {
    target.claim_id(&format!("{}+{}+{group}", run.task, run.attempt))
}

fn run_of(claim: &str) -> Option<RunId> {
    let mut words = claim.split('+');
    run_id(words.next()?, words.next()?.parse().ok()?)
}

/// The job or component whose terms a group has, and its partition.
fn owner<'a>(
    job: &'a Job,
    target: &Target,
    components: &'a [Job],
    group: Option<&Group>,
) -> (&'a Job, Target) {
    match group.and_then(|it| components.get(it.component())) {
        Some(component) => (component, component.targets().pop().unwrap_or_default()),
        None => (job, target.clone()),
    }
}

impl Waiting {
    fn claims(&self, job: &Job) -> Vec<types::Claim> {
        let (mut claims, mut is_alternative) = (Vec::new(), false);
        for (target, layout) in &self.layouts {
            let target = Target {
                is_alternative,
                ..target.clone()
            };
            claims.extend(self.claims_in(job, &target, layout));
            is_alternative |= layout.is_ok();
        }
        claims
    }

    fn claims_in(
        &self,
        job: &Job,
        target: &Target,
        layout: &Result<Layout, NoLayout>,
    ) -> Vec<types::Claim> {
        let groups = layout.as_ref().map_or(&[][..], |it| &it.groups);
        let ids = (0..groups.len().max(1)).map(|it| claim_id(&self.run, it, target));
        let ids: Vec<String> = ids.collect();
        let components = job.components();
        let claims = ids.iter().enumerate().map(|(at, id)| {
            let (job, target) = owner(job, target, &components, groups.get(at));
            let mut claim = types::Claim {
                id: id.clone(),
                ..demand::claim_in(job, &target, 1)
            };
            let terms = claim.terms.get_or_insert_default();
            // New claims have not waited, but the rest of an array has.
            if let Some(started) = job.started {
                terms.job.get_or_insert_default().waited_ms = self.since.since(started).0;
            }
            let constraints = terms.constraints.get_or_insert_default();
            let Some(group) = groups.get(at) else {
                let is_policy = matches!(layout, Err(Some(_)));
                let label = if is_policy {
                    NO_ALLOWED_LAYOUT
                } else {
                    NO_LAYOUT
                };
                constraints.nodes.push(label.to_owned());
                return claim;
            };
            claim.shape = Some(write_shape(&group.shape));
            claim.count = u32::try_from(group.tasks.len()).unwrap_or(u32::MAX);
            (terms.min, terms.barrier) = (claim.count, claim.count > 1);
            "node:1".clone_into(&mut constraints.spread);
            if let Some(among) = demand::among(&group.nodes) {
                // They are a part of every other list, for which a claim has no room.
                constraints.nodes.retain(|it| !it.starts_with("node="));
                constraints.nodes.push(among);
            }
            if ids.len() > 1 {
                terms.sets.clone_from(&ids);
            }
            claim
        });
        claims.collect()
    }
}

impl Allocations {
    /// Records that the broker may have a claim.
    pub(super) fn declare(&mut self, id: &str) {
        if id.contains('+') {
            let declared = self.declared.entry(job_of(id).to_owned()).or_default();
            declared.insert(id.to_owned());
        }
    }

    /// A job's claims for further partitions, unless they belong to a planned layout.
    pub(super) fn further_claims(&self, name: &str) -> impl Iterator<Item = &String> {
        let declared = self.declared.get(name).into_iter().flatten();
        declared.filter(|id| run_of(id).is_none())
    }
}

impl EventLoop {
    /// Takes over the claims of an earlier process.
    pub(super) fn adopt_claims(&mut self) {
        for known in self.session.claims() {
            let id = known.claim.id.as_str();
            self.allocations.declare(id);
            if let Some(job) = known.claim.terms.job() {
                self.shared
                    .change(|queue| queue.adopt_credit(job_of(id), job.waited));
            }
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
    pub(super) fn allocation_claims(&mut self, name: &str) -> (Vec<Claim>, Vec<String>) {
        let Allocations {
            waiting,
            declared,
            wake,
            ..
        } = &mut self.allocations;
        self.shared.read(|queue| {
            let job = queue.find(name).ok();
            let names = job.map(|it| (it.spec.partition.clone(), it.spec.qos.clone()));
            match queue.next_run(name).zip(names) {
                Some((run, names))
                    if waiting
                        .get(name)
                        .is_some_and(|it| it.run == run && it.names == names) => {}
                Some((run, names)) => {
                    waiting.insert(
                        name.to_owned(),
                        Waiting {
                            run,
                            names,
                            since: self.shared.now(),
                            planned: None,
                            layouts: Vec::new(),
                        },
                    );
                    wake.notify_one();
                }
                None => drop(waiting.remove(name)),
            }
            let (next, mut claims) = (waiting.get(name), Vec::new());
            if let (Some(next), Some(job)) = (next, job) {
                for mut claim in next.claims(job) {
                    claim.count += self.session.claim(&claim.id).map_or(0, |it| it.launched);
                    claims.extend(demand::checked(claim));
                }
            }
            // An element runs in only one of its partitions. Its launch may still be in flight.
            let is_used =
                |id: &str, run: &RunId| match self.session.run(run).and_then(|it| it.claim) {
                    Some(used) => Target::index_of(used.as_str()) == Target::index_of(id),
                    None => true,
                };
            // After a restart, a claim keeps its queue position until it is planned again.
            let is_stale = |id: &str, run: RunId| match queue.table().live_attempt(&run) {
                Some(_) => !is_used(id, &run),
                None => !next.is_some_and(|it| it.run == run && it.planned.is_none()),
            };
            let ids = declared.get(name).into_iter().flatten();
            let stale = ids.filter(|id| {
                !claims.iter().any(|it| it.id.as_str() == *id)
                    && run_of(id).is_some_and(|run| is_stale(id, run))
            });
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
            let (nodes, _calendar) = tokio::join!(
                shared.inventory.refresh(),
                shared.inventory.refresh_calendar()
            );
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
        let calendar = self.shared.inventory.calendar();
        let mut by_age: Vec<_> = self.allocations.waiting.iter_mut().collect();
        by_age.sort_by_key(|(_, it)| (it.planned, it.since));
        if by_age
            .get(MAX_PLANS)
            .is_some_and(|(_, it)| it.planned.is_none())
        {
            self.allocations.wake.notify_one();
        }
        for (name, next) in by_age.into_iter().take(MAX_PLANS) {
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
            let layouts = self.shared.read(|queue| {
                let job = queue.find(name).ok()?;
                let layouts = job.open_targets().into_iter().map(|target| {
                    let layout = bookings::plan(job, &target, nodes, &bases, (&calendar, now));
                    (target, layout)
                });
                Some(layouts.collect::<Vec<_>>())
            });
            let layouts = layouts.unwrap_or_default();
            if next.planned.replace(now).is_none() || next.layouts != layouts {
                next.layouts = layouts;
                self.shared.change(|queue| queue.touch_demand(name));
            }
        }
    }

    /// Launches a job's next element in one accept, if the offers match its layout in a partition.
    pub(super) fn fill_allocation(
        &mut self,
        offers: &mut Offers,
        name: &str,
        target: &Target,
        plan: &LaunchTemplate,
    ) -> Option<()> {
        let next = self.allocations.waiting.get(name)?;
        let (_, layout) = next
            .layouts
            .iter()
            .find(|it| it.0.partition == target.partition)?;
        let mut placements = Vec::new();
        self.shared.read(|queue| {
            let job = queue
                .find(name)
                .ok()
                .filter(|_| queue.next_run(name).as_ref() == Some(&next.run))?;
            let components = job.components();
            for (at, group) in layout.as_ref().ok()?.groups.iter().enumerate() {
                let (job, own_target) = owner(job, target, &components, Some(group));
                let filter = job.node_filter(&own_target);
                // The offers may be for an earlier layout.
                let id = claim_id(&next.run, at, target);
                let mut slots = offers.take_gang(&id);
                slots.retain(|it| {
                    filter.admits(it)
                        && (group.nodes.is_empty() || group.nodes.binary_search(&it.node).is_ok())
                });
                slots.sort_by(|a, b| sort_key(&a.node).cmp(&sort_key(&b.node)));
                slots.dedup_by(|a, b| a.node == b.node);
                if slots.len() != group.tasks.len()
                    || !slots.iter().all(|it| group.matches(&it.resources))
                {
                    return None;
                }
                let shape = write_shape(&group.shape);
                let spec = spec_in(&job.spec, &target.partition);
                let shares = group.tasks.iter().enumerate();
                placements.extend(slots.into_iter().zip(shares).map(|(slot, (at, tasks))| {
                    let component = group.components.get(at).copied().unwrap_or(0);
                    let spec = components
                        .get(component as usize)
                        .map_or(&*spec, |it| &it.spec);
                    let node = AllocatedNode {
                        component,
                        node: slot.node.clone(),
                        agent_id: slot.agent.to_string(),
                        node_address: slot.node_address.clone(),
                        ..node_of(spec, &shape, *tasks)
                    };
                    (slot, node)
                }));
            }
            Some(())
        })?;
        placements.sort_by(|a, b| sort_key(&a.0.node).cmp(&sort_key(&b.0.node)));
        placements.sort_by_key(|it| it.1.component);
        let (mut slots, nodes): (Vec<_>, Vec<_>) = placements.into_iter().unzip();
        let window = slots.iter().filter_map(|it| it.longest).min();
        let first = slots.first_mut()?;
        first.longest = window;
        plan.end_by_deadline(first, &target.partition, self.shared.now());
        let attempt = Attempt {
            nodes: nodes.clone(),
            ..attempt_in(first, target)
        };
        let start = self
            .shared
            .change(|queue| queue.start_next(name, attempt))?;
        let launches = plan.launch_allocation(&start, first, &nodes, self.shared.now());
        for (slot, mut launch) in slots.into_iter().zip(launches) {
            plan.name_gpus(&mut launch, &slot, &self.shared.inventory);
            offers.launch_as(slot, launch);
            *self.in_flight.entry(name.to_owned()).or_default() += 1;
        }
        self.shared.change(|queue| queue.touch_demand(name));
        Some(())
    }
}
