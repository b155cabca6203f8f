//! Gives runs their bills, keeps those current, and refunds the jobs that a node's fault has ended.

use std::collections::BTreeMap;
use std::sync::Arc;

use mete_model::policy::{Policy, ScopeKind, cost};
use mete_model::quota::Charge;
use mete_model::task::KILL_GRACE;
use mete_model::{
    ClaimId, Code, FrameworkId, RolePath, RunId, Span, Status, TaskPhase, Terms, Timestamp,
};

use super::{ApplyContext, policy};
use crate::SITE_LEVEL;
use crate::bill::{Bill, OPEN_ENDED, SetAside};
use crate::budgets::price_of;
use crate::cap_ledger::CapLedger;
use crate::command::{Launch, LaunchTask};
use crate::cow_map::CowMap;
use crate::effect::Change;
use crate::record::Run;
use crate::state::State;

/// How long the other nodes of a job may outlast its first, beyond the grace period.
const MAX_MARGIN: Span = Span::seconds(10);

/// The terms and the bill of a task that is about to be launched. They are decided for all tasks
/// before the first is booked, since that changes the balance on which a band may depend.
#[derive(Debug)]
pub(super) struct Quote {
    pub(super) terms: Terms,
    bill: Bill,
    /// `None` for a job without a time limit.
    time: Option<Span>,
}

impl Quote {
    /// What it takes from budgets.
    pub(super) fn cost(&self) -> u64 {
        cost(self.bill.budget_rate, self.time)
    }

    pub(super) fn bill(&self, now: Timestamp) -> Bill {
        let set_aside = match self.time {
            _ if self.bill.budget_rate == 0 => SetAside::default(),
            Some(time) if self.terms.job().is_some() => SetAside::Until(now.after(time)),
            Some(_) | None => SetAside::For(OPEN_ENDED),
        };
        Bill {
            set_aside,
            ..self.bill
        }
    }
}

/// The tasks of a job that have been priced so far.
#[derive(Default)]
struct Priced {
    total: Charge,
    nodes: u64,
    rate: u64,
}

impl Priced {
    /// A task is billed what it adds to its job's rate, so that the rounding and `billing_max`
    /// apply to the whole job.
    fn add(&mut self, policy: &Policy, (role, terms): (&RolePath, &Terms), task: &Charge) -> Bill {
        let (price, job) = (price_of(policy, role, terms), terms.job());
        self.total.add(task);
        self.nodes = self.nodes.saturating_add(job.is_some().into());
        let rate = price
            .rate(&self.total, self.nodes)
            .saturating_sub(self.rate);
        self.rate = self.rate.saturating_add(rate);
        let is_defined = |kind, name: &str| !policy.is_empty() && policy.get(kind, name).is_some();
        Bill {
            rate,
            budget_rate: price.budget_rate(rate),
            has_partition: job.is_some_and(|it| is_defined(ScopeKind::Partition, &it.partition)),
            has_qos: job.is_some_and(|it| is_defined(ScopeKind::Qos, &it.qos)),
            ..Bill::default()
        }
    }
}

/// A quote for each task of these launches.
pub(super) fn quotes(state: &State, launches: &[&Launch]) -> Vec<Quote> {
    let mut gangs = BTreeMap::<_, Priced>::new();
    let tasks = launches
        .iter()
        .flat_map(|launch| launch.tasks.iter().map(move |it| (launch, it)));
    let quotes = tasks.map(|(launch, task)| {
        let (terms, mut alone) = (policy::terms_of(state, launch, task), Priced::default());
        let gang = claims_of_gang(&terms, task.claim.as_ref())
            .pop()
            .zip(terms.job());
        // The parts of a job may have different prices.
        let gang = gang.map(|(claim, job)| (claim.clone(), job.partition.clone(), job.qos.clone()));
        let priced = gang.map_or(&mut alone, |it| gangs.entry(it).or_default());
        let is_overhead = task.labels.contains_key(mete_model::task::NODE_OVERHEAD);
        let bill = if state.level() < SITE_LEVEL || (is_overhead && terms.job().is_none()) {
            Bill::default()
        } else {
            priced.add(
                state.policy(),
                (&launch.role, &terms),
                &Charge::of(&task.resources),
            )
        };
        Quote {
            time: time_of(state, (launch, task), &terms),
            terms,
            bill,
        }
    });
    quotes.collect()
}

fn claims_of_gang<'a>(terms: &'a Terms, own: Option<&'a ClaimId>) -> Vec<&'a ClaimId> {
    match &terms.sets {
        Some(sets) => Vec::from_iter(&sets.claims),
        None => Vec::from_iter(own.filter(|_| terms.is_gang())),
    }
}

