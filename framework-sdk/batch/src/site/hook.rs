//! The submit hook: a site's program that sees each job as JSON, and may change or refuse it.
//! `docs/operate/submit-hook.md` specifies its input and its answer.

mod changes;
mod input;
#[cfg(test)]
mod tests;

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use mete_proto::batch::v1::{JobSpec, OperatorDecisions};
use mete_sdk::Code;
use serde::Deserialize;
use serde_json::{Map, Value};
use tokio::process::Command;
use tokio::sync::Semaphore;

use crate::refused::Refused;
use crate::site::program;

/// Maximum number of hook processes at a time.
const MAX_PROCESSES: usize = 16;

/// How long a call waits for one of them to end.
const QUEUE_TIMEOUT: Duration = Duration::from_secs(3);

/// How much of a hook's text reaches the user, in characters.
const MAX_TEXT: usize = 4_000;

/// The submit hook's settings.
#[derive(Clone, Debug)]
pub struct HookSettings {
    /// The program; `None` = no hook.
    pub program: Option<PathBuf>,
    /// How long it may take for one job.
    pub timeout: Duration,
}

impl Default for HookSettings {
    fn default() -> Self {
        Self {
            program: None,
            timeout: Duration::from_secs(5),
        }
    }
}

impl HookSettings {
    /// Why this process cannot run the program, if it cannot.
    #[must_use]
    pub fn fault(&self) -> Option<String> {
        program::fault("the submit hook", self.program.as_ref()?)
    }
}

/// Why the hook is run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Event {
    Submit {
        dry_run: bool,
    },
    /// The job is as it would be after the change.
    Change,
}

/// What the hook prints.
#[derive(Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct Answer {
    job: Map<String, Value>,
    message: Option<String>,
    refuse: Option<String>,
}

impl Answer {
    fn holds(&self) -> bool {
        self.job.get("held") == Some(&Value::Bool(true))
    }

    fn parse(output: &[u8]) -> Result<Self, String> {
        let parsed = match output.trim_ascii_start().first() {
            None => Ok(Self::default()),
            Some(b'{') => serde_json::from_slice(output).map_err(|it| it.to_string()),
            Some(_) => Err("expected a JSON object".to_owned()),
        };
        parsed.map_err(|fault| format!("gave an invalid answer: {fault}"))
    }
}

#[derive(Debug)]
pub(crate) struct Hook {
    settings: HookSettings,
    processes: Arc<Semaphore>,
}

impl Hook {
    pub(crate) fn new(settings: HookSettings) -> Self {
        Self {
            settings,
            processes: Arc::new(Semaphore::new(MAX_PROCESSES)),
        }
    }

    /// Whether there is a hook.
    pub(crate) fn is_set(&self) -> bool {
        self.settings.program.is_some()
    }

    /// Runs the hook for a job of a member of `groups`, and returns its notes for the user. `spec`
    /// changes only if a submission is accepted. Call it before any defaults are filled in, and
    /// never from the event loop. A submission keeps no operators' decisions but the hook's own.
    pub(crate) async fn review(
        &self,
        event: Event,
        groups: &[String],
        spec: &mut JobSpec,
    ) -> Result<Vec<String>, Refused> {
        if event != Event::Change {
            spec.decisions = None;
        }
        if !self.is_set() {
            return Ok(Vec::new());
        }
        let input = input::describe(event, groups, spec);
        let answer = Box::pin(self.ask(&input, &spec.user)).await?;
        let notes = lines(answer.message.as_deref());
        if let Some(reason) = answer.refuse {
            let reason = [lines(Some(&reason)), notes].concat().join(" ");
            return Err(refusal(event, &reason));
        }
        // A session's tasks run in executors that the hook has already reviewed.
        if answer.job.is_empty() || !spec.in_session.is_empty() {
            return Ok(notes);
        }
        let holds = answer.holds();
        let mut changed = changes::apply(spec, &input["job"], answer.job)
            .map_err(|fault| failure(&spec.user, &fault, ""))?;
        if event != Event::Change {
            let decisions = OperatorDecisions {
                held: holds && Box::pin(self.is_own_hold(groups, spec)).await?,
                priority: changed.priority < spec.priority,
                ..OperatorDecisions::default()
            };
            changed.decisions = Some(decisions).filter(|it| it.held || it.priority);
            *spec = changed;
        } else if let Some(key) = changes::overridden(spec, &changed) {
            let value = &input::job(&changed)[key];
            let reason = format!("it sets {key} to {value}. {}", notes.join(" "));
            return Err(refusal(event, reason.trim_end_matches([' ', '.'])));
        }
        Ok(notes)
    }

