//! The event loop: feeds broker events and user commands to the queue and performs its I/O.
//!
//! Each iteration applies the waiting input and stores the changes. Only then does it answer users,
//! acknowledge statuses, kill runs and update claims. Accepts complete in the background.

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;
use std::time::Duration;

use mete_sdk::model::Timestamp;
use mete_sdk::{
    Code, Error, Event, Events, LaunchVerdict, Offer, Offers, Reason, Refuse, Result, RunId,
    Session, Slot, TaskPhase, TaskUpdate,
};
use tokio::sync::mpsc;
use tokio::task::{JoinHandle, JoinSet};
use tokio::time::timeout_at;

use crate::allocation::job_of;
use crate::job::element::Attempt;
use crate::job::partitions::{NodeFilter, Target};
use crate::launch::{LaunchTemplate, limit_of};
use crate::queue::{Alteration, Limits, LostNodes, Queue};
use crate::records::Writes;
use crate::refused::Refused;
use crate::shared::{Command, Shared, blocked_owners, signals};

mod allocations;
mod claims;
mod clock;
mod gang;
mod history;
mod host_probe;
mod load;
mod mail;
mod node_list;
mod reclaim;
mod rejections;
mod requeue_notes;
mod restore;
mod retained;
mod sessions;
mod site_poll;
mod unattended;
mod unreachable;

/// Maximum number of statuses taken at once. It exceeds those of one iteration's launches.
const MAX_UPDATES: usize = 16_384;

/// Maximum size of one write; the store's limit is 512 KiB.
const MAX_WRITE_BYTES: usize = 400 << 10;

/// How long one write to the store may take. A user waits for it.
const STORE_TIMEOUT: Duration = Duration::from_secs(5);

/// How long an iteration waits for any other broker call.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(3);

/// Delay before a rejected or unanswered broker call is repeated.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// How long to refuse a job's offers in one partition after it has started in another.
const SURPLUS_REFUSAL: Duration = Duration::from_millis(100);

/// Group commit: executor results wait up to this long after the last iteration, because a store
/// write costs more than a short task.
const GROUP_COMMIT_WINDOW: Duration = Duration::from_millis(10);

/// The verdicts of one accept.
type Verdicts = Vec<LaunchVerdict>;

pub(crate) struct EventLoop {
    session: Session,
    shared: Arc<Shared>,
    /// Launches without a verdict yet, by job.
    in_flight: HashMap<String, u32>,
    verdicts: (mpsc::Sender<Verdicts>, mpsc::Receiver<Verdicts>),
    plans: HashMap<String, Arc<LaunchTemplate>>,
    allocations: allocations::Allocations,
    node_list: node_list::NodeList,
    loaded: bool,
    /// Changes that the store has not accepted yet.
    unwritten: Writes,
    /// Statuses whose changes are not stored yet.
    unacknowledged: Vec<(RunId, u64)>,
    /// Jobs that are not known to be stored. They are not launched.
    unstored: BTreeSet<u64>,
    /// Those of them whose write had an unknown outcome. They stay in the queue.
    maybe_stored: BTreeSet<u64>,
    /// Kills that the broker has not confirmed.
    kills: BTreeSet<RunId>,
    killing: Option<Killing>,
    /// Claims whose terms have changed, until the broker has accepted them.
    outdated: BTreeSet<String>,
    /// When to retry rejected demand.
    demand_retry_at: Option<Timestamp>,
    /// The streams of connected executors.
    streams: sessions::ExecutorStreams,
    suspects: rejections::Suspects,
    /// As it was last handed to the store.
    retained: retained::Retained,
    queue_id: u64,
    archiver: history::Archiver,
    limits: Limits,
    steps: clock::Steps,
    lost_nodes: LostNodes,
    unreachable: unreachable::UnreachableNodes,
    /// The running mail programs.
    mailing: JoinSet<mail::Mailed>,
}

