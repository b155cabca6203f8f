//! Converts the core's [`StartTask`] to a runtime's [`Launch`]: directories, environment and
//! limits.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use mete_model::task::{KILL_GRACE, LAUNCH_TIMEOUT};
use mete_model::{Resources, Span};
use mete_proto::exec::START_NOTICE;
use prost::Message;
use serde_json::json;

use crate::cgroup::{DiskLimit, Limits};
use crate::checkpoint::records;
use crate::core::StartTask;
use crate::device::Edits;
use crate::runtime::view::pids;
use crate::runtime::{Gate, GrantFile, Launch, ResourceLimit, TaskUser};
use crate::task_dir::{run_name, task_directory};

/// The variable with the submitter's current group, if that is not the default one.
const GROUP: &str = "METE_GID";

/// The node's defaults and capabilities that affect a launch.
#[derive(Clone, Debug)]
pub(super) struct LaunchDefaults {
    /// Whether cpusets enforce exclusive cores.
    pub(super) cpusets: bool,
    /// Whether the state directory's file system has project quotas.
    pub(super) disk_limits: bool,
    pub(super) log_file_bytes: u64,
    pub(super) log_files: u32,
    pub(super) pids_limit: u32,
    /// The grace period for processes left after the command exits.
    pub(super) rest_grace: Span,
    /// The name of the agent's own account.
    pub(super) agent_user: Option<String>,
    pub(super) ulimits: Vec<ResourceLimit>,
    pub(super) variables: BTreeMap<String, String>,
}

/// The configured limit, or half of the kernel's, so that a fork bomb leaves room for others.
pub(super) fn pids_limit(set: u32) -> u32 {
    const KERNEL_DEFAULT: u32 = 32_768;
    if set > 0 {
        return set;
    }
    let read = |name: &&str| {
        std::fs::read_to_string(Path::new("/proc/sys/kernel").join(name))
            .ok()?
            .trim()
            .parse::<u32>()
            .ok()
    };
    ["pid_max", "threads-max"]
        .iter()
        .filter_map(read)
        .min()
        .unwrap_or(KERNEL_DEFAULT)
        / 2
}

/// Builds the launch of a run.
pub(super) fn launch(
    state_directory: &Path,
    start: &StartTask,
    defaults: &LaunchDefaults,
    mut user: Option<TaskUser>,
    edits: Edits,
) -> Launch {
    let run = run_name(&start.key);
    let spec = &start.spec;
    let own = task_directory(state_directory, &run);
    let working_directory = if spec.working_directory.is_empty() {
        own.join("work")
    } else {
        PathBuf::from(&spec.working_directory)
    };
    let cores: Vec<u32> = start.resources.cores.iter().collect();
    let mut environment = environment(start, &defaults.variables);
    if let Some(user) = user.as_mut().filter(|_| spec.containers.is_none()) {
        switch_group(user, &mut environment);
    }
    Launch {
        reference: records::describe(start).encode_to_vec(),
        command: spec.command.clone(),
        exec: spec.exec.clone(),
        environment,
        edits,
        working_directory,
        make_working_directory: spec.working_directory.is_empty(),
        runs_as_submitter: user.is_some()
            || start
                .spec
                .submitter()
                .is_some_and(|it| Some(it) == defaults.agent_user.as_deref()),
        pid_offset: pids::preferred(&start.key.to_string()),
        user,
        log_directory: own.join("log"),
        log_file_bytes: spec
            .log_file
            .map_or(defaults.log_file_bytes, |bytes| bytes.0),
        log_files: spec.log_files.unwrap_or(defaults.log_files),
        limits: limits(start, defaults, &own),
        cores,
        // Below a private directory.
        tmp: Some(own.join("private/tmp")),
        volumes: own.join("private/volumes"),
        grant: Some(grant(start, &own)),
        resource_limits: defaults.ulimits.clone(),
        kill_grace_ms: spec.kill_grace.unwrap_or(KILL_GRACE).0,
        rest_grace_ms: defaults.rest_grace.0,
        prepare_timeout_ms: spec.launch_timeout.unwrap_or(LAUNCH_TIMEOUT).0,
        time_limit_ms: spec.time_limit.map_or(0, |limit| limit.0),
        stop_if_silent_ms: spec.partition.stop_if_silent.map_or(0, |limit| limit.0),
        gate: if start.held { Gate::Wait } else { Gate::Open },
        containers: spec.containers.as_deref().cloned().map(Arc::new),
        stdin: spec.stdin,
        terminal: spec.terminal,
        secure: false,
        confinement: None,
        run,
    }
}

/// Makes the submitter's current group the primary one, as `newgrp` does, if this node lists the user in it.
fn switch_group(user: &mut TaskUser, environment: &mut BTreeMap<String, String>) {
    let wanted = environment.get(GROUP).and_then(|it| it.parse::<u32>().ok());
    let Some(gid) = wanted.filter(|it| *it != user.gid) else {
        return;
    };
    if let Some(listed) = user.groups.iter_mut().find(|it| **it == gid) {
        std::mem::swap(listed, &mut user.gid);
        return;
    }
    let notice = environment.entry(START_NOTICE.to_owned()).or_default();
    let line = format!(
        "mete: this node does not list you in group {gid}, so the job has your default group"
    );
    *notice = format!("{notice}\n{line}").trim_start().to_owned();
}

