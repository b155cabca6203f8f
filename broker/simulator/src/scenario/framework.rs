//! The scripted framework of one role: declares the scenario's claims, accepts offers, and
//! resubmits tasks that were preempted or lost.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use mete_broker::event::{Event, StreamId, SubscribeRequest};
use mete_broker::request::{
    Accept, AcceptLaunch, FrameworkAction, Refusal, Refuse, Reply, Request,
};
use mete_broker::session::OUTBOX_BYTES;
use mete_broker::session::framework::{FrameworkOutbox, FrameworkQueue};
use mete_broker::session::outbox::{Outbox, Popped, Queue};
use mete_model::task::FakeTask;
use mete_model::{
    Claim, ClaimId, Code, FrameworkId, OfferId, RolePath, RunId, Span, Status, TaskId, TaskPhase,
    TaskSpec, Timestamp,
};
use mete_proto::convert::{At, read_resources, read_status, whole};
use mete_proto::framework::v1::{self as wire, event};
use mete_proto::types::v1 as types;
use mete_state::command::FrameworkSettings;
use mete_state::limits::ITEMS_OF_A_CALL;
use mete_state::{Caller, Verdict};
use tokio::sync::oneshot;

use super::definition::Work;
use super::machine::STOPS;

/// How long offers are declined after a refused launch.
const REFUSAL_BACKOFF: Span = Span::seconds(1);

/// A framework.
#[derive(Debug)]
pub(super) struct Framework {
    stream: StreamId,
    outbox: Arc<FrameworkOutbox>,
    /// Its id and incarnation, once subscribed.
    identity: Option<(FrameworkId, u64)>,
    calls: u64,
    demand: u64,
    works: BTreeMap<ClaimId, ClaimState>,
    pending: Vec<PendingCall>,
    /// When a launch was last refused.
    refused_at: Option<Timestamp>,
    /// Tasks that will be handed back, and after how long.
    pub(super) notices: Vec<(Span, Vec<RunId>)>,
    /// The master's refusals.
    pub(super) refused: Vec<Refusal>,
}

/// A claim and its tasks.
#[derive(Debug)]
struct ClaimState {
    work: Work,
    /// No further task may start.
    is_withdrawn: bool,
    /// The number of task names assigned.
    named: u32,
    /// The number of retries. Launches count against a claim forever, so each raises its count.
    retries: u32,
    /// Runs to retry with the next attempt number.
    to_retry: Vec<RunId>,
    live: BTreeSet<RunId>,
}

/// A pending call. Its answer arrives in this loop iteration or the next.
#[derive(Debug)]
struct PendingCall {
    call: u64,
    launched: Vec<(ClaimId, RunId)>,
    answer: oneshot::Receiver<Result<Reply, Refusal>>,
}

impl Framework {
    /// A framework, and its subscription.
    pub(super) fn new(role: RolePath, stream: StreamId) -> (Self, Event) {
        let outbox = Outbox::new(FrameworkQueue::new(OUTBOX_BYTES));
        let request = SubscribeRequest {
            principal: "simulated".to_owned(),
            name: role.as_str().to_owned(),
            incarnation: 0,
            resume_revision: 0,
            describe_slots: false,
            settings: FrameworkSettings {
                roles: vec![role],
                failover_timeout: Some(Span::days(7)),
                ..FrameworkSettings::default()
            },
        };
        // The result arrives on the stream.
        let (reply, _) = oneshot::channel();
        let event = Event::Subscribe {
            stream,
            request: Box::new(request),
            outbox: Arc::clone(&outbox),
            reply,
        };
        let framework = Self {
            stream,
            outbox,
            identity: None,
            calls: 0,
            demand: 0,
            works: BTreeMap::new(),
            pending: Vec::new(),
            refused_at: None,
            notices: Vec::new(),
            refused: Vec::new(),
        };
        (framework, event)
    }

    /// Its id, once it has one.
    pub(super) fn id(&self) -> Option<FrameworkId> {
        self.identity.map(|(id, _)| id)
    }

