//! A job as Slurm shows it: one row per job, array element, group of waiting elements or step.

use std::collections::BTreeMap;
use std::sync::Arc;

use mete_cli::jobs::reasons;
use mete_jobs::amounts;
use mete_model::policy::Policy;
use mete_model::task::Steps;
use mete_proto::batch::v1::{self as wire, JobState};
use mete_proto::convert::read_steps;
use mete_proto::exec::STEP_HELPER;
use mete_proto::explain::v1::ExpectedStart;
use mete_proto::types::v1::exit::How;

use super::placement::Placement;
use super::step::Step;

/// A job state's full and short name.
pub type State = (&'static str, &'static str);

/// Waiting to start.
pub const PENDING: State = ("PENDING", "PD");
/// Started and not ended.
pub const RUNNING: State = ("RUNNING", "R");
/// Being stopped.
pub const COMPLETING: State = ("COMPLETING", "CG");
pub(super) const SUSPENDED: State = ("SUSPENDED", "S");
pub(super) const REQUEUED: State = ("REQUEUED", "RQ");
const CANCELLED: State = ("CANCELLED", "CA");

pub(super) const STATES: [(JobState, State); 10] = [
    (JobState::Pending, PENDING),
    (JobState::Running, RUNNING),
    (JobState::Completed, ("COMPLETED", "CD")),
    (JobState::Failed, ("FAILED", "F")),
    (JobState::Timeout, ("TIMEOUT", "TO")),
    (JobState::Cancelled, CANCELLED),
    (JobState::NodeFail, ("NODE_FAIL", "NF")),
    (JobState::OutOfMemory, ("OUT_OF_MEMORY", "OOM")),
    (JobState::Evicted, ("PREEMPTED", "PR")),
    (JobState::Deadline, ("DEADLINE", "DL")),
];

/// The reasons that a job can have, apart from those in [`super::limits`].
pub const REASONS: &str = "None Priority Resources Dependency DependencyNeverSatisfied BeginTime \
    JobHeldUser JobHeldAdmin JobArrayTaskLimit AssociationResourceLimit BadConstraints \
    ReqNodeNotAvail Reservation PartitionDown NonZeroExitCode RaisedSignal JobLaunchFailure \
    TimeLimit OutOfMemory DeadLine NodeDown";

/// Under a site policy, the priority of a job that has started. Waiting jobs count down from it.
pub const TOP_PRIORITY: u32 = 1_000_000;

/// The priority of the job at a position in its account's queue. 0 means held.
pub fn priority_at(position: u32) -> u32 {
    TOP_PRIORITY.saturating_sub(position).max(1)
}

/// What the rows of one job share. Each component of a heterogeneous job has its own.
#[derive(Clone, Debug)]
pub struct Job {
    /// The id of the job or of the whole array.
    pub number: u64,
    /// Its counts and its id in mete.
    pub summary: wire::JobRow,
    /// What was submitted, without the script and the environment.
    pub spec: wire::JobSpec,
    pub(super) request: wire::SlurmRequest,
    partition: String,
    /// The name of its role in Slurm's commands.
    pub account: String,
    /// The site policy when the job was read.
    pub policy: Arc<Policy>,
    /// When it was read, by the framework's clock.
    pub(super) now_ms: u64,
}

impl Job {
    /// The name as the user gave it, as far as the caller may see it.
    pub fn name(&self) -> &str {
        match self.spec.full_name.as_str() {
            "" => &self.spec.name,
            full => full,
        }
    }

    pub(super) fn qos(&self) -> &str {
        or_else(&self.spec.qos, &self.request.qos)
    }

    /// As the user named it.
    pub(super) fn gpu_type(&self) -> &str {
        let given = Some(&self.request.gpu_type).filter(|it| **it != self.request.implied_gpu_type);
        or_else(&self.request.site_gpu_type, given.map_or("", |it| it))
    }

    /// Whether `srun` or `salloc` created the job.
    pub fn is_interactive(&self) -> bool {
        self.summary
            .command
            .first()
            .is_some_and(|it| it == STEP_HELPER)
    }

    /// Whether it could start, but is beyond the queue's depth and so has no position yet.
    pub fn is_backlog(&self) -> bool {
        reasons::is_backlog(&self.summary)
    }

