//! Converts task specs.

use std::collections::BTreeMap;

use mete_model::task::{FakeTask, NodeGroup, PodDetails, Trust, UMASK, USER_LABEL};
use mete_model::{Bytes, Keep, Partition, Span, TaskSpec};
use prost::Message;

use super::container::{read_group, write_group};
use super::cost::{read_cost, write_cost};
use super::disk_io::{read_disk_io, write_disk_io};
use super::exec::{read_exec, write_exec};
use super::faults::{At, Faults};
use super::migrate;
use super::pod::{read_pod, write_pod};
use super::quantity::{read_amount, read_count, read_cpu, read_span, write_span};
use super::status_details::{number_in, value_in};
use super::text::read_labels;
use crate::types::v1 as wire;

/// Maximum size of an encoded task spec in bytes.
pub const LONGEST_SPEC: usize = 1 << 20;

/// Maximum retained log files per task.
pub const MOST_LOG_FILES: u32 = 1000;

const TRUSTS: [(Trust, i32); 2] = [
    (Trust::NamedUser, wire::Trust::NamedUser as i32),
    (Trust::Privileged, wire::Trust::Privileged as i32),
];

/// Reads a spec from a framework, which may have at most [`LONGEST_SPEC`] bytes.
pub fn read_submitted_spec(
    spec: wire::TaskSpec,
    at: At<'_>,
    faults: &mut Faults,
) -> Option<TaskSpec> {
    let size = spec.encoded_len();
    if size > LONGEST_SPEC {
        faults.add(
            at,
            format_args!("has {size} bytes; the maximum is {LONGEST_SPEC}"),
        );
        return None;
    }
    read_spec(spec, at, faults)
}

/// Reads a spec. The command must be empty for containers, and may be for scripts and simulated
/// tasks. Commands, variables and paths must not contain NUL bytes.
pub fn read_spec(mut spec: wire::TaskSpec, at: At<'_>, faults: &mut Faults) -> Option<TaskSpec> {
    let (details_at, mut details) = (
        at.field("details"),
        *spec.details.take().unwrap_or_default(),
    );
    if let Some((exec, command)) = migrate::argv(&spec.command).filter(|_| details.exec.is_none()) {
        (details.exec, spec.command) = (write_exec(&exec), command.to_vec());
    }
    if let Some(umask) = details.umask {
        if umask > 0o777 {
            faults.add(details_at.field("umask"), "must be at most 0777");
            return None;
        }
        spec.environment
            .insert(UMASK.to_owned(), format!("{umask:04o}"));
    }
    spec.labels.extend(
        details
            .accounting_user
            .map(|user| (USER_LABEL.to_owned(), user)),
    );
    let exec = read_exec(
        details.exec.unwrap_or_default(),
        details_at.field("exec"),
        faults,
    )?;
    let command_at = at.field("command");
    let (command, containers) = match spec.containers {
        Some(group) if spec.command.is_empty() && exec.is_empty() => {
            let group = read_group(group, at.field("containers"), faults);
            (Some(Vec::new()), group.map(|group| Some(Box::new(group))))
        }
        Some(_) => {
            faults.add(
                command_at,
                "must be empty: the containers have commands of their own",
            );
            (None, None)
        }
        None => {
            let is_argument_list = exec.script.is_some() || !exec.mete.is_empty();
            let needs_program =
                !is_argument_list && (spec.fake.is_none() || !spec.command.is_empty());
            let command = read_command(spec.command, needs_program, command_at, faults);
            (command, Some(None))
        }
    };
    let environment = read_environment(spec.environment, at.field("environment"), faults);
    let directory = at.field("working_directory");
    let working_directory = read_directory(spec.working_directory, directory, faults);
    let user = read_user(spec.user, at.field("user"), faults);
    let kill_grace = read_span(spec.kill_grace_ms, at.field("kill_grace_ms"), faults);
    let timeout = at.field("launch_timeout_ms");
    let launch_timeout = read_span(spec.launch_timeout_ms, timeout, faults);
    let time_limit = read_span(spec.time_limit_ms, at.field("time_limit_ms"), faults);
    let labels = read_labels(spec.labels, at.field("labels"), faults);
    let log_file = read_amount(spec.log_file_bytes, at.field("log_file_bytes"), faults);
    let files = at.field("log_files");
    let log_files = read_count(spec.log_files, 0, MOST_LOG_FILES, files, faults);
    let fake = read_fake(spec.fake.unwrap_or_default(), at.field("fake"), faults);
    let partition = read_partition(spec.on_unreachable, spec.stop_if_silent_ms, at, faults);
    let cpu_limit = read_cpu(spec.cpu_limit_milli, at.field("cpu_limit_milli"), faults);
    let io = read_disk_io(details.io.as_ref());
    let io = io
        .check()
        .map(|()| io)
        .map_err(|fault| faults.add(details_at.field("io"), fault));
    let cost = read_cost(
        details.preemption_cost,
        details_at.field("preemption_cost"),
        faults,
    );
    let node_group = read_node_group(details.node_group, details_at.field("node_group"), faults);
    let pod = read_pod(
        details.pod.unwrap_or_default(),
        details_at.field("pod"),
        faults,
    );
    Some(TaskSpec {
        command: command?,
        environment: environment?,
        working_directory: working_directory?,
        user: user?,
        kill_grace: kill_grace?,
        launch_timeout: launch_timeout?,
        time_limit: time_limit?,
        labels: labels?,
        log_file: log_file.map(|bytes| (bytes > 0).then_some(Bytes(bytes)))?,
        log_files: log_files.map(|files| (files > 0).then_some(files))?,
        fake: fake?,
        partition: partition?,
        containers: containers?,
        cpu_limit: Some(cpu_limit?).filter(|limit| !limit.is_zero()),
        pids_limit: Some(spec.pids_limit).filter(|limit| *limit > 0),
        stdin: spec.stdin,
        terminal: spec.terminal,
        end_with_device: spec.end_with_device,
        exec,
        io: io.ok()?,
        preemption_cost: cost?,
        node_group: node_group?,
        pod: pod?,
        adopted: details.adopted,
        trust: value_in(&TRUSTS, details.trust),
    })
}

