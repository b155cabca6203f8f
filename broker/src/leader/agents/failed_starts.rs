//! Outlier detection: finds nodes that fail to start tasks that other nodes run.
//!
//! A failed start counts against a node once the same command has started elsewhere *afterwards*,
//! on at least as many nodes as it failed on. Enough of those get the node reported. One user can
//! stage all that, so deactivation takes more: see [`Evidence::is_conclusive`]. Only the
//! deactivation is logged; the counts restart with each leader.

use std::collections::{BTreeMap, BTreeSet};
use std::hash::{DefaultHasher, Hash, Hasher};

use mete_model::{AgentId, Code, Span, TaskPhase};
use mete_state::{Agent, AgentCondition, Command, Run, State};

use super::replacements::is_mass_outage;
use crate::config::Timing;
use crate::event::Monotonic;

#[cfg(test)]
mod tests;

/// The actor of these deactivations.
const ACTOR: &str = "failed-starts";

/// How long a command's failures on a node count after the last one.
const WINDOW: Span = Span::minutes(30);

/// A review reads every record, so reviews are rarer after a fault of many nodes.
const REVIEWED_PER_MILLISECOND: u64 = 10;
const MAX_REVIEW_INTERVAL: Span = Span::seconds(30);

const MAX_COMMANDS: usize = 4_096;
const MAX_MESSAGE_CHARS: usize = 300;

/// Hashes of what decides whether a task can start.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Key {
    /// The user and the working directory.
    context: (u64, u64),
    command: u64,
}

fn hash(value: impl Hash) -> u64 {
    let mut hasher = DefaultHasher::new();
    value.hash(&mut hasher);
    hasher.finish()
}

impl Key {
    fn context(run: &Run) -> (u64, u64) {
        (
            hash(run.spec.submitter()),
            hash(&run.spec.working_directory),
        )
    }

    fn of(run: &Run) -> Self {
        let (spec, exec) = (&run.spec, &run.spec.exec);
        let path = (spec.environment.get("PATH"), run.environment.get("PATH"));
        let program = (
            &spec.command,
            &spec.containers,
            &exec.mete,
            &exec.script,
            path,
        );
        Self {
            context: Self::context(run),
            command: hash((run.framework, program, &exec.redirect)),
        }
    }

    fn range(context: (u64, u64)) -> std::ops::RangeInclusive<Self> {
        let key = |command| Self { context, command };
        key(0)..=key(u64::MAX)
    }
}

/// The failed starts of one command on one node.
#[derive(Debug, Default)]
struct Failures {
    count: u64,
    /// Those after which the command started elsewhere.
    confirmed: u64,
    first_confirmed: Option<Monotonic>,
    last: Monotonic,
    message: String,
}

/// Where a command has failed, and where it has started since its first failure.
#[derive(Debug, Default)]
struct Outcomes {
    failed: BTreeMap<AgentId, Failures>,
    started: BTreeSet<AgentId>,
    /// The nodes on which it has failed since its last start.
    unconfirmed: BTreeSet<AgentId>,
}

impl Outcomes {
    /// A node that failed the command has recovered, and so may the others that failed with it.
    fn drop_unconfirmed(&mut self) {
        for node in std::mem::take(&mut self.unconfirmed) {
            if let Some(failures) = self.failed.get_mut(&node) {
                failures.count = failures.confirmed;
            }
        }
    }
}

/// The confirmed failures of one node.
#[derive(Debug, Default)]
struct Evidence {
    count: u64,
    /// The users who had a failure since the node last started anything.
    users: BTreeSet<u64>,
    /// Some of the nodes that started the same commands.
    witnesses: BTreeSet<AgentId>,
    first_confirmed: Option<Monotonic>,
    last: Monotonic,
    message: String,
}

impl Evidence {
    /// Rules out one user's doing, files that only one node has, and a past fault of all nodes.
    fn is_conclusive(&self, agents: usize) -> bool {
        self.users.len() > 1
            && self.witnesses.len() >= agents.saturating_sub(1).min(2)
            && self.first_confirmed.is_some_and(|at| at < self.last)
    }

