//! Dry runs: forecasts the effect of a change by running the real leader logic on a copy of the
//! state.
//!
//! A [`LeaderTerm`] starts on the copy with the agents and frameworks that are connected. Simulated
//! frameworks accept every offer at once; victims end at their deadline and are requested again.
//! Tasks never end by themselves. A quota forecast also leaves out fair-share preemption, which
//! happens with or without the change, and settles the cluster first, so that everything after the
//! change is caused by it.

mod claims;
mod queued;
mod quota;
mod starts;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use mete_model::calendar::{CalendarPatch, MAINTENANCE_NOTICE};
use mete_model::device::WHOLE;
use mete_model::quota::Cause;
use mete_model::{
    AgentId, Claim, ClaimId, Code, DeviceWant, FrameworkId, MilliCpu, Offer, OfferId, Resources,
    RolePath, RunId, Shape, Span, Status, StatusSource, TaskId, TaskPhase, TaskSpec, Timestamp,
    fit_on,
};
use mete_state::limits::ITEMS_OF_A_CALL;
use mete_state::{
    Caller, ChangeRoles, Command, Part, Preview, Rejection, Run, Stamped, State, TicketPhase,
};
use tokio::sync::oneshot;

use crate::event::Event;
use crate::leader::clock::Now;
use crate::leader::term::LeaderTerm;
use crate::machine::AppliedCommand;
use crate::request::{Accept, AcceptLaunch, FrameworkAction, Request};

pub use crate::leader::term::simulation::DryRunInput;
pub use claims::ClaimForecast;
pub use queued::QueuedJob;
pub use quota::{Edit, ForecastVictim, QuotaForecast};
pub use starts::StartForecast;

/// If the cluster has not settled after this many rounds, the forecast is incomplete.
const MAX_ROUNDS: usize = 500;

/// Rounds without a change after which the cluster has settled. Some rules wait three rounds.
const QUIET_ROUNDS: usize = 4;

/// Limit for commands that trigger further commands within one round.
const MAX_PASSES: usize = 100;

/// Forecasts the effect of a change to the role tree. It copies the whole state and runs several
/// allocation rounds, so it must not run on the event loop.
///
/// # Errors
/// The rejection that the change itself would get.
pub fn forecast_quota_change(
    input: DryRunInput,
    change: ChangeRoles,
) -> Result<QuotaForecast, Rejection> {
    let mut dry_run = DryRun::begin(input)?;
    dry_run.term.disable_fair_share();
    let mut calendar = change.calendar.clone();
    calendar.retain(|name, entry| dry_run.state.calendar_entry(name) != entry.as_ref());
    let change = Command::ChangeRoles(change);
    let stamped = Stamped {
        at: dry_run.now.at,
        command: change,
    };
    let is_change = dry_run.state.check(&stamped)? == Preview::Change;
    if !is_change {
        let baseline = dry_run.baseline();
        return Ok(dry_run.since(baseline, true));
    }
    let mut is_complete = dry_run.settle();
    let baseline = dry_run.baseline();
    dry_run.command(stamped.command)?;
    is_complete &= dry_run.settle();
    let calendar_start = dry_run.advance_to_first(&calendar);
    if !calendar.is_empty() {
        dry_run.pass(MAINTENANCE_NOTICE);
        is_complete &= dry_run.settle();
    }
    Ok(QuotaForecast {
        calendar,
        calendar_start,
        ..dry_run.since(baseline, is_complete)
    })
}

/// By claim: one of its preempted runs, and their number.
type Preempted = BTreeMap<(FrameworkId, ClaimId), (Run, u32)>;

/// A term on a copy of the state.
#[derive(Debug)]
struct DryRun {
    state: State,
    term: LeaderTerm,
    now: Now,
    /// The interval between rounds.
    pause: Span,
    /// The log index of the initial state.
    start_index: u64,
    /// Index of the last command.
    index: u64,
    launched: u64,
    /// Runs that are being killed.
    stopping: BTreeSet<(FrameworkId, RunId)>,
    /// Roles above their limit whose `limit_delay` has been simulated.
    waited_for: BTreeSet<RolePath>,
    /// By claim: the next attempts of its preempted tasks, which start first. Fair share counts a task's preemptions.
    requeued: BTreeMap<(FrameworkId, ClaimId), BTreeSet<RunId>>,
}