/// How long to refuse unused offers. A launch in flight may still be rejected, for example after a
/// failover. Its element then waits again with unchanged demand, so a refusal until demand changes
/// would never end.
fn refusal(in_flight: &HashMap<String, u32>) -> Refuse {
    if in_flight.values().any(|count| *count > 0) {
        Refuse::For(RETRY_INTERVAL)
    } else {
        Refuse::UntilDemandChanges
    }
}

struct Killing {
    runs: Vec<RunId>,
    verdicts: JoinHandle<Result<Vec<std::result::Result<(), Reason>>>>,
}

/// Answers a user, given the error if the change was not stored.
type Respond = Box<dyn FnOnce(Option<&Error>) + Send>;

/// A response that waits for the outcome of the store write.
struct Reply {
    /// The job whose record must be stored; if `None`, all pending writes must be.
    job: Option<u64>,
    respond: Respond,
}

/// What an iteration must do after its changes are stored.
#[derive(Default)]
struct Iteration {
    updates: Vec<(RunId, u64)>,
    kills: Vec<RunId>,
    replies: Vec<Reply>,
}

impl EventLoop {
    pub(crate) fn new(
        session: Session,
        shared: Arc<Shared>,
        lost_nodes: LostNodes,
        limits: Limits,
    ) -> Self {
        Self {
            session,
            shared,
            in_flight: HashMap::new(),
            verdicts: mpsc::channel(1024),
            plans: HashMap::new(),
            allocations: allocations::Allocations::default(),
            node_list: node_list::NodeList::default(),
            loaded: false,
            unwritten: Writes::default(),
            unacknowledged: Vec::new(),
            unstored: BTreeSet::new(),
            maybe_stored: BTreeSet::new(),
            kills: BTreeSet::new(),
            killing: None,
            outdated: BTreeSet::new(),
            demand_retry_at: None,
            streams: sessions::ExecutorStreams::default(),
            suspects: rejections::Suspects::default(),
            retained: retained::Retained::default(),
            queue_id: 0,
            archiver: history::Archiver::default(),
            limits,
            steps: clock::Steps::new(),
            lost_nodes,
            unreachable: unreachable::UnreachableNodes::new(),
            mailing: JoinSet::new(),
        }
    }

    /// How long the loop may sleep without input.
    fn longest_sleep(&self, due: Option<Timestamp>) -> Duration {
        let has_pending_work =
            !self.unwritten.is_empty() || !self.kills.is_empty() || self.killing.is_some();
        let longest = if has_pending_work || self.shared.read(|queue| queue.restore.is_held()) {
            RETRY_INTERVAL
        } else if self.shared.read(Queue::needs_nodes) {
            node_list::POLL_INTERVAL
        } else {
            // Bounds how long run times are shown wrongly after a step of the clock.
            Duration::from_secs(5)
        };
        let longest = self.archive_delay().map_or(longest, |it| it.min(longest));
        let due = due.into_iter().chain(self.demand_retry_at).min();
        due.map_or(longest, |at| {
            Duration::from_millis(at.since(self.shared.now()).0.max(1)).min(longest)
        })
    }

    pub(crate) async fn run(
        mut self,
        events: Events,
        commands: mpsc::Receiver<Command>,
    ) -> Result<()> {
        let ended = Box::pin(self.serve(events, commands)).await;
        if self.loaded && matches!(self.session.closed(), Some(Error::TornDown)) {
            Box::pin(self.archive_removed()).await;
        }
        ended
    }