    /// Declares or changes claims, and updates the costs of their live tasks.
    pub(super) fn claim(&mut self, works: Vec<Work>) -> Vec<Event> {
        let mut updates = Vec::new();
        let ids: Vec<ClaimId> = works.iter().map(|work| work.claim.id.clone()).collect();
        for work in works {
            let id = work.claim.id.clone();
            if let Some(state) = self.works.get_mut(&id) {
                if state.work.cost != work.cost {
                    let live: Vec<RunId> = state.live.iter().cloned().collect();
                    for runs in live.chunks(ITEMS_OF_A_CALL) {
                        updates.push(FrameworkAction::SetPreemptionCost {
                            runs: runs.to_vec(),
                            cost: work.cost.clone(),
                        });
                    }
                }
                state.work = work;
                state.is_withdrawn = false;
                continue;
            }
            let state = ClaimState {
                work,
                is_withdrawn: false,
                named: 0,
                retries: 0,
                to_retry: Vec::new(),
                live: BTreeSet::new(),
            };
            self.works.insert(id, state);
        }
        let updates = updates.into_iter().filter_map(|it| self.request(it));
        let mut events: Vec<Event> = updates.collect();
        events.extend(self.declare(&ids));
        events
    }

    /// Withdraws a claim.
    pub(super) fn withdraw(&mut self, id: &ClaimId) -> Option<Event> {
        let state = self.works.get_mut(id)?;
        state.is_withdrawn = true;
        state.to_retry.clear();
        self.demand += 1;
        self.request(FrameworkAction::UpdateDemand {
            version: self.demand,
            upsert: Vec::new(),
            remove: vec![id.clone()],
        })
    }

    /// Ends all tasks of a claim.
    pub(super) fn kill(&mut self, id: &ClaimId) -> Option<Event> {
        let runs: Vec<RunId> = self.works.get(id)?.live.iter().cloned().collect();
        if runs.is_empty() {
            return None;
        }
        self.request(FrameworkAction::Kill {
            runs,
            grace: None,
            reason: "the scenario says so".to_owned(),
        })
    }

    /// Schedules the voluntary stop of preempted tasks. Others run until they are evicted.
    fn on_preemption(&mut self, runs: &[types::Run]) {
        let runs = runs.iter().filter_map(|run| {
            let task = TaskId::new(&run.task).ok()?;
            Some(RunId::new(task, run.attempt))
        });
        let runs: Vec<RunId> = runs.collect();
        for state in self.works.values() {
            let own = runs.iter().filter(|run| state.live.contains(*run));
            let own: Vec<RunId> = own.cloned().collect();
            if let Some(after) = state.work.hands_back.filter(|_| !own.is_empty()) {
                self.notices.push((after, own));
            }
        }
    }

    /// Kills the victims that still run, and the rest of any gang that would fall below its
    /// minimum.
    pub(super) fn hand_back(&mut self, victims: &[RunId]) -> Option<Event> {
        let mut runs: Vec<RunId> = Vec::new();
        for state in self.works.values() {
            let (going, staying): (Vec<&RunId>, Vec<&RunId>) =
                state.live.iter().partition(|run| victims.contains(run));
            let min = state.work.claim.terms.min;
            let is_broken = min > 1 && u32::try_from(staying.len()).is_ok_and(|left| left < min);
            if !going.is_empty() && is_broken {
                runs.extend(staying.into_iter().cloned());
            }
            runs.extend(going.into_iter().cloned());
        }
        if runs.is_empty() {
            return None;
        }
        self.request(FrameworkAction::Kill {
            runs,
            grace: None,
            reason: "handed back".to_owned(),
        })
    }

    /// A claim's live tasks, in the order of their first launch.
    pub(super) fn live(&self, id: &ClaimId) -> Vec<RunId> {
        let state = self.works.get(id);
        let live = state.into_iter().flat_map(|state| &state.live);
        let mut live: Vec<RunId> = live.cloned().collect();
        // `first-9` began before `first-10`.
        live.sort_by_key(|run| (run.task.as_str().len(), run.task.clone()));
        live
    }

    pub(super) fn has(&self, claim: &ClaimId) -> bool {
        self.works.contains_key(claim)
    }