/// Keeps the parts of the state that allocation reads. Plain offers are switched off, because a
/// framework's response to them cannot be predicted.
fn needed(part: Part) -> Option<Part> {
    let is_past = matches!(
        part,
        Part::History(_)
            | Part::Ended(_)
            | Part::Store(_)
            | Part::Verdict(_)
            | Part::RoleEdit(_)
            | Part::Access(_)
            | Part::Usage(_)
    );
    if let Part::Framework(mut framework) = part {
        framework.settings.plain_offers = false;
        return Some(Part::Framework(framework));
    }
    (!is_past).then_some(part)
}

impl DryRun {
    fn begin(input: DryRunInput) -> Result<Self, Rejection> {
        let state = State::from_parts(input.state.to_parts().filter_map(needed));
        let state = state.map_err(|bad| {
            let detail = format!("the dry run's copy of the state is inconsistent: {bad}");
            Rejection::new(Code::Internal, detail)
        })?;
        let now = input.now;
        let pause = input.timing.full_round;
        let term = LeaderTerm::simulate(input, &state, now);
        let stopping = state.all_runs().filter(|run| run.is_leaving());
        let stopping = stopping.map(|run| (run.framework, run.id.clone()));
        Ok(Self {
            stopping: stopping.collect(),
            start_index: state.revision(),
            index: state.revision(),
            state,
            term,
            now,
            pause,
            launched: 0,
            waited_for: BTreeSet::new(),
            requeued: BTreeMap::new(),
        })
    }

    /// Skips to the first window of these entries, if that is later, and ends the tasks whose time is up.
    fn advance_to_first(&mut self, entries: &CalendarPatch) -> Option<Timestamp> {
        let windows = entries
            .values()
            .flatten()
            .filter_map(|it| it.schedule.next(self.now.at));
        let start = windows
            .map(|it| it.start)
            .min()
            .filter(|it| *it > self.now.at)?;
        self.pass(start.since(self.now.at));
        let ended = self.state.all_runs().filter(|it| it.latest_end() <= start);
        self.stopping
            .extend(ended.map(|it| (it.framework, it.id.clone())));
        self.end();
        self.command(Command::Tick).ok()?;
        Some(start)
    }

    fn caller(&self, framework: FrameworkId) -> Caller {
        Caller {
            framework,
            incarnation: self
                .state
                .framework(framework)
                .map_or(0, |it| it.incarnation),
            call: 0,
            answered: 0,
        }
    }

    /// Changes a framework's claims.
    fn declare(
        &mut self,
        framework: FrameworkId,
        upsert: Vec<Claim>,
        remove: Vec<ClaimId>,
    ) -> Result<(), Rejection> {
        let version = self.state.framework(framework).map(|it| it.demand_version);
        self.command(Command::UpdateDemand {
            caller: self.caller(framework),
            version: version.unwrap_or_default().saturating_add(1),
            upsert,
            remove,
        })
    }

    /// Runs rounds until the cluster settles; false if it does not.
    fn settle(&mut self) -> bool {
        let mut quiet: usize = 0;
        for _ in 0..MAX_ROUNDS {
            if self.round() {
                quiet = 0;
                continue;
            }
            quiet = quiet.saturating_add(1);
            if quiet < QUIET_ROUNDS {
                continue;
            }
            if !self.wait() {
                return true;
            }
            quiet = 0;
        }
        false
    }

    /// Runs one round; false if nothing happened.
    fn round(&mut self) -> bool {
        let before = self.state.revision();
        self.pass(self.pause);
        let is_unfinished = self.term.round(&self.state, self.now);
        self.apply_proposals();
        for offers in self.bundles() {
            self.accept(&offers);
        }
        self.apply_proposals();
        self.evict();
        self.end();
        self.term.discard_events();
        is_unfinished || self.state.revision() != before
    }