    async fn serve(
        &mut self,
        mut events: Events,
        mut commands: mpsc::Receiver<Command>,
    ) -> Result<()> {
        // Dropping the set stops the task.
        let mut background = JoinSet::new();
        background.spawn(site_poll::follow(Arc::clone(&self.shared)));
        background.spawn(blocked_owners::follow(Arc::clone(&self.shared)));
        background.spawn(load::follow_usage(Arc::clone(&self.shared)));
        background.spawn(unattended::follow(Arc::clone(&self.shared)));
        background.spawn(reclaim::report_costs(
            self.session.clone(),
            Arc::clone(&self.shared),
        ));
        loop {
            let mut iteration = Iteration::default();
            let now = self.read_clock();
            let next = self.shared.change(|queue| queue.tick(now));
            let wait = self.longest_sleep(next);
            let commit_deadline = tokio::time::Instant::now() + GROUP_COMMIT_WINDOW;
            self.watch_nodes();
            tokio::select! {
                event = events.next() => {
                    let Some(event) = event else { return Err(Error::Closed) };
                    self.event(event, &mut events, &mut iteration).await?;
                }
                Some(verdicts) = self.verdicts.1.recv() => self.settle(&verdicts),
                Some(Ok(written)) = self.archiver.writing.join_next() => self.archived(written),
                Some(Ok(mailed)) = self.mailing.join_next() => self.mailed(mailed),
                Some(listed) = self.allocations.listing.join_next() => {
                    if let Ok(Some(nodes)) = listed {
                        self.plan_layouts(&nodes);
                    }
                }
                Some(command) = commands.recv(), if self.loaded => {
                    self.command(command, &mut iteration);
                    while let Ok(command) = commands.try_recv() {
                        self.command(command, &mut iteration);
                    }
                    while iteration.replies.is_empty()
                        && self.streams.expect_more()
                        && let Ok(Some(command)) = timeout_at(commit_deadline, commands.recv()).await
                    {
                        self.command(command, &mut iteration);
                    }
                }
                () = tokio::time::sleep(wait) => {}
            }
            // An iteration waits for the masters, so it takes all that is ready. Otherwise offers, which
            // come first, would starve statuses and users while the masters are slow.
            if self.loaded {
                self.settle_ready();
                self.updates(events.ready_updates(MAX_UPDATES), &mut iteration)
                    .await;
                while let Ok(command) = commands.try_recv() {
                    self.command(command, &mut iteration);
                }
            }
            self.finish(iteration).await?;
        }
    }

    async fn event(
        &mut self,
        event: Event,
        events: &mut Events,
        iteration: &mut Iteration,
    ) -> Result<()> {
        self.read_clock();
        match event {
            Event::Connected(connected) => {
                self.connected(connected, iteration).await?;
                self.follow_nodes(None);
            }
            Event::Replaceable(replaceable) => self.follow_nodes(Some(replaceable.agent)),
            Event::Offers(offers) => {
                for batch in self.suspects.isolate(offers) {
                    let began = tokio::time::Instant::now();
                    self.offers(batch).await?;
                    let took = began.elapsed();
                    self.shared.change(|queue| queue.activity.count_cycle(took));
                }
            }
            Event::Update(update) => {
                let mut updates = vec![update];
                updates.extend(events.ready_updates(MAX_UPDATES));
                self.updates(updates, iteration).await;
            }
            Event::Closed(error) => return Err(error),
            Event::Disconnected(why) => tracing::info!(why, "lost the connection to the master"),
            Event::Reclaim(notice) => self.on_reclaim(&notice),
            Event::AgentChanged(change) => self.follow_nodes(Some(change.agent)),
            Event::Waiting(waiting) => self.on_waiting(&waiting),
            Event::Ownership(runs) => self.on_ownership(&runs),
            Event::Rescinded(_) => {}
            // The enum may grow: an event of a newer SDK means nothing to this queue.
            _ => {}
        }
        Ok(())
    }

    async fn updates(&mut self, mut updates: Vec<TaskUpdate>, iteration: &mut Iteration) {
        if updates.iter().any(|it| it.phase == TaskPhase::Failed) {
            self.list_nodes(node_list::MAX_AGE).await;
        }
        let now = self.read_clock();
        self.shared.change(|queue| {
            for update in &mut updates {
                update.at = queue.table().local_time(update, now);
                queue.update(update, now);
            }
        });
        self.follow_ends(&updates);
        iteration
            .updates
            .extend(updates.iter().map(|update| (update.run(), update.sequence)));
    }

