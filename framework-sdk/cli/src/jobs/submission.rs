//! Submits a job at most once, and asks the leader for its forecast.

use mete_client::security::Credentials;
use mete_model::Code;
use mete_model::policy::{Scope, ScopeKind};
use mete_model::task::UMASK;
use mete_proto::batch::v1::{JobSpec, SubmitRequest, SubmitResponse};
use mete_proto::explain::v1::{PreviewRequest, PreviewResponse};
use tokio::time::Instant;

use crate::client::explain;
use crate::client::preflight::check_claim;
use crate::command::Client;
use crate::error::{CliError, Outcome};
use crate::jobs::starts::{LONG_WAIT, wait_ms};
use crate::jobs::watch::RETRY_INTERVAL;

/// Programs search for Slurm's text.
const SLURM_BUSY: &str = "error: Slurm temporarily unable to accept job, sleeping and retrying";

/// Asks the leader whether and where the job's claim would start. With `only_if_doubtful`, a job
/// that plainly fits a node gets no forecast.
pub async fn forecast(
    client: &Client,
    answer: &SubmitResponse,
    only_if_doubtful: bool,
) -> Outcome<PreviewResponse> {
    let request = PreviewRequest {
        framework: answer.framework_id.clone(),
        claims: answer.claim.iter().cloned().collect(),
        skip_preemption: only_if_doubtful,
        only_if_doubtful,
    };
    let call = |channel| async { explain(channel).preview(request.clone()).await };
    client.cluster.read(call).await
}

/// Gives the job its submitter's umask and current group in a secure cluster.
pub fn add_identity(spec: &mut JobSpec) {
    // In an open cluster, a strict umask would hide the agent's files from their submitter.
    if Credentials::of_process().is_none() {
        return;
    }
    spec.environment
        .extend(umask().map(|it| (UMASK.to_owned(), it)));
    let gid = uzers::get_current_gid();
    if uzers::get_user_by_uid(uzers::get_current_uid())
        .is_some_and(|it| it.primary_group_id() != gid)
    {
        spec.environment
            .insert("METE_GID".to_owned(), gid.to_string());
    }
}

fn umask() -> Option<String> {
    let status = std::fs::read_to_string("/proc/self/status").ok()?;
    let value = status.lines().find_map(|it| it.strip_prefix("Umask:"))?;
    Some(value.trim().to_owned())
}

/// Submits a job, retrying under one idempotency key so that it is created at most once.
///
/// # Errors
/// The framework rejected the job or did not answer.
pub async fn send(client: &Client, spec: JobSpec, dry_run: bool) -> Outcome<SubmitResponse> {
    send_with(client, spec, Vec::new(), dry_run).await
}

/// Whether the leader checks the job against its role's quota before it is submitted.
pub fn needs_trial(spec: &JobSpec) -> bool {
    spec.gang || spec.band != 0 || names_policy(spec) || !spec.reservation.is_empty()
}

/// Prints the leader's warnings about a submitted job that had no trial, unless they are slow to come.
/// At most `throttle` of its elements run at once, unless that is zero.
pub async fn advise(client: &Client, answer: &SubmitResponse, throttle: u32) {
    const TIMEOUT: std::time::Duration = std::time::Duration::from_secs(1);
    if let Some(mut claim) = answer.claim.clone() {
        // The claim of an array is that of one element.
        let at_once = if throttle == 0 { u32::MAX } else { throttle };
        claim.count = claim
            .count
            .saturating_mul(answer.elements.min(at_once).max(1));
        let _only_advice =
            tokio::time::timeout(TIMEOUT, check_claim(&client.cluster, &claim)).await;
    }
}

fn names_policy(spec: &JobSpec) -> bool {
    !spec.partition.is_empty() || !spec.qos.is_empty()
}

/// Fails if the policy has no partitions or no QOS, where the framework would only record the name.
async fn check_policy(client: &Client, spec: &JobSpec) -> Outcome {
    let (_, policy) = mete_client::policy::fetch(&client.cluster).await?;
    for (kind, name) in [
        (ScopeKind::Partition, &spec.partition),
        (ScopeKind::Qos, &spec.qos),
    ] {
        if !name.is_empty() && !policy.has(kind) {
            let message = format!(
                "{} does not exist; this site has none",
                Scope::new(kind, name).describe()
            );
            return Err(CliError::new(Code::Policy, message)
                .next("mete policy show", "see the site's rules"));
        }
    }
    Ok(())
}