/// The limits that the kernel enforces; `own` is the task's directory.
pub(super) fn limits(start: &StartTask, defaults: &LaunchDefaults, own: &Path) -> Limits {
    let (spec, memory) = (&start.spec, start.resources.memory);
    let cores: Vec<u32> = start.resources.cores.iter().collect();
    Limits {
        cpu_milli: start.resources.cpu.0,
        cpu_limit_milli: spec
            .cpu_limit
            .filter(|_| cores.is_empty())
            .map(|limit| limit.0),
        memory_bytes: (!memory.is_zero()).then_some(memory.0),
        memory_request: None,
        pids: Some(
            spec.pids_limit
                .unwrap_or(u32::MAX)
                .min(defaults.pids_limit)
                .into(),
        ),
        cores: if defaults.cpusets { cores } else { Vec::new() },
        also_shares: false,
        has_steps: false,
        io: spec.io,
        mems: memory_nodes(&start.resources),
        pages: pages(&start.resources),
        devices: Vec::new(),
        disk: (defaults.disk_limits && !start.resources.disk.is_zero()).then(|| DiskLimit {
            directory: own.to_owned(),
            bytes: start.resources.disk.0,
        }),
    }
}

/// The `grant.json` file, which tells a task what it was granted.
fn grant(start: &StartTask, own: &Path) -> GrantFile {
    let resources = &start.resources;
    let local = resources.local.iter().map(|(of, amount)| match of.page {
        None => json!({ "node": of.node, "memory_bytes": amount }),
        Some(size) => json!({ "node": of.node, "page_bytes": size.0, "pages": amount }),
    });
    let devices = resources.devices.iter().map(|share| {
        let (id, class) = (share.id.as_str(), share.class.to_string());
        json!({ "id": id, "class": class, "share_milli": share.milli })
    });
    let text = json!({
        "version": 1,
        "cpu_milli": resources.cpu.0,
        "memory_bytes": resources.memory.0,
        "disk_bytes": resources.disk.0,
        "cores": resources.cores.iter().collect::<Vec<u32>>(),
        "ports": resources.ports().iter().collect::<Vec<u16>>(),
        "numa_nodes": memory_nodes(resources),
        "local": local.collect::<Vec<_>>(),
        "devices": devices.collect::<Vec<_>>(),
    });
    GrantFile {
        path: own.join("grant.json"),
        text: format!("{text:#}\n"),
    }
}

/// The NUMA nodes on which a task's memory or huge pages are charged.
fn memory_nodes(resources: &Resources) -> Vec<u32> {
    let nodes: BTreeSet<u32> = resources.local.iter().map(|(of, _)| of.node).collect();
    nodes.into_iter().collect()
}

/// Huge pages of all nodes together, by size in bytes.
fn pages(resources: &Resources) -> BTreeMap<u64, u64> {
    let mut pages: BTreeMap<u64, u64> = BTreeMap::new();
    for (of, count) in resources.local.iter() {
        if let Some(size) = of.page {
            let sum = pages.entry(size.0).or_default();
            *sum = sum.saturating_add(count);
        }
    }
    pages
}

/// The spec's variables, the task's overrides, and the variables that describe the task.
fn environment(
    start: &StartTask,
    variables: &BTreeMap<String, String>,
) -> BTreeMap<String, String> {
    let mut all = start.spec.environment.clone();
    all.extend(start.environment.clone());
    let mut about = |name: &str, value: String| {
        if !value.is_empty() {
            all.entry(name.to_owned()).or_insert(value);
        }
    };
    for (name, value) in variables {
        about(name, value.clone());
    }
    about("METE_TASK", start.key.run.task.to_string());
    about("METE_ATTEMPT", start.key.run.attempt.to_string());
    about("METE_FRAMEWORK", start.framework_name.clone());
    about(
        "METE_ROLE",
        start
            .role
            .as_ref()
            .map(ToString::to_string)
            .unwrap_or_default(),
    );
    about("METE_CPU_MILLI", start.resources.cpu.0.to_string());
    about("METE_MEMORY_BYTES", start.resources.memory.0.to_string());
    about("METE_CORES", start.resources.cores.to_string());
    let devices: Vec<&str> = start
        .resources
        .devices
        .iter()
        .map(|share| share.id.as_str())
        .collect();
    about("METE_DEVICES", devices.join(","));
    let ports: Vec<String> = start
        .resources
        .ports()
        .iter()
        .map(|port| port.to_string())
        .collect();
    about("METE_PORT", ports.first().cloned().unwrap_or_default());
    about("METE_PORTS", ports.join(","));
    for (index, port) in ports.into_iter().enumerate() {
        about(&format!("METE_PORT_{index}"), port);
    }
    all
}