fn read_node_group(
    group: Option<wire::NodeGroup>,
    at: At<'_>,
    faults: &mut Faults,
) -> Option<Option<NodeGroup>> {
    let is_invalid =
        |it: &wire::NodeGroup| !mete_model::text::is_word(&it.name, 63) || it.size == 0;
    if group.as_ref().is_some_and(is_invalid) {
        faults.add(
            at,
            "needs a size, and a name that is a word of at most 63 bytes",
        );
        return None;
    }
    Some(group.map(|it| NodeGroup::new(it.name, it.size)))
}

fn read_command(
    command: Vec<String>,
    needs_program: bool,
    at: At<'_>,
    faults: &mut Faults,
) -> Option<Vec<String>> {
    if needs_program && command.first().is_none_or(String::is_empty) {
        faults.add(
            at,
            "must name a program: the first word is empty or missing",
        );
        return None;
    }
    let mut is_valid = true;
    for (index, word) in command.iter().enumerate() {
        is_valid &= has_no_nul(word, at.index(index), faults);
    }
    is_valid.then_some(command)
}

/// Checks variables of a process: names without `=`, nothing with NUL bytes.
pub fn read_environment(
    environment: BTreeMap<String, String>,
    at: At<'_>,
    faults: &mut Faults,
) -> Option<BTreeMap<String, String>> {
    let mut is_valid = true;
    for (name, value) in &environment {
        if name.is_empty() || name.contains('=') || name.contains('\0') {
            faults.add(
                at.key(name),
                "a name must not be empty and not contain '=' or NUL",
            );
            is_valid = false;
        }
        is_valid &= has_no_nul(value, at.key(name), faults);
    }
    is_valid.then_some(environment)
}

pub(super) fn read_directory(path: String, at: At<'_>, faults: &mut Faults) -> Option<String> {
    if !path.is_empty() && !path.starts_with('/') {
        faults.add(at, "must be empty or an absolute path");
        return None;
    }
    has_no_nul(&path, at, faults).then_some(path)
}

pub(super) fn read_user(user: String, at: At<'_>, faults: &mut Faults) -> Option<String> {
    if user.is_empty() || mete_model::text::is_printable(&user, 128) {
        return Some(user);
    }
    faults.add(at, "must be empty or 1 to 128 bytes without white space");
    None
}

pub(super) fn has_no_nul(text: &str, at: At<'_>, faults: &mut Faults) -> bool {
    let is_valid = !text.contains('\0');
    if !is_valid {
        faults.add(at, "must not contain NUL bytes");
    }
    is_valid
}