/// Like [`send`], with the input of a session's tasks.
pub async fn send_with(
    client: &Client,
    spec: JobSpec,
    input: Vec<u8>,
    dry_run: bool,
) -> Outcome<SubmitResponse> {
    // All calls share one timeout.
    let deadline = Instant::now() + client.cluster.timeout();
    if names_policy(&spec) {
        before(deadline, client, check_policy(client, &spec)).await?;
    }
    if dry_run || needs_trial(&spec) {
        let trial = Box::pin(call(client, (spec.clone(), input.clone()), true, deadline)).await?;
        if let Some(claim) = &trial.claim {
            before(deadline, client, check_claim(&client.cluster, claim)).await?;
        }
        if dry_run {
            return Ok(trial);
        }
    }
    Box::pin(call(client, (spec, input), false, deadline)).await
}

async fn before<T>(
    deadline: Instant,
    client: &Client,
    call: impl Future<Output = Outcome<T>>,
) -> Outcome<T> {
    let late = || {
        CliError::new(
            Code::TimedOut,
            format!("no answer within {:?}", client.cluster.timeout()),
        )
    };
    // A call's own error says more, so it gets a moment to report its timeout.
    let result = tokio::time::timeout_at(deadline + RETRY_INTERVAL / 3, Box::pin(call)).await;
    result.unwrap_or_else(|_| Err(late()))
}

async fn call(
    client: &Client,
    (spec, input): (JobSpec, Vec<u8>),
    dry_run: bool,
    deadline: Instant,
) -> Outcome<SubmitResponse> {
    /// The time that the last attempt after a refusal has for its answer.
    const ANSWER_TIME: std::time::Duration = std::time::Duration::from_secs(2);
    let is_slurm = spec.slurm.is_some() || !spec.components.is_empty();
    let request = SubmitRequest {
        spec: Some(spec),
        key: uuid::Uuid::new_v4().to_string(),
        dry_run,
        input: input.into(),
        estimate_wait_ms: if client.globals.dry_run {
            wait_ms(client, LONG_WAIT)
        } else {
            0
        },
    };
    // Fail at once if there is no framework; retry only when a response may have been lost.
    let mut batch = Ok(before(deadline, client, client.cluster.batch()).await?);
    let limit = client.cluster.timeout();
    let (mut may_have_applied, mut has_warned) = (false, false);
    loop {
        let sent = async { Ok(batch?.submit(request.clone()).await?.into_inner()) };
        let error: CliError =
            match tokio::time::timeout_at(deadline.min(Instant::now() + limit / 2), sent).await {
                Ok(Ok(answer)) => return Ok(answer),
                Ok(Err(error)) => error,
                Err(_late) => {
                    let message = format!("the batch framework has not answered within {limit:?}");
                    CliError::new(Code::TimedOut, message)
                }
            };
        if !error.is_transient() {
            return Err(error);
        }
        may_have_applied |= !dry_run && !error.is(Code::Busy);
        // An attempt that the deadline cuts short would turn a plain refusal into an unknown outcome.
        let reserve = match may_have_applied {
            true => RETRY_INTERVAL,
            false => RETRY_INTERVAL + (limit / 3).min(ANSWER_TIME),
        };
        if Instant::now() + reserve >= deadline {
            if !may_have_applied {
                return Err(error);
            }
            return Err(error
                .detail("the job may have been accepted anyway")
                .next("mete ps", "check whether it was"));
        }
        if error.is(Code::Busy) && !std::mem::replace(&mut has_warned, true) {
            crate::output::note(&match is_slurm {
                true => SLURM_BUSY.to_owned(),
                false => format!("warning: {}; retrying for {limit:?}", error.message),
            });
        }
        tokio::time::sleep(RETRY_INTERVAL).await;
        batch = before(deadline, client, client.cluster.batch()).await;
    }
}