    async fn offers(&mut self, offers: Vec<Offer>) -> Result<()> {
        let mut offers = Offers::new(&self.session, offers);
        let claims = offers.claims();
        let jobs: BTreeSet<&str> = claims.iter().map(|it| job_of(it.as_str())).collect();
        let (mut is_outdated, mut is_avoiding, mut has_choice) = (false, false, false);
        for name in jobs {
            let Some(plan) = self.plan(name) else {
                continue;
            };
            let job = self.shared.read(|queue| {
                let job = queue.find(name).ok()?;
                Some((job.is_planned(), job.spec.gang, job.open_targets()))
            });
            let (is_planned, is_gang, targets) = job.unwrap_or_default();
            has_choice |= targets.len() > 1;
            if is_planned {
                let mut targets = targets.iter();
                let launched =
                    targets.find_map(|it| self.fill_allocation(&mut offers, name, it, &plan));
                is_outdated |= launched.is_none();
                continue;
            }
            for target in &targets {
                if !is_gang {
                    is_outdated |= self.fill(&mut offers, name, target, &plan);
                } else if self.fill_gang(&mut offers, name, target, &plan) {
                    break;
                }
            }
            is_avoiding |= self.shared.read(|queue| queue.avoids_nodes(name));
        }
        if is_outdated {
            offers.decline(
                "the job's layout or partition has changed",
                Refuse::For(RETRY_INTERVAL),
            );
        } else if is_avoiding {
            offers.decline(
                "the job has failed on this node",
                Refuse::For(RETRY_INTERVAL),
            );
        } else if has_choice {
            offers.decline(
                "the job has started in another partition",
                Refuse::For(SURPLUS_REFUSAL),
            );
        } else {
            offers.decline("the job has no pending element", refusal(&self.in_flight));
        }
        let submitted = offers.submit().await?;
        self.settle(&submitted.unsent);
        for accepting in submitted.accepting {
            let verdicts = self.verdicts.0.clone();
            mete_client::spawn(async move {
                let list = accepting.verdicts().await;
                // The loop ends before its receiver does.
                drop(verdicts.send(list).await);
            });
        }
        Ok(())
    }

    /// The conditions on the nodes of one of a job's partitions.
    fn node_filter(&self, name: &str, target: &Target) -> NodeFilter {
        let filter = |queue: &Queue| Some(queue.find(name).ok()?.node_filter(target));
        self.shared.read(filter).unwrap_or_default()
    }

    /// Launches elements in one partition. Returns whether any offer was outside it.
    fn fill(
        &mut self,
        offers: &mut Offers,
        name: &str,
        target: &Target,
        plan: &LaunchTemplate,
    ) -> bool {
        let (claim, filter) = (target.claim_id(name), self.node_filter(name, target));
        let (mut launched, mut is_outdated) = (0_u32, false);
        let mut unused = Vec::new();
        while let Some(mut slot) = offers.take(&claim) {
            if !filter.admits(&slot) {
                is_outdated = true;
                unused.push(slot);
                continue;
            }
            plan.end_by_deadline(&mut slot, &target.partition, self.shared.now());
            let attempt = attempt_in(&slot, target);
            let Some(start) = self.shared.change(|queue| queue.start_next(name, attempt)) else {
                unused.push(slot);
                if self.shared.read(|queue| queue.avoids_nodes(name)) {
                    continue;
                }
                break;
            };
            launched = launched.saturating_add(1);
            let mut launch = plan.launch_in(&start, &slot, self.shared.now());
            plan.name_gpus(&mut launch, &slot, &self.shared.inventory);
            offers.launch_as(slot, launch);
        }
        unused.into_iter().for_each(|slot| offers.put_back(slot));
        let in_flight = self.in_flight.entry(name.to_owned()).or_default();
        *in_flight = in_flight.saturating_add(launched);
        is_outdated
    }