    /// Refuses a change to a job's resources, unless the hook would leave them alone in a new job.
    pub(crate) async fn review_resize(
        &self,
        groups: &[String],
        spec: &JobSpec,
        changes: &mete_proto::batch::v1::Changes,
    ) -> Result<(), Refused> {
        let mut hooked = spec.clone();
        Box::pin(self.review(Event::Submit { dry_run: true }, groups, &mut hooked)).await?;
        let memory = |it: &JobSpec| {
            let request = it.slurm.as_ref()?;
            Some((request.memory_per_node_bytes, request.memory_per_cpu_bytes))
        };
        if memory(&hooked) != memory(spec) {
            return Err(refusal(Event::Change, "it sets the job's memory"));
        }
        // A hook may route a job by its size, so the names and the hold count too.
        let terms = |it: &JobSpec| {
            let mut request = it.slurm.clone().unwrap_or_default();
            request.comment.clear();
            let tests = it.constraints.clone().unwrap_or_default();
            let tests =
                std::collections::BTreeSet::from_iter([tests.nodes, tests.devices].concat());
            let is_held = it.conditions.as_ref().is_some_and(|it| it.held);
            let names = [&it.role, &it.partition, &it.qos].map(String::clone);
            (request, tests, names, is_held, it.time_limit_ms)
        };
        let is_reshaped = changes.request.is_some() || changes.constraints.is_some();
        if is_reshaped && terms(&hooked) != terms(spec) {
            let why = "it would alter a new job with this request";
            return Err(refusal(Event::Change, why));
        }
        Ok(())
    }

    /// Whether a hook that answers `held` does more than repeat the user's hold. Otherwise a user
    /// could submit with `--hold`, and then release a job that the hook would have held.
    async fn is_own_hold(&self, groups: &[String], spec: &JobSpec) -> Result<bool, Refused> {
        let mut input = input::describe(Event::Submit { dry_run: true }, groups, spec);
        let held = input
            .pointer_mut("/job/held")
            .map(|it| std::mem::replace(it, false.into()));
        if held != Some(true.into()) {
            return Ok(true);
        }
        let answer = self.ask(&input, &spec.user).await?;
        Ok(answer.holds() || answer.refuse.is_some())
    }

    async fn ask(&self, input: &Value, user: &str) -> Result<Answer, Refused> {
        let permit = Arc::clone(&self.processes).acquire_owned();
        let Ok(Ok(permit)) = tokio::time::timeout(QUEUE_TIMEOUT, permit).await else {
            let detail = format!(
                "the site's submit hook is busy with {MAX_PROCESSES} other jobs; try again"
            );
            return Err(Refused::new(Code::Busy, detail));
        };
        let command = Command::new(self.settings.program.clone().unwrap_or_default());
        let (limit, input) = (self.settings.timeout, format!("{input}\n"));
        let (output, stderr) = program::run(command, limit, Some(permit), input).await;
        let answer = output.and_then(|it| Answer::parse(&it));
        let answer = answer.map_err(|fault| failure(user, &fault, &stderr))?;
        if !stderr.is_empty() {
            tracing::info!(user, ?stderr, "output of the submit hook");
        }
        Ok(answer)
    }
}

/// A hook's text as lines that are safe to print.
fn lines(text: Option<&str>) -> Vec<String> {
    let text: String = text.unwrap_or_default().chars().take(MAX_TEXT).collect();
    let lines = text.lines().filter(|it| !it.trim().is_empty());
    lines.map(|it| it.replace(char::is_control, " ")).collect()
}

fn refusal(event: Event, reason: &str) -> Refused {
    let what = match event {
        Event::Submit { .. } => "job",
        Event::Change => "change",
    };
    let colon = if reason.is_empty() { "" } else { ": " };
    let detail = format!("the site's submit hook refuses the {what}{colon}{reason}");
    Refused::new(Code::Policy, detail)
}

/// Logs a failure. The hook's error output may hold secrets, so the user does not get it.
fn failure(user: &str, fault: &str, stderr: &str) -> Refused {
    let fault = lines(Some(fault)).join(" ");
    tracing::warn!(user, ?stderr, "the submit hook {fault}");
    Refused::new(Code::HookFailed, format!("the site's submit hook {fault}"))
}
