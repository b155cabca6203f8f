//! `scontrol hold`, `uhold`, `release`, `requeue`, `requeuehold`, `suspend`, `resume` and `update`.

mod request;

use mete_cli::client::admin;
use mete_cli::command::Client;
use mete_cli::error::Outcome;
use mete_cli::output::note;
use mete_proto::admin::v1::{DeactivateNodeRequest, DrainNodeRequest, ReactivateNodeRequest};
use mete_proto::batch::v1::{ChangeRequest, Changes, RequeueRequest};
use mete_proto::types::v1::Verdict;

use super::keyword;
use crate::commands::refusal::{DENIED, Wording};
use crate::commands::{query, usage};
use crate::status::format::escape;
use crate::status::select::{Filter, JobId, Target};
use crate::values;

const JOB_KEYS: &str = "JobId TimeLimit JobName Name Comment Dependency StartTime EligibleTime \
    Deadline Nice ArrayTaskThrottle Partition QOS MinMemoryNode MinMemoryCPU NumNodes NumTasks \
    TasksPerNode CPUsPerTask NumCPUs MinCPUsNode Gres TresPerNode Features ReqNodeList ExcNodeList \
    MailType MailUser Account Priority";

/// The jobs that a command names.
struct Selection {
    targets: Vec<Target>,
    /// The time limit, if a single running element is selected.
    own_limit_ms: Option<u64>,
    /// An error was reported for one of them.
    has_failed: bool,
}

impl Selection {
    /// Resolves ids, or `JobName=NAME`, and reports the unknown ones.
    async fn find(client: &Client, list: &str) -> Outcome<Self> {
        let (key, value) = list.split_once('=').unwrap_or(("JobId", list));
        let mut filter = Filter::default();
        let mut ended_after = 0;
        if keyword(key, "JobId JobName Name")? == "JobId" {
            let ids = JobId::list(value).map_err(usage)?;
            if let Some(id) = ids.iter().find(|it| it.step.is_some()) {
                return Err(usage(format!("{} is a step, not a job", id.text)));
            }
            filter = filter.with_ids(&ids);
        } else {
            filter.names = Some(vec![value.to_owned()]);
            ended_after = query::ACTIVE;
            query::default_to_own_jobs(client, &mut filter).await?;
        }
        let rows = query::jobs(client, &filter, ended_after).await?;
        let (targets, missing) = filter.targets(&rows);
        let own_limit_ms = match (&rows[..], &targets[..]) {
            ([row], [only]) if only.selector.contains('/') => Some(row.allocation.time_limit_ms),
            _ => None,
        };
        if targets.is_empty() && missing.is_empty() {
            return Err(usage(format!("no job is named {value}")));
        }
        for id in &missing {
            report(query::INVALID_ID, id);
        }
        Ok(Self {
            targets,
            own_limit_ms,
            has_failed: !missing.is_empty(),
        })
    }

    /// Drops the jobs that have started if the changes are for waiting ones.
    fn retain_changeable(&mut self, changes: &Changes) {
        let memory = changes
            .memory_per_node_bytes
            .or(changes.memory_per_cpu_bytes);
        let is_move =
            changes.partition.is_some() || changes.qos.is_some() || changes.account.is_some();
        let must_wait = is_move || memory.is_some() || changes.request.is_some();
        self.targets.retain(|Target { id, job, .. }| {
            let has_started = must_wait && job.summary.pending == 0 && job.summary.running > 0;
            if has_started {
                report("Job is no longer pending execution", id);
                self.has_failed = true;
            }
            !has_started
        });
    }

    /// Applies `changes`, or without any requeues the jobs. Returns the exit code.
    async fn apply(mut self, client: &Client, changes: Option<Changes>) -> Outcome<u8> {
        if self.targets.is_empty() {
            return Ok(self.has_failed.into());
        }
        let jobs = self.targets.iter().map(|it| it.selector.clone()).collect();
        let dry_run = client.globals.dry_run;
        let is_requeue = changes.as_ref().is_none_or(|it| it.requeue_held);
        let suspends = changes.as_ref().and_then(|it| it.suspended);
        let verdicts = if let Some(changes) = changes {
            change(client, jobs, changes, dry_run).await?
        } else {
            let request = RequeueRequest { jobs, dry_run };
            let call =
                (client.cluster).ask_batch(|mut it| async move { it.requeue(request).await });
            Box::pin(call).await?.jobs
        };
        for (target, verdict) in self.targets.iter().zip(verdicts) {
            let why = match verdict.code.as_str() {
                "OK" => continue,
                "ALREADY_TERMINAL" => "Job has already finished",
                "DENIED" => DENIED,
                "POLICY" => match Wording::of(client, &verdict.facts).await {
                    Some(wording) => {
                        report(wording.error, &target.id);
                        note(&format!("scontrol: {}", escape(&verdict.detail)));
                        self.has_failed = true;
                        continue;
                    }
                    None => &verdict.detail,
                },
                "NOT_READY" if suspends == Some(false) => "Job is not suspended",
                "NOT_READY"
                    if (is_requeue || suspends.is_some()) && target.job.summary.running == 0 =>
                {
                    "Job is pending execution"
                }
                "INVALID" if !is_requeue && suspends.is_none() && target.selector.contains('/') => {
                    let (id, array) = (&target.id.text, target.job.number);
                    note(&format!(
                        "Cannot change {id}: only the whole array, {array}, can be changed, or the TimeLimit \
                         of a running element"
                    ));
                    self.has_failed = true;
                    continue;
                }
                _ => &verdict.detail,
            };
            report(why, &target.id);
            self.has_failed = true;
        }
        Ok(self.has_failed.into())
    }
}