    fn reason(&self) -> String {
        let Self { count, message, .. } = self;
        format!("failed to start {count} tasks that other nodes run; last error: {message}")
    }
}

/// A node with recent failures.
#[derive(Debug, Default)]
struct Suspect {
    contexts: BTreeSet<(u64, u64)>,
    /// When it last started a task or was seen deactivated. Earlier failures do not deactivate it.
    excused: Option<Monotonic>,
}

/// Recent failed starts.
#[derive(Debug, Default)]
pub(crate) struct FailedStarts {
    commands: BTreeMap<Key, Outcomes>,
    suspects: BTreeMap<AgentId, Suspect>,
    reported: BTreeMap<AgentId, String>,
    next_review: Monotonic,
}

impl FailedStarts {
    /// Records a run's status, which has just been applied.
    pub(crate) fn note(&mut self, run: &Run, sequence: u64, state: &State, now: Monotonic) {
        let Some(status) = run.statuses.iter().rfind(|it| it.sequence == sequence) else {
            return;
        };
        if let Some(started) = run.started {
            // Later statuses of a run say nothing about new starts.
            if !self.commands.is_empty()
                && (status.phase == TaskPhase::Running || run.ended == run.started)
                && state.clock().since(started) < Span::seconds(1)
            {
                self.started(run.agent, Key::context(run), || Key::of(run), now);
            }
        } else if matches!(status.reason, Some(Code::ExecFailed | Code::PrepareFailed)) {
            let message = match run.spec.working_directory.as_str() {
                "" => status.message.clone(),
                directory => format!("{} (in {directory})", status.message),
            };
            self.failed(run.agent, Key::of(run), &message, now);
        }
    }

    fn failed(&mut self, agent: AgentId, key: Key, message: &str, now: Monotonic) {
        if self.commands.len() >= MAX_COMMANDS {
            self.commands.retain(|_, it| !it.started.is_empty());
            while self.commands.len() > MAX_COMMANDS / 2 {
                self.commands.pop_last();
            }
        }
        self.suspects
            .entry(agent)
            .or_default()
            .contexts
            .insert(key.context);
        let outcomes = self.commands.entry(key).or_default();
        outcomes.started.remove(&agent);
        outcomes.unconfirmed.insert(agent);
        let failures = outcomes.failed.entry(agent).or_default();
        failures.count = failures.count.saturating_add(1);
        failures.last = now;
        // The message quotes a user's paths, and reaches operators' terminals.
        let printable = message.chars().filter(|it| !it.is_control());
        failures.message = printable.take(MAX_MESSAGE_CHARS).collect();
    }

    fn started(
        &mut self,
        agent: AgentId,
        context: (u64, u64),
        key: impl Fn() -> Key,
        now: Monotonic,
    ) {
        if let Some(suspect) = self.suspects.get_mut(&agent) {
            suspect.excused = Some(now);
            if suspect.contexts.remove(&context) {
                for (_, outcomes) in self.commands.range_mut(Key::range(context)) {
                    if outcomes.failed.remove(&agent).is_some() {
                        outcomes.drop_unconfirmed();
                    }
                }
            }
        }
        if self.commands.range(Key::range(context)).next().is_some()
            && let Some(outcomes) = self.commands.get_mut(&key())
        {
            outcomes.started.insert(agent);
            for node in std::mem::take(&mut outcomes.unconfirmed) {
                let Some(failures) = outcomes.failed.get_mut(&node) else {
                    continue;
                };
                failures.confirmed = failures.count;
                failures.first_confirmed.get_or_insert(now);
            }
        }
    }

    /// Forgets the failures of a reactivated or removed agent.
    pub(super) fn forget(&mut self, agent: AgentId) {
        self.reported.remove(&agent);
        for outcomes in self.commands.values_mut() {
            outcomes.failed.remove(&agent);
        }
    }

    /// Whether the node has recently failed to start tasks of more than one user.
    pub(super) fn affects_several_users(&self, agent: AgentId) -> bool {
        self.suspects.get(&agent).is_some_and(|suspect| {
            let contexts = &suspect.contexts;
            contexts.first().map(|it| it.0) != contexts.last().map(|it| it.0)
        })
    }