    /// The reason code of a hold, dependency or begin time that keeps it from being eligible.
    pub(super) fn blocked_by(&self) -> &str {
        if self.is_backlog() {
            ""
        } else {
            &self.summary.waits
        }
    }

    /// Whether it waits for a dependency that can never be met.
    pub(super) fn dependency_never_met(&self) -> bool {
        self.summary.dependency_never_met()
    }
}

/// One line of output.
#[derive(Clone, Debug)]
pub struct Row {
    /// The job that it belongs to.
    pub job: Arc<Job>,
    /// The array index and numeric id of each element. Only unstarted elements share a row.
    pub(super) members: Vec<(u32, u64)>,
    /// Its nodes and amounts.
    pub allocation: Arc<wire::JobAllocation>,
    /// The state of its first element.
    pub element: Arc<wire::Element>,
    /// Set if the row is that of a step.
    pub(super) step: Option<Step>,
    /// The job's steps, if they are known. In a heterogeneous job, the first component has all.
    pub steps: Option<Arc<Steps>>,
    /// It is an attempt that was followed by another.
    is_past: bool,
    /// The end of the period that its times are cut to.
    until_ms: u64,
    /// The masters' reason code for the job's waiting claim, or Slurm's name for the cap that it
    /// waits for, if that was fetched.
    pub claim_reason: String,
    /// Its place among the waiting jobs of its role, if that was fetched.
    pub position: Option<u32>,
    /// When and where its first element will start, if that was fetched.
    pub expected: Option<Arc<ExpectedStart>>,
    /// The unit for sizes, if the user chose one.
    pub unit: Option<char>,
    /// Whether the names of its output files are shown with their patterns filled in.
    pub expands_patterns: bool,
    /// What it holds on each node, if that was fetched.
    pub placements: Vec<Placement>,
}

/// Converts the pages of a query.
pub fn rows(
    pages: Vec<wire::QueryResponse>,
    names: &wire::PartitionsResponse,
    policy: &Arc<Policy>,
) -> Vec<Row> {
    let mut rows: Vec<Row> = Vec::new();
    let mut unstarted = BTreeMap::new();
    let (accounts, partitions) = (by_role(&names.accounts), by_role(&names.partitions));
    for page in pages {
        for found in page.jobs {
            let spec = found.spec.unwrap_or_default();
            let request = spec.slurm.clone().unwrap_or_default();
            let partition = or_else(&spec.partition, &request.partition);
            let account = name_for(&request.account, &spec.role, &accounts);
            let job = Arc::new(Job {
                number: found.number,
                summary: found.row.unwrap_or_default(),
                partition: name_for(partition, &spec.role, &partitions),
                account: policy.account_of_role(&account).to_owned(),
                policy: Arc::clone(policy),
                now_ms: page.now_ms,
                spec,
                request,
            });
            for allocation in found.allocations {
                let mut row = Row::new(Arc::clone(&job), allocation);
                let all = &job.spec.partition_amounts;
                if let Some(request) = amounts::request_in(Some(&job.request), all, row.partition())
                {
                    let own = Arc::make_mut(&mut row.job);
                    (own.spec.slurm, own.request) = (Some(request.clone()), request);
                }
                let at = match row.element.attempt {
                    0 if job.summary.elements > 1 || job.summary.is_session => *unstarted
                        .entry((job.number, row.element.state, row.reason().to_owned()))
                        .or_insert(rows.len()),
                    _ => rows.len(),
                };
                match rows.get_mut(at) {
                    Some(earlier) => earlier.members.extend(row.members),
                    None => rows.push(row),
                }
            }
        }
    }
    rows
}

fn or_else<'a>(text: &'a str, default: &'a str) -> &'a str {
    if text.is_empty() { default } else { text }
}

/// The first name of each role.
fn by_role(known: &[wire::Partition]) -> BTreeMap<&str, &str> {
    known
        .iter()
        .rev()
        .map(|it| (&*it.role, &*it.name))
        .collect()
}

/// The partition or account that was given, or else the one that stands for the role.
fn name_for(given: &str, role: &str, by_role: &BTreeMap<&str, &str>) -> String {
    or_else(given, by_role.get(role).copied().unwrap_or(role)).to_owned()
}

/// `0-3,7` for ascending indices.
pub(super) fn ranges(members: &[(u32, u64)]) -> String {
    mete_cli::jobs::ranges(&Vec::from_iter(members.iter().map(|it| it.0)))
}