async fn change(
    client: &Client,
    jobs: Vec<String>,
    changes: Changes,
    dry_run: bool,
) -> Outcome<Vec<Verdict>> {
    let request = ChangeRequest {
        jobs,
        changes: Some(changes),
        dry_run,
    };
    let call = (client.cluster).ask_batch(|mut batch| async move { batch.change(request).await });
    Ok(Box::pin(call).await?.jobs)
}

fn report(why: &str, id: &JobId) {
    note(&format!("{} for job {}", escape(why), id.text));
}

pub(super) async fn hold(client: &Client, words: &[String], command: &str) -> Outcome<u8> {
    let changes = Changes {
        held: Some(command != "release"),
        owner_may_release: command == "uhold",
        ..Changes::default()
    };
    Selection::find(client, &words.join(","))
        .await?
        .apply(client, Some(changes))
        .await
}

pub(super) async fn suspend(client: &Client, words: &[String]) -> Outcome<u8> {
    set_suspended(client, words, true).await
}

pub(super) async fn resume(client: &Client, words: &[String]) -> Outcome<u8> {
    set_suspended(client, words, false).await
}

async fn set_suspended(client: &Client, words: &[String], suspends: bool) -> Outcome<u8> {
    let changes = Changes {
        suspended: Some(suspends),
        ..Changes::default()
    };
    let jobs = Selection::find(client, &words.join(",")).await?;
    jobs.apply(client, Some(changes)).await
}

pub(super) async fn requeue(client: &Client, words: &[String]) -> Outcome<u8> {
    requeueable(client, words).await?.apply(client, None).await
}

pub(super) async fn requeuehold(client: &Client, words: &[String]) -> Outcome<u8> {
    let changes = Changes {
        requeue_held: true,
        ..Changes::default()
    };
    let jobs = requeueable(client, words).await?;
    jobs.apply(client, Some(changes)).await
}

async fn requeueable(client: &Client, words: &[String]) -> Outcome<Selection> {
    let mut jobs = Selection::find(client, &words.join(",")).await?;
    jobs.targets.retain(|Target { id, job, .. }| {
        let why = if job.is_interactive() {
            "Only batch jobs are accepted or processed"
        } else if job.spec.ends.as_ref().is_some_and(|it| it.no_requeue) {
            "Requested operation is presently disabled"
        } else {
            return true;
        };
        report(why, id);
        jobs.has_failed = true;
        false
    });
    Ok(jobs)
}

pub(super) async fn update(client: &Client, words: &[String]) -> Outcome<u8> {
    let is_node = words
        .iter()
        .any(|it| keyword(it.split('=').next().unwrap_or_default(), "NodeName").is_ok());
    let settings = settings(
        words,
        if is_node {
            "NodeName State Reason"
        } else {
            JOB_KEYS
        },
    )?;
    let get = |key| {
        settings
            .iter()
            .rfind(|it| it.0 == key)
            .map(|it| it.1.as_str())
    };
    if let Some(nodes) = get("NodeName") {
        return Box::pin(update_nodes(client, nodes, get("State"), get("Reason")))
            .await
            .map(|()| 0);
    }
    let ids = get("JobId").ok_or_else(|| usage("update needs JobId, NodeName or PartitionName"))?;
    let mut jobs = Selection::find(client, ids).await?;
    let mut changes = Changes::default();
    for (key, value) in &settings {
        set(&mut changes, key, value, &jobs)
            .map_err(|why| usage(format!("Invalid {key} value: {why}")))?;
    }
    let is_per_job = settings.iter().any(|it| request::handles(it.0));
    if changes == Changes::default() && !is_per_job {
        return Err(usage("No changes specified"));
    }
    if changes.full_name.is_some() && jobs.targets.iter().any(Target::is_later_component) {
        return Err(usage(
            "Only the first component of a heterogeneous job can be renamed",
        ));
    }
    if !is_per_job {
        jobs.retain_changeable(&changes);
        return jobs.apply(client, Some(changes)).await;
    }
    let mut code = u8::from(jobs.has_failed);
    for target in jobs.targets {
        let mut changes = changes.clone();
        request::add(&mut changes, &settings, &target.job.spec).map_err(usage)?;
        let mut job = Selection {
            targets: vec![target],
            own_limit_ms: None,
            has_failed: false,
        };
        job.retain_changeable(&changes);
        code |= job.apply(client, Some(changes)).await?;
    }
    Ok(code)
}

