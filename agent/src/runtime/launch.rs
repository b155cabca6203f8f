//! The blocking part of a launch: creates the cgroup and directories, writes the spec and starts
//! the shim.

use std::collections::BTreeMap;
use std::fs::DirBuilder;
use std::io;
use std::os::fd::AsFd;
use std::os::unix::fs::DirBuilderExt;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};

use mete_model::task::Redirect;
use mete_proto::exec::{CONTAINERS, STEPS};
use mete_proto::internal::v1::{ShimCgroupV1, ShimLimit, ShimSpec, ShimUser, ShimView};

use super::edits::RDMA_DEVICES;
use super::gpu_access::has_prefix;
use super::gpu_access::{GpuIsolation, required_group};
use super::leftovers::RUN_VARIABLE;
use super::mailbox::Mailbox;
use super::records::{MAX_BYTES, RunDirectory, cgroup_to_wire, limits_to_wire};
use super::shim_pool::{Assignment, Shim, ShimPool};
use super::{Gate, GrantFile, Launch, exec, notices, view};
use crate::cgroup::{
    CgroupName, Controller, DeviceRule, EnforcementLevel, Isolation, Limits, MIN_MEMORY,
    TaskCgroup, cache_slice, limit_disk, resctrl,
};
use crate::private_dir::inherited_mode;

/// The variable that holds the path of a task's grant file.
pub(crate) const GRANT_FILE: &str = "METE_GRANT_FILE";
/// A pseudo resource limit that makes the shim drop the capability to exceed disk quotas.
pub(crate) const DISK: &str = "disk";
/// The allowance for a spec's small fields: names, limits, cgroups and lengths.
const SPEC_OVERHEAD: u64 = 256 << 10;

#[derive(Debug)]
pub(crate) struct LaunchContext {
    pub(crate) run_directory: PathBuf,
    pub(crate) boot_id: String,
    pub(crate) shims: ShimPool,
    pub(crate) oom_score: i32,
    pub(crate) contact_file: PathBuf,
    pub(crate) own_view: bool,
    pub(crate) view: view::Settings,
}

#[derive(Debug)]
pub(crate) struct StartedShim {
    pub(crate) shim: Shim,
    pub(crate) cgroup: TaskCgroup,
    pub(crate) connection: UnixStream,
}

