//! Composes a mail with Slurm's subject and variables, which sites' programs and users' filters parse.

use mete_common::hostlist::compress;
use mete_proto::batch::v1::{JobSpec, JobState, MailEvent, MailRecord};
use mete_sdk::Exit;
use mete_sdk::model::Timestamp;

use crate::job::element::{Element, State};
use crate::job::{Job, wire_state};
use crate::launch::output_paths;

/// How much of a job's name the subject has, in characters.
const MAX_NAME: usize = 200;

/// The same for the value of a variable.
const MAX_VALUE: usize = 4_096;

type Variables = Vec<(&'static str, String)>;

/// The longest address that SMTP carries (RFC 5321, section 4.5.3.1.3).
const MAX_ADDRESS_BYTES: usize = 254;

const MAX_RECIPIENTS: usize = 8;

/// Leaves a new job only the recipients that are addresses, and returns a note about the others.
pub(crate) fn admit(spec: &mut JobSpec) -> Option<String> {
    let mut mail = spec.mail.take()?;
    mail.events = mail.events().map(i32::from).filter(|it| *it > 0).collect();
    mail.events.sort_unstable();
    mail.events.dedup();
    if mail.events.is_empty() {
        return None;
    }
    let named = Some(&mail.recipients).filter(|it| !it.is_empty());
    let all = named.unwrap_or(&spec.user).split(',').map(str::trim);
    let (mut valid, invalid): (Vec<&str>, Vec<&str>) = all.partition(|it| is_address(it));
    let note = match (invalid.first(), valid.get(MAX_RECIPIENTS)) {
        (Some(text), _) => Some(format!(
            "no mail is sent to '{:.64}', which is not an address",
            text.escape_debug().to_string()
        )),
        (None, Some(_)) => Some(format!(
            "mail is sent only to the first {MAX_RECIPIENTS} recipients"
        )),
        (None, None) => None,
    };
    valid.truncate(MAX_RECIPIENTS);
    let recipients = valid.join(",");
    if !recipients.is_empty() {
        mail.recipients = recipients;
        spec.mail = Some(mail);
    }
    note
}

/// Whether every mail program takes this for an address or a user name. Other text can be an
/// option (`-`), a pipe (`|`), a file (`/`, `+`) or a further header.
#[must_use]
pub fn is_address(text: &str) -> bool {
    let is_word = |byte: u8| byte.is_ascii_alphanumeric() || byte == b'_';
    text.len() <= MAX_ADDRESS_BYTES
        && text.bytes().next().is_some_and(is_word)
        && text.bytes().all(|it| is_word(it) || b".+-=@".contains(&it))
}

/// A user's text on one line.
fn plain(text: &str, max: usize) -> String {
    let is_break = |it: char| it.is_control() || matches!(it, '\u{2028}' | '\u{2029}');
    let letters = text.chars().take(max);
    letters
        .map(|it| if is_break(it) { ' ' } else { it })
        .collect()
}

/// `00:05:00` or `2-00:05:00`.
fn clock(ms: u64) -> String {
    let all = ms / 1_000;
    let (hours, minutes, seconds) = (all / 3_600 % 24, all / 60 % 60, all % 60);
    match all / 86_400 {
        0 => format!("{hours:02}:{minutes:02}:{seconds:02}"),
        days => format!("{days}-{hours:02}:{minutes:02}:{seconds:02}"),
    }
}

fn title(event: MailEvent) -> &'static str {
    match event {
        MailEvent::Begin => "Began",
        MailEvent::End | MailEvent::Unspecified => "Ended",
        MailEvent::Fail => "Failed",
        MailEvent::Requeue => "Requeued",
        MailEvent::InvalidDepend => "Invalid dependency",
        MailEvent::TimeLimit => "Reached time limit",
        MailEvent::TimeLimit90 => "Reached 90% of time limit",
        MailEvent::TimeLimit80 => "Reached 80% of time limit",
        MailEvent::TimeLimit50 => "Reached 50% of time limit",
        MailEvent::GpuIdle => "Holds idle GPUs",
    }
}