/// Reads `Key=value`, `Key+=value`, and `job 41` for `JobId=41`.
fn settings(words: &[String], keys: &'static str) -> Outcome<Vec<(&'static str, String)>> {
    let (mut settings, mut words) = (Vec::new(), words.iter());
    while let Some(word) = words.next() {
        let pair = word
            .split_once('=')
            .or_else(|| Some((word.as_str(), words.next()?.as_str())));
        let (key, value) = pair.ok_or_else(|| usage(format!("{word} needs a value")))?;
        let (name, sign) = key.split_at(key.trim_end_matches(['+', '-']).len());
        let name = keyword(name, if sign.is_empty() { keys } else { "TimeLimit" })?;
        settings.push((name, format!("{sign}{value}")));
    }
    Ok(settings)
}

fn set(changes: &mut Changes, key: &str, value: &str, jobs: &Selection) -> Result<(), String> {
    match key {
        "TimeLimit" => changes.time_limit_ms = Some(time_limit(value, jobs)?),
        "JobName" | "Name" => changes.full_name = Some(value.to_owned()),
        "Partition" => changes.partition = Some(value.to_owned()),
        "QOS" => changes.qos = Some(value.to_owned()),
        "Account" => changes.account = Some(value.to_owned()),
        "Priority" => {
            // In Slurm, a held job is one with the priority 0.
            let priority: u32 = value.parse().map_err(|_| "expected a whole number")?;
            changes.held = Some(priority == 0);
            changes.priority = (priority > 0).then(|| i32::try_from(priority).unwrap_or(i32::MAX));
        }
        "MinMemoryNode" | "MinMemoryCPU" => {
            let (bytes, is_per_node) = (values::bytes(value)?, key == "MinMemoryNode");
            changes.memory_per_node_bytes = is_per_node.then_some(bytes);
            changes.memory_per_cpu_bytes = (!is_per_node).then_some(bytes);
        }
        "Comment" => changes.comment = Some(value.to_owned()),
        "Dependency" => changes.dependency = Some(values::dependency(value)),
        "StartTime" | "EligibleTime" => changes.begin_ms = Some(values::moment(value)?),
        "Deadline" => changes.deadline_ms = Some(values::moment(value)?),
        "Nice" => changes.priority = Some(values::nice(value)?),
        "ArrayTaskThrottle" => {
            changes.throttle = Some(value.parse().map_err(|_| "expected a count")?)
        }
        _ => {}
    }
    Ok(())
}

/// A limit, or with a sign, a change of the job's present limit.
fn time_limit(value: &str, jobs: &Selection) -> Result<u64, String> {
    let Some(amount) = value.strip_prefix(['+', '-']) else {
        return values::time_limit(value);
    };
    let limits = jobs
        .targets
        .iter()
        .map(|it| jobs.own_limit_ms.unwrap_or(it.job.spec.time_limit_ms));
    let (old, amount) = match Vec::from_iter(limits)[..] {
        [old] if old > 0 => (old, values::time_limit(amount)?),
        _ => return Err("+ and - need a single job that has a limit".to_owned()),
    };
    let new = if value.starts_with('+') {
        old.checked_add(amount)
    } else {
        old.checked_sub(amount)
    };
    new.filter(|it| *it > 0)
        .ok_or_else(|| "no time would be left".to_owned())
}

/// Slurm's drain lets running jobs finish, which is mete's deactivation.
async fn update_nodes(
    client: &Client,
    list: &str,
    state: Option<&str>,
    reason: Option<&str>,
) -> Outcome {
    let state = state.ok_or_else(|| usage("a node update needs State"))?;
    let reason = match (keyword(state, "DRAIN RESUME UNDRAIN IDLE")?, reason) {
        ("DRAIN", None) => return Err(usage("State=DRAIN needs a Reason")),
        ("DRAIN", reason) => reason,
        _ => None,
    };
    let (cluster, dry_run) = (&client.cluster, client.globals.dry_run);
    for found in query::named_nodes(client, list, false).await? {
        let node = found.name.clone();
        if let Some(reason) = reason {
            let request = DeactivateNodeRequest {
                node,
                reason: reason.to_owned(),
                dry_run,
            };
            cluster
                .call(|it| async { admin(it).deactivate_node(request.clone()).await })
                .await?;
            continue;
        }
        if found.drain_deadline_ms.is_some() {
            let request = DrainNodeRequest {
                node: node.clone(),
                cancel: true,
                dry_run,
                ..DrainNodeRequest::default()
            };
            cluster
                .call(|it| async { admin(it).drain_node(request.clone()).await })
                .await?;
        }
        let request = ReactivateNodeRequest { node, dry_run };
        cluster
            .call(|it| async { admin(it).reactivate_node(request.clone()).await })
            .await?;
    }
    Ok(())
}