    /// Runs the leader until it has nothing more to do.
    fn lead(&mut self) {
        for _ in 0..MAX_ROUNDS {
            let before = self.state.revision();
            let is_unfinished = self.term.round(&self.state, self.now);
            self.apply_proposals();
            if !is_unfinished && self.state.revision() == before {
                break;
            }
        }
        self.term.discard_events();
    }

    fn pass(&mut self, span: Span) {
        self.now = Now {
            at: self.now.at.after(span),
            monotonic: self.now.monotonic.after(span.0),
        };
    }

    /// Advances time to the next deadline; false if there is none.
    fn wait(&mut self) -> bool {
        let open = self.state.open_tickets();
        let open = open.filter(|ticket| {
            // Drains do not depend on quota.
            let is_due = ticket.evicted.is_none() && ticket.phase < TicketPhase::Earmarked;
            is_due && ticket.cause != Cause::Drain
        });
        let deadlines = open.map(|ticket| ticket.deadline).min();
        let next = deadlines.into_iter().chain(self.limit_is_due()).min();
        let Some(next) = next else {
            return false;
        };
        self.pass(next.since(self.now.at));
        true
    }

    /// When the next role above its limit exhausts its `limit_delay`. Each role counts once.
    fn limit_is_due(&mut self) -> Option<Timestamp> {
        let exceeds_limit = |role: &&mete_state::record::Role| {
            let used = self.state.used_by_role(&role.path);
            let mut limits = role.quota.limit.iter();
            !self.waited_for.contains(&role.path)
                && limits.any(|(kind, limit)| used.get(kind) > *limit)
        };
        let over_limit = self.state.roles().filter(exceeds_limit);
        let over_limit = over_limit.map(|role| (role.quota.limit_delay, role.path.clone()));
        let (delay, role) = over_limit.min()?;
        self.waited_for.insert(role);
        Some(self.now.at.after(delay))
    }

    /// Applies the leader's proposals, and those that they trigger.
    fn apply_proposals(&mut self) {
        for _ in 0..MAX_PASSES {
            let work = self.term.take_work();
            if work.commands.is_empty() && work.reads.is_empty() {
                return;
            }
            let mut done = Vec::with_capacity(work.commands.len());
            for (token, stamped) in work.commands {
                done.push((Some(token), self.apply(stamped)));
            }
            self.term.applied(done, &self.state, self.now);
            for token in work.reads {
                self.term.read_at(token, self.index, &self.state, self.now);
            }
            // No caller waits for a reply.
            drop(self.term.take_outputs());
        }
    }

    fn apply(&mut self, stamped: Stamped) -> Box<AppliedCommand> {
        self.index = self.index.saturating_add(1);
        let result = self.state.apply(self.index, &stamped);
        Box::new(AppliedCommand {
            revision: self.index,
            at: self.state.clock(),
            command: stamped.command,
            result,
        })
    }

    /// Applies a command that the leader did not propose.
    fn command(&mut self, command: Command) -> Result<(), Rejection> {
        let done = self.apply(Stamped {
            at: self.now.at,
            command,
        });
        let result = done.result.as_ref().map(|_| ()).map_err(Clone::clone);
        self.term.applied(vec![(None, done)], &self.state, self.now);
        result
    }

    /// The open offers, by bundle.
    fn bundles(&self) -> Vec<Vec<Offer>> {
        let mut bundles: BTreeMap<OfferId, Vec<Offer>> = BTreeMap::new();
        let open = self.term.book().iter().filter(|booked| !booked.accepted);
        for booked in open.filter(|it| !self.term.is_deferred(&it.offer)) {
            let offer = &booked.offer;
            let key = offer.bundle.unwrap_or(offer.id);
            bundles.entry(key).or_default().push(offer.clone());
        }
        bundles.into_values().collect()
    }