    /// Handles all pending events and answers, and returns the resulting requests.
    pub(super) fn poll(&mut self, now: Timestamp) -> Vec<Event> {
        let mut requests = Vec::new();
        self.poll_answers(now);
        let (mut to_retry, mut items) = (BTreeSet::new(), Vec::new());
        let mut bundles: BTreeMap<OfferId, Vec<wire::Offer>> = BTreeMap::new();
        loop {
            let event = match self.outbox.put(Queue::pop) {
                Popped::Item(Ok(wire::Event { event, .. })) => event,
                Popped::Soon => continue,
                Popped::Item(Err(_)) | Popped::Empty | Popped::End => break,
            };
            match event {
                Some(event::Event::Subscribed(subscribed)) => {
                    let id = subscribed.framework_id.parse().ok();
                    self.identity = id.map(|id| (id, subscribed.incarnation));
                }
                Some(event::Event::Offers(offers)) => {
                    for offer in offers.offers {
                        // The offers of a bundle are accepted together.
                        if let Some(id) = offer.bundle.or(offer.id) {
                            bundles.entry(read_id(id)).or_default().push(offer);
                        }
                    }
                }
                Some(event::Event::Status(status)) => {
                    let read = whole(|faults| read_status(status, At::root("status"), faults));
                    if let Ok((_, status)) = read {
                        to_retry.extend(self.status(&status));
                        items.push((status.run, status.sequence));
                    }
                }
                Some(event::Event::Reclaim(reclaim)) => self.on_preemption(&reclaim.runs),
                Some(
                    event::Event::Snapshot(_)
                    | event::Event::SnapshotEnd(_)
                    | event::Event::Rescinded(_)
                    | event::Event::AgentChanged(_)
                    | event::Event::RunsReplaceable(_)
                    | event::Event::Heartbeat(_)
                    | event::Event::Moved(_),
                )
                | None => {}
            }
        }
        for offers in bundles.into_values() {
            requests.extend(self.on_offers(&offers, now));
        }
        if self.outbox.put(Queue::take_drained) {
            requests.push(Event::StreamDrained {
                stream: self.stream,
            });
        }
        if !items.is_empty() {
            requests.extend(self.request(FrameworkAction::Acknowledge { items }));
        }
        let to_retry: Vec<ClaimId> = to_retry.into_iter().collect();
        requests.extend(self.declare(&to_retry));
        requests
    }

    fn poll_answers(&mut self, now: Timestamp) {
        let mut pending = std::mem::take(&mut self.pending);
        pending.retain_mut(|pending| {
            let Ok(answer) = pending.answer.try_recv() else {
                return true;
            };
            self.answered(std::mem::take(&mut pending.launched), answer, now);
            false
        });
        self.pending.append(&mut pending);
    }

    fn answered(
        &mut self,
        launched: Vec<(ClaimId, RunId)>,
        answer: Result<Reply, Refusal>,
        now: Timestamp,
    ) {
        let verdicts = match answer {
            Ok(Reply::Applied {
                verdict: Verdict::Launched(verdicts),
                ..
            }) => verdicts,
            Ok(_) => return,
            Err(refusal) => {
                self.refused.push(refusal);
                Vec::new()
            }
        };
        for (at, (claim, run)) in launched.into_iter().enumerate() {
            let code = verdicts.get(at).map(|verdict| verdict.code);
            let is_done = code == Some(Code::Ok);
            if let Some(state) = self.works.get_mut(&claim).filter(|_| !is_done) {
                state.live.remove(&run);
                state.to_retry.push(run);
                // A rescinded offer does not mean that the next launch fails.
                if code != Some(Code::OfferRescinded) {
                    self.refused_at = Some(now);
                }
            }
        }
    }

    /// Accepts all slots of an offer or bundle.
    fn on_offers(&mut self, offers: &[wire::Offer], now: Timestamp) -> Option<Event> {
        let ids = offers.iter().filter_map(|offer| offer.id).map(read_id);
        let ids: Vec<OfferId> = ids.collect();
        // An immediate retry would be refused again.
        if self.refused_at == Some(now) {
            return self.request(FrameworkAction::Decline {
                offers: ids,
                reason: "a launch was refused a moment ago".to_owned(),
                refuse: Refuse::For(REFUSAL_BACKOFF),
            });
        }
        let claim = ClaimId::new(&offers.first()?.claim).ok()?;
        let state = self
            .works
            .get_mut(&claim)
            .filter(|state| !state.is_withdrawn);
        let mut launches = Vec::new();
        if let Some(state) = state {
            for offer in offers {
                launches.extend(state.launches(&claim, offer));
            }
        }
        let launched = launches.iter();
        let launched = launched.map(|launch| (claim.clone(), launch.run.clone()));
        let launched = launched.collect();
        let is_bundle = offers.iter().any(|offer| offer.bundle.is_some());
        // Without launches everything is given back.
        let event = self.request(FrameworkAction::Accept(Accept {
            offers: ids,
            launches,
            each_alone: !is_bundle,
            unused_reason: String::new(),
            unused_refuse: None,
        }));
        if let Some(pending) = self.pending.last_mut() {
            pending.launched = launched;
        }
        event
    }