/// The time that a task needs from its budgets.
fn time_of(state: &State, (launch, task): (&Launch, &LaunchTask), terms: &Terms) -> Option<Span> {
    if terms.job().is_none() {
        return Some(OPEN_ENDED);
    }
    let framework = launch.caller.framework;
    let imposed = || state.imposed_time(framework, &launch.role, terms);
    let limit = task.spec.time_limit.or_else(imposed)?;
    let claim = task
        .claim
        .as_ref()
        .filter(|_| terms.is_gang() && state.person_of(framework).is_none());
    let expected = claim.and_then(|it| state.claim(framework, it)?.claim.expected_runtime);
    Some(without_margin(limit, task.spec.kill_grace, expected))
}

/// The slightly longer limits of a job's other nodes are only a fallback, since they end with the
/// first. A person's framework is not trusted to end them.
fn without_margin(limit: Span, grace: Option<Span>, of_job: Option<Span>) -> Span {
    let margin = grace.unwrap_or(KILL_GRACE).0.saturating_add(MAX_MARGIN.0);
    of_job
        .filter(|it| (it.0..=it.0.saturating_add(margin)).contains(&limit.0))
        .unwrap_or(limit)
}

/// The runs of a run's gang; none if it is in no gang.
fn members<'a>(state: &'a State, run: &'a Run) -> Vec<&'a Run> {
    let claims = claims_of_gang(&run.terms, run.claim.as_ref());
    let agents = claims
        .iter()
        .filter_map(|it| state.members_by_agent(run.framework, it));
    let runs = agents.flatten().flat_map(|it| state.runs_on(*it.0));
    runs.filter(|it| {
        it.framework == run.framework && it.claim.as_ref().is_some_and(|it| claims.contains(&it))
    })
    .collect()
}

/// The time that each of these runs needs from its budgets with a new limit. The first node of a
/// job has got its own before the others.
pub(super) fn times_with_limit(
    state: &State,
    framework: FrameworkId,
    runs: &[RunId],
    limit: Option<Span>,
) -> Vec<Option<Span>> {
    let mut gangs = BTreeMap::new();
    let times = runs.iter().map(|id| {
        let (limit, run) = (limit?, state.run(framework, id)?);
        if run.bill.budget_rate == 0 {
            return Some(limit);
        }
        let of_job = gangs.entry(&run.claim).or_insert_with(|| {
            // The first node is the one whose whole limit is set aside.
            let limits = members(state, run).into_iter().filter_map(|it| {
                let (limit, now) = (it.spec.time_limit, state.clock());
                limit.filter(|_| it.bill.set_aside.left(now) >= set_aside(it, limit, now).left(now))
            });
            limits.filter(|it| *it < limit).max()
        });
        Some(without_margin(limit, run.spec.kill_grace, *of_job))
    });
    times.collect()
}

fn bill_of(policy: &Policy, run: &Run, resources: &Charge) -> Bill {
    Priced::default().add(policy, (&run.role, &run.terms), resources)
}

/// What a run's growth takes from its budgets. A suspended run's time is still set aside.
pub(super) fn cost_of_growth(state: &State, run: &Run, more: &Charge) -> u64 {
    if run.lent().is_some() {
        return 0;
    }
    let mut all = Charge::of(&run.resources);
    all.add(more);
    let rate = bill_of(state.policy(), run, &all)
        .budget_rate
        .saturating_sub(run.bill.budget_rate);
    cost(
        rate,
        Some(set_aside(run, run.spec.time_limit, state.clock()).left(state.clock())),
    )
}

/// The time that a live run may still spend.
fn set_aside(run: &Run, limit: Option<Span>, now: Timestamp) -> SetAside {
    let limit = run.terms.job().and(limit);
    match limit.map(|it| Span(it.0.saturating_sub(run.billed_time(now).0))) {
        Some(left) if run.lent().is_none() => SetAside::Until(now.after(left)),
        Some(left) => SetAside::For(left),
        None => SetAside::For(OPEN_ENDED),
    }
}

/// Follows a run's changed time limit.
pub(super) fn follow_limit(
    ledger: &mut CapLedger,
    run: &mut Run,
    time: Option<Span>,
    now: Timestamp,
) {
    if run.bill.budget_rate == 0 {
        return;
    }
    ledger.change_set_aside(run, -1);
    run.bill.set_aside = match time {
        Some(_) => set_aside(run, time, now),
        // A framework clears a limit before it changes it, which must not free the time for others.
        None => SetAside::For(run.bill.set_aside.left(now)),
    };
    ledger.change_set_aside(run, 1);
}