impl Row {
    fn new(job: Arc<Job>, mut allocation: wire::JobAllocation) -> Self {
        let mut element = allocation.first.take().unwrap_or_default();
        let steps = element.details.as_mut().and_then(|it| it.steps.take());
        let indices =
            std::iter::once(element.index).chain(std::mem::take(&mut allocation.more_indices));
        let ids = (allocation.id..).map(|id| {
            if job.spec.element_ids {
                id
            } else {
                allocation.id
            }
        });
        Self {
            members: indices.zip(ids).collect(),
            job,
            allocation: Arc::new(allocation),
            element: Arc::new(element),
            step: None,
            steps: steps.map(|it| Arc::new(read_steps(&it))),
            is_past: false,
            until_ms: u64::MAX,
            claim_reason: String::new(),
            position: None,
            expected: None,
            unit: None,
            expands_patterns: false,
            placements: Vec::new(),
        }
    }

    /// One row per array element.
    pub fn unfold(mut self) -> impl Iterator<Item = Self> {
        let members = std::mem::take(&mut self.members).into_iter();
        members.map(move |member| Self {
            members: vec![member],
            expected: self.expected.take(),
            ..self.clone()
        })
    }

    /// How many attempts came before the one that it shows.
    pub fn restarts(&self) -> u32 {
        self.element
            .attempt
            .saturating_sub((!self.is_pending()).into())
    }

    /// The row of an earlier attempt, if that is one of this element. Only its first node is known.
    pub fn past(&self, past: &wire::PastAttempt) -> Option<Self> {
        let member = self.members.iter().find(|it| it.0 == past.index)?;
        let element = wire::Element {
            index: past.index,
            state: past.state,
            attempt: past.attempt,
            exit: past.exit,
            reason: past.reason.clone(),
            message: past.message.clone(),
            started_ms: past.started_ms,
            ended_ms: past.ended_ms,
            ..wire::Element::default()
        };
        let allocation = wire::JobAllocation {
            nodes: vec![past.node.clone()],
            usage: past.usage,
            completing: false,
            suspended: false,
            suspended_ms: 0,
            suspended_since_ms: 0,
            ..(*self.allocation).clone()
        };
        Some(Self {
            members: vec![*member],
            element: Arc::new(element),
            allocation: Arc::new(allocation),
            steps: None,
            is_past: true,
            ..self.clone()
        })
    }

    /// Cuts its times to a period.
    pub fn truncate(&mut self, from_ms: u64, to_ms: u64) {
        let from_ms = from_ms.min(self.job.now_ms).min(to_ms);
        let element = Arc::make_mut(&mut self.element);
        for ms in [&mut element.started_ms, &mut element.ended_ms] {
            if *ms > 0 {
                *ms = (*ms).clamp(from_ms, to_ms);
            }
        }
        self.until_ms = to_ms;
    }

    /// The nodes of its component.
    pub fn allocated_nodes(&self) -> impl Iterator<Item = &wire::AllocatedNode> {
        let nodes = self.element.nodes.iter();
        nodes.filter(|it| it.component == self.allocation.het_job_offset)
    }

    /// Its position in a heterogeneous job.
    pub fn component(&self) -> Option<u32> {
        (self.allocation.het_job_id > 0).then_some(self.allocation.het_job_offset)
    }

    /// `41`, `41_7`, `41_[3-9%4]`, `41+1` or `41.batch`.
    pub fn id(&self) -> String {
        let number = self.job.number;
        self.with_step(match (self.indices(), self.component()) {
            (None, None) => number.to_string(),
            (None, Some(offset)) => format!("{number}+{offset}"),
            (Some(index), _) if self.members.len() == 1 => format!("{number}_{index}"),
            (Some(indices), _) => format!("{number}_[{indices}]"),
        })
    }

    pub(super) fn with_step(&self, id: String) -> String {
        match &self.step {
            Some(step) => format!("{id}.{}", step.id),
            None => id,
        }
    }

    /// The id of its element, or else of its job.
    pub fn numeric_id(&self) -> u64 {
        match self.members[..] {
            [(_, id)] => id,
            _ => self.job.number,
        }
    }