    /// The job's cached launch template.
    fn plan(&mut self, name: &str) -> Option<Arc<LaunchTemplate>> {
        if let Some(plan) = self.plans.get(name) {
            return Some(Arc::clone(plan));
        }
        let plan = self
            .shared
            .read(|queue| queue.find(name).ok().map(LaunchTemplate::of))?;
        let plan = Arc::new(self.fenced(plan));
        self.plans.insert(name.to_owned(), Arc::clone(&plan));
        Some(plan)
    }

    /// Handles the verdicts that have arrived, and returns whether there were any.
    fn settle_ready(&mut self) -> bool {
        let mut has_settled = false;
        while let Ok(verdicts) = self.verdicts.1.try_recv() {
            self.settle(&verdicts);
            has_settled = true;
        }
        has_settled
    }

    fn settle(&mut self, verdicts: &[LaunchVerdict]) {
        let now = self.read_clock();
        for verdict in verdicts {
            let name = rejections::job_of(verdict);
            if let Some(in_flight) = self.in_flight.get_mut(name) {
                *in_flight = in_flight.saturating_sub(1);
            }
            self.shared.change(|queue| match &verdict.outcome {
                Ok(_) => queue.launched(&verdict.run, now),
                // An earlier accept already launched this run; its statuses will follow.
                Err(reason) if reason.is(Code::AlreadyExists) => {
                    queue.launched(&verdict.run, now);
                }
                Err(reason) => {
                    tracing::debug!(run = %verdict.run, %reason, "a launch was refused");
                    queue.refused(&verdict.run, now);
                }
            });
            self.shared.change(|queue| queue.touch_demand(name));
        }
        if let Some((job, why)) = self.suspects.judge(verdicts, now) {
            tracing::warn!(job, code = %why.0, "failing a job whose launches the masters reject");
            self.shared
                .change(|queue| queue.fail_waiting(job, why, now));
        }
        self.in_flight.retain(|_, count| *count > 0);
    }

    fn command(&mut self, command: Command, iteration: &mut Iteration) {
        let now = self.read_clock();
        match command {
            Command::Executor(run, stream, event) => self.on_executor_event(run, stream, event),
            Command::Ping(reply) => drop(reply),
            Command::Recall(jobs, reply) => {
                self.shared
                    .change(|queue| jobs.into_iter().for_each(|job| queue.recall_job(job, now)));
                let _caller_gone = reply.send(());
            }
            Command::TimeLimit(runs, limit_ms) => {
                self.shared
                    .change(|queue| queue.time_limit_changed(&runs, limit_ms));
            }
            Command::Submit {
                spec,
                key,
                is_repeat,
                input,
                reply,
            } => {
                let is_interactive = unattended::is_interactive(&spec);
                let submit = |queue: &mut Queue| {
                    if is_repeat && queue.by_key(&spec.user, &key).is_none() {
                        let detail = "the earlier submission with this key was not kept; try again";
                        return Err(Refused::new(Code::Busy, detail));
                    }
                    queue.submit_with(*spec, input, key, now)
                };
                match self.shared.change(submit) {
                    Ok(submitted) => {
                        if submitted.fresh {
                            self.unstored.insert(submitted.number);
                        }
                        if is_interactive {
                            self.shared
                                .unattended
                                .lock()
                                .insert(submitted.name.clone(), 0);
                        }
                        let job = Some(submitted.number);
                        let respond = Box::new(move |failed: Option<&Error>| {
                            let answer = match failed {
                                None => Ok((submitted.name, submitted.elements)),
                                Some(error) => Err(crate::service::not_stored(error)),
                            };
                            let _caller_gone = reply.send(answer);
                        });
                        iteration.replies.push(Reply { job, respond });
                    }
                    Err(refused) => drop(reply.send(Err(refused))),
                }
            }
            Command::Alter {
                requester,
                jobs,
                what,
                dry_run,
                reply,
            } => {
                let mut kills = Vec::new();
                let answers = self.shared.change(|queue| {
                    let one = |job: &String| {
                        self.shared
                            .access(&requester.caller, queue)
                            .alter(job, &what)?;
                        queue
                            .alter_as(&requester, job, &what, dry_run, now)
                            .map(|runs| kills.extend(runs))
                    };
                    jobs.iter().map(one).collect::<Vec<_>>()
                });
                iteration.kills.extend(kills);
                if matches!(&*what, Alteration::Change(it) if it.priority.is_some()) {
                    // No later launch may state the old priority as its cost.
                    self.plans.clear();
                }
                let respond = Box::new(move |failed: Option<&Error>| {
                    let answer = match failed {
                        None => answers,
                        Some(error) => answers
                            .iter()
                            .map(|_| Err(crate::service::not_stored(error)))
                            .collect(),
                    };
                    let _caller_gone = reply.send(answer);
                });
                iteration.replies.push(Reply { job: None, respond });
            }
        }
    }