    /// Handles a status. Returns the claim if the task must be retried.
    fn status(&mut self, status: &Status) -> Option<ClaimId> {
        if !status.phase.is_terminal() {
            return None;
        }
        let mut works = self.works.iter_mut();
        let (id, state) = works.find(|(_, state)| state.live.contains(&status.run))?;
        state.live.remove(&status.run);
        let is_interrupted = matches!(status.phase, TaskPhase::Killed | TaskPhase::Lost);
        if !is_interrupted || state.is_withdrawn {
            return None;
        }
        state.to_retry.push(status.run.clone());
        state.retries = state.retries.saturating_add(1);
        Some(id.clone())
    }

    fn declare(&mut self, ids: &[ClaimId]) -> Option<Event> {
        let claims = ids.iter().filter_map(|id| self.works.get(id));
        let upsert: Vec<Claim> = claims.map(ClaimState::declared).collect();
        if upsert.is_empty() {
            return None;
        }
        self.demand += 1;
        self.request(FrameworkAction::UpdateDemand {
            version: self.demand,
            upsert,
            remove: Vec::new(),
        })
    }

    fn request(&mut self, action: FrameworkAction) -> Option<Event> {
        let (framework, incarnation) = self.identity?;
        self.calls += 1;
        let oldest = self
            .pending
            .first()
            .map_or(self.calls, |pending| pending.call);
        let caller = Caller {
            framework,
            incarnation,
            call: self.calls,
            answered: oldest.saturating_sub(1),
        };
        let (reply, answer) = oneshot::channel();
        self.pending.push(PendingCall {
            call: self.calls,
            launched: Vec::new(),
            answer,
        });
        let request = Request::Framework { caller, action };
        Some(Event::Call { request, reply })
    }
}

impl ClaimState {
    fn declared(&self) -> Claim {
        let mut claim = self.work.claim.clone();
        claim.count = claim.count.saturating_add(self.retries);
        claim
    }

    /// A task for each slot of an offer.
    fn launches(&mut self, claim: &ClaimId, offer: &wire::Offer) -> Vec<AcceptLaunch> {
        let resources = offer.resources.clone();
        let read = whole(|faults| read_resources(resources, At::root("resources"), faults));
        let mut left = read.unwrap_or_default();
        let agent = offer.bundle.and_then(|_| offer.agent_id.parse().ok());
        let spec = Arc::new(spec(&self.work));
        let stops = format!("{}ms", self.work.stops.0);
        let mut launches = Vec::new();
        for _ in 0..offer.slots {
            let Ok(resources) = mete_model::fit(&self.work.claim.shape, &left) else {
                break;
            };
            let Some(run) = left
                .subtract(&resources)
                .ok()
                .and_then(|()| self.next_run())
            else {
                break;
            };
            self.live.insert(run.clone());
            launches.push(AcceptLaunch {
                run,
                claim: Some(claim.clone()),
                agent,
                resources,
                spec: Arc::clone(&spec),
                environment: BTreeMap::from([(STOPS.to_owned(), stops.clone())]),
                labels: BTreeMap::new(),
                replaces: None,
            });
        }
        launches
    }

    fn next_run(&mut self) -> Option<RunId> {
        if let Some(run) = self.to_retry.pop() {
            return Some(RunId::new(run.task, run.attempt.saturating_add(1)));
        }
        self.named = self.named.saturating_add(1);
        let name = format!("{}-{}", self.work.claim.id, self.named);
        Some(RunId::new(TaskId::new(&name).ok()?, 1))
    }
}

fn read_id(id: types::OfferId) -> OfferId {
    OfferId {
        term: id.term,
        number: id.number,
    }
}

fn spec(work: &Work) -> TaskSpec {
    let mut spec = TaskSpec {
        command: vec!["simulated".to_owned()],
        time_limit: work.time_limit,
        fake: FakeTask {
            run: work.runs,
            exit_code: 0,
        },
        ..TaskSpec::default()
    };
    spec.preemption_cost.clone_from(&work.cost);
    spec
}