#[derive(Debug)]
pub(crate) enum LaunchError {
    /// The launch was stopped or timed out.
    Stopped,
    /// A fault of this node: the stage and its error.
    Failed(&'static str, String),
    /// The command is invalid on any node.
    NotACommand(String),
    /// The memory limit is too small on any node.
    MemoryTooSmall(String),
}

fn at<E: std::fmt::Display>(stage: &'static str) -> impl FnOnce(E) -> LaunchError {
    move |error| LaunchError::Failed(stage, error.to_string())
}

/// Prepares a run and starts its shim. Cleans up on failure. A head start `has_directory` already.
pub(crate) fn begin(
    context: &LaunchContext,
    isolation: &Isolation,
    (launch, has_directory): (&Launch, bool),
    mailbox: &Mailbox,
) -> Result<StartedShim, LaunchError> {
    check(launch).map_err(LaunchError::NotACommand)?;
    check_memory(isolation, launch)?;
    let directory = RunDirectory::of(&context.run_directory, &launch.run);
    let created = if has_directory {
        Ok(())
    } else {
        directory.create()
    };
    created.map_err(|error| {
        let path = directory.path().display();
        let text = if error.kind() == io::ErrorKind::AlreadyExists {
            format!("{path} already exists: this run was prepared before and cannot start twice")
        } else {
            format!("{path}: {error}")
        };
        LaunchError::Failed("create the run directory", text)
    })?;
    let mut cgroup = TaskCgroup::default();
    let outcome = in_directory(context, isolation, launch, mailbox, &directory, &mut cgroup);
    if outcome.is_err() {
        // No process was started, so these are empty. Adoption finds anything that remains.
        let _best_effort = isolation.remove(&cgroup);
        clear(directory.spec().ok().as_ref());
        let _best_effort = directory.remove();
    }
    outcome
}

/// Rejects commands that cannot work on any node.
fn check(launch: &Launch) -> Result<(), String> {
    let has_program = launch.exec.script.is_some() || !launch.exec.mete.is_empty();
    if !has_program && launch.command.first().is_none_or(String::is_empty) {
        return Err("the command is empty; give a program to run".to_owned());
    }
    if launch
        .command
        .iter()
        .any(|argument| argument.contains('\0'))
    {
        return Err("a command argument contains a NUL byte".to_owned());
    }
    // The spec's fields of unbounded size.
    let size = launch.reference.len()
        + launch.command.iter().map(String::len).sum::<usize>()
        + launch
            .environment
            .iter()
            .map(|(name, value)| name.len() + value.len())
            .sum::<usize>();
    if u64::try_from(size).is_ok_and(|size| size > MAX_BYTES - SPEC_OVERHEAD) {
        return Err(format!(
            "the command, environment and task description take {size} bytes; a run's record \
             holds at most {MAX_BYTES}"
        ));
    }
    for (name, value) in &launch.environment {
        if name.is_empty() || name.contains(['=', '\0']) {
            return Err(format!("{name:?} is not a valid environment variable name"));
        }
        if value.contains('\0') {
            return Err(format!(
                "the value of the environment variable {name:?} contains a NUL byte"
            ));
        }
    }
    Ok(())
}

/// Rejects a memory limit that would kill the process before it executes the command.
fn check_memory(isolation: &Isolation, launch: &Launch) -> Result<(), LaunchError> {
    let limit = launch.limits.memory_bytes;
    match limit.filter(|limit| *limit < MIN_MEMORY) {
        Some(limit) if isolation.serves(Controller::Memory).is_some() => {
            Err(LaunchError::MemoryTooSmall(format!(
                "a memory limit of {limit} bytes is too small; the minimum is {MIN_MEMORY} \
                 bytes, and most programs need several MiB"
            )))
        }
        Some(_) | None => Ok(()),
    }
}

fn in_directory(
    context: &LaunchContext,
    isolation: &Isolation,
    launch: &Launch,
    mailbox: &Mailbox,
    directory: &RunDirectory,
    cgroup: &mut TaskCgroup,
) -> Result<StartedShim, LaunchError> {
    let (redirect, is_slurm) = (launch.exec.redirect, launch.exec.slurm);
    let mut held = held(launch).map_err(at("find a granted device"))?;
    held.has_steps = exec::has_steps(launch);
    if isolation.is_some() {
        let name = CgroupName {
            group: launch.run.as_str(),
            run: CgroupName::SINGLE_RUN,
        };
        if launch.limits.devices.is_empty() && launch.edits.nodes.is_empty() {
            isolation.share_devices(&held.devices);
        }
        *cgroup = isolation
            .create(name, &held)
            .map_err(at("create the cgroup"))?;
    }
    if let Some(disk) = &launch.limits.disk {
        limit_disk(disk).map_err(at("set the disk quota"))?;
    }
    create_working_directory(launch).map_err(at("make the working directory"))?;
    if let Some(grant) = &launch.grant {
        write_grant(grant).map_err(at("write the grant file"))?;
    }
    let prepared =
        (!launch.exec.is_empty() || held.has_steps).then(|| exec::prepare(launch, cgroup));
    let prepared = prepared
        .transpose()
        .map_err(at("write the task's script"))?;
    let launch = prepared.as_ref().unwrap_or(launch);
    let mut spec = spec(context, isolation, launch, (cgroup, &held), redirect);
    spec.view = namespaces(context, isolation, launch, is_slurm)?;
    let slices = &launch.edits.slices;
    let cache_group = resctrl::group(&cache_slice::root("/sys".as_ref()), launch.run.as_str());
    if !slices.is_empty() {
        spec.cache_group = cache_group.to_string_lossy().into_owned();
    }
    directory
        .write("spec", &spec)
        .map_err(at("write the shim's spec"))?;
    if !slices.is_empty() {
        // The spec already names the group, so it is found and removed after any failure.
        resctrl::make(&cache_group, slices).map_err(at("allocate the task's cache slice"))?;
    }
    let lock = directory.lock_alive().map_err(at("lock the run"))?;
    let errors = directory
        .errors_file()
        .map_err(at("open the shim's error file"))?;
    let (connection, peer_end) = UnixStream::pair().map_err(at("create a socket"))?;
    connection
        .set_nonblocking(true)
        .map_err(at("create a socket"))?;
    let run = Assignment {
        directory: directory.path(),
        errors: &errors,
        connection: peer_end.as_fd(),
        lock: lock.as_fd(),
    };
    if !mailbox.may_spawn() {
        return Err(LaunchError::Stopped);
    }
    let shim = context.shims.assign(&run, isolation.shims().as_deref());
    let shim = shim.map_err(at("start the shim"))?;
    Ok(StartedShim {
        shim,
        cgroup: std::mem::take(cgroup),
        connection,
    })
}

/// The launch's namespaces, or `None` if it uses the agent's.
fn namespaces(
    context: &LaunchContext,
    isolation: &Isolation,
    launch: &Launch,
    is_slurm: bool,
) -> Result<Option<ShimView>, LaunchError> {
    if !context.own_view {
        return match view::missing(launch) {
            Some(why) => Err(LaunchError::Failed("mount the task's device files", why)),
            None => Ok(None),
        };
    }
    let settings = &context.view;
    let mut private = settings.private_to(is_slurm);
    // CUDA's IPC handles need one PID namespace. The node's is allowed where Slurm jobs get it too.
    private.pids &= launch.edits.shared_memory.is_none() || settings.slurm_private.pids;
    if private == view::Private::default()
        && !view::has_devices(launch)
        && enforces_devices(isolation)
    {
        return Ok(None);
    }
    view::own(launch, private, settings.tmp_output)
        .map(Some)
        .map_err(at("create the task's /tmp"))
}

fn enforces_devices(isolation: &Isolation) -> bool {
    let mut rows = isolation.enforcement().into_iter();
    rows.any(|row| row.kind == "devices" && row.level == EnforcementLevel::Enforced)
}

/// Removes an ended run's view, resctrl group and steps' containers.
pub(crate) fn clear(spec: Option<&ShimSpec>) {
    spec.iter().flat_map(|it| &it.view).for_each(view::clear);
    if let Some(spec) = spec.filter(|spec| !spec.step_directory.is_empty()) {
        let _none = crate::removal::remove_all(&Path::new(&spec.step_directory).join(CONTAINERS));
    }
    if let Some(spec) = spec.filter(|spec| !spec.cache_group.is_empty()) {
        resctrl::clear(spec.cache_group.as_ref());
    }
}

/// The launch's limits, plus rules for its device nodes with their current numbers.
fn held(launch: &Launch) -> io::Result<Limits> {
    let mut limits = launch.limits.clone();
    for node in launch.edits.nodes.iter().chain(&launch.edits.common) {
        let rule = DeviceRule::of_node(&node.host, &node.access).map_err(|error| {
            io::Error::new(error.kind(), format!("{}: {error}", node.host.display()))
        })?;
        limits.devices.push(rule);
    }
    Ok(limits)
}

pub(crate) fn write_grant(grant: &GrantFile) -> io::Result<()> {
    if let Some(parent) = grant.path.parent() {
        std::fs::create_dir_all(parent)?;
    }
    std::fs::write(&grant.path, &grant.text)
}

/// Creates the working directory if it is missing.
fn create_working_directory(launch: &Launch) -> io::Result<()> {
    let path: &Path = &launch.working_directory;
    // A missing directory that the user named is the user's mistake, which the child reports.
    if !launch.make_working_directory || path.is_dir() {
        return Ok(());
    }
    let named =
        |error: io::Error| io::Error::new(error.kind(), format!("{}: {error}", path.display()));
    DirBuilder::new()
        .recursive(true)
        .mode(inherited_mode(path, 0o755))
        .create(path)
        .map_err(named)?;
    if let Some(user) = &launch.user {
        std::os::unix::fs::chown(path, Some(user.uid), Some(user.gid)).map_err(named)?;
    }
    Ok(())
}

fn spec(
    context: &LaunchContext,
    isolation: &Isolation,
    launch: &Launch,
    (cgroup, held): (&TaskCgroup, &Limits),
    redirect: Redirect,
) -> ShimSpec {
    let text = |path: &Path| path.to_string_lossy().into_owned();
    let mut environment: BTreeMap<String, String> = launch.edits.environment.clone();
    environment.extend(launch.environment.clone());
    environment.extend(gpu_variables(context, isolation, launch));
    // The nodes in a task's own /dev belong to its user.
    let host_nodes = launch.edits.nodes.iter().filter(|_| !context.own_view);
    let gpu_groups = host_nodes.filter_map(|node| required_group(&node.host));
    environment
        .entry("PATH".to_owned())
        .or_insert_with(|| exec::PATH.to_owned());
    let home = launch
        .user
        .as_ref()
        .map_or(&launch.working_directory, |user| &user.home);
    environment
        .entry("HOME".to_owned())
        .or_insert_with(|| text(home));
    if launch.terminal {
        let term = environment.entry("TERM".to_owned());
        term.or_insert_with(|| "xterm".to_owned());
    }
    if let Some(grant) = &launch.grant {
        environment.insert(GRANT_FILE.to_owned(), text(&grant.path));
    }
    if let Some(directory) = notices::directory(launch) {
        environment.extend(notices::variables(&directory));
    }
    // This variable identifies processes that left the session and cgroup, so a task cannot
    // override it.
    environment.insert(RUN_VARIABLE.to_owned(), launch.run.as_str().to_owned());
    ShimSpec {
        version: 1,
        run: launch.run.as_str().to_owned(),
        reference: launch.reference.clone().into(),
        command: launch.command.clone(),
        environment: environment.into_iter().collect(),
        working_directory: text(&launch.working_directory),
        user: launch.user.as_ref().map(|user| ShimUser {
            uid: user.uid,
            gid: user.gid,
            groups: user.groups.iter().copied().chain(gpu_groups).collect(),
        }),
        limits: limits(launch),
        cores: launch.cores.clone(),
        cgroups: Some(cgroup_to_wire(cgroup)),
        log_directory: text(&launch.log_directory),
        log_file_bytes: launch.log_file_bytes,
        log_files: launch.log_files,
        kill_grace_ms: launch.kill_grace_ms,
        go_at_once: launch.gate == Gate::Open,
        boot_id: context.boot_id.clone(),
        shim_cgroups: shim_cgroups(isolation),
        time_limit_ms: launch.time_limit_ms,
        deadline_file: notices::deadline_file(launch),
        oom_score_adjust: oom_score(&launch.limits, context.oom_score),
        stop_if_silent_ms: launch.stop_if_silent_ms,
        contact_file: text(&context.contact_file),
        rest_grace_ms: launch.rest_grace_ms,
        held: Some(limits_to_wire(held)),
        view: None,
        allow_setuid: context.view.setuid.allows(launch.runs_as_submitter),
        ensure_tmpdir: context.view.ensure_tmpdir,
        stdin: launch.stdin,
        terminal: launch.terminal,
        cache_group: String::new(),
        step_directory: (launch.environment.get(STEPS).cloned())
            .filter(|_| held.has_steps)
            .unwrap_or_default(),
        redirect_stdout: redirect.stdout,
        redirect_stderr: redirect.stderr,
        redirect_append: redirect.append,
    }
}

pub(super) fn shim_cgroups(isolation: &Isolation) -> Vec<ShimCgroupV1> {
    Vec::from_iter(isolation.shims_v1().map(|at| ShimCgroupV1 {
        controller: Controller::Cpuset.name().to_owned(),
        directory: at.directory.to_string_lossy().into_owned(),
        owned: at.owned,
    }))
}

/// The GPU visibility variables. A task's own values count only if they cannot select the GPUs of
/// others.
fn gpu_variables(
    context: &LaunchContext,
    isolation: &Isolation,
    launch: &Launch,
) -> BTreeMap<String, String> {
    let gpus = &launch.edits.gpus;
    if gpus.is_empty() {
        return BTreeMap::new();
    }
    if enforces_devices(isolation) {
        let mut variables = gpus.variables(GpuIsolation::Enforced);
        variables.retain(|name, _| !launch.environment.contains_key(name));
        variables
    } else if context.own_view {
        gpus.variables(GpuIsolation::Hidden)
    } else {
        gpus.variables(GpuIsolation::None)
    }
}

/// The task's rlimits, which do not depend on the agent's own.
fn limits(launch: &Launch) -> Vec<ShimLimit> {
    const DEFAULTS: [(&str, u64, u64); 14] = [
        ("cpu", u64::MAX, u64::MAX),
        ("fsize", u64::MAX, u64::MAX),
        ("data", u64::MAX, u64::MAX),
        ("as", u64::MAX, u64::MAX),
        ("locks", u64::MAX, u64::MAX),
        ("rttime", u64::MAX, u64::MAX),
        ("nice", 0, 0),
        ("msgqueue", 819_200, 819_200),
        ("nofile", 1024, 1_048_576),
        ("core", 0, 0),
        ("nproc", u64::MAX, u64::MAX),
        ("stack", 8 << 20, u64::MAX),
        ("memlock", 8 << 20, 8 << 20),
        ("rtprio", 0, 0),
    ];
    let mut limits: BTreeMap<&str, (u64, u64)> = DEFAULTS
        .into_iter()
        .map(|(name, soft, hard)| (name, (soft, hard)))
        .collect();
    // Huge pages and RDMA need locked memory.
    let mut nodes = launch.edits.nodes.iter().chain(&launch.edits.common);
    if !launch.limits.pages.is_empty() || nodes.any(|node| has_prefix(&node.host, RDMA_DEVICES)) {
        limits.insert("memlock", (u64::MAX, u64::MAX));
    }
    if let Some(disk) = &launch.limits.disk {
        limits.insert(DISK, (disk.bytes, disk.bytes));
    }
    for limit in &launch.resource_limits {
        limits.insert(&limit.name, (limit.soft, limit.hard));
    }
    limits
        .into_iter()
        .map(|(name, (soft, hard))| ShimLimit {
            name: name.to_owned(),
            soft,
            hard,
        })
        .collect()
}

/// A task's OOM score adjustment. The maximum counts like all of the node's memory, so the kernel
/// kills the tasks without a request before any with one. Raising it needs no privilege.
pub(crate) fn oom_score(limits: &Limits, with_request: i32) -> i32 {
    limits.memory_bytes.map_or(1000, |_| with_request)
}

/// The shim lowers its own score, and its task gets the agent's back. But a negative one is meant to
/// protect only the agent: with -1000, the kernel could not end a task at its memory limit.
pub(crate) fn own_oom_score() -> i32 {
    let text = std::fs::read_to_string("/proc/self/oom_score_adj");
    let score = text.ok().and_then(|text| text.trim().parse().ok());
    score.unwrap_or(0).max(0)
}