    /// Stores the changes, then answers, acknowledges, kills and updates claims. Every broker call
    /// has a timeout; unfinished work carries over to a later iteration.
    async fn finish(&mut self, iteration: Iteration) -> Result<()> {
        if !self.loaded {
            return Ok(());
        }
        self.follow_release().await;
        self.give_up_silent_nodes();
        // Also here, so that timers that expired during the wait take effect in this iteration.
        let now = self.read_clock();
        self.shared.change(|queue| queue.tick(now));
        let broker_kills = self.shared.change(|queue| {
            let mut kills = queue.take_kills();
            kills.extend(iteration.kills);
            queue.continue_killed(&kills);
            queue.abandon(kills)
        });
        self.kills.extend(broker_kills);
        // A status is acknowledged once its changes are stored, in this iteration or a later one.
        self.unacknowledged.extend(iteration.updates);
        self.archive();
        let mut newer = self.shared.change(Queue::take_writes);
        self.store_retained(&mut newer);
        self.unwritten.merge(newer);
        let failed = match self.store().await {
            Ok(()) => None,
            Err(error) if error.is_final() => return Err(error),
            Err(error) => Some(error),
        };
        if let Some(error) = &failed {
            tracing::warn!(%error, "cannot store the queue's records; will retry");
        }
        let unwritten = &self.unwritten;
        self.unstored.retain(|number| unwritten.has_job(*number));
        self.answer(iteration.replies, failed.as_ref());
        self.shared.notify_watchers();
        match failed {
            None => {
                self.maybe_stored.clear();
                let updates: Vec<_> = self.shared.read(|queue| {
                    self.unacknowledged
                        .extract_if(.., |(run, _)| !queue.endings.awaits_companions(run))
                        .collect()
                });
                self.session.acknowledge_all(updates);
                self.dispatch();
                self.send_mail();
                self.shared.notify_watchers();
            }
            // The master is unavailable, so other calls would fail too.
            Some(Error::Unavailable(_)) => return Ok(()),
            Some(error) if error.code() == Some(Code::StoreFull) => {
                self.shared.change(Queue::forget_oldest);
            }
            Some(_) => {}
        }
        self.warn();
        self.kill().await?;
        if self.shared.read(Queue::needs_nodes) {
            self.list_nodes(node_list::POLL_INTERVAL).await;
        }
        // A launch whose verdict is not handled would count twice in its claim.
        let has_settled = self.settle_ready();
        self.update_claims().await?;
        if has_settled {
            // The next iteration stores what the verdicts have changed.
            self.retry_demand_in(Duration::ZERO);
        }
        Ok(())
    }