fn read_fake(fake: wire::FakeTask, at: At<'_>, faults: &mut Faults) -> Option<FakeTask> {
    let run = read_amount(fake.run_ms, at.field("run_ms"), faults);
    let exit_code = u8::try_from(fake.exit_code)
        .map_err(|_| {
            let code = fake.exit_code;
            faults.add(
                at.field("exit_code"),
                format_args!("{code} is not between 0 and 255"),
            );
        })
        .ok();
    Some(FakeTask {
        run: Span(run?),
        exit_code: exit_code?,
    })
}

fn read_partition(
    on_unreachable: Option<wire::OnUnreachable>,
    silent_ms: u64,
    at: At<'_>,
    faults: &mut Faults,
) -> Option<Partition> {
    let unreachable = on_unreachable.unwrap_or_default();
    let policy_at = at.field("on_unreachable");
    let keep = match unreachable.keep() {
        wire::KeepRun::Oldest => Some(Keep::Oldest),
        wire::KeepRun::Newest => Some(Keep::Newest),
        // A value from a newer release must not be read as the default.
        wire::KeepRun::Unspecified if unreachable.keep == 0 => Some(Keep::Newest),
        wire::KeepRun::Unspecified => {
            let fault = format_args!("{} is not known to this release", unreachable.keep);
            faults.add(policy_at.field("keep"), fault);
            None
        }
    };
    let replace = policy_at.field("replace_after_ms");
    let replace_after = read_span(unreachable.replace_after_ms, replace, faults);
    let stop_if_silent = read_span(silent_ms, at.field("stop_if_silent_ms"), faults);
    Some(Partition {
        replace_after: replace_after?,
        keep: keep?,
        stop_if_silent: stop_if_silent?,
    })
}

fn write_unreachable(partition: &Partition) -> Option<wire::OnUnreachable> {
    let keep = match partition.keep {
        Keep::Newest => wire::KeepRun::Unspecified,
        Keep::Oldest => wire::KeepRun::Oldest,
    };
    let written = wire::OnUnreachable {
        replace_after_ms: write_span(partition.replace_after),
        keep: keep.into(),
    };
    (written != wire::OnUnreachable::default()).then_some(written)
}

/// Writes a spec.
#[must_use]
pub fn write_spec(spec: &TaskSpec) -> wire::TaskSpec {
    let has_no_command = spec.command.is_empty()
        && spec.containers.is_none()
        && spec.exec.script.is_none()
        && spec.exec.mete.is_empty();
    let is_simulated = spec.fake != FakeTask::default() || has_no_command;
    let details = wire::TaskDetails {
        exec: write_exec(&spec.exec),
        io: write_disk_io(&spec.io),
        preemption_cost: spec.preemption_cost.as_ref().map(write_cost),
        node_group: spec.node_group.clone().map(|it| wire::NodeGroup {
            name: it.name,
            size: it.size,
        }),
        pod: (spec.pod != PodDetails::default()).then(|| write_pod(spec.pod.clone())),
        adopted: spec.adopted,
        trust: number_in(&TRUSTS, spec.trust),
        ..wire::TaskDetails::default()
    };
    wire::TaskSpec {
        command: spec.command.clone(),
        environment: spec.environment.clone(),
        working_directory: spec.working_directory.clone(),
        user: spec.user.clone(),
        kill_grace_ms: write_span(spec.kill_grace),
        launch_timeout_ms: write_span(spec.launch_timeout),
        time_limit_ms: write_span(spec.time_limit),
        labels: spec.labels.clone(),
        log_file_bytes: spec.log_file.map_or(0, |bytes| bytes.0),
        log_files: spec.log_files.unwrap_or(0),
        fake: is_simulated.then(|| wire::FakeTask {
            run_ms: spec.fake.run.0,
            exit_code: i32::from(spec.fake.exit_code),
        }),
        on_unreachable: write_unreachable(&spec.partition),
        stop_if_silent_ms: write_span(spec.partition.stop_if_silent),
        containers: spec.containers.as_deref().map(write_group),
        cpu_limit_milli: spec.cpu_limit.map_or(0, |limit| limit.0),
        pids_limit: spec.pids_limit.unwrap_or(0),
        stdin: spec.stdin,
        terminal: spec.terminal,
        end_with_device: spec.end_with_device,
        details: (details != wire::TaskDetails::default()).then(|| Box::new(details)),
    }
}