fn state_name(state: JobState) -> &'static str {
    if state == JobState::Evicted {
        return "PREEMPTED";
    }
    state.as_str_name().trim_start_matches("JOB_STATE_")
}

/// The exit code and the signal. As in `sacct`, a command that could not start has failed with 1.
fn exit_of(element: &Element) -> (u32, u32) {
    match element.exit {
        Some(Exit::Code(code)) => (code.into(), 0),
        Some(Exit::Signal(signal)) => (0, signal.into()),
        None => ((element.state == State::Failed).into(), 0),
    }
}

/// The mail about an event of the element at `at`. With `is_whole`, it is about the whole job.
pub(super) fn compose(
    job: &Job,
    (at, is_whole): (usize, bool),
    event: MailEvent,
    now: Timestamp,
) -> Option<MailRecord> {
    let (element, number) = (job.elements.get(at)?, job.number);
    let is_array = job.is_array() && !job.spec.gang;
    let is_summary = is_array && is_whole;
    let (id, index) = (
        if is_whole { number } else { job.id(at) },
        job.indices.get(at)?,
    );
    let is_end = matches!(event, MailEvent::End | MailEvent::Fail);
    let (state, exit) = if is_whole && is_end {
        let (state, (code, signal)) = (job.state(), job.exits());
        (
            state,
            (
                code.max((state == JobState::Failed && signal == 0).into()),
                signal,
            ),
        )
    } else {
        (wire_state(element.state), exit_of(element))
    };
    let state = state_name(state);
    let mut variables = describe(job, at, id);
    variables.extend([
        ("SLURM_JOB_MAIL_TYPE", title(event).to_owned()),
        ("SLURM_JOB_STATE", state.to_owned()),
    ]);
    let mut subject = match (is_array, is_whole) {
        (true, true) => format!("Slurm Array Summary Job_id={number}_* ({id})"),
        (true, false) => format!("Slurm Array Task Job_id={number}_{index} ({id})"),
        (false, _) => format!("Slurm Job_id={id}"),
    };
    subject += &format!(
        " Name={} {}",
        plain(job.full_name(), MAX_NAME),
        title(event)
    );
    if let Some((label, name, ms)) = duration(job, at, event, now) {
        if !is_summary {
            subject += &format!(", {label} {}", clock(ms));
        }
        variables.push((name, clock(ms)));
    }
    if is_end {
        let (code, signal) = exit;
        variables.extend([
            ("SLURM_JOB_EXIT_CODE", (code << 8 | signal).to_string()),
            ("SLURM_JOB_EXIT_CODE2", format!("{code}:{signal}")),
            ("SLURM_JOB_EXIT_CODE_MAX", code.to_string()),
        ]);
        subject += &match exit {
            _ if is_summary => summary(job, state, exit, &mut variables),
            (code, 0) => format!(", {state}, ExitCode {code}"),
            _ => format!(", {state}"),
        };
    }
    variables.retain(|it| !it.1.is_empty());
    let variables = variables.into_iter();
    Some(MailRecord {
        user: job.spec.user.clone(),
        recipients: match &job.spec.mail {
            Some(mail) => mail.recipients.clone(),
            None => Some(job.spec.user.clone()).filter(|it| is_address(it))?,
        },
        subject,
        variables: variables
            .map(|(name, value)| (name.to_owned(), plain(&value, MAX_VALUE)))
            .collect(),
    })
}