    /// Answers users. A job that was definitely not stored is withdrawn. If the outcome is unknown,
    /// the job stays, and a retry with the same key finds it.
    fn answer(&mut self, replies: Vec<Reply>, failed: Option<&Error>) {
        let is_unknown = failed.is_some_and(|error| error.code() == Some(Code::Unknown));
        let unknown = Error::Unavailable(Reason::new(Code::Unknown, "no answer yet"));
        let mut withdrawn = BTreeSet::new();
        for reply in replies {
            let unstored = reply.job.filter(|number| self.unstored.contains(number));
            let failed = match (reply.job, unstored) {
                (Some(_), None) => None,
                (Some(_), Some(_)) | (None, _) => failed,
            };
            let Some(number) = unstored.filter(|_| failed.is_some()) else {
                (reply.respond)(failed);
                continue;
            };
            if is_unknown {
                self.maybe_stored.insert(number);
            }
            if self.maybe_stored.contains(&number) {
                (reply.respond)(failed.filter(|_| is_unknown).or(Some(&unknown)));
            } else {
                withdrawn.insert(number);
                (reply.respond)(failed);
            }
        }
        for number in withdrawn {
            self.unstored.remove(&number);
            self.unwritten.withdraw(number);
            self.shared.change(|queue| queue.withdraw(number));
        }
    }

    /// Writes all pending changes, in parts.
    async fn store(&mut self) -> Result<()> {
        let store = self.session.store();
        while !self.unwritten.is_empty() {
            let (part, write) = self.unwritten.part(MAX_WRITE_BYTES);
            store.write_within(write, STORE_TIMEOUT).await?;
            self.unwritten.written(part);
        }
        Ok(())
    }

    /// Sends the due warning signals in the background.
    fn warn(&self) {
        let signals = self.shared.change(Queue::take_signals);
        if signals.is_empty() {
            return;
        }
        let session = self.session.clone();
        mete_client::spawn(async move {
            if let Err(refused) = signals::send(&session, signals).await {
                tracing::warn!(detail = refused.detail, "cannot send warning signals");
            }
        });
    }

    /// Sends pending kills and collects the verdicts of the request in flight.
    async fn kill(&mut self) -> Result<()> {
        if self.killing.is_none() && !self.kills.is_empty() {
            let (runs, grace) = self.next_kills();
            let (session, targets) = (self.session.clone(), runs.clone());
            let requeued = self.shared.read(|it| requeue_notes::due(it.table(), &runs));
            let verdicts = mete_client::spawn(async move {
                requeue_notes::send(&session, requeued).await;
                session.kill(&targets, grace, "cancelled").await
            });
            self.killing = Some(Killing { runs, verdicts });
        }
        let Some(killing) = &mut self.killing else {
            return Ok(());
        };
        let answered = tokio::time::timeout(ANSWER_TIMEOUT, &mut killing.verdicts).await;
        let Ok(answered) = answered else {
            return Ok(());
        };
        let runs = self.killing.take().map(|killing| killing.runs);
        match answered.map_err(Error::handler)? {
            Ok(verdicts) => {
                for (run, verdict) in runs.into_iter().flatten().zip(verdicts) {
                    let code = verdict.as_ref().err().and_then(Reason::known_code);
                    if !code.is_some_and(Code::is_retryable) {
                        self.kills.remove(&run);
                    }
                }
            }
            Err(error) if error.is_final() => return Err(error),
            Err(error) => tracing::warn!(%error, "kill request failed; will retry"),
        }
        Ok(())
    }
}

fn attempt_in(slot: &Slot, target: &Target) -> Attempt {
    Attempt {
        partition: target.partition.clone(),
        node: slot.node.clone(),
        agent: slot.agent.to_string(),
        node_address: slot.node_address.clone(),
        limit_ms: limit_of(slot).unwrap_or(0),
        ..Attempt::default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn refusal_expires_while_launches_pend() {
        let mut in_flight = HashMap::from([("a-1".to_owned(), 0)]);
        assert_eq!(refusal(&in_flight), Refuse::UntilDemandChanges);
        in_flight.insert("b-2".to_owned(), 1);
        assert_eq!(refusal(&in_flight), Refuse::For(RETRY_INTERVAL));
    }
}