    /// The nodes that are reported, each with the reason.
    pub(crate) fn reported(&self) -> &BTreeMap<AgentId, String> {
        &self.reported
    }

    /// Drops old failures, and sums up the confirmed ones by node.
    fn evidence(&mut self, now: Monotonic) -> BTreeMap<AgentId, Evidence> {
        self.commands.retain(|_, outcomes| {
            outcomes
                .failed
                .retain(|_, it| now.since(it.last) < WINDOW.0);
            !outcomes.failed.is_empty()
        });
        self.suspects.retain(|_, suspect| {
            suspect
                .contexts
                .retain(|it| self.commands.range(Key::range(*it)).next().is_some());
            !suspect.contexts.is_empty()
        });
        let mut nodes: BTreeMap<AgentId, Evidence> = BTreeMap::new();
        let commands = self.commands.iter();
        for (key, outcomes) in commands.filter(|(_, it)| it.started.len() >= it.failed.len()) {
            for (agent, failures) in outcomes.failed.iter().filter(|(_, it)| it.confirmed > 0) {
                let node = nodes.entry(*agent).or_default();
                node.count = node.count.saturating_add(failures.confirmed);
                node.witnesses.extend(outcomes.started.iter().take(2));
                node.first_confirmed = node
                    .first_confirmed
                    .into_iter()
                    .chain(failures.first_confirmed)
                    .min();
                if self.suspects.get(agent).and_then(|it| it.excused) < Some(failures.last) {
                    node.users.insert(key.context.0);
                }
                if failures.last >= node.last {
                    node.last = failures.last;
                    node.message.clone_from(&failures.message);
                }
            }
        }
        nodes
    }

    /// Updates the reports. Returns the command that deactivates one node, until it has applied.
    pub(super) fn review(
        &mut self,
        timing: &Timing,
        state: &State,
        now: Monotonic,
    ) -> Option<Command> {
        if now < self.next_review {
            return None;
        }
        let records: u64 = self
            .commands
            .values()
            .map(|it| it.failed.len() as u64)
            .sum();
        self.next_review =
            now.after((records / REVIEWED_PER_MILLISECOND).min(MAX_REVIEW_INTERVAL.0));
        for (id, suspect) in &mut self.suspects {
            if state
                .agent(*id)
                .is_none_or(|it| it.deactivation().is_some())
            {
                suspect.excused = Some(now);
            }
        }
        let mut nodes = self.evidence(now);
        nodes.retain(|_, it| (1..=it.count).contains(&timing.failed_starts));
        self.reported.retain(|id, _| nodes.contains_key(id));
        for (id, evidence) in &nodes {
            if self.reported.insert(*id, evidence.reason()).is_none()
                && let Some(object) = state.agent(*id).map(|it| &it.node_name)
            {
                tracing::warn!(target: "mete::event", kind = "node_failing_starts", object, "{object}: {}", evidence.reason());
            }
        }
        if nodes.is_empty() {
            return None;
        }
        let (_, agents) = state.unreachable_agents();
        let (agent, evidence) = nodes.iter().find(|(_, it)| it.is_conclusive(agents))?;
        let out = state
            .agents()
            .filter(|it| deactivation_reason(it).is_some())
            .count();
        let times = state.agent(*agent)?.activity.times(state.clock());
        (!is_mass_outage(out.saturating_add(1), agents)).then(|| Command::DeactivateAgent {
            agent: *agent,
            pause: Some(timing.flaps.pause_after(times)),
            reason: evidence.reason(),
            actor: ACTOR.to_owned(),
        })
    }
}

/// The reason, if the node is deactivated for its failed starts.
pub(crate) fn deactivation_reason(agent: &Agent) -> Option<&String> {
    let why = agent
        .deactivation()
        .filter(|_| agent.condition != AgentCondition::Gone)?;
    (why.actor == ACTOR && why.until.is_some()).then_some(&why.reason)
}