/// The time that the subject states, with its label and its variable.
fn duration(
    job: &Job,
    at: usize,
    event: MailEvent,
    now: Timestamp,
) -> Option<(&'static str, &'static str, u64)> {
    let element = job.elements.get(at)?;
    let current = element.current.as_deref().filter(|it| it.started.0 > 0);
    if event == MailEvent::Begin {
        let queued = current?.started.since(job.submitted).0;
        return Some(("Queued time", "SLURM_JOB_QUEUED_TIME", queued));
    }
    let ran = current.map_or(0, |it| {
        let is_live = element.state == State::Running || it.ended.0 == 0;
        let until = if is_live { now } else { it.ended };
        (until.since(it.started).0).saturating_sub(job.suspended_ms(at, until))
    });
    (event != MailEvent::InvalidDepend).then_some(("Run time", "SLURM_JOB_RUN_TIME", ran))
}

/// How the elements of an array have ended.
fn summary(job: &Job, state: &str, (max, signal): (u32, u32), variables: &mut Variables) -> String {
    if signal > 0 {
        variables.push(("SLURM_JOB_TERM_SIGNAL_MAX", signal.to_string()));
        return format!(", Mixed, MaxSignal [{signal}]");
    }
    let codes = job.elements.distinct().map(|it| exit_of(it).0);
    let min = codes.min().unwrap_or(0).min(max);
    variables.push(("SLURM_JOB_EXIT_CODE_MIN", min.to_string()));
    let state = if min == 0 && max > 0 { "Mixed" } else { state };
    format!(", {state}, ExitCode [{min}-{max}]")
}

/// The variables that do not depend on the event.
fn describe(job: &Job, at: usize, id: u64) -> Variables {
    let element = job.element(at, "").unwrap_or_default();
    let files = output_paths(job, &element).unwrap_or_default();
    let mut nodes: Vec<&String> = element.nodes.iter().map(|it| &it.node).collect();
    if nodes.is_empty() && !element.node.is_empty() {
        nodes.push(&element.node);
    }
    let (spec, request) = (&job.spec, job.spec.slurm.clone().unwrap_or_default());
    let or = |name: &str, default: &str| if name.is_empty() { default } else { name }.to_owned();
    let mut all = vec![
        ("METE_JOB", job.name.clone()),
        (
            "SLURM_CLUSTER_NAME",
            job.policy.cluster_name().unwrap_or("mete").to_owned(),
        ),
        ("SLURM_JOBID", id.to_string()),
        ("SLURM_JOB_ID", id.to_string()),
        ("SLURM_JOB_NAME", job.full_name().to_owned()),
        ("SLURM_JOB_USER", spec.user.clone()),
        ("SLURM_JOB_ACCOUNT", or(&request.account, &spec.role)),
        ("SLURM_JOB_COMMENT", request.comment),
        ("SLURM_JOB_NODELIST", compress(&nodes)),
        ("SLURM_JOB_NUM_NODES", nodes.len().to_string()),
        (
            "SLURM_JOB_PARTITION",
            or(&element.partition, &or(&spec.partition, &spec.role)),
        ),
        (
            "SLURM_JOB_RESTART_COUNT",
            element.attempt.saturating_sub(1).to_string(),
        ),
        ("SLURM_JOB_STDOUT", files.output),
        ("SLURM_JOB_STDERR", files.error),
        ("SLURM_JOB_WORK_DIR", spec.working_directory.clone()),
    ];
    if job.is_array() && !spec.gang {
        let index = |it: Option<&u32>| it.map(u32::to_string).unwrap_or_default();
        all.extend([
            ("SLURM_ARRAY_JOB_ID", job.number.to_string()),
            ("SLURM_ARRAY_TASK_ID", element.index.to_string()),
            ("SLURM_ARRAY_TASK_COUNT", job.indices.len().to_string()),
            ("SLURM_ARRAY_TASK_MIN", index(job.indices.first())),
            ("SLURM_ARRAY_TASK_MAX", index(job.indices.last())),
        ]);
    }
    if job.is_heterogeneous() {
        all.extend([
            ("SLURM_HET_JOB_ID", job.number.to_string()),
            ("SLURM_HET_JOB_OFFSET", "0".to_owned()),
        ]);
    }
    all
}