    /// `7` or `3-9%4`; `None` unless the job is an array.
    pub(super) fn indices(&self) -> Option<String> {
        self.job
            .summary
            .array
            .then(|| match self.job.summary.throttle {
                throttle @ 1.. if self.members.len() > 1 => {
                    format!("{}%{throttle}", ranges(&self.members))
                }
                _ => ranges(&self.members),
            })
    }

    /// The partition that it started in, or else all that it may use.
    pub fn partition(&self) -> &str {
        let started_in = if self.is_pending() {
            ""
        } else {
            &self.element.partition
        };
        or_else(started_in, &self.job.partition)
    }

    /// Under a site policy it follows the order of the queue; otherwise it is the job's own.
    pub(super) fn priority(&self) -> i64 {
        match self.position {
            _ if self.job.policy.is_empty() => self.job.spec.priority.into(),
            _ if !self.is_pending() => TOP_PRIORITY.into(),
            _ if self.job.summary.waits == "HELD" || self.element.reason == "HELD" => 0,
            position => priority_at(position.unwrap_or(TOP_PRIORITY)).into(),
        }
    }

    /// Whether it waits to start.
    pub fn is_pending(&self) -> bool {
        self.element.state() == JobState::Pending
    }

    /// Whether it holds its nodes, even if it is suspended or being stopped.
    pub fn is_running(&self) -> bool {
        self.element.state() == JobState::Running
    }

    /// Whether it waits, and the masters may know why and in which position.
    pub fn may_have_claim(&self) -> bool {
        self.is_pending() && self.job.summary.waits.is_empty()
    }

    /// Whether it has not ended.
    pub(super) fn is_active(&self) -> bool {
        self.is_pending() || self.is_running()
    }

    /// The state in `squeue` and `scontrol`.
    pub fn state(&self) -> State {
        if self.allocation.completing {
            COMPLETING
        } else {
            self.accounting_state()
        }
    }

    /// The state in `sacct`, where a step that was stopped from outside is cancelled.
    pub fn accounting_state(&self) -> State {
        let state = self.element.state();
        let ended_with_job = matches!(
            state,
            JobState::Timeout | JobState::Evicted | JobState::Deadline | JobState::NodeFail
        );
        let was_signalled = state == JobState::Failed && self.exit().1 > 0;
        match &self.step {
            _ if self.allocation.suspended && self.is_running() => return SUSPENDED,
            Some(step) if was_signalled || (step.is_batch() && ended_with_job) => return CANCELLED,
            None if self.is_past && state == JobState::Cancelled => return REQUEUED,
            _ => {}
        }
        STATES
            .iter()
            .find(|it| it.0 == state)
            .map_or(("UNKNOWN", "?"), |it| it.1)
    }

    /// The exit code and the signal.
    pub fn exit(&self) -> (u32, u32) {
        match self.element.exit.and_then(|it| it.how) {
            Some(How::Code(code)) => (code, 0),
            Some(How::Signal(signal)) => (0, signal),
            // A script that could not be started must not look successful.
            None => (u32::from(self.element.state() == JobState::Failed), 0),
        }
    }

    /// Why it waits or failed. A reason without a Slurm name keeps mete's code.
    pub(super) fn reason(&self) -> &str {
        match self.element.state() {
            JobState::Pending => self.waiting_reason(),
            JobState::Failed if self.element.exit.is_some() && self.exit().1 == 0 => {
                "NonZeroExitCode"
            }
            JobState::Failed if self.exit().1 > 0 => "RaisedSignal",
            JobState::Failed => "JobLaunchFailure",
            JobState::Timeout => "TimeLimit",
            JobState::OutOfMemory => "OutOfMemory",
            JobState::Deadline => "DeadLine",
            JobState::NodeFail => "NodeDown",
            JobState::Running if self.element.reason == "NODE_UNREACHABLE" => "NodeDown",
            JobState::Cancelled if self.element.reason == "DEPENDENCY" => {
                "DependencyNeverSatisfied"
            }
            JobState::Unspecified
            | JobState::Running
            | JobState::Completed
            | JobState::Cancelled
            | JobState::Evicted => "None",
        }
    }