    /// Accepts a bundle, and returns its runs.
    fn accept(&mut self, offers: &[Offer]) -> Vec<RunId> {
        let Some((caller, accept)) = self.accepts(offers) else {
            return Vec::new();
        };
        let runs = accept.launches.iter().map(|it| it.run.clone()).collect();
        let request = Request::Framework {
            caller,
            action: FrameworkAction::Accept(accept),
        };
        let (reply, _) = oneshot::channel();
        self.term
            .take(Event::Call { request, reply }, &self.state, self.now);
        runs
    }

    /// The accept of an offer, or of a bundle.
    fn accepts(&mut self, offers: &[Offer]) -> Option<(Caller, Accept)> {
        let first = offers.first()?;
        let caller = self.caller(first.framework);
        let mut launches = Vec::new();
        for offer in offers {
            let claim = self.state.claim(offer.framework, offer.claim.as_ref()?)?;
            let (shape, spec) = (claim.claim.shape.clone(), spec_of(&claim.claim));
            let agent = self.state.agent(offer.agent);
            let topology = agent.and_then(|agent| agent.inventory.topology.clone());
            let mut left = offer.resources.clone();
            for _ in 0..offer.slots {
                let Ok(resources) = fit_on(&shape, &left, topology.as_deref()) else {
                    break;
                };
                left.saturating_subtract(&resources);
                launches.push(self.launch(offer, resources, &spec)?);
            }
        }
        let accept = Accept {
            offers: offers.iter().map(|offer| offer.id).collect(),
            launches,
            each_alone: first.bundle.is_none(),
            unused_reason: String::new(),
            unused_refuse: None,
        };
        Some((caller, accept))
    }

    fn launch(
        &mut self,
        offer: &Offer,
        resources: Resources,
        spec: &Arc<TaskSpec>,
    ) -> Option<AcceptLaunch> {
        self.launched = self.launched.saturating_add(1);
        // Ids break ties between victims, so they sort like those of the job's real tasks.
        let task = TaskId::new(&format!(
            "{:.100}+r{:08}",
            offer.claim.as_ref()?.as_str(),
            self.launched
        ))
        .ok()?;
        let requeued = self
            .requeued
            .get_mut(&(offer.framework, offer.claim.clone()?))
            .and_then(BTreeSet::pop_first);
        Some(AcceptLaunch {
            run: requeued.unwrap_or_else(|| RunId::new(task, 1)),
            claim: offer.claim.clone(),
            agent: Some(offer.agent),
            resources,
            spec: Arc::clone(spec),
            environment: BTreeMap::new(),
            labels: BTreeMap::new(),
            replaces: None,
        })
    }

    /// Evicts the tickets whose deadline has passed.
    fn evict(&mut self) {
        let now = self.now.at;
        let due = self.state.open_tickets().filter(|ticket| {
            let is_due = ticket.evicted.is_none() && ticket.phase < TicketPhase::Earmarked;
            is_due && ticket.deadline <= now
        });
        let due: Vec<_> = due.map(|ticket| ticket.id).collect();
        for ticket in due {
            let evicted = self.command(Command::EvictTicket { ticket });
            debug_assert!(evicted.is_ok(), "{evicted:?}");
            let live = self.state.ticket(ticket).into_iter();
            let live = live.flat_map(mete_state::Ticket::live);
            let live = live.map(|(_, victim)| (victim.framework, victim.run.clone()));
            self.stopping.extend(live);
        }
    }

    /// Ends the runs that are being killed, and requests the preempted ones again.
    fn end(&mut self) {
        for ((framework, claim), (run, count)) in self.report_ends() {
            self.redeclare(framework, claim, &run, count);
        }
    }