/// Follows a change of what a run holds, while it is not booked. A new size has today's prices,
/// whereas a suspension only stops the clock.
pub(super) fn follow_grant(prices: Option<&Policy>, run: &mut Run, now: Timestamp) {
    if let Some(policy) = prices.filter(|_| run.terms.job().is_some() || !run.is_overhead()) {
        let mut all = Charge::of(&run.resources);
        all.add(&run.lent().map(Charge::of).unwrap_or_default());
        run.bill = Bill {
            settled: run.billed_time(now),
            ..bill_of(policy, run, &all)
        };
    }
    if run.bill.budget_rate > 0 {
        run.bill.set_aside = match run.bill.set_aside {
            old if run.lent().is_some() && prices.is_none() => SetAside::For(old.left(now)),
            SetAside::For(left)
                if prices.is_none() && run.terms.job().and(run.spec.time_limit).is_some() =>
            {
                SetAside::Until(now.after(left))
            }
            SetAside::For(_) | SetAside::Until(_) => set_aside(run, run.spec.time_limit, now),
        };
    }
}

/// Whether a status says that a run has ended by its node's fault. A job can kill its own
/// supervisor, and one that is missing after a restore may have finished.
pub(super) fn is_node_fault(status: &Status) -> bool {
    status.phase == TaskPhase::Lost
        && !matches!(status.reason, Some(Code::SupervisorLost | Code::NotOnNode))
}

/// Refunds what a job's attempt was billed so far, on all its nodes. Pods and services have done
/// their work until then, and get nothing.
pub(super) fn refund_job(
    state: &mut State,
    ctx: &mut ApplyContext,
    framework: FrameworkId,
    id: &RunId,
) {
    let now = ctx.at;
    let run = state
        .run(framework, id)
        .filter(|_| state.level() >= SITE_LEVEL);
    let Some(run) = run.filter(|it| it.terms.job().is_some()) else {
        return;
    };
    // Once it is killed, the members of its gang are those of the next attempt.
    let members = run
        .kill
        .is_none()
        .then(|| members(state, run))
        .into_iter()
        .flatten();
    // A run that is lost soon after a restore is charged only until the backup.
    let runs = members
        .chain([run])
        .filter(|it| !crate::accounting::may_end_at_backup(it, state.meta.restored, now));
    for id in Vec::from_iter(runs.map(|it| it.id.clone())) {
        if let Some(run) = state
            .runs
            .get_mut(&framework)
            .and_then(|it| it.get_mut(&id))
        {
            state
                .accounting
                .refund_bill(Arc::make_mut(run), now, &state.timeline);
            ctx.changed(Change::Run(framework, id));
        }
    }
}

impl State {
    /// The policy, if runs are billed.
    pub(super) fn prices(&self) -> Option<Arc<Policy>> {
        (self.level() >= SITE_LEVEL).then(|| Arc::clone(self.policy()))
    }

    /// Gives bills to the runs from below [`SITE_LEVEL`]. There is no budget yet.
    pub(super) fn begin_billing(&mut self, ctx: &mut ApplyContext) {
        let (prices, now) = (self.prices(), ctx.at);
        let backup = self.accounting.window.and_then(|it| it.backup);
        let lost: BTreeMap<_, _> = self
            .agents()
            .filter_map(|it| Some((it.id, self.last_contact(it.id)?)))
            .collect();
        let runs = self.runs.values_mut().flat_map(CowMap::values_mut);
        for run in runs.filter(|it| !it.phase.is_terminal()) {
            // A run may turn out to have ended earlier, and must not get back more than it was billed.
            let backup = backup
                .filter(|_| crate::accounting::may_end_at_backup(run, self.meta.restored, now));
            let since = backup
                .or(lost.get(&run.agent).copied())
                .map_or(now, |it| it.max(run.launched));
            self.accounting.stop(run, since);
            follow_grant(prices.as_deref(), Arc::make_mut(run), since);
            self.accounting.start(run, since);
            ctx.changed(Change::Run(run.framework, run.id.clone()));
        }
    }

    /// Follows a change of the policy or of the time.
    pub(super) fn renew_budgets(&mut self) {
        let runs = self.runs.values().flat_map(CowMap::values).map(|it| &**it);
        let live = runs.filter(|it| !it.phase.is_terminal());
        self.accounting
            .renew_budgets(&self.policy.current, live, self.meta.clock);
    }
}