    fn waiting_reason(&self) -> &str {
        let job = &self.job.summary;
        let conditions = self.job.spec.conditions.as_ref();
        let code = match self.job.blocked_by() {
            "" if !self.element.reason.is_empty() => self.element.reason.as_str(),
            "" if (1..=job.running).contains(&job.throttle) => "THROTTLED",
            "" if self.job.is_backlog() => &job.waits,
            "" => &self.claim_reason,
            code => code,
        };
        match code {
            "HELD" if job.owner_blocked || job.held_by_operator => "JobHeldAdmin",
            "HELD" if conditions.is_some_and(|it| !it.hold_cause.is_empty()) => {
                "launch_failed_requeued_held"
            }
            "HELD" => "JobHeldUser",
            "QUEUE_HELD" => "JobHeldAdmin",
            "BEGIN_TIME" => "BeginTime",
            "DEPENDENCY" if self.job.dependency_never_met() => "DependencyNeverSatisfied",
            "DEPENDENCY" => "Dependency",
            "THROTTLED" => "JobArrayTaskLimit",
            "" | "NOT_DECIDED" | "OFFERED" | "NOTHING_WAITS" => "None",
            "ORDER" | "FAIR_WAIT" => "Priority",
            "NO_CAPACITY" | "NO_SHAPE" | "DECLINED" | "EARMARKED" | "RECLAIMING" | "ENDING"
            | "LUMP_BLOCKED" => "Resources",
            "QUOTA_LIMIT" | "QUOTA_BORROW_EXHAUSTED" => "AssociationResourceLimit",
            "INFEASIBLE" => "BadConstraints",
            "NO_AGENTS" | "STARTS_FAILING" => "ReqNodeNotAvail",
            "MAINTENANCE" => "ReqNodeNotAvail, Reserved for maintenance",
            "BOOKING" if self.job.spec.reservation.is_empty() => {
                "ReqNodeNotAvail, May be reserved for other job"
            }
            "BOOKING" => "Reservation",
            other => other,
        }
    }

    /// 0 if it has not ended, or the time is no longer kept.
    pub(super) fn ended_ms(&self) -> u64 {
        match self.element.ended_ms {
            _ if self.is_running() && self.until_ms < self.job.now_ms => self.until_ms,
            _ if self.is_active() => 0,
            0 if !self.job.summary.array => self.job.summary.ended_ms,
            ms => ms,
        }
    }

    /// Whole seconds, so that it is the difference of the printed times, less suspensions. `None`
    /// if no longer kept.
    pub fn elapsed_seconds(&self) -> Option<u64> {
        let until = if self.is_active() {
            self.job.now_ms.min(self.until_ms)
        } else {
            self.ended_ms()
        };
        (!self.element.details_dropped).then(|| match self.element.started_ms {
            0 => 0,
            started => (until / 1_000)
                .saturating_sub(started / 1_000 + self.allocation.suspended_ms / 1_000),
        })
    }

    /// Fractions, which only mete's own jobs have, are rounded up.
    pub fn cpus(&self) -> u64 {
        self.allocation.cpu_milli.div_ceil(1_000)
    }

    /// The billed hours per hour. Steps have none, and what a node's fault has ended is refunded.
    pub(super) fn billing(&self) -> u64 {
        let is_refunded = self.element.state() == JobState::NodeFail
            && !matches!(&*self.element.reason, "SUPERVISOR_LOST" | "NOT_ON_NODE");
        match self.allocation.billing {
            _ if self.step.is_some() => 0,
            Some(_) if is_refunded => 0,
            billing => billing.unwrap_or(self.cpus()),
        }
    }

    /// When it could first have started, as far as that is recorded; 0 if it still cannot.
    pub(super) fn eligible_ms(&self) -> u64 {
        let begin_ms = self
            .job
            .spec
            .conditions
            .as_ref()
            .map_or(0, |it| it.begin_ms);
        let earliest = self.job.summary.submitted_ms.max(begin_ms);
        match self.element.started_ms {
            started if self.step.is_some() => started,
            started @ 1.. => earliest.min(started),
            0 if self.is_pending() && matches!(self.job.blocked_by(), "HELD" | "DEPENDENCY") => 0,
            0 => earliest,
        }
    }

    /// The seconds from `since_ms` until it started or ended, or until now.
    pub(super) fn waited_seconds(&self, since_ms: u64) -> u64 {
        let until = match self.element.started_ms {
            _ if since_ms == 0 => 0,
            0 if self.is_active() => self.job.now_ms,
            0 => self.ended_ms(),
            started => started,
        };
        (until / 1_000).saturating_sub(since_ms / 1_000)
    }
}