    /// Ends the runs that are being killed.
    fn report_ends(&mut self) -> Preempted {
        let mut ended: BTreeMap<AgentId, Vec<(FrameworkId, Status)>> = BTreeMap::new();
        let mut preempted = Preempted::new();
        for (framework, id) in std::mem::take(&mut self.stopping) {
            let run = self.state.run(framework, &id);
            let Some(run) = run.filter(|run| !run.phase.is_terminal()) else {
                continue;
            };
            // Runs on a disconnected agent cannot report their end.
            if !self.term.agent_is_connected(run.agent) {
                continue;
            }
            let status = status(run, TaskPhase::Killed, self.now.at);
            ended
                .entry(run.agent)
                .or_default()
                .push((framework, status));
            // The copy has no agent that could suspend a run, so it is evicted.
            let is_preempted = run.suspending().is_some()
                || run.kill.as_ref().is_some_and(|it| it.reclaimed.is_some());
            if let Some(claim) = run.claim.clone().filter(|_| is_preempted) {
                let entry = preempted.entry((framework, claim));
                let (_, count) = entry.or_insert_with(|| (run.clone(), 0));
                *count = count.saturating_add(1);
            }
        }
        for (agent, statuses) in ended {
            for statuses in statuses.chunks(ITEMS_OF_A_CALL) {
                let statuses = statuses.to_vec();
                // A status that is refused leaves its run as it is.
                drop(self.command(Command::RecordStatuses { agent, statuses }));
            }
        }
        preempted
    }

    fn redeclare(&mut self, framework: FrameworkId, id: ClaimId, run: &Run, count: u32) {
        let claim = match self.state.claim(framework, &id) {
            Some(record) => Claim {
                count: record.claim.count.saturating_add(count),
                ..record.claim.clone()
            },
            // The claim was withdrawn once all its tasks ran.
            None => Claim {
                id,
                role: run.role.clone(),
                shape: shape_of(&run.resources),
                count,
                priority: 0,
                labels: run.labels.to_map(),
                expected_runtime: None,
                terms: run.terms.clone(),
            },
        };
        // If the role may not declare the claim any more, nothing waits.
        drop(self.declare(framework, vec![claim], Vec::new()));
    }
}

/// A task as the batch framework would launch it.
fn spec_of(claim: &Claim) -> Arc<TaskSpec> {
    let mut spec = TaskSpec {
        command: vec!["rehearsed".to_owned()],
        time_limit: claim.expected_runtime,
        ..TaskSpec::default()
    };
    spec.preemption_cost = claim
        .terms
        .job()
        .map(|_| mete_model::PreemptionCost::default().priority(claim.priority));
    let user = claim.terms.job().map(|it| it.user.clone());
    spec.labels
        .extend(user.map(|it| (mete_model::task::USER_LABEL.to_owned(), it)));
    Arc::new(spec)
}

fn status(run: &Run, phase: TaskPhase, at: Timestamp) -> Status {
    Status {
        run: run.id.clone(),
        sequence: run.sequence.saturating_add(1),
        phase,
        reason: None,
        message: String::new(),
        source: StatusSource::Agent,
        at,
        exit: None,
        usage: None,
        coalesced: false,
        resized: 0,
        details: Default::default(),
    }
}

/// The shape that would request these resources.
fn shape_of(resources: &Resources) -> Shape {
    let mut devices: BTreeMap<_, (u32, u32)> = BTreeMap::new();
    for share in &resources.devices {
        let (count, milli) = devices.entry(share.class.clone()).or_insert((0, WHOLE));
        *count = count.saturating_add(1);
        *milli = share.milli.min(*milli);
    }
    let devices = devices.into_iter();
    let devices = devices.map(|(class, (count, milli))| DeviceWant {
        class,
        count,
        milli,
    });
    let cores = resources.cores.len();
    let pinned = u64::from(cores).saturating_mul(1000);
    Shape {
        cpu: MilliCpu(resources.cpu.0.saturating_sub(pinned)),
        memory: resources.memory,
        disk: resources.disk,
        cores,
        devices: devices.collect(),
        counted: resources.counted.clone(),
        ..Shape::default()
    }
    .with_ports(
        u16::try_from(resources.ports().len()).unwrap_or(u16::MAX),
        Default::default(),
    )
}
